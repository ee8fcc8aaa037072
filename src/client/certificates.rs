//! Reads the cluster's root certificate, and renews the certificates of services.

use raptor_api::{ApiClient, CertificateStatus, WriteRequest};
use raptor_model::secret::ROOT_CA_SECRET;
use raptor_planner::fields;
use raptor_sys::clock::wall_clock;

use crate::error::CommandError;

/// Returns the root certificate of the cluster's own authority, as PEM.
///
/// # Errors
///
/// Fails if the cluster has no authority of its own.
pub async fn root_certificate_pem(client: &ApiClient) -> Result<String, CommandError> {
    let record = client.field(&fields::secret(ROOT_CA_SECRET)).await?;
    let root = record.as_ref().and_then(|record| record.current()?.1.public.as_deref());
    let root = root.ok_or_else(|| {
        let error = CommandError::user("the cluster has no certificate authority of its own");
        error.with_hint(
            "the first service with `x-ports: [HOST:PORT/https]` creates it, if certificates.issuer is \
             internal",
        )
    })?;
    Ok(root.to_owned())
}

/// Returns the write that makes the members order a new certificate for `host`.
///
/// # Errors
///
/// Fails if `host` is not among `certificates`, or if the user has supplied its certificate.
pub fn renewal_write(
    certificates: &[CertificateStatus],
    host: &str,
) -> Result<WriteRequest, CommandError> {
    if !certificates.iter().any(|certificate| certificate.host == host) {
        let hosts: Vec<&str> = certificates.iter().map(|known| known.host.as_str()).collect();
        let hint = match hosts.as_slice() {
            [] => "no service has `x-ports: [HOST:PORT/https]`".to_owned(),
            hosts => format!("published hosts: {}", hosts.join(", ")),
        };
        let error = CommandError::user(format!("no service is published as https://{host}"));
        return Err(error.with_hint(hint));
    }
    if certificates
        .iter()
        .any(|known| known.host == host && known.issuer == CertificateStatus::USER_SUPPLIED_ISSUER)
    {
        let error = CommandError::user(format!(
            "you supplied the certificate of {host}, so raptor cannot renew it"
        ));
        return Err(error.with_hint("store a new certificate in its secret, and deploy again"));
    }
    let record = fields::certificate(host);
    let changes = vec![record.replace_before().set(&wall_clock()), record.failures().set(&0)];
    Ok(WriteRequest { note: format!("renew the certificate of {host}"), changes })
}
