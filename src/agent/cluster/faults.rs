//! The faults that a member detects in itself and publishes to all members in its gossip facts.
//!
//! A fault carries facts, and no advice. The member that reads it chooses the words, so a worker
//! cannot write the remedy. Each `cause` is the text of an error, which is only ever shown in the
//! message.

mod wording;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use raptor_api::bans::BanFault;
use raptor_model::display::abridged_list;
use raptor_model::gateway::ListenerError;
use raptor_model::{Facts, Ipv4Range, Name, Problem, Reason, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub(crate) use crate::cluster::faults::wording::{
    ACCEPT_NOT_APPLIED_MESSAGE, CHANGE_RANGE_REMEDY, DUPLICATE_KEY_REMEDY,
};

/// The key in a member's facts that maps each faulty [`Subsystem`] to its list of [`Fault`]s.
pub(crate) const FAULTS_KEY: &str = "problems";

/// The maximum number of faults per subsystem that are sent or read.
const FAULTS_MAX: usize = 4;

/// The maximum length of each text in a fault, in characters.
const TEXT_LENGTH_MAX: usize = 600;

/// The maximum encoded size of all faults together, in bytes. It keeps the facts within their size
/// limit.
const SIZE_MAX: usize = 8 * 1024;

/// The maximum number of member names that a message lists.
const NAMES_MAX: usize = 5;

/// The part of an agent that has a fault. Planning looks only at the subsystem, so it also takes
/// account of faults that only a newer version can parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subsystem {
    Bans,
    Journal,
    /// The disk rejects writes to the document.
    Document,
    /// The disk with raptor's home directory is full.
    FullDisk,
    FullDockerDisk,
    LowDisk,
    Interface,
    /// One of the machine's networks overlaps the members' IPv4 range.
    Ipv4,
    Names,
    Https,
    Fleet,
    /// The notification targets that this member sends to.
    Notify,
    Takeover,
    /// The member keeps forks of a removed app. The coordinator reports those of deployed apps.
    Forks,
    /// The member has a kept volume that no other member has a copy of.
    KeptVolumes,
    /// The member lacks its copy of an image that exists only in the cluster.
    Images,
    /// The directory with the snapshot repositories cannot be read.
    Repositories,
    /// The document has a record that this version cannot read.
    Unreadable,
    /// The agent has restarted after a panic.
    Panic,
    /// The member was repeatedly declared dead, although its agent was running.
    Flapping,
    /// The clock, key and settings of the machine. The member itself describes these problems in
    /// more detail.
    Machine,
}

impl Subsystem {
    /// Returns the key of this subsystem in the facts.
    pub(crate) fn key(self) -> String {
        json!(self).as_str().unwrap_or_default().to_owned()
    }

    pub(crate) fn has_fault(self, facts: &Facts) -> bool {
        facts.rest.get(FAULTS_KEY).is_some_and(|faults| faults.get(self.key()).is_some())
    }
}

/// Something that is wrong with one member.
///
/// A fault must not contain values that change often, because every change is gossiped to all
/// members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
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
        app: String,
        cause: String,
    },
    ComposeStillRuns {
        app: String,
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
    pub(crate) fn from_machine_problem(problem: &Problem) -> Option<Self> {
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
pub enum Disk {
    Home,
    Docker,
}

/// The faults of one member. A subsystem without faults has no entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Faults(BTreeMap<Subsystem, Vec<Fault>>);

impl Faults {
    /// Replaces the faults of `subsystem`. Returns whether they have changed.
    pub(crate) fn set(
        &mut self,
        subsystem: Subsystem,
        faults: impl IntoIterator<Item = Fault>,
    ) -> bool {
        let faults: Vec<Fault> = faults.into_iter().take(FAULTS_MAX).collect();
        if faults.is_empty() {
            return self.0.remove(&subsystem).is_some();
        }
        self.0.insert(subsystem, faults.clone()) != Some(faults)
    }

    pub(crate) fn for_subsystem(&self, subsystem: Subsystem) -> &[Fault] {
        self.0.get(&subsystem).map_or_default(Vec::as_slice)
    }

    pub(crate) fn into_list(self) -> impl Iterator<Item = Fault> {
        self.0.into_values().flatten()
    }

    /// Returns the value of [`FAULTS_KEY`], or `None` if there are no faults.
    pub(crate) fn to_json(&self) -> Option<Value> {
        let mut bytes_left = SIZE_MAX;
        let mut encode = |fault: &Fault| {
            let mut value = json!(fault);
            shorten_texts(&mut value);
            match bytes_left.checked_sub(value.to_string().len()) {
                Some(left) => bytes_left = left,
                None => value = json!(Fault::Unknown),
            }
            value
        };

        let mut subsystems = Map::new();
        for (subsystem, faults) in &self.0 {
            subsystems.insert(subsystem.key(), faults.iter().map(&mut encode).collect());
        }
        if subsystems.is_empty() { None } else { Some(Value::Object(subsystems)) }
    }

    /// Reads the value of [`FAULTS_KEY`], which a worker or a newer version may have written.
    pub(crate) fn from_json(value: &Value) -> Self {
        let mut faults = Self::default();
        for (key, list) in value.as_object().into_iter().flatten() {
            let Ok(subsystem) = Subsystem::deserialize(json!(key)) else { continue };
            let list = list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice);
            let decode = |fault| Fault::deserialize(fault).unwrap_or(Fault::Unknown);
            faults.set(subsystem, list.iter().map(decode));
        }
        faults
    }
}

fn shorten_texts(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.chars().take(TEXT_LENGTH_MAX).collect(),
        Value::Array(items) => items.iter_mut().for_each(shorten_texts),
        Value::Object(fields) => fields.values_mut().for_each(shorten_texts),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Lists members for a message: `a, b, c, d, e and 3 more`.
pub(crate) fn abridged_names(names: &[Name]) -> String {
    let mut names = names.to_vec();
    names.sort();
    abridged_list(names, NAMES_MAX)
}

#[cfg(test)]
mod tests;
