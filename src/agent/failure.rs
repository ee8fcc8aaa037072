//! Why an agent does not start, or has stopped.

use raptor_machines::initialise::HomeError;
use raptor_mesh::{SocketError, StreamError};
use raptor_store::document::DocumentStoreError;
use raptor_sys::clock::RandomError;
use raptor_sys::file_lock::LockError;

/// Why an agent does not start, or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum AgentFailure {
    /// The home cannot be used.
    #[error(transparent)]
    Home(#[from] HomeError),
    /// Another agent is running in this home.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The machine has not joined a cluster.
    #[error(
        "this machine does not belong to a cluster yet; `raptor join` or `raptor spawn` changes that"
    )]
    NoCluster,
    #[error("this machine was evicted from cluster {0}")]
    Evicted(String),
    /// Another machine uses the same key.
    #[error(
        "another running machine has the same key as {0}: one of the two is a copy; \
         run `raptor clean` on the copy"
    )]
    Copied(String),
    /// The document cannot be read.
    #[error(transparent)]
    Store(#[from] DocumentStoreError),
    /// The mesh's UDP socket cannot be opened.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// Streams cannot be set up.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// This machine is not in the network that the cluster uses.
    #[error("this machine has no address in the network {0} (mesh.network)")]
    NoNetwork(String),
    /// The system has no randomness.
    #[error(transparent)]
    Random(#[from] RandomError),
    #[error(
        "the operating system refused a thread or a signal handler; `ulimit -u` shows the limit"
    )]
    System(#[source] std::io::Error),
}
