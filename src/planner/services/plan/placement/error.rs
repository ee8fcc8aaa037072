//! The reasons why no member can run a task, with their messages for the user.

use std::collections::BTreeSet;
use std::fmt;

use raptor_model::display::format_bytes;
use raptor_model::shell::quote_for_hint;
use raptor_model::{DataKey, Name, ServiceName};

/// The first placement condition that no member meets. Each message continues a sentence about the
/// service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// Every member is unreachable.
    #[error("no member is reachable")]
    NoReachableMember,
    /// Every reachable member has `accept.tasks` set to false.
    #[error(
        "no member accepts tasks: `accept.tasks` is false in each member's local configuration"
    )]
    AllRejectTasks,
    /// The service needs Docker, and no member that accepts tasks has a responding engine.
    #[error(
        "{} reachable Docker engine; to install Docker, pass `--server-type docker` to `raptor spawn` or \
         `raptor slave`",
        who_lacks(only_member.as_ref())
    )]
    NoDocker {
        /// The only member that accepts tasks, or `None` if there are several.
        only_member: Option<Name>,
    },
    /// No member has a CPU that can run the image.
    #[error(
        "its image is for {}, and no member has a matching architecture; use or build an image for the \
         members' architecture",
        image_architectures.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
    )]
    WrongArchitecture {
        /// The architectures for which the image exists, as Docker names them.
        image_architectures: BTreeSet<String>,
    },
    /// The placement rules of the service exclude all remaining members.
    #[error("no member matches its `x-machines` or `placement` rules{0}")]
    NotAllowed(ExcludedMembers),
    /// Some member has Docker, but none of those that the placement rules allow.
    #[error("Docker is missing or unreachable on the members that may run it{0}")]
    NoDockerWhereAllowed(ExcludedMembers),
    /// No allowed member has the runtime plug-in that the service needs.
    #[error(
        "no member that may run it has the provider {plugin}; install an executable \
         runtimes/raptor-runtime-{plugin} in raptor's home directory on a member, or use `type: \
         process`{excluded}"
    )]
    NoPlugin {
        /// The name of the missing plug-in.
        plugin: Name,
        /// The members that were not considered, as a hint for the user.
        excluded: ExcludedMembers,
    },
    /// Every allowed member lacks an absolute path that the service mounts.
    #[error("no member that could run it has all the paths that it mounts")]
    MissingPaths,
    /// The service reserves more memory than any allowed member has in total.
    #[error("no member has the {} of memory that it reserves", format_bytes(*bytes))]
    TooLarge {
        /// The memory that each task reserves.
        bytes: u64,
    },
    /// The service has data, and only stand-ins could run it.
    #[error("it has data, and only stand-ins could run it; name one in `x-machines` to allow that")]
    OnlyStandIns,
    /// Every member that could run the service is drained.
    #[error(
        "every member that could run it is drained; run `raptor drain NODE --undo` to use one again"
    )]
    AllDrained,
    /// Other tasks have reserved too much memory on every suitable member.
    #[error("no member has the {} of free memory that it reserves", format_bytes(*bytes))]
    NoFreeMemory {
        /// The memory that each task reserves.
        bytes: u64,
    },
    /// Another task of the app listens on one of the service's host ports on every suitable member.
    #[error("its port is in use on every member that could run it")]
    PortInUse,
    /// Every suitable member already has as many tasks of the service as the Compose file allows.
    #[error(
        "every member that could run it already has {max_per_member} of its tasks, which is the limit"
    )]
    ReplicaLimit {
        /// The most replicas that one member may run.
        max_per_member: u32,
    },

    /// The service uses the network of another service, which has no task yet.
    #[error("waits until {leader} starts")]
    LeaderNotStarted {
        /// The service that provides the network.
        leader: ServiceName,
    },
    /// The service uses the network of another service, which must first leave a stand-in because
    /// of their data.
    #[error("waits until {leader} has left the stand-in {member}")]
    LeaderOnStandIn {
        /// The service that provides the network.
        leader: ServiceName,
        /// The stand-in on which `leader` runs.
        member: Name,
    },
    /// The service uses the network of another service, but has its data on a different member.
    #[error("{data}, and it uses the network of {leader} on {leader_member}; {remedy}")]
    DataApartFromLeader {
        /// The service's data, and the member that has it.
        data: DataPlace,
        /// The service that provides the network.
        leader: ServiceName,
        /// The name of the member on which `leader` runs.
        leader_member: String,
        /// The move that brings `leader` to the data.
        remedy: Box<SuggestedMove>,
    },
    /// The service mounts data from two different members.
    #[error("{first}, and {second}; {remedy}")]
    DataApart {
        /// A volume or path of the service, and its member.
        first: DataPlace,
        /// A volume or path of the service on a different member than `first`.
        second: DataPlace,
        /// The move that brings all data to one member.
        remedy: Box<SuggestedMove>,
    },

    /// The service is exclusive, and may still be running on an unreachable member.
    #[error("{owner} is unreachable and may still be running it; it must not run twice")]
    MayStillRun {
        /// The unreachable member that has the right to run the service.
        owner: Name,
    },
    /// The service's data is on a member that is unreachable or has left the cluster.
    #[error("its data ({key}) is on {}", absent_owner(owner.as_ref()))]
    DataUnavailable {
        /// The name of the volume, or the path.
        key: DataKey,
        /// The member with the data, or `None` if that member has left the cluster.
        owner: Option<Name>,
    },
}

/// The phrase that messages use for a member that the document no longer lists.
pub(super) const FORMER_MEMBER: &str = "a member that has left";

fn who_lacks(only_member: Option<&Name>) -> String {
    match only_member {
        Some(name) => format!("{name} has no"),
        None => "no member has a".to_owned(),
    }
}

fn absent_owner(owner: Option<&Name>) -> String {
    match owner {
        Some(name) => format!("{name}, which is unreachable"),
        None => FORMER_MEMBER.to_owned(),
    }
}

/// The reachable members that could not be considered for a service, such as workers. A placement
/// error ends with this hint, because the user may have expected them to run the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExcludedMembers {
    Nobody,
    Workers,
    RejectsTasks(Name),
}

impl fmt::Display for ExcludedMembers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nobody => Ok(()),
            Self::Workers => formatter.write_str("; workers run only services that ask for them"),
            Self::RejectsTasks(name) => {
                write!(
                    formatter,
                    "; {name} does not accept tasks: `accept.tasks` is false in its local configuration"
                )
            }
        }
    }
}

/// A piece of data, and the name of the member that has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataPlace {
    pub key: DataKey,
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
    /// The service to move, as `APP/SERVICE`.
    pub service: String,
    pub destination: String,
}

impl fmt::Display for SuggestedMove {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = quote_for_hint(&self.service);
        write!(
            formatter,
            "run `raptor service move {service} {}` to bring them together",
            self.destination
        )
    }
}
