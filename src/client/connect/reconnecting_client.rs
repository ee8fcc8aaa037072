//! Streams to members for commands that run for long. If the member that carries them restarts or
//! hangs, the next stream goes through another one.

use std::sync::Arc;

use raptor_api::request::OpenPort;
use raptor_api::{ClientError, UpgradedStream};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::connect::agent::{self, Connection};
use crate::session::Session;

/// Opens streams, and finds another agent when the current one does not answer.
pub struct ReconnectingClient {
    session: Session,
    current: Mutex<Current>,
}

struct Current {
    connection: Arc<Connection>,
    /// When the last search for an agent failed. Requests that waited for it fail, too.
    failed_at: Option<Instant>,
}

impl ReconnectingClient {
    /// Starts with an open connection. Later ones lead to the same cluster, whatever the user selects in
    /// the meantime.
    pub fn new(session: &Session, connection: Connection) -> Self {
        let current = Current { connection: Arc::new(connection), failed_at: None };
        Self { session: session.clone(), current: Mutex::new(current) }
    }

    pub async fn connect(&self, node: &str, port: u16) -> Result<UpgradedStream, ClientError> {
        let began = Instant::now();
        let connection = Arc::clone(&self.current.lock().await.connection);
        match stream(&connection, node, port).await {
            // No byte of the stream was sent, so another agent may open it.
            Err(error) if error.is_agent_gone() => {
                let connection = self.replace(&connection, began).await.ok_or(error)?;
                stream(&connection, node, port).await
            }
            opened => opened,
        }
    }

    /// A connection in place of `lost`. All requests that lost it share the search.
    async fn replace(&self, lost: &Arc<Connection>, began: Instant) -> Option<Arc<Connection>> {
        let mut current = self.current.lock().await;
        if !Arc::ptr_eq(&current.connection, lost) {
            return Some(Arc::clone(&current.connection));
        }
        if current.failed_at.is_some_and(|failed_at| failed_at > began) {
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

/// Opens a stream. The member at its end may take long to answer, the agent may not.
async fn stream(
    through: &Connection,
    node: &str,
    port: u16,
) -> Result<UpgradedStream, ClientError> {
    let request = OpenPort { node: node.to_owned(), port };
    tokio::select! {
        opened = through.client.upgrade(&request) => opened,
        error = through.gone() => Err(error),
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

    /// An agent that refuses all streams, with its own name.
    fn serve(socket: &Path, name: &'static str, genesis: &Genesis) -> tokio::task::JoinHandle<()> {
        let status = json!({
            "node": genesis.founder, "name": name, "cluster": genesis.name,
            "cluster_id": genesis.cluster_id(), "genesis": genesis, "build": "0.1.0", "protocol": 1,
            "pid": 1, "started_at": "2026-11-21T07:30:00Z", "endpoints": [], "document_updates": 1,
            "links": [], "problems": [],
        });
        // A client that keeps its connection would not notice that the listener is gone.
        let status = ([("connection", "close")], status.to_string());
        let refusal = json!({ "code": "refused", "message": name }).to_string();
        let refusal = (StatusCode::BAD_GATEWAY, [("connection", "close")], refusal);
        let router = Router::new()
            .route("/v1/status", get(|| async { status }))
            .route("/v1/connect/{node}/{port}", get(|| async { refusal }));
        let listener = UnixListener::bind(socket).unwrap();
        tokio::spawn(async move { drop(axum::serve(listener, router).await) })
    }

    async fn answer(client: &ReconnectingClient) -> String {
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
            contexts.remember(&genesis.name, Some(&genesis), &endpoint);
        }
        contexts.save(home.path()).unwrap();
        let server = serve(&first, "first", &genesis);
        let other = serve(&second, "second", &genesis);
        let folder = home.path().display().to_string();
        let session = Session::new(&folder);
        let connection = agent::open(&session).await.unwrap();
        let client = ReconnectingClient::new(&session, connection);
        assert_eq!(answer(&client).await, "first");

        // An SSH tunnel to a machine that is off accepts connections and closes them.
        server.abort();
        assert!(server.await.unwrap_err().is_cancelled());
        std::fs::remove_file(&first).unwrap();
        let tunnel = UnixListener::bind(&first).unwrap();
        let tunnel = tokio::spawn(async move { while tunnel.accept().await.is_ok() {} });
        assert_eq!(answer(&client).await, "second");

        // The first one is back, and the second one is gone.
        other.abort();
        tunnel.abort();
        assert!(other.await.is_err() && tunnel.await.is_err());
        std::fs::remove_file(&first).unwrap();
        std::fs::remove_file(&second).unwrap();
        let _server = serve(&first, "first", &genesis);
        assert_eq!(answer(&client).await, "first");
    }
}
