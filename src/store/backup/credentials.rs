//! Credentials for a backup target.

use raptor_model::text_decoding::is_invisible;
use zeroize::Zeroizing;

/// Credentials as one text. Wiped when dropped, and `Debug` does not show them.
#[derive(Clone)]
pub struct Credentials(Zeroizing<String>);

impl Credentials {
    /// `USER:PASSWORD`, a bearer token, or, for S3, the key's id, its secret and possibly a session token,
    /// separated by blanks.
    pub fn new(text: &str) -> Self {
        Self(Zeroizing::new(text.trim_matches(is_invisible).to_owned()))
    }

    /// Login and password, if the text has this form.
    pub(super) fn pair(&self) -> Option<(&str, &str)> {
        self.0.split_once(':')
    }

    /// The whole text.
    pub(super) fn reveal(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Credentials")
    }
}
