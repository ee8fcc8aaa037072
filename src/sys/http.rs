//! The HTTP client for everything outside the cluster, and the TLS and URL handling that raptor
//! shares.
//!
//! [`Client`] behaves like curl on the same machine. It uses the system's trust store and the proxy
//! variables, gives up on silence and not on duration, and repeats what is safe to repeat:
//!
//! ```text
//! let client = Client::new(Options::default())?;
//! let response = client.send(|| client.request(Method::GET, url.clone())).await?;
//! ```

mod client;
mod environment;
mod error;
mod proxy;
mod retry;
mod silence;
#[cfg(test)]
mod tests;
mod trust;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Url};
use rustls::crypto::CryptoProvider;

pub use self::client::{Client, Incoming, Options, Response};
pub use self::environment::Environment;
pub use self::error::Error;
pub use self::retry::{Failure, RetryPolicy, RetryReason};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the cryptography for TLS connections. It has no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "the alternative, aws-lc-rs, would be a second C library beside ring"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns a builder for a client that never uses a proxy, and follows no redirects. It is for
/// probes, which must reach exactly the address that they name. Use [`Client`] for anything else.
///
/// # Errors
///
/// Fails if rustls rejects the TLS configuration.
pub fn direct_client_builder() -> Result<ClientBuilder, rustls::Error> {
    Ok(builder(&Environment::default(), "")?.no_proxy())
}

fn builder(environment: &Environment, extra_roots: &str) -> Result<ClientBuilder, rustls::Error> {
    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(trust::tls_config(environment, extra_roots)?)
        .user_agent(concat!("raptor/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .redirect(Policy::none()))
}

/// Why a string is not a URL that [`Client`] can call. The message never repeats the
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
