//! Serves the agent's API on its unix socket, and the streams that other members open.

pub(crate) mod access;
mod app_commands;
mod app_logs;
mod apps;
mod bans;
pub mod context;
mod evacuation;
mod exec;
mod files;
mod fleet;
mod migration;
mod peer_limit;
pub(crate) mod peer_streams;
mod presence;
pub(crate) mod prometheus;
mod remote_access;
mod removal_orders;
pub mod routes;
mod snapshots;
mod usage;
mod volumes;
mod watch;
