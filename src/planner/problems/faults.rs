//! The faults that a member detects in itself, and publishes to all members.
//!
//! A fault carries facts, and no advice. The member that reads it chooses the words, so a worker
//! cannot write the remedy. Each `cause` is the text of an error, which is only ever shown in the
//! message.

mod wording;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use raptor_model::display::abridged_list;
use raptor_model::gateway::ListenerError;
use raptor_model::{AppName, Ipv4Range, Name, Problem, Reason, Timestamp};
use serde::{Deserialize, Serialize};

/// A reason why one member cannot enforce or store bans properly.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum BanFault {
    /// The member shares its host, and therefore does not change the host's firewall.
    #[error("not enforced: a machine that shares its host does not change the firewall")]
    SharesComputer,
    /// The agent lacks the permission to change the firewall.
    #[error("not enforced: the agent is not allowed to change the firewall")]
    Forbidden,
    /// nftables has rejected the rules that enforce the bans.
    #[error("not enforced: nftables rejects the rules ({cause})")]
    RulesRefused {
        /// The error message of nftables.
        cause: String,
    },
    /// The member cannot list its own networks, which it must never block.
    #[error("not enforced: {cause}")]
    NetworksUnknown {
        /// Why the networks could not be listed.
        cause: String,
    },
    /// Lifted bans could not be removed from nftables, so they stay in effect until they expire.
    #[error("lifted bans stay in effect until they expire: nftables keeps the rules ({cause})")]
    NotLifted {
        /// The error message of nftables.
        cause: String,
    },
    /// The ban list could not be written to disk.
    #[error("not on disk: {cause}")]
    NotSaved {
        /// Why the write failed.
        cause: String,
    },
    /// The ban list on disk could not be loaded.
    #[error("the stored list is lost: {cause}")]
    ListLost {
        /// Why the list could not be loaded.
        cause: String,
    },
    /// The ban list has reached its size limit, so the oldest bans are dropped early.
    #[error("the list is full ({entries}), so the oldest bans expire early")]
    ListFull {
        /// The number of entries in the full list.
        entries: usize,
    },
    /// The member is still reading sshd's log, so it does not know all operators' addresses yet.
    #[error("sshd's log is still being read, so an operator may be locked out for a while")]
    LoginsUnread,
    /// A fault that only a newer version of raptor knows.
    #[error("a newer version of raptor reports a problem")]
    #[serde(other)]
    Unknown,
}

impl BanFault {
    /// Returns the reason code under which this fault appears in the cluster's list of problems.
    pub fn reason(&self) -> Reason {
        match self {
            Self::SharesComputer
            | Self::Forbidden
            | Self::RulesRefused { .. }
            | Self::NetworksUnknown { .. } => Reason::BansNotEnforced,
            Self::NotLifted { .. } => Reason::BansNotLifted,
            Self::NotSaved { .. } => Reason::BansNotSaved,
            Self::ListLost { .. } => Reason::BanListLost,
            Self::ListFull { .. } => Reason::BanListFull,
            Self::LoginsUnread => Reason::LoginsUnread,
            Self::Unknown => Reason::Unknown,
        }
    }

    /// Returns advice on how to fix this fault, if there is any.
    pub fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Forbidden => Some("run the agent as root, with NET_ADMIN"),
            Self::RulesRefused { .. } => Some("`modprobe nf_tables` may help"),
            _ => None,
        }
    }
}

/// The maximum number of member names that a message lists.
const NAMES_MAX: usize = 5;

/// Something that is wrong with one member.
///
/// A fault must not contain values that change often, because every change is gossiped to all
/// members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum Fault {
    Bans(BanFault),
    JournalIncomplete,
    ChangesNotSaved {
        cause: String,
    },
    DiskFull(Disk),
    DiskNearlyFull(Disk),
    RecordUnreadable {
        record: String,
        cause: String,
    },

    TunMissing,
    InterfaceMissing {
        cause: String,
    },
    InterfaceNotConfigured {
        cause: String,
    },
    PlaintextNotBlocked {
        cause: String,
    },
    MeshAddressExposed {
        address: Ipv6Addr,
        cause: String,
    },
    WorkersNotLimited {
        cause: String,
    },
    RoutingRuleConflict {
        interface: String,
        is_ipv4: bool,
    },
    FirewallBlocksMesh {
        interface: String,
    },
    Ipv4RangeOverlaps {
        network: Ipv4Range,
        range: Ipv4Range,
    },

    DnsServerFailed {
        listen: SocketAddr,
        cause: String,
    },
    DnsRedirectFailed {
        cause: String,
    },
    ResolvConfNotRestored {
        cause: String,
    },
    ResolvConfReplaced {
        cause: String,
    },
    ResolvConfKeepsChanging {
        server: IpAddr,
    },

    ChallengesNotServed(ListenerError),
    HttpsNotServed(ListenerError),
    /// Every attempt at a step for a machine fails. `action` is the step's verb, such as `create`.
    FleetStepFails {
        action: String,
        compute_type: String,
        cause: String,
    },
    NotificationFails {
        target: String,
        cause: String,
    },

    TakeoverFailed {
        cause: String,
    },
    TakeoverNotesDamaged {
        path: String,
        cause: String,
    },
    ComposeNotRestored {
        app: AppName,
        cause: String,
    },
    ComposeStillRuns {
        app: AppName,
        containers: Vec<String>,
    },

    ForkOfRemovedApp {
        fork: String,
        volumes: Vec<String>,
    },
    /// Kept volumes have lost their standby. `cause` is `None` if no member could replace it.
    KeptVolumesNotCopied {
        volumes: Vec<String>,
        cause: Option<String>,
    },
    RepositoriesUnreadable {
        cause: String,
    },
    ImageNotKept {
        image: String,
        cause: String,
    },

    Panicked {
        at: Timestamp,
        location: Option<String>,
        is_repeated: bool,
    },
    Flapping,

    ClockSkewed,
    KeyCopied,
    ParentUnusable {
        cause: String,
    },
    LocalFileInvalid,
    AcceptNotApplied,

    /// A fault of a newer version, or one that did not fit into the facts.
    Unknown,
}

impl Fault {
    /// Returns the fault of [`Subsystem::Machine`] that tells the other members about `problem`, if
    /// there is one.
    pub fn from_machine_problem(problem: &Problem) -> Option<Self> {
        match problem.reason {
            Reason::ClockSkewed => Some(Self::ClockSkewed),
            Reason::MemberCopied => Some(Self::KeyCopied),
            Reason::ParentUnusable => Some(Self::ParentUnusable { cause: problem.message.clone() }),
            Reason::LocalFileInvalid => Some(Self::LocalFileInvalid),
            Reason::AcceptNotApplied => Some(Self::AcceptNotApplied),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Disk {
    Home,
    Docker,
}

/// Lists members for a message: `a, b, c, d, e and 3 more`.
pub fn abridged_names(names: &[Name]) -> String {
    let mut names = names.to_vec();
    names.sort();
    abridged_list(names, NAMES_MAX)
}
