//! Errors of plug-ins.

use std::path::PathBuf;
use std::time::Duration;

use crate::compute::plugin::find::PREFIX;
use crate::compute::plugin::wire::PluginErrorCode;

/// Why a call failed. `message` is the plug-in's own message.
#[derive(Debug, thiserror::Error)]
pub enum PluginCause {
    /// There is no such program.
    #[error("cannot find the program {PREFIX}{name} in {}", listed(folders))]
    Missing { name: String, folders: Vec<PathBuf> },
    /// The program is not safe to run.
    #[error("refusing to run {path:?}: {why}")]
    Distrusted { path: PathBuf, why: String },
    /// Its SHA-256 is not the configured one.
    #[error("the SHA-256 of {path:?} is {found}, but the configuration requires {expected}")]
    Digest { path: PathBuf, expected: String, found: String },
    #[error("cannot read the secret {name:?}: {why}")]
    Secret {
        /// Its name in the settings.
        name: String,
        why: String,
    },
    #[error("`{call}` ended without an answer ({ending}): {message}")]
    Silent {
        call: String,
        ending: String,
        /// The last lines of its log.
        message: String,
    },
    /// Its output is not valid.
    #[error("`{call}` violated the protocol: {why}")]
    Malformed { call: String, why: String },
    #[error("`{call}` failed: {message}")]
    Refused {
        call: String,
        code: PluginErrorCode,
        message: String,
        /// When a retry may work; none if it will not.
        retry: Option<Duration>,
    },
}

fn listed(folders: &[PathBuf]) -> String {
    let shown: Vec<String> = folders.iter().map(|folder| folder.display().to_string()).collect();
    shown.join(", ")
}

impl PluginCause {
    /// What to do next, in one sentence.
    pub fn hint(&self) -> String {
        match self {
            Self::Missing { name, folders } => {
                let folder = folders.first().map(|folder| folder.display().to_string());
                let folder = folder.unwrap_or_else(|| "a folder of PATH".to_owned());
                format!(
                    "put an executable {PREFIX}{name} into {folder}; `raptor compute ls` lists the installed ones"
                )
            }
            Self::Distrusted { path, .. } => {
                format!(
                    "check that {} is a program and that only its owner can write it (`chmod 0755`)",
                    path.display()
                )
            }
            Self::Digest { .. } => {
                "check what changed in it, then update `sha256` of the compute type".to_owned()
            }
            Self::Secret { .. } => {
                "set it in `secrets` of the compute type to a file of mode 0600 or to `$VARIABLE`"
                    .to_owned()
            }
            Self::Silent { .. } | Self::Malformed { .. } => {
                "test it with `raptor compute conformance`, or ask its author".to_owned()
            }
            Self::Refused { code, .. } => match code {
                PluginErrorCode::Auth => "check that its secrets are set and still valid",
                PluginErrorCode::Quota => {
                    "destroy machines that you do not need, or ask the provider for a higher limit"
                }
                PluginErrorCode::Invalid => "correct `settings` of the compute type",
                PluginErrorCode::NotFound => "check that everything named in its settings exists",
                PluginErrorCode::Conflict => "remove or rename the conflicting object",
                PluginErrorCode::Unsupported | PluginErrorCode::UnsupportedVersion => {
                    "check whether there is a newer version of the plug-in"
                }
                PluginErrorCode::RateLimited
                | PluginErrorCode::Unavailable
                | PluginErrorCode::Timeout
                | PluginErrorCode::Other => "try again later, or choose another compute type",
            }
            .to_owned(),
        }
    }
}
