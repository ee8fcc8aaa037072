//! Turns Docker Compose files into an [`AppSpec`].
//!
//! [`read()`] is the entry point. It takes a [`ReadRequest`] and returns a [`ParsedProject`], which
//! holds the app together with all warnings and errors, so that the user can fix everything in one
//! go. The crate performs no I/O: the caller provides the files through [`ProjectFiles`].
//!
//! Values are interpreted exactly as Docker Compose does, including its surprises (an unquoted
//! `0440` is 288), because existing files depend on them.
//!
//! # Tour
//!
//! 1. `load` finds the files and merges them into one tree, resolving `include` and `extends`. It
//!    uses `yaml` to parse them, and `dotenv` and `interpolate` for variables. `text_budget` bounds
//!    what they expand to.
//! 2. `read` walks the tree, and checks the rules that involve several services. `resources` reads
//!    the top-level volumes, networks, configs and secrets.
//! 3. `service` reads one service, with help from `deploy`, `ports`, `mounts`, `project_paths`,
//!    `image_build` and `engine_options`. `fields` parses single values and collects the findings.
//! 4. `differences` and `proxy_labels` warn about what raptor ignores, and `config` renders the
//!    merged file.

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
mod proxy_labels;
mod read;
mod resources;
mod service;
mod text_budget;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fmt, io};

use raptor_model::{AppName, AppSpec, ServiceName};
use zeroize::Zeroizing;

pub use config::to_yaml;
pub use fields::{Finding, split_words};
pub use image_build::Build;
pub use read::{find_app_name, read};

/// The Compose project to read, with the user's command-line options and environment.
#[derive(Debug, Clone, Default)]
pub struct ReadRequest {
    /// The Compose files; later files override earlier ones. If empty, raptor uses `COMPOSE_FILE`,
    /// or else searches the directory and its ancestors for `compose.yaml` and its override file.
    pub files: Vec<String>,
    /// The absolute path of the directory against which relative paths are resolved.
    pub directory: String,
    /// The app's name. `None` means `COMPOSE_PROJECT_NAME`, else the files' `name:`, else the
    /// directory's name.
    pub app: Option<AppName>,
    /// The environment files to load. If empty, raptor uses `COMPOSE_ENV_FILES`, or else an
    /// optional `.env`.
    pub env_files: Vec<String>,
    /// The user's environment variables, which take precedence over those from environment files.
    pub variables: BTreeMap<String, String>,
    /// The Compose profiles to activate, in addition to those in `COMPOSE_PROFILES`.
    pub profiles: BTreeSet<String>,
    /// The services that the user named on the command line. Naming a service activates its
    /// profiles.
    pub services: Vec<ServiceName>,
}

/// The reason why a project file cannot be used. The message omits the path, which the caller adds.
#[derive(Debug, thiserror::Error)]
pub enum ProjectFileError {
    /// The file cannot be read, is too large, or is not text.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A symlink in the path points outside the project directory.
    #[error(
        "a link points outside the project directory, to {}; if that is intended, name its target in the \
         Compose file, or with -f or --env-file",
        target.display()
    )]
    LinkEscapes {
        /// The path that the symlink resolves to.
        target: PathBuf,
    },
}

/// Read access to the files of the user's Compose project. All paths are absolute.
pub trait ProjectFiles {
    /// Returns the decoded text of a file, without a byte order mark, or `None` if there is no such
    /// file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is not text, or is too large.
    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError>;

    /// Returns the unchanged content of a file that a service will get, or `None` if there is no
    /// such file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is not UTF-8, or is too large.
    fn read_verbatim(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        self.read(path)
    }

    /// Returns the names of the entries of `directory`, or nothing if it cannot be listed.
    fn list(&self, _directory: &str) -> Vec<String> {
        Vec::new()
    }

    /// Returns the contents and permissions of a secret's file, or `None` if there is no such file.
    ///
    /// The default implementation reads text and reports no owner. A real file system also allows
    /// binary contents.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or is too large.
    fn read_secret(&self, path: &str) -> Result<Option<SecretFile>, ProjectFileError> {
        Ok(self.read(path)?.map(SecretFile::from))
    }

    /// Checks that no symlink in the project directory leads `path` out of that directory.
    ///
    /// # Errors
    ///
    /// Returns [`ProjectFileError::LinkEscapes`] if a symlink does so.
    fn check_links(&self, _directory: &str, _path: &str) -> Result<(), ProjectFileError> {
        Ok(())
    }
}

/// The result of reading a Compose project: the app, the work to do before deploying it, and all
/// findings.
#[derive(Debug, Default)]
pub struct ParsedProject {
    /// The app that the files describe. It is incomplete unless `errors` is empty.
    pub app: AppSpec,
    /// The names of the app's services that are included only because one of their profiles is
    /// active.
    pub behind_profile: BTreeSet<ServiceName>,
    /// The names of the services that the files define, but that `app` lacks because none of their
    /// profiles is active.
    pub inactive: BTreeSet<ServiceName>,
    /// The absolute path of the project directory.
    pub directory: String,
    /// The absolute paths of the project's Compose files, in the order in which they were merged.
    pub files: Vec<String>,
    /// The images to build before the deploy, keyed by service name.
    pub builds: BTreeMap<ServiceName, Build>,
    /// The builds whose images other builds use as `service:NAME`, keyed by service name. They have
    /// no cycle.
    pub base_builds: BTreeMap<ServiceName, Build>,
    /// Secrets to store in the cluster before the deploy.
    pub secrets: Vec<NewSecret>,
    /// Warnings about settings that raptor ignores or treats differently. They do not prevent the
    /// deploy.
    pub warnings: Vec<Finding>,
    /// All errors that prevent the deploy, sorted by file and line.
    pub errors: Vec<Finding>,
    /// The merged configuration of all files, as `docker compose config` prints it.
    pub config: serde_json::Value,
}

/// The contents and permissions of the file that provides a secret's value.
pub struct SecretFile {
    /// The file's bytes, which are wiped from memory when dropped.
    pub content: Zeroizing<Vec<u8>>,
    /// The file's Unix permission bits, such as `0o440`.
    pub mode: u32,
    /// The file's user ID and group ID, or `None` if the value does not come from a real file.
    pub owner: Option<(u32, u32)>,
}

impl From<String> for SecretFile {
    fn from(text: String) -> Self {
        let content = Zeroizing::new(text.into_bytes());
        Self { content, mode: resources::DEFAULT_SECRET_MODE, owner: None }
    }
}

/// A secret to store in the cluster, whose value comes from the user's files or environment
/// variables.
#[derive(Clone, PartialEq, Eq)]
pub struct NewSecret {
    /// The name under which the cluster stores the secret, derived from the app's name and the
    /// secret's key.
    pub name: String,
    /// The unencrypted value. Binary contents for a task are encoded in base64.
    pub value: Zeroizing<String>,
}

impl fmt::Debug for NewSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NewSecret").field("name", &self.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
