//! Selects TLS certificates, and maps the standard HTTP and HTTPS ports to this host's ports.
//! Certificates can be replaced while connections are open, which affects only new connections.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use raptor_model::gateway::{
    GATEWAY_ENTRIES_MAX, GatewayTls, HTTP_PORT, HTTPS_PORT, Listener, Protocol, RoutingTablePart,
    TlsCertificate,
};
use raptor_sys::http::crypto_provider;
use raptor_sys::sync::lock;
use rcgen::{CertificateParams, KeyPair};
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{
    CertificateDer, InvalidDnsNameError, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName,
};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::table::{MergedSocket, MergedTable, PartError, PortKey, SocketKey, normalise_host};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The name in the self-signed certificate for hostnames that are not published.
const NO_HOST: &str = "host.invalid";

/// The protocols that the server offers through ALPN, in order of preference.
const APPLICATION_PROTOCOLS: [&[u8]; 2] = [HTTP2, b"http/1.1"];

const HTTP2: &[u8] = b"h2";

/// The TLS settings of each member on this host, with its owner. The most recently changed entry
/// comes last, and takes precedence.
pub(crate) type TlsParts = Vec<(String, GatewayTls)>;

/// Replaces the TLS settings of `owner`, or removes them if they are empty.
pub(crate) fn replace_member_settings(
    parts: &mut TlsParts,
    owner: String,
    tls: GatewayTls,
) -> Result<(), PartError> {
    if tls.hosts.len().max(tls.certificates.len()) > GATEWAY_ENTRIES_MAX {
        return Err(PartError::TooManyTlsHosts);
    }
    parts.retain(|(other, _)| *other != owner);
    if !tls.is_empty() {
        parts.push((owner, tls));
    }
    Ok(())
}

/// Returns the settings without certificates and private keys, so that they can be written to disk.
pub(crate) fn without_keys(parts: &TlsParts) -> TlsParts {
    let strip = |(owner, tls): &(String, GatewayTls)| {
        (owner.clone(), GatewayTls { certificates: BTreeMap::new(), ..tls.clone() })
    };
    parts.iter().map(strip).collect()
}

/// The local ports that receive what visitors send to ports 80 and 443. They differ if a router
/// or another web server forwards those ports to others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WebPorts {
    http: u16,
    https: u16,
}

impl WebPorts {
    pub(crate) fn of(parts: &TlsParts) -> Self {
        match parts.last() {
            Some((_, tls)) => Self { http: tls.http_port, https: tls.https_port },
            None => Self { http: HTTP_PORT, https: HTTPS_PORT },
        }
    }

    pub(crate) fn numbers(self) -> [u16; 2] {
        [self.http, self.https]
    }

    /// Applies [`Self::remap_part`] to each member's part of the routing table. Returns them
    /// unchanged and borrowed if this host uses the standard ports.
    pub(crate) fn remap_parts(
        self,
        parts: &BTreeMap<String, RoutingTablePart>,
    ) -> Cow<'_, BTreeMap<String, RoutingTablePart>> {
        if (self.http, self.https) == (HTTP_PORT, HTTPS_PORT) {
            return Cow::Borrowed(parts);
        }
        let remap =
            |(owner, part): (&String, &RoutingTablePart)| (owner.clone(), self.remap_part(part));
        Cow::Owned(parts.iter().map(remap).collect())
    }

    /// Moves a member's HTTP listeners from ports 80 and 443 to the ports that this host uses
    /// instead, unless a route demands its exact port.
    pub(crate) fn remap_part(self, part: &RoutingTablePart) -> RoutingTablePart {
        let mut part = part.clone();
        let is_web = |listener: &&mut Listener| {
            listener.protocol.has_routes()
                && !listener.routes.iter().any(|route| route.options.is_exact_port)
        };
        for listener in part.listeners.iter_mut().filter(is_web) {
            let local = listener.port.map(|port| match port {
                HTTP_PORT => self.http,
                HTTPS_PORT => self.https,
                other => other,
            });
            for route in &mut listener.routes {
                route.access.is_moved = local != listener.port;
            }
            listener.port = local;
        }
        part
    }

    /// Adds listening sockets for the HTTP and HTTPS ports unless a service already uses them,
    /// because any gateway may receive an ACME challenge.
    pub(crate) fn add_missing_sockets(self, parts: &TlsParts, merged: &mut MergedTable) {
        if parts.iter().all(|(_, tls)| tls.hosts.is_empty()) {
            return;
        }
        for (key, protocol) in self.sockets() {
            // A Docker network has its own ports, which do not conflict with the host's.
            let mut others = merged.sockets.keys().filter(|other| other.network.is_none());
            let is_taken = others.any(|other| !other.is_udp && other.port == key.port);
            if !is_taken {
                merged.sockets.insert(key, MergedSocket::new(protocol));
            }
        }
    }

    /// Returns the keys and protocols of the HTTP and HTTPS sockets, which listen on all addresses.
    pub(crate) fn sockets(self) -> [(SocketKey, Protocol); 2] {
        [(self.http, Protocol::Http), (self.https, Protocol::Https)].map(|(port, protocol)| {
            let address = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
            let port = PortKey::Fixed(port);
            let key = SocketKey {
                address,
                is_udp: false,
                is_ipv6_only: false,
                port,
                is_internal: false,
                network: None,
            };
            (key, protocol)
        })
    }
}

/// The current certificates of all published hostnames, which can be replaced atomically.
#[derive(Debug, Default)]
pub(crate) struct CertificateTable {
    current: Mutex<Arc<Certificates>>,
}

#[derive(Debug, Default)]
struct Certificates {
    hosts: BTreeMap<String, TlsHost>,
    /// The certificate for hostnames that are not published.
    self_signed: SelfSigned,
}

/// A self-signed certificate that is generated when the first visitor needs it. It holds `None` if
/// that failed.
type SelfSigned = OnceLock<Option<Arc<CertifiedKey>>>;

/// The TLS settings of one hostname that is published with HTTPS.
#[derive(Debug, Clone)]
pub(crate) struct TlsHost {
    /// The HTTPS port that visitors use, to which plain HTTP is redirected.
    pub(crate) port: u16,
    /// The thumbprint of the ACME account's key, which completes the response to an HTTP-01
    /// challenge.
    pub(crate) acme_thumbprint: Option<String>,
    certificate: Option<Arc<CertifiedKey>>,
    /// The fallback certificate while `certificate` is `None`.
    self_signed: SelfSigned,
}

impl CertificateTable {
    pub(crate) fn replace(&self, parts: &TlsParts) {
        let provider = crypto_provider();
        let mut hosts = BTreeMap::new();
        let entries = parts
            .iter()
            .flat_map(|(_, tls)| tls.hosts.iter().map(move |(host, port)| (host, port, tls)));
        for (host, port, tls) in entries {
            let certificate = tls.certificates.get(host);
            let certificate = certificate.and_then(|pem| match certified_key(pem, &provider) {
                Ok(certified) => Some(Arc::new(certified)),
                Err(error) => {
                    tracing::warn!(%host, %error, "a certificate cannot be used");
                    None
                }
            });

            let host = normalise_host(host);
            // A member that cannot decrypt the key must not remove the certificate that another
            // member has provided.
            let earlier = hosts.remove(&host).and_then(|earlier: TlsHost| earlier.certificate);
            let certificate = certificate.or(earlier);
            let acme_thumbprint = tls.acme_thumbprint.clone();
            hosts.insert(
                host,
                TlsHost { port: *port, acme_thumbprint, certificate, self_signed: OnceLock::new() },
            );
        }

        let new = Certificates { hosts, self_signed: OnceLock::new() };
        *lock(&self.current) = Arc::new(new);
    }

    fn current(&self) -> Arc<Certificates> {
        Arc::clone(&lock(&self.current))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.current().hosts.is_empty()
    }

    /// Returns the TLS settings of `host`, or `None` if it is not published with HTTPS. `host` must
    /// be in lower case and without a port.
    pub(crate) fn host(&self, host: &str) -> Option<TlsHost> {
        self.current().find(host).map(|(_, host)| host.clone())
    }
}

impl Certificates {
    fn find(&self, host: &str) -> Option<(&String, &TlsHost)> {
        let wildcard = || self.hosts.get_key_value(&format!("*.{}", host.split_once('.')?.1));
        self.hosts.get_key_value(host).or_else(wildcard)
    }

    /// Chooses the certificate for the server name that a client requests. A self-signed
    /// certificate never reveals another published hostname.
    fn choose(&self, name: Option<&str>) -> Option<Arc<CertifiedKey>> {
        match name.and_then(|name| self.find(&normalise_host(name))) {
            Some((_, TlsHost { certificate: Some(certificate), .. })) => {
                Some(Arc::clone(certificate))
            }
            Some((name, host)) => host.self_signed.get_or_init(|| self_signed(name)).clone(),
            None => self.self_signed.get_or_init(|| self_signed(NO_HOST)).clone(),
        }
    }
}

impl ResolvesServerCert for CertificateTable {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current().choose(hello.server_name())
    }
}

/// The reason why a certificate cannot be used for a hostname.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The certificate chain or its private key cannot be loaded.
    #[error("expected a certificate and its private key in PEM format ({0})")]
    Unreadable(KeyPairError),
    /// The hostname is not a valid DNS name.
    #[error(transparent)]
    InvalidHost(#[from] InvalidDnsNameError),
    /// The certificate is malformed, or is for other hosts.
    #[error(transparent)]
    Rejected(#[from] rustls::Error),
}

/// The reason why a certificate chain and its private key cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum KeyPairError {
    /// The chain or the key is not valid PEM.
    #[error(transparent)]
    Pem(#[from] pem::Error),
    /// The PEM text contains no certificate.
    #[error("the chain is empty")]
    EmptyChain,
    /// The key has an unsupported type, or does not belong to the certificate.
    #[error(transparent)]
    Key(#[from] rustls::Error),
}

/// Checks that a gateway can use the certificate for `host`.
///
/// # Errors
///
/// Fails if the certificate or its key cannot be loaded, or if the certificate is for other hosts.
pub fn check_certificate(host: &str, certificate: &TlsCertificate) -> Result<(), CertificateError> {
    let certified =
        certified_key(certificate, &crypto_provider()).map_err(CertificateError::Unreadable)?;
    let name = ServerName::try_from(host.replace('*', "any"))?;
    let parsed = ParsedCertificate::try_from(certified.end_entity_cert()?)?;
    Ok(verify_server_name(&parsed, &name)?)
}

fn certified_key(
    certificate: &TlsCertificate,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, KeyPairError> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain.as_bytes());
    let chain = chain.collect::<Result<Vec<_>, _>>()?;
    if chain.is_empty() {
        return Err(KeyPairError::EmptyChain);
    }

    let key = PrivateKeyDer::from_pem_slice(certificate.key.reveal().as_bytes())?;
    Ok(CertifiedKey::from_der(chain, key, provider)?)
}

fn self_signed(host: &str) -> Option<Arc<CertifiedKey>> {
    let make = || -> Result<CertifiedKey, Box<dyn std::error::Error>> {
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([host.to_owned()])?.self_signed(&key)?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let chain = vec![certificate.der().clone()];
        Ok(CertifiedKey::from_der(chain, key.into(), &crypto_provider())?)
    };
    let certified = make()
        .inspect_err(|error| tracing::warn!(%error, "cannot create a self-signed certificate"));
    certified.ok().map(Arc::new)
}

/// Creates an acceptor for TLS 1.2 and 1.3 that takes its certificates from `store`.
pub(crate) fn acceptor(store: Arc<CertificateTable>) -> Result<TlsAcceptor, rustls::Error> {
    let provider = crypto_provider();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(store);
    config.alpn_protocols = APPLICATION_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
    Ok(Arc::new(config).into())
}

/// Performs the TLS handshake. Returns `None` if it fails or times out.
pub(crate) async fn accept(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
) -> Option<TlsStream<TcpStream>> {
    match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => Some(stream),
        Ok(Err(error)) => {
            tracing::debug!(%error, "a TLS handshake failed");
            None
        }
        Err(_) => None,
    }
}

pub(crate) fn is_http2(stream: &TlsStream<TcpStream>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(HTTP2)
}

#[cfg(test)]
mod tests {
    use raptor_model::gateway::ContainerNetwork;
    use serde_json::json;

    use super::*;

    #[test]
    fn port_80_in_a_network_of_containers_is_not_that_of_the_machine() {
        let hosts = [("shop.test".to_owned(), HTTPS_PORT)].into();
        let parts = vec![("a".to_owned(), GatewayTls { hosts, ..GatewayTls::default() })];
        let web = WebPorts::of(&parts);
        let mut merged = MergedTable::default();
        let [(http, _), _] = web.sockets();
        let network = ContainerNetwork::new("br-0", "172.18.0.0/16");
        let inner = SocketKey { address: [172, 18, 128, 1].into(), network, ..http.clone() };
        merged.sockets.insert(inner, MergedSocket::new(Protocol::Tcp));
        web.add_missing_sockets(&parts, &mut merged);
        assert!(merged.sockets.contains_key(&http));
    }

    #[test]
    fn port_80_of_ports_stays_where_it_is() {
        let placed = |is_exact_port: bool| {
            let route = json!({"service": "web", "options": {"is_exact_port": is_exact_port}});
            let listener = json!({
                "name": "web", "address": "::", "port": 80, "protocol": "http", "routes": [route],
            });
            let part = serde_json::from_value(json!({"cluster": "x", "listeners": [listener]}));
            WebPorts { http: 8080, https: 8443 }.remap_part(&part.unwrap()).listeners[0].port
        };
        assert_eq!([placed(true), placed(false)], [Some(80), Some(8080)]);
    }

    #[test]
    fn self_signed_certificate_names_no_other_host() {
        let store = CertificateTable::default();
        let hosts = [("shop.org".to_owned(), 443), ("hidden.org".to_owned(), 443)].into();
        store.replace(&vec![("a".to_owned(), GatewayTls { hosts, ..GatewayTls::default() })]);
        for (name, expected) in
            [(None, false), (Some("other.org"), false), (Some("shop.org"), true)]
        {
            let certified = store.current().choose(name).unwrap();
            let text = String::from_utf8_lossy(&certified.cert[0]);
            assert_eq!((text.contains("shop.org"), text.contains("hidden")), (expected, false));
        }
    }
}
