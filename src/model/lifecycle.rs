//! What the members record about a machine's lifecycle: the rule it serves, who creates it, when it is
//! removed. Part of its record in the document.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::identity::NodeId;
use crate::name::Name;
use crate::time::Timestamp;

/// The lifecycle of one machine. Empty for a machine that a person created and no rule manages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Lifecycle {
    /// The rule that requested the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// The member that creates it; none once it has joined.
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "Option::is_none")]
    pub lease: Option<CreationLease>,
    /// The computer or account that owns the machine. Only members that use the same one can list it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver_scope: Option<String>,
    /// Why it is to be removed. Written before anything is destroyed.
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "Option::is_none")]
    pub removal: Option<RemovalMark>,
    /// Why its member was evicted, if it was because the machine is to be removed. Then the machine is
    /// destroyed even if another member cancelled the removal meanwhile. A machine whose member a person
    /// evicted stays.
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "Option::is_none")]
    pub evicted_for: Option<RemovalMark>,
    /// When its compute type listed it as stopped, or not at all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<Timestamp>,
    /// When its agent last answered a direct check while its member counted as failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_at: Option<Timestamp>,
    /// When it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// When that was announced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warned_at: Option<Timestamp>,
}

/// Reads an object inside a record. It counts as removed if a part of it is missing: one member removed it
/// while another one changed it. The rest of the record stays readable.
pub(super) fn whole<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).ok())
}

impl Lifecycle {
    /// Why the machine is to be removed; none when it is not.
    pub fn ending(&self) -> Option<&RemovalMark> {
        self.removal.as_ref().or(self.evicted_for.as_ref())
    }
}

/// The right to create a machine, with an expiry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreationLease {
    /// The member that has it.
    pub holder: NodeId,
    /// Its start, by that member's clock: distinguishes one lease from the next.
    pub at: Timestamp,
    /// How many members had one before.
    #[serde(default)]
    pub attempt: u32,
}

/// A mark that a machine is to be removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalMark {
    /// Why, in a few words.
    pub reason: String,
    /// When it was decided.
    pub at: Timestamp,
    /// Whether the machine's creation failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
}

/// `retired.<machine request id>`: the record of a destroyed machine, so that it never comes back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// Its name.
    pub name: Name,
    /// Its compute type.
    pub compute_type: String,
    /// The rule that requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// When it was requested.
    pub created_at: Timestamp,
    /// When it was destroyed.
    pub at: Timestamp,
    /// Why.
    pub reason: String,
    /// Whether its creation failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// Fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn half_removed_lease_counts_as_removed() {
        let lease = json!({"at": "2026-11-21T07:30:46.442Z"});
        let lifecycle = json!({"rule": "web", "lease": lease, "removal": {"failed": true}});
        let expected = Lifecycle { rule: Some("web".to_owned()), ..Lifecycle::default() };
        assert_eq!(serde_json::from_value::<Lifecycle>(lifecycle).unwrap(), expected);
    }
}
