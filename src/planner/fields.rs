//! The paths of the document, with the type of the value at each. [`crate::app_fields`] continues
//! them inside an app.
//!
//! For example, `fields::machine(id).name().set(&name)` is the change that renames a machine, and
//! `fields::machine(id).name().get(&document)` reads that name.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::str::FromStr;

use raptor_model::removal_order::{OrderId, RemovalOrder};
use raptor_model::sections::{
    BACKUPS_SECTION, CERTIFICATES_SECTION, CLUSTER_SECTION, CONFIG_SECTION,
    DRAINED_MEMBERS_SECTION, MACHINES_SECTION, MEMBERS_SECTION, RECOVERY_KEYS_SECTION,
    RECOVERY_SAVED_SECTION, REMOVAL_ORDERS_SECTION, RESTORING_SECTION, REVOKED_SSH_KEYS_SECTION,
    SECRETS_SECTION, SSH_KEYS_SECTION, THROWAWAY_FLAG_SECTION, TICKETS_SECTION, TOMBSTONES_SECTION,
    UPGRADES_SECTION,
};
use raptor_model::{
    AppName, CertificateRecord, ClusterId, ClusterRecords, EncryptedValue, FieldChange, FieldPath,
    Labels, MachineAccess, MachineRecord, MachineRecords, MemberRecord, Name, NodeId, RemovalMark,
    RequestId, Role, SecretExposure, SecretOwner, SecretRecord, Selector, TicketRecord, Timestamp,
    Tombstones,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::docker_user::PortRules;
use crate::host_groups::GUESTS_KEY;
use crate::services::volumes::MODULE_DATA_KEY;
use crate::upgrade::Upgrade;

/// The key of [`Field::port_rules`] in a member's record.
pub const PORT_RULES_KEY: &str = "port_rules";

/// The key of [`Field::filtered_services`] in a member's record.
pub const FILTERED_SERVICES_KEY: &str = "filtered_services";

/// A typed path into the cluster's document. The value at the path has the type `T`.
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
    pub fn get(&self, document: &ClusterRecords) -> Option<T>
    where
        T: DeserializeOwned,
    {
        T::deserialize(self.json(document)?).ok()
    }

    /// Returns the value in `document` without checking its type.
    pub fn json<'d>(&self, document: &'d ClusterRecords) -> Option<&'d Value> {
        self.path.value_in(document.raw())
    }

    /// Returns whether `document` has a value of any type at this field.
    pub fn exists(&self, document: &ClusterRecords) -> bool {
        self.json(document).is_some()
    }

    /// Returns the untyped path of this field, starting at the root of the document.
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
    /// Returns the field for one entry of this map. Concurrent writes to different entries do not
    /// conflict.
    pub fn entry<Q: ToString + ?Sized>(&self, key: &Q) -> Field<V>
    where
        K: Borrow<Q>,
    {
        self.child(&key.to_string())
    }

    /// Returns the entries of this map in `document`, without those that cannot be parsed.
    pub fn entries(&self, document: &ClusterRecords) -> BTreeMap<K, V>
    where
        K: FromStr + Ord,
        V: DeserializeOwned,
    {
        let entries = self.json(document).and_then(Value::as_object).into_iter().flatten();
        entries
            .filter_map(|(key, value)| Some((key.parse().ok()?, V::deserialize(value).ok()?)))
            .collect()
    }

    /// Returns the keys of this map in `document`, including those whose values cannot be parsed.
    pub fn keys(&self, document: &ClusterRecords) -> Vec<K>
    where
        K: FromStr,
    {
        let entries = self.json(document).and_then(Value::as_object).into_iter().flatten();
        entries.filter_map(|(key, _)| key.parse().ok()).collect()
    }

    /// Returns the changes that turn `old` into `new`, without touching the entries that are equal.
    pub fn diff_changes(&self, old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<FieldChange>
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
    /// Returns whether this flag is `true` in `document`. A missing flag counts as `false`.
    pub fn is_true(&self, document: &ClusterRecords) -> bool {
        self.get(document) == Some(true)
    }
}

/// Returns the field for the document's top-level key `key`.
pub(crate) fn section<T>(key: &str) -> Field<T> {
    Field { path: FieldPath::root().join(key), value_type: PhantomData }
}

/// Defines a method that returns the [`Field`] for each listed key of a record.
macro_rules! keys {
    ($($name:ident: $type:ty,)*) => {$(
        #[doc = concat!("Returns the field for the key `", stringify!($name), "` of this record.")]
        pub fn $name(&self) -> Field<$type> {
            self.child(stringify!($name))
        }
    )*};
}

/// Returns the field that stores the cluster's id.
pub fn cluster_id() -> Field<ClusterId> {
    section::<Value>(CLUSTER_SECTION).child("id")
}

/// Returns the field with the records of all members, including evicted members.
pub fn members() -> Field<BTreeMap<NodeId, MemberRecord>> {
    section(MEMBERS_SECTION)
}

/// Returns the field with the record of the member `node`.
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
        added_at: Timestamp,
        added_by: NodeId,
    }

    /// Returns the field with the `DOCKER-USER` rules of the member's host.
    pub fn port_rules(&self) -> Field<PortRules> {
        self.child(PORT_RULES_KEY)
    }

    /// Returns the field with the services to which [`Self::port_rules`] apply on all members.
    pub fn filtered_services(&self) -> Field<BTreeSet<String>> {
        self.child(FILTERED_SERVICES_KEY)
    }
}

/// Returns the field that marks `node` as drained. It exists while that member's tasks must move to
/// other members.
pub fn drain(node: NodeId) -> Field<Drain> {
    section::<Value>(DRAINED_MEMBERS_SECTION).child(&node.to_string())
}

/// The record of who drained a member, and when.
#[derive(Debug, Serialize)]
pub struct Drain {
    /// When the member was marked as drained.
    pub at: Timestamp,
    /// The operator who drained the member.
    pub by: String,
}

/// Returns the field with the order `id` of a command that removes machines.
pub fn removal_order(id: OrderId) -> Field<RemovalOrder> {
    section::<Value>(REMOVAL_ORDERS_SECTION).child(&id.to_string())
}

impl Field<RemovalOrder> {
    keys! {
        renewed_at: Timestamp,
    }

    /// Returns the field that lets the members begin the removal at `position`.
    pub fn is_released(&self, position: usize) -> Field<bool> {
        self.child::<Value>("removals").child::<Value>(&position.to_string()).child("is_released")
    }
}

/// Returns the field with the record of the join ticket `id`.
pub fn ticket(id: &str) -> Field<TicketRecord> {
    tickets().entry(id)
}

/// Returns the field with the records of all join tickets, by id.
pub fn tickets() -> Field<BTreeMap<String, TicketRecord>> {
    section(TICKETS_SECTION)
}

impl Field<TicketRecord> {
    keys! {
        uses_left: u32,
    }

    /// Returns the field for the time at which the ticket was revoked. It is missing unless the
    /// ticket was revoked.
    pub fn revoked_at(&self) -> Field<Timestamp> {
        self.child(REVOKED_AT)
    }
}

/// Returns the field with the records of all machines, by the id of their machine request.
pub fn machines() -> Field<MachineRecords> {
    section(MACHINES_SECTION)
}

/// Returns the field with the record of the machine that was requested as `request_id`.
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
        left_data: BTreeMap<String, AppName>,
        may_have_unknown_data: bool,
    }

    /// Returns the field that lists the members which run inside this machine.
    pub fn guests(&self) -> Field<BTreeSet<NodeId>> {
        self.child(GUESTS_KEY)
    }

    /// Returns the field that names a module, such as `swarm`, which has data on this machine.
    pub fn module_with_data(&self) -> Field<String> {
        self.child(MODULE_DATA_KEY)
    }

    /// Returns the field with the machine's public SSH host keys.
    pub fn host_keys(&self) -> Field<Vec<String>> {
        self.access().child("host_keys")
    }
}

/// Returns the field with the tombstones of destroyed machines.
pub fn tombstones() -> Field<Tombstones> {
    section(TOMBSTONES_SECTION)
}

/// Returns the field with the public SSH key that new machines accept from `owner`, as a line of
/// `authorized_keys`.
pub fn ssh_key(owner: &str) -> Field<String> {
    ssh_keys().entry(owner)
}

/// Returns the field with the public SSH keys that new machines accept, by owner.
pub fn ssh_keys() -> Field<BTreeMap<String, String>> {
    section(SSH_KEYS_SECTION)
}

/// Returns the field with a revoked public SSH key, which machines must reject.
pub fn revoked_ssh_key(digest: &str) -> Field<String> {
    section::<Value>(REVOKED_SSH_KEYS_SECTION).child(digest)
}

/// Returns the field with the records of all secrets, by name.
pub fn secrets() -> Field<BTreeMap<Name, SecretRecord>> {
    section(SECRETS_SECTION)
}

/// Returns the field with the record of the secret `name`.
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

    /// Returns the field with the value's encryption key, which is encrypted once for each
    /// recipient.
    pub fn member_keys(&self) -> Field<BTreeMap<NodeId, String>> {
        self.child("keys")
    }
}

/// Returns the field with the cluster's recovery keys, by public key.
pub fn recovery_keys() -> Field<BTreeMap<String, RecoveryKeyRecord>> {
    section(RECOVERY_KEYS_SECTION)
}

/// The document's record of one recovery key.
#[derive(Debug, Serialize)]
pub struct RecoveryKeyRecord {
    /// When the recovery key was added to the cluster.
    pub added_at: Timestamp,
}

/// Returns the field with the public recovery key of which the operator has confirmed a saved copy.
pub fn saved_recovery_key() -> Field<String> {
    section(RECOVERY_SAVED_SECTION)
}

/// Returns the flag that marks a throwaway cluster, whose first machines were all created with an
/// expiry time. The flag allows the recovery key to be deleted when the cluster is destroyed.
pub fn throwaway_cluster_flag() -> Field<bool> {
    section(THROWAWAY_FLAG_SECTION)
}

/// Returns the field with the result of the last backup to `target`. The agent's crate defines the
/// value's type.
pub fn last_backup(target: &str) -> Field<Value> {
    last_backups().entry(target)
}

/// Returns the field with the results of the last backups, by target.
pub fn last_backups() -> Field<BTreeMap<String, Value>> {
    section(BACKUPS_SECTION)
}

/// Returns the field that exists until `raptor restore` has finished. The agent's crate defines the
/// value's type.
pub fn restore_in_progress() -> Field<Value> {
    section(RESTORING_SECTION)
}

/// Returns the field with the record of the TLS certificate for the host name `host`.
pub fn certificate(host: &str) -> Field<CertificateRecord> {
    section::<Value>(CERTIFICATES_SECTION).child(host)
}

impl Field<CertificateRecord> {
    keys! {
        replace_before: Timestamp,
        suggested_renewal: Timestamp,
        failures: u32,
    }
}

/// Returns the field with the records of the upgrades of raptor's own binary.
pub fn upgrades() -> Field<BTreeMap<String, Upgrade>> {
    section(UPGRADES_SECTION)
}

impl Field<Upgrade> {
    keys! {
        stopped: String,
    }
}

/// Returns the field for the setting `path` in the configuration layer that the document stores.
///
/// Settings are not typed here, because a layer contains only some keys of each setting.
/// [`settings`] has the paths that raptor itself writes.
pub fn setting(path: &FieldPath) -> Field<Value> {
    Field {
        path: path.prefixed_with(&FieldPath::root().join(CONFIG_SECTION)),
        value_type: PhantomData,
    }
}

/// Converts a change of a setting into the change of the document's configuration layer.
pub fn config_change(change: &FieldChange) -> FieldChange {
    change.clone().with_path(setting(change.path()).path)
}

/// The paths of the settings that raptor itself writes, relative to a configuration layer.
pub mod settings {
    use raptor_model::FieldPath;
    use raptor_model::pool::POOL_COMPUTE_TYPE;

    /// Returns the path of all fleet rules.
    pub fn rules() -> FieldPath {
        FieldPath::root().join("rules")
    }

    /// Returns the path of the fleet rule `name`.
    pub fn rule(name: &str) -> FieldPath {
        rules().join(name)
    }

    /// Returns the path of the settings that apply to the whole fleet.
    pub fn fleet() -> FieldPath {
        FieldPath::root().join("fleet")
    }

    /// Returns the path of the flag that pauses the fleet's self-healing.
    pub fn fleet_paused() -> FieldPath {
        fleet().join("paused")
    }

    /// Returns the path of the notification target `name`.
    pub fn notify_target(name: &str) -> FieldPath {
        FieldPath::root().join("notify").join("targets").join(name)
    }

    /// Returns the path of the time until which notifications are muted.
    pub fn notify_muted_until() -> FieldPath {
        FieldPath::root().join("notify").join("muted_until")
    }

    /// Returns the path of the provisioning modules.
    pub fn modules() -> FieldPath {
        FieldPath::root().join("modules")
    }

    /// Returns the path of the artefacts, which are files that all members keep.
    pub fn artefacts() -> FieldPath {
        FieldPath::root().join("artefacts")
    }

    /// Returns the path of the settings of the compute type `name`.
    pub fn compute_type(name: &str) -> FieldPath {
        FieldPath::root().join("compute_types").join(name)
    }

    /// Returns the path of the pool's list of spare hosts.
    pub fn spare_hosts() -> FieldPath {
        compute_type(POOL_COMPUTE_TYPE).join("hosts")
    }
}

/// The key in a ticket's record that stores when the ticket was revoked.
pub(crate) const REVOKED_AT: &str = "revoked_at";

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

        assert!(members().entries(&document.clone().into()).is_empty());
        assert_eq!(member(node).name().get(&document.clone().into()), None);
        assert!(member(node).stolen().is_true(&document.clone().into()));
        assert!(!member(node).evicted().is_true(&document.clone().into()));
    }
}
