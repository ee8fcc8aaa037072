//! What released versions have written and answered, from `tests/samples`; and what a newer one may write.
//! `docs/internals/compatibility.md` has the rules. Never change a sample to make a test pass.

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

fn releases() -> Vec<PathBuf> {
    let entries =
        fs::read_dir(root().join("tests/samples")).unwrap().map(|entry| entry.unwrap().path());
    let releases: Vec<_> = entries.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    releases
}

fn read(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// `now` may have more keys than `then`, and nothing else may differ.
fn assert_contains(now: &Value, then: &Value, place: &str) {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            for (key, value) in then {
                let kept = now.get(key).unwrap_or_else(|| panic!("{place}.{key} is gone"));
                assert_contains(kept, value, &format!("{place}.{key}"));
            }
        }
        (Value::Array(now), Value::Array(then)) if now.len() == then.len() => {
            now.iter().zip(then).for_each(|(now, then)| assert_contains(now, then, place));
        }
        // jq writes 0.0 as 0.
        (Value::Number(now), Value::Number(then)) => {
            assert_eq!(now.as_f64(), then.as_f64(), "{place}");
        }
        _ => assert_eq!(now, then, "{place}"),
    }
}

/// This version reads the sample, and still writes all of it, which older programs expect.
fn check<T: Serialize + DeserializeOwned>(path: &Path) {
    let (sample, place) = (read(path), path.display().to_string());
    let value: T =
        serde_json::from_value(sample.clone()).unwrap_or_else(|it| panic!("{place}: {it}"));
    assert_contains(&json!(value), &sample, &place);
}

fn check_answer<R: Request<Response: Serialize + DeserializeOwned>>(release: &Path) {
    check::<R::Response>(
        &release.join(format!("api/{}.json", R::PATH["/v1/".len()..].replace('/', "-"))),
    );
}

#[test]
fn messages_of_all_releases_are_read_and_written_in_the_same_way() {
    check::<Vec<PeerRequest>>(&root().join("tests/samples/requests.json"));
    for release in &releases() {
        check::<RoutingTablePart>(&release.join("gateway-part.json"));
        check::<TaskSpec>(&release.join("task.json"));
        for check in [
            check_answer::<GetStatus>,
            check_answer::<ListMembers>,
            check_answer::<ListTickets>,
            check_answer::<GetFleetPlan>,
            check_answer::<ListEvents>,
            check_answer::<GetDocumentLog>,
            check_answer::<GetMesh>,
            check_answer::<ListBans>,
            check_answer::<ListApps>,
            check_answer::<GetAppReports>,
            check_answer::<GetMemberReport>,
            check_answer::<ListVolumes>,
            check_answer::<GetUpgrade>,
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

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_starts_from_the_files_of_all_releases_and_would_keep_their_tasks() {
    for release in releases() {
        let sandbox = Sandbox::new();
        sandbox.program("cp").arg("-R").arg(release.join("agent")).arg(sandbox.home()).success();
        sandbox.program("chmod").args(["-R", "go="]).arg(sandbox.home()).success();

        let file = sandbox.home().join("agent/agent.json");
        let own = fs::read_to_string(&file).unwrap();
        for (version, writer) in [(2, "an older"), (99, "a newer")] {
            let foreign = own.replace("\"version\": 3,", &format!("\"version\": {version},"));
            fs::write(&file, &foreign).unwrap();
            sandbox
                .raptor(["agent", "run"])
                .run()
                .status(1)
                .stderr_contains(&format!("{writer} version of raptor wrote it"));
            assert_eq!(fs::read_to_string(&file).unwrap(), foreign);
        }
        fs::write(&file, own).unwrap();

        let _agent = sandbox.raptor(["agent", "run"]).start();
        wait_for_ready(&sandbox);
        let client = ApiClient::new(&sandbox.home().join("agent/agent.sock")).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let report = json!(runtime.block_on(client.call(&GetMemberReport { after: 0 })).unwrap());
        let recorded = read(&release.join("api/apps-member.json"));
        // Another fingerprint would restart the task after an upgrade.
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

        let (other, key) = (Sandbox::new(), sandbox.path().join("recovery.key"));
        sandbox
            .program("install")
            .args(["-m", "600"])
            .arg(release.join("recovery.key"))
            .arg(&key)
            .success();
        other
            .raptor(["restore", "--drill", "--yes", "--key"])
            .arg(key)
            .arg(release.join("backup.raptor"))
            .success();
    }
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
    let (before, app) =
        (task(), runtime.block_on(client.document()).unwrap()["apps"]["shop"].clone());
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
