//! Tests provisioning with a mock host, and with a real shell below a temporary directory.

mod bundled;
mod modules;
mod pure;
mod world;

use std::fs;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::{NoProgress, Progress};
use raptor_sys::retry::retry_until;
use rustix::fs::FlockOperation;
use serde_json::json;

use crate::provision::ProvisionCause;
use crate::provision::tests::world::{FakeMachine, provision, step, suitable_probe_output};
use crate::ssh::{CommandOutput, HostCall, HostResponse, MockHost, SshCause, UploadOutcome};

fn no_progress() -> Arc<dyn Progress> {
    Arc::new(NoProgress)
}

#[tokio::test]
async fn provisioning_creates_a_member_and_repeats_no_step_the_second_time() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    spec.modules[0].steps =
        vec![step("greet", "cat \"$RAPTOR_MODULE/words\" >>\"$RAPTOR_ROOT/greeting\"")];
    spec.modules[0].files = vec![("words".to_owned(), b"hello\0\n".to_vec())];
    let first = provision(&world.host, &spec, &no_progress()).await.unwrap();
    assert!(first.uploaded);
    assert_eq!(first.applied, ["test/greet"]);
    assert_eq!(fs::read(world.path("greeting")).unwrap(), b"hello\0\n");
    let calls = world.calls();
    assert_eq!(calls[..3], ["init", "adopt", "stop"]);
    assert!(calls.contains(&"supervise".to_owned()));
    let sent = fs::read_to_string(world.path("var/lib/raptor/init.json")).unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&sent).unwrap()["name"], "web");
    let adopted = fs::read_to_string(world.path("var/lib/raptor/adopt.json")).unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&adopted).unwrap(), json!({"it's": 1}));

    let second = provision(&world.host, &spec, &no_progress()).await.unwrap();
    assert!(!second.uploaded && second.applied.is_empty());
    // A running agent that responds is not restarted.
    assert_eq!(world.calls()[calls.len()..], ["status", "init", "adopt", "status", "status"]);

    spec.modules[0].files[0].1 = b"changed\n".to_vec();
    let third = provision(&world.host, &spec, &no_progress()).await.unwrap();
    assert_eq!(third.applied, ["test/greet"]);
}

#[tokio::test]
async fn failed_step_is_named_and_earlier_steps_are_rolled_back() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    let mut good = step("good", "touch \"$RAPTOR_ROOT/good\"");
    good.undo = Some("rm \"$RAPTOR_ROOT/good\"".to_owned());
    spec.modules[0].steps = vec![good, step("bad", "seq 1 30; echo no luck >&2; exit 7")];
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(error.to_string(), "here: test/bad failed");
    assert_eq!(error.cause.to_string(), "it exited with status 7");
    assert_eq!(error.exit_status, Some(7));
    assert_eq!((error.last_lines.len(), error.last_lines[19].as_str()), (20, "no luck"));
    assert_eq!(error.undone, ["step test/good", "the agent's home", "the command", "the binary"]);
    assert_eq!(error.left, ["step test/bad"]);
    assert_eq!(world.installed_files(), Vec::<String>::new());
    let log = fs::read_to_string(error.log_path.as_ref().unwrap()).unwrap();
    assert!(log.contains("test/bad") && log.contains("no luck"), "{log}");
}

#[tokio::test]
async fn agent_that_does_not_start_is_uninstalled() {
    let world = FakeMachine::new();
    fs::write(world.path("broken"), "error: UDP port 4863 is in use\n  hint: choose\n").unwrap();
    let mut spec = world.spec();
    spec.join.as_mut().unwrap().health_timeout = Duration::from_secs(2);
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(error.step, "waiting for the agent");
    assert_eq!(error.cause.to_string(), "the agent failed to start: UDP port 4863 is in use");
    let log = fs::read_to_string(error.log_path.as_ref().unwrap()).unwrap();
    assert!(log.contains("UDP port 4863 is in use"), "{log}");
    assert!(error.left.is_empty(), "{:?}", error.left);
    assert_eq!(world.installed_files(), Vec::<String>::new());
}

#[tokio::test]
async fn failure_leaves_no_key_in_a_home_that_existed() {
    let world = FakeMachine::new();
    fs::create_dir_all(world.path("var/lib/raptor")).unwrap();
    let mut spec = world.spec();
    spec.modules[0].steps =
        vec![step("bad", "mkdir \"$RAPTOR_ROOT/var/lib/raptor/agent\"; exit 7")];
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(error.undone, ["the agent's key", "the command", "the binary"]);
    assert!(world.path("var/lib/raptor").exists() && !world.path("var/lib/raptor/agent").exists());
}

#[tokio::test]
async fn failed_provisioning_keeps_an_existing_agent_running() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    provision(&world.host, &spec, &no_progress()).await.unwrap();
    let before = world.installed_files();
    spec.modules[0].steps = vec![step("bad", "exit 7")];
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(error.step, "test/bad");
    let mut after = world.installed_files();
    // The record that the step was started remains.
    after.retain(|path| path != "var/lib/raptor/steps/test.bad");
    assert_eq!(after, before);
    assert!(world.path("var/lib/raptor/running").exists());
}

#[tokio::test]
async fn step_that_exceeds_its_timeout_is_stopped() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    spec.modules[0].steps = vec![step("slow", "sleep 600")];
    spec.modules[0].steps[0].timeout = Duration::from_secs(1);
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert!(matches!(error.cause, ProvisionCause::TimedOut), "{:?}", error.cause);
}

#[derive(Default)]
struct RecordedStages(std::sync::Mutex<Vec<String>>);

impl Progress for RecordedStages {
    fn stage(&self, _machine: &str, stage: &str) {
        self.0.lock().unwrap().push(stage.to_owned());
    }
    fn done(&self, _machine: &str, _summary: &str) {}
    fn failed(&self, _machine: &str, _summary: &str) {}
}

#[tokio::test]
async fn step_waits_while_another_process_installs_packages() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    // The step's failure says nothing about the lock.
    spec.modules[0].steps = vec![step("packages", "test -e \"$RAPTOR_ROOT/free\"")];
    fs::create_dir_all(world.path("var/lib/dpkg")).unwrap();
    let lock = fs::File::create(world.path("var/lib/dpkg/lock-frontend")).unwrap();
    rustix::fs::fcntl_lock(&lock, FlockOperation::LockExclusive).unwrap();
    let holder = fs::read_to_string("/proc/self/comm").unwrap();
    let waiting = format!("test/packages: {} is installing packages, ", holder.trim_end());

    let stages = Arc::new(RecordedStages::default());
    let progress: Arc<dyn Progress> = Arc::<RecordedStages>::clone(&stages);
    let release = async {
        let is_waiting = || {
            let stages = stages.0.lock().unwrap();
            ready(stages.iter().any(|stage| stage.starts_with(&waiting)).then_some(()))
        };
        let seen =
            retry_until(Duration::from_secs(60), Duration::from_millis(20), is_waiting).await;
        fs::write(world.path("free"), "").unwrap();
        drop(lock);
        seen
    };
    let (finished, seen) = tokio::join!(provision(&world.host, &spec, &progress), release);

    assert_eq!(finished.unwrap().applied, ["test/packages"]);
    assert!(seen.is_some(), "{:?}", stages.0);
}

#[tokio::test]
async fn agent_stopped_for_provisioning_is_restarted_after_a_failure() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    provision(&world.host, &spec, &no_progress()).await.unwrap();
    assert!(world.path("var/lib/raptor/running").exists());
    // The agent is stopped so that the machine can leave its cluster, but `agent adopt` fails even
    // then.
    spec.requirements.force = true;
    fs::write(world.path("refuses"), "").unwrap();
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(error.step, "agent adopt");
    assert!(world.calls().iter().filter(|call| *call == "stop").count() > 1, "it was not stopped");
    // The failed script starts it in the background.
    let runs = || ready(world.path("var/lib/raptor/running").exists().then_some(()));
    let started = retry_until(Duration::from_secs(20), Duration::from_millis(10), runs).await;
    assert!(started.is_some(), "it is down");
}

#[tokio::test]
async fn provisioning_needs_four_sessions_and_ends_after_a_failed_probe() {
    let world = FakeMachine::new();
    let message = |text: &str| {
        HostResponse::Output(CommandOutput {
            stdout: text.as_bytes().to_vec(),
            ..CommandOutput::default()
        })
    };
    let init = format!("@raptor value init {}\n@raptor end\n", world.init_reply());
    let host = MockHost::new(
        "box",
        [
            message(&suitable_probe_output()),
            HostResponse::Uploaded(UploadOutcome { skipped: false }),
            message(&init),
            message("@raptor end\n"),
        ],
    );
    provision(&host, &world.spec(), &no_progress()).await.unwrap();
    let calls = host.calls();
    assert!(matches!(&calls[..], [
        HostCall::Script { name: probing, .. },
        HostCall::Upload { mode: 0o755, .. },
        HostCall::Script { .. },
        HostCall::Script { .. },
    ] if probing == "probing"));

    let unfit = suitable_probe_output().replace("privilege=root", "privilege=none");
    let host = MockHost::new("box", [message(&unfit)]);
    let error = provision(&host, &world.spec(), &no_progress()).await.unwrap_err();
    assert_eq!(error.cause.to_string(), "root is not root and there is no sudo");
    assert_eq!(host.calls().len(), 1);
}

#[tokio::test]
async fn provisioning_error_lists_what_could_not_be_rolled_back() {
    let world = FakeMachine::new();
    let response = HostResponse::Output(CommandOutput {
        stdout: suitable_probe_output().into_bytes(),
        ..CommandOutput::default()
    });
    let gone = || HostResponse::Fails(SshCause::Disconnected { detail: "gone".to_owned() });
    let host = MockHost::new("box", [response, gone(), gone()]);
    let error = provision(&host, &world.spec(), &no_progress()).await.unwrap_err();
    assert_eq!(error.step, "copying raptor");
    assert_eq!(error.left, ["the binary"]);
    assert!(error.undone.is_empty());
}

#[tokio::test]
async fn headless_module_is_applied_once_and_can_be_rolled_back() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    let mut own_name =
        step("own-name", include_str!("../../../provisioning/headless/own-name.apply.sh"));
    own_name.check =
        Some(include_str!("../../../provisioning/headless/own-name.check.sh").to_owned());
    own_name.undo =
        Some(include_str!("../../../provisioning/headless/own-name.undo.sh").to_owned());
    fs::create_dir(world.path("etc")).unwrap();
    fs::write(world.path("etc/hosts"), "127.0.0.1\tlocalhost\n").unwrap();
    spec.modules[0].steps = vec![own_name.clone(), step("bad", "exit 1")];
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(error.left, ["step test/bad"]);
    let hosts = || fs::read_to_string(world.path("etc/hosts")).unwrap();
    assert_eq!(hosts(), "127.0.0.1\tlocalhost\n");

    spec.modules[0].steps = vec![own_name];
    for applied in [1, 0] {
        let done = provision(&world.host, &spec, &no_progress()).await.unwrap();
        assert_eq!(done.applied.len(), applied);
        assert_eq!(hosts().lines().count(), 2);
    }
}

#[test]
fn snapshots_go_to_dockers_disk_only_if_it_is_much_larger_and_there_are_none_yet() {
    let is_linked = |docker_size: u32, setup: &str| {
        let root = tempfile::tempdir().unwrap();
        let script = format!(
            "set -eu; root=$PWD home=$PWD/home; mkdir home docker; {setup}
            timeout() {{ echo /docker; }}
            df() {{ echo; case $2 in */docker) echo a {docker_size} 0 ;; *) echo b 100 0 ;; esac; }}
            {}",
            super::install::PLACE_SNAPSHOTS_SCRIPT
        );
        let status =
            std::process::Command::new("sh").args(["-c", &script]).current_dir(&root).status();
        assert!(status.unwrap().success());
        let target = root.path().join("home/snapshots").canonicalize();
        target.is_ok_and(|target| target.ends_with("docker/raptor-snapshots"))
    };
    assert!(is_linked(1000, ""));
    assert!(!is_linked(150, ""));
    assert!(!is_linked(1000, "mkdir home/snapshots"));
}
