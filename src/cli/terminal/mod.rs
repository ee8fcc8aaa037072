//! The user's terminal: raw mode, hidden input, and sessions on other machines.

pub mod input;
pub mod session;
pub mod ssh_login;

pub use ssh_login::SshResult;
