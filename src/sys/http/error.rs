//! The reasons why a request gets no response.

use std::error::Error as StdError;
use std::time::Duration;
use std::{io, iter};

use raptor_model::root_cause::innermost_message;
use rustls::CertificateError;

use super::proxy::Proxy;
use super::{RetryReason, trust};

/// Why a request got no complete response. A message ends with the next step if there is one. It
/// names at most a host, because a URL may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The client or the request could not be built.
    #[error("{0}")]
    Invalid(String),
    /// A proxy variable has an unusable value.
    #[error(
        "{variable} is not the URL of a proxy; set it to http://HOST:PORT, and percent-encode \
         special characters in a password"
    )]
    ProxyVariable {
        /// The name of the variable.
        variable: &'static str,
    },
    /// The proxy is unreachable, or does not forward the request.
    #[error(
        "cannot connect through the proxy {proxy}: {cause}; check the address and the login in \
         {variable}, or add {host} to no_proxy"
    )]
    Proxy {
        /// The proxy's host and port.
        proxy: String,
        /// The variable that names the proxy.
        variable: &'static str,
        /// The host that the request was for.
        host: String,
        /// What went wrong.
        cause: String,
    },
    /// No trusted authority has issued the server's certificate.
    #[error(
        "the certificate of {host} is not from a trusted authority; if it is from your own, add \
         that authority to the system's trust store, or name its file in SSL_CERT_FILE"
    )]
    Untrusted {
        /// The host that the request was for.
        host: String,
    },
    /// The TLS handshake failed for another reason. The value is the cause with the next step.
    #[error("{0}")]
    Tls(String),
    /// The server is unreachable. The value is the cause.
    #[error("{0}")]
    Connect(String),
    /// No data was sent or received for this long.
    #[error("timed out after {} s without any data", .0.as_secs_f64())]
    Silence(Duration),
    /// The connection broke, or the response is malformed. The value is the cause.
    #[error("{0}")]
    Transfer(String),
    /// The response's body exceeds this limit, in bytes.
    #[error("the response is longer than {0} bytes")]
    TooLarge(u64),
}

impl Error {
    /// Returns whether the request is certain not to have reached the server.
    pub fn is_unsent(&self) -> bool {
        !matches!(self, Self::Silence(_) | Self::Transfer(_) | Self::TooLarge(_))
    }

    /// Returns what this error means for another attempt.
    pub fn retry_reason(&self) -> RetryReason {
        match self {
            Self::Connect(_) | Self::Proxy { .. } => RetryReason::NoEffect { wait: None },
            Self::Silence(_) | Self::Transfer(_) => RetryReason::Unknown { wait: None },
            Self::Invalid(_)
            | Self::ProxyVariable { .. }
            | Self::Untrusted { .. }
            | Self::Tls(_)
            | Self::TooLarge(_) => RetryReason::Rejected,
        }
    }

    pub(super) fn invalid(error: &dyn StdError) -> Self {
        Self::Invalid(innermost_message(error))
    }

    pub(super) fn proxy(proxy: &Proxy, host: &str, cause: String) -> Self {
        Self::Proxy {
            proxy: proxy.address(),
            variable: proxy.variable,
            host: host.to_owned(),
            cause,
        }
    }

    /// Classifies the failure of a request for `host`.
    pub(super) fn of_request(error: reqwest::Error, host: &str, proxy: Option<&Proxy>) -> Self {
        let error = error.without_url();
        if error.is_builder() || error.is_redirect() {
            return Self::invalid(&error);
        }
        let cause = innermost_message(&error);
        if !error.is_connect() {
            return Self::Transfer(cause);
        }

        if let Some(tls) = causes(&error).find_map(|cause| cause.downcast_ref::<rustls::Error>()) {
            return Self::of_handshake(tls, host);
        }
        let cause = if error.is_timeout() { "connecting timed out".to_owned() } else { cause };
        match proxy {
            Some(proxy) => Self::proxy(proxy, host, cause),
            None => Self::Connect(cause),
        }
    }

    fn of_handshake(error: &rustls::Error, host: &str) -> Self {
        use CertificateError::{ExpiredContext, NotValidYetContext};

        let next_step = match error {
            _ if trust::is_untrusted(error) => return Self::Untrusted { host: host.to_owned() },
            rustls::Error::General(message) => return Self::Tls(message.clone()),
            rustls::Error::InvalidCertificate(
                ExpiredContext { .. } | NotValidYetContext { .. },
            ) => "check this machine's clock, or renew the certificate",
            rustls::Error::InvalidCertificate(_) => {
                "use a name that the certificate lists, or replace the certificate"
            }
            _ => "check that the server speaks TLS 1.2 or 1.3 on this port",
        };
        Self::Tls(format!("the TLS handshake with {host} failed: {error}; {next_step}"))
    }
}

/// Returns `error` and its causes. `io::Error::source` would skip the error that it wraps.
fn causes<'e>(
    error: &'e (dyn StdError + 'static),
) -> impl Iterator<Item = &'e (dyn StdError + 'static)> {
    iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn StdError + 'static)),
        None => error.source(),
    })
}
