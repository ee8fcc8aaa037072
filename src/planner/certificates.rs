//! Decides when to order a TLS certificate, and diagnoses a hostname whose DNS record does not lead
//! to the cluster.
//!
//! The diagnosis comes before an order, because an ACME server would hit the same problem and count
//! it as a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use raptor_model::exposure::is_public;
use raptor_model::{CertificateRecord, Name, Timestamp};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use x509_cert::Certificate;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::AuthorityKeyIdentifier;

/// The name of the issuer that stands for the cluster's own certificate authority.
pub const INTERNAL_ISSUER: &str = "internal";

/// The retry delays after the first failed orders. Let's Encrypt accepts five failures an hour for
/// each hostname.
const RETRY_DELAYS: [Duration; 6] = [
    Duration::from_secs(2 * 60),
    Duration::from_secs(10 * 60),
    Duration::from_secs(30 * 60),
    Duration::from_secs(2 * 3600),
    Duration::from_secs(6 * 3600),
    Duration::from_secs(12 * 3600),
];

/// The retry delay once all of [`RETRY_DELAYS`] have been used.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// The minimum age at which a certificate is replaced because an evicted member knows its key.
/// Let's Encrypt issues at most five duplicate certificates a week.
const EXPOSED_KEY_AGE_MIN: Duration = Duration::from_secs(48 * 3600);

/// The minimum age at which a certificate is replaced at its issuer's suggestion. An issuer that
/// always suggests the past would otherwise cause an endless series of orders.
const SUGGESTED_AGE_MIN: Duration = Duration::from_secs(3600);

/// The renewal time varies by up to the certificate's lifetime divided by this number.
const JITTER_DIVISOR: u32 = 30;

/// Top-level domains that no public authority certifies.
pub const PRIVATE_DOMAINS: [&str; 8] =
    ["home.arpa", "internal", "invalid", "lan", "local", "localhost", "raptor", "test"];

/// A certificate that the cluster currently has for a hostname.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldCertificate {
    /// The period in which clients accept the certificate.
    pub validity: Validity,
    /// When the certificate was stored in the cluster.
    pub set_at: Timestamp,
    /// Whether a former member knows the certificate's private key.
    pub is_exposed: bool,
}

/// Returns when the next certificate for `host` must be ordered from `issuer`. A time in the past
/// means now.
pub fn next_order_at(
    host: &str,
    held: Option<&HeldCertificate>,
    record: &CertificateRecord,
    issuer: &str,
) -> Timestamp {
    let needed = held.map_or(Timestamp::default(), |held| {
        let is_unwanted = record.replace_before.is_some_and(|time| held.set_at < time);
        let renewal = renewal_at(host, held, record);
        if record.issuer != issuer || is_unwanted {
            Timestamp::default()
        } else if held.is_exposed {
            renewal.min(held.set_at.after(EXPOSED_KEY_AGE_MIN))
        } else {
            renewal
        }
    });

    match record.tried_at {
        // Failures count only against the issuer at which they happened.
        Some(tried_at) if record.failures > 0 && record.asked == issuer => {
            needed.max(tried_at.after(retry_delay(record.failures)))
        }
        _ => needed,
    }
}

/// Returns when to renew a certificate: after two thirds of its lifetime, plus a jitter that
/// differs between hostnames, or earlier if its issuer has suggested that.
pub fn renewal_at(host: &str, held: &HeldCertificate, record: &CertificateRecord) -> Timestamp {
    let validity = held.validity;
    let lifetime = validity.until.since(validity.from);
    let jitter = share_of(lifetime / JITTER_DIVISOR, host, validity.from);
    let by_age = validity.from.after(lifetime / 3 * 2 + jitter);

    let earliest = held.set_at.after(SUGGESTED_AGE_MIN);
    record.suggested_renewal.map_or(by_age, |suggested| by_age.min(suggested.max(earliest)))
}

/// Chooses a time in the renewal window that an issuer has suggested for the certificate of `host`
/// (RFC 9773, section 4.2). The same window always gives the same time.
pub fn time_in_window(host: &str, start: Timestamp, end: Timestamp) -> Timestamp {
    start.after(share_of(end.since(start), host, start))
}

/// Returns a part of `span` that looks random, but depends only on `host` and `seed`.
fn share_of(span: Duration, host: &str, seed: Timestamp) -> Duration {
    let digest = Sha256::digest([host.as_bytes(), &seed.as_millis().to_le_bytes()].concat());
    let share = u32::from(u16::from_le_bytes([digest[0], digest[1]]));
    span.saturating_mul(share) / u32::from(u16::MAX)
}

/// Returns how long to wait after `failures` consecutive failed orders.
fn retry_delay(failures: u32) -> Duration {
    let index = usize::try_from(failures).unwrap_or(usize::MAX).saturating_sub(1);
    RETRY_DELAYS.get(index).copied().unwrap_or(RETRY_DELAY_MAX)
}

/// Returns whether `host` is a private name, such as `nas` or `shop.local`, which only the
/// cluster's own authority can certify.
pub fn is_private_host(host: &str) -> bool {
    let ends_with = |domain: &&str| {
        host.strip_suffix(*domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    !host.contains('.') || PRIVATE_DOMAINS.iter().any(ends_with)
}

/// Returns why an ACME server can never validate `host` with the HTTP-01 challenge, or `None` if it
/// can.
pub fn acme_unsupported_reason(host: &str) -> Option<String> {
    if !host.contains('*') {
        return None;
    }

    let reason = "a wildcard certificate needs a DNS challenge, which raptor does not support: publish each host \
         name separately, or set certificates.issuer to internal";
    Some(reason.to_owned())
}

/// The maximum number of addresses that a message suggests for a DNS record.
const SUGGESTED_ADDRESSES_MAX: usize = 3;

/// The result of an HTTP request to port 80 of one of a hostname's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HttpProbeResult {
    /// A gateway of this cluster responded.
    Gateway,
    /// Some other server responded.
    OtherServer,
    /// There was no response. Contains the error message.
    NoResponse(String),
}

/// The IP addresses of the cluster's members.
#[derive(Debug, Clone, Default)]
pub struct MemberAddresses {
    /// The name of the member that has each address.
    pub all: BTreeMap<IpAddr, Name>,
    /// The addresses of the member that runs the check. Its router may not let it reach its own
    /// public address.
    pub own: BTreeSet<IpAddr>,
}

impl MemberAddresses {
    /// Describes the addresses that a DNS record should point to, for an error message.
    fn suggested_addresses(&self) -> String {
        let public = self.all.iter().filter(|(address, _)| is_public(**address));
        let public: Vec<String> = public
            .take(SUGGESTED_ADDRESSES_MAX)
            .map(|(address, name)| format!("{address} ({name})"))
            .collect();
        if public.is_empty() {
            "the public address of a member, or of a router that forwards ports 80 and 443 to a member"
                .to_owned()
        } else {
            public.join(" or ")
        }
    }
}

/// Returns what is wrong with the DNS record of `host` and how to fix it, or `None` if an ACME
/// server would reach the cluster.
pub fn reachability_problem(
    host: &str,
    responses: &BTreeMap<IpAddr, HttpProbeResult>,
    members: &MemberAddresses,
) -> Option<String> {
    if responses.is_empty() {
        let suggested_addresses = members.suggested_addresses();
        return Some(format!(
            "{host} has no DNS record: add a record that points to {suggested_addresses}"
        ));
    }

    responses.iter().find_map(|(address, response)| {
        let reason = match (response, members.all.get(address)) {
            (HttpProbeResult::Gateway, _) => return None,
            _ if members.own.contains(address) => return None,
            (HttpProbeResult::NoResponse(reason), Some(member)) => {
                return Some(format!(
                    "{host} points to {member} ({address}), whose port 80 is unreachable ({reason}): open \
                     ports 80 and 443 in its firewall, or forward them in its router"
                ));
            }
            (HttpProbeResult::NoResponse(reason), None) => format!("whose port 80 is unreachable ({reason})"),
            (HttpProbeResult::OtherServer, _) => "where another server responds on port 80".to_owned(),
        };
        let suggested_addresses = members.suggested_addresses();
        Some(format!("{host} points to {address}, {reason}: change its DNS record to {suggested_addresses}"))
    })
}

/// The period in which an X.509 certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The start of the period (`notBefore`).
    pub from: Timestamp,
    /// The end of the period (`notAfter`).
    pub until: Timestamp,
}

impl Validity {
    /// Reads the validity of the first certificate in a PEM chain. Returns `None` if it cannot be
    /// parsed.
    pub fn of_pem(chain: &str) -> Option<Self> {
        Self::of_der(&CertificateDer::from_pem_slice(chain.as_bytes()).ok()?)
    }

    fn of_der(der: &[u8]) -> Option<Self> {
        let certificate = Certificate::from_der(der).ok()?;
        let validity = certificate.tbs_certificate().validity();
        Some(Self {
            from: Timestamp::default().after(validity.not_before.to_unix_duration()),
            until: Timestamp::default().after(validity.not_after.to_unix_duration()),
        })
    }
}

/// Returns the name by which an ACME server knows the first certificate in a PEM chain (RFC 9773,
/// section 4.1). Returns `None` if the certificate does not name its issuer's key.
pub fn acme_certificate_id(chain: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let certificate = Certificate::from_der(&der).ok()?;
    let fields = certificate.tbs_certificate();
    let (_, authority) = fields.get_extension::<AuthorityKeyIdentifier>().ok()??;

    // The id has the serial number as it is encoded, which may include a leading zero.
    let serial = fields.serial_number().to_der().ok()?;
    let serial = BASE64URL_NOPAD.encode(AnyRef::from_der(&serial).ok()?.value());
    Some(format!("{}.{serial}", BASE64URL_NOPAD.encode(authority.key_identifier?.as_bytes())))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raptor_model::time::DAY;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    const START: Timestamp = Timestamp::from_millis(1_000_000_000_000);

    fn held(days: u32) -> HeldCertificate {
        let validity = Validity { from: START, until: START.after(DAY * days) };
        HeldCertificate { validity, set_at: START, is_exposed: false }
    }

    fn record(failures: u32) -> CertificateRecord {
        let issuer = "acme".to_owned();
        let tried_at = Some(START);
        CertificateRecord {
            issuer: issuer.clone(),
            asked: issuer,
            tried_at,
            failures,
            ..Default::default()
        }
    }

    #[test]
    fn certificate_is_renewed_at_two_thirds_of_its_life_and_hosts_take_turns() {
        let mut times = std::collections::BTreeSet::new();
        for days in [6, 90] {
            for number in 0..20 {
                let due =
                    next_order_at(&format!("a{number}.org"), Some(&held(days)), &record(0), "acme");
                let age = due.since(START);
                assert!(age >= DAY * days / 3 * 2 && age <= DAY * days / 10 * 7, "{age:?}");
                times.insert(due);
            }
        }
        assert!(times.len() > 35, "{times:?}");
    }

    #[test]
    fn missing_unwanted_and_foreign_certificates_are_due_at_once() {
        let now = Timestamp::default();
        assert_eq!(next_order_at("a.org", None, &CertificateRecord::default(), "acme"), now);
        assert_eq!(next_order_at("a.org", Some(&held(90)), &record(0), "other"), now);
        let later = Some(START.after(DAY));
        let unwanted = CertificateRecord { replace_before: later, ..record(0) };
        assert_eq!(next_order_at("a.org", Some(&held(90)), &unwanted, "acme"), now);
        let newer = HeldCertificate { set_at: START.after(DAY * 2), ..held(90) };
        assert!(next_order_at("a.org", Some(&newer), &unwanted, "acme") > START.after(DAY * 59));
    }

    #[test]
    fn suggestion_of_the_issuer_brings_a_renewal_forward_but_never_delays_it() {
        let due = |suggested_renewal| {
            let record = CertificateRecord { suggested_renewal, ..record(0) };
            next_order_at("a.org", Some(&held(90)), &record, "acme")
        };
        let suggested = time_in_window("a.org", START.after(DAY * 10), START.after(DAY * 12));

        assert!(suggested > START.after(DAY * 10) && suggested < START.after(DAY * 12));
        assert_eq!(due(Some(suggested)), suggested);
        assert_eq!(due(Some(START.after(DAY * 89))), due(None));
        assert_eq!(due(Some(START.before(DAY))), START.after(SUGGESTED_AGE_MIN));
    }

    /// The values are those of the example in RFC 9773, section 4.1.
    #[test]
    fn certificate_id_has_the_key_of_the_issuer_and_the_encoded_serial_number() {
        let key_id = data_encoding::HEXUPPER.decode(b"69885B6B87464041E1B37B847BA0AE2CDE01C8D4");
        let mut params = CertificateParams::new(["a.org".to_owned()]).unwrap();
        params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(key_id.unwrap());
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(0x8765_4321.into());
        let chain = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();

        assert_eq!(acme_certificate_id(&chain).unwrap(), "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE");
    }

    #[test]
    fn key_that_an_evicted_member_knows_is_replaced_but_not_too_often() {
        let exposed = HeldCertificate { is_exposed: true, ..held(90) };
        assert_eq!(
            next_order_at("a.org", Some(&exposed), &record(0), "acme"),
            START.after(DAY * 2)
        );
    }

    #[test]
    fn pauses_after_failures_grow_and_stay_below_the_limit_of_lets_encrypt() {
        let mut now = START;
        let mut orders = vec![now];
        for failures in 1..12 {
            let record = CertificateRecord { tried_at: Some(now), ..record(failures) };
            let due = next_order_at("a.org", None, &record, "acme");
            assert!(due > now);
            now = due;
            orders.push(now);
        }
        for (index, first) in orders.iter().enumerate() {
            let hour = first.after(Duration::from_secs(3600));
            let in_hour = orders[index..].iter().filter(|order| **order < hour).count();
            assert!(in_hour < 5, "{in_hour} orders in an hour");
        }
        assert_eq!(orders[11].since(orders[10]), RETRY_DELAY_MAX);
        let elsewhere = next_order_at("a.org", None, &record(9), "another directory");
        assert_eq!(elsewhere, Timestamp::default());
    }

    #[test]
    fn names_that_only_mean_something_here_need_the_own_authority() {
        for host in ["localhost", "nas", "shop.local", "a.b.home.arpa", "web-1.raptor"] {
            assert!(is_private_host(host), "{host}");
        }
        for host in ["shop.example.org", "mylocal.org", "xlocal.com", "lan.net"] {
            assert!(!is_private_host(host), "{host}");
        }
    }

    fn problem(responses: &[(&str, HttpProbeResult)]) -> Option<String> {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let member = |text: &str, name: &str| (address(text), name.parse::<Name>().unwrap());
        let members = MemberAddresses {
            all: [
                member("198.51.100.1", "a"),
                member("192.168.1.7", "b"),
                member("203.0.113.9", "c"),
            ]
            .into(),
            own: [address("203.0.113.9")].into(),
        };
        let responses =
            responses.iter().map(|(at, response)| (address(at), response.clone())).collect();
        reachability_problem("shop.org", &responses, &members)
    }

    #[test]
    fn dns_record_that_leads_elsewhere_is_reported_with_what_to_do() {
        let nobody = || HttpProbeResult::NoResponse("timed out".to_owned());
        assert_eq!(problem(&[("192.0.2.1", HttpProbeResult::Gateway)]), None);
        // A router may not let a member reach itself by its public address.
        assert_eq!(problem(&[("203.0.113.9", nobody())]), None);
        for (responses, expected) in [
            (
                &[][..],
                "shop.org has no DNS record: add a record that points to 198.51.100.1 (a) or 203.0.113.9 (c)",
            ),
            (
                &[("192.0.2.1", HttpProbeResult::OtherServer)],
                "shop.org points to 192.0.2.1, where another server responds on port 80: change its DNS \
                 record to 198.51.100.1 (a) or 203.0.113.9 (c)",
            ),
            (
                &[("198.51.100.1", nobody())],
                "shop.org points to a (198.51.100.1), whose port 80 is unreachable (timed out): open \
                 ports 80 and 443 in its firewall, or forward them in its router",
            ),
        ] {
            assert_eq!(problem(responses).as_deref(), Some(expected));
        }
        // Each address must lead to the cluster, because the server chooses one.
        let responses = [("192.0.2.1", HttpProbeResult::Gateway), ("192.0.2.2", nobody())];
        assert!(problem(&responses).unwrap().contains("192.0.2.2"));
    }

    fn certificate(from: (i32, u8, u8), until: (i32, u8, u8)) -> rcgen::Certificate {
        let mut params = CertificateParams::new(vec!["a.org".to_owned()]).unwrap();
        params.not_before = date_time_ymd(from.0, from.1, from.2);
        params.not_after = date_time_ymd(until.0, until.1, until.2);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn validity_is_read_in_both_formats_of_times() {
        // From 2050 on, certificates use the longer format.
        let made = certificate((2026, 12, 23), (2051, 2, 3));
        let validity = Validity::of_pem(&made.pem()).unwrap();
        assert_eq!(validity.from.to_string(), "2026-12-23T00:00:00.000Z");
        assert_eq!(validity.until.to_string(), "2051-02-03T00:00:00.000Z");
        assert_eq!(Validity::of_pem("no certificate"), None);
    }

    proptest! {
        #[test]
        fn damaged_certificates_do_not_panic(
            place in 0usize..120,
            byte in any::<u8>(),
            bytes in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let mut der = certificate((2026, 1, 1), (2027, 1, 1)).der().to_vec();
            der[place] = byte;
            let _ = (Validity::of_der(&der), Validity::of_der(&bytes));
        }
    }
}
