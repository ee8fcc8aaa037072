//! The middleware of an HTTP route: redirects, IP allow lists, basic authentication and path
//! rewriting.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::service::is_default;

/// The middleware settings of one HTTP route. Only the gateway that the client connects to applies
/// them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RouteOptions {
    /// Whether the route listens on exactly the port from `ports`, instead of the standard HTTP
    /// ports. `app_protocol: http` sets this.
    #[serde(skip_serializing_if = "is_default")]
    pub is_exact_port: bool,
    /// The host to which all requests are redirected.
    #[serde(skip_serializing_if = "is_default")]
    pub redirect_to: Option<String>,
    /// The client addresses that may send requests. Empty means all.
    #[serde(skip_serializing_if = "is_default")]
    pub allow: Vec<AddressRange>,
    /// The logins that a request must match. `None` if the route needs no authentication.
    #[serde(skip_serializing_if = "is_default")]
    pub basic_auth: Option<BasicAuth>,
    /// Whether the route's path prefix is removed before the request is forwarded to the task.
    #[serde(skip_serializing_if = "is_default")]
    pub strip_prefix: bool,
}

impl RouteOptions {
    /// Returns whether the route has an allow list or requires authentication.
    pub fn is_restricted(&self) -> bool {
        !self.allow.is_empty() || self.basic_auth.is_some()
    }

    /// Copies the allow list and the authentication from `other`, unless this route has its own.
    pub fn inherit_restrictions(&mut self, other: &Self) {
        if self.allow.is_empty() {
            self.allow.clone_from(&other.allow);
        }
        self.basic_auth = self.basic_auth.take().or_else(|| other.basic_auth.clone());
    }
}

/// The settings for HTTP basic authentication.
///
/// A revision contains only the name of the secret. Each member adds the digests for its gateway. A
/// slow hash would protect nothing, because the gateway's table is on the same disk as the key that
/// decrypts the secret.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BasicAuth {
    /// The name of the cluster secret that has a line `USER:PASSWORD` for each user.
    pub secret: String,
    /// The salt that is hashed together with each login.
    #[serde(skip_serializing_if = "is_default")]
    pub salt: String,
    /// The salted hash of each valid login. If the list is empty, every request is rejected.
    #[serde(skip_serializing_if = "is_default")]
    pub digests: Vec<String>,
}

/// Why a secret is not a list of logins. The error reveals nothing of the secret's value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoginsError {
    /// A line has no colon, or an empty password.
    #[error("it has a line that is not USER:PASSWORD")]
    MalformedLine,
    /// A password looks like an `htpasswd` hash, but plain passwords are required.
    #[error("it has a hash instead of a password")]
    HashedPassword,
    /// The secret has only blank lines and comments.
    #[error("it names no user")]
    NoUser,
    /// The secret is not text.
    #[error("it is not text; save it as UTF-8")]
    NotText,
}

impl BasicAuth {
    /// Returns the lines `USER:PASSWORD` of a secret.
    ///
    /// # Errors
    ///
    /// Fails if there is no login, or if a line has another format.
    pub fn parse_logins(text: &str) -> Result<Vec<&str>, LoginsError> {
        const HASH_PREFIXES: [&str; 8] =
            ["$2a$", "$2b$", "$2y$", "$apr1$", "$5$", "$6$", "$argon2", "{SHA}"];
        // A byte order mark would become a part of the first user's name.
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let lines = text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
        let logins: Vec<&str> = lines.collect();
        for login in &logins {
            let password = login.split_once(':').map_or("", |(_, password)| password);
            if password.is_empty() {
                return Err(LoginsError::MalformedLine);
            }
            if HASH_PREFIXES.iter().any(|start| password.starts_with(start)) {
                return Err(LoginsError::HashedPassword);
            }
        }
        if logins.is_empty() { Err(LoginsError::NoUser) } else { Ok(logins) }
    }

    /// Decodes the value of a secret like a text file, and returns its [logins](Self::parse_logins).
    ///
    /// # Errors
    ///
    /// Also fails if the value is not text.
    pub fn decode_logins(value: &[u8]) -> Result<Vec<String>, LoginsError> {
        let text = crate::text_decoding::decode(value).map_err(|_| LoginsError::NotText)?;
        Ok(Self::parse_logins(&text)?.into_iter().map(str::to_owned).collect())
    }

    /// Returns the salted SHA-256 of `login`, which is `USER:PASSWORD`, in hexadecimal.
    pub fn hash_login(&self, login: &[u8]) -> String {
        let digest = Sha256::new().chain_update(&self.salt).chain_update(login).finalize();
        data_encoding::HEXLOWER.encode(&digest)
    }
}

/// A range of IP addresses, such as `10.0.0.0/8` or `2001:db8::/32`, or a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange(IpNet);

impl AddressRange {
    /// Returns whether `address` is in the range. An IPv4-mapped IPv6 address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

/// The error for a string that is not a valid [`AddressRange`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not an address or a range such as 10.0.0.0/8")]
pub struct AddressRangeError {
    /// The rejected string.
    pub text: String,
}

impl FromStr for AddressRange {
    type Err = AddressRangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        range.map(Self).map_err(|_| AddressRangeError { text: text.to_owned() })
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl TryFrom<String> for AddressRange {
    type Error = AddressRangeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> Self {
        range.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_range_is_a_network_or_one_address() {
        let contains = |range: &str, address: &str| {
            range.parse::<AddressRange>().unwrap().contains(address.parse().unwrap())
        };
        assert!(contains("10.0.0.0/8", "10.2.3.4") && contains("10.0.0.0/8", "::ffff:10.2.3.4"));
        assert!(contains("1.2.3.4", "1.2.3.4") && contains("2001:db8::/32", "2001:db8::1"));
        assert!(!contains("1.2.3.4", "1.2.3.5") && !contains("0.0.0.0/0", "::1"));
        assert!("10.0.0.0/33".parse::<AddressRange>().is_err());
    }

    #[test]
    fn logins_are_users_with_their_passwords() {
        assert_eq!(
            BasicAuth::parse_logins("\u{feff}# staff\nann:a:b\r\n\nbob:c\n"),
            Ok(vec!["ann:a:b", "bob:c"])
        );
        for text in ["", "ann", "ann:", "ann:$2y$05$abc", "ann:a\nbob"] {
            assert!(BasicAuth::parse_logins(text).is_err(), "{text}");
        }
    }
}
