//! TLS certificates for services that are published as `https`. One member orders them (`orders`),
//! and every member passes them to its gateway (`delivery`). [`raptor_planner::certificates`]
//! decides when a certificate is due.
//!
//! This file contains what both controllers read from the document, and the status that users see.

mod acme;
mod authority;
pub(crate) mod delivery;
mod last_valid;
pub(crate) mod orders;
mod probe;
mod renewal_info;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::metrics::count_to_sample_value;
use raptor_api::{CertificateStatus, MetricFamily, MetricKind};
use raptor_gateway::check_certificate;
use raptor_machines::config::{CertificatesConfig, Home, load};
use raptor_machines::executor::create::home_for_new_machines;
use raptor_model::certificate::private_key_secret_name;
use raptor_model::gateway::{HTTPS_PORT, PrivateKeyPem, TlsCertificate};
use raptor_model::service::{PublishedPort, UserCertificate};
use raptor_model::{
    AppRecords, CertificateRecord, CertificateRecords, EncryptedValue, Name, Problem,
    SecretRecords, ServiceSpec,
};
use raptor_planner::certificates::{HeldCertificate, Validity, renewal_at};
use raptor_planner::problems::cluster::ClusterCondition;
use raptor_planner::services::status::AppStatus;
use raptor_store::secrets::{SecretReadError, Vault};
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn_blocking;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::cluster::Cluster;
use crate::cluster::document::DocumentView;
use crate::cluster::view::ViewReader;

pub use raptor_model::secret::ROOT_CA_SECRET;

/// The minimum interval between two runs of a certificate controller, so that changes are batched.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// How long before its expiry a user-provided certificate is reported as a problem.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 24 * 3600);

/// A new certificate chain and its private key, both in PEM format.
pub(crate) struct IssuedCertificate {
    chain: String,
    key: Zeroizing<String>,
}

/// The part of the cluster view whose changes trigger the certificate controllers.
#[derive(PartialEq)]
pub(crate) struct CertificateInput {
    apps: Arc<AppRecords>,
    secrets: Arc<SecretRecords>,
    orders: Arc<CertificateRecords>,
    config: Arc<Value>,
}

impl CertificateInput {
    fn of(document: &DocumentView) -> Self {
        Self {
            apps: Arc::clone(&document.apps),
            secrets: Arc::clone(&document.secrets),
            orders: Arc::clone(&document.certificates),
            config: Arc::clone(&document.config),
        }
    }
}

/// Gives the certificate controllers access to the latest hosts, secrets and settings. A snapshot
/// would not do, because an order takes a long time and depends on its own earlier writes.
struct CertificateSources {
    home: Home,
    vault: Arc<Vault>,
    view: ViewReader,
    /// The cached settings: the document's `certificates` section, and the full settings that were
    /// loaded with it.
    settings: Option<(Value, CertificatesConfig)>,
}

impl CertificateSources {
    fn new(home: &Home, cluster: &Cluster, vault: Arc<Vault>) -> Self {
        // `local` machines share the configuration file of their host.
        Self {
            home: home_for_new_machines(home),
            vault,
            view: cluster.view().clone(),
            settings: None,
        }
    }

    /// Returns the host names that are published as `https`, each with the port that clients
    /// connect to.
    fn hosts(&self) -> BTreeMap<String, u16> {
        https_hosts(&self.view.apps())
    }

    /// Returns whether any service has an `http` or `https` route.
    fn has_routes(&self) -> bool {
        published_ports(&self.view.apps()).any(|port| port.http.is_some())
    }

    /// Returns whether the `x-machines` of any HTTPS route admit `member`.
    fn has_https_route_on(&self, member: &Name) -> bool {
        published_ports(&self.view.apps()).any(|port| {
            port.http.as_ref().is_some_and(|route| route.https)
                && port.limits.admits(member.as_str())
        })
    }

    fn own_certificates(&self) -> BTreeMap<String, UserCertificate> {
        own_certificates(&self.view.apps())
    }

    /// Returns the certificate settings, merged from the document and this machine's configuration
    /// file. If loading fails, returns the previous settings or the defaults.
    async fn settings(&mut self) -> CertificatesConfig {
        let layer =
            self.view.document().config.get("certificates").cloned().unwrap_or_else(|| json!({}));
        if let Some((known, settings)) = &self.settings
            && *known == layer
        {
            return settings.clone();
        }

        let home = self.home.clone();
        let document = json!({ "certificates": layer });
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
        self.settings.clone().map_or_default(|(_, settings)| settings)
    }

    fn record(&self, host: &str) -> CertificateRecord {
        self.view.document().certificates.get(host).cloned().unwrap_or_default()
    }

    fn secrets(&self) -> Arc<SecretRecords> {
        Arc::clone(&self.view.document().secrets)
    }
}

/// Returns the host names that any app publishes as `https`, each with the port that clients
/// connect to.
fn https_hosts(apps: &AppRecords) -> BTreeMap<String, u16> {
    let mut hosts = BTreeMap::new();
    for port in published_ports(apps) {
        if let Some(route) =
            port.http.as_ref().filter(|route| route.https && !route.host.is_empty())
        {
            hosts.insert(route.host.clone(), port.published.unwrap_or(HTTPS_PORT));
        }
    }
    hosts
}

/// Iterates over the ports and routes of the current revisions of all apps.
fn published_ports(apps: &AppRecords) -> impl Iterator<Item = &PublishedPort> {
    let specs = apps.values().flat_map(|app| app.current_specs());
    specs.flat_map(|spec| spec.services.values()).flat_map(|service| &service.ports)
}

/// Returns the certificates that users provide in their Compose files, keyed by host name.
/// raptor orders no certificates for these hosts.
fn own_certificates(apps: &AppRecords) -> BTreeMap<String, UserCertificate> {
    let mut hosts = BTreeMap::new();
    let specs = apps.values().flat_map(|app| app.active_specs());
    for route in specs.flat_map(|spec| spec.services.values()).flat_map(ServiceSpec::http_routes) {
        if let Some(own) = &route.certificate {
            hosts.entry(route.host.clone()).or_insert_with(|| own.clone());
        }
    }
    hosts
}

/// The reason why a certificate from a Compose file cannot be served.
#[derive(Debug, thiserror::Error)]
enum CustomCertificateError {
    #[error("the secret {name}: {error}")]
    Secret { name: String, error: SecretReadError },
    /// The certificate fails the gateway's validation.
    #[error("{reason}")]
    Rejected { reason: raptor_gateway::CertificateError },
}

/// Decrypts a user-provided certificate, and checks that the gateway would accept it for `host`.
fn open_own_certificate(
    vault: &Vault,
    host: &str,
    own: &UserCertificate,
) -> Result<TlsCertificate, CustomCertificateError> {
    // The chain and the key must come from the same state of the document.
    let secrets = vault.records();
    let open = |name: &str| {
        vault
            .decrypt_from_records(&secrets, name)
            .map_err(|error| CustomCertificateError::Secret { name: name.to_owned(), error })
    };
    let pem = open(&own.chain)?.to_string();
    let key = open(&own.key)?.to_string();

    // One secret may hold both the chain and the key. Keep only certificates, because the chain is
    // treated as public.
    let blocks = pem.split_inclusive("-----END CERTIFICATE-----");
    let chain = blocks.filter_map(|block| {
        let start = block.find("-----BEGIN CERTIFICATE-")?;
        Some(format!("{}\n", &block[start..]))
    });
    let certificate = TlsCertificate { chain: chain.collect(), key: PrivateKeyPem::new(key) };
    check_certificate(host, &certificate)
        .map_err(|reason| CustomCertificateError::Rejected { reason })?;
    Ok(certificate)
}

fn own_certificate_status(vault: &Vault, host: String, own: &UserCertificate) -> CertificateStatus {
    let opened = open_own_certificate(vault, &host, own);
    let validity =
        opened.as_ref().ok().and_then(|certificate| Validity::of_pem(&certificate.chain));
    let expires_at = validity.map(|validity| validity.until);
    let expires_soon =
        expires_at.is_some_and(|expiry| expiry < wall_clock().after(EXPIRY_WARNING_PERIOD));

    let error = match opened {
        Err(error) => Some(error.to_string()),
        Ok(_) if expires_soon => Some("you supplied this certificate; deploy a new one".into()),
        Ok(_) => None,
    };
    let issuer = CertificateStatus::USER_SUPPLIED_ISSUER.to_owned();
    CertificateStatus { host, issuer, expires_at, renews_at: None, error }
}

/// Returns the metadata and the encrypted value of the certificate that raptor has stored for
/// `host`, if any.
fn stored_certificate<'s>(
    secrets: &'s SecretRecords,
    host: &str,
) -> Option<(HeldCertificate, &'s EncryptedValue)> {
    let name = private_key_secret_name(host);
    let record = secrets.get(name.as_str()).filter(|record| record.is_managed(&name))?;
    let (_, value) = record.current()?;
    let validity = Validity::of_pem(value.public.as_deref()?)?;
    let is_exposed = !record.current_value_exposures().is_empty();
    Some((HeldCertificate { validity, set_at: value.set_at, is_exposed }, value))
}

/// Returns the certificate status of every host that is published as `https`.
pub(crate) fn statuses(document: &DocumentView, vault: &Vault) -> Vec<CertificateStatus> {
    let DocumentView { apps, secrets, certificates, .. } = document;
    let own = own_certificates(apps);
    let status = |host: String| {
        if let Some(own) = own.get(&host) {
            return own_certificate_status(vault, host, own);
        }
        let record = certificates.get(&host).cloned().unwrap_or_default();
        let held = stored_certificate(secrets, &host).map(|(held, _)| held);
        CertificateStatus {
            expires_at: held.map(|held| held.validity.until),
            renews_at: held.map(|held| renewal_at(&host, &held, &record)),
            issuer: if held.is_some() { record.issuer } else { record.asked },
            error: record.error,
            host,
        }
    };
    https_hosts(apps).into_keys().map(status).collect()
}

/// Returns the expiry time of each certificate for `raptor agent metrics`, or `None` if there are
/// no certificates.
pub(crate) fn metrics(document: &DocumentView, vault: &Vault) -> Option<MetricFamily> {
    let name = "raptor_certificate_expiry_seconds";
    let mut family =
        MetricFamily::new(name, MetricKind::Gauge, "When a certificate expires, as Unix time.");
    let mut is_empty = true;
    for status in statuses(document, vault) {
        let Some(end) = status.expires_at else { continue };
        family = family
            .with_sample(&[("host", &status.host)], count_to_sample_value(end.as_millis() / 1_000));
        is_empty = false;
    }
    if is_empty { None } else { Some(family) }
}

/// Returns a problem for each host whose certificate could not be obtained, is invalid or is about
/// to expire.
pub(crate) fn problems(document: &DocumentView, vault: &Vault) -> Vec<Problem> {
    let failed =
        statuses(document, vault).into_iter().filter(|certificate| certificate.error.is_some());
    let problem = |certificate: CertificateStatus| {
        let condition = ClusterCondition::CertificateFails {
            host: &certificate.host,
            description: &certificate.problem()?,
            is_user_supplied: certificate.issuer == CertificateStatus::USER_SUPPLIED_ISSUER,
        };
        Some(condition.into_problem())
    };
    failed.filter_map(problem).collect()
}

/// Appends the certificate problems of each service's hosts to the service's note.
pub(crate) fn add_problems_to_notes(apps: &mut [AppStatus], certificates: &[CertificateStatus]) {
    for service in apps.iter_mut().flat_map(|app| &mut app.services) {
        for url in &service.published {
            let Some(authority) = url.strip_prefix("https://") else { continue };
            let host = authority.split([':', '/']).next().unwrap_or_default();
            let certificate = certificates.iter().find(|certificate| certificate.host == host);
            let Some(problem) = certificate.and_then(CertificateStatus::problem) else { continue };
            if !service.note.is_empty() {
                service.note.push_str("; ");
            }
            service.note.push_str(&problem);
        }
    }
}
