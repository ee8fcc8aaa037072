//! The conditions of a single member.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use raptor_model::display::format_duration;
use raptor_model::shell::quote_for_hint;
use raptor_model::{
    ErrorWithAdvice, Name, Problem, Purpose, Reason, Remedy, Role, Subject, SubjectKind, steps,
};

use crate::problems::faults::abridged_names;
use crate::problems::unknown;
use crate::services::member_report::RuntimeProblem;
use crate::workers::{mark_worker_advice, mark_worker_remedy, mark_worker_text};

pub(super) const DUPLICATE_KEY_REMEDY: &str = "run `sudo raptor clean` on the copy to make it a \
    separate machine, and then restart the agent of the original";

pub(super) const ACCEPT_NOT_APPLIED: &str =
    "the stricter `accept` settings in the configuration file are not in effect yet";

/// Something that is wrong with one member. Each `cause` is the text of an error.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum MemberCondition<'a> {
    JournalNotWritten {
        cause: &'a str,
    },
    JournalDamaged,
    DocumentNotReceived,
    DocumentRepaired {
        description: &'a str,
    },
    FactsRejected {
        cause: &'a str,
    },
    KeyCopied,
    AcceptNotApplied {
        home: &'a Path,
    },

    ParentMissing {
        parent: &'a Name,
    },
    ParentIsSelf,
    ParentAcceptsNoLinks {
        parent: &'a Name,
        link_mode: &'a str,
    },
    /// `example` is the last address of one of the other members.
    Isolated {
        example: Option<SocketAddr>,
    },
    NoFullMember,
    /// `cause` is `None` if the machine has no IPv4 router.
    PortNotMapped {
        cause: Option<&'a str>,
    },

    ClockSkewed {
        offset: Duration,
        is_ahead: bool,
        neighbour_count: usize,
    },
    ClockSetBack {
        behind: Duration,
    },
    ChangesDatedAhead {
        other: &'a str,
    },

    EngineFails(&'a RuntimeProblem),
    GatewayFails {
        cause: &'a str,
    },
    GatewayIsRoot,
    MetadataReachable {
        cause: &'a str,
    },
    TasksUnreported,
    OrdersIgnored,
}

impl MemberCondition<'_> {
    /// Returns the problem that the member `name` has in this condition.
    #[allow(clippy::too_many_lines, reason = "it is a table with one entry for each condition")]
    pub fn on(self, name: &Name) -> Problem {
        let subject = Subject::member(name);
        let problem = |reason, message: String, remedy: Remedy| {
            Problem::new(reason, [subject.clone()], message, remedy)
        };
        let wait_for_member = || steps!["this resolves itself when another member is reachable"];
        let set_clock = || steps!["run `timedatectl set-ntp true` on {name}"];

        match self {
            Self::JournalNotWritten { cause } => problem(
                Reason::JournalIncomplete,
                format!("{name} cannot record events until its disk works or has free space again: {cause}"),
                steps!["check that disk"],
            ),
            Self::JournalDamaged => problem(
                Reason::JournalIncomplete,
                "the journal's file was damaged".to_owned(),
                steps![
                    "the lost events will be copied from other members, if there are any",
                    "check {name}'s disk, and then restart its agent",
                ],
            ),
            Self::DocumentNotReceived => problem(
                Reason::DocumentNotReceived,
                format!("{name} has not received the cluster's document yet"),
                wait_for_member(),
            ),
            Self::DocumentRepaired { description } => problem(Reason::DocumentRepaired, description.to_owned(), wait_for_member()),
            Self::FactsRejected { cause } => problem(Reason::FactsRejected, cause.to_owned(), steps!["give {name} fewer labels"]),
            Self::KeyCopied => problem(
                Reason::MemberCopied,
                format!("another machine uses {name}'s key, probably on a copy of its disk, and was told to stop"),
                DUPLICATE_KEY_REMEDY.into(),
            ),
            Self::AcceptNotApplied { home } => {
                let raptor = format!("raptor --home {}", quote_for_hint(home.display()));
                let remedy = steps!["restart its agent: `{raptor} agent stop; {raptor} agent start`"];
                problem(Reason::AcceptNotApplied, format!("on {name}: {ACCEPT_NOT_APPLIED}"), remedy)
            }

            Self::ParentMissing { parent } => problem(
                Reason::ParentUnusable,
                format!("there is no member {parent} (mesh.parent)"),
                steps!["until that member exists, {name} behaves as if mesh.link_mode were outbound"],
            ),
            Self::ParentIsSelf => problem(
                Reason::ParentUnusable,
                format!("mesh.parent of {name} is {name} itself"),
                steps!["choose another member"],
            ),
            Self::ParentAcceptsNoLinks { parent, link_mode } => problem(
                Reason::ParentUnusable,
                format!("{parent} (mesh.parent) is {link_mode} itself and accepts no links"),
                steps!["choose another member"],
            ),
            Self::Isolated { example } => {
                let place = example.map_or_default(|place| format!(", for example {place},"));
                let message = format!(
                    "no other member is reachable at its last address{place} or in {name}'s networks: they or \
                     the network are down, UDP is blocked, or they have evicted {name}"
                );
                let remedy = steps![
                    "if their addresses have changed, run `raptor members` on a computer that can reach all of \
                     them: besides listing the members, it sends them each other's current addresses"
                ];
                problem(Reason::MemberIsolated, message, remedy)
            }
            Self::NoFullMember => problem(
                Reason::NoFullMember,
                "no full member is reachable: tasks keep running, but none is moved or replaced".to_owned(),
                steps!["start a full member", "if all are lost, `raptor restore` needs the recovery key"],
            ),
            Self::PortNotMapped { cause } => {
                let cause = cause.map_or_else(|| format!("{name} has no IPv4 router"), str::to_owned);
                let message = format!("others may not be able to reach {name}: {cause} (mesh.port_mapping)");
                problem(Reason::PortNotMapped, message, steps!["forward the agent's UDP port in the router"]).into_warning()
            }

            Self::ClockSkewed { offset, is_ahead, neighbour_count } => {
                let side = if is_ahead { "ahead of" } else { "behind" };
                let whose = match neighbour_count {
                    1 => "its neighbour's, so one of them is wrong",
                    _ => "those of its neighbours",
                };
                let message = format!("{name}'s clock is {} {side} {whose}", format_whole_minutes(offset));
                problem(Reason::ClockSkewed, message, set_clock())
            }
            Self::ClockSetBack { behind } => {
                let message = format!(
                    "when the agent started, {name}'s clock was {} behind the time of its previous run",
                    format_whole_minutes(behind)
                );
                problem(Reason::ClockSetBack, message, set_clock())
            }
            Self::ChangesDatedAhead { other } => problem(
                Reason::ChangesDatedAhead,
                format!(
                    "the latest changes are only on {name}: their timestamps are over 10 minutes ahead of \
                     {other}'s clock"
                ),
                steps!["the other members will accept them when {name}'s clock is correct"],
            ),

            Self::EngineFails(failure) => {
                let (cause, remedy) = match failure {
                    RuntimeProblem::Hangs => ("it hangs", "restart it there"),
                    RuntimeProblem::Failed(ErrorWithAdvice { cause, remedy }) => {
                        (cause.as_str(), remedy.as_deref().unwrap_or("restart it"))
                    }
                };
                let message = format!("Docker is not responding on {name}: {cause}");
                problem(Reason::EngineUnreachable, message, remedy.into())
            }
            Self::GatewayFails { cause } => problem(
                Reason::GatewayFailed,
                format!("the gateway of {name} does not work, so its published ports may be down: {cause}"),
                steps![
                    "find its process there with `pgrep -af 'agent gateway'`, and stop it with `kill -9`, so \
                     that raptor starts a new gateway",
                    "if none is running, `raptor agent gateway` shows why",
                ],
            ),
            Self::GatewayIsRoot => problem(
                Reason::GatewayIsRoot,
                format!("the gateway of {name} handles internet traffic as root: it cannot change its user"),
                steps![
                    "run raptor where the user id 65529 exists",
                    "`gateway/gateway.log` in raptor's home directory shows the cause",
                ],
            )
            .into_warning(),
            Self::MetadataReachable { cause } => problem(
                Reason::MetadataReachable,
                format!("containers on {name} are not blocked from reaching a cloud's metadata service: {cause}"),
                steps![
                    "use a kernel with nftables, or block 169.254.169.254 yourself",
                    "only cloud machines have this service",
                ],
            )
            .into_warning(),
            Self::TasksUnreported => {
                let what = format!("the tasks on {name}");
                unknown(Reason::TasksUnknown, Some(subject), &what, "it does not report them")
            }
            Self::OrdersIgnored => Problem::with_command(
                Reason::OrdersIgnored,
                [subject],
                format!("{name} ignores the coordinator's orders, because the coordinator cannot fetch its changes"),
                "doctor",
                "checks the clocks, disks and links of the members",
            ),
        }
    }
}

fn format_whole_minutes(time: Duration) -> String {
    format_duration(Duration::from_secs(time.as_secs() / 60 * 60))
}

/// What a provisioning module says about its health.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum ModuleCondition<'a> {
    Silent,
    Unhealthy { text: &'a str, advice: Option<&'a str>, lacks_engine: bool },
}

impl ModuleCondition<'_> {
    /// Returns the problem of `members`, which all have `module` in this condition, and this `role`.
    pub fn on(self, module: &str, members: &[Name], role: Role) -> Problem {
        // A worker chooses the name too, and could blame another member or forge a remedy with it.
        let is_forbidden = |character: char| !character.is_ascii_alphanumeric() && character != '-';
        let module = module.replace(is_forbidden, "_");
        let is_trusted = role.may(Purpose::AdviseOperator);

        let (reason, text, remedy) = match self {
            Self::Silent => (
                Reason::ModuleSilent,
                "its health is unknown, because it has stopped reporting",
                format!(
                    "run `raptor slave` to start the module again. If it was removed, delete \
                     `health/{module}` in raptor's home directory there"
                ),
            ),
            Self::Unhealthy { text, advice, lacks_engine } => {
                let reason =
                    if lacks_engine { Reason::ModuleLacksEngine } else { Reason::ModuleUnhealthy };
                let remedy = match advice {
                    Some(advice) if is_trusted => advice.to_owned(),
                    Some(advice) => mark_worker_advice(advice),
                    None => "see the module's log there".to_owned(),
                };
                (reason, text, remedy)
            }
        };

        let text = if is_trusted { text.to_owned() } else { mark_worker_text(text) };
        let message = format!("{module} on {}: {text}", abridged_names(members));
        let subjects =
            members.iter().map(Subject::member).chain([Subject::new(SubjectKind::Module, module)]);
        Problem::new(reason, subjects, message, remedy)
    }
}

/// Returns a `problem` that the worker `name` has worded itself, reduced to what a worker may claim.
pub fn distrust(problem: &Problem, name: &str) -> Problem {
    let message = mark_worker_text(&problem.message);
    Problem::new(
        problem.reason,
        [Subject::member(name)],
        message,
        mark_worker_remedy(&problem.remedy),
    )
    .into_warning_if(problem.is_warning())
}
