//! The state of TLS certificate orders, stored at `certificates.<host>` in the document. The
//! certificate itself is stored in the secret that [`private_key_secret_name`] names.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::identity::NodeId;
use crate::secret::{ROOT_CA_SECRET, TLS_SECRET_PREFIX};
use crate::time::Timestamp;

/// The state of the certificate orders for one host name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateRecord {
    /// The issuer of the current certificate: an ACME directory, or the cluster's own certificate
    /// authority.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issuer: String,
    /// The issuer to which the last order was sent.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub asked: String,
    /// When the last order began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tried_at: Option<Timestamp>,
    /// The member that placed the last order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<NodeId>,
    /// The number of consecutive orders that produced no certificate. An order counts as soon as it
    /// begins, so that a member that crashes during an order does not retry without limit.
    pub failures: u32,
    /// Why the last order produced no certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Certificates that were issued before this time must be replaced, because a user has
    /// requested it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace_before: Option<Timestamp>,
    /// When the issuer wants the current certificate to be renewed, if it has said so (RFC 9773).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suggested_renewal: Option<Timestamp>,
    /// The fields that this version of raptor does not know, preserved for newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The state of all certificate orders, by host name.
pub type CertificateRecords = BTreeMap<String, CertificateRecord>;

/// The longest host name that appears unchanged in a secret's name, which is limited to 63
/// characters.
const PLAIN_LENGTH_MAX: usize = 50;

/// Returns the name of the secret that holds the private key of a host's certificate, such as
/// `tls-shop-example-org` for `shop.example.org`. A hash is appended if the name would be ambiguous
/// or too long.
pub fn private_key_secret_name(host: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'.';
    let plain = format!("{TLS_SECRET_PREFIX}{}", host.replace('.', "-"));
    if host.len() <= PLAIN_LENGTH_MAX && host.bytes().all(is_plain) && plain != ROOT_CA_SECRET {
        return plain;
    }

    let characters = host.chars().filter(|character| *character != '*');
    let characters =
        characters.map(|character| if character.is_ascii_alphanumeric() { character } else { '-' });
    let start: String = characters.take(PLAIN_LENGTH_MAX - 4).collect();
    let hash = HEXLOWER.encode(&Sha256::digest(host.as_bytes())[..4]);
    format!("{TLS_SECRET_PREFIX}{}-{hash}", start.trim_matches('-').to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Name;

    #[test]
    fn each_host_has_a_secret_of_its_own_with_a_valid_name() {
        assert_eq!(private_key_secret_name("shop.example.org"), "tls-shop-example-org");
        assert_ne!(private_key_secret_name("authority"), ROOT_CA_SECRET);
        let long = format!("{}.{}.example.org", "a".repeat(63), "b".repeat(63));
        let hosts = ["a-b.org", "a.b.org", "*.b.org", "b.org", "-.org", "*.*", &long];
        let names: BTreeSet<String> =
            hosts.iter().map(|host| private_key_secret_name(host)).collect();
        assert_eq!(names.len(), hosts.len(), "{names:?}");
        for name in names {
            assert!(name.parse::<Name>().is_ok(), "{name}");
        }
    }
}
