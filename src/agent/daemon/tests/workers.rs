//! Tests the requests that members reject from a worker, or from everybody because of their
//! `accept` settings. The tests send the requests that a modified binary could send.

use raptor_api::bans::PushBans;
use raptor_api::request::{
    GetAppReports, GetMemberReport, ListOwnVolumes, OpenOwnPort, OpenOwnTerminal, OpenPort,
    OpenTerminal, RunCommand,
};
use raptor_api::snapshots::{ListOwnSnapshots, ListSnapshots, OpenRepository};
use raptor_api::{ExecEvent, ExecRequest, ExportImage, TerminalRequest};
use raptor_machines::config::AcceptConfig;
use raptor_model::snapshot::RepositoryId;
use tokio::io::AsyncReadExt;

use super::*;
use crate::peers::PeerRequest;
use crate::server::access::tests::{Column, expected_routes};

pub(super) async fn with_worker() -> (Machine, Machine) {
    let full = cluster(1).await.remove(0);
    let mut worker = Machine::new("vps", false);
    worker.join_as(Role::Worker, &full, "vps").await.unwrap();
    worker.start().await;
    until("both are alive", async || full.alive().await == 2 && worker.alive().await == 2).await;
    let table = worker.context.as_ref().unwrap().peers().table();
    until("the worker knows the roles", async || table.role(full.node) == Some(Role::Full)).await;
    (full, worker)
}

/// Asserts that every way to run a command on `target`, or to reach its ports, is rejected with
/// `reason`.
async fn assert_commands_are_refused(caller: &Machine, target: &Machine, reason: &str) {
    let peers = caller.context.as_ref().unwrap().peers();
    let node = target.node;
    let mark = target.directory.path().join("ran");
    let argv = vec!["touch".to_owned(), mark.display().to_string()];
    let _socket = target.serve();

    let terminal =
        TerminalRequest { rows: 24, columns: 80, term: String::new(), argv: argv.clone() };
    let program = RunCommand { argv: argv.clone(), timeout_ms: 10_000, input: String::new() };

    // The caller's own agent reports the rejection in the form that the command expects.
    let own = caller.context.as_ref().unwrap().api().client(caller.node);
    let exec = ExecRequest {
        on: node.to_string().parse().unwrap(),
        argv: argv.clone(),
        timeout_ms: 10_000,
        input: String::new(),
    };
    let mut events = own.stream_json_lines(&exec).await.unwrap();
    assert!(matches!(events.next().await, Ok(Some(ExecEvent::Targets { .. }))));
    let finished = events.next().await.unwrap();
    assert!(
        matches!(finished, Some(ExecEvent::Finished { error: Some(why), .. }) if why.contains(reason))
    );

    let socket = caller.serve();
    let request = OpenTerminal::new(&node.to_string(), terminal.clone());
    let mut said = Vec::new();
    socket.upgrade(&request).await.unwrap().read_to_end(&mut said).await.unwrap();
    assert!(String::from_utf8_lossy(&said).contains(reason));

    let rejection = socket.upgrade(&OpenPort { node: node.to_string(), port: 22 }).await.err();
    assert!(rejection.unwrap().to_string().contains(reason));

    let api = peers.api(node);
    let change = FieldChange::Set { path: "config.user.a".parse().unwrap(), value: json!(1) };
    let admit = AdmitRequest {
        node: key(9).node_id(),
        name: "friend".parse().unwrap(),
        role: Role::Full,
        endpoints: Vec::new(),
        request_id: None,
    };
    for error in [
        api.stream_json_lines(&program).await.unwrap_err(),
        api.upgrade(&OpenOwnTerminal::new(terminal)).await.err().unwrap(),
        api.upgrade(&OpenOwnPort { port: 22 }).await.err().unwrap(),
        api.write_document(&WriteRequest { note: String::new(), changes: vec![change] })
            .await
            .unwrap_err(),
        api.call(&admit).await.unwrap_err(),
        api.call(&TicketRequest { ttl_ms: 60_000, uses: 1, role: Role::Full }).await.unwrap_err(),
        api.force_evict(&node.to_string()).await.unwrap_err(),
    ] {
        assert!(
            matches!(AgentError::from(error), AgentError::Forbidden(why) if why.contains(reason))
        );
    }
    assert!(api.run_on_member(node, argv).await.is_err());
    assert!(!mark.exists());
}

/// Sends a request to every route that the table of access rules closes to `column`.
async fn assert_closed_routes_are_refused(caller: &Machine, target: &Machine, column: Column) {
    let peers = caller.context.as_ref().unwrap().peers();
    for route in expected_routes().iter().filter(|route| !route.allowed.contains(&column)) {
        let line = format!("{} {}", route.method, route.path.replace(['{', '}'], ""));
        let (mut send, mut receive) =
            peers.open_stream(target.node, &PeerRequest::Api).await.unwrap();
        let request = format!("{line} HTTP/1.1\r\nconnection: close\r\n\r\n");
        send.write_all(request.as_bytes()).await.unwrap();

        let response = String::from_utf8(receive.read_to_end(4096).await.unwrap()).unwrap();
        assert!(response.starts_with("HTTP/1.1 403"), "{line}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_lies_commands_nobody_and_admits_nobody() {
    let (full, worker) = with_worker().await;
    assert_commands_are_refused(&worker, &full, "only full members").await;
    assert_closed_routes_are_refused(&worker, &full, Column::Worker).await;
    let api = worker.context.as_ref().unwrap().peers().api(full.node);
    let export = ExportImage { image: "private".to_owned(), layers: Vec::new() };
    for error in [
        api.call(&PushBans { clock: wall_clock(), entries: Vec::new() }).await.unwrap_err(),
        api.call(&GetMemberReport { after: 0 }).await.unwrap_err(),
        api.call(&export).await.unwrap_err(),
    ] {
        assert!(matches!(AgentError::from(error), AgentError::Forbidden(_)));
    }
    api.call(&GetAppReports::default()).await.unwrap();

    // The worker still receives the document, and accepts commands from full members.
    full.set("config.user.a", 2).await.unwrap();
    until("it has the change", async || worker.document().await["config"]["user"]["a"] == 2).await;
    assert!(matches!(worker.set("config.user.a", 3).await, Err(AgentError::Forbidden(_))));
    let api = full.serve();
    assert_eq!(api.run_on_member(worker.node, vec!["true".to_owned()]).await, Ok(Some(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_keeps_its_role_also_after_an_eviction() {
    let (full, worker) = with_worker().await;
    let other = Machine::new("other", false);
    other.join_through(&full, "other").await;
    for (machine, role) in [(&worker, Role::Full), (&other, Role::Worker)] {
        let refused = machine.join_as(role, &full, "again").await;
        assert!(matches!(refused, Err(AgentError::Conflict(_))), "{refused:?}");
        let node = machine.node.to_string();
        full.handle().ask(|reply| Command::Evict(node, reply)).await.unwrap();
        let refused = machine.join_as(role, &full, "again").await;
        assert!(matches!(refused, Err(AgentError::Conflict(_))), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_file_refuses_the_commands_of_full_members() {
    let mut machines = cluster(2).await;
    machines[1].crash().await;
    let accept = AcceptConfig { commands: false, ..AcceptConfig::default() };
    machines[1].start_with(AgentSettings { accept, ..AgentSettings::default() }).await;
    let api = machines[0].context.as_ref().unwrap().peers().api(machines[1].node);
    until("it answers", async || api.call(&GetAppReports::default()).await.is_ok()).await;
    assert_commands_are_refused(&machines[0], &machines[1], "accept.commands").await;
    assert_closed_routes_are_refused(&machines[0], &machines[1], Column::Tasks).await;
    machines[1].set("config.user.a", 1).await.unwrap();
    until_they_agree(&machines).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_of_a_worker_pass_the_filter_and_it_keeps_no_store() {
    let (full, worker) = with_worker().await;
    let agent = full.context.as_ref().unwrap();

    for name in ["a; reboot", "plain"] {
        std::fs::create_dir_all(worker.home().volumes_directory().join(name)).unwrap();
    }

    // The list also has an entry for Docker if that is installed here but stopped.
    let volumes = agent.api().call(worker.node, &ListOwnVolumes).await.unwrap();
    let is_listed = |name: &str| volumes.iter().any(|volume| volume.name == name);
    assert!(is_listed("plain") && !is_listed("a; reboot"), "{volumes:?}");

    let listed = agent.api().call(worker.node, &ListOwnSnapshots).await;
    assert!(matches!(listed, Err(AgentError::Forbidden(_))), "{listed:?}");
    assert!(agent.api().call(full.node, &ListSnapshots).await.unwrap().silent.is_empty());

    let own = worker.context.as_ref().unwrap();
    for holder in [worker.node, full.node] {
        let repository = RepositoryId { app: "shop".into(), owner: worker.node };
        let opened = own.api().call(holder, &OpenRepository { repository, may_create: true }).await;
        assert!(matches!(opened, Err(AgentError::Forbidden(_))));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_redirects_no_command_by_its_name_or_its_addresses() {
    let (full, _worker) = with_worker().await;
    let id = full.node.to_string();

    Machine::new("impostor", false).join_as(Role::Worker, &full, &id).await.unwrap();
    let found = full.handle().ask(|reply| Command::FindMember(id, reply)).await.unwrap();
    assert_eq!(found.id, full.node);

    let login = full.serve().call(&GetSshInfo { node: "vps".to_owned() }).await.unwrap();
    assert!(login.hosts.is_empty());
}
