//! The TLS and URL handling that all HTTP clients of raptor share.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Url};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the cryptography for TLS connections. It has no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "the alternative, aws-lc-rs, would be a second C library beside ring"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns a builder for an HTTP client. With `bypass_proxy`, the client ignores the proxy settings
/// of the environment.
///
/// The client follows no redirects, because a redirect could send credentials elsewhere. It trusts
/// Mozilla's root certificates, which are built into the binary because a new machine may have
/// none.
///
/// # Errors
///
/// Fails if rustls rejects the TLS configuration.
pub fn client_builder(bypass_proxy: bool) -> Result<ClientBuilder, rustls::Error> {
    let builder = client_builder_with_roots("")?;
    Ok(if bypass_proxy { builder.no_proxy() } else { builder })
}

/// Returns a builder like [`client_builder`] that also trusts the root certificates in the PEM text
/// `root`, which may be empty.
///
/// # Errors
///
/// Fails if `root` contains a certificate that rustls rejects.
pub fn client_builder_with_roots(root: &str) -> Result<ClientBuilder, rustls::Error> {
    let mut roots = rustls::RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
    for root in CertificateDer::pem_slice_iter(root.as_bytes()).flatten() {
        roots.add(root)?;
    }
    let tls = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Client::builder()
        .tls_backend_preconfigured(tls)
        .user_agent(concat!("raptor/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .redirect(Policy::none()))
}

/// Why a string is not a URL that [`client_builder`] can call. The message never repeats the
/// string, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    /// The URL is malformed. The value is the parser's message.
    #[error("{0}")]
    Syntax(String),
    /// The scheme is neither `http` nor `https`.
    #[error("it does not begin with https:// or http://")]
    Scheme,
}

/// Parses an HTTP or HTTPS URL.
///
/// # Errors
///
/// Fails if `text` has another scheme, or is not a URL.
pub fn parse_url(text: &str) -> Result<Url, UrlError> {
    let scheme = text.trim().split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    if !matches!(scheme.as_deref(), Some("http" | "https")) {
        return Err(UrlError::Scheme);
    }
    Url::parse(text).map_err(|error| UrlError::Syntax(error.to_string()))
}

/// Returns whether the host of `url` is `localhost` or a loopback address.
pub fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns whether the `Host` header of a request names the loopback interface. A server on that
/// interface must reject other names, because a web page could reach it through DNS rebinding. A
/// tunnel may change the port, so any port counts.
pub fn is_loopback_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    ["127.0.0.1", "localhost", "[::1]"].iter().any(|known| known.eq_ignore_ascii_case(name))
}

/// Returns the host of `url`, followed by `:PORT` unless the port is the scheme's default, as in a
/// `Host` header.
pub fn host_of(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// Returns the real wall-clock time in seconds since 1970, even in a simulation.
pub fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
