//! Tests `raptor volume` and the `pre_start`, `post_start` and `pre_stop` commands, with tasks that
//! are plain processes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(60);

/// A script that writes a word to its volume, unless the volume already contains one.
const KEEPER: &str = "cd data
[ -e inner/word ] || { mkdir inner; echo first > inner/word; chmod 640 inner/word; chmod 711 .; }
echo \"has $(cat inner/word)\"
exec sleep 1000
";

const COMPOSE: &str = "services:
  db:
    provider: {type: process, options: {command: sh keeper.sh, files: [keeper.sh]}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['data:data']
volumes: {data: }
";

/// Returns the row of `volume ls` for the volume `shop_data` on `node`.
fn volume(sandbox: &Sandbox, node: &str) -> Option<Value> {
    let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
    let is_match = |row: &&Value| row["name"] == "shop_data" && row["node"] == node;
    rows.as_array().unwrap().iter().find(is_match).cloned()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volume_comes_back_from_a_backup_target_and_outlives_its_app() {
    let shop = Shop::new(2);
    shop.write("keeper.sh", KEEPER);
    shop.write("compose.yaml", COMPOSE);
    shop.deploy(&[]).success();
    let sandbox = &shop.sandbox;
    let nodes = ["local-1", "local-2"];
    let old = *nodes.iter().find(|node| volume(sandbox, node).is_some()).unwrap();
    let new = *nodes.iter().find(|node| **node != old).unwrap();
    let found = wait_until(LIMIT, "the word in the volume", || {
        let found = volume(sandbox, old).unwrap();
        if found["size_bytes"] == 6 { Ok(found) } else { Err(found.to_string()) }
    });
    assert_eq!((&found["apps"][0], &found["driver"]), (&"shop".into(), &"directory".into()));

    let backup = ["volume", "backup", "shop_data"];
    sandbox.raptor(backup).run().status(1).stderr_contains("no backup target stores volumes");
    let once = || sandbox.raptor(["backup"]).arg(sandbox.path().join("once"));
    once().arg("--config-only").success().stdout_contains("configuration verified");
    assert!(!sandbox.path().join("once/volumes").exists());
    once().success().stdout_contains("once: shop_data of ");

    // A target that an earlier version has stored gets no volumes until its owner decides.
    let url = sandbox.path().join("copies");
    let path = "config.backup.targets.nas.url".parse().unwrap();
    let changes = vec![raptor_model::FieldChange::Set { path, value: serde_json::json!(url) }];
    let request = raptor_api::WriteRequest { note: "earlier".to_owned(), changes };
    let client = raptor_api::ApiClient::new(&sandbox.machine("local-1").join("agent/agent.sock"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(client.unwrap().write_document(&request)).unwrap();
    let status = sandbox.raptor_at("local-1", ["status"]).run();
    status.status(1).stdout_contains("problem: the backups in nas contain no volumes");
    sandbox.raptor_at("local-1", ["config", "unset", "backup.targets.nas"]).success();

    let target = serde_json::json!({"url": url, "volumes": true});
    sandbox.raptor_at("local-1", ["config", "set", "backup.targets.nas.url"]).arg(&url).success();
    for node in nodes {
        sandbox.wait_for_value(node, "backup.targets.nas", &target);
    }
    sandbox.raptor(backup).success().stdout_contains("nas: shop_data of ");

    sandbox.kill_machine(old);
    sandbox.wait_for_status(new, old, "failed");
    let history = sandbox.raptor(["volume", "history", "shop_data", "-o", "json"]).success();
    for row in history.stdout_json().as_array().unwrap() {
        sandbox.raptor(["volume", "forget", "shop_data", &text(&row["id"]), "--yes"]).success();
    }
    wait_until(LIMIT, "the advice", || {
        let status = sandbox.raptor(["status"]).run().stdout;
        if status.contains("volume recover shop_data --from nas") { Ok(()) } else { Err(status) }
    });
    let recover = ["volume", "recover", "shop_data", "--yes"];
    sandbox.raptor(recover).run().status(1).stderr_contains("no reachable member has a copy");
    sandbox.raptor(recover).args(["--from", "nas"]).success();
    let path = text(&volume(sandbox, new).unwrap()["path"]);
    assert_eq!(fs::read_to_string(format!("{path}/inner/word")).unwrap(), "first\n");
    let mode = |path: String| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(format!("{path}/inner/word")), mode(path.clone())), (0o640, 0o711));

    wait_until(LIMIT, "the service on the other member", || {
        let row = shop.service("db");
        let is_there = row["ready"] == 1 && row["nodes"][0] == new;
        if is_there { Ok(()) } else { Err(row.to_string()) }
    });

    let removed = sandbox.raptor(["service", "rm", "shop"]).success();
    removed.stderr_contains("its volumes are kept: shop_data (6 B)");
    assert!(Path::new(&path).exists());
    sandbox.raptor(["volume", "rm", "shop_data", "--yes"]).success();
    assert!(!Path::new(&path).exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn second_copy_is_listed_and_only_an_operator_gives_up_the_first() {
    let shop = Shop::new(2);
    shop.write("keeper.sh", KEEPER);
    shop.write("compose.yaml", COMPOSE);
    shop.deploy(&[]).success();
    let sandbox = &shop.sandbox;
    let is_first = volume(sandbox, "local-1").is_some();
    let [old, new] = if is_first { ["local-1", "local-2"] } else { ["local-2", "local-1"] };
    let step = format!("move shop/db with shop_data from {old} to {new}");
    for command in ["destroy", "evict"] {
        sandbox.raptor([command, old, "--dry-run"]).success().stdout_contains(&step);
        sandbox.raptor([command, old]).run().status(1).stderr_contains(&step);
    }

    fs::create_dir_all(sandbox.machine(new).join("volumes/shop_data")).unwrap();
    assert_eq!(volume(sandbox, new).unwrap()["apps"], Value::Array(Vec::new()));
    sandbox.raptor(["volume", "rm", "shop_data", "--node", new, "--yes"]).success();

    let create = ["volume", "create", "shop_data", "--node", new];
    sandbox.raptor(create).run().status(1).stderr_contains("is in use");
    sandbox.kill_machine(old);
    sandbox.wait_for_status(new, old, "failed");
    sandbox.raptor(["volume", "ls"]).success().stdout_contains("its member is unreachable");
    sandbox.raptor(create).run().status(1).stderr_contains("give up the volume shop_data");
    sandbox.raptor(create).arg("--yes").run().status(1).stderr_contains("--allow-missing-data");
    sandbox.raptor(create).arg("--allow-missing-data").success();
    wait_until(LIMIT, "the service on the other member", || {
        let row = shop.service("db");
        if row["ready"] == 1 && row["nodes"][0] == new { Ok(()) } else { Err(row.to_string()) }
    });

    // The abandoned copy and the volume of a removed app still count as data.
    sandbox.raptor(["service", "rm", "shop"]).success();
    for node in [old, new] {
        sandbox
            .raptor(["destroy", node, "--dry-run"])
            .run()
            .status(1)
            .stdout_contains("shop_data of shop");
    }
    sandbox.raptor(["volume", "rm", "shop_data", "--yes"]).success();

    // If the first snapshot was taken before its owner died, it remains as a fork.
    let plan = sandbox.raptor(["destroy", new, "--dry-run", "--force"]).success().stdout;
    let mut losses = plan.lines().filter(|line| line.contains("shop_data"));
    assert!(losses.all(|line| line.contains("the snapshot fork-")), "{plan}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volumes_go_with_their_app_if_asked() {
    let shop = Shop::new(1);
    shop.write("keeper.sh", KEEPER);
    shop.write("compose.yaml", COMPOSE);
    shop.deploy(&[]).success();
    let sandbox = &shop.sandbox;
    let create = ["volume", "create", "other", "--driver", "directory", "-o", "json"];
    assert_eq!(sandbox.raptor(create).success().stdout_json()["created"], "other");
    let refused = sandbox.raptor(["volume", "rm", "shop_data", "--yes"]).run().status(1);
    refused.stderr_contains("the volume shop_data is used by shop; first deploy the app without");
    let planned = sandbox.raptor(["service", "rm", "shop", "--volumes", "--dry-run"]).success();
    planned.stdout_contains("remove app shop\ndelete its data: shop_data (");
    let unconfirmed = sandbox.raptor(["service", "rm", "shop", "--volumes"]).run().status(1);
    unconfirmed.stderr_contains("remove shop and delete its data: shop_data (");
    sandbox.raptor(["service", "rm", "shop", "--volumes", "--yes"]).success();
    let left = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
    let left: Vec<&Value> = left.as_array().unwrap().iter().map(|row| &row["name"]).collect();
    assert!(left.contains(&&"other".into()) && !left.contains(&&"shop_data".into()), "{left:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn commands_run_before_and_after_the_start_and_before_the_stop() {
    let shop = Shop::new(1);
    let events = shop.sandbox.path().join("events");
    let path = events.display();
    let text = format!(
        "services:
  web:
    provider: {{type: process, options: {{command: 'sh -c \"echo run >> {path}; exec sleep 1000\"'}}}}
    environment: [RAPTOR_TEST_SANDBOX]
    user: '${{RAPTOR_TEST_UID}}'
    pre_start:
      - command: ['sh', '-c', 'echo pre_start 1 >> {path}']
      - command: ['sh', '-c', 'echo pre_start 2 >> {path}']
    post_start:
      - command: ['sh', '-c', 'echo post_start $$WORD >> {path}']
        environment: {{WORD: hello}}
    pre_stop:
      - command: ['sh', '-c', 'echo pre_stop >> {path}']
"
    );
    shop.write("compose.yaml", &text);
    shop.deploy(&[]).success();
    let wait_for = |expected: &str| {
        wait_until(LIMIT, expected, || {
            let found = fs::read_to_string(&events).unwrap_or_default();
            if found.replace('\n', ", ") == expected { Ok(()) } else { Err(found) }
        });
    };
    wait_for("pre_start 1, pre_start 2, run, post_start hello, ");
    shop.sandbox.raptor(["service", "stop", "shop/web"]).success();
    wait_for("pre_start 1, pre_start 2, run, post_start hello, pre_stop, ");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn killed_removal_is_named_by_status_and_completed_by_the_same_command() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;

    // The task cannot stop before the test creates this file, so the command is killed while it
    // waits.
    let gate = sandbox.path().join("may-stop");
    let pre_stop = format!(
        "    user: '${{RAPTOR_TEST_UID}}'
    pre_stop: [{{command: [timeout, '60', sh, -c, 'until test -e {}; do sleep 0.1; done']}}]
    volumes:",
        gate.display()
    );
    shop.write("keeper.sh", KEEPER);
    shop.write("compose.yaml", &COMPOSE.replace("    volumes:", &pre_stop));
    shop.deploy(&[]).success();

    let remove = ["service", "rm", "shop", "--volumes", "--yes"];
    let is_reported = || sandbox.raptor(["status"]).run().stdout.contains("not deleted yet");
    let running = sandbox.raptor(remove).start();
    wait_until(LIMIT, "the warning", || is_reported().then_some(()).ok_or("no warning"));
    running.signal(Signal::KILL);
    fs::write(&gate, "").unwrap();

    assert!(volume(sandbox, "local-1").is_some());
    sandbox.raptor(remove).success();
    assert!(volume(sandbox, "local-1").is_none());
    assert!(!is_reported());
}
