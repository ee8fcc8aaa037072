//! Tests the client against a small server on a unix socket.

use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::extract::{Path as Segment, Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hyper_util::rt::TokioIo;
use raptor_model::{FieldChange, Selector};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::TerminalRequest;
use crate::request::{GetDocumentLog, ListTickets, OpenPort, OpenTerminal, VersionedApps};
use crate::transport::json_response;

type Seen = Arc<Mutex<Vec<String>>>;

async fn echo_upgraded(request: axum::extract::Request) -> Response {
    let protocol = request.headers()[header::UPGRADE].clone();
    tokio::spawn(async move {
        let upgraded = hyper::upgrade::on(request).await.unwrap();
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgraded));
        tokio::io::copy(&mut reader, &mut writer).await.unwrap();
        writer.shutdown().await.unwrap();
    });
    let headers = [(header::CONNECTION, "Upgrade".parse().unwrap()), (header::UPGRADE, protocol)];
    (axum::http::StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

fn router(seen: Seen) -> Router {
    let reject = |Segment(node): Segment<String>| async move {
        let message = format!("no member {node}");
        let body = json!({"code": "not_found", "message": message, "hint": "raptor members"});
        (axum::http::StatusCode::NOT_FOUND, Json(body))
    };
    let write = |State(seen): State<Seen>, Json(body): Json<Value>| async move {
        seen.lock().unwrap().push(body.to_string());
        axum::http::StatusCode::NO_CONTENT
    };
    let exec = || async {
        let lines = "{\"event\":\"targets\",\"nodes\":[\"a\"]}\n\
                     {\"event\":\"acknowledged\",\"node\":\"a\"}\n";
        Body::from(lines)
    };
    let log = |Query(query): Query<Vec<(String, String)>>, State(seen): State<Seen>| async move {
        seen.lock().unwrap().push(format!("{query:?}"));
        Json(json!([]))
    };
    let terminal = |Query(query): Query<Vec<(String, String)>>,
                    State(seen): State<Seen>,
                    request: axum::extract::Request| async move {
        seen.lock().unwrap().push(format!("{query:?}"));
        echo_upgraded(request).await
    };
    Router::new()
        .route("/v1/status", get(|| async { "not json" }))
        .route("/v1/members/{node}", axum::routing::delete(reject))
        .route("/v1/document", post(write))
        .route("/v1/document/log", get(log))
        .route("/v1/exec", post(exec))
        .route("/v1/terminal/{node}", get(terminal))
        .route("/v1/connect/{node}/{port}", get(echo_upgraded))
        .with_state(seen)
}

struct Server {
    client: ApiClient,
    seen: Seen,
    _directory: tempfile::TempDir,
}

fn serve() -> Server {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("agent.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let seen = Seen::default();
    let service = router(seen.clone());
    tokio::spawn(async move { axum::serve(listener, service).await });
    Server { client: ApiClient::new(&socket).unwrap(), seen, _directory: directory }
}

#[tokio::test]
async fn api_client_escapes_node_names_and_returns_the_server_error() {
    let server = serve();
    let error = server.client.force_evict("../../x y").await.unwrap_err();
    assert_eq!(error, AgentError::NotFound("no member ../../x y".to_owned()).into());

    let error = server.client.call(&ListTickets).await.unwrap_err();
    let start =
        "the agent responded to /v1/tickets with status 404 Not Found: its raptor may be older";
    assert!(error.to_string().starts_with(start), "{error}");
}

#[tokio::test]
async fn evict_is_retried_when_the_response_is_lost() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("agent.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let client = ApiClient::new(&socket).unwrap();
    let gone = "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    for responses in [["", gone], [gone, ""]] {
        let serve = async {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                assert!(request[..read].starts_with(b"DELETE /v1/members/ann "));
                stream.write_all(response.as_bytes()).await.unwrap();
                if !response.is_empty() {
                    break;
                }
            }
        };
        let request =
            crate::request::Evict { node: "ann".to_owned(), force: false, destroys_machine: false };
        let (evicted, ()) = tokio::join!(client.send_eviction(request), serve);
        assert_eq!(evicted.is_ok(), responses[0].is_empty(), "{evicted:?}");
    }
}

#[tokio::test]
async fn response_that_is_not_json_is_reported_as_malformed() {
    let error = serve().client.status().await.unwrap_err();
    assert!(matches!(&error, ClientError::Malformed { request, .. } if request == "/v1/status"));
}

#[tokio::test]
async fn connecting_to_a_missing_agent_socket_reports_the_cause() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("agent.sock");
    let error = ApiClient::new(&socket).unwrap().status().await.unwrap_err();
    let ClientError::Unreachable { why, .. } = error else { panic!("{error}") };
    assert!(why.contains("No such file"), "{why}");
}

#[tokio::test]
async fn api_client_sends_changes_and_query_parameters_in_the_api_format() {
    let server = serve();
    let change = FieldChange::Set { path: "config.a".parse().unwrap(), value: json!(1) };
    let request = WriteRequest { note: "test".to_owned(), changes: vec![change] };
    server.client.write_document(&request).await.unwrap();
    assert!(
        server
            .client
            .call(&GetDocumentLog { limit: Some(7), only_config: false })
            .await
            .unwrap()
            .is_empty()
    );
    let seen = server.seen.lock().unwrap();
    assert_eq!(serde_json::from_str::<WriteRequest>(&seen[0]).unwrap(), request);
    assert_eq!(seen[1], r#"[("limit", "7")]"#);
}

#[tokio::test]
async fn exec_events_are_streamed_one_by_one() {
    let server = serve();
    let request = ExecRequest {
        on: Selector::default(),
        argv: vec!["true".to_owned()],
        timeout_ms: 1000,
        input: String::new(),
    };
    let mut events = server.client.stream_json_lines(&request).await.unwrap();
    assert!(matches!(events.next().await.unwrap(), Some(ExecEvent::Targets { .. })));
    assert!(matches!(events.next().await.unwrap(), Some(ExecEvent::Acknowledged { .. })));
    assert_eq!(events.next().await.unwrap(), None);
}

#[tokio::test]
async fn an_upgraded_stream_carries_bytes_both_ways() {
    let server = serve();
    let argv = vec!["sh".to_owned(), "-c".to_owned(), "a & b".to_owned()];
    let request = TerminalRequest { rows: 24, columns: 80, term: "xterm".to_owned(), argv };
    let streams = [
        server.client.upgrade(&OpenPort { node: "a".to_owned(), port: 22 }).await.unwrap(),
        server.client.upgrade(&OpenTerminal::new("a", request)).await.unwrap(),
    ];
    for mut stream in streams {
        stream.write_all(b"hello").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"hello");
    }
    let seen = server.seen.lock().unwrap();
    assert!(seen[0].contains(r#"("argv", "[\"sh\",\"-c\",\"a & b\"]")"#), "{}", seen[0]);
}

#[test]
fn errors_keep_their_kind_on_the_wire() {
    let kinds = [
        AgentError::NotFound,
        AgentError::Conflict,
        AgentError::Invalid,
        AgentError::Refused,
        AgentError::Unavailable,
        AgentError::Forbidden,
        AgentError::Bug,
        |_| AgentError::Stopping,
    ];
    for error in kinds.map(|kind| kind("why".to_owned())) {
        assert_eq!(serde_json::from_value::<AgentError>(json!(error)).unwrap(), error);
    }
    let expected = json!({"code": "invalid", "message": "why", "hint": null});
    assert_eq!(json!(AgentError::Invalid("why".to_owned())), expected);
}

/// A transport that responds to watch requests with a list of versions or errors, and records their
/// queries. The last response repeats forever.
struct ScriptedWatch {
    responses: Vec<Result<&'static str, AgentError>>,
    queries: Mutex<Vec<String>>,
}

#[async_trait::async_trait]
impl Transport for ScriptedWatch {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let mut queries = self.queries.lock().unwrap();
        let response = self.responses[queries.len().min(self.responses.len() - 1)].clone();
        queries.push(request.into_http()?.uri().query().unwrap_or_default().to_owned());
        json_response(&VersionedApps { version: response?.to_owned(), apps: json!([]) })
    }
}

/// Calls `watch_apps_until` until the third successful response. Returns its result and the queries
/// that it has sent.
async fn watch(
    responses: Vec<Result<&'static str, AgentError>>,
) -> (Result<(), ClientError>, Vec<String>) {
    let agent = Arc::new(ScriptedWatch { responses, queries: Mutex::default() });
    let client = ApiClient::with_transport(agent.clone());
    let mut count = 0;
    let check = |_| {
        count += 1;
        if count == 3 { Some(()) } else { None }
    };
    let result = client.watch_apps_until(None, Duration::from_millis(300), check).await;
    (result, agent.queries.lock().unwrap().clone())
}

#[tokio::test]
async fn wait_until_sends_the_last_version_and_outlasts_a_restart() {
    let (result, queries) = watch(vec![Ok("a"), Ok("b"), Err(AgentError::Stopping), Ok("b")]).await;
    assert_eq!(result, Ok(()));
    assert_eq!(queries, ["", "after=a", "after=b", ""]);
}

#[tokio::test]
async fn wait_until_ends_with_a_rejection_or_a_long_outage() {
    let forbidden = AgentError::Forbidden("no".to_owned());
    let (result, queries) = watch(vec![Err(forbidden.clone())]).await;
    assert_eq!((result, queries.len()), (Err(forbidden.into()), 1));
    let (result, queries) = watch(vec![Err(AgentError::Stopping)]).await;
    assert_eq!(result, Err(AgentError::Stopping.into()));
    assert!(queries.len() > 1);
}
