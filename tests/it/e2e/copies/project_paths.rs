//! Tests a project directory whose writable paths are on two different members.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use crate::e2e::copies::LIMIT;
use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::run::Invocation;
use crate::support::wait::wait_until;

const PROJECT: &str = "shop.project";

/// The names of the two services. Each service mounts the path that has its name.
const PATHS: [&str; 2] = ["a", "b"];

/// The member that owns each of the two paths.
type Owners = [&'static str; 2];

const APART: Owners = ["local-1", "local-2"];
const TOGETHER: Owners = ["local-2", "local-2"];

fn deploy(shop: &Shop, machines: [&str; 2]) {
    let mut lines = vec!["services:".to_owned()];
    for (name, allowed) in PATHS.into_iter().zip(machines) {
        fs::create_dir_all(shop.sandbox.path().join("shop").join(name)).unwrap();
        shop.write(&format!("{name}/seed"), "deployed");
        lines.push(format!(
            "  {name}:
    provider: {{type: process, options: {{command: sleep 1800}}}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['./{name}:{name}']
    x-machines: [{allowed}]"
        ));
    }
    shop.write("compose.yaml", &lines.join("\n"));
    shop.deploy(&["--yes"]).success();
}

fn volume(shop: &Shop, verb: &str, words: &[&str]) -> Invocation {
    shop.sandbox.raptor(["volume", verb, PROJECT, "--yes"]).args(words).limit(2 * LIMIT)
}

fn history(shop: &Shop) -> Vec<Value> {
    volume(shop, "history", &["-o", "json"]).success().stdout_json().as_array().unwrap().clone()
}

fn data_files(shop: &Shop, owners: Owners) -> [PathBuf; 2] {
    [0, 1].map(|index| {
        let file = format!("volumes/{PROJECT}/files/{}/word", PATHS[index]);
        shop.sandbox.machine(owners[index]).join(file)
    })
}

fn write(shop: &Shop, owners: Owners, word: &str) {
    for file in data_files(shop, owners) {
        fs::write(file, word).unwrap();
    }
}

fn read(shop: &Shop, owners: Owners) -> [String; 2] {
    data_files(shop, owners).map(|file| fs::read_to_string(file).unwrap())
}

/// Restores one path, and then the other path with the command that raptor suggests. Each snapshot
/// in this test is named after the word in its files.
fn restore_both_paths(shop: &Shop, owners: Owners, snapshot: &str) {
    let [present, _] = read(shop, owners);
    let partial = volume(shop, "restore", &["--at", snapshot, "-o", "json"]).run().status(3);
    assert_eq!(BTreeSet::from(read(shop, owners)), BTreeSet::from([present, snapshot.to_owned()]));

    let command = text(&partial.stdout_json()["remaining"][0]);
    let arguments = command.strip_prefix(&format!("raptor volume restore {PROJECT} ")).unwrap();
    volume(shop, "restore", &arguments.split(' ').collect::<Vec<_>>()).success();
    assert_eq!(read(shop, owners), [snapshot; 2]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn paths_on_two_members_survive_restores_a_move_and_a_recovery() {
    let shop = Shop::new(3);
    deploy(&shop, APART);
    deploy(&shop, ["local-1, local-2, local-3"; 2]);
    for owner in APART {
        wait_until(LIMIT, "a copy on another member", || {
            let rows = history(&shop);
            let is_copied = rows.iter().any(|row| row["owner"] == owner && row["holder"] != owner);
            if is_copied { Ok(()) } else { Err(Value::from(rows)) }
        });
    }

    write(&shop, APART, "first");
    volume(&shop, "snapshot", &["first"]).success();
    write(&shop, APART, "mistake");
    restore_both_paths(&shop, APART, "first");

    write(&shop, APART, "second");
    volume(&shop, "snapshot", &["second"]).success();
    let last_epoch_apart = history(&shop).iter().filter_map(|row| row["epoch"].as_u64()).max();
    shop.sandbox
        .raptor(["service", "move", "shop/a", "local-2", "--yes"])
        .limit(2 * LIMIT)
        .success();
    assert_eq!(read(&shop, TOGETHER), ["second"; 2]);
    restore_both_paths(&shop, TOGETHER, "first");

    shop.sandbox.kill_machine("local-2");
    for survivor in ["local-1", "local-3"] {
        shop.sandbox.wait_for_status(survivor, "local-2", "failed");
    }

    // Forget the later snapshots, so that no snapshot contains both paths. This simulates a member
    // that died right after the move.
    let later = history(&shop).into_iter().filter(|row| row["epoch"].as_u64() > last_epoch_apart);
    let ids: BTreeSet<String> = later.map(|row| text(&row["id"])).collect();
    for id in &ids {
        volume(&shop, "forget", &[id.as_str()]).success();
    }

    let recovered = volume(&shop, "recover", &["--node", "local-3"]).success();
    recovered.stdout_contains("(./a) gets").stdout_contains("(./b) gets");
    assert_eq!(read(&shop, ["local-3"; 2]), ["second"; 2]);

    // The new owner had no files to save. A `replaced` snapshot would mean that the recovery had
    // put half of the directory in place first.
    let is_saved =
        |row: &Value| row["owner"] == "local-3" && text(&row["name"]).starts_with("replaced");
    assert!(!history(&shop).iter().any(is_saved));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn last_copy_of_a_vanished_path_is_neither_superseded_nor_destroyed() {
    let shop = Shop::new(2);
    let raptor = |words: &[&str]| shop.sandbox.raptor(words).args(["--yes"]).limit(LIMIT);
    let assert_standby_is_kept = || {
        raptor(&["destroy", "local-1"]).run().status(1).stderr_contains("the copy of shop.project");
    };
    deploy(&shop, ["local-2"; 2]);
    write(&shop, TOGETHER, "saved");
    volume(&shop, "snapshot", &[]).success();

    let [file, _] = data_files(&shop, TOGETHER);
    fs::remove_dir_all(file.parent().unwrap()).unwrap();
    volume(&shop, "snapshot", &[]).run().status(1).stderr_contains("is missing");
    assert_standby_is_kept();

    volume(&shop, "restore", &["--at", "latest"]).success();
    assert_eq!(read(&shop, TOGETHER), ["saved"; 2]);

    raptor(&["service", "rm", "shop"]).success();
    fs::remove_dir_all(file.parent().unwrap()).unwrap();
    assert_standby_is_kept();
}
