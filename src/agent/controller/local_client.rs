//! The cluster client of the agent itself. It uses the event loop instead of HTTP.

use std::sync::Arc;

use raptor_api::{AdmitRequest, AgentError, BootstrapInfo, WriteRequest};
use raptor_machines::config::ArtefactStore;
use raptor_machines::executor::{ClientFuture, ClusterClient, ClusterError};
use raptor_model::{Genesis, Member};
use serde_json::Value;

use crate::handle::{AgentHandle, Command};

/// A client for the agent in this process.
pub struct LocalClient(AgentHandle, ArtefactStore);

impl LocalClient {
    /// Creates a client; `artefacts` are the agent's.
    pub fn open(handle: AgentHandle, artefacts: ArtefactStore) -> Arc<dyn ClusterClient> {
        Arc::new(Self(handle, artefacts))
    }
}

#[allow(clippy::needless_pass_by_value)] // What `map_err` hands over.
fn to_cluster_error(error: AgentError) -> ClusterError {
    ClusterError::Refused(error.to_api())
}

impl ClusterClient for LocalClient {
    fn members(&self) -> ClientFuture<'_, Vec<Member>> {
        Box::pin(async { self.0.ask(Command::Members).await.map_err(to_cluster_error) })
    }

    fn document(&self) -> ClientFuture<'_, Value> {
        Box::pin(async {
            // In the API's form, which includes the cluster's id.
            self.0.ask(Command::Document).await.map_err(to_cluster_error)
        })
    }

    fn artefact(&self, digest: String) -> ClientFuture<'_, Vec<u8>> {
        Box::pin(async move {
            let missing = || AgentError::NotFound(format!("the artefact {digest} is missing"));
            let path = self.1.find(&digest).ok_or_else(|| to_cluster_error(missing()))?;
            tokio::fs::read(path).await.map_err(|_| to_cluster_error(missing()))
        })
    }

    fn genesis(&self) -> ClientFuture<'_, Genesis> {
        Box::pin(async { Ok(self.0.ask(Command::Status).await.map_err(to_cluster_error)?.genesis) })
    }

    fn write(&self, request: WriteRequest) -> ClientFuture<'_, ()> {
        Box::pin(async move {
            self.0.ask(|reply| Command::Write(request, reply)).await.map_err(to_cluster_error)
        })
    }

    fn admit(&self, request: AdmitRequest) -> ClientFuture<'_, BootstrapInfo> {
        Box::pin(async move {
            self.0.ask(|reply| Command::Admit(request, reply)).await.map_err(to_cluster_error)
        })
    }

    fn introduce(&self, bootstrap: BootstrapInfo) -> ClientFuture<'_, ()> {
        Box::pin(async move {
            let introduced = self.0.ask(|reply| Command::Introduce(bootstrap, reply));
            introduced.await.map_err(to_cluster_error)
        })
    }

    fn evict(&self, node: String) -> ClientFuture<'_, ()> {
        Box::pin(async move {
            self.0
                .ask(|reply| Command::Evict(node, reply))
                .await
                .map(drop)
                .map_err(to_cluster_error)
        })
    }
}
