//! Opens TCP streams to members for long-running commands. If the agent that relays the streams
//! restarts or hangs, the next stream goes through another agent.

use std::sync::Arc;

use raptor_api::request::OpenPort;
use raptor_api::{ClientError, UpgradedStream};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::connect::agent::{self, Connection};
use crate::session::Session;

/// A client that opens TCP streams to members, and switches to another agent when its agent is
/// unreachable.
pub struct ReconnectingClient {
    session: Session,
    current: Mutex<CurrentConnection>,
}

/// The connection that new streams use.
struct CurrentConnection {
    connection: Arc<Connection>,
    /// When the last search for an agent failed. Requests that waited for that search fail too.
    failed_at: Option<Instant>,
}

impl ReconnectingClient {
    /// Creates a client from an open connection. Later connections lead to the same cluster, even
    /// if the user selects another cluster in the meantime.
    pub fn new(session: &Session, connection: Connection) -> Self {
        let current = CurrentConnection { connection: Arc::new(connection), failed_at: None };
        Self { session: session.clone(), current: Mutex::new(current) }
    }

    /// Opens a stream to the TCP `port` of the member `node`.
    ///
    /// # Errors
    ///
    /// Fails if no agent is reachable, or if the agent cannot connect to that port.
    pub async fn connect(&self, node: &str, port: u16) -> Result<UpgradedStream, ClientError> {
        let started = Instant::now();
        let connection = Arc::clone(&self.current.lock().await.connection);
        match open_stream(&connection, node, port).await {
            // No byte of the stream was sent, so another agent may open it.
            Err(error) if error.is_agent_gone() => {
                let connection = self.replace(&connection, started).await.ok_or(error)?;
                open_stream(&connection, node, port).await
            }
            opened => opened,
        }
    }

    /// Returns a connection that replaces `lost`, or `None` if no agent is reachable. All requests
    /// that lost the same connection share one search.
    async fn replace(&self, lost: &Arc<Connection>, started: Instant) -> Option<Arc<Connection>> {
        let mut current = self.current.lock().await;
        if !Arc::ptr_eq(&current.connection, lost) {
            return Some(Arc::clone(&current.connection));
        }
        if current.failed_at.is_some_and(|failed_at| failed_at > started) {
            return None;
        }
        match Box::pin(agent::reopen(&self.session, lost)).await {
            Ok(found) => {
                current.connection = Arc::new(found);
                Some(Arc::clone(&current.connection))
            }
            Err(error) => {
                self.session.alert(&format!("lost the connection to {}", lost.status.name));
                self.session.alert(error.render(false).trim_end());
                current.failed_at = Some(Instant::now());
                None
            }
        }
    }
}

/// Opens a stream through an agent. The target member may take long to respond, but the request
/// fails if the relaying agent hangs.
async fn open_stream(
    through: &Connection,
    node: &str,
    port: u16,
) -> Result<UpgradedStream, ClientError> {
    let request = OpenPort { node: node.to_owned(), port };
    tokio::select! {
        opened = through.client.upgrade(&request) => opened,
        error = through.wait_until_gone() => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::get;
    use raptor_model::Genesis;
    use raptor_model::identity::testing::key;
    use serde_json::json;
    use tokio::net::UnixListener;

    use super::*;
    use crate::connect::contexts::Contexts;
    use crate::connect::endpoint::Endpoint;

    /// Starts a fake agent that rejects every stream, with its own name as the error message.
    fn serve(socket: &Path, name: &'static str, genesis: &Genesis) -> tokio::task::JoinHandle<()> {
        let status = json!({
            "node": genesis.founder, "name": name, "cluster": genesis.name,
            "cluster_id": genesis.cluster_id(), "genesis": genesis, "build": "0.1.0", "protocol": 1,
            "pid": 1, "started_at": "2026-11-21T07:30:00Z", "endpoints": [], "document_updates": 1,
            "links": [], "problems": [],
        });
        // A client that keeps its connection would not notice that the listener is gone.
        let status = ([("connection", "close")], status.to_string());
        let rejection = json!({ "code": "refused", "message": name }).to_string();
        let rejection = (StatusCode::BAD_GATEWAY, [("connection", "close")], rejection);
        let router = Router::new()
            .route("/v1/status", get(|| async { status }))
            .route("/v1/connect/{node}/{port}", get(|| async { rejection }));
        let listener = UnixListener::bind(socket).unwrap();
        tokio::spawn(async move { drop(axum::serve(listener, router).await) })
    }

    async fn responding_agent(client: &ReconnectingClient) -> String {
        client.connect("db-1", 80).await.err().unwrap().to_string()
    }

    #[tokio::test]
    async fn streams_go_through_another_member_when_theirs_is_gone() {
        let home = tempfile::tempdir().unwrap();
        let [first, second] = ["first.sock", "second.sock"].map(|name| home.path().join(name));
        let name = "lab".parse().unwrap();
        let genesis = Genesis { founder: key(0).node_id(), nonce: 1, name };
        let mut contexts = Contexts::default();
        for socket in [&second, &first] {
            let endpoint = Endpoint::Unix(socket.clone());
            contexts.remember_as_preferred(&genesis.name, Some(&genesis), &endpoint);
        }
        contexts.save(home.path()).unwrap();
        let server = serve(&first, "first", &genesis);
        let other = serve(&second, "second", &genesis);
        let directory = home.path().display().to_string();
        let session = Session::new(&directory);
        let connection = agent::open(&session).await.unwrap();
        let client = ReconnectingClient::new(&session, connection);
        assert_eq!(responding_agent(&client).await, "first");

        // An SSH tunnel to a machine that is off accepts connections and closes them.
        server.abort();
        assert!(server.await.unwrap_err().is_cancelled());
        std::fs::remove_file(&first).unwrap();
        let tunnel = UnixListener::bind(&first).unwrap();
        let tunnel = tokio::spawn(async move { while tunnel.accept().await.is_ok() {} });
        assert_eq!(responding_agent(&client).await, "second");

        // The first agent is back, and the second is gone.
        other.abort();
        tunnel.abort();
        assert!(other.await.is_err() && tunnel.await.is_err());
        std::fs::remove_file(&first).unwrap();
        std::fs::remove_file(&second).unwrap();
        let _server = serve(&first, "first", &genesis);
        assert_eq!(responding_agent(&client).await, "first");
    }
}
