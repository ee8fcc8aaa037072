//! The cluster's own certificate authority. Its key is a cluster secret, so any full member can
//! issue certificates.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use raptor_model::time::DAY;
use raptor_model::{Name, Timestamp};
use raptor_planner::certificates::PRIVATE_DOMAINS;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, date_time_ymd,
};
use zeroize::Zeroizing;

use crate::ingress::certificates::IssuedCertificate;

const ROOT_LIFETIME: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// The prefix of the lines after the key in the authority's secret. Each line names one permitted
/// domain or address.
const PERMITTED_PREFIX: &str = "permitted: ";

/// Returns the name constraints that a root certificate needs to cover `hosts`.
/// All private domains are always included, so that most new hosts do not need a new root.
fn subtrees<'h>(hosts: impl IntoIterator<Item = &'h str>) -> BTreeSet<&'h str> {
    let hosts = hosts.into_iter().map(|host| host.trim_start_matches("*."));
    let is_private = |host: &&str| PRIVATE_DOMAINS.iter().any(|domain| is_within(host, domain));
    hosts.filter(|host| !is_private(host)).chain(PRIVATE_DOMAINS).collect()
}

fn is_within(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn permitted(authority: &str) -> impl Iterator<Item = &str> {
    authority.lines().filter_map(|line| line.strip_prefix(PERMITTED_PREFIX))
}

/// Returns whether the authority with the secret `authority` may issue a certificate for `host`.
/// An authority from an earlier version of raptor has no name constraints, and covers every host.
pub(super) fn may_issue_for(authority: &str, host: &str) -> bool {
    permitted(authority).next().is_none() || permitted(authority).any(|name| is_within(host, name))
}

/// Creates a root certificate that is constrained to `hosts` and private domains (RFC 5280, section
/// 4.2.1.10), so that its key cannot be used to impersonate other sites.
///
/// `earlier` is the secret of the previous root. Its key and names are kept, so clients that trust
/// the previous root need the new root only for the new hosts.
pub(super) fn create<'h>(
    cluster: &Name,
    earlier: Option<&'h str>,
    hosts: impl IntoIterator<Item = &'h str>,
    now: Timestamp,
) -> Result<IssuedCertificate, rcgen::Error> {
    let key = earlier.map_or_else(KeyPair::generate, KeyPair::from_pem)?;
    let names = subtrees(hosts.into_iter().chain(earlier.into_iter().flat_map(permitted)));
    let subtree = |name: &str| match name.parse::<IpAddr>() {
        Ok(address) => GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(
            address,
            if address.is_ipv4() { 32 } else { 128 },
        )),
        Err(_) => GeneralSubtree::DnsName(name.to_owned()),
    };

    // Always permit one IP address, because a type of name without any subtree would be
    // unconstrained.
    let permitted_subtrees = names.iter().copied().chain(["127.0.0.1"]).map(subtree).collect();
    let mut root = root(cluster);
    root.name_constraints =
        Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    set_validity(&mut root, now, ROOT_LIFETIME);

    let chain = root.self_signed(&key)?.pem();
    let mut secret = Zeroizing::new(key.serialize_pem());
    secret.extend(names.into_iter().flat_map(|name| [PERMITTED_PREFIX, name, "\n"]));
    Ok(IssuedCertificate { chain, key: secret })
}

/// Issues a server certificate for `host`, signed with the key in the secret `authority`.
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
    set_validity(&mut certificate, now, CERTIFICATE_LIFETIME);
    let chain = certificate.signed_by(&key, &issuer)?.pem();
    Ok(IssuedCertificate { chain, key: Zeroizing::new(key.serialize_pem()) })
}

fn set_validity(certificate: &mut CertificateParams, now: Timestamp, lifetime: Duration) {
    let epoch = date_time_ymd(1970, 1, 1);
    let now = Duration::from_millis(now.as_millis());
    // Backdate the certificate, because the clocks of clients may be behind.
    certificate.not_before = epoch + now.saturating_sub(DAY);
    certificate.not_after = epoch + now + lifetime;
}

/// Returns the parameters of the root certificate. Issuing uses them too, because the issuer of
/// each certificate must match the root.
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
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

    use super::*;

    fn accepts(root: &IssuedCertificate, issued: &IssuedCertificate, host: &'static str) -> bool {
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(der(&root.chain)).unwrap();
        let provider = raptor_sys::http::crypto_provider();
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
        let host = ServerName::try_from(host).unwrap();
        verifier.verify_server_cert(&der(&issued.chain), &[], &host, &[], UnixTime::now()).is_ok()
    }

    #[test]
    fn visitors_who_trust_the_root_accept_its_certificates_only_for_the_clusters_names() {
        let cluster = "home".parse().unwrap();
        let now = wall_clock();
        let root = create(&cluster, None, ["*.apps.example.org", "nas"], now).unwrap();
        let issued =
            |root: &IssuedCertificate, host| issue(&root.key, &cluster, host, now).unwrap();
        assert!(!accepts(&root, &issued(&root, "shop.local"), "other.local"));
        for (host, is_own) in [
            ("shop.local", true),
            ("nas", true),
            ("a.apps.example.org", true),
            ("example.org", false),
            ("myapps.example.org", false),
            ("192.0.2.1", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(may_issue_for(&root.key, host), is_own, "{host}");
            assert_eq!(accepts(&root, &issued(&root, host), host), is_own, "{host}");
        }
        let wider = create(&cluster, Some(&root.key), ["example.net"], now).unwrap();
        for (trusted, host) in [(&root, "nas"), (&wider, "nas"), (&wider, "example.net")] {
            assert!(accepts(trusted, &issued(&wider, host), host), "{host}");
        }
    }
}
