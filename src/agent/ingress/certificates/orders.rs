//! Orders the certificates that are due. All members choose the same member for this, so that no
//! certificate is ordered twice.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use raptor_api::error::format_error_chain;
use raptor_api::{AgentError, WriteRequest};
use raptor_machines::cluster_key::ClusterKeyError;
use raptor_machines::config::{CertificateIssuer, CertificatesConfig, Home};
use raptor_model::certificate::private_key_secret_name;
use raptor_model::secret::{
    BACKUP_MAC_KEY_SECRET, ROOT_CA_SECRET, TLS_SECRET_PREFIX, is_stolen, is_unmanaged_value,
};
use raptor_model::{
    CertificateRecord, FieldChange, Member, Purpose, SecretRecords, Status, Timestamp,
};
use raptor_planner::certificates::{
    HttpProbeResult, INTERNAL_ISSUER, MemberAddresses, acme_certificate_id,
    acme_unsupported_reason, is_private_host, next_order_at, reachability_problem,
};
use raptor_planner::fields;
use raptor_planner::machines::fleet::assign::choose_responsible_member;
use raptor_store::secrets::{SecretReadError, Vault};
use raptor_sys::clock::wall_clock;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::ingress::certificates::acme::{self, ACME_ACCOUNT_SECRET, AcmeError, RegisteredAccount};
use crate::ingress::certificates::probe::{LookupError, send_test_challenge};
use crate::ingress::certificates::renewal_info::RenewalAdvisor;
use crate::ingress::certificates::{
    BATCH_DELAY, CertificateInput, CertificateSources, IssuedCertificate, authority,
    stored_certificate,
};
use crate::secrets;

/// The reason why a certificate could not be obtained or stored.
#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error(transparent)]
    Acme(#[from] AcmeError),
    #[error(transparent)]
    Authority(#[from] rcgen::Error),
    #[error(transparent)]
    Cluster(#[from] AgentError),
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The ACME server would not reach the cluster. `finding` is the planner's explanation for the
    /// user.
    #[error("{finding}")]
    Unreachable { finding: String },
    #[error(
        "the certificate needs the name of the secret {name}, which raptor did not create; \
         store that value under another name, and run `raptor secret rm {name}`"
    )]
    SecretNameTaken { name: String },
    #[error("the secret {name} cannot be read: {error}")]
    OpenSecret { name: String, error: SecretReadError },
    #[error("{}", format_error_chain(.0))]
    SealSecret(#[from] ClusterKeyError),
}

/// The key that is hashed to choose the member that orders certificates.
const ASSIGNMENT_KEY: &str = "certificates";

/// How often to check whether this member has been chosen to order, and whether a DNS record has
/// been corrected.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// How often to check whether this member orders certificates, until it has synchronised with the
/// cluster.
const START_INTERVAL: Duration = Duration::from_secs(1);

const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// How long to wait for the gateways of all members to learn about a new ACME account.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(6);
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long orders are paused while an operator completes `evict --stolen`.
/// The limit keeps certificates from expiring if the command is never finished.
const LOCKOUT_TIMEOUT: Duration = Duration::from_secs(600);

/// The controller that orders and renews certificates, and replaces stolen keys. It acts only on
/// the chosen member.
pub(crate) struct CertificateOrderController {
    cluster: Cluster,
    sources: CertificateSources,
    /// When this member first saw that a stolen member knows the key that signs backups. `None` if
    /// that key is not marked as stolen.
    theft_since: Option<Instant>,
    advisor: RenewalAdvisor,
}

impl Controller for CertificateOrderController {
    const NAME: &'static str = "certificate-orders";
    const BACKOFF: Backoff = Backoff::constant(POLL_INTERVAL);
    type Input = CertificateInput;

    fn input(view: &ClusterView) -> Self::Input {
        CertificateInput::of(&view.document)
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let own = self.sources.own_certificates();
        let mut hosts = self.sources.hosts();
        hosts.retain(|host, _| !own.contains_key(host));
        let secrets = self.sources.secrets();
        if self.awaits_recovery_key(&secrets) {
            return Ok(Requeue::After(POLL_INTERVAL));
        }
        let stolen = secrets.iter().filter(|(name, record)| {
            record.is_managed(name.as_str()) && record.stolen_by.is_some()
        });

        // The stolen certificate of a published host stays in use until it has been replaced.
        let is_served = |name: &str| hosts.keys().any(|host| private_key_secret_name(host) == name);
        let is_certificate_secret =
            |name: &&str| *name == ACME_ACCOUNT_SECRET || name.starts_with(TLS_SECRET_PREFIX);
        let stolen: Vec<&str> = stolen
            .map(|(name, _)| name.as_str())
            .filter(|name| is_certificate_secret(name) && !is_served(name))
            .collect();
        if hosts.is_empty() && stolen.is_empty() {
            return Ok(Requeue::After(IDLE_INTERVAL));
        }

        match self.is_chosen().await {
            None => return Ok(Requeue::After(START_INTERVAL)),
            Some(false) => return Ok(Requeue::After(POLL_INTERVAL)),
            Some(true) => {}
        }

        let settings = self.sources.settings().await;
        let mut result = Ok(());
        let mut wait = IDLE_INTERVAL;
        for name in stolen {
            if let Err(error) = self.delete_stolen_key(name, &settings).await {
                result = Err(anyhow!("cannot give up the stolen key {name}: {error}"));
            }
        }

        for host in hosts.keys() {
            let issuer = self.issuer(host, &settings);
            let secrets = self.sources.secrets();
            let usable = match stored_certificate(&secrets, host) {
                Some((stored, _)) if !is_stolen(&secrets, &private_key_secret_name(host)) => {
                    Some(stored)
                }
                _ => None,
            };
            let due = next_order_at(host, usable.as_ref(), &self.sources.record(host), &issuer);
            let now = wall_clock();
            if due > now {
                wait = wait.min(due.since(now));
                continue;
            }
            wait = wait.min(POLL_INTERVAL);
            if let Err(error) = self.obtain(host, &issuer, &settings).await {
                result = Err(anyhow!("cannot record the certificate of {host}: {error}"));
            }
        }

        // A stored suggestion changes the input, so the next run acts on it.
        let next_check = self.store_suggested_renewals(hosts.keys(), &settings).await?;
        result.map(|()| Requeue::After(next_check.map_or(wait, |next| wait.min(next))))
    }

    fn cooldown(&self) -> Duration {
        BATCH_DELAY
    }

    fn lasting_failure(&self) -> Option<String> {
        let own = self.sources.own_certificates();
        let mut ordered = self.sources.hosts().into_keys().filter(|host| !own.contains_key(host));
        ordered.find_map(|host| Some(format!("{host}: {}", self.sources.record(&host).error?)))
    }
}

impl CertificateOrderController {
    pub(crate) fn new(home: &Home, cluster: Cluster, vault: Arc<Vault>) -> Self {
        let sources = CertificateSources::new(home, &cluster, vault);
        Self { sources, cluster, theft_since: None, advisor: RenewalAdvisor::default() }
    }

    /// Returns `true` while orders must wait for `evict --stolen` to replace the recovery key.
    /// Until then, a new key would be encrypted for the old recovery key, and would have to be
    /// replaced again.
    fn awaits_recovery_key(&mut self, secrets: &SecretRecords) -> bool {
        if !is_stolen(secrets, BACKUP_MAC_KEY_SECRET) {
            self.theft_since = None;
            return false;
        }
        self.theft_since.get_or_insert_with(Instant::now).elapsed() < LOCKOUT_TIMEOUT
    }

    /// Asks the ACME server when it wants the certificates of `hosts` renewed, as far as that is
    /// due, and stores its suggestions. Returns the time until the next request.
    async fn store_suggested_renewals(
        &mut self,
        hosts: impl Iterator<Item = &String>,
        settings: &CertificatesConfig,
    ) -> Result<Option<Duration>, OrderError> {
        let ids = hosts.filter_map(|host| Some((host.clone(), self.issued_id(host, settings)?)));
        let ids = ids.collect();
        for (host, time) in self.advisor.check(&ids, settings).await {
            let is_current = self.issued_id(&host, settings).as_ref() == ids.get(&host);
            if is_current && self.sources.record(&host).suggested_renewal != Some(time) {
                let change = fields::certificate(&host).suggested_renewal().set(&time);
                self.write(&host, vec![change]).await?;
            }
        }
        Ok(self.advisor.next_check_in())
    }

    /// Returns the id of the certificate of `host`, if the configured ACME server has issued it.
    fn issued_id(&self, host: &str, settings: &CertificatesConfig) -> Option<String> {
        if self.sources.record(host).issuer != settings.directory {
            return None;
        }
        let secrets = self.sources.secrets();
        let (_, value) = stored_certificate(&secrets, host)?;
        acme_certificate_id(value.public.as_deref()?)
    }

    /// Deletes the secret with a stolen key. The next order creates a new ACME account or
    /// certificate authority.
    async fn delete_stolen_key(
        &self,
        name: &str,
        settings: &CertificatesConfig,
    ) -> Result<(), OrderError> {
        if name == ACME_ACCOUNT_SECRET
            && let Ok(credentials) = self.open(name)
        {
            acme::deactivate_account(settings, &credentials).await?;
        }
        self.write(name, vec![fields::secret(name).unset()]).await
    }

    /// Returns whether this member orders the certificates, or `None` until it has synchronised
    /// with the cluster.
    async fn is_chosen(&self) -> Option<bool> {
        let fleet = self.cluster.observe_fleet().await.ok()?;
        if fleet.not_synced_reason.is_some() {
            return None;
        }
        let alive = fleet.members.iter().filter(|(_, member)| {
            member.role.may(Purpose::HoldClusterKeys) && member.status == Status::Alive
        });
        Some(
            choose_responsible_member(ASSIGNMENT_KEY, alive.map(|(node, _)| *node))
                == Some(self.cluster.me()),
        )
    }

    /// Returns the issuer for `host`: the ACME directory URL, or the cluster's own authority. The
    /// name of the cluster's authority includes its version, so a new authority counts as a
    /// different issuer.
    fn issuer(&self, host: &str, settings: &CertificatesConfig) -> String {
        if settings.issuer == CertificateIssuer::Acme && !is_private_host(host) {
            return settings.directory.clone();
        }
        let version = self.sources.vault.version(ROOT_CA_SECRET);
        version.map_or_else(
            || INTERNAL_ISSUER.to_owned(),
            |version| format!("{INTERNAL_ISSUER} {version}"),
        )
    }

    /// Obtains a certificate for `host` and stores it. If that fails, stores the error in the
    /// host's record.
    async fn obtain(
        &self,
        host: &str,
        issuer: &str,
        settings: &CertificatesConfig,
    ) -> Result<(), OrderError> {
        let before = self.sources.record(host);
        let failed = |error: OrderError| {
            Box::new(CertificateRecord { error: Some(error.to_string()), ..before.clone() })
        };
        let outcome = if let Err(error) = self.check_secret_name(host) {
            Err(failed(error))
        } else if issuer.starts_with(INTERNAL_ISSUER) {
            self.issue(host, settings).await.map_err(failed)
        } else {
            self.order(host, settings, &before).await
        };
        let certificate = match outcome {
            Ok(certificate) => certificate,
            Err(record) if *record == before => return Ok(()),
            Err(record) => {
                tracing::warn!(%host, why = record.error, "there is no new certificate");
                return self.write(host, vec![record_change(host, &record)]).await;
            }
        };

        // Somebody may have stored a secret during the order.
        self.check_secret_name(host)?;

        // If this order has created a new authority, the issuer differs from the one that the
        // caller passed.
        let issuer = self.issuer(host, settings);
        tracing::info!(%host, %issuer, "a new certificate");
        let now = wall_clock();
        let record = CertificateRecord {
            asked: issuer.clone(),
            issuer,
            tried_at: Some(now),
            by: Some(self.cluster.me()),
            ..CertificateRecord::default()
        };
        let note = format!("certificate of {host}");
        let mut changes = self
            .key_changes(
                &private_key_secret_name(host),
                &note,
                &certificate.key,
                certificate.chain,
                now,
            )
            .await?;
        changes.push(record_change(host, &record));
        self.write(host, changes).await
    }

    /// Fails if the certificate of `host` would overwrite the secret of a user or an app.
    fn check_secret_name(&self, host: &str) -> Result<(), OrderError> {
        let name = private_key_secret_name(host);
        if is_unmanaged_value(&self.sources.secrets(), &name) {
            return Err(OrderError::SecretNameTaken { name });
        }
        Ok(())
    }

    /// Orders a certificate from the ACME server, after checking that the server could reach the
    /// cluster at `host`. On failure, returns the record to store for the host.
    async fn order(
        &self,
        host: &str,
        settings: &CertificatesConfig,
        before: &CertificateRecord,
    ) -> Result<IssuedCertificate, Box<CertificateRecord>> {
        // A failure before the server is contacted does not count as an attempt, so it is retried
        // soon.
        let not_asked =
            |error: String| Box::new(CertificateRecord { error: Some(error), ..before.clone() });
        let earlier = if before.asked == settings.directory { before.failures } else { 0 };
        let begun = CertificateRecord {
            asked: settings.directory.clone(),
            tried_at: Some(wall_clock()),
            by: Some(self.cluster.me()),
            failures: earlier.saturating_add(1),
            error: None,
            ..before.clone()
        };
        let failed = |error: OrderError| not_asked(error.to_string());
        let rejected = |error: AcmeError| {
            let message = format!("{} did not issue a certificate: {error}", settings.directory);
            Box::new(CertificateRecord { error: Some(message), ..begun.clone() })
        };

        if let Some(reason) = acme_unsupported_reason(host) {
            return Err(not_asked(reason));
        }
        if acme::is_account_stolen(&self.sources.secrets(), &settings.directory) {
            return Err(not_asked(format!(
                "{} has not closed the stolen account yet",
                settings.directory
            )));
        }
        if !acme::has_account(&self.sources.secrets(), &settings.directory) {
            let registered = acme::register_account(settings).await.map_err(rejected)?;
            self.store_account(settings, registered).await.map_err(failed)?;
        }

        self.check_reachability(host).await.map_err(failed)?;
        let credentials = self.open(ACME_ACCOUNT_SECRET).map_err(failed)?;
        self.write(host, vec![record_change(host, &begun)]).await.map_err(failed)?;
        let replaces = self.issued_id(host, settings);
        let ordered = acme::order_certificate(settings, &credentials, host, replaces.as_deref());
        ordered.await.map_err(rejected)
    }

    async fn store_account(
        &self,
        settings: &CertificatesConfig,
        account: RegisteredAccount,
    ) -> Result<(), OrderError> {
        let note = format!("account at {}", settings.directory);
        let changes = self
            .key_changes(
                ACME_ACCOUNT_SECRET,
                &note,
                &account.credentials,
                account.id.to_string(),
                wall_clock(),
            )
            .await?;
        self.write(ACME_ACCOUNT_SECRET, changes).await
    }

    /// Checks that a gateway responds to a challenge for `host`, as the ACME server would. Retries
    /// for up to [`PROPAGATION_TIMEOUT`], because the gateways may not have learnt about a new
    /// account yet.
    async fn check_reachability(&self, host: &str) -> Result<(), OrderError> {
        let thumbprint = acme::thumbprint(&self.sources.secrets()).unwrap_or_default();
        let members = self.cluster.members().await?;
        let addresses = self.addresses(&members);
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        loop {
            let responses = send_test_challenge(host, &thumbprint).await?;
            // An unexpected response at this member's address may come from the router, or from a
            // gateway that does not have the account yet.
            let is_unclear = responses.iter().any(|(address, response)| {
                *response == HttpProbeResult::OtherServer && addresses.own.contains(address)
            });
            let has_timed_out = Instant::now() > deadline;
            match reachability_problem(host, &responses, &addresses) {
                None if !is_unclear || has_timed_out => return Ok(()),
                Some(finding) if responses.is_empty() || has_timed_out => {
                    return Err(OrderError::Unreachable { finding });
                }
                _ => sleep(PROPAGATION_POLL_INTERVAL).await,
            }
        }
    }

    fn addresses(&self, members: &[Member]) -> MemberAddresses {
        let mut addresses = MemberAddresses::default();
        for member in members {
            for endpoint in &member.endpoints {
                let address = endpoint.ip().to_canonical();
                addresses.all.insert(address, member.name.clone());
                if member.id == self.cluster.me() {
                    addresses.own.insert(address);
                }
            }
        }
        addresses
    }

    /// Issues a certificate with the cluster's own authority. Creates or extends the authority
    /// first if necessary.
    async fn issue(
        &self,
        host: &str,
        settings: &CertificatesConfig,
    ) -> Result<IssuedCertificate, OrderError> {
        let version = self.sources.vault.version(ROOT_CA_SECRET);
        let earlier = version.as_ref().map(|_| self.open(ROOT_CA_SECRET)).transpose()?;
        if earlier.as_ref().is_none_or(|authority| !authority::may_issue_for(authority, host)) {
            let hosts = self.sources.hosts();
            let own = self.sources.own_certificates();
            let is_internal = |host: &&str| {
                !own.contains_key(*host) && self.issuer(host, settings).starts_with(INTERNAL_ISSUER)
            };
            let hosts = hosts.keys().map(String::as_str).filter(is_internal).chain([host]);
            let earlier = earlier.as_deref().map(String::as_str);
            let root =
                authority::create(&self.cluster.genesis().name, earlier, hosts, wall_clock())?;

            let note = "certificate authority of the cluster";
            let changes =
                self.key_changes(ROOT_CA_SECRET, note, &root.key, root.chain, wall_clock()).await?;
            self.write(ROOT_CA_SECRET, changes).await?;
        }

        let key = self.open(ROOT_CA_SECRET)?;
        Ok(authority::issue(&key, &self.cluster.genesis().name, host, wall_clock())?)
    }

    fn open(&self, secret: &str) -> Result<Zeroizing<String>, OrderError> {
        let opened = self.sources.vault.decrypt(secret);
        opened.map_err(|error| OrderError::OpenSecret { name: secret.to_owned(), error })
    }

    /// Returns the changes that store the private `key` in the secret `name`, with `public` as its
    /// unencrypted part.
    async fn key_changes(
        &self,
        name: &str,
        note: &str,
        key: &str,
        public: String,
        now: Timestamp,
    ) -> Result<Vec<FieldChange>, OrderError> {
        let document = self.cluster.export_document().await?;
        let note = format!("{note}; managed by the members");
        Ok(secrets::store_managed_secret_changes(&document, name, &note, key, public, now)?)
    }

    async fn write(&self, subject: &str, changes: Vec<FieldChange>) -> Result<(), OrderError> {
        let request = WriteRequest { note: format!("certificate: {subject}"), changes };
        Ok(self.cluster.write(request).await?)
    }
}

fn record_change(host: &str, record: &CertificateRecord) -> FieldChange {
    fields::certificate(host).set(record)
}
