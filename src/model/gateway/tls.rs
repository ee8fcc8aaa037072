//! What the gateway needs to speak `https`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

/// The usual ports of HTTP and of HTTP over TLS.
pub const HTTP_PORT: u16 = 80;
/// See [`HTTP_PORT`].
pub const HTTPS_PORT: u16 = 443;

/// Where ACME looks for the answer to its challenge (RFC 8555, 8.3).
pub const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// What one member knows about TLS. The gateway keeps the keys in memory only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayTls {
    /// The port of each host that is published as `https`, as its visitors see it. Their requests to
    /// `http` are redirected there.
    pub hosts: BTreeMap<String, u16>,
    /// The certificates by host.
    pub certificates: BTreeMap<String, TlsCertificate>,
    /// The thumbprint of the ACME account's key. With it, every gateway can answer every challenge for this
    /// account.
    pub acme_thumbprint: Option<String>,
    /// Where the gateway listens for what visitors send to port 80.
    pub http_port: u16,
    /// The same for port 443.
    pub https_port: u16,
}

impl Default for GatewayTls {
    fn default() -> Self {
        Self {
            hosts: BTreeMap::new(),
            certificates: BTreeMap::new(),
            acme_thumbprint: None,
            http_port: HTTP_PORT,
            https_port: HTTPS_PORT,
        }
    }
}

/// A certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsCertificate {
    /// The certificate and those between it and its root, as PEM.
    pub chain: String,
    /// The private key.
    pub key: PrivateKeyPem,
}

/// A private key as PEM. Its text is in no log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrivateKeyPem(String);

impl PrivateKeyPem {
    /// Takes the text.
    pub fn new(pem: String) -> Self {
        Self(pem)
    }

    /// The text.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for PrivateKeyPem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(private key)")
    }
}

impl Drop for PrivateKeyPem {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}
