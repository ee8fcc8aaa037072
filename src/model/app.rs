//! The record of an app at `apps.<app>` in the document: which revision must run, and where.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use derive_more::{Deref, Display};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::exposure::PortConsent;
use crate::identity::NodeId;
use crate::job::{JobRun, JobTrigger, RecordedRuns};
use crate::lease::Grantors;
use crate::migration;
use crate::service::{AppSpec, is_default};
use crate::time::Timestamp;
use crate::volume_history::{AppVolumeHistories, Generation, VolumeHistory};

/// The state of one deployed app. The document stores the fields of all three parts side by side,
/// at `apps.<app>`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppRecord {
    /// The desired state, which the commands of users write.
    #[serde(flatten)]
    pub intent: AppIntent,
    /// The observed state, which the coordinator writes.
    #[serde(flatten)]
    pub observed: AppObservations,
    /// The members that store or protect the app's data.
    #[serde(flatten)]
    pub ownership: DataOwnership,
    /// The error, if this version of raptor cannot parse the record. Such a record has no
    /// revisions, so the app's tasks are left alone.
    #[serde(skip)]
    pub unreadable: Option<String>,
    /// The fields that this version of raptor does not know, preserved for newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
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
    /// The replica counts that a user has set with `service scale`, by service name.
    pub scale: BTreeMap<String, u32>,
    /// The services that a user has stopped, by name. Only the value `true` counts.
    pub stopped: BTreeMap<String, bool>,
    /// A restart token for each service name. Changing the token restarts the service's tasks.
    pub restarts: BTreeMap<String, String>,
    /// The destination member of each service that a user is currently moving.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moves: BTreeMap<String, NodeId>,
    /// The destinations of the services that a user has moved since the last deploy. Their replicas
    /// are not spread again.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<String, NodeId>,
    /// The ports that a user has allowed to be open to the internet, by service name and then by
    /// member.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub public_ports: BTreeMap<String, BTreeMap<NodeId, PortConsent>>,
    /// The latest request to run each job, by service name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub job_triggers: BTreeMap<String, JobTrigger>,
    /// The Docker Compose project that this app has taken over, if any.
    pub takeover: Option<Takeover>,
}

/// What the coordinator has observed of the deploys and tasks of an app.
#[serde_with::apply(Option => #[serde(skip_serializing_if = "Option::is_none")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppObservations {
    /// The revisions that have become ready. The key is the time of the deploy or rollback that
    /// asked for the revision, so that the outcome of an old command cannot replace that of a newer
    /// command.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub accepted: BTreeMap<Timestamp, Revision>,
    /// The record of the latest deploy or rollback that asked for a revision which was already the
    /// last good revision. [`AppRecord::read`] adds it to [`Self::accepted`]. It is a single value,
    /// so that repeated deploys do not make the document grow.
    pub reaccepted: Option<RevisionAcceptance>,
    /// The latest revision that has become ready. [`AppRecord::read`] derives this field and
    /// [`Self::previous_good`] from [`Self::accepted`].
    pub last_good: Option<Revision>,
    /// The accepted revision before [`Self::last_good`], which is the target of a rollback.
    pub previous_good: Option<Revision>,
    /// The rollout attempts that did not become ready, each with the cause of its failure.
    pub failed: BTreeMap<Attempt, AttemptFailure>,
    /// The members on which each service has tasks. Requests for a service go there from all
    /// members.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, BTreeSet<NodeId>>,
    /// The replica number (slot) and the member of each task, by service name. Only services with
    /// `balance: hash` are listed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<String, BTreeSet<(u32, NodeId)>>,
    /// The replica numbers (slots) that the coordinator has assigned to each worker, by worker and
    /// then by service name. Tasks that a worker reports in other slots are ignored.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub worker_slots: BTreeMap<NodeId, BTreeMap<String, BTreeSet<u32>>>,
    /// The names of the services that have running tasks but no ready task.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unready: BTreeMap<String, bool>,
    /// The services that were seen listening on a port that the Compose file does not declare, by
    /// name. The value is the hash of the command that the service ran. With that command, the
    /// service counts as a server and not as a job, however it exits.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub servers: BTreeMap<String, String>,
    /// The services that have exited with status 0. They count as jobs, although the Compose file
    /// does not say so.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub observed_jobs: BTreeMap<String, bool>,
    /// The job runs that coordinators have recorded, by service name and then by replica number
    /// (slot).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub recorded_runs: BTreeMap<String, BTreeMap<String, RecordedRuns>>,
    /// The job run that counts among those that different coordinators have recorded, by service
    /// name and then by replica number (slot). [`AppRecord::read`] derives this field from
    /// [`Self::recorded_runs`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub job_runs: BTreeMap<String, BTreeMap<String, JobRun>>,
}

/// The members that store or protect the data of an app.
#[serde_with::apply(BTreeMap => #[serde(skip_serializing_if = "BTreeMap::is_empty")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DataOwnership {
    /// The owner of each piece of data. The key is the name of a volume on that member, an absolute
    /// path, a path in the project directory (`./data`), or the name of an exclusive service.
    ///
    /// The document does not store this field: [`AppRecord::with_volume_histories`] derives it from
    /// the histories.
    pub volumes: BTreeMap<String, NodeId>,
    /// Which members have owned each of the app's volumes over time. The document stores this at
    /// `volumes.<app>`.
    #[serde(skip_serializing_if = "is_default")]
    pub data: AppVolumeHistories,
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
    /// The members that have data of global services, by the same keys as [`Self::volumes`]. A
    /// global service has data on each member where it has run.
    pub global_volumes: BTreeMap<String, BTreeSet<NodeId>>,
    /// The anonymous volumes, which the Compose file does not name. The key is the volume's name on
    /// its member.
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    /// What the members have reported about each absolute host path that a service mounts.
    pub host_paths: BTreeMap<String, HostPathRecord>,
}

impl AppRecord {
    /// Returns whether a user has stopped `service` with `raptor service stop`.
    pub fn is_stopped(&self, service: &str) -> bool {
        self.intent.stopped.get(service) == Some(&true)
    }

    /// Parses an app's record from JSON, keeping as many fields as possible if some are invalid.
    ///
    /// This never fails, because an app that is left out would count as removed and lose its tasks.
    /// The error is stored in [`Self::unreadable`] instead.
    pub fn read(json: &str) -> Self {
        let record: Self = serde_json::from_str(json).unwrap_or_else(|error| {
            let mut fields = Value::Object(serde_json::from_str(json).unwrap_or_default());
            migration::convert_app_fields(&mut fields);
            let mut fields = Map::deserialize(fields).unwrap_or_default();
            if !fields.is_empty()
                && let Ok(record) = Self::deserialize(&fields)
            {
                return record;
            }

            fields.retain(|key, value| {
                key != "revisions" && Self::deserialize(serde_json::json!({key: value})).is_ok()
            });
            let mut record = Self::deserialize(Value::Object(fields)).unwrap_or_default();
            if record.intent.desired.is_empty() {
                record.intent.desired = "unreadable".into();
            }
            Self { unreadable: Some(error.to_string()), ..record }
        });

        record.with_derived_fields()
    }

    /// Parses an app's record from JSON that lacks the field `revisions`, and fills that field from
    /// the argument.
    ///
    /// # Errors
    ///
    /// Fails if any field is invalid. [`Self::read`] can still read the other fields.
    pub fn read_with_revisions(
        json: &str,
        revisions: BTreeMap<Revision, StoredSpec>,
    ) -> serde_json::Result<Self> {
        let mut record: Self = serde_json::from_str(json)?;
        record.intent.revisions = revisions;
        Ok(record.with_derived_fields())
    }

    fn with_derived_fields(mut self) -> Self {
        self.derive_good_revisions();
        self.derive_job_runs();

        // This is derived, because a write of the coordinator could replace a newer command.
        if self.observed.failed.contains_key(&self.intent.desired) {
            self.intent.scale = self.scale_of_last_good();
        }
        self
    }

    /// Returns the numbers of replicas that `service scale` has set for the last good revision. A
    /// deploy discards them, but they apply again if it is rolled back.
    pub fn scale_of_last_good(&self) -> BTreeMap<String, u32> {
        let is_update = self
            .observed
            .last_good
            .as_ref()
            .is_some_and(|good| good != self.intent.desired.revision());
        let mut scale = match self.intent.deploys.get(&self.intent.desired) {
            Some(deploy) if is_update => deploy.discarded_scale.clone(),
            _ => BTreeMap::new(),
        };
        scale.extend(self.intent.scale.clone());
        scale
    }

    fn derive_good_revisions(&mut self) {
        if let Some(RevisionAcceptance { at, revision }) = self.observed.reaccepted.clone() {
            self.observed.accepted.entry(at).or_insert(revision);
        }

        // A concurrent deploy may have pruned the revision that the other side has rolled back to.
        let exists = |revision: &&Revision| {
            self.unreadable.is_some() || self.intent.revisions.contains_key(*revision)
        };
        let mut newest_first = self.observed.accepted.values().rev().filter(exists);
        let Some(last) = newest_first.next() else { return };

        self.observed.previous_good = newest_first.find(|revision| *revision != last).cloned();
        self.observed.last_good = Some(last.clone());

        // An isolated member may have given up an attempt while the others saw it become ready.
        self.observed.failed.retain(|attempt, _| {
            let was_accepted = self.intent.deploys.get(attempt).is_some_and(|deploy| {
                self.observed.accepted.get(&deploy.at) == Some(attempt.revision())
            });
            attempt.revision() != last && (*attempt == self.intent.desired || !was_accepted)
        });
    }

    fn derive_job_runs(&mut self) {
        for (service, slots) in &self.observed.recorded_runs {
            let trigger = self.intent.job_triggers.get(service);
            for (slot, runs) in slots {
                if let Some(run) = runs.for_trigger_or_latest(trigger) {
                    self.observed
                        .job_runs
                        .entry(service.clone())
                        .or_default()
                        .insert(slot.clone(), run);
                }
            }
        }
    }

    /// Reads all apps, including removed apps, from the sections `apps` and `volumes` of the
    /// document. Each item is the name of an app with its JSON in that section.
    pub fn read_all(
        apps: impl Iterator<Item = (String, String)>,
        volumes: impl Iterator<Item = (String, String)>,
    ) -> AppRecords {
        let apps: BTreeMap<String, String> = apps.collect();
        let volumes: BTreeMap<String, String> = volumes.collect();
        let names: BTreeSet<&String> = apps.keys().chain(volumes.keys()).collect();

        let mut records = AppRecords::new();
        for name in names {
            let deployed = apps.get(name).map(|json| Self::read(json));
            if let Some(record) =
                Self::from_app_and_volumes(deployed, volumes.get(name).map(String::as_str))
            {
                records.insert(name.clone(), Arc::new(record));
            }
        }
        records
    }

    /// Combines the record at `apps.<app>` with the JSON at `volumes.<app>`. Returns `None` if the
    /// app is not deployed and has left no data.
    pub fn from_app_and_volumes(deployed: Option<Self>, volumes: Option<&str>) -> Option<Self> {
        let mut deployed = deployed.filter(|record| !record.is_removed());
        let unconverted = deployed.as_mut().map_or_default(Self::take_old_histories);
        if volumes.is_none() && unconverted.is_empty() {
            return deployed;
        }

        let mut record = deployed.unwrap_or_default();
        let json = volumes.unwrap_or("{}");
        let mut data = serde_json::from_str(json).unwrap_or_else(|error| {
            record.mark_unreadable(&error);
            AppVolumeHistories::salvage(json)
        });
        for (key, history) in unconverted {
            data.histories.entry(key).or_insert(history);
        }
        Some(record.with_volume_histories(data))
    }

    /// Removes the owners of volumes from a record that still has the old format, and returns them
    /// as histories. The document keeps that format until all members have been upgraded.
    fn take_old_histories(&mut self) -> BTreeMap<String, VolumeHistory> {
        let generations = self.rest.remove("generations");
        match migration::volume_histories(&self.ownership.volumes, generations.as_ref()) {
            Ok(histories) => {
                self.ownership.volumes.clear();
                histories
            }
            Err(error) => {
                self.mark_unreadable(&error);
                BTreeMap::new()
            }
        }
    }

    /// Stops the scheduling of an app whose owners are unknown, which would start on new volumes.
    fn mark_unreadable(&mut self, error: &serde_json::Error) {
        self.unreadable = Some(error.to_string());
        self.intent.revisions.clear();
    }

    /// Completes this record with `data`, which says which members have owned each of the app's
    /// volumes. For a removed app, `data` also says which members still keep its snapshots.
    pub fn with_volume_histories(mut self, data: AppVolumeHistories) -> Self {
        for (key, history) in &data.histories {
            if let Some(owner) = history.owner() {
                self.ownership.volumes.insert(key.clone(), owner);
            }
        }

        if self.is_removed() {
            for (holder, kept) in &data.kept_snapshots {
                if kept.has_named {
                    self.ownership.snapshot_holders.insert(*holder);
                }
                for owner in
                    self.ownership.volumes.values().filter(|owner| kept.owners.contains(*owner))
                {
                    self.ownership.standbys.entry(*owner).or_default().insert(*holder);
                }
            }
        }

        self.ownership.data = data;
        self
    }

    /// Returns each owner of volumes together with its current grantors, and again with its
    /// outgoing grantors if it has any. Grantors are the two members that grant an owner's lease,
    /// so each of these pairs could start a failover.
    pub fn possible_grantors(&self) -> impl Iterator<Item = (NodeId, Grantors)> {
        let all = self.ownership.grantors.iter().chain(&self.ownership.outgoing_grantors);
        all.map(|(owner, grantors)| (*owner, *grantors))
    }

    /// Returns whether the app has been removed, so that only its data is left.
    pub fn is_removed(&self) -> bool {
        self.intent.desired.is_empty()
    }

    /// Returns the current ownership period of a volume. `key` is a key of
    /// [`DataOwnership::volumes`].
    pub fn volume_generation(&self, key: &str) -> Option<&Generation> {
        self.ownership.data.histories.get(key)?.current()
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
        std::iter::once(desired)
            .chain(self.observed.last_good.iter().filter(move |good| *good != desired))
    }

    /// Returns the readable specifications of the [current revisions](Self::current_revisions).
    pub fn current_specs(&self) -> impl Iterator<Item = &AppSpec> {
        self.current_revisions().filter_map(|revision| self.spec(revision))
    }

    /// Returns the [current specifications](Self::current_specs), without a failed revision from
    /// which the app has returned to its last good revision.
    pub fn active_specs(&self) -> impl Iterator<Item = &AppSpec> {
        let is_rolled_back = self.observed.failed.contains_key(&self.intent.desired)
            && self.current_specs().count() > 1;
        self.current_specs().skip(usize::from(is_rolled_back))
    }

    /// Returns the takeover of a Compose project, as long as no revision of the app has become
    /// ready. Until then, Compose's own containers may be started again.
    pub fn pending_takeover(&self) -> Option<&Takeover> {
        if self.observed.last_good.is_some() {
            return None;
        }
        self.intent.takeover.as_ref()
    }

    /// Returns whether the deploy that should take over a running Docker Compose project has
    /// failed. Nothing of the app then runs or is published.
    pub fn is_takeover_failed(&self) -> bool {
        self.pending_takeover().is_some() && self.observed.failed.contains_key(&self.intent.desired)
    }

    /// Returns the specifications of all readable revisions, including those that are kept for a
    /// rollback.
    pub fn all_specs(&self) -> impl Iterator<Item = &AppSpec> {
        self.intent.revisions.values().filter_map(|stored| stored.spec().ok())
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
    /// The entries of [`AppIntent::scale`] that the deploy has discarded. They apply again if it is
    /// rolled back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub discarded_scale: BTreeMap<String, u32>,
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
    pub service: String,
    /// The cause, as a message for users.
    pub reason: String,
}

impl fmt::Display for AttemptFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.service, self.reason)
    }
}

/// The record that a revision has become ready: one entry of [`AppObservations::accepted`].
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
    pub service: String,
    /// The number of the replica that uses the volume. It is 0 for a global service, which has one
    /// such volume on each member and no entry in [`DataOwnership::volumes`].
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
pub type AppRecords = BTreeMap<String, Arc<AppRecord>>;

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
    use serde_json::json;

    use super::*;

    #[test]
    fn revisions_and_attempts_are_text_in_the_document() {
        let value = json!({
            "desired": "b.2", "last_good": "a", "revisions": {"a": "{}", "b": "newer"}, "deploys": {},
            "failed": {"b": {"service": "web", "reason": "why"}},
            "scale": {}, "stopped": {}, "restarts": {},
        });
        let record: AppRecord = serde_json::from_value(value.clone()).unwrap();
        assert_eq!(record.intent.desired, Attempt::new(&"b".into(), 2));
        assert_eq!(
            record.current_revisions().map(Revision::as_str).collect::<Vec<_>>(),
            ["b", "a"]
        );
        assert!(record.spec(&"b".into()).is_none());
        assert_eq!(json!(record), value);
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
        AppRecord::from_app_and_volumes(None, Some(&data.to_string())).unwrap()
    }

    #[test]
    fn malformed_entry_in_a_history_does_not_hide_the_owner() {
        for (section, is_unreadable) in [("checks", false), ("generations", true)] {
            let mut data = data_on_first_member();
            data["histories"]["db"][section]["bad"] = json!(1);

            let record = read_removed(&data);
            assert_eq!(record.ownership.volumes["db"], node(1));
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
