//! The format of `apps.<app>` in the document, and its one conversion to an [`AppRecord`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::app::{
    AppIntent, AppObservations, AppRecord, AppRecords, Attempt, AttemptFailure, DataOwnership,
    Revision, RevisionAcceptance,
};
use crate::app_names::{AppName, ServiceName};
use crate::data_key::DataKey;
use crate::migration;
use crate::time::Timestamp;
use crate::volume_history::AppVolumeHistories;

/// Everything that the document stores at `apps.<app>`, with the fields of all parts side by side.
///
/// An [`AppRecord`] has the three parts unchanged. The other fields only have a meaning together,
/// so readers use what the record derives from them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredApp {
    /// The desired state, which the commands of users write.
    #[serde(flatten)]
    pub intent: AppIntent,
    /// The observed state, which the coordinator writes.
    #[serde(flatten)]
    pub observed: AppObservations,
    /// The members that protect the app's data.
    #[serde(flatten)]
    pub ownership: DataOwnership,
    /// The replica counts that a user has set with `service scale`, by service name.
    pub scale: BTreeMap<ServiceName, u32>,
    /// The revisions that have become ready. The key is the time of the deploy or rollback that
    /// asked for the revision, so that a late acceptance cannot replace a newer one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub accepted: BTreeMap<Timestamp, Revision>,
    /// The latest deploy or rollback that asked for a revision which was already the last good
    /// revision. It is a single value, so that repeated deploys do not make the document grow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reaccepted: Option<RevisionAcceptance>,
    /// The rollout attempts that a coordinator has given up, each with the cause.
    pub failed: BTreeMap<Attempt, AttemptFailure>,
    /// The fields that this version of raptor does not know.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
    /// The error, if [`Self::read`] had to leave fields out.
    #[serde(skip)]
    pub unreadable: Option<String>,
}

impl StoredApp {
    /// Parses an app's record, converting an earlier format.
    ///
    /// # Errors
    ///
    /// Fails if any field is invalid. [`Self::read`] can still read the other fields.
    pub fn parse(json: &str) -> serde_json::Result<Self> {
        let parsed = serde_json::from_str::<Self>(json);
        if parsed.as_ref().is_ok_and(|app| !migration::has_old_app_fields(&app.rest)) {
            return parsed;
        }

        let fields = converted_fields(json);
        if fields.is_empty() { parsed } else { Self::deserialize(fields) }
    }

    /// Parses an app's record, keeping as many fields as possible if some are invalid.
    ///
    /// This never fails, because an app that is left out would count as removed and lose its tasks.
    /// The error is stored in [`Self::unreadable`] instead.
    pub fn read(json: &str) -> Self {
        Self::parse(json).unwrap_or_else(|error| {
            let mut fields = converted_fields(json);
            fields.retain(|key, value| {
                key != "revisions" && Self::deserialize(serde_json::json!({key: value})).is_ok()
            });

            let mut app = Self::deserialize(fields).unwrap_or_default();
            if app.intent.desired.is_empty() {
                app.intent.desired = "unreadable".into();
            }
            Self { unreadable: Some(error.to_string()), ..app }
        })
    }
}

fn converted_fields(json: &str) -> Map<String, Value> {
    let mut fields = Value::Object(serde_json::from_str(json).unwrap_or_default());
    migration::convert_app_fields(&mut fields);
    Map::deserialize(fields).unwrap_or_default()
}

impl AppRecord {
    /// Derives an app's record from what the document has at `apps.<app>`, and from the JSON at
    /// `volumes.<app>`. Returns `None` if the app is not deployed and has left no data.
    pub fn from_stored(stored: Option<StoredApp>, volumes: Option<&str>) -> Option<Self> {
        let stored = stored.filter(|app| !app.intent.desired.is_empty());
        if stored.is_none() && volumes.is_none() {
            return None;
        }
        Some(Self::derive(stored.unwrap_or_default(), volumes.unwrap_or("{}")))
    }

    /// Reads an app that has nothing at `volumes.<app>` from the JSON at `apps.<app>`.
    pub fn read(json: &str) -> Self {
        Self::derive(StoredApp::read(json), "{}")
    }

    /// Reads all apps, including removed apps, from the sections `apps` and `volumes` of the
    /// document. Each item is the name of an app with its JSON in that section.
    pub fn read_all(
        apps: impl Iterator<Item = (AppName, String)>,
        volumes: impl Iterator<Item = (AppName, String)>,
    ) -> AppRecords {
        let apps: BTreeMap<AppName, String> = apps.collect();
        let volumes: BTreeMap<AppName, String> = volumes.collect();
        let names: BTreeSet<&AppName> = apps.keys().chain(volumes.keys()).collect();

        let mut records = AppRecords::new();
        for name in names {
            let stored = apps.get(name).map(|json| StoredApp::read(json));
            if let Some(record) = Self::from_stored(stored, volumes.get(name).map(String::as_str)) {
                records.insert(name.clone(), Arc::new(record));
            }
        }
        records
    }

    fn derive(stored: StoredApp, volumes: &str) -> Self {
        let mut record = Self {
            intent: stored.intent,
            observed: stored.observed,
            ownership: stored.ownership,
            accepted: stored.accepted,
            failed: stored.failed,
            scale: stored.scale,
            unreadable: stored.unreadable,
            ..Self::default()
        };
        if let Some(RevisionAcceptance { at, revision }) = stored.reaccepted {
            record.accepted.entry(at).or_insert(revision);
        }
        record.derive_good_revisions();
        record.derive_job_runs();

        // This is derived, because a write of the coordinator could replace a newer command.
        if record.failed.contains_key(&record.intent.desired) {
            record.scale = record.scale_of_last_good();
        }

        let mut data = serde_json::from_str(volumes).unwrap_or_else(|error| {
            record.mark_unreadable(&error);
            AppVolumeHistories::salvage(volumes)
        });

        // The document keeps the owners inside the app until all members have been upgraded.
        match migration::volume_histories(&stored.rest) {
            Ok(histories) => {
                for (key, history) in histories {
                    data.histories.entry(key.into()).or_insert(history);
                }
            }
            Err(error) => record.mark_unreadable(&error),
        }
        record.with_volume_histories(data)
    }

    /// Stops the scheduling of an app whose owners are unknown, which would start on new volumes.
    fn mark_unreadable(&mut self, error: &serde_json::Error) {
        self.unreadable = Some(error.to_string());
        self.intent.revisions.clear();
    }

    fn derive_good_revisions(&mut self) {
        // A concurrent deploy may have pruned the revision that the other side has rolled back to.
        let exists = |revision: &&Revision| {
            self.unreadable.is_some() || self.intent.revisions.contains_key(*revision)
        };
        let mut newest_first = self.accepted.values().rev().filter(exists);
        let Some(last) = newest_first.next() else { return };

        self.previous_good = newest_first.find(|revision| *revision != last).cloned();
        self.last_good = Some(last.clone());

        // An isolated member may have given up an attempt while the others saw it become ready.
        self.failed.retain(|attempt, _| {
            let was_accepted =
                self.intent.deploys.get(attempt).is_some_and(|deploy| {
                    self.accepted.get(&deploy.at) == Some(attempt.revision())
                });
            attempt.revision() != last && (*attempt == self.intent.desired || !was_accepted)
        });
    }

    fn derive_job_runs(&mut self) {
        for (service, slots) in &self.observed.recorded_runs {
            let trigger = self.intent.job_triggers.get(service);
            for (slot, runs) in slots {
                if let Some(run) = runs.for_trigger_or_latest(trigger) {
                    self.job_runs.entry(service.clone()).or_default().insert(slot.clone(), run);
                }
            }
        }
    }

    /// Completes this record with `data`, which says which members have owned each of the app's
    /// volumes. For a removed app, `data` also says which members still keep its snapshots.
    pub fn with_volume_histories(mut self, mut data: AppVolumeHistories) -> Self {
        let histories = std::mem::take(&mut data.histories).into_iter();
        data.histories = histories.map(|(key, history)| (self.with_kind(key), history)).collect();
        for (key, history) in &data.histories {
            if let Some(owner) = history.owner() {
                self.owners.insert(key.clone(), owner);
            }
        }

        if self.is_removed() {
            for (holder, kept) in &data.kept_snapshots {
                if kept.has_named {
                    self.ownership.snapshot_holders.insert(*holder);
                }
                for owner in self.owners.values().filter(|owner| kept.owners.contains(*owner)) {
                    self.ownership.standbys.entry(*owner).or_default().insert(*holder);
                }
            }
        }

        self.data = data;
        self
    }

    /// Recognises the key of an exclusive service, which is stored like that of a volume. If any
    /// revision has a volume of that name, the key stands for data.
    fn with_kind(&self, key: DataKey) -> DataKey {
        let DataKey::Volume(name) = key else { return key };
        let is_exclusive = self
            .all_specs()
            .any(|spec| spec.services.get(name.as_str()).is_some_and(|service| service.exclusive));
        if is_exclusive && self.volume_declarations(&name).next().is_none() {
            DataKey::ExclusiveService(name)
        } else {
            DataKey::Volume(name)
        }
    }
}
