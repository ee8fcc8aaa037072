//! A string type for credentials, which keeps them out of logs and wipes them from memory.

use std::fmt;

use zeroize::Zeroizing;

/// A secret string. It is wiped when dropped, and `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretString(Zeroizing<String>);

impl SecretString {
    /// Copies `text` into a new secret string.
    pub fn new(text: &str) -> Self {
        Self(Zeroizing::new(text.to_owned()))
    }

    /// Returns the secret text. Use it only in request headers and signatures.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Replaces the secret in `text` with `[secret]`, in case a provider has echoed it in an error
    /// message.
    pub fn redact(&self, text: &str) -> String {
        if self.0.is_empty() { text.to_owned() } else { text.replace(self.0.as_str(), "[secret]") }
    }
}

impl fmt::Debug for SecretString {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SecretString")
    }
}
