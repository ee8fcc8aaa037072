//! Finds the agent that a command talks to.
//!
//! [`agent`] first tries the agent of this home directory, then the endpoints that [`contexts`]
//! stores, and then the machines that the compute drivers list (`endpoint_cache`).
//! [`reconnect_members`] looks for a better member if the first is cut off from the cluster.
//! [`reconnecting_client`] and [`cluster_watch`] switch to another member if the connection is lost
//! during a long command.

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
