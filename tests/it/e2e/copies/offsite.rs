//! Tests backups of volumes to a backup target. The real restic verifies the repositories.

use std::fs;
use std::path::{Path, PathBuf};

use raptor_store::secrets::{AgeIdentity, age};
use serde_json::json;

use crate::e2e::copies::{Counter, LIMIT, VOLUME, count, row};
use crate::e2e::text;
use crate::support::wait::wait_until;

/// Returns the files below `directory` whose path contains `part`.
fn files(directory: &Path, part: &str) -> Vec<PathBuf> {
    let all =
        walkdir::WalkDir::new(directory).into_iter().flatten().map(walkdir::DirEntry::into_path);
    all.filter(|path| path.is_file() && path.to_str().unwrap().contains(part)).collect()
}

impl Counter {
    /// Checks and restores the only repository at `target` with restic, using nothing but the
    /// recovery key. Returns the count in the latest snapshot.
    fn count_by_restic(&self, target: &Path, key: &Path) -> u64 {
        let sandbox = &self.shop.sandbox;
        let sealed = files(target, "password.age").remove(0);
        let key = AgeIdentity::parse_key_file(&fs::read_to_string(key).unwrap()).unwrap();
        let password = age::open(&fs::read(&sealed).unwrap(), &[key]).unwrap();
        let file = sandbox.path().join("password");
        let restored = sandbox.path().join("by-restic");
        fs::write(&file, password).unwrap();
        let [repository, file, destination] =
            [sealed.parent().unwrap(), &file, &restored].map(|path| path.to_str().unwrap());
        for words in
            [["check", "--read-data"].as_slice(), &["restore", "latest", "--target", destination]]
        {
            let store = ["--no-lock", "--no-cache", "-r", repository, "--password-file", file];
            sandbox.program("restic").args(store).args(words).success();
        }
        count(&restored.join(VOLUME), "a")
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn target_and_recovery_key_bring_an_app_back_when_all_machines_are_gone() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let target = sandbox.path().join("target");
    let key = sandbox.path().join("recovery.key");
    fs::copy(sandbox.raptor(["secret", "recovery"]).success().stdout.trim(), &key).unwrap();
    let early = app.rest(&app.owner);
    app.volume("snapshot", &["early"]).success();

    // The first backups fail, because a file is in the place of the `volumes` directory.
    fs::create_dir(&target).unwrap();
    fs::write(target.join("volumes"), "").unwrap();
    let backup = json!({"every_ms": 2000, "targets": {"nas": {"url": target, "volumes": true}}});
    sandbox.raptor(["config", "set", "backup", &backup.to_string()]).success();
    app.wait_for_problem("the backup of volumes to nas failed");
    fs::remove_file(target.join("volumes")).unwrap();
    wait_until(LIMIT, "the volume at the target, and no problem", || {
        let status = sandbox.raptor(["status"]).run().stdout;
        let is_there = row(sandbox)["copy"]["backups"]["nas"].is_string();
        if is_there && !status.contains("nas") { Ok(()) } else { Err(status) }
    });
    sandbox.raptor(["config", "set", "backup.every_ms", "0"]).success();

    // All data at the target is corrupted, while the app keeps writing.
    for pack in files(&target, "/data/") {
        fs::write(pack, "other").unwrap();
    }
    fs::remove_file(app.directory(&app.owner).join("rest")).unwrap();
    wait_until(LIMIT, "new counts", || {
        (count(&app.directory(&app.owner), "z") > early).then_some(()).ok_or("none")
    });
    let last = app.rest(&app.owner);
    sandbox.raptor(["backup"]).success().stdout_contains("nas: shop_data of ");
    assert_eq!(app.count_by_restic(&target, &key), last);
    let is_plain =
        |path: &PathBuf| fs::read(path).unwrap().windows(8).any(|window| window == b"syswrite");
    assert!(!files(&target, "").iter().any(is_plain));

    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.raptor(["clean", "--delete-recovery-keys", "--yes"]).success();
    sandbox.wait_for_silence();
    fs::remove_dir_all(sandbox.path().join("shop")).unwrap();
    fs::write(files(&target, "/catalog").iter().min().unwrap(), "cut off").unwrap();
    let restore = ["restore", target.to_str().unwrap(), "--key", key.to_str().unwrap()];
    sandbox
        .raptor(restore)
        .limit(2 * LIMIT)
        .success()
        .stderr_contains("shop_data gets the data of");
    let node = wait_until(LIMIT, "the service", || {
        let row = app.shop.service("db");
        if row["ready"] == 1 { Ok(text(&row["nodes"][0])) } else { Err(row) }
    });
    assert_eq!(count(&app.directory(&node), "a"), last);

    app.volume("history", &["--from", "nas"]).success().stdout_contains("early");
    app.volume("restore", &["--at", "early", "--from", "nas", "--as", "old"]).success();
    assert_eq!(count(&app.directory(&node).with_file_name("old"), "a"), early);

    // An attacker who can write to the target swaps the snapshot files.
    let snapshots = files(&target, "/snapshots/");
    let first = fs::read(&snapshots[0]).unwrap();
    fs::write(&snapshots[0], fs::read(&snapshots[1]).unwrap()).unwrap();
    snapshots[1..].iter().for_each(|path| fs::write(path, &first).unwrap());
    fs::remove_dir_all(sandbox.machine(&node).join("services/copies/shop/cache")).unwrap();
    let swapped = app.volume("restore", &["--at", "early", "--from", "nas"]).run();
    swapped.status(1).stderr_contains("has lost or changed the file");
    assert_eq!(count(&app.directory(&node), "a"), last);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn store_password_from_before_a_theft_opens_no_later_backup() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let last = app.rest(&app.owner);
    app.volume("snapshot", &["early"]).success();
    let stolen = sandbox.path().join("stolen");
    let passwords = files(&sandbox.machine(&app.standby).join("snapshots"), "/password");
    fs::copy(&passwords[0], &stolen).unwrap();

    sandbox.raptor(["spawn"]).success();
    sandbox.raptor(["evict", "--stolen", "local-3", "--yes"]).success();
    fs::write(app.directory(&app.owner).join("later"), "new rows").unwrap();
    let target = sandbox.path().join("target");
    let backup = json!({"every_ms": 0, "targets": {"nas": {"url": target, "volumes": true}}});
    sandbox.raptor(["config", "set", "backup", &backup.to_string()]).success();
    sandbox.raptor(["backup"]).success();

    let repository = files(&target, "password.age").remove(0).with_file_name("");
    let restic = sandbox.program("restic").args(["snapshots", "--no-lock", "--no-cache", "-r"]);
    restic
        .arg(repository)
        .arg("--password-file")
        .arg(stolen)
        .run()
        .stderr_contains("wrong password");

    let key = sandbox.raptor(["secret", "recovery"]).success().stdout;
    assert_eq!(app.count_by_restic(&target, Path::new(key.trim())), last);
    assert!(sandbox.path().join("by-restic").join(VOLUME).join("later").exists());
    app.volume("restore", &["--at", "early", "--as", "old"]).success();
    assert_eq!(count(&app.directory(&app.owner).with_file_name("old"), "a"), last);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn one_off_backup_has_the_current_data_and_restores_after_it_was_moved() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let last = app.rest(&app.owner);
    let target = sandbox.path().join("target");

    fs::create_dir(&target).unwrap();
    fs::write(target.join("volumes"), "").unwrap();
    let blocked = sandbox.raptor(["backup"]).arg(&target).run().status(3);
    assert!(!blocked.stdout.contains(VOLUME), "{}", blocked.stdout);
    fs::remove_file(target.join("volumes")).unwrap();

    // Either member can be the one that relays, whichever writes the scheduled backups.
    for member in [&app.owner, &app.standby] {
        let backup = sandbox.raptor_at(member, ["backup"]).arg(&target).success();
        backup.stdout_contains("target: shop_data of ");
    }
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    fs::remove_dir_all(sandbox.path().join("shop")).unwrap();
    let moved = sandbox.path().join("moved");
    fs::rename(&target, &moved).unwrap();

    // A restore that lacks data can be continued.
    let pack = files(&moved, "/data/").remove(0);
    let aside = sandbox.path().join("pack");
    let packs = pack.ancestors().nth(2).unwrap();
    fs::rename(packs, &aside).unwrap();
    let restore = || sandbox.raptor(["restore", "--yes"]).arg(&moved).limit(2 * LIMIT);
    restore().run().stderr_contains("shop_data is not recovered");
    fs::rename(&aside, packs).unwrap();
    restore().success().stderr_contains("shop_data gets the data of");

    let node = wait_until(LIMIT, "the service", || {
        let row = app.shop.service("db");
        if row["ready"] == 1 { Ok(text(&row["nodes"][0])) } else { Err(row) }
    });
    assert_eq!(count(&app.directory(&node), "a"), last);
}
