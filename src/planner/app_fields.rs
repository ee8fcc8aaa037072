//! Typed changes of an app's record. Only this module builds paths below `apps.NAME`.
//!
//! For example, `IntentFields("shop").scale().entry("web").set(&3)` writes 3 to
//! `apps.shop.scale.web`.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::PortConsent;
use raptor_model::lease::Grantors;
use raptor_model::sections::APPS_SECTION;
use raptor_model::{
    AppIntent, AppName, AppObservations, AppRecords, Attempt, AttemptFailure, DataKey,
    DataOwnership, DeployRecord, FieldChange, HostPathRecord, JobTrigger, NodeId, RecordedRun,
    RecordedRuns, Revision, RevisionAcceptance, ServiceName, StoredApp, StoredSpec, Takeover,
    Timestamp, UnnamedVolume,
};
use serde_json::json;

use crate::fields::{Field, section};

impl Field<RecordedRuns> {
    /// Returns the field for the last run of this job replica that `coordinator` has recorded.
    pub fn of_coordinator(&self, coordinator: NodeId) -> Field<RecordedRun> {
        self.child(&coordinator.to_string())
    }
}

impl Field<HostPathRecord> {
    /// Returns the change that sets this record, including the keys that have default values.
    ///
    /// Concurrent writes of an object are merged key by key, so a key that [`Self::set`] omits
    /// could keep another member's value.
    pub fn set_all(&self, state: &HostPathRecord) -> FieldChange {
        self.set_json(json!({
            "lacking": state.lacking,
            "is_new": state.is_new,
            "is_covered": state.is_covered,
            "is_foreign": state.is_foreign,
        }))
    }
}

/// Returns the field that contains the whole record of `app`.
pub(crate) fn app_record(app: &AppName) -> Field<StoredApp> {
    section::<AppRecords>(APPS_SECTION).child(app)
}

/// Defines a method that returns the [`Field`] for each listed name. The compiler checks each name
/// and type against the struct `$part`.
macro_rules! fields {
    ($part:ty { $($name:ident: $type:ty,)* }) => {$(
        #[doc = concat!("Returns the document field that stores [`", stringify!($part), "::", stringify!($name), "`].")]
        pub fn $name(self) -> Field<$type> {
            const _: fn($part) -> Option<$type> = |part| part.$name.into();
            app_record(self.0).child(stringify!($name))
        }
    )*};
}

/// The document fields that record what users want of the named app, such as its revision and
/// number of replicas.
#[derive(Debug, Clone, Copy)]
pub struct IntentFields<'a>(pub &'a AppName);

impl IntentFields<'_> {
    fields!(StoredApp { scale: BTreeMap<ServiceName, u32>, });
    fields!(AppIntent {
        desired: Attempt,
        node: NodeId,
        created_at: Timestamp,
        revisions: BTreeMap<Revision, StoredSpec>,
        deploys: BTreeMap<Attempt, DeployRecord>,
        stopped: BTreeMap<ServiceName, bool>,
        restarts: BTreeMap<ServiceName, String>,
        moves: BTreeMap<ServiceName, NodeId>,
        moved: BTreeMap<ServiceName, NodeId>,
        public_ports: BTreeMap<ServiceName, BTreeMap<NodeId, PortConsent>>,
        job_triggers: BTreeMap<ServiceName, JobTrigger>,
        takeover: Takeover,
    });
}

/// The document fields that record what has happened to the deploys and tasks of the named app.
#[derive(Debug, Clone, Copy)]
pub struct ObservedFields<'a>(pub &'a AppName);

impl ObservedFields<'_> {
    fields!(StoredApp {
        accepted: BTreeMap<Timestamp, Revision>,
        reaccepted: RevisionAcceptance,
        failed: BTreeMap<Attempt, AttemptFailure>,
    });
    fields!(AppObservations {
        nodes: BTreeMap<ServiceName, BTreeSet<NodeId>>,
        slots: BTreeMap<ServiceName, BTreeSet<(u32, NodeId)>>,
        worker_slots: BTreeMap<NodeId, BTreeMap<ServiceName, BTreeSet<u32>>>,
        unready: BTreeMap<ServiceName, bool>,
        servers: BTreeMap<ServiceName, String>,
        observed_jobs: BTreeMap<ServiceName, bool>,
        recorded_runs: BTreeMap<ServiceName, BTreeMap<String, RecordedRuns>>,
    });
}

/// The document fields that record which members store or protect the data of the named app.
///
/// To change the owner of a volume, use [`crate::services::history_changes`].
#[derive(Debug, Clone, Copy)]
pub struct OwnershipFields<'a>(pub &'a AppName);

impl OwnershipFields<'_> {
    fields!(DataOwnership {
        standbys: BTreeMap<NodeId, BTreeSet<NodeId>>,
        grantors: BTreeMap<NodeId, Grantors>,
        outgoing_grantors: BTreeMap<NodeId, Grantors>,
        snapshot_holders: BTreeSet<NodeId>,
        replicating_members: BTreeSet<NodeId>,
        global_volumes: BTreeMap<DataKey, BTreeSet<NodeId>>,
        unnamed_volumes: BTreeMap<String, UnnamedVolume>,
        host_paths: BTreeMap<String, HostPathRecord>,
        allowed_copies: BTreeMap<String, bool>,
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_writes_only_the_entries_that_differ() {
        let old = BTreeMap::from([("db".into(), 1), ("gone".into(), 1), ("web".into(), 1)]);
        let new = BTreeMap::from([("db".into(), 1), ("web".into(), 3)]);

        let expected = [
            FieldChange::Unset { path: "apps.shop.scale.gone".parse().unwrap() },
            FieldChange::Set { path: "apps.shop.scale.web".parse().unwrap(), value: json!(3) },
        ];
        assert_eq!(IntentFields(&"shop".into()).scale().diff_changes(&old, &new), expected);
    }
}
