//! Limits, cancellation and downloads in requests between members.

use data_encoding::BASE64;
use raptor_api::blobs::{BlobKind, GetBlob};
use raptor_api::request::{
    CommandEvent, GetOwnMesh, ListControllers, OpenOwnPort, OpenOwnTerminal, RunCommand,
};
use raptor_api::{ClientError, TerminalRequest};
use raptor_machines::config::artefact_directory::digest_of;
use raptor_model::AppSpec;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::workers::with_worker;
use super::*;

fn client_for(caller: &Machine, target: &Machine) -> ApiClient {
    caller.context.as_ref().unwrap().api().client(target.node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_program_on_another_member_is_killed_when_its_caller_disconnects() {
    let (full, worker) = with_worker().await;
    let argv = ["sh", "-c", "echo $$; exec sleep 1000"].map(str::to_owned).to_vec();
    let program = RunCommand { argv, timeout_ms: 1_000_000, input: String::new() };

    let mut events = client_for(&full, &worker).stream_json_lines(&program).await.unwrap();
    assert_eq!(events.next().await, Ok(Some(CommandEvent::Started)));
    let Ok(Some(CommandEvent::Output { data, .. })) = events.next().await else { panic!() };
    let process = String::from_utf8(BASE64.decode(data.as_bytes()).unwrap()).unwrap();
    let directory = std::path::Path::new("/proc").join(process.trim());
    assert!(directory.exists());

    drop(events);
    until("the program is gone", async || !directory.exists()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_of_a_worker_still_responds_after_the_caller_has_closed_its_direction() {
    let (full, worker) = with_worker().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let request = OpenOwnPort { port: listener.local_addr().unwrap().port() };
    let mut near = client_for(&full, &worker).upgrade(&request).await.unwrap();
    let (mut far, _) = listener.accept().await.unwrap();

    let mut received = String::new();
    near.write_all(b"request, ").await.unwrap();
    near.shutdown().await.unwrap();
    far.read_to_string(&mut received).await.unwrap();
    far.write_all(b"response").await.unwrap();
    far.shutdown().await.unwrap();
    near.read_to_string(&mut received).await.unwrap();

    assert_eq!(received, "request, response");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_ports_and_terminals_count_against_the_limits_of_their_member() {
    let machines = cluster(2).await;
    let client = client_for(&machines[0], &machines[1]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = OpenOwnPort { port: listener.local_addr().unwrap().port() };

    let mut streams = Vec::new();
    let mut accepted = Vec::new();
    for _ in 0..96 {
        streams.push(client.upgrade(&port).await.unwrap());
        accepted.push(listener.accept().await.unwrap());
    }
    let rejection = client.upgrade(&port).await.err().unwrap();
    assert!(rejection.to_string().contains("it already serves 96 connections"), "{rejection}");
    client.call(&GetOwnMesh).await.unwrap();

    // The member may have 128 requests in total, and its agent sends some of its own.
    let argv = vec!["cat".to_owned()];
    let terminal =
        OpenOwnTerminal::new(TerminalRequest { rows: 0, columns: 0, term: String::new(), argv });
    while let Ok(stream) = client.upgrade(&terminal).await {
        streams.push(stream);
        assert!(streams.len() <= 128);
    }

    drop((streams, accepted));
    until("the permits are returned", async || client.upgrade(&port).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_tell_a_blob_outside_its_grant_from_a_missing_blob() {
    let (full, worker) = with_worker().await;
    let blobs = full.context.as_ref().unwrap().blobs();

    for kind in [BlobKind::Artefact, BlobKind::ProjectFile, BlobKind::ImageFile] {
        let request = GetBlob::new(kind, digest_of(b"private"));
        let missing = client_for(&worker, &full).download(&request).await;
        assert!(matches!(missing, Err(ClientError::Rejected(AgentError::NotFound(_)))));

        blobs.artefacts(kind).insert(b"private").unwrap();
        assert_eq!(client_for(&worker, &full).download(&request).await, missing);
        assert_eq!(client_for(&full, &full).download(&request).await.unwrap(), b"private");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_download_of_a_project_file_is_reported_with_its_cause() {
    let machines = cluster(2).await;
    let store_of = |index: usize| machines[index].context.as_ref().unwrap().project_files();
    let manifest = br#"{"packs": {}}"#;
    let digest = store_of(0).insert(manifest).unwrap();
    let path = store_of(0).find(&digest).unwrap();
    std::fs::write(&path, br#"{"packs": { }}"#).unwrap();

    let spec = AppSpec { manifest: Some(digest.clone()), ..AppSpec::default() };
    let app = json!({"desired": "a", "revisions": {"a": spec.to_canonical_json()}});
    machines[0].set("apps.shop", app).await.unwrap();

    let client = client_for(&machines[1], &machines[1]);
    let expected = format!("cannot download the project file {digest}: from m0: its SHA-256 is");
    until("the controller reports the cause", async || {
        let controllers = client.call(&ListControllers).await.unwrap();
        let mut errors = controllers.into_iter().filter_map(|status| status.last_run?.error);
        errors.any(|error| error.starts_with(&expected))
    })
    .await;

    std::fs::write(&path, manifest).unwrap();
    until("the manifest has arrived", async || store_of(1).find(&digest).is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_write_is_not_sent_over_every_link() {
    const SIZE: u64 = 300_000;
    let machines = cluster(6).await;
    until_they_agree(&machines).await;

    let before = received_bytes(&machines).await;
    machines[0].set("config.long", "x".repeat(SIZE.try_into().unwrap())).await.unwrap();
    until_they_agree(&machines).await;

    // Five transfers are needed. The periodic comparisons may add one for each member.
    let transfers = received_bytes(&machines).await.saturating_sub(before) / SIZE;
    assert!(transfers <= 11, "{transfers}");
}

/// Returns the bytes that all members have received over their current links.
async fn received_bytes(machines: &[Machine]) -> u64 {
    let mut total = 0;
    for machine in machines {
        let mesh = client_for(machine, machine).call(&GetOwnMesh).await.unwrap();
        total += mesh.links.iter().map(|link| link.bytes_received).sum::<u64>();
    }
    total
}
