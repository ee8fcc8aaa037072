//! The problems that an agent knows. Members tell each other theirs in their facts, because `raptor status`
//! asks only one of them.

use std::collections::BTreeMap;

use raptor_api::member_overview;
use raptor_model::{Facts, FieldPath, Name, NodeId, Problem, ProblemKind};
use raptor_planner::services::deletions::deletion_problems;
use raptor_planner::services::forks::{FormerOwner, leftover_problems, lost_fork_problems};
use raptor_planner::workers::{WORKER_MARK, mark_worker_text};
use raptor_store::document::RESTORING;
use raptor_sys::clock::wall_clock;
use serde_json::{Value, json};

use crate::bans;
use crate::cluster::facts::Subsystem;
use crate::cluster::not_synced;
use crate::ingress::certificates;
use crate::node::Core;
use crate::node::ipv4::CHANGE_RANGE;

/// Key in the facts: a sentence for each [`Subsystem`] that has a problem.
pub(super) const PROBLEMS: &str = "problems";

/// Characters of each of them, so that the facts stay within their size.
const SENTENCE_LENGTH_MAX: usize = 600;

const SEE_LOG: &str = "`agent/agent.log` in raptor's home on this member may say more";

const REPORT_PANIC: &str =
    "this is a bug in raptor: please report it with the output of `raptor agent logs MEMBER`";

const CHECK_LOAD: &str =
    "check its CPU, memory and network; the warning expires after five stable minutes";
const FREE_SPACE: &str = "free space there; `docker system df` shows Docker's share";

/// Shown on a member whose disk was copied.
const COPIED: &str = "another machine uses this machine's key, probably on a copy of its disk, and was \
                      told to stop; run `sudo raptor clean` there to make it a separate machine";

impl Subsystem {
    pub(crate) fn has_problem(self, facts: &Facts) -> bool {
        let problems = facts.rest.get(PROBLEMS);
        problems.is_some_and(|all| json!(self).as_str().is_some_and(|key| all.get(key).is_some()))
    }

    /// `names` are the members that have said `text`.
    fn describe(self, names: &str, text: &str) -> Problem {
        let error = |kind| Problem::from_error(kind, &format!("on {names}: {text}"), SEE_LOG);
        let disk = |message: String| Problem::new(ProblemKind::Disk, message, FREE_SPACE);
        let problem = match self {
            Self::Bans => {
                let text = format!("bans on {names}: {text}");
                Problem::from_error(ProblemKind::Bans, &text, "`raptor net ban ls` lists them")
                    .warning_if(text.ends_with(bans::SHARED))
            }
            Self::Journal => {
                let message = format!("the journal of {names} may lack events");
                Problem::new(ProblemKind::Journal, message, "check the disk there")
            }
            Self::Document => {
                disk(format!("the latest changes are not on disk on {names}: {text}"))
            }
            Self::FullDisk | Self::FullDockerDisk => {
                disk(format!("the disk of {names} is full ({text})"))
            }
            Self::LowDisk => disk(format!("the disk of {names} is nearly full ({text})")).warning(),
            Self::Interface | Self::Names => error(ProblemKind::Network),
            Self::Ipv4 => {
                let message =
                    format!("on {names}: members are not reached over IPv4, because {text}");
                Problem::new(ProblemKind::Network, message, CHANGE_RANGE).warning()
            }
            Self::Https => error(ProblemKind::Certificate),
            Self::Fleet => error(ProblemKind::Fleet),
            Self::Forks | Self::Stores => error(ProblemKind::Volume),
            Self::Takeover => error(ProblemKind::Deploy),
            Self::Panic => {
                let message = format!("the agent of {names} restarted after a panic {text}");
                Problem::new(ProblemKind::Member, message, REPORT_PANIC).warning()
            }
            Self::RepeatedPanic => {
                let message =
                    format!("the agent of {names} keeps restarting after a panic, last {text}");
                Problem::new(ProblemKind::Member, message, REPORT_PANIC)
            }
            Self::Flapping => {
                let message = format!("{names} repeatedly lost contact with the other members");
                Problem::new(ProblemKind::Member, message, CHECK_LOAD).warning()
            }
            Self::Unreadable => {
                let message =
                    format!("raptor on {names} cannot read {text}, and leaves it as it is");
                Problem::with_command(
                    ProblemKind::Document,
                    message,
                    "upgrade",
                    "installs a newer version",
                )
            }
        };
        problem.of_member(names)
    }
}

/// People paste the commands of a remedy. `told` is the text from which the problem was made.
pub(super) fn mark_advice(mut problem: Problem, told: &str, is_of_worker: bool) -> Problem {
    if is_of_worker && told.contains("; ") {
        problem.remedy = format!("{WORKER_MARK}{}", problem.remedy);
    }
    if is_of_worker {
        problem.message = mark_worker_text(&problem.message);
    }
    problem
}

impl Core {
    pub(crate) fn set_problem(&mut self, subsystem: Subsystem, problem: Option<String>) {
        if self.problems.get(&subsystem) != problem.as_ref() {
            self.problems.remove(&subsystem);
            self.problems.extend(problem.map(|problem| (subsystem, problem)));
            self.refresh_soon();
        }
    }

    /// Renews this member's facts if they name other problems than it has.
    pub(crate) fn publish_problems(&mut self) {
        let published = self.parts.gossip.facts(self.me()).and_then(|it| it.rest.get(PROBLEMS));
        if published != self.problem_facts().as_ref() {
            self.refresh_soon();
        }
    }

    pub(crate) fn problem_facts(&self) -> Option<Value> {
        let mut facts = BTreeMap::<Subsystem, String>::new();
        for (subsystem, text) in self.subsystem_problems() {
            facts.insert(subsystem, text.chars().take(SENTENCE_LENGTH_MAX).collect());
        }
        (!facts.is_empty()).then(|| json!(facts))
    }

    pub(crate) fn subsystem_problems(&self) -> Vec<(Subsystem, String)> {
        let mut own: Vec<_> = self.problems.clone().into_iter().collect();
        // Only the last cause: the names of files differ each time, and new facts go to all members.
        let cause = self.disk_problem.as_ref().and_then(|why| why.rsplit(": ").next());
        own.extend(cause.map(|cause| (Subsystem::Document, cause.to_owned())));
        own.extend(
            self.parts.interface.problems().into_iter().map(|it| (Subsystem::Interface, it)),
        );
        own.extend(self.parts.interface.overlap().map(|it| (Subsystem::Ipv4, it.to_owned())));
        own.extend(self.parts.names.report().problem.map(|it| (Subsystem::Names, it)));
        own.extend(self.last_panic.as_ref().and_then(|panic| panic.problem(wall_clock())));
        if self.parts.gossip.is_flapping(self.now()) {
            own.push((Subsystem::Flapping, String::new()));
        }
        let https = self.parts.features.https_problems.borrow().clone();
        own.extend(https.into_iter().map(|it| (Subsystem::Https, it)));
        own
    }

    /// What this member and all that answer say. Members that say the same share an entry.
    fn told_problems(&self) -> Vec<Problem> {
        let mut told = BTreeMap::<(Subsystem, String, bool), Vec<Name>>::new();
        let mut add = |subsystem: Subsystem, text: &str, name: &Name, is_worker: bool| {
            told.entry((subsystem, text.to_owned(), is_worker)).or_default().push(name.clone());
        };
        // The own journal tells more by itself.
        for own in self.subsystem_problems().into_iter().filter(|own| own.0 != Subsystem::Journal) {
            add(own.0, &own.1, &self.own_name(), false);
        }
        for facts in self.living().into_iter().filter_map(|node| self.parts.gossip.facts(node)) {
            // Not the name in its facts, with which it could blame another.
            let Some(member) = self.document_members().members.get(&facts.node) else { continue };
            for (key, text) in
                facts.rest.get(PROBLEMS).and_then(Value::as_object).into_iter().flatten()
            {
                if let (Ok(subsystem), Some(text)) =
                    (serde_json::from_value::<Subsystem>(json!(key)), text.as_str())
                {
                    add(subsystem, text, &member.name, member.role.is_worker());
                }
            }
        }
        let problems = told.into_iter().map(|((subsystem, text, is_worker), names)| {
            mark_advice(subsystem.describe(&bans::some_names(names), &text), &text, is_worker)
        });
        problems.collect()
    }

    /// The problems of volumes that no app uses any more. They follow from the document, so they are known
    /// without a coordinator.
    fn old_volume_problems(&self) -> Vec<Problem> {
        let name_of = |node: NodeId| Some(self.document_members().members.get(&node)?.name.clone());
        let find_member = |node: NodeId| {
            Some(FormerOwner {
                name: name_of(node)?,
                is_reachable: node == self.me() || self.living().contains(&node),
            })
        };
        let apps = &self.committed.apps_with_removed;

        let mut problems = leftover_problems(apps, find_member, wall_clock());
        problems.extend(lost_fork_problems(apps, name_of));
        problems.extend(deletion_problems(apps, name_of));
        problems
    }

    fn restore_problem(&self) -> Option<Problem> {
        let backup = self.parts.document.get(&FieldPath::root().join(RESTORING).join("backup"))?;
        Some(Problem::new(
            ProblemKind::Backup,
            format!("the restore of the backup {backup} has not finished"),
            "if `raptor restore` was interrupted, run it again with that backup",
        ))
    }

    /// All but those of the apps, of the modules and of the plan for the machines.
    pub(crate) fn known_problems(&self) -> Vec<Problem> {
        use ProblemKind::{Clock, Document, Journal, Member, Network};
        let (features, members) = (&self.parts.features, self.document_members());
        let facts = |node| self.parts.gossip.facts(node);
        let link_mode = |node| facts(node).map(|facts| facts.link_mode).unwrap_or_default();
        let mut own: Vec<Problem> = self.committed.backups.problems().collect();
        let isolation = self.isolation_problem();
        if isolation.is_none() {
            own.extend(self.member_problems());
        }
        let (wait, set_clock) = (
            "it ends when another member answers",
            "run `timedatectl set-ntp true` on this machine",
        );
        for (kind, error, remedy) in [
            (Member, isolation, SEE_LOG),
            (Member, self.facts_problem.clone(), "give this member fewer labels"),
            (Member, self.is_copied.then(|| COPIED.to_owned()), SEE_LOG),
            (Document, (!self.is_ready()).then(|| not_synced().to_string()), wait),
            (Clock, self.clock_problem(), set_clock),
            (Clock, self.ahead_problem(), set_clock),
            (
                Network,
                self.parts.link_policy.problem(&members.members, self.me(), link_mode),
                SEE_LOG,
            ),
        ] {
            own.extend(error.map(|error| Problem::from_error(kind, &error, remedy)));
        }
        own.extend(self.parts.repairs.iter().map(|repair| Problem::new(Document, repair, wait)));
        own.extend(self.old_volume_problems());
        own.extend(self.restore_problem());
        let journal = features.journal.problems();
        own.extend(journal.iter().map(|it| Problem::from_error(Journal, it, "check that disk")));
        for notice in self.recent_notices() {
            let remedy = "check that this is as you want it; the warning ends after a day";
            own.push(Problem::new(Document, notice, remedy).warning());
        }
        if let Some(why) = &self.endpoint_tracker.mapping_problem {
            let remedy = "forward the agent's UDP port in the router";
            own.push(Problem::new(Network, why, remedy).warning());
        }
        own.extend(self.ipv4_problem());
        own.extend(self.no_full_member_problem());
        own.extend(self.accept_problem());
        own.extend(self.theft_problems());
        own.extend(self.upgrade_view().problems());
        own.extend(features.fleet.faults.borrow().iter().cloned());
        own.extend(certificates::problems(&self.committed, &features.vault));
        let machines = &self.committed.machines;
        own.extend(member_overview::evicted_machines(machines, &members.evicted));
        let name = self.own_name();
        own.into_iter().map(|it| it.of_member(name.as_str())).chain(self.told_problems()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_of_a_worker_does_not_pass_for_that_of_raptor() {
        let remedy = |told| mark_advice(Subsystem::Names.describe("w", told), told, true).remedy;
        assert_eq!(remedy("bad; `evil`"), "a worker wrote this, so check it first: `evil`");
        assert!(remedy("bad").starts_with("`agent/agent.log`"));

        let told = "run `evil`";
        let problem = mark_advice(Subsystem::LowDisk.describe("w", told), told, true);
        assert!(problem.message.starts_with(WORKER_MARK));
    }

    #[test]
    fn only_bans_that_nobody_expects_to_be_enforced_are_a_warning() {
        assert!(Subsystem::Bans.describe("local-1", bans::SHARED).is_warning());
        let refused = Subsystem::Bans.describe("c", "not enforced: no rights; run it as root");
        assert_eq!((refused.is_warning(), refused.remedy.as_str()), (false, "run it as root"));
    }
}
