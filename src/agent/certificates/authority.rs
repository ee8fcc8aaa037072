//! The cluster's own certificate authority. Its key is a cluster secret, so any full member can issue.

use std::time::Duration;

use raptor_model::{Name, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use zeroize::Zeroizing;

use crate::certificates::IssuedCertificate;

const DAY: Duration = Duration::from_secs(24 * 3600);

const ROOT_LIFE: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
const LIFE: Duration = Duration::from_secs(90 * 24 * 3600);

pub(super) fn create(cluster: &Name, now: Timestamp) -> Result<IssuedCertificate, rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut root = root(cluster);
    set_validity(&mut root, now, ROOT_LIFE);
    let chain = root.self_signed(&key)?.pem();
    Ok(IssuedCertificate { chain, key: Zeroizing::new(key.serialize_pem()) })
}

pub(super) fn issue(
    authority: &str,
    cluster: &Name,
    host: &str,
    now: Timestamp,
) -> Result<IssuedCertificate, rcgen::Error> {
    let issuer = Issuer::new(root(cluster), KeyPair::from_pem(authority)?);
    let key = KeyPair::generate()?;
    let mut certificate = CertificateParams::new(vec![host.to_owned()])?;
    certificate.distinguished_name = DistinguishedName::new();
    certificate.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    certificate.use_authority_key_identifier_extension = true;
    set_validity(&mut certificate, now, LIFE);
    let chain = certificate.signed_by(&key, &issuer)?.pem();
    Ok(IssuedCertificate { chain, key: Zeroizing::new(key.serialize_pem()) })
}

fn set_validity(certificate: &mut CertificateParams, now: Timestamp, life: Duration) {
    let epoch = date_time_ymd(1970, 1, 1);
    let now = Duration::from_millis(now.as_millis());
    // The clocks of visitors differ.
    certificate.not_before = epoch + now.saturating_sub(DAY);
    certificate.not_after = epoch + now + life;
}

/// What each certificate says about its issuer must be the same as in the root.
fn root(cluster: &Name) -> CertificateParams {
    let mut root = CertificateParams::default();
    root.distinguished_name = DistinguishedName::new();
    root.distinguished_name.push(DnType::CommonName, format!("raptor cluster {cluster}"));
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    root.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    root
}

#[cfg(test)]
mod tests {
    use raptor_sys::clock::wall_clock;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

    use super::*;

    #[test]
    fn visitors_who_trust_the_root_accept_its_certificates_for_the_right_host() {
        let (cluster, now) = ("home".parse().unwrap(), wall_clock());
        let authority = create(&cluster, now).unwrap();
        let issued = issue(&authority.key, &cluster, "shop.local", now).unwrap();
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(der(&authority.chain)).unwrap();
        let provider = std::sync::Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider);
        let verifier = verifier.build().unwrap();
        let accepts = |host: &'static str| {
            let host = ServerName::try_from(host).unwrap();
            let time = UnixTime::now();
            verifier.verify_server_cert(&der(&issued.chain), &[], &host, &[], time).is_ok()
        };
        assert!(accepts("shop.local") && !accepts("other.local"));
    }
}
