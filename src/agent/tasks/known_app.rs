//! Caches the parsed revisions and the fingerprints of each app in the document.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use raptor_model::{AppName, AppRecord, AppRecords, AppSpec, Fingerprint, Revision, ServiceName};
use raptor_planner::services::member_report::FetchOrder;
use raptor_planner::services::{ServiceTarget, desired};
use raptor_store::secrets::Vault;

/// The parsed apps of the document, keyed by app name.
pub(crate) type KnownApps = BTreeMap<AppName, Arc<KnownApp>>;

/// The desired state of each service, keyed by revision and then by service name.
type Targets = BTreeMap<Revision, BTreeMap<ServiceName, ServiceTarget>>;

/// An app of the document, with its desired and last good revisions parsed.
pub(crate) struct KnownApp {
    pub(crate) record: Arc<AppRecord>,
    pub(crate) specs: BTreeMap<Revision, Arc<AppSpec>>,
    /// The desired state of each service. It is computed on first use, because only the coordinator
    /// needs it.
    targets: OnceLock<Targets>,
    /// The version of each secret that is part of a fingerprint, keyed by secret name.
    secret_versions: BTreeMap<String, String>,
}

impl KnownApp {
    /// Parses all apps in `records`, and reuses those in `earlier` that have not changed.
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

    /// Parses the desired and the last good revision of an app. Revisions that `earlier` has parsed
    /// are reused.
    pub(crate) fn read(record: &Arc<AppRecord>, vault: &Vault, earlier: Option<&Self>) -> Self {
        let mut specs = BTreeMap::new();
        let mut secret_versions = BTreeMap::new();
        for revision in record.current_revisions() {
            let Some(stored) = record.intent.revisions.get(revision) else { continue };
            let earlier =
                earlier.filter(|app| app.record.intent.revisions.get(revision) == Some(stored));
            let cached = earlier.and_then(|app| app.specs.get(revision));
            let spec = match cached {
                Some(spec) => Ok(Arc::clone(spec)),
                None => stored.spec().map(desired::with_pre_start_jobs).map(Arc::new),
            };

            match spec {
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

    /// Returns the version of `secret`, or an empty string if the secret does not exist.
    fn secret_version(&self, secret: &str) -> String {
        self.secret_versions.get(secret).cloned().unwrap_or_default()
    }

    pub(crate) fn service_targets(&self) -> &Targets {
        self.targets.get_or_init(|| {
            let mut targets = Targets::new();
            for (revision, spec) in &self.specs {
                let services = desired::service_targets(&self.record, spec, &|secret| {
                    self.secret_version(secret)
                });
                targets.insert(revision.clone(), services);
            }
            targets
        })
    }

    /// Returns the revision whose definition applies to a task that was started with `revision`.
    /// That is `revision` itself if it is still the desired or the last good revision. Otherwise it
    /// is the last good revision (or else the desired one), because a task keeps running through
    /// deploys that do not change its service.
    pub(crate) fn revision_of_task<'a>(&'a self, revision: &'a Revision) -> &'a Revision {
        if self.specs.contains_key(revision) {
            return revision;
        }
        self.record.last_good.as_ref().unwrap_or(self.record.intent.desired.revision())
    }

    /// Returns the fingerprint of `service` in `revision`, or an empty fingerprint if either is
    /// unknown.
    pub(crate) fn fingerprint(&self, revision: &Revision, service: &ServiceName) -> Fingerprint {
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
        app: &AppName,
        revision: &Revision,
        service: &ServiceName,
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

    pub(crate) fn is_job(&self, revision: &Revision, service: &ServiceName) -> bool {
        self.specs
            .get(revision)
            .is_some_and(|spec| desired::job_kind(&self.record, spec, service).is_some())
    }

    /// Returns the last good revision while a deploy replaces it. Its published ports must keep
    /// working meanwhile.
    pub(crate) fn replaced_spec(&self) -> Option<&Arc<AppSpec>> {
        let good = self.specs.get(self.record.last_good.as_ref()?)?;
        let target = self.target_spec()?;
        if Arc::ptr_eq(target, good) { None } else { Some(good) }
    }

    /// Returns the revision that should run, and whose ports are published. Returns `None` if this
    /// version of raptor cannot parse that revision, or if a failed takeover gives the ports back
    /// to Docker Compose.
    pub(crate) fn target_spec(&self) -> Option<&Arc<AppSpec>> {
        self.specs.get(self.target_revision()?)
    }

    /// Returns the id of the revision that should run: the desired revision, or the last good
    /// revision if the deploy has failed. Returns `None` if a failed takeover gives the ports back
    /// to Docker Compose.
    pub(crate) fn target_revision(&self) -> Option<&Revision> {
        if self.record.is_takeover_failed() {
            return None;
        }
        let has_failed = self.record.failed.contains_key(&self.record.intent.desired);
        if has_failed
            && let Some(good) = &self.record.last_good
            && self.specs.contains_key(good)
        {
            return Some(good);
        }
        Some(self.record.intent.desired.revision())
    }
}
