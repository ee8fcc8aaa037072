//! Several agents in one process, over real sockets on loopback.

use std::time::Duration;

use raptor_api::request::{GetDocumentLog, GetSshInfo, WatchApps};
use raptor_api::{AdmitRequest, AgentError, ApiClient, TicketRequest, WriteRequest};
use raptor_machines::join::{Ticket, check_ticket, join_with_ticket};
use raptor_machines::machine_file::{AgentInitRequest, MachineDescription, NewCluster};
use raptor_model::identity::testing::key;
use raptor_model::{FieldChange, NodeId, Role, Status};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::*;
use crate::cluster::handle::Command;
use crate::daemon::system::SystemHost;
use crate::server::routes;

mod eviction;
mod introduction;
mod overload;
mod peer_requests;
mod view;
mod workers;

/// The timeout of every wait, which is much longer than any test should need.
const TIMEOUT: Duration = Duration::from_secs(60);

const INTERVAL: Duration = Duration::from_millis(20);

struct Machine {
    directory: tempfile::TempDir,
    node: NodeId,
    context: Option<AgentContext>,
    task: Option<JoinHandle<Result<(), AgentFailure>>>,
}

/// Stops the agent, which would otherwise take CPU time from later tests and write into a deleted
/// directory.
impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Machine {
    fn new(name: &str, founds: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cluster = "default".parse().unwrap();
        let request = AgentInitRequest {
            description: MachineDescription {
                name: name.parse().unwrap(),
                compute_type: "local".to_owned(),
                server_type: "headless".to_owned(),
                labels: [].into(),
                listen: Some("127.0.0.1:0".parse().unwrap()),
                ssh_port: None,
                ssh_user: None,
            },
            force: false,
            challenge: None,
            found: if founds {
                Some(NewCluster { cluster, nonce: 1, recovery: None })
            } else {
                None
            },
        };
        let home = Home::new(directory.path());
        let node = initialise::initialise(&home, &request).unwrap().node_id;
        Self { directory, node, context: None, task: None }
    }

    fn home(&self) -> Home {
        Home::new(self.directory.path())
    }

    async fn start(&mut self) {
        self.start_with(AgentSettings::default()).await;
    }

    async fn start_with(&mut self, settings: AgentSettings) {
        let started = start(Arc::new(SystemHost), self.home(), settings).await.unwrap();
        self.context = Some(started.context.clone());
        self.task =
            Some(tokio::spawn(async move { Box::pin(started.run(false)).await.1.map(drop) }));
    }

    fn serve(&self) -> ApiClient {
        let listener = routes::listen(&self.home()).unwrap();
        let agent = self.context.clone();
        tokio::spawn(routes::serve(listener, agent.unwrap(), std::future::pending()));
        ApiClient::new(&self.home().socket_file()).unwrap()
    }

    fn handle(&self) -> &EventLoopHandle {
        self.context.as_ref().unwrap().event_loop()
    }

    /// Stops the agent as a power failure would, without telling other members or finishing any
    /// work.
    async fn crash(&mut self) {
        let task = self.task.take().unwrap();
        task.abort();
        assert!(task.await.unwrap_err().is_cancelled());
    }

    async fn ended(&mut self) -> Result<(), AgentFailure> {
        timeout(TIMEOUT, self.task.take().unwrap()).await.unwrap().unwrap()
    }

    async fn join_through(&self, other: &Self, name: &str) {
        self.join_as(Role::Full, other, name).await.unwrap();
    }

    async fn join_as(&self, role: Role, other: &Self, name: &str) -> Result<(), AgentError> {
        let request = AdmitRequest {
            node: self.node,
            name: name.parse().unwrap(),
            role,
            endpoints: Vec::new(),
            request_id: None,
        };
        let admitted = other.handle().ask(|reply| Command::Admit(request, reply)).await?;
        initialise::adopt(&self.home(), &admitted, false).unwrap();
        Ok(())
    }

    async fn set(&self, path: &str, value: impl Into<Value>) -> Result<(), AgentError> {
        let change = FieldChange::Set { path: path.parse().unwrap(), value: value.into() };
        let request = WriteRequest { note: "test".to_owned(), changes: vec![change] };
        self.handle().ask(|reply| Command::Write(request, reply)).await
    }

    async fn document(&self) -> Value {
        self.handle().ask(Command::Document).await.unwrap()
    }

    async fn alive(&self) -> usize {
        let members = self.handle().ask(Command::Members).await.unwrap_or_default();
        members.iter().filter(|member| member.status == Status::Alive).count()
    }
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        loop {
            let begun = Instant::now();
            if holds().await {
                return;
            }
            // A check runs in the agents' event loops. With a large document it must leave them
            // time to work.
            tokio::time::sleep(INTERVAL.max(begun.elapsed() * 3)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("not within {TIMEOUT:?}: {what}"));
}

/// Starts `count` machines and waits until they see each other. The first machine founds the
/// cluster.
async fn cluster(count: usize) -> Vec<Machine> {
    let mut machines = vec![Machine::new("m0", true)];
    machines[0].start().await;
    for index in 1..count {
        let name = format!("m{index}");
        let mut machine = Machine::new(&name, false);
        machine.join_through(&machines[0], &name).await;
        machine.start().await;
        machines.push(machine);
    }
    for machine in &machines {
        until("all are alive", async || machine.alive().await == count).await;
    }
    machines
}

async fn until_they_agree(machines: &[Machine]) {
    until("the documents agree", async || {
        let first = machines[0].document().await;
        for machine in &machines[1..] {
            if machine.document().await != first {
                return false;
            }
        }
        true
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_reach_all_members_after_crashes() {
    let mut machines = cluster(3).await;
    for round in 0..3usize {
        let victim = round % 3;
        for (index, machine) in machines.iter().enumerate() {
            machine.set(&format!("config.round{round}.m{index}"), round).await.unwrap();
        }
        machines[victim].crash().await;
        let other = (victim + 1) % 3;
        machines[other].set(&format!("config.round{round}.alone"), round).await.unwrap();
        machines[victim].start().await;
    }
    until_they_agree(&machines).await;
    let document = machines[2].document().await;
    for round in 0..3 {
        let expected = json!({"m0": round, "m1": round, "m2": round, "alone": round});
        assert_eq!(document["config"][format!("round{round}")], expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_member_receives_a_document_larger_than_one_message() {
    let mut machines = cluster(1).await;
    for index in 0..12 {
        let text = "x".repeat(900_000) + &index.to_string();
        machines[0].set(&format!("config.long{index}"), text).await.unwrap();
    }
    let mut newcomer = Machine::new("new", false);
    newcomer.join_through(&machines[0], "new").await;
    newcomer.start().await;
    machines.push(newcomer);
    until_they_agree(&machines).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicted_member_stops_and_can_join_again() {
    let mut machines = cluster(2).await;
    let mut second = machines.pop().unwrap();
    let first = &machines[0];
    let evicted = second.node.to_string();
    first.handle().ask(|reply| Command::Evict(evicted, reply)).await.unwrap();
    assert!(matches!(second.ended().await, Err(AgentFailure::Evicted(_))));
    let again = start(Arc::new(SystemHost), second.home(), AgentSettings::default()).await;
    assert!(matches!(again.err(), Some(AgentFailure::Evicted(_))));

    let source = second.node;
    let batches = Vec::new();
    let result = first.handle().ask(|reply| Command::Apply { source, batches, reply }).await;
    assert!(matches!(result, Err(AgentError::Forbidden(_))), "{result:?}");

    second.join_through(first, "again").await;
    second.start().await;
    until("it is back", async || first.alive().await == 2 && second.alive().await == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_report_an_agent_that_restarted_after_a_panic() {
    let mut machines = cluster(2).await;
    machines[1].crash().await;
    crate::monitors::panics::tests::panic_in(&machines[1].home());
    machines[1].start().await;

    for machine in &machines {
        until("the status names the panic", async || {
            let status = machine.handle().ask(Command::Status).await.unwrap();
            status.warnings.concat().contains("the agent of m1 restarted after a panic")
        })
        .await;
    }
}

/// The first member leaves as soon as it sees all members that joined through it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_find_each_other_after_the_member_they_joined_through_leaves() {
    for is_evicted in [true, false, true, false] {
        let mut first = Machine::new("m0", true);
        first.start().await;
        let mut others = Vec::new();
        for name in ["m1", "m2", "m3"] {
            let machine = Machine::new(name, false);
            machine.join_through(&first, name).await;
            others.push(machine);
        }
        for machine in &mut others {
            machine.start().await;
        }
        until("the first sees them", async || first.alive().await == 4).await;
        let node = first.node.to_string();
        if is_evicted {
            let evict =
                async || others[0].handle().ask(|reply| Command::Evict(node.clone(), reply)).await;
            until("it is evicted", async || evict().await.is_ok()).await;
        } else {
            let stop = first.handle().ask(|reply| Command::Stop { leave: true, reply });
            stop.await.unwrap();
        }
        assert_eq!(first.ended().await.is_err(), is_evicted);
        for machine in &others {
            until("the others are alive", async || machine.alive().await == 3).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_a_member_stops_and_the_original_keeps_running() {
    let mut machines = cluster(3).await;
    let directory = tempfile::tempdir().unwrap();
    let disk = machines[2].directory.path().join(".");
    // `cp` fails if files appear and disappear, so the agent must not be running.
    machines[2].crash().await;
    let copied =
        std::process::Command::new("cp").arg("-a").arg(disk).arg(directory.path()).status();
    assert!(copied.unwrap().success());
    let mut copy = Machine { directory, node: machines[2].node, context: None, task: None };
    // The members talk to only one of the two machines at a time. Short timers let the other notice
    // that soon.
    let mut short_timers = AgentSettings::default();
    short_timers.mesh.ping_interval = Duration::from_millis(100);
    short_timers.mesh.link_timeout = Duration::from_millis(600);
    machines[2].start_with(short_timers.clone()).await;
    // Both have the same hardware, so their start times decide. Those are compared in milliseconds.
    let started_at = wall_clock();
    until("the clock has moved on", async || wall_clock() > started_at).await;
    copy.start_with(short_timers).await;
    let ended = copy.ended().await;
    assert!(matches!(&ended, Err(AgentFailure::Copied(name)) if name == "m2"), "{ended:?}");
    let again = start(Arc::new(SystemHost), copy.home(), AgentSettings::default()).await;
    assert!(matches!(again.err(), Some(AgentFailure::Copied(_))));
    for machine in &machines {
        until("the members are alive", async || machine.alive().await == 3).await;
    }
    // A machine that restarts is not a copy, even if its earlier run is still known.
    machines[2].crash().await;
    machines[2].start().await;
    until("it is back", async || machines[0].alive().await == 3).await;
    assert!(!machines[2].task.as_ref().unwrap().is_finished());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_use_ticket_admits_one_machine_even_if_it_asks_twice() {
    let machines = cluster(1).await;
    let request = TicketRequest { ttl_ms: 3_600_000, uses: 1, role: Role::Full };
    let again = request.clone();
    let made = machines[0].handle().ask(|reply| Command::CreateTicket(request, reply)).await;
    let ticket: Ticket = made.unwrap().ticket.parse().unwrap();
    // The mesh learns the ticket's key a moment after the write.
    let newcomers = [Machine::new("a", false), Machine::new("b", false)];
    let join = async |machine: &Machine| {
        let (key, file) = initialise::load_key_and_machine_file(&machine.home()).unwrap();
        join_with_ticket(ticket.clone(), &key, file.description.name).await
    };
    let (left, right) = tokio::join!(join(&newcomers[0]), join(&newcomers[1]));
    assert!(left.is_ok() ^ right.is_ok(), "{left:?} {right:?}");
    let (admitted, refused) =
        if left.is_ok() { (&newcomers[0], right) } else { (&newcomers[1], left) };
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("used up"), "{refused}");
    // A repeated request succeeds, because the first response may have been lost.
    join(admitted).await.unwrap();
    // Checking a ticket does not use it up.
    check_ticket(&ticket, Some(admitted.node)).await.unwrap();
    for newcomer in [None, Some(key(9).node_id())] {
        let refused = check_ticket(&ticket, newcomer).await.unwrap_err().to_string();
        assert!(refused.contains("used up"), "{refused}");
    }
    let made = machines[0].handle().ask(|reply| Command::CreateTicket(again, reply)).await;
    let fresh: Ticket = made.unwrap().ticket.parse().unwrap();
    for _ in 0..2 {
        check_ticket(&fresh, None).await.unwrap();
    }
}

#[tokio::test]
async fn write_that_asks_for_too_many_replicas_is_rejected() {
    let machines = cluster(1).await;
    let revision = |count: u32| {
        json!({"name": "shop", "services": {"web": {"replicas": {"count": count}}}}).to_string()
    };

    for (path, value) in [
        ("apps.shop.revisions.a", json!(revision(4_000_000_000))),
        ("apps.shop.scale.web", json!(1001)),
    ] {
        let error = machines[0].set(path, value).await.unwrap_err();
        assert!(
            matches!(&error, AgentError::Invalid(why) if why.contains("at most 1000")),
            "{error}"
        );
    }
    assert_eq!(machines[0].document().await["apps"]["shop"], Value::Null);
    machines[0].set("apps.shop.revisions.a", revision(1000)).await.unwrap();
}

#[tokio::test]
async fn body_over_the_limit_gets_an_error_that_names_the_limit() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let machines = cluster(1).await;
    machines[0].serve();
    let socket = tokio::net::UnixStream::connect(machines[0].home().socket_file()).await;
    let mut socket = socket.unwrap();

    let size = raptor_api::BODY_SIZE_MAX + 1;
    let head = format!("POST /v1/document HTTP/1.0\r\nContent-Length: {size}\r\n\r\n");
    socket.write_all((head + &" ".repeat(size)).as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();

    for part in ["413", "\"too_large\"", "the limit of 4 MiB"] {
        assert!(response.contains(part), "{response}");
    }
}

#[tokio::test]
async fn requests_get_the_same_responses_over_the_socket_the_mesh_and_in_the_process() {
    let machines = cluster(2).await;
    let node = machines[0].node;
    let [own, other] = [0, 1].map(|index| machines[index].context.as_ref().unwrap());
    for client in [machines[0].serve(), own.api().client(node), other.api().client(node)] {
        assert_eq!(client.status().await.unwrap().node, node);
        assert_eq!(
            client
                .call(&GetDocumentLog { limit: Some(1), only_config: false })
                .await
                .unwrap()
                .len(),
            1
        );
        assert_eq!(client.call(&GetSshInfo { node: node.to_string() }).await.unwrap().node, node);
        assert_eq!(client.run_on_member(node, vec!["false".to_owned()]).await, Ok(Some(1)));
        let error = AgentError::from(client.force_evict("a/b &c").await.unwrap_err());
        assert!(matches!(&error, AgentError::NotFound(why) if why.contains("a/b &c")), "{error}");
    }
}

#[tokio::test]
async fn watch_waits_for_a_change_of_the_apps_on_the_coordinator_and_on_other_members() {
    let machines = cluster(2).await;
    let clients: Vec<ApiClient> = machines.iter().map(Machine::serve).collect();
    let first = clients[0].call(&WatchApps::default()).await.unwrap();
    let request = WatchApps { app: None, after: Some(first.version) };
    let watches =
        futures_util::future::join_all(clients.iter().map(|client| client.call(&request)));
    let mut watches = std::pin::pin!(watches);
    assert!(timeout(Duration::from_millis(1500), &mut watches).await.is_err());

    let app = json!({"desired": "0123abcd", "revisions": {"0123abcd": r#"{"name":"shop"}"#}});
    machines[0].set("apps.shop", app).await.unwrap();
    for response in watches.await {
        assert_eq!(response.unwrap().apps[0].app, "shop");
    }
    for client in &clients {
        // Only the coordinator's report names the revision.
        let is_reported = |apps: Vec<raptor_planner::services::status::AppStatus>| {
            if json!(apps[0].revision) == "0123abcd" { Some(()) } else { None }
        };
        timeout(TIMEOUT, client.watch_apps_until(None, Duration::ZERO, is_reported))
            .await
            .unwrap()
            .unwrap();
        // A change between two requests is not missed.
        assert_eq!(client.call(&request).await.unwrap().apps.len(), 1);

        for (app, count) in [("shop", 1), ("blog", 0)] {
            let request = WatchApps { app: Some(app.into()), after: None };
            assert_eq!(client.call(&request).await.unwrap().apps.len(), count);
        }
    }
}

mod journal;
