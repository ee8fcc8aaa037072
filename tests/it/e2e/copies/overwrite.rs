//! Tests backups and restores of the data of removed apps.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use crate::e2e::copies::LIMIT;
use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::run::Invocation;
use crate::support::wait::wait_until;

const COMPOSE: &str = "services:
  db:
    provider: {type: process, options: {command: sleep 600}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['data:data', './uploads:uploads', './motto:motto:ro']
volumes: {data: {}}
";

fn in_task(shop: &Shop, script: &str) -> Invocation {
    shop.sandbox.raptor(["service", "exec", "-T", "shop/db", "sh", "-c", script])
}

/// Deploys [`COMPOSE`] on two members, and writes to the volume and to the project directory.
fn shop_with_data() -> Shop {
    shop_with_data_on(2)
}

fn shop_with_data_on(members: usize) -> Shop {
    let shop = Shop::new(members);
    let uploads = shop.sandbox.path().join("shop/uploads");
    fs::create_dir(&uploads).unwrap();
    fs::set_permissions(&uploads, fs::Permissions::from_mode(0o777)).unwrap();
    shop.write("motto", "hello\n");
    shop.write("compose.yaml", COMPOSE);
    shop.deploy(&[]).success();
    in_task(&shop, "echo row >data/db; echo photo >uploads/a").success();
    shop
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn removed_app_comes_back_with_its_volumes_and_files() {
    let shop = shop_with_data();
    let sandbox = &shop.sandbox;

    let whole = sandbox.path().join("whole");
    let configuration = sandbox.path().join("configuration");
    sandbox.raptor(["backup"]).arg(&whole).success();
    sandbox.raptor(["backup", "--config-only"]).arg(&configuration).success();
    let doctor = sandbox.raptor(["doctor"]).run();
    assert!(!doctor.stdout.contains("no backup"), "{}", doctor.stdout);
    sandbox.raptor(["service", "rm", "shop", "--volumes", "--yes"]).success();
    fs::remove_dir_all(sandbox.path().join("shop")).unwrap();

    let restore = || sandbox.raptor(["restore", "--yes", "--allow-overwrite"]).limit(2 * LIMIT);
    let refused = restore().arg(&configuration).run().status(1);
    refused.stderr_contains("start without the data in shop_data");
    assert!(sandbox.document_at("local-1")["apps"]["shop"].is_null());

    restore().arg(&whole).success();
    wait_until(LIMIT, "the restored data", || {
        let read = in_task(&shop, "cat data/db uploads/a motto").run();
        if read.stdout == "row\nphoto\nhello\n" { Ok(()) } else { Err(read.stdout + &read.stderr) }
    });

    let copy = ["volume", "restore", "shop_data", "--at", "latest", "--as", "spare", "--yes"];
    sandbox.raptor(copy).success();
    let backup = sandbox.raptor(["backup"]).arg(&whole).success();
    backup.stderr_contains("the backup does not include spare (no app uses it)");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn kept_volumes_of_a_removed_app_survive_the_loss_of_the_cluster() {
    let shop = shop_with_data();
    let sandbox = &shop.sandbox;
    sandbox.raptor(["service", "rm", "shop", "--yes"]).success();

    let target = sandbox.path().join("target");
    let backup = sandbox.raptor(["backup"]).arg(&target).success();
    assert!(!backup.stderr.contains("shop_data ("), "{}", backup.stderr);
    backup.stdout_contains("shop_data of ").stdout_contains("shop.project of ");
    sandbox.raptor(["destroy", "--all", "--yes"]).success();

    sandbox.raptor(["restore", "--yes"]).arg(&target).limit(2 * LIMIT).success();
    let next = sandbox.raptor(["backup"]).arg(sandbox.path().join("next")).success();
    next.stdout_contains("shop_data of ").stdout_contains("shop.project of ");
    shop.deploy(&[]).success();

    assert_eq!(in_task(&shop, "cat data/db uploads/a").success().stdout, "row\nphoto\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restore_of_a_backup_whose_volumes_were_not_written_is_no_success() {
    let shop = shop_with_data();
    let sandbox = &shop.sandbox;
    let target = sandbox.path().join("target");
    sandbox.raptor(["backup"]).arg(&target).success();
    fs::remove_dir_all(target.join("volumes")).unwrap();
    sandbox.raptor(["destroy", "--all", "--yes"]).success();

    let restored = sandbox.raptor(["restore", "--yes"]).arg(&target).limit(2 * LIMIT).run();

    restored.status(3).stderr_contains("has no volumes, so the apps have no data");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn kept_volume_is_backed_up_without_its_standby_and_returns_after_a_deletion() {
    let shop = shop_with_data();
    let sandbox = &shop.sandbox;
    let owner = text(&shop.service("db")["nodes"][0]);
    let standby = if owner == "local-1" { "local-2" } else { "local-1" };
    sandbox.raptor(["service", "rm", "shop", "--yes"]).success();
    let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
    assert_eq!(rows[0]["kept_copies"], json!([standby]), "{rows}");

    sandbox.kill_machine(standby);
    sandbox.wait_for_status(&owner, standby, "failed");
    let target = sandbox.path().join("target");
    let backup = sandbox.raptor(["backup"]).arg(&target).limit(LIMIT).success();
    backup.stdout_contains("shop_data of ").stdout_contains("shop.project of ");

    sandbox.raptor(["volume", "rm", "shop_data", "--yes"]).success();
    let restore = sandbox.raptor(["restore", "--yes", "--allow-overwrite"]).arg(&target);
    restore.limit(2 * LIMIT).success();
    let restored = sandbox.machine(&owner).join("volumes/shop_data/db");
    assert_eq!(fs::read_to_string(restored).unwrap(), "row\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn kept_volume_gets_a_new_standby_and_outlives_its_owner() {
    let shop = shop_with_data_on(3);
    let sandbox = &shop.sandbox;
    let owner = text(&shop.service("db")["nodes"][0]);
    sandbox.raptor(["service", "rm", "shop", "--yes"]).success();
    let copies = || {
        let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
        rows[0]["kept_copies"].clone()
    };
    let standby = text(&copies()[0]);
    let names = ["local-1", "local-2", "local-3"];
    let third = names.into_iter().find(|name| *name != owner && *name != standby).unwrap();

    sandbox.kill_machine(&standby);
    sandbox.wait_for_status(&owner, &standby, "failed");
    sandbox.raptor(["evict", &standby, "--force", "--yes"]).success();
    wait_until(LIMIT, "the third member has a copy", || {
        let found = copies();
        if found == json!([third]) { Ok(()) } else { Err(found.to_string()) }
    });

    sandbox.kill_machine(&owner);
    sandbox.wait_for_status(third, &owner, "failed");
    sandbox.raptor(["evict", &owner, "--force", "--yes"]).limit(LIMIT).success();
    let listed = sandbox.raptor(["volume", "ls"]).success();
    listed.stdout_contains("`raptor volume restore shop_data --at latest --node NAME`");
    let restore = ["volume", "restore", "shop_data", "--at", "latest", "--node", third, "--yes"];
    sandbox.raptor(restore).limit(LIMIT).success();
    let restored = sandbox.machine(third).join("volumes/shop_data/db");
    assert_eq!(fs::read_to_string(restored).unwrap(), "row\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn kept_volume_that_loses_its_last_copy_is_reported() {
    let shop = shop_with_data();
    let sandbox = &shop.sandbox;
    let owner = text(&shop.service("db")["nodes"][0]);
    let standby = if owner == "local-1" { "local-2" } else { "local-1" };
    sandbox.raptor(["service", "rm", "shop", "--yes"]).success();

    sandbox.kill_machine(standby);
    sandbox.wait_for_status(&owner, standby, "failed");
    sandbox.raptor(["evict", standby, "--force", "--yes"]).success();

    wait_until(LIMIT, "status names the volume", || {
        let status = sandbox.raptor(["status"]).run().stdout;
        if status.contains("shop_data has no copy") { Ok(()) } else { Err(status) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn latest_snapshot_of_a_kept_volume_follows_its_restore() {
    let shop = shop_with_data();
    let sandbox = &shop.sandbox;
    let owner = text(&shop.service("db")["nodes"][0]);
    let standby = if owner == "local-1" { "local-2" } else { "local-1" };
    sandbox.raptor(["volume", "snapshot", "shop_data", "good"]).success();
    in_task(&shop, "echo bad >data/db").success();
    sandbox.raptor(["service", "rm", "shop", "--yes"]).success();
    sandbox.raptor(["volume", "restore", "shop_data", "--at", "good", "--all", "--yes"]).success();

    sandbox.kill_machine(&owner);
    sandbox.wait_for_status(standby, &owner, "failed");
    let history = sandbox.raptor(["volume", "history", "shop_data"]).success();
    history.stdout_contains("before-restore-");
    let restore = ["volume", "restore", "shop_data", "--at", "latest", "--node", standby, "--all"];
    sandbox.raptor(restore).arg("--yes").limit(LIMIT).success();

    let restored = sandbox.machine(standby).join("volumes/shop_data/db");
    assert_eq!(fs::read_to_string(restored).unwrap(), "row\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn kept_volume_of_a_worker_is_backed_up_without_its_standby() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    sandbox.raptor(["spawn", "--role", "worker", "--name", "vps"]).success();
    let file =
        COMPOSE.replace(", './uploads:uploads', './motto:motto:ro']", "]\n    x-machines: [vps]");
    shop.write("compose.yaml", &file);
    shop.deploy(&["--yes"]).success();
    in_task(&shop, "echo row >data/db").success();
    sandbox.raptor(["service", "rm", "shop", "--yes"]).success();
    let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
    let standby = text(&rows[0]["kept_copies"][0]);
    let survivor = if standby == "local-1" { "local-2" } else { "local-1" };

    sandbox.kill_machine(&standby);
    sandbox.wait_for_status(survivor, &standby, "failed");
    let backup = sandbox.raptor(["backup"]).arg(sandbox.path().join("target")).limit(LIMIT);

    backup.success().stdout_contains("shop_data of ");
}
