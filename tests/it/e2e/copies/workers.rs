//! Tests a volume on a worker. A worker does not store any snapshots.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use serde_json::json;

use crate::e2e::copies::{LIMIT, VOLUME, row};
use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::wait::wait_until;

const COMPOSE_FILE: &str = "services:
  db:
    provider: {type: process, options: {command: sleep 999}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['data:data']
    x-raptor: {workers: true}
volumes: {data: {}}
";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn worker_owns_a_volume_but_only_full_members_keep_its_snapshots() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    let volume = |verb: &str| sandbox.raptor(["volume", verb, VOLUME, "--yes"]).limit(2 * LIMIT);
    let file_on = |node: &str| sandbox.machine(node).join("volumes").join(VOLUME).join("file");
    shop.write("compose.yaml", COMPOSE_FILE);
    shop.deploy(&[]).success();
    fs::write(file_on("local-1"), "first").unwrap();
    sandbox.raptor(["spawn", "--role", "worker", "--name", "vps"]).success();
    let members = sandbox.wait_for_alive(2);

    // The volume moves to the worker, and the full member stores its snapshots.
    let move_to_worker = || sandbox.raptor(["service", "move", "shop/db", "vps"]).limit(2 * LIMIT);
    wait_until(LIMIT, "the worker's first report", || {
        let run = move_to_worker().arg("--dry-run").run();
        if run.code() == 0 { Ok(()) } else { Err(run.stderr) }
    });
    move_to_worker().success();
    wait_until(LIMIT, "a snapshot from the worker", || {
        let history = volume("history").args(["-o", "json"]).success().stdout_json();
        let has_one = history.as_array().unwrap().iter().any(|row| row["owner"] == "vps");
        if has_one { Ok(()) } else { Err(history) }
    });
    assert_eq!(row(sandbox)["copy"]["standbys"], json!(["local-1"]));
    for verb in ["exec", "run"] {
        let cat = sandbox.raptor(["service", verb, "shop/db", "--", "cat", "data/file"]);
        cat.success().stdout_is("first");
    }
    let stores = sandbox.machine("vps").join("snapshots");
    assert_eq!(fs::read_dir(&stores).into_iter().flatten().count(), 0);

    // raptor ignores a forged repository on the worker.
    let full = members.iter().find(|member| member["name"] == "local-1").unwrap();
    let forged = stores.join(format!("shop.{}", text(&full["id"])));
    let snapshot =
        json!({"id": "f", "kind": "manual", "name": "forged", "volumes": {VOLUME: {"epoch": 99}}});
    fs::create_dir_all(&forged).unwrap();
    fs::write(forged.join("catalog.json"), json!({"snapshots": [snapshot]}).to_string()).unwrap();
    assert!(!volume("history").success().stdout.contains("forged"));

    // A restore on the worker can be undone.
    fs::write(file_on("vps"), "second").unwrap();
    for (at, expected) in [("latest", "first"), ("before-restore", "second")] {
        volume("restore").args(["--at", at]).success();
        assert_eq!(fs::read_to_string(file_on("vps")).unwrap(), expected);
    }

    // A file from a worker loses its setuid bit when it is recovered on a full member.
    fs::set_permissions(file_on("vps"), Permissions::from_mode(0o4755)).unwrap();
    volume("snapshot").success();
    sandbox.kill_machine("vps");
    sandbox.wait_for_status("local-1", "vps", "failed");
    volume("recover").success().stderr_contains("setuid");
    assert_eq!(file_on("local-1").metadata().unwrap().mode() & 0o7777, 0o755);
}
