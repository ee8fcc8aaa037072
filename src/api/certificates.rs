//! Certificates, as the agent's API shows them.

use raptor_model::Timestamp;
use serde::{Deserialize, Serialize};

/// `GET /v1/certificates`: the certificate of a host that is published as `https`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The host.
    pub host: String,
    /// Who issued the certificate, or who was asked for it.
    pub issuer: String,
    /// When it ends; none if there is no certificate.
    pub expires_at: Option<Timestamp>,
    /// When the next one is ordered.
    pub renews_at: Option<Timestamp>,
    /// Why there is no new one.
    pub error: Option<String>,
}

impl CertificateStatus {
    /// What visitors notice, or will notice; none if all is well.
    pub fn problem(&self) -> Option<String> {
        let Self { host, expires_at, error, .. } = self;
        match (expires_at, error) {
            (None, None) => Some(format!("{host}: self-signed until its certificate is issued")),
            (None, Some(why)) => Some(format!("{host} has only a self-signed certificate: {why}")),
            (Some(_), None) => None,
            (Some(end), Some(why)) => {
                Some(format!("the certificate of {host} ends at {end} and is not renewed: {why}"))
            }
        }
    }
}
