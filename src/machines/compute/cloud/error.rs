//! Errors of cloud providers.

use std::path::PathBuf;
use std::time::Duration;

/// Why a provider's API did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum CloudCause {
    /// No token is configured.
    #[error(
        "no API token: {variables} is not set, and the compute type has neither \
         token_secret nor token_file"
    )]
    NoToken {
        /// The environment variable, or several.
        variables: &'static str,
    },
    /// The token's file cannot be used.
    #[error("cannot read the token from {path:?}: {why}")]
    TokenFile { path: PathBuf, why: String },
    #[error("cannot use the secret {name:?}: {why}")]
    TokenSecret { name: String, why: String },
    /// The environment variable with the token cannot be used.
    #[error("cannot use the token in {variable}: {why}")]
    TokenVariable { variable: String, why: String },
    /// Two words are needed, and there are fewer.
    #[error("expected an access key id and a secret key")]
    NoPair,
    /// The token is wrong, revoked, or lacks a permission.
    #[error("the provider does not accept the token: {said}")]
    Unauthorized { said: String },
    /// The account's limit is reached.
    #[error("the account's quota is used up: {said}")]
    Quota { said: String },
    /// The size is not available there at the moment.
    #[error("the size is sold out in this region: {said}")]
    SoldOut { said: String },
    /// Too many requests, and the provider asks for a longer wait than raptor accepts.
    #[error("the provider limits requests; it accepts the next one in {} s", after.as_secs())]
    RateLimited { after: Duration },
    /// The API cannot be reached. It did not get the request.
    #[error("cannot reach the API at {host}: {why}")]
    Unreachable { host: String, why: String },
    /// There was no answer. The provider may have done it all the same.
    #[error("no answer to {request}: {why}")]
    Unanswered { request: String, why: String },
    /// The provider failed. It may have done it all the same.
    #[error("{request} failed at the provider: {said} (HTTP {status})")]
    Broken { request: String, status: u16, said: String },
    #[error("the provider refuses {request}: {said} (HTTP {status})")]
    Refused { request: String, status: u16, said: String },
    /// The name or token is used already.
    #[error("the name is already in use at the provider: {said}")]
    Taken { said: String },
    /// It does not exist.
    #[error("{request}: not found at the provider: {said}")]
    Absent { request: String, said: String },
    /// The answer does not match the provider's documentation.
    #[error("cannot read the answer to {request}: {why}")]
    Answer {
        request: String,
        /// What is wrong with it.
        why: String,
    },
    /// The machine was created and cannot be used.
    #[error("the machine {what}")]
    Lost {
        /// What happened to it: `disappeared during creation`.
        what: &'static str,
    },
}

impl CloudCause {
    /// Whether the request may have succeeded all the same.
    pub(super) fn is_uncertain(&self) -> bool {
        matches!(self, Self::Unanswered { .. } | Self::Broken { .. } | Self::Answer { .. })
    }

    /// What to do next, in one sentence.
    pub fn hint(&self) -> String {
        match self {
            Self::NoToken { variables } => {
                format!(
                    "set {variables}, or run `raptor secret set NAME` and set `token_secret` of the \
                     compute type to NAME"
                )
            }
            Self::TokenSecret { name, .. } => {
                format!(
                    "`raptor secret ls` shows who can read it; `raptor secret set {name}` sets it"
                )
            }
            Self::TokenVariable { variable, .. } => {
                format!("set {variable} to only the token, as the provider shows it")
            }
            Self::NoPair => "put both into the secret or the file, separated by a blank".to_owned(),
            Self::TokenFile { path, .. } => {
                format!("put only the token into {}, and run `chmod 600` on it", path.display())
            }
            Self::Unauthorized { .. } => {
                "create a token that may read and write servers, keys and tags".to_owned()
            }
            Self::Quota { .. } => {
                "destroy machines that you do not need, or ask the provider for a higher limit"
                    .to_owned()
            }
            Self::SoldOut { .. } => {
                "set another `region` or `size`: `raptor compute catalog` shows them".to_owned()
            }
            Self::RateLimited { .. } => "wait, or spawn fewer machines at once".to_owned(),
            Self::Unreachable { .. } => {
                "check this computer's Internet connection and HTTPS_PROXY".to_owned()
            }
            Self::Unanswered { .. } | Self::Broken { .. } | Self::Lost { .. } => {
                "check the provider's status page, then try again: no machine is created twice"
                    .to_owned()
            }
            Self::Refused { .. } => {
                "check that region, size and image exist: `raptor compute catalog`".to_owned()
            }
            Self::Taken { .. } => "remove what has the machine's name at the provider".to_owned(),
            Self::Absent { .. } => {
                "check that region, size, image, network and firewall exist at the provider"
                    .to_owned()
            }
            Self::Answer { .. } => "check whether there is a newer version of raptor".to_owned(),
        }
    }
}
