//! The [`Fault`]s of one member, as its gossip facts carry them.

use std::collections::BTreeMap;

use raptor_model::Facts;
use raptor_planner::problems::faults::Fault;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The key in a member's facts that maps each faulty [`Subsystem`] to its list of [`Fault`]s.
pub(crate) const FAULTS_KEY: &str = "problems";

/// The maximum number of faults per subsystem that are sent or read.
const FAULTS_MAX: usize = 4;

/// The maximum length of each text in a fault, in characters.
const TEXT_LENGTH_MAX: usize = 600;

/// The maximum encoded size of all faults together, in bytes. It keeps the facts within their size
/// limit.
const SIZE_MAX: usize = 8 * 1024;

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

#[cfg(test)]
mod tests;
