//! Finds the agent that a command talks to.
//!
//! [`agent`] tries this home's own agent, then the endpoints that [`contexts`] stores, then those that the
//! drivers list (`endpoint_cache`). `reconnect_members` steps in if the member that answers is cut off, and
//! [`reconnecting_client`] or [`cluster_watch`] if it goes away during a long command.

pub mod agent;
pub mod ci_job;
pub mod cluster_watch;
pub mod contexts;
pub mod endpoint;
pub(crate) mod endpoint_cache;
pub mod known_clusters;
pub mod login;
pub mod reconnect_members;
pub mod reconnecting_client;
pub(crate) mod ssh_login;
