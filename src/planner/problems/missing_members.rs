//! The problems of members that are unreachable, or that were evicted.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::display::join_with_and;
use raptor_model::removal_order::RemovalOrders;
use raptor_model::{
    MachineRecord, MachineRecords, Member, MemberRecord, NodeId, Problem, Reason, Remedy, Status,
    Subject, Timestamp,
};

/// A member that is not known to be alive: it is suspected, has failed, has left or has not been
/// seen yet.
#[derive(Debug, Clone)]
pub struct MissingMember {
    /// The member's row in the member list.
    pub member: Member,
    /// Whether a rule has created another machine in its place.
    pub is_replaced: bool,
}

impl MissingMember {
    fn reason(&self) -> Reason {
        match self.member.status {
            Status::Failed | Status::Left if self.is_replaced => Reason::MemberReplaced,
            _ if self.member.restarting_for_ms.is_some() => Reason::MemberRestarting,
            Status::Failed => Reason::MemberFailed,
            Status::Left => Reason::MemberLeft,
            Status::Booting => Reason::MemberNotSeen,
            Status::Suspect | Status::Alive => Reason::MemberSuspect,
        }
    }
}

/// The maximum number of members that one part of a message names.
const NAMES_MAX: usize = 5;

/// Members that were lost less than this far apart are reported as one outage, with one time.
const SAME_OUTAGE_WINDOW: Duration = Duration::from_secs(60);

/// Returns the problems that `raptor status` shows for the `missing` members. All unreachable
/// members share one problem.
pub fn member_problems(missing: &[MissingMember], now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut unreachable = Vec::new();
    for entry in missing {
        let name = &entry.member.name;
        let subjects = [Subject::member(name)];
        match entry.reason() {
            Reason::MemberReplaced => {
                let message = format!("{name} failed, and has been replaced");
                let remedy = removal_advice(&[entry]);
                problems.push(
                    Problem::new(Reason::MemberReplaced, subjects, message, remedy).into_warning(),
                );
            }
            Reason::MemberNotSeen => problems.push(Problem::with_command(
                Reason::MemberNotSeen,
                subjects,
                format!("{name} has joined but has not been seen yet"),
                &format!("doctor {name}"),
                "checks that its agent is running and reachable over UDP",
            )),
            _ => unreachable.push(entry),
        }
    }

    problems.extend(outage_problem(unreachable, now));
    problems
}

/// Returns one problem that describes all `unreachable` members, or `None` if there are none.
fn outage_problem(mut unreachable: Vec<&MissingMember>, now: Timestamp) -> Option<Problem> {
    unreachable.sort_by_key(|entry| (entry.reason(), entry.member.last_seen_at));
    let reason = unreachable.first()?.reason();

    let is_same_outage = |earlier: &&MissingMember, later: &&MissingMember| {
        let is_same_time = match (earlier.member.last_seen_at, later.member.last_seen_at) {
            (Some(earlier), Some(later)) => later.since(earlier) < SAME_OUTAGE_WINDOW,
            (earlier, later) => earlier == later,
        };
        is_same_time && earlier.reason() == later.reason()
    };
    let clauses: Vec<String> = unreachable
        .chunk_by(is_same_outage)
        .filter_map(|group| outage_clause(group, now))
        .collect();

    let names = sorted_names(&unreachable);
    let remedy = Remedy::from(restart_advice(&names)).then(removal_advice(&unreachable));
    Some(Problem::new(reason, names.iter().map(Subject::member), clauses.join("; "), remedy))
}

/// Describes members that were lost in the same way and at about the same time.
fn outage_clause(group: &[&MissingMember], now: Timestamp) -> Option<String> {
    let last = group.last()?;
    let names = join_with_and(&sorted_names(group), NAMES_MAX);
    let time = last.member.last_seen_at.map(|time| time.format_hour_and_minute(now));
    let verb = |singular, plural| if group.len() == 1 { singular } else { plural };

    Some(match (last.reason(), time) {
        (Reason::MemberSuspect, _) => format!("{names} {} not respond", verb("does", "do")),
        (Reason::MemberRestarting, _) => {
            format!(
                "{names} {}",
                verb("was shut down or is restarting", "were shut down or are restarting")
            )
        }
        (Reason::MemberLeft, _) => {
            format!("{names} left, because {} stopped", verb("its agent was", "their agents were"))
        }
        (_, Some(time)) => format!("{names} {} been unreachable since {time}", verb("has", "have")),
        (_, None) => format!("{names} {} unreachable", verb("is", "are")),
    })
}

fn sorted_names<'a>(members: &[&'a MissingMember]) -> Vec<&'a str> {
    let mut names: Vec<&str> = members.iter().map(|entry| entry.member.name.as_str()).collect();
    names.sort_unstable();
    names
}

/// Returns the advice to restart unreachable members. It comes first, because no other remedy is
/// free of data loss.
pub(crate) fn restart_advice(names: &[&str]) -> String {
    format!(
        "bring {} back: start the machine, or run `raptor agent start` on it (`raptor doctor` finds the \
         cause, such as a hung agent or blocked UDP)",
        join_with_and(names, NAMES_MAX)
    )
}

fn removal_advice(members: &[&MissingMember]) -> String {
    // Without names, `prune` spares the members that have announced a restart.
    let command = match sorted_names(members) {
        names if names.len() <= NAMES_MAX => format!("raptor prune {}", names.join(" ")),
        _ => "raptor prune".to_owned(),
    };

    let (subject, object) = if members.len() == 1 { ("it", "it") } else { ("they", "them") };
    // Only `prune` checks the disk, so no other command can promise that the removal loses nothing.
    format!(
        "if {subject} will not return, `{command}` removes {object}, or shows the risk and how to proceed"
    )
}

/// Returns a warning for each machine that still exists although its member was evicted. Such a
/// machine may cost money.
pub fn evicted_machine_warnings<'a>(
    machines: &'a MachineRecords,
    evicted: &'a BTreeMap<NodeId, MemberRecord>,
    orders: &'a RemovalOrders,
) -> impl Iterator<Item = Problem> + 'a {
    let is_evicted = |record: &&MachineRecord| {
        // A command may have left a machine that no member can destroy.
        (record.lifecycle.pending_removal().is_none()
            || record.lifecycle.ordered_by().is_some_and(|order| !orders.contains_key(&order)))
            && record.node.is_some_and(|node| evicted.contains_key(&node))
    };
    machines.values().filter(is_evicted).map(|record| {
        let name = &record.name;
        let message =
            format!("{name} was evicted, but its machine still exists ({})", record.compute_type);
        let remedy = format!(
            "run `raptor destroy {name}` to remove it, with `--force` if data is left there"
        );
        Problem::new(Reason::MachineEvicted, [Subject::member(name)], message, remedy)
            .into_warning()
    })
}
