//! Tests that anonymous volumes live as long as named volumes do, and that a missing volume is
//! never silently recreated empty.

use std::fs;

use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::docker::{LABEL, docker, image_with, run_name, try_docker};
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// An app whose image has a `VOLUME`. Dropping it removes its image, volumes and networks.
struct Database {
    shop: Shop,
    name: String,
}

impl Database {
    fn deploy(&self, word: &str) {
        let name = &self.name;
        let file = format!(
            "name: {name}
services:
  db:
    image: {name}
    command: sleep 1000
    environment: {{WORD: {word}}}
    labels: {{{LABEL}: {}}}
    stop_grace_period: 0s
    volumes: [/cache]
",
            run_name()
        );
        self.shop.write("compose.yaml", &file);
        self.shop.deploy(&[]).success();
    }

    fn shell(&self, script: &str) -> String {
        let db = format!("{}/db", self.name);
        let run =
            self.shop.sandbox.raptor(["service", "exec", &db, "--", "sh", "-c", script]).success();
        run.stdout.trim().to_owned()
    }

    fn list(&self, what: &[&str]) -> Vec<String> {
        let filter = format!("name={}", self.name);
        let found = docker(&[what, &["--quiet", "--filter", &filter]].concat());
        found.lines().map(str::to_owned).collect()
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _removed = self.shop.sandbox.raptor(["service", "rm", &self.name]).run();
        let _ = try_docker(&["image", "rm", &self.name]);
        for kind in ["volume", "network"] {
            for name in self.list(&[kind, "ls"]) {
                let _ = try_docker(&[kind, "rm", &name]);
            }
        }
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unnamed_volumes_outlive_tasks_and_a_pruned_one_stops_the_start() {
    let app = Database { shop: Shop::new(1), name: format!("unnamed{}", std::process::id()) };
    docker(&["tag", &image_with("VOLUME /var/lib/db"), &app.name]);
    let sandbox = &app.shop.sandbox;
    let db = format!("{}/db", app.name);
    app.deploy("one");
    app.shell("echo a >/var/lib/db/f; echo b >/cache/f");
    app.deploy("two");
    sandbox.raptor(["service", "restart", &db]).success();
    assert_eq!(app.shell("cat /var/lib/db/f /cache/f"), "a\nb");

    sandbox.raptor(["service", "stop", &db]).success();
    let volumes = app.list(&["volume", "ls"]);
    let pruned = volumes.iter().find(|name| name.contains("_db_1_db_")).unwrap();
    wait_until(CONVERGENCE_LIMIT, "the end of the container", || {
        try_docker(&["volume", "rm", pruned])
    });
    sandbox.raptor(["volume", "ls"]).success().stdout_contains("it is missing");
    let starting = sandbox.raptor(["service", "start", &db]).start();
    wait_until(CONVERGENCE_LIMIT, "the reason", || {
        let service = app.shop.service("db").to_string();
        if service.contains(&format!("raptor volume create {pruned}")) {
            Ok(())
        } else {
            Err(service)
        }
    });
    assert!(!app.list(&["volume", "ls"]).contains(pruned));
    sandbox.raptor(["volume", "create", pruned]).success();
    starting.finish(CONVERGENCE_LIMIT).success();
    assert_eq!(app.shell("ls /var/lib/db; cat /cache/f"), "b");

    app.shell("echo c >/var/lib/db/f");
    sandbox.raptor(["service", "rm", &app.name]).success();
    app.deploy("two");
    assert_eq!(app.shell("cat /var/lib/db/f /cache/f"), "c\nb");

    let file = fs::read_to_string(sandbox.path().join("shop/compose.yaml")).unwrap();
    let is_refused = |file: &str, volume: &str| {
        app.shop.write("compose.yaml", file);
        let refused = app.shop.deploy(&["--yes"]).run().status(1);
        refused.stderr_contains("--allow-missing-data").stderr_contains(volume);
    };
    is_refused(&file.replace("[/cache]", "[/other]"), "_db_1_cache_");
    is_refused(&file.replace("  db:", "  store:").replace("[/cache]", "[]"), "_db_1_db_");
    docker(&["tag", &image_with("VOLUME /var/lib"), &app.name]);
    is_refused(&file, "_db_1_db_");

    sandbox.raptor(["service", "rm", &app.name, "--volumes", "--yes"]).success();
    let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
    let names = rows.as_array().unwrap().iter().map(|row| text(&row["name"]));
    let left: Vec<String> = names.filter(|name| name.starts_with(&app.name)).collect();
    assert!(left.is_empty(), "{left:?}");
    app.deploy("two");
    assert_eq!(app.shell("ls /cache"), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn recovery_of_a_replica_that_was_scaled_away_waits_for_no_task() {
    let app = Database { shop: Shop::new(2), name: format!("scaled{}", std::process::id()) };
    docker(&["tag", &image_with("VOLUME /var/lib/db"), &app.name]);
    let sandbox = &app.shop.sandbox;
    let scale = |count: u32| {
        let replicas = format!("{}/db={count}", app.name);
        sandbox.raptor(["service", "scale", &replicas, "--yes"]).success();
    };
    app.deploy("one");
    scale(2);
    let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
    let second =
        rows.as_array().unwrap().iter().find(|row| text(&row["name"]).contains("_db_2_db_"));
    let volume = text(&second.unwrap()["name"]);
    let owner = text(&second.unwrap()["node"]);
    let survivor = if owner == "local-1" { "local-2" } else { "local-1" };
    sandbox.raptor(["volume", "snapshot", &volume, "last"]).success();
    scale(1);

    // A third member gets the volume, because the survivor runs the remaining replica.
    sandbox.raptor(["spawn", "--name", "third"]).success();
    sandbox.kill_machine(&owner);
    sandbox.wait_for_status(survivor, &owner, "failed");
    let recover = sandbox.raptor(["volume", "recover", &volume, "--node", "third", "--yes"]);

    recover.limit(CONVERGENCE_LIMIT).success().stdout_contains("is recovered on third");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn snapshot_of_a_kept_docker_volume_ignores_a_directory_of_the_same_name() {
    let app = Database { shop: Shop::new(1), name: format!("twinned{}", std::process::id()) };
    docker(&["tag", &image_with("VOLUME /var/lib/db"), &app.name]);
    let sandbox = &app.shop.sandbox;
    app.deploy("one");
    app.shell("echo real >/var/lib/db/f");
    sandbox.raptor(["service", "rm", &app.name]).success();
    let volumes = app.list(&["volume", "ls"]);
    let volume = volumes.iter().find(|name| name.contains("_db_1_db_")).unwrap();
    let directories = sandbox.machine("local-1").join("volumes");
    fs::create_dir_all(directories.join(volume)).unwrap();
    fs::write(directories.join(volume).join("f"), "stray\n").unwrap();

    sandbox.raptor(["volume", "snapshot", volume, "later"]).success();
    let restore = ["volume", "restore", volume, "--at", "later", "--as", "copy"];
    sandbox.raptor(restore).args(["--driver", "directory", "--yes"]).success();

    assert_eq!(fs::read_to_string(directories.join("copy/f")).unwrap(), "real\n");
}
