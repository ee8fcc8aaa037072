//! Why a task has no member.

use std::collections::BTreeSet;
use std::fmt;

use raptor_model::Name;
use raptor_model::shell::hint_argument;

/// The first condition that no member meets. Each message continues a sentence about the service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("no member answers")]
    NoReachableMember,
    #[error("every member refuses tasks: `accept.tasks` is false in its own file")]
    AllRefuseTasks,
    #[error(
        "{} Docker that answers; `raptor spawn` and `raptor slave` install it with `--server-type docker`",
        who_lacks(only_member.as_ref())
    )]
    NoDocker { only_member: Option<Name> },
    #[error(
        "its image is for {}, and no member has such a processor; use or build an image for theirs",
        image_architectures.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
    )]
    WrongArchitecture { image_architectures: BTreeSet<String> },
    #[error("no member is one that its `placement` allows{0}")]
    NotAllowed(ExcludedMembers),
    #[error("Docker is missing or does not answer on the members that may run it{0}")]
    NoDockerWhereAllowed(ExcludedMembers),
    #[error(
        "no member that may run it has the provider {plugin}; install an executable \
         runtimes/raptor-runtime-{plugin} in a member's home, or write `type: process`{excluded}"
    )]
    NoPlugin { plugin: Name, excluded: ExcludedMembers },
    #[error("no member that could run it has all the paths that it mounts")]
    MissingPaths,
    #[error("no member has the {megabytes} MB that it reserves")]
    TooLarge { megabytes: u64 },
    #[error("it has data, and only stand-ins could run it; name one in `x-machines` to allow that")]
    OnlyStandIns,
    #[error("every member that could run it is drained; `raptor drain NODE --undo` ends that")]
    AllDrained,
    #[error("no member has the {megabytes} MB free that it reserves")]
    NoFreeMemory { megabytes: u64 },
    #[error("its port is in use on every member that could run it")]
    PortInUse,
    #[error("every member that could run it has {max_per_member} of its tasks")]
    ReplicaLimit { max_per_member: u32 },

    #[error("waits until {leader} starts")]
    LeaderNotStarted { leader: String },
    #[error("waits until {leader} has left the stand-in {member}")]
    LeaderOnStandIn { leader: String, member: Name },
    #[error("{data}, and it uses the network of {leader} on {leader_member}; {remedy}")]
    DataApartFromLeader {
        data: DataPlace,
        leader: String,
        leader_member: String,
        remedy: Box<SuggestedMove>,
    },
    #[error("{first}, and {second}; {remedy}")]
    DataApart { first: DataPlace, second: DataPlace, remedy: Box<SuggestedMove> },

    #[error("{owner} does not answer and may still run it; it must not run twice")]
    MayStillRun { owner: Name },
    /// `owner` is `None` if that member has left the cluster.
    #[error("its data ({key}) is on {}", absent_owner(owner.as_ref()))]
    DataUnavailable { key: String, owner: Option<Name> },
}

/// How messages name a member that the document no longer lists.
pub(super) const FORMER_MEMBER: &str = "a member that has left";

fn who_lacks(only_member: Option<&Name>) -> String {
    match only_member {
        Some(name) => format!("{name} has no"),
        None => "no member has".to_owned(),
    }
}

fn absent_owner(owner: Option<&Name>) -> String {
    match owner {
        Some(name) => format!("{name}, which is unreachable"),
        None => FORMER_MEMBER.to_owned(),
    }
}

/// The reachable members that a user may have expected to run the service. It is displayed at the end of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExcludedMembers {
    Nobody,
    Workers,
    RefusingMember(Name),
}

impl fmt::Display for ExcludedMembers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nobody => Ok(()),
            Self::Workers => formatter.write_str("; workers run only services that ask for them"),
            Self::RefusingMember(name) => {
                write!(formatter, "; {name} refuses tasks: `accept.tasks` is false in its own file")
            }
        }
    }
}

/// A piece of data, and the name of the member that has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataPlace {
    pub key: String,
    pub member: String,
}

impl fmt::Display for DataPlace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} is on {}", self.key, self.member)
    }
}

/// The move that brings a service and its data to one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SuggestedMove {
    /// `APP/SERVICE`.
    pub service: String,
    pub destination: String,
}

impl fmt::Display for SuggestedMove {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = hint_argument(&self.service);
        write!(
            formatter,
            "`raptor service move {service} {}` brings them together",
            self.destination
        )
    }
}
