//! Tests `service move` and `drain` for a service with a volume.

use std::fs;

use raptor_sys::file_lock::wait_for_directory;

use crate::e2e::copies::{Counter, LIMIT, VOLUME};
use crate::support::run::Invocation;
use crate::support::wait::wait_until;

impl Counter {
    pub(super) fn move_to(&self, node: &str) -> Invocation {
        self.shop.sandbox.raptor(["service", "move", "shop/db", node]).limit(2 * LIMIT)
    }

    /// Returns all counts in the ledger, after asserting that they strictly increase. A lost write
    /// or a second writer would repeat a count.
    pub(super) fn ledger(&self) -> Vec<u64> {
        let text = fs::read_to_string(self.shop.sandbox.path().join("outside/ledger")).unwrap();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let counts: Vec<u64> = lines.map(|line| line.parse().unwrap()).collect();
        assert_eq!(counts.windows(2).find(|pair| pair[0] >= pair[1]), None);
        counts
    }

    /// Waits until the counter is ready on `node` and has written a new count.
    pub(super) fn wait_until_it_counts_on(&self, node: &str) {
        wait_until(LIMIT, "the service", || {
            let row = self.shop.service("db");
            if row["ready"] == 1 && row["nodes"][0] == node { Ok(()) } else { Err(row) }
        });
        let before = self.ledger().len();
        wait_until(LIMIT, "new counts", || {
            (self.ledger().len() > before).then_some(()).ok_or("none")
        });
    }

    /// Waits until the directory into which the standby unpacks the volume exists, or until it is
    /// gone.
    pub(super) fn wait_for_staged(&self, should_exist: bool) {
        let staged = self.directory(&self.standby).with_added_extension("raptor-unpacking");
        wait_until(LIMIT, "the staged volume", || {
            (staged.exists() == should_exist).then_some(()).ok_or(!should_exist)
        });
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn moves_and_a_drain_lose_no_write() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let first = &app.owner;
    let second = &app.standby;
    // The files are sparse, so their size depends on the file system.
    app.move_to(second)
        .args(["--dry-run"])
        .success()
        .stdout_contains(&format!("move shop/db with {VOLUME} ("))
        .stdout_contains(&format!("B) from {first} to {second}\n"));
    // `just snapshots` raises the number of moves to 20.
    let count = std::env::var("RAPTOR_TEST_MOVES").map_or(2, |count| count.parse().unwrap());
    for (old, new) in [(first, second), (second, first)].into_iter().cycle().take(count) {
        app.move_to(new).success().stderr_contains(&format!("{old} has deleted its files"));
        assert!(!app.directory(old).exists());
        app.wait_until_it_counts_on(new);
    }
    sandbox
        .raptor(["drain", first, "--leave-data"])
        .success()
        .stderr_contains("stay with their data");
    app.wait_until_it_counts_on(first);
    sandbox.raptor(["drain", first]).limit(2 * LIMIT).success().stderr_contains("shop/db moved");
    app.wait_until_it_counts_on(second);
    app.move_to(first).run().status(1).stderr_contains(&format!("{first} is drained"));
    let history = app.history();
    assert!(history.iter().all(|row| row["kind"] == "scheduled"), "{history:?}");
    // The previous owner keeps a snapshot, which would survive the loss of the new owner.
    let is_kept =
        |row: &serde_json::Value| row["owner"] == first.as_str() && row["holder"] == row["owner"];
    assert!(history.iter().any(is_kept), "{history:?}");

    // The target has other data under the same name.
    sandbox.raptor(["drain", first, "--undo"]).success();
    fs::create_dir(app.directory(first)).unwrap();
    fs::write(app.directory(first).join("stray"), "write").unwrap();
    app.move_to(first).success().stderr_contains("was saved as the snapshot replaced-");
    app.wait_until_it_counts_on(first);
    assert!(!app.directory(first).join("stray").exists());
    // The owner hands the snapshot over to its standby, so it may be listed twice.
    let mut saved = app.history();
    saved.retain(|row| row["kind"] == "before_restore");
    saved.dedup_by_key(|row| row["name"].clone());
    assert_eq!(saved.len(), 1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn move_that_loses_its_command_or_a_member_leaves_one_writer_with_all_data() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let source = &app.owner;
    let target = &app.standby;
    let program = app.program();
    let scratch = sandbox.machine(target).join("services/copies/shop");
    fs::create_dir_all(&scratch).unwrap();
    let lock = wait_for_directory(&scratch).unwrap();
    let command = app.move_to(target).start();
    app.wait_for_staged(true);
    drop(command);
    wait_until(LIMIT, "the end of the move", || {
        let events = sandbox.raptor(["events", "--kind", "volume"]).success().stdout;
        if events.contains("could not move") { Ok(()) } else { Err(events) }
    });
    drop(lock);
    app.wait_for_staged(false);
    assert!(program.is_running());

    let catch = sandbox.path().join("outside/catch");
    let hold = sandbox.path().join("outside/hold");
    // Starts a move, and holds it at the point where it stops the task.
    let start_held_move = || {
        fs::write(&catch, "").unwrap();
        let command = app.move_to(target).start();
        wait_until(LIMIT, "the stop of its task", || hold.exists().then_some(()).ok_or("it runs"));
        command
    };
    for node in [target, source] {
        let command = start_held_move();
        sandbox.kill_machine(node);
        fs::remove_file(&hold).unwrap();
        command.finish(2 * LIMIT).status(1).stderr_contains("no data was lost");
        let home = sandbox.machine(node);
        sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "start"]).success();
        wait_until(LIMIT, "both members", || {
            let plan = app.move_to(target).args(["--dry-run"]).run();
            if plan.code() == 0 { Ok(()) } else { Err(plan.stderr) }
        });
        app.wait_until_it_counts_on(source);
    }

    drop(start_held_move());
    fs::remove_file(&hold).unwrap();
    app.wait_until_it_counts_on(target);
    app.wait_for_staged(false);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn move_refuses_a_member_where_another_app_has_a_volume_of_that_name() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let other = app.shop.sandbox.path().join("blog");
    let file = format!(
        "services:
  db:
    provider: {{type: process, options: {{command: sleep 1000}}}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['data:data']
    x-machines: [{}]
volumes: {{data: {{name: {VOLUME}}}}}
",
        app.standby
    );
    fs::create_dir(&other).unwrap();
    fs::write(other.join("compose.yaml"), file).unwrap();
    fs::create_dir_all(app.directory(&app.standby)).unwrap();
    sandbox.raptor(["deploy", "--allow-missing-data"]).current_dir(&other).limit(LIMIT).success();
    app.move_to(&app.standby).run().status(1).stderr_contains("belongs to another app there");
    assert!(app.directory(&app.owner).join("a").exists());
}
