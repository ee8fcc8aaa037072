//! Finds the agent that a command talks to.

pub mod agent;
pub mod contexts;
pub mod endpoint;
pub(crate) mod endpoint_cache;
pub(crate) mod failure;
pub(crate) mod local_clusters;
pub(crate) mod reconnect_members;
pub mod reconnecting_client;
pub(crate) mod rediscover;
pub mod ssh_tunnel;

pub use agent::Connection;
pub use contexts::{Context, Contexts};
pub use endpoint::{Endpoint, SshEndpoint};
pub use reconnecting_client::ReconnectingClient;
