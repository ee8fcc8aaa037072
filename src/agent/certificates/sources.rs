//! What the controller reads: the apps, the settings, the orders and the secrets of the document.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::{CertificatesConfig, Home, load};
use raptor_machines::executor::local_machine::sibling_home;
use raptor_model::certificate::secret_name;
use raptor_model::gateway::HTTPS_PORT;
use raptor_model::{AppRecords, CertificateRecord, EncryptedValue, Name, SecretRecords};
use raptor_planner::certificates::{HeldCertificate, Validity};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::certificates::CertificateState;
use crate::controller_handle::ControllerHandle;
use crate::secrets::Vault;

/// Changes often come together.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// The sources of one loop.
pub(super) struct Sources {
    home: Home,
    pub(super) vault: Arc<Vault>,
    apps: watch::Receiver<Option<Arc<AppRecords>>>,
    state: watch::Receiver<CertificateState>,
    secrets: watch::Receiver<Arc<SecretRecords>>,
    /// The document's part of the settings, and all of them.
    settings: Option<(Value, CertificatesConfig)>,
}

impl Sources {
    pub(super) fn new(home: &Home, controller: &ControllerHandle) -> Self {
        let vault = Arc::clone(&controller.vault);
        Self {
            // `local` machines share the file of the computer.
            home: sibling_home(home),
            apps: controller.apps.records.subscribe(),
            state: controller.certificates.state.subscribe(),
            secrets: vault.subscribe(),
            vault,
            settings: None,
        }
    }

    /// Waits for a change, at most for `limit`.
    pub(super) async fn changed(&mut self, limit: Duration) {
        tokio::select! {
            Ok(()) = self.apps.changed() => {}
            Ok(()) = self.state.changed() => {}
            Ok(()) = self.secrets.changed() => {}
            () = sleep(limit) => return,
        }
        sleep(BATCH_DELAY).await;
        self.apps.mark_unchanged();
        self.state.mark_unchanged();
        self.secrets.mark_unchanged();
    }

    /// The published hosts with the port that their visitors use.
    pub(super) fn hosts(&self) -> BTreeMap<String, u16> {
        self.apps.borrow().as_deref().map(https_hosts).unwrap_or_default()
    }

    /// The settings of the document and of this machine's own file.
    pub(super) async fn settings(&mut self) -> CertificatesConfig {
        let layer = self.state.borrow().settings.clone();
        if let Some((known, settings)) = &self.settings
            && *known == layer
        {
            return settings.clone();
        }
        let (home, document) = (self.home.clone(), json!({ "certificates": layer }));
        let loaded = spawn_blocking(move || load::load(&home, None, Some(&document))).await;
        let error = match loaded {
            Ok(Ok(loaded)) => {
                let settings = loaded.config.certificates;
                self.settings = Some((layer, settings.clone()));
                return settings;
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(%error, "the settings for certificates cannot be read");
        self.settings.clone().map(|(_, settings)| settings).unwrap_or_default()
    }

    /// The orders of a host.
    pub(super) fn record(&self, host: &str) -> CertificateRecord {
        self.state.borrow().records.get(host).cloned().unwrap_or_default()
    }

    /// All secrets, encrypted.
    pub(super) fn secrets(&self) -> Arc<SecretRecords> {
        Arc::clone(&self.secrets.borrow())
    }

    /// Waits until the secrets are as expected, at most for `limit`.
    pub(super) async fn wait_for_secret(
        &self,
        limit: Duration,
        is_there: impl Fn(&SecretRecords) -> bool,
    ) {
        let mut secrets = self.secrets.clone();
        let _ = tokio::time::timeout(limit, secrets.wait_for(|secrets| is_there(secrets))).await;
    }
}

/// The hosts of all apps that are published as `https`, with the port that their visitors use.
pub(super) fn https_hosts(apps: &AppRecords) -> BTreeMap<String, u16> {
    let mut hosts = BTreeMap::new();
    for app in apps.values() {
        for spec in app.current_specs() {
            for port in spec.services.values().flat_map(|service| &service.ports) {
                if let Some(route) = port.http.as_ref().filter(|it| it.https && !it.host.is_empty())
                {
                    hosts.insert(route.host.clone(), port.published.unwrap_or(HTTPS_PORT));
                }
            }
        }
    }
    hosts
}

/// The secret with the certificate of a host, and what is known about it without decrypting it.
pub(super) fn held<'s>(
    secrets: &'s SecretRecords,
    host: &str,
) -> Option<(HeldCertificate, &'s EncryptedValue)> {
    let name: Name = secret_name(host).parse().ok()?;
    let record = secrets.get(&name)?;
    let (_, value) = record.current()?;
    let validity = Validity::of_pem(value.public.as_deref()?)?;
    let is_exposed = !record.to_rotate().is_empty();
    Some((HeldCertificate { validity, set_at: value.set_at, is_exposed }, value))
}
