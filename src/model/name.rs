//! Names of machines and clusters: DNS labels, so that `NODE.CLUSTER.raptor` resolves.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The maximum length of a DNS label (RFC 1035, section 2.3.4).
const LENGTH_MAX: usize = 63;

/// The maximum length of a whole DNS name as text (RFC 1035, section 2.3.4).
const HOST_NAME_LENGTH_MAX: usize = 253;

/// Returns whether `text` can be the name of a container in a hosts file and in Docker's DNS.
pub fn is_host_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    (1..=HOST_NAME_LENGTH_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// The name of a machine, a cluster or a secret. It is a lower-case DNS label: letters, digits and
/// inner hyphens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Name(String);

impl Name {
    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Converts a host name to a valid name, by taking its first label and replacing invalid
    /// characters with hyphens.
    pub fn from_hostname(text: &str) -> Self {
        let label = text.split('.').next().unwrap_or_default();
        let cleaned: String = label
            .chars()
            .map(|character| match character.to_ascii_lowercase() {
                plain @ ('a'..='z' | '0'..='9') => plain,
                _ => '-',
            })
            .take(LENGTH_MAX)
            .collect();
        let trimmed = cleaned.trim_matches('-');
        Self(if trimmed.is_empty() { "machine".to_owned() } else { trimmed.to_owned() })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// The error for a string that is not a valid [`Name`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not a valid name: use 1 to 63 characters from a-z, 0-9 and '-', with no '-' at either end"
)]
pub struct NameError {
    text: String,
}

/// Lets a map with names as keys be searched with a `&str`.
impl Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid = (1..=LENGTH_MAX).contains(&text.len())
            && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && !text.starts_with('-')
            && !text.ends_with('-');
        if is_valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(NameError { text: text.chars().take(80).collect() })
        }
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_name_must_be_a_dns_label() {
        for good in ["a", "web-1", "0x"] {
            assert_eq!(good.parse::<Name>().unwrap().as_str(), good);
        }
        for bad in ["", "-a", "a-", "A", "a.b", "ä", &"a".repeat(64)] {
            assert!(bad.parse::<Name>().is_err(), "{bad}");
        }
    }

    #[test]
    fn hostname_is_converted_to_a_valid_machine_name() {
        assert_eq!(Name::from_hostname("Old_Desktop.lan").as_str(), "old-desktop");
        assert_eq!(Name::from_hostname("...").as_str(), "machine");
    }
}
