//! Answers the agent's API: HTTP/1.1 on a unix socket that only the agent's user can open.

pub mod access;
pub mod app_logs;
pub mod apps;
pub mod bans;
pub mod context;
pub mod evacuation;
pub mod files;
pub mod fleet;
pub mod peer_streams;
pub mod presence;
pub mod routes;
pub mod snapshots;
pub mod volumes;
pub mod watch;
