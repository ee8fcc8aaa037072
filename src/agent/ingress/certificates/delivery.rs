//! Passes certificates to this host's gateway. Starts the gateway if it is not running, because an
//! ACME server may send its challenge to any gateway.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use raptor_api::error::format_error_chain;
use raptor_gateway::client::{GatewayClient, GatewayClientError};
use raptor_machines::config::Home;
use raptor_model::NodeId;
use raptor_model::certificate::private_key_secret_name;
use raptor_model::gateway::{GatewayTls, ListenerReport, PrivateKeyPem, TlsCertificate};
use raptor_model::timeouts::GATEWAY_START_TIMEOUT;
use raptor_planner::problems::faults::Fault;
use raptor_store::secrets::Vault;
use raptor_sys::clock::wall_clock;
use raptor_sys::retry::Retryable as _;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::{ClusterView, send_if_changed};
use crate::ingress::certificates::acme::thumbprint;
use crate::ingress::certificates::last_valid::{self, LastValid};
use crate::ingress::certificates::{
    BATCH_DELAY, CertificateInput, CertificateSources, open_own_certificate, stored_certificate,
};
use crate::ingress::gateway::start_gateway;

/// How often to check that the gateway still has the certificates, which it loses when it crashes.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// How often to check the gateway while it needs no settings.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const START_INTERVAL: Duration = Duration::from_millis(10);

/// The controller that keeps the certificates of this host's gateway up to date.
pub(crate) struct CertificateDelivery {
    home: Home,
    client: GatewayClient,
    cluster: Cluster,
    sources: CertificateSources,
    last_valid: LastValid,
    problems: watch::Sender<Vec<Fault>>,
    delivered: Option<Delivered>,
}

/// The last update of a gateway.
struct Delivered {
    /// The process ID of the gateway.
    pid: u32,
    tls: GatewayTls,
    /// Whether this member had an HTTPS route.
    is_served: bool,
}

impl Controller for CertificateDelivery {
    const NAME: &'static str = "certificate-delivery";
    const BACKOFF: Backoff = Backoff::constant(RETRY_INTERVAL);
    type Input = CertificateInput;

    fn input(view: &ClusterView) -> Self::Input {
        CertificateInput::of(&view.document)
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let wanted = self.wanted().await;
        let interval = if wanted.is_empty() { IDLE_INTERVAL } else { CHECK_INTERVAL };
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

impl CertificateDelivery {
    pub(crate) fn new(
        home: &Home,
        cluster: &Cluster,
        vault: Arc<Vault>,
        problems: watch::Sender<Vec<Fault>>,
    ) -> Self {
        let client = GatewayClient::new(&home.gateway_directory());
        Self {
            home: home.clone(),
            client,
            cluster: cluster.clone(),
            sources: CertificateSources::new(home, cluster, vault),
            last_valid: LastValid::new(last_valid::file(home), cluster.me()),
            problems,
            delivered: None,
        }
    }

    /// Returns the TLS configuration that the gateway should have.
    async fn wanted(&mut self) -> GatewayTls {
        let settings = self.sources.settings().await;
        let hosts = self.sources.hosts();
        let secrets = self.sources.secrets();
        let own = self.sources.own_certificates();
        let certificate = |host: &String| {
            if let Some(own) = own.get(host) {
                return Some((
                    host.clone(),
                    open_own_certificate(&self.sources.vault, host, own).ok()?,
                ));
            }
            let (_, value) = stored_certificate(&secrets, host)?;
            let chain = value.public.clone()?;
            // A member that may not read secrets serves a self-signed certificate instead.
            let key = self
                .sources
                .vault
                .decrypt_from_records(&secrets, &private_key_secret_name(host))
                .ok()?;
            Some((host.clone(), TlsCertificate { chain, key: PrivateKeyPem::new(key.to_string()) }))
        };
        let offered: BTreeMap<_, _> = hosts.keys().filter_map(certificate).collect();
        let certificates =
            self.last_valid.update(&self.sources.vault, hosts.keys(), offered, wall_clock()).await;
        // A gateway that has settings keeps running.
        if !self.sources.has_routes() {
            return GatewayTls::default();
        }
        GatewayTls {
            certificates,
            hosts,
            acme_thumbprint: thumbprint(&secrets),
            http_port: settings.http_port,
            https_port: settings.https_port,
        }
    }

    async fn deliver(&mut self, wanted: GatewayTls) -> Result<(), GatewayClientError> {
        // Another web server may keep the ports of a member that no route uses.
        let is_served =
            !wanted.hosts.is_empty() && self.sources.has_https_route_on(&self.cluster.own_name());
        let running = self.client.status().await;
        if wanted.is_empty() && running.is_err() {
            self.delivered = None;
            return Ok(());
        }
        if let (Ok(status), Some(delivered)) = (&running, &self.delivered)
            && status.pid == delivered.pid
            && delivered.tls == wanted
            && delivered.is_served == is_served
        {
            return Ok(());
        }

        if running.is_err() {
            self.start().await;
        }
        let reports = self.client.put_tls(&self.cluster.me().to_string(), &wanted).await?;
        let pid = self.client.status().await?.pid;
        self.delivered = Some(Delivered { pid, tls: wanted, is_served });
        let problems = if is_served { problems(&reports) } else { Vec::new() };
        send_if_changed(&self.problems, &problems);
        Ok(())
    }

    async fn start(&self) {
        if let Err(error) = start_gateway(&self.home, false) {
            tracing::warn!(%error, "the gateway cannot be started");
            return;
        }
        let responds = (|| self.client.status()).retry(Backoff::constant(START_INTERVAL).delays());
        // If the gateway does not come up, the caller's next request reports the error.
        let _ = timeout(GATEWAY_START_TIMEOUT, responds).await;
    }
}

/// Removes this member's certificates from the gateway, after the member has left the cluster.
pub(crate) async fn remove_from_gateway(home: &Home, me: NodeId) {
    // The file exists only if the member has served a certificate.
    let _ = std::fs::remove_file(last_valid::file(home));
    let client = GatewayClient::new(&home.gateway_directory());
    if let Err(error) = client.put_tls(&me.to_string(), &GatewayTls::default()).await {
        tracing::debug!(error = %format_error_chain(&error), "no gateway has certificates");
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
