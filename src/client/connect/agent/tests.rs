//! Tests for finding an agent, with small servers in temporary directories.

use std::path::Path;

use axum::routing::get;
use axum::{Json, Router};
use raptor_model::Genesis;
use raptor_model::identity::testing::key;
use serde_json::{Value, json};

use super::*;
use crate::session::Session;

fn genesis(name: &str) -> Genesis {
    Genesis { founder: key(0).node_id(), nonce: 1, name: name.parse().unwrap() }
}

fn status(genesis: &Genesis, document: &Value) -> Value {
    json!({
        "node": genesis.founder, "name": "web-1", "cluster": genesis.name,
        "cluster_id": genesis.cluster_id(), "genesis": genesis, "build": "0.1.0", "protocol": 1, "pid": 1,
        "started_at": "2026-11-21T07:30:00Z", "endpoints": [],
        "document_updates": u64::from(!document.is_null()),
        "links": [], "problems": [],
    })
}

fn serve(socket: &Path, genesis: &Genesis) {
    serve_with(socket, genesis, json!({}));
}

fn serve_with(socket: &Path, genesis: &Genesis, document: Value) -> tokio::task::JoinHandle<()> {
    serve_status(socket, status(genesis, &document), document)
}

fn serve_status(socket: &Path, status: Value, document: Value) -> tokio::task::JoinHandle<()> {
    std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let listener = tokio::net::UnixListener::bind(socket).unwrap();
    let router = Router::new()
        .route("/v1/status", get(|| async { Json(status) }))
        .route("/v1/document", get(|| async { Json(document) }));
    tokio::spawn(async move { drop(axum::serve(listener, router).await) })
}

fn unix(path: &Path) -> Endpoint {
    Endpoint::Unix(path.to_owned())
}

#[tokio::test]
async fn error_without_a_cluster_suggests_spawn() {
    let home = tempfile::tempdir().unwrap();
    let error = open(&Session::new(home.path())).await.unwrap_err().render(false);
    assert!(
        error.starts_with(
            "error: there is no cluster yet\n  hint: run `raptor slave USER@HOST` or `raptor spawn`"
        ),
        "{error}"
    );
    let error =
        open(&Session { cluster: Some("lab".parse().unwrap()), ..Session::new(home.path()) })
            .await
            .unwrap_err()
            .render(false);
    assert!(error.starts_with("error: no cluster named lab is known here\n"), "{error}");
    assert!(open_if_any(&Session::new(home.path())).await.unwrap().is_none());
}

#[tokio::test]
async fn local_agent_is_used_unless_another_cluster_is_requested() {
    let home = tempfile::tempdir().unwrap();
    serve(&home.path().join("agent/agent.sock"), &genesis("default"));
    let connection = open(&Session::new(home.path())).await.unwrap();
    assert_eq!(connection.status.name.as_str(), "web-1");
    assert!(!Contexts::path(home.path()).exists(), "a plain member keeps no list");

    let error =
        open(&Session { cluster: Some("lab".parse().unwrap()), ..Session::new(home.path()) })
            .await
            .unwrap_err()
            .render(false);
    assert!(error.contains("it belongs to cluster default, not to lab"), "{error}");
}

#[tokio::test]
async fn unreachable_members_are_skipped_and_the_reachable_one_moves_first() {
    let home = tempfile::tempdir().unwrap();
    let dead = home.path().join("dead.sock");
    let alive = home.path().join("alive.sock");
    drop(std::os::unix::net::UnixListener::bind(&dead).unwrap());
    let genesis = genesis("lab");
    serve(&alive, &genesis);
    let mut contexts = Contexts::default();
    contexts.remember_as_preferred(&genesis.name, Some(&genesis), &unix(&alive));
    contexts.remember_as_preferred(&genesis.name, None, &unix(&dead));
    contexts.save(home.path()).unwrap();

    let connection = open(&Session::new(home.path())).await.unwrap();
    assert_eq!(connection.endpoint, unix(&alive));
    let contexts = Contexts::load(home.path()).unwrap();
    assert_eq!(contexts.contexts[&genesis.name].connections, [unix(&alive), unix(&dead)]);
}

#[tokio::test]
async fn endpoint_that_hangs_does_not_hold_up_the_next() {
    let home = tempfile::tempdir().unwrap();
    let hung = home.path().join("hung.sock");
    let alive = home.path().join("alive.sock");
    let _silent = std::os::unix::net::UnixListener::bind(&hung).unwrap();
    serve(&alive, &genesis("lab"));
    let session = Session::new(home.path());
    let known = [unix(&hung), unix(&alive)];
    let mut attempts = Vec::new();
    let wanted = WantedAgent { members: None, check_agent: &|_| Ok(()) };
    let found = connect_to_first(&session, &known, Duration::ZERO, wanted, &mut attempts).await;
    assert_eq!(found.unwrap().endpoint, unix(&alive));
    assert!(attempts.is_empty(), "it waited for a timeout: {attempts:?}");
}

#[tokio::test]
async fn member_without_the_document_is_only_used_if_it_is_alone() {
    let home = tempfile::tempdir().unwrap();
    let empty = home.path().join("empty.sock");
    let full = home.path().join("full.sock");
    let genesis = genesis("lab");
    serve_with(&empty, &genesis, Value::Null);
    let mut contexts = Contexts::default();
    for socket in [&full, &empty] {
        contexts.remember_as_preferred(&genesis.name, Some(&genesis), &unix(socket));
    }
    contexts.save(home.path()).unwrap();
    let connection = open(&Session::new(home.path())).await.unwrap();
    assert_eq!(connection.endpoint, unix(&empty));
    serve(&full, &genesis);
    let connection = open(&Session::new(home.path())).await.unwrap();
    assert_eq!(connection.endpoint, unix(&full));
}

#[tokio::test]
async fn endpoints_learnt_from_a_member_still_work_when_it_is_gone() {
    let home = tempfile::tempdir().unwrap();
    let known = home.path().join("known.sock");
    let other = home.path().join("b");
    let genesis = genesis("lab");
    let record = |node: u64, home: &Path| {
        json!({"name": "m", "compute_type": "local", "server_type": "bare",
            "created_at": "2026-11-21T07:30:00Z", "node": key(node).node_id(),
            "access": {"kind": "local", "home": home}})
    };
    // The first machine is a member, and the second is still joining.
    let document = json!({
        "members": {key(1).node_id().to_string(): {"name": "m"}},
        "machines": {"aaaaaaaaaaaaaaaa": record(1, &other),
            "bbbbbbbbbbbbbbbb": record(2, Path::new("/nowhere"))},
    });
    let server = serve_with(&known, &genesis, document);
    let mut contexts = Contexts::default();
    contexts.remember_as_preferred(&genesis.name, None, &unix(&known));
    contexts.save(home.path()).unwrap();
    open(&Session::new(home.path())).await.unwrap();
    let learnt = Contexts::load(home.path()).unwrap().contexts[&genesis.name].clone();
    assert_eq!(learnt.endpoints, [unix(&other.join("agent/agent.sock"))]);
    assert_eq!(learnt.genesis, Some(genesis.clone()));

    server.abort();
    std::fs::remove_file(&known).unwrap();
    serve(&other.join("agent/agent.sock"), &genesis);
    let connection = open(&Session::new(home.path())).await.unwrap();
    assert_eq!(connection.endpoint, unix(&other.join("agent/agent.sock")));
}

#[tokio::test]
async fn connection_error_names_every_unreachable_member_with_its_cause() {
    let home = tempfile::tempdir().unwrap();
    let gone = home.path().join("gone.sock");
    let other = home.path().join("other.sock");
    let mut twin = genesis("lab");
    twin.nonce = 2;
    serve(&other, &twin);
    let mut contexts = Contexts::default();
    let genesis = genesis("lab");
    contexts.remember_as_preferred(&genesis.name, Some(&genesis), &unix(&gone));
    contexts.remember_as_preferred(&genesis.name, None, &unix(&other));
    contexts.save(home.path()).unwrap();

    let error = open(&Session::new(home.path())).await.unwrap_err().render(false);
    assert!(error.starts_with("error: no member of the cluster is reachable\n"), "{error}");
    assert!(error.contains("other.sock: it belongs to another cluster that is also named lab\n"));
    assert!(error.contains("gone.sock: ") && error.contains("No such file"), "{error}");
}

#[tokio::test]
async fn connect_option_uses_only_the_given_agent_and_does_not_store_it() {
    let home = tempfile::tempdir().unwrap();
    serve(&home.path().join("agent/agent.sock"), &genesis("default"));
    let named = home.path().join("named.sock");
    serve(&named, &genesis("lab"));
    let connect = format!("unix:{}", named.display());
    let session = Session { connect: Some(connect.parse().unwrap()), ..Session::new(home.path()) };
    assert_eq!(open(&session).await.unwrap().status.cluster.as_str(), "lab");
    assert!(!Contexts::path(home.path()).exists());
}

#[test]
fn new_computer_remembers_the_cluster_that_the_user_connects_to() {
    let home = tempfile::tempdir().unwrap();
    let session = Session { connect: Some("root@a".parse().unwrap()), ..Session::new(home.path()) };
    let named = session.connect.clone().unwrap();
    let status = |name: &str| serde_json::from_value(status(&genesis(name), &json!({}))).unwrap();
    let mut contexts = Contexts::default();
    assert!(learn(&session, &mut contexts, &status("default"), &named));
    assert_eq!(contexts.current, Some("default".parse().unwrap()));
    let context = &contexts.contexts["default"];
    assert_eq!(context.genesis, Some(genesis("default")));
    assert_eq!(context.connections, std::slice::from_ref(&named));
    assert!(!learn(&session, &mut contexts, &status("lab"), &named), "it has a cluster already");
    assert_eq!(contexts.contexts.len(), 1);
}

#[tokio::test]
async fn member_that_is_cut_off_is_not_used_if_another_is_reachable() {
    let home = tempfile::tempdir().unwrap();
    let genesis = genesis("lab");
    let mut contexts = Contexts::default();
    let member = |number: u64, alive: u64| {
        let socket = home.path().join(format!("{number}.sock"));
        let mut status = status(&genesis, &json!({}));
        status["node"] = json!(key(number).node_id());
        status["members"] = json!({"all": 3, "alive": alive, "failed": 3 - alive});
        serve_status(&socket, status, json!({}));
        unix(&socket)
    };
    let cut_off = member(1, 1);
    let healthy = member(2, 2);
    for endpoint in [&healthy, &cut_off] {
        contexts.remember_as_preferred(&genesis.name, Some(&genesis), endpoint);
    }
    contexts.save(home.path()).unwrap();
    let connection = open(&Session::new(home.path())).await.unwrap();
    assert_eq!(connection.endpoint, healthy);
    let parted: Vec<&Endpoint> =
        connection.other_members.iter().map(|other| &other.endpoint).collect();
    assert_eq!(parted, [&cut_off]);
    let contexts = Contexts::load(home.path()).unwrap();
    assert_eq!(contexts.contexts[&genesis.name].connections, [healthy, cut_off]);
}

fn attempt(endpoint: &str, cause: FailureCause) -> FailedAttempt {
    FailedAttempt { endpoint: endpoint.parse().unwrap(), cause }
}

#[test]
fn unreachable_endpoints_are_listed_each_with_its_own_hint() {
    let ssh: Endpoint = "root@a".parse().unwrap();
    let bare = FailureCause::not_installed(&ssh);
    let one =
        CommandError::from(ConnectError::AllUnreachable(vec![attempt("root@a", bare.clone())]));
    assert_eq!(
        one.render(false),
        "error: no agent is reachable\n  - root@a: raptor is not installed there\n  \
         hint: run `raptor slave root@a` to install it\n"
    );
    let silent = FailureCause::from("no response within 20 s".to_owned());
    let both = vec![attempt("root@a", bare), attempt("root@b", silent)];
    let both = CommandError::from(ConnectError::AllUnreachable(both)).render(false);
    for line in [
        "error: no member of the cluster is reachable\n",
        "  - root@a: raptor is not installed there; run `raptor slave root@a` to install it\n",
        "  - root@b: no response within 20 s\n",
        "USER@ADDRESS members`; if all members are lost, `raptor restore` rebuilds",
    ] {
        assert!(both.contains(line), "{line} in {both}");
    }
}
