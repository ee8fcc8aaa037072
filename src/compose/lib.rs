//! Reads Compose files: `read` turns them into an [`AppSpec`], with everything that a person should know and
//! all reasons to refuse them at once.
//!
//! The values are those of Docker Compose. What it does that looks wrong (`0440` without quotes is 288) is
//! done here as well, because people's files depend on it.
//!
//! It must not do I/O: the caller provides the files, through [`ProjectFiles`].

mod config;
mod deploy;
mod differences;
mod dotenv;
mod engine_options;
mod fields;
mod image_build;
mod interpolate;
mod load;
mod mounts;
mod ports;
mod project_paths;
mod read;
mod resources;
mod service;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fmt, io};

use raptor_model::AppSpec;
use zeroize::Zeroizing;

pub use config::to_yaml;
pub use fields::{Finding, split_words};
pub use image_build::Build;
pub use read::{find_app, read};

/// What to read, and the person's surroundings.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The Compose files. Later ones override earlier ones. Empty: `compose.yaml`, and what Compose reads
    /// with it, in the folder or in the next one above.
    pub files: Vec<String>,
    /// The folder, an absolute path. Relative paths in the files begin here.
    pub folder: String,
    /// The app's name; none: the files' `name:`, else the folder's.
    pub app: Option<String>,
    /// Files with variables; empty: `.env` in the folder, if it is there.
    pub env_files: Vec<String>,
    /// The person's environment variables. They go before those of files.
    pub variables: BTreeMap<String, String>,
    /// Active profiles, besides those in `COMPOSE_PROFILES`.
    pub profiles: BTreeSet<String>,
    /// Services that the person has named. Their profiles are active, too.
    pub services: Vec<String>,
}

/// Why a file of the project cannot be used. The caller adds the path to the message.
#[derive(Debug, thiserror::Error)]
pub enum ProjectFileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is larger than {} MiB", limit_bytes >> 20)]
    TooLarge { limit_bytes: u64 },
    #[error(
        "a link leads out of the project folder, to {}; if you mean that, name it in the Compose file, or \
         with -f or --env-file",
        target.display()
    )]
    LinkEscapes { target: PathBuf },
}

/// Access to the person's files. All paths are absolute.
pub trait ProjectFiles {
    /// Returns the text of a file, or `None` if there is no such file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is not UTF-8, or is too large.
    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError>;

    /// The same for the file of a secret. Only real files have an owner, and may be binary.
    fn read_secret(&self, path: &str) -> Result<Option<SecretFile>, ProjectFileError> {
        Ok(self.read(path)?.map(SecretFile::from))
    }

    /// Fails if a link that came with the project leads `path` out of its `folder`.
    fn check_links(&self, _folder: &str, _path: &str) -> Result<(), ProjectFileError> {
        Ok(())
    }
}

/// What a file means.
#[derive(Debug, Default)]
pub struct Reading {
    /// The app. It is only complete if nothing was refused.
    pub app: AppSpec,
    /// Its services that have a profile.
    pub behind_profile: BTreeSet<String>,
    /// The project's folder, an absolute path.
    pub folder: String,
    /// Its Compose files.
    pub files: Vec<String>,
    /// Images to build before the deploy, by service.
    pub builds: BTreeMap<String, Build>,
    /// Secrets to store in the cluster before the deploy.
    pub secrets: Vec<NewSecret>,
    /// What works differently here, or not at all, and does no harm.
    pub warnings: Vec<Finding>,
    /// Why the files cannot be deployed. All reasons at once.
    pub refusals: Vec<Finding>,
    /// All files as one, as `docker compose config` prints it.
    pub config: serde_json::Value,
}

pub struct SecretFile {
    pub content: Zeroizing<Vec<u8>>,
    pub mode: u32,
    /// Its user and group.
    pub owner: Option<(u32, u32)>,
}

impl From<String> for SecretFile {
    fn from(text: String) -> Self {
        let content = Zeroizing::new(text.into_bytes());
        Self { content, mode: resources::SECRET_MODE, owner: None }
    }
}

/// A secret whose value comes from the person's files or variables.
#[derive(Clone, PartialEq, Eq)]
pub struct NewSecret {
    /// Its name in the cluster.
    pub name: String,
    pub value: Zeroizing<String>,
}

impl fmt::Debug for NewSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NewSecret").field("name", &self.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
