//! The agent that runs on every member. Each top-level module is one feature, and `ARCHITECTURE.md` shows which
//! features may import which.
//!
//! The agent must not block its event loop (`node`), print for users, or make decisions that the planner can make
//! without I/O.

mod alerts;
pub mod backups;
pub mod bans;
mod blobs;
pub mod cluster;
pub mod daemon;
mod fleet;
mod hooks;
pub mod host;
pub mod ingress;
mod journal;
pub mod monitors;
pub mod net;
pub mod node;
pub mod peers;
pub mod process;
mod ring;
mod scheduler;
pub mod secrets;
pub mod server;
pub mod tasks;
pub mod upgrade;
mod usage;
pub mod volumes;
