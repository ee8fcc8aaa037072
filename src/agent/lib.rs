//! The agent that runs on every member. One event loop (`core`) owns its sockets, timers and state; the
//! controllers for machines, services and certificates and the API (`http`) send it commands.
//!
//! It must not block that loop, print for people, or make decisions that the planner can make without I/O.

pub mod backups;
pub mod bans;
pub mod blobs;
pub mod cluster;
pub mod daemon;
pub mod fleet;
pub mod host;
pub mod ingress;
pub mod journal;
pub mod monitors;
pub mod net;
pub mod node;
pub mod peers;
pub mod process;
pub mod ring;
pub mod scheduler;
pub mod secrets;
pub mod server;
pub mod tasks;
pub mod upgrade;
pub mod volumes;
