//! Tests what the commands report about the snapshots that an operator requests.

use std::fs;
use std::process::Command;

use raptor_model::snapshot::AUTO_COPY_SIZE_MAX;

use crate::e2e::copies::LIMIT;
use crate::e2e::services::Shop;
use crate::support::wait::wait_until;

const COMPOSE: &str = "services:
  db:
    provider: {type: process, options: {command: sleep 1000}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['db:db', 'media:media']
volumes: {db: {}, media: {}}
";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn snapshot_commands_claim_no_volume_and_no_protection_that_is_not_there() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    shop.write("compose.yaml", COMPOSE);
    shop.deploy(&[]).success();
    let snapshot = |volume, name| sandbox.raptor(["volume", "snapshot", volume, name]);

    snapshot("shop_media", "whole").success().stderr_contains("no other host has the snapshot");
    wait_until(LIMIT, "the warning", || {
        let status = sandbox.raptor(["status"]).run().stdout;
        if status.contains("no standby on another host") { Ok(()) } else { Err(status) }
    });
    sandbox.raptor(["volume", "ls"]).success().stdout_contains("same host  all");

    let owner = sandbox.machine(shop.service("db")["nodes"][0].as_str().unwrap());
    fs::remove_dir_all(owner.join("volumes/shop_media")).unwrap();
    snapshot("shop_media", "partial").run().status(1).stderr_contains("shop_media: it is missing");
    snapshot("shop_db", "partial").success().stderr_contains("lacks shop_media");

    // The target gets an older snapshot of the volume, which must not be reported as a new backup.
    let target = serde_json::json!({"url": sandbox.path().join("copies"), "volumes": true});
    sandbox.raptor(["config", "set", "backup.targets.nas", &target.to_string()]).success();
    let backup = sandbox.raptor(["volume", "backup", "shop_media"]).run();
    backup.status(1).stderr_contains("shop_media: it is missing");
}

#[test]
#[ignore = "needs 10 GB of free space: run by ./runtests.sh --all"]
fn volume_above_the_size_limit_is_in_the_snapshot_that_names_it() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    shop.write("compose.yaml", COMPOSE);
    shop.deploy(&[]).success();

    // Allocated blocks count towards the size, but nothing has to write or read them.
    let size = AUTO_COPY_SIZE_MAX + 1;
    let owner = sandbox.machine(shop.service("db")["nodes"][0].as_str().unwrap());
    let film = owner.join("volumes/shop_media/film");
    let allocated = Command::new("fallocate").args(["-l", &size.to_string()]).arg(film).status();
    assert!(allocated.unwrap().success());

    let snapshot = |volume, name| sandbox.raptor(["volume", "snapshot", volume, name]);
    snapshot("shop_db", "small").success().stderr_contains("lacks shop_media");
    snapshot("shop_media", "large").success();

    let history = sandbox.raptor(["volume", "history", "shop_media", "-o", "json"]).success();
    let rows = history.stdout_json();
    let large = rows.as_array().unwrap().iter().find(|row| row["name"] == "large").unwrap();
    assert_eq!(large["size_bytes"], size);
}
