//! Runs commands on hosts and copies files to them, through OpenSSH or on this computer; tests use
//! `mock_host`.
//!
//! `host` is the interface, `session_runner` implements it for any [`transport::Transport`], and `shell`
//! contains the shell text that runs on the other side; `openssh` and `local` are the transports.

pub mod control_path;
pub mod error;
pub mod host;
pub mod install_paths;
pub mod known_hosts;
pub mod limits;
pub mod local;
#[cfg(test)]
pub mod mock_host;
pub mod openssh;
pub mod quote;
pub mod secret_file;
pub(crate) mod session_runner;
pub mod stderr_parser;
pub mod sudo;
pub mod target;
pub mod unlock;
pub mod upload;

mod failed_login;
mod hint;
mod host_key_lookup;
mod key_problems;
mod master;
mod parent_death;
mod pipe;
mod session;
mod shell;
mod transport;

pub use error::{HostError, SshCause};
pub use host::{Command, CommandOutput, FileContent, Host, Script, Upload, Uploaded};
pub use host_key_lookup::configured_login;
pub use install_paths::InstallPaths;
pub use known_hosts::KnownHosts;
pub use local::LocalHost;
#[cfg(test)]
pub use mock_host::{HostAnswer, HostCall, MockHost};
pub use openssh::OpenSshHost;
pub use secret_file::SecretFile;
pub use sudo::SudoPassword;
pub use target::SshTarget;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
