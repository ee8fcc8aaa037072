//! Tests that no command gives up data by default, or because of `--yes`.

use std::fs;
use std::path::PathBuf;

use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::support::wait::wait_until;

/// Writes a Compose file whose service `db` has the `mount`. `more` has further keys of `db`.
fn write_db(shop: &Shop, mount: &str, more: &str) {
    let file = format!(
        "services:
  db:
    provider: {{type: process, options: {{command: sleep 1000}}}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['{mount}']
    {more}
volumes: {{data: , other: }}
"
    );
    shop.write("compose.yaml", &file);
}

fn volume(shop: &Shop, name: &str) -> PathBuf {
    shop.sandbox.machine("local-1").join("volumes").join(name)
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn yes_neither_starts_a_second_writer_nor_an_empty_volume() {
    let shop = Shop::new(1);
    write_db(&shop, "data:data", "");
    shop.deploy(&[]).success();

    let scale = |flag: &str| shop.sandbox.raptor(["service", "scale", "shop/db=2", flag]);
    scale("--dry-run").success().stdout_contains("needs --allow-shared-writes: let 2 tasks");
    scale("--yes").run().status(1).stderr_contains("add --allow-shared-writes");
    write_db(&shop, "data:data", "scale: 2");
    shop.deploy(&["--yes"]).run().status(1).stderr_contains("add --allow-shared-writes");

    write_db(&shop, "other:data", "");
    let plan = shop.deploy(&["--dry-run", "-o", "json"]).success().stdout_json();
    assert_eq!(plan["risks"][0]["flag"], "--allow-missing-data");
    let refused = shop.deploy(&[]).env("RAPTOR_YES", "1").run().status(1);
    refused.stderr_contains("add --allow-missing-data");
    assert_eq!(shop.tasks("db").len(), 1);
    assert!(!volume(&shop, "shop_other").exists());

    shop.deploy(&["--allow-missing-data"]).success();
    let rollback = shop.sandbox.raptor(["service", "rollback", "shop", "--yes"]).run().status(1);
    rollback.stderr_contains("start without the data in shop_other");

    scale("--allow-shared-writes").success();
    assert_eq!(shop.tasks("db").len(), 2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restore_into_a_running_cluster_asks_and_saves_like_a_deploy_and_a_removal() {
    let shop = Shop::new(1);
    let raptor = |words: &[&str]| shop.sandbox.raptor(words).limit(LIMIT);
    let backup = |name: &str| {
        let target = shop.sandbox.path().join(name);
        raptor(&["backup"]).arg(&target).success();
        target
    };
    let restore = |target| raptor(&["restore", "--yes", "--allow-overwrite"]).arg(target);
    let saved = |volume: &str, snapshot: &str| {
        let copy = format!("copy_of_{volume}");
        raptor(&["volume", "restore", volume, "--at", snapshot, "--as", &copy, "--yes"]).success();
        fs::read_to_string(self::volume(&shop, &copy).join("row")).unwrap()
    };

    write_db(&shop, "other:data", "");
    shop.deploy(&[]).success();
    let with_other_volume = backup("first");
    write_db(&shop, "data:data", "");
    shop.deploy(&["--allow-missing-data"]).success();
    let earlier = backup("second");
    write_db(&shop, "data:data", "stop_grace_period: 2s");
    shop.deploy(&[]).success();
    shop.deploy(&["--app", "blog"]).success();
    fs::write(volume(&shop, "shop_data/row"), "shop").unwrap();
    fs::write(volume(&shop, "blog_data/row"), "blog").unwrap();

    restore(&with_other_volume).run().status(1).stderr_contains("without the data in shop_data");
    restore(&earlier).success();

    let history = raptor(&["volume", "history", "shop_data", "-o", "json"]).success().stdout_json();
    let mut rows = history.as_array().unwrap().iter().rev();
    let update = rows.find(|row| text(&row["name"]).starts_with("before-deploy-")).unwrap();
    assert_eq!(saved("shop_data", &text(&update["id"])), "shop");
    assert_eq!(saved("blog_data", "before-removal"), "blog");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volume_that_a_global_service_once_used_leaves_with_its_member() {
    let shop = Shop::new(2);
    for mode in ["replicated", "global", "replicated"] {
        write_db(&shop, "data:data", &format!("deploy: {{mode: {mode}}}"));
        shop.deploy(&[]).success();
    }
    let owner = text(&shop.service("db")["nodes"][0]);
    fs::write(shop.sandbox.machine(&owner).join("volumes/shop_data/row"), "one").unwrap();

    shop.sandbox.raptor(["destroy", &owner, "--yes"]).limit(2 * LIMIT).success();

    let read = ["service", "exec", "-T", "shop/db", "cat", "data/row"];
    shop.sandbox.raptor(read).success().stdout_is("one");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn local_files_are_merged_unasked_only_while_no_service_has_written() {
    let shop = Shop::new(1);
    fs::create_dir(shop.sandbox.path().join("shop/data")).unwrap();
    write_db(&shop, "./data:data", "");
    let live = volume(&shop, "shop.project/files/data");
    for text in ["first", "second"] {
        shop.write("data/table", text);
        shop.deploy(&[]).success();
    }

    fs::write(live.join("log"), "written by the service").unwrap();
    shop.sandbox.raptor(["service", "rm", "shop"]).success();
    shop.deploy(&[]).success();

    shop.write("data/table", "third");
    shop.deploy(&["--yes"]).run().status(1).stderr_contains("add --allow-file-merge");
    assert_eq!(fs::read_to_string(live.join("table")).unwrap(), "second");
    shop.deploy(&["--allow-file-merge"]).success();
    assert_eq!(fs::read_to_string(live.join("table")).unwrap(), "third");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn dry_run_of_a_deploy_that_no_member_can_run_fails() {
    let shop = Shop::new(1);
    shop.write_web("one", 1, "    x-machines: [nowhere]\n");

    let plan = shop.deploy(&["--dry-run", "-o", "json"]).run().status(1);
    assert_eq!(plan.stdout_json()["steps"][0]["step"], "fail");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn renamed_app_is_refused_until_it_keeps_its_volume() {
    let shop = Shop::new(1);
    let write = |name: &str, volume: &str| {
        let more = format!(
            "    x-ports: ['shop.test:{}:8000/http']
    user: '${{RAPTOR_TEST_UID}}'
    volumes: ['data:data']
volumes: {{data: {volume}}}
name: {name}
",
            shop.port
        );
        shop.write_web("one", 1, &more);
        let file = fs::read_to_string(shop.sandbox.path().join("shop/compose.yaml")).unwrap();
        let plain_port = format!("    ports: ['{}:8000']\n", shop.port);
        shop.write("compose.yaml", &file.replace(&plain_port, ""));
    };
    write("shop", "");
    shop.deploy(&[]).success();
    fs::write(volume(&shop, "shop_data/word"), "kept").unwrap();

    write("store", "");
    for flag in ["--dry-run", "--yes"] {
        let refused = shop.deploy(&[flag]).run().status(1).stderr_contains("routed to shop/web");
        refused.stderr_contains(
            "`raptor service rm shop` and write `volumes: {data: {name: shop_data}}`",
        );
    }

    shop.sandbox.raptor(["service", "rm", "shop"]).success();
    shop.deploy(&["--yes"]).run().status(1).stderr_contains("start store without the data of shop");
    write("store", "{name: shop_data}");
    shop.deploy(&[]).success();
    assert!(!volume(&shop, "store_data").exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn drill_starts_no_service() {
    let shop = Shop::new(1);
    let provider = "provider: {type: process, options: {command: sleep 1000}}";
    let file = format!("services: {{web: {{{provider}, environment: [RAPTOR_TEST_SANDBOX]}}}}");
    shop.write("compose.yaml", &file);
    shop.deploy(&[]).success();
    let target = shop.sandbox.path().join("backups");
    shop.sandbox.raptor(["backup"]).arg(&target).success();

    shop.sandbox.raptor(["restore", "--drill"]).arg(&target).limit(LIMIT).success();
    let web = wait_until(LIMIT, "the plan of the drill's coordinator", || {
        let services = shop.sandbox.raptor(["-c", "default-drill", "services", "-o", "json"]);
        let web = services.success().stdout_json()[0].clone();
        if web["replicas"].is_u64() { Ok(web) } else { Err(web.to_string()) }
    });
    assert_eq!(web["replicas"], 0);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn update_and_removal_begin_with_a_snapshot_or_stop() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    let saved_word = |at: &str, copy: &str| {
        let restore = ["volume", "restore", "shop_data", "--at", at, "--as", copy];
        sandbox.raptor(restore).args(["--node", "local-1"]).limit(LIMIT).success();
        fs::read_to_string(volume(&shop, copy).join("word")).unwrap()
    };
    let write = |version: &str| {
        write_db(&shop, "data:data", &format!("x-machines: [local-1]\n    stop_signal: {version}"));
    };
    write("SIGTERM");
    shop.deploy(&[]).success();

    fs::write(volume(&shop, "shop_data/word"), "old").unwrap();
    write("SIGKILL");
    shop.deploy(&[]).success();
    assert_eq!(saved_word("before-deploy", "updated"), "old");

    fs::write(volume(&shop, "shop_data/word"), "last").unwrap();
    sandbox.raptor(["service", "rm", "shop"]).limit(LIMIT).success();
    assert_eq!(saved_word("before-removal", "removed"), "last");

    shop.deploy(&[]).success();
    sandbox.kill_machine("local-1");
    sandbox.wait_for_status("local-2", "local-1", "failed");
    write("SIGTERM");
    shop.deploy(&["--yes"]).limit(LIMIT).run().status(1).stderr_contains("add --allow-no-snapshot");
    let remove = |flag: &str| sandbox.raptor(["service", "rm", "shop", flag]).limit(LIMIT).run();
    remove("--yes").status(1).stderr_contains("add --allow-no-snapshot");
    remove("--allow-no-snapshot").status(3);
}
