//! The record of an app at `apps.<app>` in the document: which revision must run, and where.

mod stored;

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use derive_more::{Deref, Display};
use serde::{Deserialize, Serialize};

use crate::app_names::{AppName, ServiceName};
use crate::data_key::DataKey;
use crate::exposure::PortConsent;
use crate::identity::NodeId;
use crate::job::{JobRun, JobTrigger, RecordedRuns};
use crate::lease::Grantors;
use crate::service::{AppSpec, VolumeSpec};
use crate::time::Timestamp;
use crate::volume_history::{AppVolumeHistories, Generation};

pub use stored::StoredApp;

/// The state of one app: what the document stores, and what follows from that.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppRecord {
    /// The desired state, as the commands of users have stored it.
    pub intent: AppIntent,
    /// The observed state, as the coordinator has stored it.
    pub observed: AppObservations,
    /// The stored facts about the members that protect the app's data.
    pub ownership: DataOwnership,
    /// Which members have owned each of the app's volumes over time. The document stores this at
    /// `volumes.<app>`.
    pub data: AppVolumeHistories,

    /// The current owner of each piece of data, according to [`Self::data`].
    pub owners: BTreeMap<DataKey, NodeId>,
    /// The revisions that have become ready, by the time of the command that asked for each.
    pub accepted: BTreeMap<Timestamp, Revision>,
    /// The latest revision that has become ready.
    pub last_good: Option<Revision>,
    /// The accepted revision before [`Self::last_good`], which is the target of a rollback.
    pub previous_good: Option<Revision>,
    /// The rollout attempts that no member has seen ready, each with the cause of its failure.
    pub failed: BTreeMap<Attempt, AttemptFailure>,
    /// The replica counts of `service scale` that apply now, by service name.
    pub scale: BTreeMap<ServiceName, u32>,
    /// The job run that counts among [`AppObservations::recorded_runs`], by service name and then
    /// by replica number (slot).
    pub job_runs: BTreeMap<ServiceName, BTreeMap<String, JobRun>>,
    /// The error, if this version of raptor cannot parse the record. Such a record has no
    /// revisions, so the app's tasks are left alone.
    pub unreadable: Option<String>,
}

/// The desired state of an app. Each revision is stored as one string, so that two concurrent
/// deploys never mix.
#[serde_with::apply(Option => #[serde(skip_serializing_if = "Option::is_none")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppIntent {
    /// The rollout attempt that should be running: a revision, with a number if it is a retry. It
    /// is empty if the app has been removed.
    pub desired: Attempt,
    /// The member that runs the app.
    pub node: Option<NodeId>,
    /// When the app was first deployed. An app that reuses the name after `service rm` has a new
    /// time.
    pub created_at: Option<Timestamp>,
    /// When a user last deployed, scaled, stopped, started, restarted or moved something of the app.
    /// The document writes this field itself, and compares it with the time of a concurrent removal.
    pub commanded_at: Option<Timestamp>,
    /// The specifications of all stored revisions, including old revisions that are kept for a
    /// rollback.
    pub revisions: BTreeMap<Revision, StoredSpec>,
    /// The user and the time of each rollout attempt.
    pub deploys: BTreeMap<Attempt, DeployRecord>,
    /// The services that a user has stopped, by name. Only the value `true` counts.
    pub stopped: BTreeMap<ServiceName, bool>,
    /// A restart token for each service name. Changing the token restarts the service's tasks.
    pub restarts: BTreeMap<ServiceName, String>,
    /// The destination member of each service that a user is currently moving.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moves: BTreeMap<ServiceName, NodeId>,
    /// The destinations of the services that a user has moved since the last deploy. Their replicas
    /// are not spread again.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<ServiceName, NodeId>,
    /// The ports that a user has allowed to be open to the internet, by service name and then by
    /// member.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub public_ports: BTreeMap<ServiceName, BTreeMap<NodeId, PortConsent>>,
    /// The latest request to run each job, by service name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub job_triggers: BTreeMap<ServiceName, JobTrigger>,
    /// The Docker Compose project that this app has taken over, if any.
    pub takeover: Option<Takeover>,
}

impl AppIntent {
    /// Returns the specifications of all readable revisions.
    pub fn all_specs(&self) -> impl Iterator<Item = &AppSpec> {
        self.revisions.values().filter_map(|stored| stored.spec().ok())
    }
}

/// What the coordinator has observed of the deploys and tasks of an app.
#[serde_with::apply(Option => #[serde(skip_serializing_if = "Option::is_none")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppObservations {
    /// The members on which each service has tasks. Requests for a service go there from all
    /// members.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<ServiceName, BTreeSet<NodeId>>,
    /// The replica number (slot) and the member of each task, by service name. Only services with
    /// `balance: hash` are listed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<ServiceName, BTreeSet<(u32, NodeId)>>,
    /// The replica numbers (slots) that the coordinator has assigned to each worker, by worker and
    /// then by service name. Tasks that a worker reports in other slots are ignored.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub worker_slots: BTreeMap<NodeId, BTreeMap<ServiceName, BTreeSet<u32>>>,
    /// The names of the services that have running tasks but no ready task.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unready: BTreeMap<ServiceName, bool>,
    /// The services that were seen listening on a port that the Compose file does not declare, by
    /// name. The value is the hash of the command that the service ran. With that command, the
    /// service counts as a server and not as a job, however it exits.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub servers: BTreeMap<ServiceName, String>,
    /// The services that have exited with status 0. They count as jobs, although the Compose file
    /// does not say so.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub observed_jobs: BTreeMap<ServiceName, bool>,
    /// The job runs that coordinators have recorded, by service name and then by replica number
    /// (slot).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub recorded_runs: BTreeMap<ServiceName, BTreeMap<String, RecordedRuns>>,
}

/// The members that protect the data of an app, and the data that has no single owner.
#[serde_with::apply(BTreeMap => #[serde(skip_serializing_if = "BTreeMap::is_empty")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DataOwnership {
    /// For each owner, the members that keep the snapshots of its volumes.
    pub standbys: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// For each owner of volumes, the two members that should grant its failover lease. Empty
    /// unless the app uses automatic failover.
    pub grantors: BTreeMap<NodeId, Grantors>,
    /// For each owner of volumes, the two members that used to grant its failover lease. They stay
    /// recorded until they have released the lease.
    pub outgoing_grantors: BTreeMap<NodeId, Grantors>,
    /// The members that have snapshots of the app which only a user may delete.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub snapshot_holders: BTreeSet<NodeId>,
    /// The members that have been an owner or a standby of a copy between two hosts. If such a
    /// member owns volumes without a standby, the app has lost a protection that it had.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replicating_members: BTreeSet<NodeId>,
    /// The members that have data of global services, which have data on each member where they have
    /// run.
    pub global_volumes: BTreeMap<DataKey, BTreeSet<NodeId>>,
    /// The anonymous volumes, which the Compose file does not name. The key is the volume's name on
    /// its member.
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    /// What the members have reported about each absolute host path that a service mounts.
    pub host_paths: BTreeMap<String, HostPathRecord>,
    /// The volumes that are copied whatever their size, by name. Either a user has allowed their
    /// first copy, or they have grown since that copy.
    pub allowed_copies: BTreeMap<String, bool>,
}

impl AppRecord {
    /// Returns whether a user has stopped `service` with `raptor service stop`.
    pub fn is_stopped(&self, service: &ServiceName) -> bool {
        self.intent.stopped.get(service) == Some(&true)
    }

    /// Returns the numbers of replicas that `service scale` has set for the last good revision. A
    /// deploy discards them, but they apply again if it is rolled back.
    pub fn scale_of_last_good(&self) -> BTreeMap<ServiceName, u32> {
        let is_update =
            self.last_good.as_ref().is_some_and(|good| good != self.intent.desired.revision());
        let mut scale = match self.intent.deploys.get(&self.intent.desired) {
            Some(deploy) if is_update => deploy.discarded_scale.clone(),
            _ => BTreeMap::new(),
        };
        scale.extend(self.scale.clone());
        scale
    }

    /// Returns each owner of volumes together with its current grantors, and again with its
    /// outgoing grantors if it has any. Grantors are the two parties that grant an owner's lease,
    /// so each of these pairs could start a failover.
    pub fn possible_grantors(&self) -> impl Iterator<Item = (NodeId, Grantors)> {
        let all = self.ownership.grantors.iter().chain(&self.ownership.outgoing_grantors);
        all.map(|(owner, grantors)| (*owner, *grantors))
    }

    /// Returns whether the app has been removed, so that only its data is left.
    pub fn is_removed(&self) -> bool {
        self.intent.desired.is_empty()
    }

    /// Returns whether this version of raptor can parse the record and all its revisions.
    pub fn is_fully_readable(&self) -> bool {
        self.unreadable.is_none() && self.all_specs().count() == self.intent.revisions.len()
    }

    /// Returns the owner of `key`, unless this app has that key only for an exclusive service.
    pub fn owner_of_data(&self, key: &DataKey) -> Option<NodeId> {
        let (own_key, owner) = self.owners.get_key_value(key)?;
        if own_key.is_exclusive_service() { None } else { Some(*owner) }
    }

    /// Returns the current ownership period of a volume.
    pub fn volume_generation(&self, key: &DataKey) -> Option<&Generation> {
        self.data.histories.get(key)?.current()
    }

    /// Returns the specification of `revision`, or `None` if it is not stored or this version
    /// cannot parse it.
    pub fn spec(&self, revision: &Revision) -> Option<&AppSpec> {
        self.intent.revisions.get(revision)?.spec().ok()
    }

    /// Returns the revisions that may have running tasks: the desired revision, then the last good
    /// revision.
    pub fn current_revisions(&self) -> impl Iterator<Item = &Revision> {
        let desired = self.intent.desired.revision();
        std::iter::once(desired).chain(self.last_good.iter().filter(move |good| *good != desired))
    }

    /// Returns the readable specifications of the [current revisions](Self::current_revisions).
    pub fn current_specs(&self) -> impl Iterator<Item = &AppSpec> {
        self.current_revisions().filter_map(|revision| self.spec(revision))
    }

    /// Returns the [current specifications](Self::current_specs), without a failed revision from
    /// which the app has returned to its last good revision.
    pub fn active_specs(&self) -> impl Iterator<Item = &AppSpec> {
        let is_rolled_back =
            self.failed.contains_key(&self.intent.desired) && self.current_specs().count() > 1;
        self.current_specs().skip(usize::from(is_rolled_back))
    }

    /// Returns the takeover of a Compose project, as long as no revision of the app has become
    /// ready. Until then, Compose's own containers may be started again.
    pub fn pending_takeover(&self) -> Option<&Takeover> {
        if self.last_good.is_some() {
            return None;
        }
        self.intent.takeover.as_ref()
    }

    /// Returns whether the deploy that should take over a running Docker Compose project has
    /// failed. Nothing of the app then runs or is published.
    pub fn is_takeover_failed(&self) -> bool {
        self.pending_takeover().is_some() && self.failed.contains_key(&self.intent.desired)
    }

    /// Returns the declarations of the volume `name` in all revisions.
    pub fn volume_declarations<'a>(
        &'a self,
        name: &'a str,
    ) -> impl Iterator<Item = &'a VolumeSpec> {
        self.all_specs().flat_map(move |spec| {
            let named = spec.volumes.iter().filter(move |(key, _)| spec.volume_name(key) == name);
            named.map(|(_, volume)| volume)
        })
    }

    /// Returns the specifications of all readable revisions, including those that are kept for a
    /// rollback.
    pub fn all_specs(&self) -> impl Iterator<Item = &AppSpec> {
        self.intent.all_specs()
    }
}

/// A digest of the scheduling-related writes that a member's document contains.
///
/// Task reports and orders carry a stamp to show which state they are based on, like
/// `observedGeneration` in Kubernetes. A stamp is a hash, so its sort order has no meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct SchedulingStamp {
    /// A hash of the document writes that affect scheduling. Two members with the same hash have
    /// seen the same such writes.
    pub hash: u64,
    /// The time of the newest of these writes, by the document's hybrid logical clock.
    pub newest_write: u64,
}

/// The record of who started a rollout attempt, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployRecord {
    /// The user who ran the command, as `USER@HOST`.
    pub by: String,
    /// When the user ran the deploy or the rollback.
    pub at: Timestamp,
    /// The revision that was running before this deploy. It cannot be derived from the times,
    /// because a rollback overwrites the time of its attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<Revision>,
    /// The entries of [`AppRecord::scale`] that the deploy has discarded. They apply again if it is
    /// rolled back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub discarded_scale: BTreeMap<ServiceName, u32>,
}

impl DeployRecord {
    /// Creates the record of a deploy that has discarded no replica counts.
    pub fn new(by: String, at: Timestamp, replaces: Option<Revision>) -> Self {
        Self { by, at, replaces, discarded_scale: BTreeMap::new() }
    }
}

/// The reason why an attempt to roll out a revision did not become ready.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttemptFailure {
    /// The name of the service that caused the failure.
    pub service: ServiceName,
    /// The cause, as a message for users.
    pub reason: String,
    /// Whether no member could run the service at all, so that no task of it has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_no_member: bool,
}

impl AttemptFailure {
    /// Creates the failure of a service that members could have run.
    pub fn new(service: &ServiceName, reason: String) -> Self {
        Self { service: service.to_owned(), reason, has_no_member: false }
    }

    /// Creates the failure of a service that no member can run.
    pub fn without_member(service: &ServiceName, reason: String) -> Self {
        Self { has_no_member: true, ..Self::new(service, reason) }
    }
}

impl fmt::Display for AttemptFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.service, self.reason)
    }
}

/// The record that a revision has become ready: one entry of [`StoredApp::accepted`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionAcceptance {
    /// The time of the deploy or rollback that asked for the revision.
    pub at: Timestamp,
    /// The revision that has become ready.
    pub revision: Revision,
}

/// An anonymous volume: a mount such as `/data` without a name, or a `VOLUME` of the image. Each
/// replica has its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnnamedVolume {
    /// The name of the service that mounts the volume.
    pub service: ServiceName,
    /// The number of the replica that uses the volume. It is 0 for a global service, which has one
    /// such volume on each member and no entry in [`AppRecord::owners`].
    pub slot: u32,
    /// The path at which the task mounts the volume.
    pub target: String,
}

/// What the members have reported about an absolute host path that a service mounts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostPathRecord {
    /// The members that lack the path although others have it. They run no task that mounts it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lacking: BTreeSet<NodeId>,
    /// Whether every member that may run the services has reported that it lacks the path. Only
    /// then may a member create the path.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
    /// Whether a deploy has announced that raptor copies the path.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_covered: bool,
    /// Whether the path has turned out to hold no data of its member: it is on a network file
    /// system, or is a socket or a device.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_foreign: bool,
}

/// The Docker Compose project whose data an app has taken over in place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The member on which the Compose project ran.
    pub node: NodeId,
    /// The name of the Compose project.
    pub project: String,
    /// The project directory on that member. The directory still belongs to the user.
    pub directory: String,
}

/// The apps by name. Successive states of the document share the records that have not changed.
pub type AppRecords = BTreeMap<AppName, Arc<AppRecord>>;

/// Implements the conversions from and to strings for a newtype around text.
macro_rules! impl_string_conversions {
    ($name:ident) => {
        impl $name {
            /// Returns the text that the document stores for this value.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, formatter)
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                text.to_owned().into()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.as_str().to_owned()
            }
        }
    };
}

/// The id of one version of an app: the first digits of the hash of its [`AppSpec`].
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, Deref, Display,
)]
#[serde(transparent)]
#[deref(forward)]
pub struct Revision(String);

impl_string_conversions!(Revision);

impl From<String> for Revision {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl Borrow<str> for Revision {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// The id of one attempt to roll out a revision: `REVISION` for the first attempt, and `REVISION.N`
/// for a retry.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, Deref, Display,
)]
#[serde(from = "String", into = "String")]
#[display("{_0}")]
pub struct Attempt(#[deref(forward)] String, Revision);

impl_string_conversions!(Attempt);

impl Attempt {
    /// Returns the id of an attempt to roll out `revision`. The first attempt has the `number` 1.
    pub fn new(revision: &Revision, number: u32) -> Self {
        let text = if number > 1 { format!("{revision}.{number}") } else { revision.to_string() };
        Self(text, revision.clone())
    }

    /// Returns the revision that this attempt rolls out.
    pub fn revision(&self) -> &Revision {
        &self.1
    }
}

impl From<String> for Attempt {
    fn from(text: String) -> Self {
        let revision = text.split('.').next().unwrap_or_default().into();
        Self(text, revision)
    }
}

/// A hash of the settings that a task runs with. A deploy keeps a task running if its fingerprint
/// does not change.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, Deref, Display,
)]
#[serde(transparent)]
#[deref(forward)]
pub struct Fingerprint(String);

impl_string_conversions!(Fingerprint);

impl From<String> for Fingerprint {
    fn from(text: String) -> Self {
        Self(text)
    }
}

/// The canonical JSON of a revision's [`AppSpec`]. The JSON is parsed on first use, and all clones
/// share the result.
#[derive(Clone, Serialize, Deserialize, Deref, Display)]
#[serde(from = "String", into = "String")]
#[display("{_0}")]
pub struct StoredSpec(#[deref(forward)] Arc<str>, Arc<OnceLock<serde_json::Result<AppSpec>>>);

impl_string_conversions!(StoredSpec);

impl StoredSpec {
    /// Returns the parsed specification.
    ///
    /// # Errors
    ///
    /// Fails if the JSON is invalid, for example because a newer version wrote it. An unknown key
    /// is an error too: a task must not run without a limit or a login that its Compose file asks
    /// for.
    pub fn spec(&self) -> Result<&AppSpec, &serde_json::Error> {
        self.1.get_or_init(|| serde_json::from_str(&self.0)).as_ref()
    }
}

impl From<String> for StoredSpec {
    fn from(json: String) -> Self {
        Self(json.into(), Arc::default())
    }
}

impl PartialEq for StoredSpec {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
    }
}

impl Eq for StoredSpec {}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn revisions_and_attempts_are_text_in_the_document() {
        let value = json!({
            "desired": "b.2", "revisions": {"a": "{}", "b": "newer"}, "deploys": {},
            "accepted": {Timestamp::from_millis(1).to_string(): "a"},
            "failed": {"b": {"service": "web", "reason": "why"}},
            "scale": {}, "stopped": {}, "restarts": {},
        });
        let record = AppRecord::read(&value.to_string());
        assert_eq!(record.intent.desired, Attempt::new(&"b".into(), 2));
        assert_eq!(
            record.current_revisions().map(Revision::as_str).collect::<Vec<_>>(),
            ["b", "a"]
        );
        assert!(record.spec(&"b".into()).is_none());
        assert_eq!(json!(StoredApp::read(&value.to_string())), value);
    }

    #[test]
    fn key_of_an_exclusive_service_stands_for_data_only_if_a_volume_has_its_name() {
        let owned_key = |volumes: Value| {
            let services = json!({"db": {"exclusive": true}});
            let spec = json!({"name": "shop", "services": services, "volumes": volumes});
            let app = json!({"desired": "a", "revisions": {"a": spec.to_string()}});
            let stored = Some(StoredApp::read(&app.to_string()));
            let record = AppRecord::from_stored(stored, Some(&data_on_first_member().to_string()));
            record.unwrap().owners.into_keys().next().unwrap()
        };
        assert!(owned_key(json!({"db": {}})).is_exclusive_service());
        assert!(owned_key(json!({"data": {"name": "db"}})).can_have_snapshots());
    }

    #[test]
    fn revisions_and_attempts_are_padded_like_text() {
        let attempt = Attempt::new(&"b".into(), 2);
        assert_eq!(format!("{attempt:4}|{:>2}", attempt.revision()), "b.2 | b");
    }

    fn node(number: u64) -> NodeId {
        crate::identity::testing::key(number).node_id()
    }

    fn data_on_first_member() -> Value {
        let first = json!({"epoch": 0, "owner": node(1), "origin": {"kind": "unrelated"}});
        json!({"histories": {"db": {"generations": {"first": first}}}})
    }

    fn read_removed(data: &Value) -> AppRecord {
        AppRecord::from_stored(None, Some(&data.to_string())).unwrap()
    }

    #[test]
    fn malformed_entry_in_a_history_does_not_hide_the_owner() {
        for (section, is_unreadable) in [("checks", false), ("generations", true)] {
            let mut data = data_on_first_member();
            data["histories"]["db"][section]["bad"] = json!(1);

            let record = read_removed(&data);
            assert_eq!(record.owners["db"], node(1));
            assert_eq!(record.unreadable.is_some(), is_unreadable);
        }
    }

    #[test]
    fn removed_app_keeps_its_holders_and_the_standbys_of_existing_volumes() {
        let mut data = data_on_first_member();
        data["kept_snapshots"][node(2).to_string()] =
            json!({"has_named": true, "owners": [node(1), node(3)]});

        let record = read_removed(&data);
        assert_eq!(record.ownership.snapshot_holders, BTreeSet::from([node(2)]));
        assert_eq!(
            record.ownership.standbys,
            BTreeMap::from([(node(1), BTreeSet::from([node(2)]))])
        );
    }
}
