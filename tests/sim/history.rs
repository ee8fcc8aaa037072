//! Parses the language of histories, which `docs/internals/simulation.md` describes.
//!
//! Every fault names its own duration, so any step can be deleted without making the others
//! invalid.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::machine::engine::TaskEventKind;
use crate::workload::{App, Operation};

/// The duration of a fault that never heals.
pub const FOREVER: Duration = Duration::from_secs(1 << 32);

/// The payload with which [`reject`] unwinds.
pub struct Mistake(pub String);

/// Aborts the run because of a mistake in the history, which must not look like a panic of raptor.
pub fn reject(reason: impl Into<String>) -> ! {
    std::panic::resume_unwind(Box::new(Mistake(reason.into())))
}

pub fn parse_number<T: FromStr>(text: &str) -> T {
    text.parse().unwrap_or_else(|_| reject(format!("`{text}` is not a number")))
}

#[derive(Debug, Clone)]
pub struct History {
    /// Determines everything that the steps leave open: keys, latencies and the order of tasks.
    pub seed: u64,
    pub members: u8,
    /// The apps that are deployed before the first step.
    pub apps: Vec<App>,
    /// The text of each [`Step`].
    pub steps: Vec<String>,
}

impl History {
    pub fn parse(text: &str) -> Self {
        let mut lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut header = |key: &str| {
            let value = lines.next().and_then(|line| line.strip_prefix(key));
            value.unwrap_or_else(|| panic!("the history lacks the line `{key} ...`")).trim()
        };
        Self {
            seed: header("seed").parse().expect("the seed must be a number"),
            members: header("members").parse().expect("the members must be a number"),
            apps: header("apps")
                .split_whitespace()
                .map(|name| App::named(name).unwrap_or_else(|| panic!("unknown app: {name}")))
                .collect(),
            steps: lines.map(str::to_owned).collect(),
        }
    }
}

impl fmt::Display for History {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let apps: Vec<&str> = self.apps.iter().map(|app| app.name()).collect();
        writeln!(
            formatter,
            "seed {}\nmembers {}\napps {}\n",
            self.seed,
            self.members,
            apps.join(" ")
        )?;
        self.steps.iter().try_for_each(|step| writeln!(formatter, "{step}"))
    }
}

/// One line of a history. Machines are identified by their index.
pub enum Step {
    Wait(Duration),
    /// Waits until all commands have exited.
    AwaitCommands,
    /// Waits a few seconds at most for the next event of this kind from any task.
    WaitFor(TaskEventKind),
    /// Waits until all commands have exited. The condition must hold then.
    Expect(String),
    /// Waits until the condition holds.
    Await(String),
    /// Gives a machine an alias, which stays valid when its role changes.
    Let {
        alias: String,
        machine: usize,
    },
    /// Heals all faults except the permanent ones.
    Heal,
    /// Switches the clients of the apps with volumes on or off.
    SetWriting(bool),
    LetCloudReadDisks,
    /// Gives every link a round-trip time below a millisecond from now on.
    MakeNetworkFast,
    /// Lets later steps miss their target. The generator cannot know the state in which its steps
    /// will run.
    AllowMisses,
    Run {
        machine: usize,
        operation: Operation,
    },
    KillCommands,
    Inject {
        machine: usize,
        fault: Fault,
        duration: Duration,
    },
    /// Sends `SIGTERM` to the agent. The init system starts it again.
    RestartAgent {
        machine: usize,
    },
    CrashTasks {
        machine: usize,
    },
    /// Records that a member has a container engine, as its agent would on a real machine.
    InstallEngine {
        machine: usize,
    },
}

/// Something that is wrong with one machine for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Marks the time after a [`Step::RestartAgent`].
    RestartAgent,
    KillAgent,
    SuspendAgent,
    /// The agent is suspended in the middle of a computation. This cannot be healed early.
    StallAgent,
    PowerCut,
    /// The cloud has destroyed the machine. A history cannot inject this.
    Destroyed,
    /// The machines with this fault reach each other, but not the rest.
    Partition,
    /// Datagrams to this machine are lost. The other direction works.
    CutLinkTo(usize),
    /// Datagrams are lost, duplicated and reordered.
    FlakyNetwork,
    /// Long datagrams are delayed, while gossip passes.
    SlowStreams,
    /// All datagrams are delayed, as by the queue of an overloaded agent.
    SlowNetwork,
    SlowDisk,
    FullDisk,
    /// No snapshot of the volumes on this machine can be taken.
    FailSnapshots,
    HangEngine,
    HangGateway,
    SlowGateway,
    KillCopiers,
    /// The machine's calls to the cloud are slow, and fail before or after their effect.
    FlakyCloud,
    /// The machine reaches the members, but no notification target.
    NoInternet,
    /// The notification target rejects the requests of this machine.
    FailingTarget,
    /// The wall clock is wrong by this many seconds.
    WrongClock(i64),
}

impl Fault {
    pub fn stops_machine(self) -> bool {
        matches!(self, Self::PowerCut | Self::Destroyed)
    }

    /// Whether the fault can keep a write from reaching other members.
    pub fn may_delay_writes(self) -> bool {
        !matches!(
            self,
            Self::HangEngine
                | Self::HangGateway
                | Self::SlowGateway
                | Self::KillCopiers
                | Self::FlakyCloud
                | Self::NoInternet
                | Self::FailingTarget
        )
    }

    /// Whether the fault can make running agents consider each other failed.
    pub fn may_split_cluster(self) -> bool {
        matches!(
            self,
            Self::Partition
                | Self::CutLinkTo(_)
                | Self::FlakyNetwork
                | Self::SlowStreams
                | Self::SlowNetwork
        )
    }
}

impl Step {
    /// Parses one line. `find` returns the machine that a selector such as `m2` or `coordinator`
    /// means at this moment.
    pub fn parse(line: &str, find: &dyn Fn(&str) -> usize) -> Self {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["wait", duration] => Self::Wait(parse_duration(duration)),
            ["await-commands"] => Self::AwaitCommands,
            ["wait-for", "created"] => Self::WaitFor(TaskEventKind::Created),
            ["wait-for", "ready"] => Self::WaitFor(TaskEventKind::Ready),
            ["wait-for", "stopping"] => Self::WaitFor(TaskEventKind::Stopping),
            ["expect", ref condition @ ..] => Self::Expect(condition.join(" ")),
            ["await", ref condition @ ..] => Self::Await(condition.join(" ")),
            ["let", alias, "=", machine] => {
                Self::Let { alias: alias.to_owned(), machine: find(machine) }
            }
            ["heal"] => Self::Heal,
            ["allow-misses"] => Self::AllowMisses,
            ["cloud-reads-disks"] => Self::LetCloudReadDisks,
            ["fast-network"] => Self::MakeNetworkFast,
            ["pause-writes"] => Self::SetWriting(false),
            ["resume-writes"] => Self::SetWriting(true),
            ["kill-commands"] => Self::KillCommands,
            ["on", machine, ref operation @ ..] => {
                Self::Run { machine: find(machine), operation: Operation::parse(operation, find) }
            }
            ["restart-agent", machine] => Self::RestartAgent { machine: find(machine) },
            ["crash-tasks", machine] => Self::CrashTasks { machine: find(machine) },
            ["install-engine", machine] => Self::InstallEngine { machine: find(machine) },
            [name, machine, ref arguments @ .., "for", duration] => {
                let fault = match (name, arguments) {
                    ("kill-agent", []) => Fault::KillAgent,
                    ("suspend-agent", []) => Fault::SuspendAgent,
                    ("stall-agent", []) => Fault::StallAgent,
                    ("power-cut", []) => Fault::PowerCut,
                    ("partition", []) => Fault::Partition,
                    ("cut-link", ["to", receiver]) => Fault::CutLinkTo(find(receiver)),
                    ("flaky-network", []) => Fault::FlakyNetwork,
                    ("slow-streams", []) => Fault::SlowStreams,
                    ("slow-network", []) => Fault::SlowNetwork,
                    ("slow-disk", []) => Fault::SlowDisk,
                    ("full-disk", []) => Fault::FullDisk,
                    ("fail-snapshots", []) => Fault::FailSnapshots,
                    ("hang-engine", []) => Fault::HangEngine,
                    ("hang-gateway", []) => Fault::HangGateway,
                    ("slow-gateway", []) => Fault::SlowGateway,
                    ("flaky-cloud", []) => Fault::FlakyCloud,
                    ("no-internet", []) => Fault::NoInternet,
                    ("failing-target", []) => Fault::FailingTarget,
                    ("kill-copiers", []) => Fault::KillCopiers,
                    ("wrong-clock", ["by", seconds]) => Fault::WrongClock(parse_number(seconds)),
                    _ => reject("unknown fault"),
                };
                Self::Inject { machine: find(machine), fault, duration: parse_duration(duration) }
            }
            _ => reject("unknown step"),
        }
    }
}

fn parse_duration(text: &str) -> Duration {
    if text == "ever" {
        return FOREVER;
    }
    humantime::parse_duration(text).unwrap_or_else(|error| reject(format!("{text}: {error}")))
}
