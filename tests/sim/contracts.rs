//! Runs the same checks against the fake machine and against the real parts that it replaces.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Bytes;
use raptor_agent::daemon::system::SystemHost;
use raptor_agent::host::Host;
use raptor_agent::host::copier::{
    CopierHandler, CopierJob, CopierRequest, CopierResponse, CreateRepositoryJob, PruneJob,
    TakeSnapshotJob, UnpackVolumeJob,
};
use raptor_agent::host::gateway::{Gateway as _, GatewayTable};
use raptor_api::AgentError;
use raptor_gateway::client::GatewayClient;
use raptor_machines::compute::{ConformanceOptions, conformance};
use raptor_machines::config::Home;
use raptor_model::gateway::{
    Backend, BackendAddress, BackendState, Listener, ListenerReport, RoutingTablePart,
};
use raptor_model::service::Runtime;
use raptor_model::{Health, ServiceSpec, TaskId, TaskPhase, TaskSpec, TaskStatus};
use raptor_planner::services::survey::FoundContents;
use raptor_runtime::{NO_LEASE_EXIT_REASON, ProcessRuntime, ProcessSettings, TaskRuntime};
use raptor_snapshots::{
    ConsistencyMethod, FileKind, LocalRepository, PrivilegePolicy, RepositoryFiles as _,
    SnapshotError, SnapshotRequest, SourceVolume, TakenSnapshot,
};
use raptor_sys::lease_file::{self, uptime};
use raptor_sys::retry::retry_until;
use raptor_sys::simulation::run_with;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use crate::cloud::{Cloud, FakeDriver};
use crate::machine::Machine;
use crate::machine::copier::{DATA_FILE, read_volume};
use crate::network::Network;
use crate::process::{Pace, Process};

const BINARY: &str = env!("CARGO_BIN_EXE_raptor");
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `check` in a process of a fake machine.
fn on_fake_machine(check: impl AsyncFnOnce(Arc<Machine>) + 'static) {
    let directory = tempfile::tempdir().unwrap();
    let cloud = Cloud::new(directory.path(), 0);
    let machine = cloud.add_machine("m1".to_owned());
    let mut network = Network::new(0);
    let mut process = Process::spawn(&machine, check(Arc::clone(&machine)));

    for round in 1..10_000 {
        let now = POLL_INTERVAL * round;
        machine.set_time(now);
        network.transfer(now, std::slice::from_ref(&machine));
        run_with(machine.clone(), || machine.supervise());
        if process.run(Pace::Gradual(POLL_INTERVAL)).is_some() {
            return;
        }
    }
    panic!("the check hangs");
}

fn task(service: &str, command: &[&str]) -> TaskSpec {
    let id = TaskId::new(&"app".into(), &service.into(), 1, 1).unwrap();
    let spec = json!({"id": id, "cluster": "a".repeat(26), "revision": "1", "service": ServiceSpec::default()});
    let mut spec: TaskSpec = serde_json::from_value(spec).unwrap();
    spec.service.runtime = Runtime::Process;
    spec.service.command = Some(command.iter().map(ToString::to_string).collect());
    spec
}

async fn wait_for(runtime: &dyn TaskRuntime, id: &TaskId, holds: impl Fn(&TaskStatus) -> bool) {
    let find = || async {
        runtime.list().await.unwrap().into_iter().find(|task| task.id == *id && holds(task))
    };
    let found = retry_until(TIMEOUT, POLL_INTERVAL, find).await;
    assert!(found.is_some(), "{id} is not in the expected state: {:?}", runtime.list().await);
}

fn has_exited_with(task: &TaskStatus, code: i32) -> bool {
    matches!(&task.phase, TaskPhase::Exited { exit } if exit.code == Some(code))
}

async fn check_runtime(runtime: &dyn TaskRuntime) {
    let server = task("server", &["sleep", "600"]);
    let job = task("job", &["sleep", "0"]);
    let crasher = task("crasher", &["false"]);
    let mut changes = runtime.changes();
    for spec in [&server, &job, &crasher] {
        runtime.start(spec).await.unwrap();
    }

    tokio::time::timeout(TIMEOUT, changes.changed()).await.unwrap().unwrap();
    wait_for(runtime, &server.id, |task| task.health == Health::Healthy).await;
    wait_for(runtime, &job.id, |task| has_exited_with(task, 0) && task.restarts == 0).await;
    wait_for(runtime, &crasher.id, |task| task.restarts >= 2).await;

    // A stopped task stays listed, and a repeated start does not run it again.
    runtime.stop(&server.id, TIMEOUT).await.unwrap();
    runtime.start(&server).await.unwrap();
    wait_for(runtime, &server.id, |task| has_exited_with(task, 143)).await;

    for spec in [&server, &job, &crasher, &server] {
        runtime.remove(&spec.id).await.unwrap();
    }
    assert_eq!(runtime.list().await.unwrap(), []);
}

async fn check_fence(runtime: &dyn TaskRuntime, lease: &Path, start_fence: impl FnOnce()) {
    let awaits_lease = |task: &TaskStatus| matches!(&task.phase, TaskPhase::Restarting { exit } if exit.reason.as_deref() == Some(NO_LEASE_EXIT_REASON));
    let spec = TaskSpec { lease: Some(lease.to_owned()), ..task("leased", &["sleep", "600"]) };

    lease_file::write_expiry(lease, uptime() + 10 * TIMEOUT).unwrap();
    runtime.start(&spec).await.unwrap();
    wait_for(runtime, &spec.id, awaits_lease).await;

    start_fence();
    wait_for(runtime, &spec.id, |task| task.phase == TaskPhase::Running).await;

    lease_file::write_expiry(lease, uptime()).unwrap();
    wait_for(runtime, &spec.id, awaits_lease).await;
    assert!(!lease.exists());
    runtime.remove(&spec.id).await.unwrap();
}

async fn check_socket(host: &dyn Host) {
    let mut socket = host.bind(Some(([127, 0, 0, 1], 0).into())).unwrap();
    let address = socket.local_address().unwrap();
    assert_eq!(socket.receive(&mut |_, _| {}).unwrap(), 0);

    socket.send(address.into(), b"hello");
    socket.flush();
    // Waiting consumes nothing.
    socket.ready().await.unwrap();
    socket.ready().await.unwrap();

    let mut received = Vec::new();
    socket.receive(&mut |source, bytes| received.push((source.remote, bytes.to_vec()))).unwrap();
    assert_eq!(received, [(address, b"hello".to_vec())]);
}

async fn check_paths(host: &dyn Host) {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    fs::create_dir_all(path("full/empty")).unwrap();
    fs::write(path("file"), "text").unwrap();

    let found =
        host.inspect_paths(["full", "full/empty", "file", "missing"].map(path).into()).await;
    let expected = [
        (path("full"), FoundContents::Data),
        (path("full/empty"), FoundContents::Empty),
        (path("file"), FoundContents::Data),
    ];
    assert_eq!(found.unwrap(), BTreeMap::from(expected));
}

/// Serves a copier from a store on this machine.
struct LocalCopierHandler(LocalRepository);

#[async_trait]
impl CopierHandler for LocalCopierHandler {
    async fn handle(&mut self, request: CopierRequest, content: Bytes) -> CopierResponse {
        let response = match request {
            CopierRequest::List(kind) => {
                self.0.list(kind).map(|files| (json!(files), Bytes::new()))
            }
            CopierRequest::Read(kind, id) => {
                self.0.read(kind, &id).map(|bytes| (Value::Null, bytes))
            }
            CopierRequest::Write(kind, id) => {
                self.0.write(kind, &id, content).map(|()| (Value::Null, Bytes::new()))
            }
            _ => panic!("a stopped volume has no writers"),
        };
        response.map_err(|error| AgentError::NotFound(error.to_string()))
    }
}

async fn check_copier(
    run_copier: impl AsyncFn(CopierJob, &mut LocalCopierHandler) -> Result<Value, SnapshotError>,
) {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let password = || "password".to_owned();
    let run =
        async |job| run_copier(job, &mut LocalCopierHandler(LocalRepository(path("store")))).await;
    for name in ["volume", "restored", "scratch"] {
        fs::create_dir(path(name)).unwrap();
    }

    let take = async || {
        let request = SnapshotRequest {
            sources: vec![SourceVolume {
                name: "data".to_owned(),
                directory: path("volume"),
                size_max: None,
                host: None,
            }],
            consistency: ConsistencyMethod::Stopped,
            scratch: path("scratch"),
            ..SnapshotRequest::default()
        };
        let taken = run(CopierJob::Take(TakeSnapshotJob {
            password: password(),
            request,
            pause_max: TIMEOUT,
        }))
        .await;
        taken.map(|taken| serde_json::from_value::<TakenSnapshot>(taken).unwrap().snapshot.unwrap())
    };
    let unpack = async |id: &str| {
        run(CopierJob::Unpack(UnpackVolumeJob {
            password: password(),
            scratch: path("scratch"),
            base: None,
            snapshot: id.to_owned(),
            volume: "data".to_owned(),
            directory: path("restored"),
            privileges: PrivilegePolicy::Keep,
            spares_reserve: false,
        }))
        .await
    };

    run(CopierJob::Create(CreateRepositoryJob { password: password(), directory: path("store") }))
        .await
        .unwrap();
    fs::write(path("volume").join(DATA_FILE), "1").unwrap();
    let first = take().await.unwrap();
    let same = take().await.unwrap();
    fs::write(path("volume").join(DATA_FILE), "12").unwrap();
    let changed = take().await.unwrap();

    // Forks are found by comparing these hashes.
    assert_eq!(first.volumes["data"].content, same.volumes["data"].content);
    assert_ne!(first.volumes["data"].content, changed.volumes["data"].content);
    assert_ne!(first.id, same.id);

    let kept = [first.id.clone()].into();
    run(CopierJob::Prune(PruneJob {
        password: password(),
        directory: path("store"),
        kept,
        has_room: true,
    }))
    .await
    .unwrap();
    assert_eq!(LocalRepository(path("store")).list(FileKind::Snapshot).unwrap().len(), 1);
    unpack(&first.id).await.unwrap();
    assert_eq!(read_volume(&path("restored")), "1");

    fs::remove_dir_all(path("volume")).unwrap();
    assert!(take().await.is_err());
}

/// Checks that a draining task gets no new connection once `put` has returned. `receiver` connects
/// to a port, and returns the index of the task that gets the connection.
async fn check_gateway(
    addresses: [SocketAddr; 2],
    put: impl AsyncFn(Vec<Listener>) -> Vec<ListenerReport>,
    receiver: impl AsyncFn(SocketAddr) -> usize,
) {
    for ready in [0, 1] {
        let backends = [0, 1].map(|index| Backend {
            task: backend_id(index).to_string(),
            address: BackendAddress::Task(addresses[index]),
            state: if index == ready { BackendState::Ready } else { BackendState::Draining },
        });
        let route = json!({"service": "app/web", "backends": backends});
        let listener =
            json!({"name": "web", "address": "127.0.0.1", "protocol": "tcp", "routes": [route]});

        let reports = put(vec![serde_json::from_value(listener).unwrap()]).await;
        assert!(matches!(&reports[..], [report] if report.name == "web" && report.error.is_none()));
        for _ in 0..4 {
            assert_eq!(receiver(reports[0].address.unwrap()).await, ready);
        }
    }
}

fn backend_id(index: usize) -> TaskId {
    format!("app.web.{}.1", index + 1).parse().unwrap()
}

#[test]
fn fake_gateway_keeps_the_contract() {
    on_fake_machine(async |machine| {
        let put = async |listeners| {
            machine.put(&GatewayTable { listeners, ..GatewayTable::default() }).await.unwrap()
        };
        let receiver =
            async |_| (0..2).find(|index| machine.routes_to(&backend_id(*index))).unwrap();
        check_gateway([machine.address; 2], put, receiver).await;
    });
}

#[tokio::test]
async fn real_gateway_keeps_the_contract() {
    let home = tempfile::tempdir().unwrap();
    let mut command = tokio::process::Command::new(BINARY);
    command.arg("--home").arg(home.path()).args(["agent", "gateway"]).stderr(Stdio::null());
    let _gateway = command.kill_on_drop(true).spawn().unwrap();
    let client = GatewayClient::new(&Home::new(home.path()).gateway_directory());
    retry_until(TIMEOUT, POLL_INTERVAL, || async { client.status().await.ok() }).await.unwrap();

    let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let put = async |listeners| {
        client
            .put_part("owner", &RoutingTablePart { listeners, ..RoutingTablePart::default() })
            .await
            .unwrap()
    };
    let receiver = async |address| {
        let _connection = TcpStream::connect(address).await.unwrap();
        tokio::select! {
            _ = first.accept() => 0,
            _ = second.accept() => 1,
            () = tokio::time::sleep(TIMEOUT) => panic!("no task gets the connection"),
        }
    };
    check_gateway([first.local_addr().unwrap(), second.local_addr().unwrap()], put, receiver).await;
}

#[test]
fn fake_machine_keeps_the_contracts() {
    on_fake_machine(async |machine| {
        let runtime = machine.open_process_runtime(&machine.home).unwrap();
        let lease = machine.home.root().join("lease");

        check_runtime(&*runtime).await;
        check_fence(&*runtime, &lease, || machine.start_fence(&machine.home, &lease).unwrap())
            .await;
        check_socket(&*machine).await;
        check_paths(&*machine).await;
        check_copier(async |job, repository| machine.run_copier(job, repository).await).await;
    });
}

/// The real drivers pass the same suite.
#[test]
fn fake_cloud_keeps_the_contract_of_drivers() {
    on_fake_machine(async |caller| {
        let options = ConformanceOptions {
            create_time: Some(Duration::from_secs(1)),
            ..ConformanceOptions::default()
        };
        for result in conformance::run(&FakeDriver { caller }, options, |_| {}).await {
            assert!(result.fault.is_none(), "{result:?}");
        }
    });
}

#[tokio::test]
async fn real_machine_keeps_the_contracts() {
    // `SystemHost` would start the test binary as the supervisor and as the fence.
    let directory = tempfile::tempdir().unwrap();
    let settings = ProcessSettings {
        tasks: directory.path().join("tasks"),
        volumes: directory.path().join("volumes"),
        binary: BINARY.into(),
        through_systemd: false,
    };
    let runtime = ProcessRuntime::open(&settings).unwrap();
    let lease = directory.path().join("lease");
    let mut fence = tokio::process::Command::new(BINARY);
    fence.args(["agent", "task", "fence"]).args([&lease, &settings.tasks]).kill_on_drop(true);
    let mut running_fence = None;

    check_runtime(&runtime).await;
    check_fence(&runtime, &lease, || running_fence = Some(fence.spawn().unwrap())).await;
    check_socket(&SystemHost).await;
    check_paths(&SystemHost).await;
    check_copier(async |job, repository| job.run_in_child(BINARY, repository).await).await;
}
