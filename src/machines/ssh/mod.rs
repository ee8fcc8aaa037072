//! Runs commands on hosts and copies files to them, through OpenSSH or on this computer; tests use
//! `mock_host`.
//!
//! `host` is the interface, `session_runner` implements it for any [`transport::Transport`], and `shell`
//! contains the shell text that runs on the other side; `openssh` and `local` are the transports.

pub mod control_path;
pub mod error;
pub mod host;
pub mod install_paths;
pub mod keys;
pub mod known_hosts;
pub mod local;
#[cfg(test)]
pub mod mock_host;
pub mod openssh;
pub mod quote;
pub mod session_runner;
pub mod stderr_parser;
pub mod target;
pub mod upload;

mod parent_death;
mod session;
mod shell;
mod transport;

pub use error::{HostError, SshCause};
pub use host::SudoPassword;
pub use host::{Command, CommandOutput, FileContent, Host, Script, Upload, Uploaded};
pub use install_paths::InstallPaths;
pub use keys::SecretFile;
pub use known_hosts::{KnownHosts, configured_login};
pub use local::LocalHost;
#[cfg(test)]
pub use mock_host::{HostAnswer, HostCall, MockHost};
pub use openssh::OpenSshHost;
pub use target::SshTarget;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
