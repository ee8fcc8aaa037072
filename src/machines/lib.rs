//! Creates, adds and destroys machines: SSH, the compute drivers, the configuration with its modules,
//! provisioning, and the executor that performs a plan with them. Commands and agents both use it.
//!
//! It must not decide which machines should exist (the planner does), and it reaches an agent only through
//! the API.

pub mod cluster_key;
pub mod compute;
pub mod config;
pub mod data_notes;
pub mod executor;
pub mod infrastructure;
pub mod initialise;
pub mod machine_facts;
pub mod machine_file;
pub mod needs;
pub mod program;
pub mod provision;
pub mod recovery_key;
pub mod release;
pub mod ssh;
