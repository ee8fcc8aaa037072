//! One app of the document with its parsed revisions.

use std::collections::BTreeMap;
use std::sync::Arc;

use raptor_model::{AppRecord, AppSpec, Fingerprint, Moment, Revision};
use raptor_planner::services::{ServiceTarget, desired};

use crate::services::publish::Endpoint;
use crate::services::tasks::KnownTasks;

/// An app of the document with the revisions that matter now.
pub(super) struct KnownApp {
    pub(super) record: AppRecord,
    pub(super) specs: BTreeMap<Revision, Arc<AppSpec>>,
    pub(super) targets: BTreeMap<Revision, BTreeMap<String, ServiceTarget>>,
}

impl KnownApp {
    /// Reads the desired and the last good revision. Those that `earlier` has are not parsed again.
    pub(super) fn read(
        record: &AppRecord,
        secret_version: &dyn Fn(&str) -> String,
        earlier: Option<&Self>,
    ) -> Self {
        let (mut specs, mut targets) = (BTreeMap::new(), BTreeMap::new());
        for revision in record.current_revisions() {
            let Some(stored) = record.revisions.get(revision) else { continue };
            let earlier = earlier.filter(|app| app.record.revisions.get(revision) == Some(stored));
            let known = earlier.and_then(|app| app.specs.get(revision)).cloned();
            match known.map_or_else(|| stored.spec().map(desired::with_jobs).map(Arc::new), Ok) {
                Ok(spec) => {
                    let services = desired::targets(record, &spec, secret_version);
                    targets.insert(revision.clone(), services);
                    specs.insert(revision.clone(), spec);
                }
                Err(error) => {
                    tracing::warn!(%revision, %error, "this version cannot read a revision of an app");
                }
            }
        }
        Self { record: record.clone(), specs, targets }
    }

    /// The revision that describes a task which was started with `revision`. A task outlives its revision
    /// while later deploys do not change its service.
    pub(super) fn revision_of_task<'a>(&'a self, revision: &'a Revision) -> &'a Revision {
        if self.specs.contains_key(revision) {
            return revision;
        }
        self.record.last_good.as_ref().unwrap_or(self.record.desired.revision())
    }

    /// What a task of a service runs in a revision.
    pub(super) fn fingerprint(&self, revision: &Revision, service: &str) -> Fingerprint {
        let target = self.targets.get(revision).and_then(|services| services.get(service));
        target.map(|target| target.fingerprint.clone()).unwrap_or_default()
    }

    /// The revision that must run, whose ports are published. None if this version cannot read it.
    pub(super) fn target_spec(&self) -> Option<&Arc<AppSpec>> {
        let has_failed = self.record.failed.contains_key(&self.record.desired);
        let good = self.record.last_good.as_ref().filter(|_| has_failed);
        let good = good.and_then(|good| self.specs.get(good));
        good.or_else(|| self.specs.get(self.record.desired.revision()))
    }
}

/// The tasks of an app for the gateway.
pub(super) fn endpoints<'a>(
    now: Moment,
    name: &'a str,
    known: &'a KnownTasks,
) -> Vec<Endpoint<'a>> {
    let tasks = known.of(name).filter_map(|(id, task)| {
        let addresses = &task.status.as_ref()?.addresses;
        let ports = task.service(id).map_or(&[][..], |service| &service.ports);
        Some(Endpoint { id, ports, state: task.state(now), traffic: task.traffic(), addresses })
    });
    tasks.collect()
}
