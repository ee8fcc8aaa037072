//! Orders the certificates that are due. All members choose the same one for this, so that no certificate is
//! ordered twice.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use raptor_api::error::chain;
use raptor_api::{AgentError, WriteRequest, fields};
use raptor_machines::cluster_key::ClusterKeyError;
use raptor_machines::config::{CertificateIssuer, CertificatesConfig, Home};
use raptor_model::certificate::secret_name;
use raptor_model::secret::{PROOF_SECRET, TLS_PREFIX, is_stolen, is_unmanaged_value};
use raptor_model::{
    CertificateRecord, FieldChange, Member, Role, SecretRecords, Status, Timestamp,
};
use raptor_planner::certificates::{
    HostAnswer, INTERNAL, MemberAddresses, due_at, is_private_host, reachability_problem,
    unsupported_by_acme,
};
use raptor_planner::machines::fleet::assign::choose;
use raptor_sys::clock::wall_clock;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::ingress::certificates::acme::{self, ACCOUNT_SECRET, AcmeError, RegisteredAccount};
use crate::ingress::certificates::probe::{LookupError, probe};
use crate::ingress::certificates::{
    BATCH_DELAY, CertificateInput, IssuedCertificate, ROOT_SECRET, Sources, authority, held,
};
use crate::secrets::{self, Vault, VaultError};

/// Why a certificate was not obtained or not recorded.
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
    /// The ACME server would not reach the cluster. `finding` is the planner's explanation for the user.
    #[error("{finding}")]
    Unreachable { finding: String },
    #[error(
        "the certificate needs the name of the secret {name}, which raptor did not create; \
         store that value under another name, and run `raptor secret rm {name}`"
    )]
    SecretNameTaken { name: String },
    #[error("the secret {name} cannot be read: {error}")]
    OpenSecret { name: String, error: VaultError },
    #[error("{}", chain(.0))]
    SealSecret(#[from] ClusterKeyError),
}

/// What the members choose one of them for.
const SUBJECT: &str = "certificates";

/// How often to check whether this member is the chosen one, and whether a DNS record was corrected.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The same while the agent does not know the cluster yet.
const START_INTERVAL: Duration = Duration::from_secs(1);

const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// How long the gateways of all members may take to hear of a new account.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(6);
const SPREAD_INTERVAL: Duration = Duration::from_millis(200);

/// How long a person may take to answer `evict --stolen`. Certificates must not end if it is never finished.
const LOCKOUT_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct Orders {
    cluster: Cluster,
    sources: Sources,
    /// Since when a thief is known to have the recovery key's proof.
    theft_since: Option<Instant>,
}

impl Controller for Orders {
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
        // The certificate of a published host serves until there is a new one.
        let is_served = |name: &str| hosts.keys().any(|host| secret_name(host) == name);
        let is_mine = |name: &&str| *name == ACCOUNT_SECRET || name.starts_with(TLS_PREFIX);
        let stolen: Vec<&str> = stolen
            .map(|(name, _)| name.as_str())
            .filter(|name| is_mine(name) && !is_served(name))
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
            if let Err(error) = self.give_up(name, &settings).await {
                result = Err(anyhow!("cannot give up the stolen key {name}: {error}"));
            }
        }
        for host in hosts.keys() {
            let issuer = self.issuer(host, &settings);
            let secrets = self.sources.secrets();
            let held = held(&secrets, host)
                .map(|(held, _)| held)
                .filter(|_| !is_stolen(&secrets, &secret_name(host)));
            let due = due_at(host, held.as_ref(), &self.sources.record(host), &issuer);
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
        result.map(|()| Requeue::After(wait))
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

impl Orders {
    pub(crate) fn new(home: &Home, cluster: Cluster, vault: Arc<Vault>) -> Self {
        Self { sources: Sources::new(home, &cluster, vault), cluster, theft_since: None }
    }

    /// True while `evict --stolen` is at work. Until it has replaced the recovery key, a new key would be
    /// encrypted for the old one, and be replaced a second time.
    fn awaits_recovery_key(&mut self, secrets: &SecretRecords) -> bool {
        self.theft_since =
            is_stolen(secrets, PROOF_SECRET).then(|| self.theft_since.unwrap_or_else(Instant::now));
        self.theft_since.is_some_and(|since| since.elapsed() < LOCKOUT_TIMEOUT)
    }

    /// Deletes a key that a thief knows. The next order makes a new account or authority.
    async fn give_up(&self, name: &str, settings: &CertificatesConfig) -> Result<(), OrderError> {
        if name == ACCOUNT_SECRET
            && let Ok(credentials) = self.open(name)
        {
            acme::deactivate(settings, &credentials).await?;
        }
        self.write(name, vec![fields::secret(name).unset()]).await
    }

    /// Whether this member orders; none while it does not know the cluster.
    async fn is_chosen(&self) -> Option<bool> {
        let fleet = self.cluster.observe().await.ok()?;
        if fleet.not_synced.is_some() {
            return None;
        }
        let living = fleet
            .members
            .iter()
            .filter(|(_, member)| member.role == Role::Full && member.status == Status::Alive);
        Some(choose(SUBJECT, living.map(|(node, _)| *node)) == Some(self.cluster.me()))
    }

    /// Who issues the certificate of a host. A new authority of the cluster is another issuer.
    fn issuer(&self, host: &str, settings: &CertificatesConfig) -> String {
        if settings.issuer == CertificateIssuer::Acme && !is_private_host(host) {
            return settings.directory.clone();
        }
        let version = self.sources.vault.version(ROOT_SECRET);
        version.map_or_else(|| INTERNAL.to_owned(), |version| format!("{INTERNAL} {version}"))
    }

    /// Gets a certificate and stores it, or stores why there is none.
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
        } else if issuer.starts_with(INTERNAL) {
            self.issue(host, settings).await.map_err(failed)
        } else {
            self.order(host, settings, &before).await
        };
        let certificate = match outcome {
            Ok(certificate) => certificate,
            Err(record) if *record == before => return Ok(()),
            Err(record) => {
                tracing::warn!(%host, why = record.error, "there is no new certificate");
                return self.write(host, vec![change(host, &record)]).await;
            }
        };
        // Somebody may have stored a secret during the order.
        self.check_secret_name(host)?;

        // The first certificate of a new authority has another issuer than it seemed.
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
            .key_changes(&secret_name(host), &note, &certificate.key, certificate.chain, now)
            .await?;
        changes.push(change(host, &record));
        self.write(host, changes).await
    }

    /// Fails if the certificate of `host` would overwrite the secret of a user or an app.
    fn check_secret_name(&self, host: &str) -> Result<(), OrderError> {
        let name = secret_name(host);
        if is_unmanaged_value(&self.sources.secrets(), &name) {
            return Err(OrderError::SecretNameTaken { name });
        }
        Ok(())
    }

    /// Asks the ACME server, if it would find the cluster at the host's addresses. The error is the record to
    /// write.
    async fn order(
        &self,
        host: &str,
        settings: &CertificatesConfig,
        before: &CertificateRecord,
    ) -> Result<IssuedCertificate, Box<CertificateRecord>> {
        // The server was not asked, so this is tried again soon.
        let not_asked =
            |why: String| Box::new(CertificateRecord { error: Some(why), ..before.clone() });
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
        let refused = |error: AcmeError| {
            let why = format!("{} gives no certificate: {error}", settings.directory);
            Box::new(CertificateRecord { error: Some(why), ..begun.clone() })
        };
        if let Some(why) = unsupported_by_acme(host) {
            return Err(not_asked(why));
        }
        if acme::is_stolen(&self.sources.secrets(), &settings.directory) {
            return Err(not_asked(format!(
                "{} has not closed the stolen account yet",
                settings.directory
            )));
        }
        if !acme::has_account(&self.sources.secrets(), &settings.directory) {
            let registered = acme::register(settings).await.map_err(refused)?;
            self.store_account(settings, registered).await.map_err(failed)?;
        }
        self.check_reachability(host).await.map_err(failed)?;
        let credentials = self.open(ACCOUNT_SECRET).map_err(failed)?;
        self.write(host, vec![change(host, &begun)]).await.map_err(failed)?;
        acme::order(settings, &credentials, host).await.map_err(refused)
    }

    async fn store_account(
        &self,
        settings: &CertificatesConfig,
        account: RegisteredAccount,
    ) -> Result<(), OrderError> {
        let note = format!("account at {}", settings.directory);
        let changes = self
            .key_changes(
                ACCOUNT_SECRET,
                &note,
                &account.credentials,
                account.id.to_string(),
                wall_clock(),
            )
            .await?;
        self.write(ACCOUNT_SECRET, changes).await
    }

    /// Does what the server would do. The gateways may have heard of the account only just now.
    async fn check_reachability(&self, host: &str) -> Result<(), OrderError> {
        let thumbprint = acme::thumbprint(&self.sources.secrets()).unwrap_or_default();
        let members = self.cluster.members().await?;
        let addresses = self.addresses(&members);
        let deadline = Instant::now() + SPREAD_TIMEOUT;
        loop {
            let answers = probe(host, &thumbprint).await?;
            // At an own address, this may be the router, or the own gateway a moment too early.
            let is_unclear = answers.iter().any(|(address, answer)| {
                *answer == HostAnswer::Other && addresses.own.contains(address)
            });
            let is_over = Instant::now() > deadline;
            match reachability_problem(host, &answers, &addresses) {
                None if !is_unclear || is_over => return Ok(()),
                Some(why) if answers.is_empty() || is_over => {
                    return Err(OrderError::Unreachable { finding: why });
                }
                _ => sleep(SPREAD_INTERVAL).await,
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

    /// Issues a certificate with the cluster's own authority, which the first one creates.
    async fn issue(
        &self,
        host: &str,
        settings: &CertificatesConfig,
    ) -> Result<IssuedCertificate, OrderError> {
        let version = self.sources.vault.version(ROOT_SECRET);
        let earlier = version.as_ref().map(|_| self.open(ROOT_SECRET)).transpose()?;
        if earlier.as_ref().is_none_or(|authority| !authority::covers(authority, host)) {
            let (hosts, own) = (self.sources.hosts(), self.sources.own_certificates());
            let is_internal = |host: &&str| {
                !own.contains_key(*host) && self.issuer(host, settings).starts_with(INTERNAL)
            };
            let hosts = hosts.keys().map(String::as_str).filter(is_internal).chain([host]);
            let earlier = earlier.as_deref().map(String::as_str);
            let root =
                authority::create(&self.cluster.genesis().name, earlier, hosts, wall_clock())?;

            let note = "certificate authority of the cluster";
            let changes =
                self.key_changes(ROOT_SECRET, note, &root.key, root.chain, wall_clock()).await?;
            self.write(ROOT_SECRET, changes).await?;
        }
        let key = self.open(ROOT_SECRET)?;
        Ok(authority::issue(&key, &self.cluster.genesis().name, host, wall_clock())?)
    }

    fn open(&self, secret: &str) -> Result<Zeroizing<String>, OrderError> {
        let opened = self.sources.vault.open(secret);
        opened.map_err(|error| OrderError::OpenSecret { name: secret.to_owned(), error })
    }

    /// Returns the changes that store a key with its public part.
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
        Ok(secrets::changes(&document, name, &note, key, public, now)?)
    }

    async fn write(&self, subject: &str, changes: Vec<FieldChange>) -> Result<(), OrderError> {
        let request = WriteRequest { note: format!("certificate: {subject}"), changes };
        Ok(self.cluster.write(request).await?)
    }
}

fn change(host: &str, record: &CertificateRecord) -> FieldChange {
    fields::certificate(host).set(record)
}
