//! One app of the document, with its current revisions parsed.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use raptor_api::FetchOrder;
use raptor_model::{AppRecord, AppRecords, AppSpec, Fingerprint, Revision};
use raptor_planner::services::{ServiceTarget, desired};

use crate::secrets::Vault;

/// By name.
pub(crate) type KnownApps = BTreeMap<String, Arc<KnownApp>>;

/// The targets by revision and service.
type Targets = BTreeMap<Revision, BTreeMap<String, ServiceTarget>>;

/// An app of the document with the revisions that matter now.
pub(crate) struct KnownApp {
    pub(crate) record: Arc<AppRecord>,
    pub(crate) specs: BTreeMap<Revision, Arc<AppSpec>>,
    /// Computed on first use. Only the coordinator needs the targets of all services.
    targets: OnceLock<Targets>,
    /// The versions of the secrets that are part of the fingerprints, by name.
    secret_versions: BTreeMap<String, String>,
}

impl KnownApp {
    pub(crate) fn read_all(records: &AppRecords, vault: &Vault, earlier: &KnownApps) -> KnownApps {
        let mut apps = KnownApps::new();
        for (name, record) in records {
            // Fingerprints are expensive, and most changes of the document concern other apps.
            let app = match earlier.get(name) {
                Some(app) if app.is_current(record, vault) => Arc::clone(app),
                app => Arc::new(Self::read(record, vault, app.map(Arc::as_ref))),
            };
            apps.insert(name.clone(), app);
        }
        apps
    }

    fn is_current(&self, record: &Arc<AppRecord>, vault: &Vault) -> bool {
        let mut secrets = self.secret_versions.iter();
        self.record == *record
            && secrets
                .all(|(secret, version)| vault.version(secret).unwrap_or_default() == *version)
    }

    /// Reads the desired and the last good revision. Those that `earlier` has are shared with it.
    pub(crate) fn read(record: &Arc<AppRecord>, vault: &Vault, earlier: Option<&Self>) -> Self {
        let mut specs = BTreeMap::new();
        let mut secret_versions = BTreeMap::new();
        for revision in record.current_revisions() {
            let Some(stored) = record.intent.revisions.get(revision) else { continue };
            let earlier =
                earlier.filter(|app| app.record.intent.revisions.get(revision) == Some(stored));
            let known = earlier.and_then(|app| app.specs.get(revision)).cloned();
            match known.map_or_else(|| stored.spec().map(desired::with_jobs).map(Arc::new), Ok) {
                Ok(spec) => {
                    for secret in spec.services.values().flat_map(desired::versioned_secrets) {
                        secret_versions
                            .insert(secret.to_owned(), vault.version(secret).unwrap_or_default());
                    }
                    specs.insert(revision.clone(), spec);
                }
                Err(error) => {
                    tracing::warn!(%revision, %error, "this version cannot read a revision of an app");
                }
            }
        }
        Self { record: Arc::clone(record), specs, targets: OnceLock::new(), secret_versions }
    }

    /// The version is empty if the secret does not exist.
    fn secret_version(&self, secret: &str) -> String {
        self.secret_versions.get(secret).cloned().unwrap_or_default()
    }

    pub(crate) fn targets(&self) -> &Targets {
        self.targets.get_or_init(|| {
            let mut targets = Targets::new();
            for (revision, spec) in &self.specs {
                let services =
                    desired::targets(&self.record, spec, &|secret| self.secret_version(secret));
                targets.insert(revision.clone(), services);
            }
            targets
        })
    }

    /// The revision that describes a task which was started with `revision`. A task outlives its revision
    /// while later deploys do not change its service.
    pub(crate) fn revision_of_task<'a>(&'a self, revision: &'a Revision) -> &'a Revision {
        if self.specs.contains_key(revision) {
            return revision;
        }
        self.record.observed.last_good.as_ref().unwrap_or(self.record.intent.desired.revision())
    }

    /// What a task of a service runs in a revision.
    pub(crate) fn fingerprint(&self, revision: &Revision, service: &str) -> Fingerprint {
        match self.specs.get(revision) {
            Some(spec) if spec.services.contains_key(service) => {
                desired::fingerprint(&self.record, spec, service, &|secret| {
                    self.secret_version(secret)
                })
            }
            _ => Fingerprint::default(),
        }
    }

    pub(crate) fn fetch_order(
        &self,
        app: &str,
        revision: &Revision,
        service: &str,
        slot: u32,
    ) -> FetchOrder {
        FetchOrder {
            app: app.to_owned(),
            service: service.to_owned(),
            slot,
            revision: revision.clone(),
            fingerprint: self.fingerprint(revision, service),
        }
    }

    pub(crate) fn is_job(&self, revision: &Revision, service: &str) -> bool {
        self.specs
            .get(revision)
            .is_some_and(|spec| desired::job_kind(&self.record, spec, service).is_some())
    }

    /// The last good revision, while another is on its way. What it publishes must still work.
    pub(crate) fn replaced_spec(&self) -> Option<&Arc<AppSpec>> {
        let good = self.specs.get(self.record.observed.last_good.as_ref()?)?;
        self.target_spec().filter(|target| !Arc::ptr_eq(target, good)).map(|_| good)
    }

    /// The revision that must run, whose ports are published. None if this version cannot read it, or if
    /// Compose gets the ports back.
    pub(crate) fn target_spec(&self) -> Option<&Arc<AppSpec>> {
        self.specs.get(self.target_revision()?)
    }

    /// The name of the revision that must run. None if Compose gets the ports back.
    pub(crate) fn target_revision(&self) -> Option<&Revision> {
        if self.record.is_takeover_failed() {
            return None;
        }
        let has_failed = self.record.observed.failed.contains_key(&self.record.intent.desired);
        let good = self.record.observed.last_good.as_ref().filter(|_| has_failed);
        let good = good.filter(|good| self.specs.contains_key(*good));
        Some(good.unwrap_or(self.record.intent.desired.revision()))
    }
}
