//! Sends typed API requests to any member.

use std::sync::Arc;
use std::time::Duration;

use raptor_api::transport::Transport;
use raptor_api::{AgentError, ApiClient, ClientError, Request};
use raptor_model::{NodeId, Status};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::peers::client::PeerClient;

/// Sends typed requests to the API of any member, including this one. Clones are cheap.
#[derive(Clone)]
pub(crate) struct MemberApi {
    cluster: Cluster,
    peers: PeerClient,
    /// The transport to this agent's own handlers, which grants the rights of the machine's owner.
    local: Arc<dyn Transport>,
}

impl MemberApi {
    pub(crate) fn new(cluster: Cluster, peers: PeerClient, local: Arc<dyn Transport>) -> Self {
        Self { cluster, peers, local }
    }

    /// Returns a client for the agent of `node`. Requests to this member stay within the process.
    pub fn client(&self, node: NodeId) -> ApiClient {
        if node == self.cluster.me() {
            ApiClient::with_transport(Arc::clone(&self.local))
        } else {
            self.peers.api(node)
        }
    }

    /// Sends a request to the agent of `node`. There is no timeout, so the caller must set one.
    pub async fn call<R>(&self, node: NodeId, request: &R) -> Result<R::Response, AgentError>
    where
        R: Request<Response: DeserializeOwned>,
    {
        Ok(self.client(node).call(request).await?)
    }

    /// Like [`Self::call`], with the timeout `limit`.
    ///
    /// # Errors
    ///
    /// Also fails with [`AgentError::Unavailable`] if the response takes longer than `limit`.
    pub(crate) async fn call_with_timeout<R>(
        &self,
        limit: Duration,
        node: NodeId,
        request: &R,
    ) -> Result<R::Response, AgentError>
    where
        R: Request<Response: DeserializeOwned>,
    {
        match timeout(limit, self.call(node, request)).await {
            Ok(response) => response,
            Err(_) => {
                Err(AgentError::Unavailable(format!("{} did not respond in time", node.short())))
            }
        }
    }

    /// Like [`Self::call`], but names the member in errors, and fails at once if the member is
    /// known to be down.
    pub(crate) async fn call_member<R>(
        &self,
        node: NodeId,
        request: &R,
    ) -> Result<R::Response, AgentError>
    where
        R: Request<Response: DeserializeOwned>,
    {
        let member = self.cluster.find_member(node.to_string()).await?;
        if !matches!(member.status, Status::Alive | Status::Suspect) {
            return Err(AgentError::Unavailable(format!("{} is unreachable", member.name)));
        }
        let response = self.client(node).call(request).await;
        response.map_err(|error| match error_without_member_name(error) {
            AgentError::Unavailable(reason) => {
                AgentError::Unavailable(with_member_name(member.name.as_str(), &reason))
            }
            other => other,
        })
    }
}

/// Puts the name of a member before its error `message`, unless the message begins with that name.
/// A member names itself if it has failed in a request to its own API.
pub(crate) fn with_member_name(name: &str, message: &str) -> String {
    let prefix = format!("{name}: ");
    format!("{prefix}{}", message.strip_prefix(&prefix).unwrap_or(message))
}

/// Converts the error of a request to a member, for a message that already names that member.
pub(crate) fn error_without_member_name(error: ClientError) -> AgentError {
    match error {
        ClientError::MemberUnreachable { cause, .. } => {
            AgentError::Unavailable(cause.describe("it"))
        }
        other => other.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_each_member_once() {
        assert_eq!(with_member_name("a", "cannot write"), "a: cannot write");
        assert_eq!(with_member_name("a", "a: cannot write"), "a: cannot write");
        assert_eq!(with_member_name("a", "ab: cannot write"), "a: ab: cannot write");
    }
}
