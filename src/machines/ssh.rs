//! Runs commands on hosts and copies files to them, through OpenSSH or on this computer.
//!
//! `host` is the interface, and `session_runner` implements it for any transport: `openssh` or `local`.
//! `shell` has the shell text that runs on the other side. Tests use `mock_host`.

pub mod error;
pub mod host;
pub(crate) mod install_paths;
pub mod keys;
pub(crate) mod known_hosts;
pub(crate) mod local;
#[cfg(test)]
pub mod mock_host;
pub mod openssh;
pub mod session_runner;
pub(crate) mod stderr_parser;
pub mod target;
pub mod upload;

mod parent_death;
mod session;
pub mod shell;
mod sudo;

pub use error::{HostError, SshCause};
pub use host::{Command, CommandOutput, FileContent, Host, Script, SudoPassword, Upload, Uploaded};
pub use install_paths::InstallPaths;
pub use keys::SecretFile;
pub use known_hosts::{KnownHosts, configured_login, resolved_destination};
pub use local::LocalHost;
#[cfg(test)]
pub use mock_host::{HostAnswer, HostCall, MockHost};
pub use openssh::OpenSshHost;
pub use sudo::{SudoAuth, SudoQuestion};
pub use target::SshTarget;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
