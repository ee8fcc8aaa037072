//! Reads from a certificate when it is valid (RFC 5280, 4.1.2.5). TLS checks everything else about it.

use raptor_model::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Tags of DER.
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// When a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Not before.
    pub from: Timestamp,
    /// Not after.
    pub until: Timestamp,
}

impl Validity {
    /// That of the first certificate in a PEM text.
    pub fn of_pem(chain: &str) -> Option<Self> {
        Self::of_der(&CertificateDer::from_pem_slice(chain.as_bytes()).ok()?)
    }

    fn of_der(der: &[u8]) -> Option<Self> {
        let certificate = Der(der).expect(SEQUENCE)?;
        let mut fields = Der(Der(certificate).expect(SEQUENCE)?);
        if fields.0.first() == Some(&VERSION) {
            fields.next()?;
        }
        // The serial number, the signature's algorithm and the issuer.
        for _ in 0..3 {
            fields.next()?;
        }
        let mut times = Der(fields.expect(SEQUENCE)?);
        Some(Self { from: time(times.next()?)?, until: time(times.next()?)? })
    }
}

/// The rest of a DER encoding.
struct Der<'a>(&'a [u8]);

impl<'a> Der<'a> {
    /// The next element: its tag and content.
    fn next(&mut self) -> Option<(u8, &'a [u8])> {
        let (tag, rest) = self.0.split_first()?;
        let (first, mut rest) = rest.split_first()?;
        let mut length = usize::from(*first);
        if *first >= 0x80 {
            let (digits, after) = rest.split_at_checked(usize::from(first & 0x7f))?;
            if digits.is_empty() || digits.len() > 4 {
                return None;
            }
            length = digits.iter().fold(0, |length, digit| (length << 8) | usize::from(*digit));
            rest = after;
        }
        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((*tag, content))
    }

    fn expect(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.next().filter(|(found, _)| *found == tag).map(|(_, content)| content)
    }
}

/// `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ`.
fn time((tag, content): (u8, &[u8])) -> Option<Timestamp> {
    let digits = std::str::from_utf8(content).ok()?.strip_suffix('Z')?;
    let full = match tag {
        UTC_TIME if digits < "50" => format!("20{digits}"),
        UTC_TIME => format!("19{digits}"),
        GENERALIZED_TIME => digits.to_owned(),
        _ => return None,
    };
    if full.len() != 14 || !full.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let part = |from: usize| &full[from..from + 2];
    let (year, month, day) = (&full[..4], part(4), part(6));
    let text = format!("{year}-{month}-{day}T{}:{}:{}Z", part(8), part(10), part(12));
    humantime::parse_rfc3339(&text).ok().map(Timestamp::from)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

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
