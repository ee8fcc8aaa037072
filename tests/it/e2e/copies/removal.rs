//! Tests `destroy`, `evict` and `prune` for members that hold data.

use std::fs;

use raptor_sys::file_lock::wait_for_directory;
use rustix::process::Signal;
use serde_json::json;

use crate::e2e::copies::{Counter, LIMIT, VOLUME};
use crate::e2e::services::Shop;
use crate::e2e::ui::Client;
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const RECOVER: &str = "`raptor volume recover shop_data`";

impl Counter {
    fn remove(&self, words: &[&str]) -> Invocation {
        self.shop.sandbox.raptor(words).args(["--yes"]).limit(2 * LIMIT)
    }

    fn third_member(&self) -> &'static str {
        let mut names = ["local-1", "local-2", "local-3"].into_iter();
        names.find(|name| *name != self.owner && *name != self.standby).unwrap()
    }

    /// Adds a file to the volume that is not in any snapshot.
    fn write_uncopied_file(&self) {
        fs::write(self.directory(&self.owner).join("newer"), "write").unwrap();
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stopped_service_outlives_its_owner_and_its_standby() {
    let app = Counter::deploy(3, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let third = app.third_member();
    sandbox.raptor(["service", "stop", "shop/db"]).success();
    app.write_uncopied_file();

    app.remove(&["destroy", &app.owner, &app.standby, third])
        .run()
        .status(1)
        .stderr_contains(VOLUME);
    app.remove(&["destroy", &app.owner, &app.standby]).success();

    assert!(app.directory(third).join("newer").exists());
    sandbox.raptor(["service", "start", "shop/db"]).success();
    app.wait_until_it_counts_on(third);

    sandbox.raptor(["service", "rm", "shop"]).success();
    app.remove(&["destroy", third]).run().status(1).stderr_contains("no service uses it");
    sandbox.kill_machine(third);
    app.remove(&["destroy", third]).run().status(1).stderr_contains("--force");
    app.remove(&["destroy", "--all"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stolen_owner_is_evicted_without_its_data() {
    let app = Counter::deploy(2, "pause: 30s");
    app.write_uncopied_file();

    app.remove(&["evict", "--stolen", &app.owner, "--since", "1ms"])
        .success()
        .stderr_contains(RECOVER);
    app.volume("recover", &[]).success();

    assert!(!app.directory(&app.standby).join("newer").exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroy_removes_nothing_if_it_is_killed_or_data_appears_during_its_move() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let scratch = sandbox.machine(&app.standby).join("services/copies/shop");
    fs::create_dir_all(&scratch).unwrap();

    let lock = wait_for_directory(&scratch).unwrap();
    let command = app.remove(&["destroy", &app.owner]).start();
    app.wait_for_staged(true);
    drop(command);
    wait_until(LIMIT, "the end of the move", || {
        let events = sandbox.raptor(["events", "--kind", "volume"]).success().stdout;
        if events.contains("could not move") { Ok(()) } else { Err(events) }
    });
    drop(lock);
    app.wait_for_staged(false);
    app.wait_until_it_counts_on(&app.owner);

    let lock = wait_for_directory(&scratch).unwrap();
    let command = app.remove(&["destroy", &app.owner]).start();
    app.wait_for_staged(true);
    let latecomer = app.directory(&app.owner).with_file_name("latecomer");
    fs::create_dir(&latecomer).unwrap();
    fs::write(latecomer.join("file"), "write").unwrap();
    drop(lock);
    command.finish(2 * LIMIT).status(1).stderr_contains("latecomer");
    sandbox.wait_for_alive(2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn page_follows_the_plan_of_the_command_for_a_volume_without_copies() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let file = sandbox.path().join("shop/compose.yaml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("pause: 30s", "copies: 0"))
        .unwrap();
    app.shop.deploy(&[]).success();
    app.write_uncopied_file();
    let mut ui = sandbox.raptor(["ui", "--no-browser", "--port", "0"]).start();
    let user = Client::log_in(&ui.lines(1)[0]);
    user.follow("/api/watch").wait_for_member("");
    let plan = json!({"action": "evict", "member": app.owner, "dry_run": true});
    let mut evict = json!({"action": "evict", "member": app.owner, "confirm": app.owner});

    let unused = app.directory(&app.owner).with_file_name("unused");
    fs::create_dir(&unused).unwrap();
    fs::write(unused.join("file"), "write").unwrap();
    for action in [&plan, &evict] {
        assert!(user.act(action, 400).contains(&format!("unused on {}", app.owner)));
    }
    fs::remove_dir_all(unused).unwrap();

    let printed = app.remove(&["evict", &app.owner, "--dry-run"]).success().stdout;
    let printed: Vec<&str> = printed.lines().collect();
    let planned = user.json("POST /api/action", &plan, 200);
    assert_eq!(planned["lines"], json!(printed));
    evict["plan"] = planned;
    user.act(&evict, 200);
    assert!(app.directory(&app.standby).join("newer").exists());
    app.remove(&["destroy", &app.owner]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volume_from_the_other_side_of_a_partition_is_destroyed_only_by_force() {
    let shop = Shop::new(3);
    let sandbox = &shop.sandbox;
    let majority = ["local-1", "local-2"];
    let raptor = |words: &[&str]| sandbox.raptor_at("local-1", words).args(["--yes"]).limit(LIMIT);
    let remove = |words: &[&str]| sandbox.raptor(words).args(["--yes"]).limit(LIMIT).run();

    // The two sides never run at the same time, so the majority cannot learn of the deploy.
    let agents =
        majority.map(|name| ["supervise", "run"].map(|verb| sandbox.agent(name, verb).unwrap()));
    for process in agents.as_flattened() {
        process.signal(Signal::STOP);
    }
    shop.write_web("one", 1, "    volumes: ['data:data']\nvolumes: {data: {}}\n");
    for name in majority {
        sandbox.wait_for_status("local-3", name, "failed");
    }
    let file = sandbox.path().join("shop/compose.yaml");
    sandbox.raptor_at("local-3", ["deploy", "--yes"]).arg(file).limit(LIMIT).success();
    let volume = sandbox.machine("local-3").join("volumes").join(VOLUME);
    sandbox.kill_machine("local-3");
    for process in agents.as_flattened() {
        process.signal(Signal::CONT);
    }
    for name in majority {
        sandbox.wait_for_status(name, "local-3", "failed");
    }

    remove(&["destroy", "local-3"]).status(1).stderr_contains("unknown data on local-3");
    remove(&["prune"]).status(1).stderr_contains("unknown data on local-3");

    raptor(&["config", "set", "fleet.destroy_stopped_after_ms", "1000"]).success();
    raptor(&["scale", "2"]).success();
    wait_until(LIMIT, "the rule's refusal in `status`", || {
        let reports =
            majority.map(|name| sandbox.raptor_at(name, ["status"]).run().stdout).concat();
        if reports.contains("destroy --force local-3") { Ok(()) } else { Err(reports) }
    });

    raptor(&["evict", "local-3"]).success();
    sandbox.wait_for_view("local-2", 2);
    remove(&["destroy", "local-3"]).status(1).stderr_contains("unknown data on local-3");
    assert!(volume.exists());

    remove(&["destroy", "--force", "local-3"]).status(0);
    assert!(!volume.exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn standby_of_a_deleted_volume_is_removed_by_no_rule_and_no_command() {
    let app = Counter::deploy(2, "");
    let sandbox = &app.shop.sandbox;
    sandbox.raptor(["service", "stop", "shop/db"]).limit(LIMIT).success();
    fs::remove_dir_all(app.directory(&app.owner)).unwrap();

    sandbox.raptor(["scale", "1", "--yes"]).success();
    wait_until(2 * LIMIT, "the rule's refusal in `status`", || {
        let status = sandbox.raptor_at(&app.owner, ["status"]).run().stdout;
        if status.contains("would lose the copy of shop_data") { Ok(()) } else { Err(status) }
    });

    sandbox.raptor(["plan"]).success().stdout_contains("1 more marked for removal: 1 too many");

    sandbox.kill_machine(&app.standby);
    sandbox.wait_for_status(&app.owner, &app.standby, "failed");
    let destroy = sandbox.raptor(["destroy", &app.standby, "--yes"]).limit(LIMIT).run();
    destroy.status(1).stderr_contains("the copy of shop_data");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn last_copy_of_a_removed_app_stays_until_it_is_restored() {
    let app = Counter::deploy(2, "");
    let sandbox = &app.shop.sandbox;
    let destroy_standby = || app.remove(&["destroy", &app.standby]).run();
    let volume = app.directory(&app.owner);
    sandbox.raptor(["service", "rm", "shop"]).limit(LIMIT).success();

    fs::remove_dir_all(&volume).unwrap();
    destroy_standby().status(1).stderr_contains("the copy of shop_data");
    fs::create_dir(&volume).unwrap();
    destroy_standby().status(1).stderr_contains("the copy of shop_data");
    app.shop.deploy(&["--yes"]).run().status(1).stderr_contains("was replaced");

    app.volume("restore", &["--at", "latest", "--node", &app.owner]).success();
    app.shop.deploy(&[]).success();
    destroy_standby().status(0);
    assert!(fs::read_dir(&volume).unwrap().next().is_some());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn rule_removes_another_machine_than_the_one_with_an_unused_volume() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    sandbox.raptor(["spawn", "--name", "newest"]).success();
    sandbox
        .raptor(["volume", "create", "notes", "--driver", "directory", "--node", "newest"])
        .success();
    let file = sandbox.machine("newest").join("volumes/notes/file");
    fs::write(&file, "text").unwrap();

    sandbox.raptor(["scale", "2", "--yes"]).success();

    wait_until(2 * LIMIT, "the removal of an older member", || {
        assert!(file.exists());
        let members =
            sandbox.raptor_at("newest", ["members", "-o", "json"]).success().stdout_json();
        if members.as_array().unwrap().len() == 2 { Ok(()) } else { Err(members) }
    });
}

fn signal_agent(sandbox: &Sandbox, name: &str, signal: Signal) {
    for verb in ["supervise", "run"] {
        sandbox.agent(name, verb).unwrap().signal(signal);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn rule_keeps_a_machine_that_the_other_side_of_a_partition_has_created_and_given_data() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let signal = |name: &str, signal: Signal| signal_agent(&sandbox, name, signal);

    signal("local-1", Signal::STOP);
    sandbox.wait_for_status("local-2", "local-1", "failed");
    sandbox.raptor_at("local-2", ["spawn", "--name", "new"]).limit(LIMIT).success();
    sandbox
        .raptor_at(
            "local-2",
            ["volume", "create", "notes", "--driver", "directory", "--node", "new"],
        )
        .success();
    signal("local-2", Signal::STOP);
    signal("new", Signal::STOP);
    signal("local-1", Signal::CONT);

    sandbox.wait_for_status("local-1", "local-2", "failed");
    sandbox.raptor_at("local-1", ["evict", "--force", "local-2", "--yes"]).limit(LIMIT).success();

    // The rule adopts the unknown machine, and fails to make it a member.
    sandbox.raptor_at("local-1", ["config", "set", "fleet.adopt_after_ms", "1000"]).success();
    sandbox.raptor_at("local-1", ["scale", "1", "--yes"]).success();
    wait_until(3 * LIMIT, "the rule's refusal in `status`", || {
        let status = sandbox.raptor_at("local-1", ["status"]).run().stdout;
        if status.contains("destroy --force new") { Ok(()) } else { Err(status) }
    });
    assert!(sandbox.machine("new").join("volumes/notes").exists());
}
