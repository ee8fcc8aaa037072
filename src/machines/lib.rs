//! Creates, provisions and destroys the machines of a cluster. Both the command line and the agent
//! use this crate.
//!
//! The crate does not decide which machines should exist: `raptor-planner` makes a plan, and this
//! crate performs it. It talks to running agents only through their API.
//!
//! # A tour
//!
//! Start at [`executor::MachineExecutor`]. For `raptor spawn`, it uses the other modules in this
//! order:
//!
//! 1. [`config`] loads the settings, including the compute types, the server types and their
//!    modules. [`needs`] checks that the chosen compute type supports the chosen server type.
//! 2. A driver in [`compute`] creates the machine, for example with Docker or at a cloud provider.
//!    [`infrastructure`] opens the driver, so that the simulation can substitute a fake cloud.
//! 3. [`ssh`] logs in to the machine, runs scripts there and uploads files.
//! 4. [`provision`] checks the machine, applies the modules and installs the agent as a service. If
//!    a step fails, it rolls the changes back.
//! 5. On the machine itself, [`initialise`] creates the machine's key and its [`machine_file`]. The
//!    executor then asks the cluster to admit that key, and waits until the members see the new
//!    agent.
//!
//! `raptor slave` adds an existing machine, so it skips step 2. [`executor::destroy`] removes
//! machines again.
//!
//! The remaining modules support these steps:
//!
//! - [`binary`] inspects raptor binaries, and [`release`] downloads the binary for another
//!   architecture.
//! - [`cluster_key`] and [`recovery_key`] manage the cluster's SSH key and its recovery key.
//! - [`join`] lets a machine join with a ticket, and [`fencing`] stops the tasks of a member that
//!   has missed a [`fence_notice`].
//! - [`program`] and [`hooks`] run the user's commands, and [`backups`] creates archives.
//! - [`machine_facts`] describes the local machine, and [`data_markers`] records which data it holds.

pub mod backups;
pub mod binary;
pub mod cluster_key;
pub mod compute;
pub mod config;
pub mod data_markers;
pub mod executor;
pub mod fence_notice;
pub mod fencing;
pub mod hooks;
pub mod infrastructure;
pub mod initialise;
pub mod join;
pub mod machine_facts;
pub mod machine_file;
pub mod needs;
pub mod operator_logins;
pub mod program;
pub mod provision;
pub mod recovery_key;
pub mod release;
pub mod ssh;
