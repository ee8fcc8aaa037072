//! Requests to the API of another member's agent.

use axum::body::{Body, to_bytes};
use axum::http::header::HOST;
use axum::http::{Method, Request, Response};
use bytes::Bytes;
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use raptor_api::{AgentError, ApiError, BODY_SIZE_MAX};
use raptor_model::NodeId;
use serde::de::DeserializeOwned;

use crate::AgentContext;

impl AgentContext {
    /// Sends a request, and returns the beginning of the answer.
    ///
    /// # Errors
    /// The member cannot be reached.
    pub async fn send_to(
        &self,
        node: NodeId,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Body>, AgentError> {
        let failed =
            |error: hyper::Error| AgentError::Unavailable(format!("{}: {error}", node.short()));
        let stream = self.api_of(node).await?;
        let (mut sender, connection) = handshake(TokioIo::new(stream)).await.map_err(failed)?;
        tokio::spawn(connection);
        let request = Request::builder().method(method).uri(path).header(HOST, "agent");
        let request = request.body(Body::from(body));
        let request = request.map_err(|error| AgentError::Bug(error.to_string()))?;
        let answer = sender.send_request(request).await.map_err(failed)?;
        Ok(answer.map(Body::new))
    }

    /// Sends a request and reads its answer.
    ///
    /// # Errors
    /// The member cannot be reached, or refuses.
    pub async fn ask_member<T: DeserializeOwned>(
        &self,
        node: NodeId,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T, AgentError> {
        let answer = self.send_to(node, method, path, body).await?;
        let status = answer.status();
        let failed = |why: String| AgentError::Unavailable(format!("{}: {why}", node.short()));
        let bytes = to_bytes(answer.into_body(), BODY_SIZE_MAX).await;
        let bytes = bytes.map_err(|error| failed(error.to_string()))?;
        if !status.is_success() {
            let error = serde_json::from_slice::<ApiError>(&bytes);
            return Err(failed(error.map_or_else(|_| status.to_string(), |error| error.message)));
        }
        serde_json::from_slice(&bytes).map_err(|error| failed(error.to_string()))
    }
}
