//! Tests compatibility with the files and API responses of released versions, which are in
//! `tests/samples`, and with what a newer version may write. `docs/internals/compatibility.md` has
//! the rules. Never change a sample to make a test pass.

use std::fs;
use std::path::{Path, PathBuf};

use raptor_agent::peers::PeerRequest;
use raptor_api::bans::ListBans;
use raptor_api::request::{
    GetAppReports, GetDocumentLog, GetFleetPlan, GetMemberReport, GetMesh, GetStatus, GetUpgrade,
    ListApps, ListEvents, ListMembers, ListTickets, ListVolumes,
};
use raptor_api::{ApiClient, Request, WriteRequest};
use raptor_model::gateway::RoutingTablePart;
use raptor_model::{FieldChange, TaskSpec};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::source::root;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// The samples with responses of the API.
const RELEASES: [&str; 1] = ["0.1.0"];

fn sample(name: &str) -> PathBuf {
    root().join("tests/samples").join(name)
}

fn read(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Asserts that `actual` equals `sample`, except that its objects may have additional keys.
fn assert_contains(actual: &Value, sample: &Value, location: &str) {
    match (actual, sample) {
        (Value::Object(actual), Value::Object(sample)) => {
            for (key, value) in sample {
                let kept = actual.get(key).unwrap_or_else(|| panic!("{location}.{key} is gone"));
                assert_contains(kept, value, &format!("{location}.{key}"));
            }
        }
        (Value::Array(actual), Value::Array(sample)) if actual.len() == sample.len() => {
            actual
                .iter()
                .zip(sample)
                .for_each(|(actual, sample)| assert_contains(actual, sample, location));
        }
        // jq writes 0.0 as 0.
        (Value::Number(actual), Value::Number(sample)) => {
            assert_eq!(actual.as_f64(), sample.as_f64(), "{location}");
        }
        _ => assert_eq!(actual, sample, "{location}"),
    }
}

/// Checks that this version can read the sample, and still writes all its fields, which older
/// versions expect.
fn check<T: Serialize + DeserializeOwned>(path: &Path) {
    let sample = read(path);
    let location = path.display().to_string();
    let value: T = serde_json::from_value(sample.clone())
        .unwrap_or_else(|error| panic!("{location}: {error}"));
    assert_contains(&json!(value), &sample, &location);
}

fn check_response<R: Request<Response: Serialize + DeserializeOwned>>(release: &Path) {
    check::<R::Response>(
        &release.join(format!("api/{}.json", R::PATH["/v1/".len()..].replace('/', "-"))),
    );
}

#[test]
fn messages_of_all_releases_are_read_and_written_in_the_same_way() {
    check::<Vec<PeerRequest>>(&sample("requests.json"));
    for release in &RELEASES.map(sample) {
        check::<RoutingTablePart>(&release.join("gateway-part.json"));
        check::<TaskSpec>(&release.join("task.json"));
        for check in [
            check_response::<GetStatus>,
            check_response::<ListMembers>,
            check_response::<ListTickets>,
            check_response::<GetFleetPlan>,
            check_response::<ListEvents>,
            check_response::<GetDocumentLog>,
            check_response::<GetMesh>,
            check_response::<ListBans>,
            check_response::<ListApps>,
            check_response::<GetAppReports>,
            check_response::<GetMemberReport>,
            check_response::<ListVolumes>,
            check_response::<GetUpgrade>,
        ] {
            check(release);
        }
    }
}

fn wait_for_ready(sandbox: &Sandbox) {
    wait_until(CONVERGENCE_LIMIT, "the task of the sample", || {
        let rows = sandbox.raptor(["services", "-o", "json"]).run().stdout;
        let rows: Value = serde_json::from_str(&rows).unwrap_or_default();
        if rows[0]["ready"] == 1 { Ok(()) } else { Err(rows) }
    });
}

/// Copies the recovery key of a sample to a private file, and returns its path.
fn install_key(sandbox: &Sandbox, sample: &Path) -> PathBuf {
    let key = sandbox.path().join("recovery.key");
    let install = sandbox.program("install").args(["-m", "600"]);
    install.arg(sample.join("recovery.key")).arg(&key).success();
    key
}

fn set_state_version(file: &Path, version: u32) {
    let mut content = read(file);
    content["version"] = json!(version);
    fs::write(file, content.to_string()).unwrap();
}

fn wait_for_conversion(file: &Path) {
    wait_until(CONVERGENCE_LIMIT, "the conversion", || {
        let version = read(file)["version"].take();
        if version == 3 { Ok(()) } else { Err(version) }
    });
}

/// Starts an agent from the files of a sample, and restores its backup.
fn check_member_and_backup(name: &str) {
    let release = sample(name);
    let sandbox = Sandbox::new();
    sandbox.program("cp").arg("-R").arg(release.join("agent")).arg(sandbox.home()).success();
    sandbox.program("chmod").args(["-R", "go="]).arg(sandbox.home()).success();

    let file = sandbox.home().join("agent/agent.json");
    let own = fs::read(&file).unwrap();
    set_state_version(&file, 99);
    let newer = fs::read(&file).unwrap();
    let refused = sandbox.raptor(["agent", "run"]).run();
    refused.status(1).stderr_contains("a newer version of raptor wrote it");
    assert_eq!(fs::read(&file).unwrap(), newer);
    fs::write(&file, own).unwrap();

    let _agent = sandbox.raptor(["agent", "run"]).start();
    wait_for_ready(&sandbox);
    wait_for_conversion(&file);
    let client = ApiClient::new(&sandbox.home().join("agent/agent.sock")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let report = json!(runtime.block_on(client.call(&GetMemberReport { after: 0 })).unwrap());
    let recorded = read(&release.join("api/apps-member.json"));
    // A different fingerprint would restart the task after an upgrade.
    assert_eq!(report["tasks"][0]["fingerprint"], text(&recorded["tasks"][0]["fingerprint"]));
    for (words, part) in [
        ("config get user.greeting", "hello"),
        ("secret get token", "correct-horse"),
        ("events", "a note"),
        ("config log", "user.greeting"),
    ] {
        sandbox.raptor(words.split(' ')).success().stdout_contains(part);
    }
    let status = sandbox.raptor(["status"]).run().stdout;
    assert!(!status.contains("cannot read") && !status.contains("damaged"), "{status}");
    sandbox.raptor(["service", "rm", "shop"]).success();

    let other = Sandbox::new();
    let drill = other.raptor(["restore", "--drill", "--yes", "--key"]);
    drill.arg(install_key(&other, &release)).arg(release.join("backup.raptor")).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn member_state_1_and_backup_2_open() {
    check_member_and_backup("state-1");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn member_state_2_and_backup_3_open() {
    check_member_and_backup("state-2");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn member_state_3_and_backup_4_open() {
    check_member_and_backup("0.1.0");
}

/// Restores the app of a sample target with its volume, its project files and its secret.
fn check_target(name: &str) {
    let recorded = sample(name);
    let sandbox = Sandbox::new();
    sandbox.destroys_on_drop();
    let target = sandbox.path().join("target");
    sandbox.program("cp").arg("-R").arg(recorded.join("target")).arg(&target).success();

    let key = install_key(&sandbox, &recorded);
    // The backup's settings name the path at which the target was recorded, which does not exist.
    let restore = sandbox.raptor(["restore", "--yes", "--key"]).arg(&key).arg(&target);
    restore.limit(2 * CONVERGENCE_LIMIT).success().stderr_contains("notes_data gets the data of");

    // The task appends one line, which it builds from a project file and a secret.
    let expected = fs::read_to_string(recorded.join("log")).unwrap() + "welcome correct-horse\n";
    wait_until(CONVERGENCE_LIMIT, "the task to write to the restored volume", || {
        let logs = sandbox.directories().into_iter().filter_map(|name| {
            fs::read_to_string(sandbox.machine(&name).join("volumes/notes_data/log")).ok()
        });
        let logs: String = logs.collect();
        if logs == expected { Ok(()) } else { Err(logs) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn target_of_backup_2_restores_with_its_data() {
    check_target("target-2");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn target_of_backup_3_restores_with_its_data() {
    check_target("target-3");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn target_of_backup_4_restores_with_its_data() {
    check_target("target-4");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn revision_that_lists_its_files_runs_with_them_and_keeps_its_fingerprint() {
    let recorded = sample("listed-files");
    let old_task: TaskSpec = serde_json::from_value(read(&recorded.join("task.json"))).unwrap();
    let sandbox = Sandbox::new();
    sandbox.program("cp").arg("-R").arg(recorded.join("home/.")).arg(sandbox.home()).success();
    sandbox.program("chmod").args(["-R", "go="]).arg(sandbox.home()).success();

    let _agent = sandbox.raptor(["agent", "run"]).start();
    wait_for_conversion(&sandbox.home().join("agent/agent.json"));
    wait_until(CONVERGENCE_LIMIT, "the task to append to its data", || {
        let log = fs::read_to_string(sandbox.home().join("volumes/notes_dir-data/log")).unwrap();
        let expected = "first line\nwelcome correct-horse\nwelcome correct-horse\n";
        if log == expected { Ok(()) } else { Err(log) }
    });

    let task = sandbox.home().join("services/tasks").join(old_task.id.to_string());
    let task: TaskSpec = serde_json::from_value(read(&task.join("task.json"))).unwrap();
    assert_eq!(task.fingerprint, old_task.fingerprint);
    // A task that runs during the upgrade mounts these directories, so they must stay.
    for target in ["run", "site"] {
        let old_path = old_task.carried[target].to_str().unwrap();
        let (_, relative) = old_path.split_once("/local-1/").unwrap();
        assert!(task.carried[target].ends_with(relative), "{:?}", task.carried);
    }
    sandbox.raptor(["service", "rm", "notes", "--allow-no-snapshot"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn old_state_is_converted_only_when_every_member_is_known_to_be_upgraded() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    let agent = |verb: &str, name: &str| {
        sandbox.raptor(["agent", verb, "--home"]).arg(sandbox.machine(name)).success();
    };
    agent("stop", "local-1");
    agent("stop", "local-2");
    let file = sandbox.machine("local-1").join("agent/agent.json");
    set_state_version(&file, 2);

    agent("start", "local-1");
    let change = || sandbox.raptor_at("local-1", ["service", "stop", "shop", "--yes"]).run();
    wait_until(CONVERGENCE_LIMIT, "the refusal", || {
        let said = change().stderr;
        if said.contains("cannot be changed until local-2 runs") { Ok(()) } else { Err(said) }
    });
    assert_eq!(read(&file)["version"], 2);

    agent("start", "local-2");
    wait_for_conversion(&file);
    change().status(0);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn app_that_a_newer_version_has_written_is_reported_and_its_tasks_are_left_alone() {
    let shop = Shop::new(1);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    let task = || shop.sandbox.processes_with(&["perl server.pl"]);
    let client = ApiClient::new(&shop.sandbox.machine("local-1").join("agent/agent.sock")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let before = task();
    let app = runtime.block_on(client.document()).unwrap().raw()["apps"]["shop"].clone();
    let revision = text(&app["revisions"][text(&app["desired"])]);
    let newer = json!(revision.replacen("\"web\":{", "\"web\":{\"flux\":1,", 1));
    let write = |values: Vec<(&str, Value)>| {
        let set = |(key, value)| FieldChange::Set {
            path: format!("apps.shop.{key}").parse().unwrap(),
            value,
        };
        let request = WriteRequest {
            note: "newer".to_owned(),
            changes: values.into_iter().map(set).collect(),
        };
        runtime.block_on(client.write_document(&request)).unwrap();
    };
    let wait_for = |part: &str| {
        wait_until(CONVERGENCE_LIMIT, part, || {
            let status = shop.sandbox.raptor(["status"]).run().stdout;
            if status.contains(part) { Ok(()) } else { Err(status) }
        });
    };
    write(vec![("revisions.newer", newer), ("desired", json!("newer"))]);
    wait_for("problem: raptor on local-1 cannot read the app shop (unknown field `flux`)");
    write(vec![("scale.web", json!("half"))]);
    wait_for("cannot read the app shop (invalid type");
    write(vec![("scale.web", json!(1)), ("desired", app["desired"].clone())]);
    shop.deploy(&[])
        .run()
        .status(1)
        .stderr_contains("cannot read the whole definition of the app shop");
    write(vec![("revisions.newer", json!(revision))]);
    shop.deploy(&[]).success();
    assert_eq!(task(), before);
}
