//! Abstracts how the executor opens drivers and starts the agents of local machines.
//!
//! [`RealInfrastructure`] is the only implementation in the binary. The simulation in `tests/sim`
//! has a fake cloud.

use std::path::Path;

use raptor_api::{ApiClient, ClientError};
use serde_json::Value;

use crate::compute::{self, ComputeError, Driver, SecretLookup};
use crate::config::Home;
use crate::executor::create::start_local_supervisor;

/// The executor's access to drivers and to the agents of local machines, which a simulation can
/// replace.
pub trait Infrastructure: Send + Sync {
    /// Opens the driver of a compute type. [`compute::create_driver`] describes the arguments.
    ///
    /// # Errors
    ///
    /// Fails if the settings are invalid.
    fn open_driver(
        &self,
        compute_type: &str,
        settings: &Value,
        machines: &Path,
        secrets: SecretLookup,
    ) -> Result<Box<dyn Driver>, ComputeError>;

    /// Starts the agent of a local machine. Returns the offset in its log, in bytes, at which this
    /// start begins.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened, or the supervisor cannot be started.
    fn start_agent(&self, home: &Home) -> anyhow::Result<u64>;

    /// Returns a client for the agent of a local machine. The agent need not be running yet.
    ///
    /// # Errors
    ///
    /// Fails if the path of the agent's socket is unusable.
    fn agent_client(&self, home: &Home) -> Result<ApiClient, ClientError>;
}

/// The [`Infrastructure`] that opens real drivers and starts real processes.
#[derive(Debug, Clone, Copy)]
pub struct RealInfrastructure;

impl Infrastructure for RealInfrastructure {
    fn open_driver(
        &self,
        compute_type: &str,
        settings: &Value,
        machines: &Path,
        secrets: SecretLookup,
    ) -> Result<Box<dyn Driver>, ComputeError> {
        compute::create_driver(compute_type, settings, machines, secrets)
    }

    fn start_agent(&self, home: &Home) -> anyhow::Result<u64> {
        start_local_supervisor(home)
    }

    fn agent_client(&self, home: &Home) -> Result<ApiClient, ClientError> {
        ApiClient::new(&home.socket_file())
    }
}
