//! Provisions machines. Pure code turns a server type into steps; a `Host` runs them.
//!
//! `probe` and `check` decide whether a machine can be used. `steps`, `service`, `install`, `setup` and
//! `rollback` are pure and produce shell text. `script` combines it for one session. `runner` runs the whole
//! sequence.

mod agent_setup;
pub mod cloud_init;
mod confinement;
pub mod elf;
pub mod error;
pub mod host_check;
pub mod install;
pub mod module_spec;
pub mod probe;
pub mod rollback;
pub mod runner;
pub mod script;
pub mod service;
pub mod spec;
pub(crate) mod speculative_upload;
pub mod step_script;
pub mod steps;
pub mod uninstall;

pub use error::{ProvisionCause, ProvisionError};
pub use host_check::Requirements;
pub use module_spec::{FileSpec, ModuleInput, StepSpec};
pub use rollback::Rollback;
pub use runner::ProvisionRun;
pub use service::NOT_INSTALLED;
pub use spec::{AgentSpec, HEALTH_TIMEOUT_DEFAULT, InitResponse, ProvisionSpec, RaptorBinary};

#[cfg(test)]
mod tests;
