//! Reads single records of the document, and knows which records are created under random ids.

use std::collections::BTreeSet;

use raptor_model::sections::{
    CONFIG_SECTION, DRAINED_MEMBERS_SECTION, MACHINES_SECTION, MEMBERS_SECTION,
    RECOVERY_KEYS_SECTION, SECRETS_SECTION, TICKETS_SECTION, TOMBSTONES_SECTION,
};
use raptor_model::{FieldPath, MemberRecord, NodeId, Purpose};
use serde_json::{Map, Value};

use crate::document::Document;

/// Returns the number of keys that lead to the record which contains `path`, if that record is
/// created once under a random id. Returns `None` for any other path.
///
/// Changes inside such a record are ordered by the record's birth first, so they cannot bring it
/// back after its removal. This must never cover names that users choose, because two members can
/// create the same name concurrently.
pub(super) fn record_depth(path: &[String]) -> Option<usize> {
    let depth = match path.first()?.as_str() {
        MACHINES_SECTION | TOMBSTONES_SECTION | TICKETS_SECTION => 2,
        MEMBERS_SECTION if path.get(2).is_some_and(|key| key == "endpoints") => 2,
        SECRETS_SECTION if path.get(2).is_some_and(|key| key == "values") => 4,
        _ => return None,
    };
    if depth < path.len() { Some(depth) } else { None }
}

/// Parses the `key` and the JSON `record` of an entry in [`MEMBERS_SECTION`]. Returns the member's
/// id if it is a full member that has not been evicted.
pub(super) fn parse_full_member_id(key: &str, record: &str) -> Option<NodeId> {
    let admission: MemberRecord = serde_json::from_str(record).ok()?;
    let may_write = admission.role.may(Purpose::WriteDocument) && !admission.evicted;
    if !may_write {
        return None;
    }
    key.parse().ok()
}

impl Document {
    /// Returns the public keys of the cluster's recovery keys.
    pub fn recovery_keys(&self) -> BTreeSet<String> {
        match self.get(&FieldPath::root().join(RECOVERY_KEYS_SECTION)) {
            Some(Value::Object(keys)) => keys.into_iter().map(|(key, _)| key).collect(),
            _ => BTreeSet::new(),
        }
    }

    /// Returns the cluster-wide settings, which are the last layer of the configuration. The result
    /// is an empty object if nothing is set.
    pub fn config_layer(&self) -> Value {
        match self.get(&FieldPath::root().join(CONFIG_SECTION)) {
            Some(layer @ Value::Object(_)) => layer,
            _ => Value::Object(Map::new()),
        }
    }

    /// Returns the drained members, whose tasks must move to other members.
    pub fn drained(&self) -> BTreeSet<NodeId> {
        let drained = self.get(&FieldPath::root().join(DRAINED_MEMBERS_SECTION));
        let nodes = drained.as_ref().and_then(Value::as_object).into_iter().flatten();
        nodes.filter_map(|(node, _)| node.parse().ok()).collect()
    }
}
