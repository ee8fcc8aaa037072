//! Serves the agent's API on its unix socket, and the streams that other members open.

pub mod access;
pub mod app_logs;
pub mod apps;
pub mod bans;
pub mod context;
pub mod evacuation;
pub mod exec;
pub mod files;
pub mod fleet;
pub mod peer_streams;
pub mod presence;
pub mod routes;
pub mod snapshots;
pub mod volumes;
pub mod watch;
