//! Settings for certificates.

use raptor_model::gateway::{HTTP_PORT, HTTPS_PORT};
use serde::{Deserialize, Serialize};

/// The directory of Let's Encrypt.
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// Certificates of services that are published as `https`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct CertificatesConfig {
    /// Who issues them.
    pub issuer: CertificateIssuer,
    /// URL of the ACME server's directory.
    pub directory: String,
    /// Root certificate of a private ACME server, as PEM; empty for public ones.
    pub directory_root: String,
    /// E-mail address that the ACME server may write to; may be empty.
    pub contact: String,
    /// Port on which machines listen for HTTP requests to port 80, if a router forwards that to another port.
    pub http_port: u16,
    /// The same for port 443.
    pub https_port: u16,
}

impl Default for CertificatesConfig {
    fn default() -> Self {
        Self {
            issuer: CertificateIssuer::Acme,
            directory: LETS_ENCRYPT.to_owned(),
            directory_root: String::new(),
            contact: String::new(),
            http_port: HTTP_PORT,
            https_port: HTTPS_PORT,
        }
    }
}

/// Who issues certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum CertificateIssuer {
    /// An ACME server such as Let's Encrypt. Names such as `shop.local` get theirs from the cluster.
    Acme,
    /// The cluster's own authority. Visitors must trust what `raptor service certificates --root` prints.
    Internal,
}
