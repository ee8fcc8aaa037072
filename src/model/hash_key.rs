//! The setting `x-raptor: {balance: hash, hash_key: ...}`, which routes similar requests to the
//! same task.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The part of an HTTP request that is hashed to choose a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HashKey {
    /// The path of the request, without the query.
    #[default]
    Path,
    /// The path of the request, including the query.
    Uri,
    /// The IP address of the client.
    Client,
    /// The value of the header with this name, which is in lower case.
    Header(String),
    /// The value of the cookie with this name.
    Cookie(String),
}

/// The error for a string that is not a valid [`HashKey`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a hash key")]
pub struct HashKeyError(String);

impl FromStr for HashKey {
    type Err = HashKeyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.split_once(':')) {
            ("path", _) => Ok(Self::Path),
            ("uri", _) => Ok(Self::Uri),
            ("client", _) => Ok(Self::Client),
            (_, Some(("header", name))) if is_token(name) => {
                Ok(Self::Header(name.to_ascii_lowercase()))
            }
            (_, Some(("cookie", name))) if is_token(name) => Ok(Self::Cookie(name.to_owned())),
            _ => Err(HashKeyError(text.to_owned())),
        }
    }
}

/// Returns whether `name` is a valid name for a header or a cookie (RFC 9110, section 5.6.2).
fn is_token(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !name.is_empty() && name.bytes().all(is_allowed)
}

impl fmt::Display for HashKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path => formatter.write_str("path"),
            Self::Uri => formatter.write_str("uri"),
            Self::Client => formatter.write_str("client"),
            Self::Header(name) => write!(formatter, "header:{name}"),
            Self::Cookie(name) => write!(formatter, "cookie:{name}"),
        }
    }
}

impl TryFrom<String> for HashKey {
    type Error = HashKeyError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<HashKey> for String {
    fn from(key: HashKey) -> Self {
        key.to_string()
    }
}
