//! Tests a restore into a running cluster that has deleted an app's data.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::e2e::copies::LIMIT;
use crate::e2e::services::Shop;
use crate::support::wait::wait_until;

const COMPOSE: &str = "services:
  db:
    provider: {type: process, options: {command: sleep 600}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['data:data', './uploads:uploads', './motto:motto:ro']
volumes: {data: {}}
";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn removed_app_comes_back_with_its_volumes_and_files() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    let uploads = sandbox.path().join("shop/uploads");
    fs::create_dir(&uploads).unwrap();
    fs::set_permissions(&uploads, fs::Permissions::from_mode(0o777)).unwrap();
    shop.write("motto", "hello\n");
    shop.write("compose.yaml", COMPOSE);
    shop.deploy(&[]).success();
    let in_task = |script| sandbox.raptor(["service", "exec", "-T", "shop/db", "sh", "-c", script]);
    in_task("echo row >data/db; echo photo >uploads/a").success();

    let whole = sandbox.path().join("whole");
    let configuration = sandbox.path().join("configuration");
    sandbox.raptor(["backup"]).arg(&whole).success();
    sandbox.raptor(["backup", "--config-only"]).arg(&configuration).success();
    sandbox.raptor(["service", "rm", "shop", "--volumes", "--yes"]).success();
    fs::remove_dir_all(sandbox.path().join("shop")).unwrap();

    let restore = || sandbox.raptor(["restore", "--yes", "--allow-overwrite"]).limit(2 * LIMIT);
    let refused = restore().arg(&configuration).run().status(1);
    refused.stderr_contains("start without the data in shop_data");
    assert!(sandbox.document_at("local-1")["apps"]["shop"].is_null());

    restore().arg(&whole).success();
    wait_until(LIMIT, "the restored data", || {
        let read = in_task("cat data/db uploads/a motto").run();
        if read.stdout == "row\nphoto\nhello\n" { Ok(()) } else { Err(read.stdout + &read.stderr) }
    });

    let copy = ["volume", "restore", "shop_data", "--at", "latest", "--as", "spare", "--yes"];
    sandbox.raptor(copy).success();
    let backup = sandbox.raptor(["backup"]).arg(&whole).success();
    backup.stderr_contains("the backup does not include spare (no app uses it)");
}
