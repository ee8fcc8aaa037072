//! Tests `local` machines in a temporary directory, with real processes.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use raptor_sys::process::ProcessStat;

use super::*;
use crate::compute::conformance::{self, spec};
use crate::compute::local::SupervisorRecord;

struct Fixture {
    _root: tempfile::TempDir,
    local: LocalDriver,
}

fn fixture() -> Fixture {
    let root = tempfile::tempdir().unwrap();
    let local = LocalDriver::new("local", &root.path().join("home/machines"));
    Fixture { _root: root, local }
}

fn home_of(machine: &Machine) -> PathBuf {
    match &machine.access {
        Some(MachineAccess::Local { home }) => home.clone(),
        other => panic!("{other:?}"),
    }
}

/// Starts `script` with the machine's home directory as `$0`, and records it as the leader of the
/// machine's group.
fn start(machine: &Machine, script: &str) -> Child {
    let home = home_of(machine);
    let mut command = Command::new("/bin/sh");
    let child = command.arg("-c").arg(script).arg(&home).process_group(0).spawn().unwrap();
    let process = ProcessStat::read(i32::try_from(child.id()).unwrap()).unwrap();
    fs::create_dir_all(home.join("agent")).unwrap();
    let record =
        SupervisorRecord { version: 1, pid: process.pid, start_ticks: process.start_ticks };
    record.write(&home).unwrap();
    assert_eq!(SupervisorRecord::read(&home), Some(record));
    child
}

/// Waits until the script has created its file in `home`.
async fn ready(home: &Path) {
    for _ in 0..1000 {
        if home.join("ready").exists() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the script did not start");
}

#[tokio::test]
async fn driver_passes_the_conformance_tests() {
    let fixture = fixture();
    conformance::assert_conforms(&fixture.local, Duration::from_millis(2)).await;
    // Only the lock file is left.
    let left: Vec<_> = fs::read_dir(&fixture.local.machines).unwrap().collect();
    assert_eq!(left.len(), 1);
}

#[tokio::test]
async fn local_machine_has_a_private_home_and_keeps_its_labels() {
    let fixture = fixture();
    let machine = fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let home = home_of(&machine);
    assert_eq!(fs::metadata(&home).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(Record::read(&home).unwrap().labels["zone"], "home");
    assert!(!machine.running);
}

#[tokio::test]
async fn second_machine_with_the_same_name_is_refused() {
    let fixture = fixture();
    fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let error = fixture.local.create(&spec("web-1", 2, 1)).await.unwrap_err();
    assert!(matches!(*error.cause, ComputeCause::NameTaken { .. }), "{error:?}");
    assert_eq!(error.to_string(), "local: machine web-1: could not create its directory");
    let error = fixture.local.create(&spec("web-2", 1, 2)).await.unwrap_err();
    assert!(
        matches!(*error.cause, ComputeCause::NameTaken { .. }),
        "another cluster's request_id: {error:?}"
    );
}

#[tokio::test]
async fn destroying_a_local_machine_kills_all_its_processes() {
    let fixture = fixture();
    let machine = fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let mut child = start(&machine, "sleep 600 & : >\"$0/ready\"; wait");
    ready(&home_of(&machine)).await;
    assert!(fixture.local.find(machine.request_id).await.unwrap().unwrap().running);
    fixture.local.destroy(&machine).await.unwrap();
    assert!(raptor_sys::process::group_members(i32::try_from(child.id()).unwrap()).is_empty());
    assert!(!home_of(&machine).exists());
    child.wait().unwrap();
}

#[tokio::test]
async fn supervisor_that_ignores_the_stop_signal_is_killed() {
    let fixture = fixture();
    let machine = fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let home = home_of(&machine);
    let script = "trap '' TERM; : >\"$0/ready\"; while :; do sleep 0.05; done";
    let mut child = start(&machine, script);
    ready(&home).await;
    stop(&home, Duration::from_millis(100)).await.unwrap();
    assert!(!is_running(&home));
    child.wait().unwrap();
}

#[tokio::test]
async fn destroying_a_local_machine_kills_an_agent_without_a_supervisor() {
    let fixture = fixture();
    let machine = fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let home = home_of(&machine);
    let script = "/bin/sh -c ': >\"$0/ready\"; sleep 600; :' \"$0\" & wait";
    let mut leader = start(&machine, script);
    ready(&home).await;
    leader.kill().unwrap();
    leader.wait().unwrap();
    assert!(is_running(&home));
    fixture.local.destroy(&machine).await.unwrap();
    assert!(raptor_sys::process::group_members(i32::try_from(leader.id()).unwrap()).is_empty());
}

#[tokio::test]
async fn process_that_outlives_an_agent_without_a_supervisor_is_killed() {
    let fixture = fixture();
    let machine = fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let home = home_of(&machine);
    let script = r#"/bin/sh -c '(trap "" TERM; : >"$0/ready"; exec sleep 600); :' "$0" & wait"#;
    let mut leader = start(&machine, script);
    ready(&home).await;
    leader.kill().unwrap();
    leader.wait().unwrap();
    stop(&home, Duration::from_millis(100)).await.unwrap();
    assert!(raptor_sys::process::group_members(i32::try_from(leader.id()).unwrap()).is_empty());
}

#[tokio::test]
async fn unrelated_process_with_a_reused_id_is_not_killed() {
    let fixture = fixture();
    let machine = fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let mut stranger = start(&machine, "sleep 600 & wait");
    let home = home_of(&machine);
    let record = SupervisorRecord::read(&home).unwrap();
    SupervisorRecord { start_ticks: record.start_ticks + 1, ..record }.write(&home).unwrap();
    assert!(!is_running(&home));
    fixture.local.destroy(&machine).await.unwrap();
    assert!(stranger.try_wait().unwrap().is_none(), "an unrelated process was killed");
    let group = rustix::process::Pid::from_raw(record.pid).unwrap();
    rustix::process::kill_process_group(group, rustix::process::Signal::KILL).unwrap();
    stranger.wait().unwrap();
}

#[tokio::test]
async fn symlinks_and_unrelated_directories_are_not_listed_as_machines() {
    let fixture = fixture();
    let machine = fixture.local.create(&spec("web-1", 1, 1)).await.unwrap();
    let outside = tempfile::tempdir().unwrap();
    fs::copy(home_of(&machine).join("machine.json"), outside.path().join("machine.json")).unwrap();
    let cluster = fixture.local.cluster_directory(machine.cluster);
    symlink(outside.path(), cluster.join("web-2")).unwrap();
    symlink(outside.path(), home_of(&machine).join("linked")).unwrap();
    fs::create_dir(cluster.join("notes")).unwrap();
    fs::create_dir(cluster.join("broken")).unwrap();
    fs::write(cluster.join("broken/machine.json"), "{").unwrap();

    assert_eq!(fixture.local.list(machine.cluster).await.unwrap(), std::slice::from_ref(&machine));
    fixture.local.destroy(&machine).await.unwrap();
    assert!(outside.path().join("machine.json").exists());
    assert!(cluster.join("notes").exists() && cluster.join("broken").exists());
}

#[tokio::test]
async fn incomplete_machines_left_by_a_crash_are_deleted() {
    let fixture = fixture();
    let spec = spec("web-1", 1, 1);
    let cluster = fixture.local.cluster_directory(spec.cluster);
    for debris in [".new-x", ".gone-x"] {
        fs::create_dir_all(cluster.join(debris).join("inner")).unwrap();
    }
    assert_eq!(fixture.local.list(spec.cluster).await.unwrap(), []);
    fixture.local.create(&spec).await.unwrap();
    assert_eq!(fs::read_dir(&cluster).unwrap().count(), 1);
}

#[test]
fn machine_record_file_is_private_and_can_be_read_back() {
    let directory = tempfile::tempdir().unwrap();
    let record = Record::of(&spec("web-1", 1, 1));
    record.write(directory.path()).unwrap();
    assert_eq!(Record::read(directory.path()).unwrap(), record);
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &directory.path().join(RECORD_FILE).metadata().unwrap().permissions(),
    );
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn damaged_newer_and_symlinked_machine_records_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(RECORD_FILE);
    let later = serde_json::to_string(&Record { version: 2, ..Record::of(&spec("a", 1, 1)) });
    for text in ["", "{", "{\"version\":1}", &later.unwrap()] {
        std::fs::write(&path, text).unwrap();
        assert!(Record::read(directory.path()).is_err(), "{text}");
    }
    let real = directory.path().join("elsewhere");
    std::fs::write(&real, serde_json::to_vec(&Record::of(&spec("a", 1, 1))).unwrap()).unwrap();
    std::fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink(&real, &path).unwrap();
    assert!(Record::read(directory.path()).is_err());
}

#[test]
#[cfg(target_os = "linux")]
fn supervisor_record_is_replaced_on_a_full_disk() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join("agent")).unwrap();
    SupervisorRecord { version: 1, pid: 100_000, start_ticks: 100_000 }.write(home.path()).unwrap();

    symlink("/dev/full", home.path().join("agent/supervisor.json.new")).unwrap();
    let record = SupervisorRecord { version: 1, pid: 2, start_ticks: 3 };
    record.write(home.path()).unwrap();

    assert_eq!(SupervisorRecord::read(home.path()), Some(record));
}
