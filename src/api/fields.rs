//! The paths of the document, with the type of the value at each. [`crate::app_fields`] continues them inside an app.
//!
//! For example, `fields::machine(id).name().set(&name)` is the change that renames a machine, and
//! `fields::machine(id).name().get(&document)` reads that name.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::str::FromStr;

use raptor_model::{
    CertificateRecord, ClusterId, EncryptedValue, FieldChange, FieldPath, Labels, MachineAccess,
    MachineRecord, MachineRecords, Name, NodeId, RemovalMark, RequestId, Role, SecretExposure,
    SecretOwner, SecretRecord, Selector, Timestamp, Tombstones,
};
use raptor_planner::computers::GUESTS;
use raptor_planner::services::volumes::MODULE_DATA;
use raptor_planner::upgrade::Upgrade;
use raptor_store::document::{
    BACKUPS, CERTIFICATES, CONFIG, DRAINED, MACHINES, MEMBERS, MemberRecord, RECOVERY, RESTORING,
    RETIRED, REVOKED_SSH_KEYS, SECRETS, SSH_KEYS, THROWAWAY, TICKETS, TicketRecord, UPGRADES,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::member_overview::REVOKED_AT;

/// Top-level key of the cluster's identity.
pub const CLUSTER: &str = "cluster";

/// Top-level key of the public recovery key of which the operator has confirmed a copy. It is not in the key's own
/// record, where a late write would bring a replaced key back.
pub const RECOVERY_SAVED: &str = "recovery_saved";

/// A part of the document that has a value of type `T`.
#[derive(Debug)]
pub struct Field<T> {
    path: FieldPath,
    value_type: PhantomData<T>,
}

impl<T> Field<T> {
    /// Returns the change that sets this field.
    pub fn set<V: Serialize + ?Sized>(&self, value: &V) -> FieldChange
    where
        T: Borrow<V>,
    {
        self.set_json(json!(value))
    }

    /// Returns the change that deletes this field.
    pub fn unset(&self) -> FieldChange {
        FieldChange::Unset { path: self.path.clone() }
    }

    /// Returns the value in `document`, or `None` if the value is missing or has another type.
    pub fn get(&self, document: &Value) -> Option<T>
    where
        T: DeserializeOwned,
    {
        T::deserialize(self.json(document)?).ok()
    }

    /// Returns the value in `document` without checking its type.
    pub fn json<'d>(&self, document: &'d Value) -> Option<&'d Value> {
        self.path.find(document)
    }

    pub fn exists(&self, document: &Value) -> bool {
        self.json(document).is_some()
    }

    pub fn path(&self) -> &FieldPath {
        &self.path
    }

    pub(crate) fn set_json(&self, value: Value) -> FieldChange {
        FieldChange::Set { path: self.path.clone(), value }
    }

    pub(crate) fn child<C>(&self, key: &str) -> Field<C> {
        Field { path: self.path.join(key), value_type: PhantomData }
    }
}

impl<K, V> Field<BTreeMap<K, V>> {
    /// Returns one entry of this map. Concurrent writes to different entries do not conflict.
    pub fn entry<Q: ToString + ?Sized>(&self, key: &Q) -> Field<V>
    where
        K: Borrow<Q>,
    {
        self.child(&key.to_string())
    }

    /// Returns the entries in `document`, without those that cannot be read.
    pub fn entries(&self, document: &Value) -> BTreeMap<K, V>
    where
        K: FromStr + Ord,
        V: DeserializeOwned,
    {
        let entries = self.json(document).and_then(Value::as_object).into_iter().flatten();
        entries
            .filter_map(|(key, value)| Some((key.parse().ok()?, V::deserialize(value).ok()?)))
            .collect()
    }

    /// Returns the keys in `document`, including those whose values cannot be read.
    pub fn keys(&self, document: &Value) -> Vec<K>
    where
        K: FromStr,
    {
        let entries = self.json(document).and_then(Value::as_object).into_iter().flatten();
        entries.filter_map(|(key, _)| key.parse().ok()).collect()
    }

    /// Returns the changes that turn `old` into `new`, without touching the entries that are equal.
    pub fn update(&self, old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<FieldChange>
    where
        K: Ord + ToString,
        V: PartialEq + Serialize,
    {
        let mut changes = Vec::new();
        for key in old.keys().filter(|key| !new.contains_key(key)) {
            changes.push(self.entry(key).unset());
        }
        for (key, value) in new {
            if old.get(key) != Some(value) {
                changes.push(self.entry(key).set(value));
            }
        }
        changes
    }
}

impl Field<bool> {
    pub fn is_true(&self, document: &Value) -> bool {
        self.get(document) == Some(true)
    }
}

pub(crate) fn section<T>(key: &str) -> Field<T> {
    Field { path: FieldPath::root().join(key), value_type: PhantomData }
}

/// Defines a method for each key of a record.
macro_rules! keys {
    ($($name:ident: $type:ty,)*) => {$(
        pub fn $name(&self) -> Field<$type> {
            self.child(stringify!($name))
        }
    )*};
}

pub fn cluster_id() -> Field<ClusterId> {
    section::<Value>(CLUSTER).child("id")
}

pub fn members() -> Field<BTreeMap<NodeId, MemberRecord>> {
    section(MEMBERS)
}

pub fn member(node: NodeId) -> Field<MemberRecord> {
    members().entry(&node)
}

impl Field<MemberRecord> {
    keys! {
        name: Name,
        role: Role,
        endpoints: Vec<SocketAddr>,
        request_id: RequestId,
        reviewed: BTreeSet<String>,
        evicted: bool,
        stolen: bool,
    }
}

/// Exists while the tasks of `node` must move to other members.
pub fn drain(node: NodeId) -> Field<Drain> {
    section::<Value>(DRAINED).child(&node.to_string())
}

/// Who has drained a member, and when.
#[derive(Debug, Serialize)]
pub struct Drain {
    pub at: Timestamp,
    pub by: String,
}

pub fn ticket(id: &str) -> Field<TicketRecord> {
    section::<Value>(TICKETS).child(id)
}

impl Field<TicketRecord> {
    keys! {
        uses_left: u32,
    }

    pub fn revoked_at(&self) -> Field<Timestamp> {
        self.child(REVOKED_AT)
    }
}

pub fn machines() -> Field<MachineRecords> {
    section(MACHINES)
}

pub fn machine(request_id: RequestId) -> Field<MachineRecord> {
    machines().entry(&request_id)
}

impl Field<MachineRecord> {
    keys! {
        name: Name,
        node: Option<NodeId>,
        machine: Option<String>,
        access: Option<MachineAccess>,
        server_type: String,
        labels: Labels,
        role: Role,
        renewed_at: Timestamp,
        removal: RemovalMark,
        left_data: BTreeMap<String, String>,
        may_have_unknown_data: bool,
    }

    pub fn guests(&self) -> Field<BTreeSet<NodeId>> {
        self.child(GUESTS)
    }

    pub fn module_data(&self) -> Field<String> {
        self.child(MODULE_DATA)
    }

    pub fn host_keys(&self) -> Field<Vec<String>> {
        self.access().child("host_keys")
    }
}

/// The machines that have been destroyed.
pub fn tombstones() -> Field<Tombstones> {
    section(RETIRED)
}

/// The public SSH key that new machines accept from `owner`, as a line of `authorized_keys`.
pub fn ssh_key(owner: &str) -> Field<String> {
    section::<Value>(SSH_KEYS).child(owner)
}

/// A public SSH key that machines must reject.
pub fn revoked_ssh_key(digest: &str) -> Field<String> {
    section::<Value>(REVOKED_SSH_KEYS).child(digest)
}

pub fn secrets() -> Field<BTreeMap<Name, SecretRecord>> {
    section(SECRETS)
}

pub fn secret(name: &str) -> Field<SecretRecord> {
    secrets().child(name)
}

impl Field<SecretRecord> {
    keys! {
        owner: SecretOwner,
        select: Selector,
        values: BTreeMap<String, EncryptedValue>,
    }
}

impl Field<EncryptedValue> {
    keys! {
        recovery: BTreeMap<String, String>,
        exposed: BTreeMap<NodeId, SecretExposure>,
    }

    /// The value's key, encrypted for each member that may read it.
    pub fn member_keys(&self) -> Field<BTreeMap<NodeId, String>> {
        self.child("keys")
    }
}

/// The recovery keys by their public half.
pub fn recovery_keys() -> Field<BTreeMap<String, RecoveryKeyRecord>> {
    section(RECOVERY)
}

#[derive(Debug, Serialize)]
pub struct RecoveryKeyRecord {
    pub added_at: Timestamp,
}

pub fn recovery_saved() -> Field<String> {
    section(RECOVERY_SAVED)
}

/// Exists while the recovery key may be deleted at the end of the cluster.
pub fn throwaway() -> Field<bool> {
    section(THROWAWAY)
}

/// The result of the last backup to `target`. The agent defines the record.
pub fn backup(target: &str) -> Field<Value> {
    section::<Value>(BACKUPS).child(target)
}

/// Exists until `raptor restore` has finished. The agent defines the record.
pub fn restoring() -> Field<Value> {
    section(RESTORING)
}

pub fn certificate(host: &str) -> Field<CertificateRecord> {
    section::<Value>(CERTIFICATES).child(host)
}

impl Field<CertificateRecord> {
    keys! {
        replace_before: Timestamp,
        failures: u32,
    }
}

pub fn upgrades() -> Field<BTreeMap<String, Upgrade>> {
    section(UPGRADES)
}

impl Field<Upgrade> {
    keys! {
        stopped: String,
    }
}

/// The value at `path` in the document's layer of the configuration. Settings are not typed here, because a layer
/// contains only some keys of each. [`settings`] has the paths that raptor itself writes.
pub fn setting(path: &FieldPath) -> Field<Value> {
    Field { path: path.under(&FieldPath::root().join(CONFIG)), value_type: PhantomData }
}

/// Returns the change of the document that makes `change` in its layer of the configuration.
pub fn config_change(change: &FieldChange) -> FieldChange {
    change.clone().with_path(setting(change.path()).path)
}

/// Paths inside a layer of the configuration.
pub mod settings {
    use raptor_model::FieldPath;
    use raptor_model::pool::POOL;

    pub fn rules() -> FieldPath {
        FieldPath::root().join("rules")
    }

    pub fn rule(name: &str) -> FieldPath {
        rules().join(name)
    }

    pub fn fleet() -> FieldPath {
        FieldPath::root().join("fleet")
    }

    pub fn fleet_paused() -> FieldPath {
        fleet().join("paused")
    }

    pub fn notify_target(name: &str) -> FieldPath {
        FieldPath::root().join("notify").join("targets").join(name)
    }

    pub fn notify_muted_until() -> FieldPath {
        FieldPath::root().join("notify").join("muted_until")
    }

    pub fn modules() -> FieldPath {
        FieldPath::root().join("modules")
    }

    pub fn artefacts() -> FieldPath {
        FieldPath::root().join("artefacts")
    }

    pub fn compute_type(name: &str) -> FieldPath {
        FieldPath::root().join("compute_types").join(name)
    }

    pub fn spare_hosts() -> FieldPath {
        compute_type(POOL).join("hosts")
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn key_with_a_dot_stays_one_key() {
        let change = certificate("shop.example.org").failures().set(&0);

        assert_eq!(change.path().keys(), ["certificates", "shop.example.org", "failures"]);
    }

    #[test]
    fn one_field_of_a_damaged_record_can_be_read() {
        let node = key(1).node_id();
        let document = json!({"members": {node.to_string(): {"name": 7, "stolen": true}}});

        assert!(members().entries(&document).is_empty());
        assert_eq!(member(node).name().get(&document), None);
        assert!(member(node).stolen().is_true(&document));
        assert!(!member(node).evicted().is_true(&document));
    }
}
