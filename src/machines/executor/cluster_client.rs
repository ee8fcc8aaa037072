//! The cluster's API, as the code that creates and destroys machines uses it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use raptor_api::{AdmitRequest, ApiError, BootstrapInfo, Duplex, WriteRequest};
use raptor_model::{Genesis, Member, NodeId};
use serde_json::Value;

use crate::config::Home;
use crate::ssh::Host;

/// The future of an answer of the cluster.
pub type ClientFuture<'a, T> = BoxFuture<'a, Result<T, ClusterError>>;

/// The requests to a cluster that executing a plan needs. The command line implements it over HTTP.
pub trait ClusterClient: Send + Sync {
    /// Lists all members.
    fn members(&self) -> ClientFuture<'_, Vec<Member>>;
    /// Returns the whole document.
    fn document(&self) -> ClientFuture<'_, Value>;
    /// Returns the artefact whose SHA-256 is `digest`.
    fn artefact(&self, digest: String) -> ClientFuture<'_, Vec<u8>>;
    /// Returns the cluster's genesis: its id and its first members.
    fn genesis(&self) -> ClientFuture<'_, Genesis>;
    /// Changes the document. The change is on disk when this returns.
    fn write(&self, request: WriteRequest) -> ClientFuture<'_, ()>;
    /// Accepts a new member's key.
    fn admit(&self, request: AdmitRequest) -> ClientFuture<'_, BootstrapInfo>;
    /// Gives the connected agent the endpoints of members to connect to.
    fn introduce(&self, bootstrap: BootstrapInfo) -> ClientFuture<'_, ()>;
    /// Evicts a member, by id.
    fn evict(&self, node: String) -> ClientFuture<'_, ()>;
    /// The id of the member that answers.
    fn node(&self) -> ClientFuture<'_, NodeId> {
        Box::pin(async { Err(no_relay()) })
    }
    /// Opens a stream of datagrams between this member's agent and the member `far`.
    fn relay(&self, _far: NodeId) -> ClientFuture<'_, Box<dyn Duplex>> {
        Box::pin(async { Err(no_relay()) })
    }
    /// Runs a program on a member. Returns its exit status, or `None` if the member does not answer.
    fn run(&self, _node: NodeId, _argv: Vec<String>) -> ClientFuture<'_, Option<i32>> {
        Box::pin(async { Ok(None) })
    }
}

fn no_relay() -> ClusterError {
    ClusterError::Unreachable("this client opens no relays".to_owned())
}

/// Why a request to the cluster failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The cluster refused the request.
    #[error("{}", .0.message)]
    Refused(ApiError),
    /// No agent answers.
    #[error("{0}")]
    Unreachable(String),
}

/// Where an agent runs.
#[derive(Clone)]
pub enum AgentLocation {
    /// On this computer, just started.
    Local {
        /// The agent's home folder.
        home: Home,
        /// Offset in its log, in bytes, at which this start begins.
        log_start: u64,
    },
    /// On a host that is reached through SSH.
    Host {
        host: Arc<dyn Host>,
        /// True if the agent runs as root and the login user is not root.
        sudo: bool,
    },
}

/// Connects to agents. The command line implements it.
pub trait AgentConnector: Send + Sync {
    /// Waits until the agent answers and returns a client for it.
    fn open(&self, way: AgentLocation) -> ClientFuture<'_, Arc<dyn ClusterClient>>;
}
