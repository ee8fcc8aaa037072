//! Serves the agent's API over HTTP.

mod app_logs;
mod apps;
mod artefacts;
mod images;
pub mod server;
mod volumes;
