//! Answers the agent's API: HTTP/1.1 on a unix socket that only the agent's user can open.

mod app_logs;
mod apps;
mod bans;
mod evacuation;
mod files;
mod fleet;
pub(crate) mod peers;
pub mod server;
mod snapshots;
mod volumes;
mod watch;
