//! Runs the same checks against the fake machine and against the real parts that it replaces.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_agent::host::{Host, System};
use raptor_model::service::Runtime;
use raptor_model::{Health, ServiceSpec, TaskId, TaskPhase, TaskSpec, TaskStatus};
use raptor_planner::services::survey::Found;
use raptor_runtime::{NO_LEASE, ProcessRuntime, ProcessSettings, TaskRuntime};
use raptor_sys::lease_file::{self, uptime};
use raptor_sys::retry::retry_until;
use raptor_sys::simulation::run_with;
use serde_json::json;

use crate::machine::Machine;
use crate::network::Network;
use crate::process::Process;

const BINARY: &str = env!("CARGO_BIN_EXE_raptor");
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `check` in a process of a fake machine.
fn on_fake_machine(check: impl AsyncFnOnce(Arc<Machine>) + 'static) {
    let directory = tempfile::tempdir().unwrap();
    let machine = Machine::new(directory.path(), 1, 0);
    let mut network = Network::new(0);
    let mut process = Process::spawn(&machine, check(Arc::clone(&machine)));

    for round in 1..10_000 {
        let now = POLL_INTERVAL * round;
        machine.set_time(now);
        network.transfer(now, std::slice::from_ref(&machine));
        run_with(machine.clone(), || machine.supervise());
        if process.run(POLL_INTERVAL).is_some() {
            return;
        }
    }
    panic!("the check hangs");
}

fn task(service: &str, command: &[&str]) -> TaskSpec {
    let id = TaskId::new("app", service, 1, 1).unwrap();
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
    let awaits_lease = |task: &TaskStatus| matches!(&task.phase, TaskPhase::Restarting { exit } if exit.reason.as_deref() == Some(NO_LEASE));
    let spec = TaskSpec { lease: Some(lease.to_owned()), ..task("leased", &["sleep", "600"]) };

    lease_file::write(lease, uptime() + 10 * TIMEOUT).unwrap();
    runtime.start(&spec).await.unwrap();
    wait_for(runtime, &spec.id, awaits_lease).await;

    start_fence();
    wait_for(runtime, &spec.id, |task| task.phase == TaskPhase::Running).await;

    lease_file::write(lease, uptime()).unwrap();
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
        (path("full"), Found::Data),
        (path("full/empty"), Found::Empty),
        (path("file"), Found::Data),
    ];
    assert_eq!(found.unwrap(), BTreeMap::from(expected));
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
    });
}

#[tokio::test]
async fn real_machine_keeps_the_contracts() {
    // `System` would start the test binary as the supervisor and as the fence.
    let directory = tempfile::tempdir().unwrap();
    let settings = ProcessSettings {
        tasks: directory.path().join("tasks"),
        volumes: directory.path().join("volumes"),
        program: BINARY.into(),
        through_systemd: false,
    };
    let runtime = ProcessRuntime::open(&settings).unwrap();
    let lease = directory.path().join("lease");
    let mut fence = tokio::process::Command::new(BINARY);
    fence.args(["agent", "task", "fence"]).args([&lease, &settings.tasks]).kill_on_drop(true);
    let mut running_fence = None;

    check_runtime(&runtime).await;
    check_fence(&runtime, &lease, || running_fence = Some(fence.spawn().unwrap())).await;
    check_socket(&System).await;
    check_paths(&System).await;
}
