//! Hands certificates to this computer's gateway, and starts it if there is none: any gateway may be asked
//! for the answer to a challenge.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use raptor_api::error::chain;
use raptor_gateway::client::{GatewayClient, GatewayClientError};
use raptor_machines::config::Home;
use raptor_model::NodeId;
use raptor_model::certificate::secret_name;
use raptor_model::gateway::{GatewayTls, ListenerReport, PrivateKeyPem, TlsCertificate};
use raptor_sys::retry::Retryable as _;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::faults::Fault;
use crate::cluster::view::{ClusterView, send_if_changed};
use crate::ingress::certificates::acme::thumbprint;
use crate::ingress::certificates::{BATCH_DELAY, CertificateInput, Sources, held, open_own};
use crate::ingress::gateway::start_gateway;
use crate::secrets::Vault;

/// How often to check whether the gateway still has the certificates: it forgets them when it crashes.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The same while there is nothing to hand over.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a new gateway may take until it answers.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Delivery {
    home: Home,
    client: GatewayClient,
    owner: String,
    sources: Sources,
    problems: watch::Sender<Vec<Fault>>,
    /// What the gateway with this process id has.
    delivered: Option<(u32, GatewayTls)>,
}

impl Controller for Delivery {
    const NAME: &'static str = "certificate-delivery";
    const BACKOFF: Backoff = Backoff::constant(RETRY_INTERVAL);
    type Input = CertificateInput;

    fn input(view: &ClusterView) -> Self::Input {
        CertificateInput::of(&view.document)
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let wanted = self.wanted().await;
        let interval = if wanted.hosts.is_empty() { IDLE_INTERVAL } else { CHECK_INTERVAL };
        self.deliver(wanted).await.context("cannot pass the certificates to the gateway")?;
        Ok(Requeue::After(interval))
    }

    fn cooldown(&self) -> Duration {
        BATCH_DELAY
    }

    fn lasting_failure(&self) -> Option<String> {
        self.problems.borrow().first().map(ToString::to_string)
    }
}

impl Delivery {
    pub(crate) fn new(
        home: &Home,
        cluster: &Cluster,
        vault: Arc<Vault>,
        problems: watch::Sender<Vec<Fault>>,
    ) -> Self {
        let client = GatewayClient::new(&home.gateway_folder());
        Self {
            home: home.clone(),
            client,
            owner: cluster.me().to_string(),
            sources: Sources::new(home, cluster, vault),
            problems,
            delivered: None,
        }
    }

    async fn wanted(&mut self) -> GatewayTls {
        let settings = self.sources.settings().await;
        let hosts = self.sources.hosts();
        let secrets = self.sources.secrets();
        let own = self.sources.own_certificates();
        let certificate = |host: &String| {
            if let Some(own) = own.get(host) {
                return Some((host.clone(), open_own(&self.sources.vault, host, own).ok()?));
            }
            let chain = held(&secrets, host)?.1.public.clone()?;
            // Members that may not read secrets answer with a self-signed certificate.
            let key = self.sources.vault.open_in(&secrets, &secret_name(host)).ok()?;
            Some((host.clone(), TlsCertificate { chain, key: PrivateKeyPem::new(key.to_string()) }))
        };
        let certificates: BTreeMap<_, _> = hosts.keys().filter_map(certificate).collect();
        GatewayTls {
            certificates,
            hosts,
            acme_thumbprint: thumbprint(&secrets),
            http_port: settings.http_port,
            https_port: settings.https_port,
        }
    }

    async fn deliver(&mut self, wanted: GatewayTls) -> Result<(), GatewayClientError> {
        let running = self.client.status().await;
        if wanted.hosts.is_empty() && running.is_err() {
            self.delivered = None;
            return Ok(());
        }
        if let (Ok(status), Some((pid, delivered))) = (&running, &self.delivered)
            && status.pid == *pid
            && *delivered == wanted
        {
            return Ok(());
        }
        if running.is_err() {
            self.start().await;
        }
        let reports = self.client.put_tls(&self.owner, &wanted).await?;
        let pid = self.client.status().await?.pid;
        let is_served = !wanted.hosts.is_empty();
        self.delivered = Some((pid, wanted));
        let problems = if is_served { problems(&reports) } else { Vec::new() };
        send_if_changed(&self.problems, &problems);
        Ok(())
    }

    async fn start(&self) {
        if let Err(error) = start_gateway(&self.home, false) {
            tracing::warn!(%error, "the gateway cannot be started");
            return;
        }
        let answers = (|| self.client.status()).retry(Backoff::constant(START_INTERVAL).delays());
        // The next step says what is wrong.
        let _ = timeout(START_TIMEOUT, answers).await;
    }
}

/// Takes the certificates away from the gateway: this machine has left the cluster.
pub(crate) async fn retire(home: &Home, me: NodeId) {
    let client = GatewayClient::new(&home.gateway_folder());
    if let Err(error) = client.put_tls(&me.to_string(), &GatewayTls::default()).await {
        tracing::debug!(error = %chain(&error), "no gateway has certificates");
    }
}

fn problems(reports: &[ListenerReport]) -> Vec<Fault> {
    let fault = |report: &ListenerReport| {
        let error = report.error.clone()?;
        Some(match report.name.as_str() {
            "http" => Fault::ChallengesNotServed(error),
            _ => Fault::HttpsNotServed(error),
        })
    };
    reports.iter().filter_map(fault).collect()
}
