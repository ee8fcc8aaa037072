//! Prints the table of members.

use std::collections::BTreeMap;

use raptor_model::display::format_duration;
use raptor_model::{MachineAccess, MachineRecords, Member, NodeId, Role, Status, Timestamp};
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::output::{Report, ReportText, Table};

/// The report that lists the cluster's members, sorted by name.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct Members {
    members: Vec<Member>,
    /// Each member's SSH destination, as given to `raptor slave` or chosen by a compute type.
    #[serde(skip)]
    logins: BTreeMap<NodeId, String>,
}

impl Members {
    pub fn new(mut members: Vec<Member>) -> Self {
        members.sort_by(|left, right| (&left.name, left.id).cmp(&(&right.name, right.id)));
        Self { members, logins: BTreeMap::new() }
    }

    pub fn with_logins(mut self, machines: &MachineRecords) -> Self {
        for machine in machines.values() {
            if let (Some(node), Some(MachineAccess::Ssh { destination, .. })) =
                (machine.node, &machine.access)
            {
                self.logins.insert(node, destination.to_string());
            }
        }
        self
    }
}

impl Report for Members {
    fn text(&self, text: &mut ReportText) {
        text.push(table(&self.members, &self.logins, text.is_wide(), wall_clock()));
    }
}

fn table(
    members: &[Member],
    logins: &BTreeMap<NodeId, String>,
    wide: bool,
    now: Timestamp,
) -> String {
    let any = |condition: fn(&Member) -> bool| members.iter().any(condition);
    let has_workers = any(|member| member.role == Role::Worker);
    let has_guests = any(|member| member.inside.is_some());
    let has_drained = any(|member| member.drained);
    let has_missing = any(|member| member.status != Status::Alive);
    let has_logins = wide || !logins.is_empty();

    let mut headings = vec!["Node", "Address", "Status", "Type", "Build", "Protocol", "DC"];
    if has_workers {
        headings.push("Role");
    }
    if has_guests {
        headings.push("Inside");
    }
    if has_drained {
        headings.push("Drained");
    }
    if wide {
        headings.extend(["Compute", "Via", "RTT", "Age"]);
    }
    if has_logins {
        headings.push("SSH");
    }
    if has_missing {
        headings.push("Last seen");
    }

    let shortened: &[&str] = if wide { &[] } else { &["Address"] };
    let mut table = Table::new(headings).with_shortenable_columns(shortened);
    for member in members {
        let mut cells = narrow_cells(member);
        if has_workers {
            cells.push(member.role.to_string());
        }
        if has_guests {
            cells.push(inside_cell(member));
        }
        if has_drained {
            cells.push(if member.drained { "yes" } else { "no" }.to_owned());
        }
        if wide {
            cells.extend(wide_cells(member, now));
        }
        if has_logins {
            cells.push(logins.get(&member.id).cloned().unwrap_or_default());
        }
        if has_missing {
            cells.push(last_seen_cell(member, now));
        }
        table.push(cells);
    }
    table.render()
}

fn last_seen_cell(member: &Member, now: Timestamp) -> String {
    match (member.status, member.last_seen_at) {
        (Status::Alive, _) => "now".to_owned(),
        (_, Some(time)) => format!("{} ago", format_duration(now.since(time))),
        (Status::Booting, None) => "never".to_owned(),
        (_, None) => "unknown".to_owned(),
    }
}

fn narrow_cells(member: &Member) -> Vec<String> {
    // A member that was never reached has reported neither version nor protocol.
    let protocol = if member.protocol == 0 { String::new() } else { member.protocol.to_string() };
    vec![
        member.name.to_string(),
        member.address.to_string(),
        member.status.to_string(),
        member.server_type.clone(),
        member.build.clone(),
        protocol,
        member.dc.to_string(),
    ]
}

fn inside_cell(member: &Member) -> String {
    match &member.inside {
        Some(host) if member.stand_in => format!("{host} (stand-in)"),
        Some(host) => host.to_string(),
        None => String::new(),
    }
}

fn wide_cells(member: &Member, now: Timestamp) -> Vec<String> {
    vec![
        member.compute_type.clone(),
        member.via.as_ref().map_or_default(ToString::to_string),
        member.rtt_ms.map_or_default(|rtt| format!("{rtt:.1} ms")),
        format_duration(now.since(member.joined_at)),
    ]
}

#[cfg(test)]
mod tests {
    use raptor_model::Role;
    use raptor_model::identity::testing::key;

    use super::*;

    fn member(name: &str, status: Status) -> Member {
        Member {
            role: Role::Full,
            id: key(0).node_id(),
            name: name.parse().unwrap(),
            address: "fc00::1".parse().unwrap(),
            status,
            server_type: "headless".to_owned(),
            build: "0.1.0".to_owned(),
            protocol: 1,
            dc: "default".parse().unwrap(),
            compute_type: "local".to_owned(),
            endpoints: Vec::new(),
            nat: raptor_model::NatKind::Unknown,
            via: None,
            rtt_ms: Some(0.44),
            joined_at: Timestamp::from_millis(1_000),
            labels: BTreeMap::default(),
            restarting_for_ms: None,
            last_seen_at: None,
            is_rootless: false,
            ipv4: None,
            inside: None,
            stand_in: false,
            drained: false,
        }
    }

    #[test]
    fn members_table_has_the_documented_columns() {
        let mut booting = member("web-10", Status::Booting);
        booting.protocol = 0;
        booting.build = String::new();
        let members = [member("web-2", Status::Alive), booting];
        let now = Timestamp::from_millis(62_000);
        assert_eq!(
            table(&members, &BTreeMap::new(), false, now),
            "Node    Address  Status   Type      Build  Protocol  DC       Last seen\n\
             web-2   fc00::1  alive    headless  0.1.0  1         default  now\n\
             web-10  fc00::1  booting  headless  -      -         default  never\n"
        );
        let logins = BTreeMap::from([(members[0].id, "root@10.0.0.7".to_owned())]);
        let wide = table(&members[..1], &logins, true, now);
        assert!(
            wide.lines().next().unwrap().ends_with("DC       Compute  Via  RTT     Age    SSH")
        );
        assert!(
            wide.lines().last().unwrap().ends_with("local    -    0.4 ms  1m 1s  root@10.0.0.7")
        );
    }

    #[test]
    fn failed_member_shows_its_login_and_when_it_was_last_seen() {
        let last_seen_at = Some(Timestamp::from_millis(2_000));
        let failed = Member { last_seen_at, ..member("web-1", Status::Failed) };
        let logins = BTreeMap::from([(failed.id, "admin@nas".to_owned())]);

        let text = table(&[failed], &logins, false, Timestamp::from_millis(302_000));
        assert!(text.ends_with("default  admin@nas  5m ago\n"), "{text}");
    }
}
