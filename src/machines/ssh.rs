//! Runs commands on hosts and copies files to them, either through OpenSSH or on the local host.
//!
//! [`Host`] is the interface. [`OpenSshHost`] implements it for the remote host that an
//! [`SshTarget`] describes, and [`LocalHost`] implements it for the host on which raptor runs. Both
//! share the logic in `session_runner`, and the shell code in [`shell`] that runs on the other
//! side. Tests use `mock_host`.

pub(crate) mod error;
pub(crate) mod host;
pub(crate) mod install_paths;
pub mod keys;
pub(crate) mod known_hosts;
pub(crate) mod local;
#[cfg(test)]
pub(crate) mod mock_host;
pub mod openssh;
pub(crate) mod session_runner;
pub(crate) mod stderr_parser;
pub(crate) mod target;
pub(crate) mod upload;

mod parent_death;
mod session;
pub mod shell;
mod sudo;

pub use error::{HostError, SshCause};
pub use host::{
    Command, CommandOutput, FileContent, Host, Script, SudoPassword, Upload, UploadOutcome,
};
pub use install_paths::InstallPaths;
pub use keys::SecretFile;
pub(crate) use known_hosts::configured_login;
pub use known_hosts::{KnownHosts, resolved_destination};
pub use local::LocalHost;
#[cfg(test)]
pub(crate) use mock_host::{HostCall, HostResponse, MockHost};
pub use openssh::OpenSshHost;
pub use sudo::{SudoAuth, SudoQuestion};
pub use target::SshTarget;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
