//! Builds the list of members that users see, from the document and from what gossip and the mesh
//! have observed. Also keeps their names unique.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raptor_model::display::printable_prefix;
use raptor_model::{
    Facts, Labels, Member, MemberRecord, Name, NatKind, NodeId, Role, Status, TicketRecord,
    Timestamp,
};

use crate::fields::REVOKED_AT;

/// What the document records about a member.
#[derive(Debug, Clone, PartialEq)]
pub struct AdmittedMember {
    /// The member's name in the cluster.
    pub name: Name,
    /// The UDP addresses that the member had when it joined.
    pub endpoints: Vec<SocketAddr>,
    /// When the member joined the cluster.
    pub added_at: Timestamp,
    /// Whether the member is a full member or a worker.
    pub role: Role,
}

/// What gossip and the mesh have observed about a member.
#[derive(Debug, Clone, Default)]
pub struct ObservedMember<'a> {
    /// The member's status according to gossip, or `None` if it has not been seen yet.
    pub status: Option<Status>,
    /// The facts that the member has published about itself.
    pub facts: Option<&'a Facts>,
    /// The first hop of the route to the member, if that route is not a direct link.
    pub via: Option<NodeId>,
    /// The round-trip time of the route to the member, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// The time since the member stopped for a restart, if it announced a restart.
    pub restarting_for: Option<Duration>,
    /// When the member was last seen. See [`Member::last_seen_at`].
    pub last_seen_at: Option<Timestamp>,
}

/// Combines what is recorded and what is observed about the member `id` into one row of the member
/// list. `dc` is the cluster's name, which the list shows in the column `DC`.
pub fn build_member_row(
    id: NodeId,
    dc: &Name,
    admitted: &AdmittedMember,
    observed: &ObservedMember<'_>,
    names: &BTreeMap<NodeId, Name>,
) -> Member {
    let facts = observed.facts;
    let unknown = || "-".to_owned();
    let status = observed.status.unwrap_or(Status::Booting);
    let restarting_for = if status == Status::Alive { None } else { observed.restarting_for };

    Member {
        inside: None,
        stand_in: false,
        drained: false,
        id,
        name: admitted.name.clone(),
        address: id.address(),
        ipv4: None,
        role: admitted.role,
        // A member that has announced its restart has not failed.
        status: match status {
            Status::Failed if restarting_for.is_some() => Status::Left,
            other => other,
        },
        server_type: facts.map_or_else(unknown, |facts| sanitise(&facts.server_type)),
        build: facts.map_or_else(unknown, |facts| sanitise(&facts.build)),
        protocol: facts.map_or(0, |facts| facts.protocol),
        dc: dc.clone(),
        compute_type: facts.map_or_else(unknown, |facts| sanitise(&facts.compute_type)),
        endpoints: facts
            .map_or_else(|| admitted.endpoints.clone(), |facts| facts.endpoints.clone()),
        nat: facts.map_or_else(NatKind::default, |facts| facts.nat),
        via: observed.via.and_then(|via| names.get(&via).cloned()),
        rtt_ms: observed.rtt_ms,
        joined_at: facts.map_or(admitted.added_at, |facts| facts.joined_at),
        labels: facts.map_or_else(Labels::new, |facts| {
            facts.labels.iter().map(|(key, value)| (sanitise(key), sanitise(value))).collect()
        }),
        restarting_for_ms: restarting_for
            .map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
        last_seen_at: observed.last_seen_at,
        is_rootless: false,
    }
}

/// Returns why a join ticket cannot be used at `now`, or `None` if the ticket is valid.
pub fn ticket_rejection_reason(ticket: &TicketRecord, now: Timestamp) -> Option<String> {
    if ticket.rest.contains_key(REVOKED_AT) {
        return Some("the ticket was revoked".to_owned());
    }
    if ticket.expires_at < now {
        return Some(format!("the ticket expired at {}", ticket.expires_at));
    }
    if ticket.uses_left == 0 {
        return Some("the ticket is used up".to_owned());
    }
    None
}

/// Renames members that have the same name, which happens when two members admit machines
/// concurrently.
///
/// The member that joined first keeps the name. The result depends only on the document, so all
/// members agree on it.
pub fn make_names_unique(members: &mut BTreeMap<NodeId, MemberRecord>) {
    let mut by_age: Vec<NodeId> = members.keys().copied().collect();
    by_age.sort_by_key(|node| (members.get(node).map(|admission| admission.added_at), *node));
    let wanted: BTreeSet<Name> = members.values().map(|admission| admission.name.clone()).collect();
    if wanted.len() == members.len() {
        return;
    }

    let mut taken: BTreeSet<Name> = BTreeSet::new();
    for node in by_age {
        let Some(admission) = members.get_mut(&node) else { continue };
        if taken.contains(&admission.name) {
            let is_taken = |name: &Name| taken.contains(name) || wanted.contains(name);
            admission.name = free_name(&admission.name, &is_taken);
        }
        taken.insert(admission.name.clone());
    }
}

/// Returns the first of `wanted`, `wanted-2`, `wanted-3` and so on for which `taken` returns false.
pub fn free_name(wanted: &Name, taken: &dyn Fn(&Name) -> bool) -> Name {
    if !taken(wanted) {
        return wanted.clone();
    }
    // There are more numbers than members, so one is free.
    (2..=u32::MAX)
        .filter_map(|number| numbered_name(wanted, number))
        .find(|name| !taken(name))
        .unwrap_or_else(|| wanted.clone())
}

/// Returns a message which explains that a member is called `name` because `wanted` was taken.
/// Returns `None` if the member was not renamed for that reason.
pub fn rename_notice(wanted: &Name, name: &Name) -> Option<String> {
    if wanted == name || !is_same_or_numbered_name(name, wanted) {
        return None;
    }
    Some(format!("its name is {name}, because {wanted} is another member"))
}

/// Returns whether `name` is `wanted`, or a numbered variant of `wanted` that [`free_name`] could
/// return.
pub fn is_same_or_numbered_name(name: &Name, wanted: &Name) -> bool {
    let numbered = name.as_str().rsplit_once('-').and_then(|(_, number)| number.parse().ok());
    name == wanted
        || numbered.is_some_and(|number| numbered_name(wanted, number) == Some(name.clone()))
}

fn numbered_name(wanted: &Name, number: u32) -> Option<Name> {
    let base: String = wanted.as_str().chars().take(52).collect();
    format!("{}-{number}", base.trim_end_matches('-')).parse().ok()
}

/// Truncates a text from a member's facts, and removes characters that could control a terminal.
fn sanitise(text: &str) -> String {
    printable_prefix(text, SHOWN_LENGTH_MAX)
}

/// The maximum number of characters that are shown of a text from a member's facts.
const SHOWN_LENGTH_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{Reason, Role};

    use super::*;
    use crate::problems::missing_members::{MissingMember, member_problems};

    fn members(names: &[&str]) -> Vec<Member> {
        let dc: Name = "default".parse().unwrap();
        names
            .iter()
            .zip(0..)
            .map(|(name, number)| {
                let admitted = AdmittedMember {
                    role: Role::Full,
                    name: name.parse().unwrap(),
                    endpoints: Vec::new(),
                    added_at: Timestamp::default(),
                };
                build_member_row(
                    key(number).node_id(),
                    &dc,
                    &admitted,
                    &ObservedMember::default(),
                    &BTreeMap::new(),
                )
            })
            .collect()
    }

    #[test]
    fn failed_member_that_has_been_replaced_says_so_and_is_a_warning() {
        let failed = Member { status: Status::Failed, ..members(&["web-1"]).remove(0) };
        let problem = |is_replaced| {
            let missing = MissingMember { member: failed.clone(), is_replaced };
            member_problems(&[missing], Timestamp::default()).remove(0)
        };

        assert!(!problem(false).is_warning());
        let replaced = problem(true);
        assert!(replaced.is_warning() && replaced.message.ends_with("has been replaced"));
        assert!(
            replaced
                .remedy
                .to_string()
                .contains("`raptor prune web-1` removes it, or shows the risk")
        );
    }

    #[test]
    fn unreachable_members_share_one_problem_with_the_time_of_each_outage() {
        let at = |seconds: u64| Timestamp::from_millis(seconds * 1000);
        let states = [
            (Status::Failed, Some(at(7_202))),
            (Status::Failed, Some(at(7_199))),
            (Status::Failed, Some(at(60))),
            (Status::Failed, None),
            (Status::Left, Some(at(7_200))),
        ];
        let mut missing = Vec::new();
        for (member, (status, last_seen_at)) in
            members(&["a", "b", "c", "d", "e"]).into_iter().zip(states)
        {
            let member = Member { status, last_seen_at, ..member };
            missing.push(MissingMember { member, is_replaced: false });
        }

        let [outage] = &member_problems(&missing, at(8_000))[..] else { panic!() };
        assert_eq!(
            outage.message,
            "d is unreachable; c has been unreachable since 00:01 UTC; a and b have been unreachable \
             since 02:00 UTC; e left, because its agent was stopped"
        );
        assert_eq!(outage.reason, Reason::MemberFailed);
        assert_eq!(outage.keys().len(), 5);
    }

    #[test]
    fn a_taken_name_gets_a_number() {
        let taken = |name: &Name| ["box", "box-2"].contains(&name.as_str());
        assert_eq!(free_name(&"box".parse().unwrap(), &taken).as_str(), "box-3");
        assert_eq!(free_name(&"new".parse().unwrap(), &taken).as_str(), "new");
    }

    #[test]
    fn members_with_the_same_name_get_unique_names_in_the_order_they_joined() {
        let admission = |name: &str, added_at: u64| MemberRecord {
            stolen: false,
            reviewed: [].into(),
            name: name.parse().unwrap(),
            role: Role::Full,
            endpoints: Vec::new(),
            added_at: Timestamp::from_millis(added_at),
            ipv4: None,
            former_ipv4: BTreeSet::new(),
            evicted: false,
            rest: serde_json::Map::default(),
        };
        let ids: Vec<NodeId> =
            members(&["a", "b", "c", "d"]).iter().map(|member| member.id).collect();
        let mut admitted: BTreeMap<NodeId, MemberRecord> = [
            (ids[0], admission("box", 2)),
            (ids[1], admission("box", 1)),
            (ids[2], admission("box-2", 9)),
            (ids[3], admission("box", 3)),
        ]
        .into();
        make_names_unique(&mut admitted);
        let names: Vec<&str> = ids.iter().map(|id| admitted[id].name.as_str()).collect();
        assert_eq!(names, ["box-3", "box", "box-2", "box-4"]);
        let before = admitted.clone();
        make_names_unique(&mut admitted);
        assert_eq!(admitted, before);
    }

    #[test]
    fn member_that_announced_a_restart_has_left_and_not_failed() {
        let dc: Name = "default".parse().unwrap();
        let node = key(1).node_id();
        let admitted = AdmittedMember {
            role: Role::Full,
            name: "web-1".parse().unwrap(),
            endpoints: Vec::new(),
            added_at: Timestamp::default(),
        };
        let seen = |status, restarting_for| {
            let observed = ObservedMember {
                status: Some(status),
                restarting_for,
                ..ObservedMember::default()
            };
            let member = build_member_row(node, &dc, &admitted, &observed, &BTreeMap::new());
            (member.status, member.restarting_for_ms)
        };
        let since = Some(Duration::from_secs(5));
        assert_eq!(seen(Status::Failed, since), (Status::Left, Some(5_000)));
        assert_eq!(seen(Status::Failed, None), (Status::Failed, None));
        assert_eq!(seen(Status::Alive, since), (Status::Alive, None), "it is back");
    }

    #[test]
    fn member_that_nobody_has_seen_yet_is_booting() {
        assert_eq!(members(&["a"])[0].status, Status::Booting);
    }
}
