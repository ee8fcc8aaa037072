//! The agent that runs on every member. One event loop (`core`) owns its sockets, timers and state; the
//! controllers for machines, services and certificates and the API (`http`) send it commands.
//!
//! It must not block that loop, print for people, or make decisions that the planner can make without I/O.

pub(crate) mod artefact_fetcher;
pub mod backups;
pub mod bans;
pub mod certificates;
pub(crate) mod cluster;
pub mod configuration_problems;
pub(crate) mod context;
pub mod controller;
pub(crate) mod controller_driver;
pub(crate) mod core;
pub(crate) mod disks;
pub(crate) mod event_loop;
pub mod exec;
pub(crate) mod handle;
pub mod host;
pub mod http;
pub(crate) mod images;
pub mod join;
pub mod journal;
pub(crate) mod module_reports;
pub mod net;
pub mod panics;
pub mod presence;
pub(crate) mod project_fetcher;
pub(crate) mod ring;
pub mod secrets;
pub mod services;
pub mod start;
pub(crate) mod state;
pub mod supervisor;
pub mod upgrade;

pub use context::AgentContext;
pub use start::AgentFailure;
