//! Tests `raptor backup` and `raptor restore`, which recreates a cluster from a backup and the
//! recovery key.

mod servers;

use std::fs;
use std::path::Path;
use std::time::Duration;

use raptor_api::{ApiClient, WriteRequest};
use raptor_model::FieldChange;
use raptor_store::backup::Archive;
use raptor_store::secrets::AgeIdentity;
use serde_json::{Value, json};

use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(60);

fn status(sandbox: &Sandbox) -> Value {
    sandbox.raptor(["status", "-o", "json"]).run().stdout_json()
}

/// Returns the sorted names of the backups in `directory`.
fn archives(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
    names.retain(|name| name.ends_with(".raptor"));
    names.sort();
    names
}

/// Destroys all machines and deletes raptor's home directory, including the recovery key. Then
/// checks that the backup at `target` can be restored neither without a key nor with the key of
/// another cluster.
fn lose_everything(sandbox: &Sandbox, target: &str) {
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.raptor(["clean", "--delete-recovery-keys", "--yes"]).success();
    sandbox.wait_for_silence();
    assert!(!sandbox.home().exists(), "{:?}", sandbox.files());

    let without_key = sandbox.raptor(["restore", target]).run().status(1);
    without_key.stderr_contains("error: there is no recovery key at ");
    let wrong = sandbox.path().join("wrong.key");
    let other = Sandbox::new();
    other.spawn(1);
    let other_key = other.raptor(["secret", "recovery"]).success().stdout.trim().to_owned();
    fs::copy(other_key, &wrong).unwrap();
    let refused = sandbox.raptor(["restore", target, "--key", wrong.to_str().unwrap()]).run();
    refused.status(1).stderr_contains("this recovery key does not decrypt it");
    drop(other);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn lost_cluster_is_restored_from_a_backup_and_the_recovery_key() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    sandbox.raptor(["config", "set", "user.motto", "\"kept\""]).success();
    sandbox.raptor(["secret", "set", "token"]).stdin("open sesame").success();
    sandbox.raptor(["scale", "3"]).success();
    let before = status(&sandbox);
    let directory = sandbox.path().join("backups");
    let target = directory.to_str().unwrap();
    sandbox.raptor(["backup", target, "--dry-run"]).success().stdout_contains("write a backup to ");
    assert!(!directory.exists());
    for _ in 0..3 {
        let made = sandbox.raptor(["backup", target, "--keep", "2"]).success();
        made.stdout_contains(" bytes, configuration verified\n");
    }
    assert_eq!(archives(&directory).len(), 2, "--keep 2 must leave two backups");
    let content = fs::read(directory.join(&archives(&directory)[1])).unwrap();
    for needle in [&b"sesame"[..], b"motto", b"local-1"] {
        assert!(!content.windows(needle.len()).any(|window| window == needle));
    }
    // One of two destinations fails.
    let taken = sandbox.path().join("file");
    fs::write(&taken, "x").unwrap();
    let blocked = taken.join("below");
    let partial = sandbox.raptor(["backup", target, blocked.to_str().unwrap()]).run().status(3);
    partial.stderr_contains("error: ").stderr_contains("leads through a file");

    let key = sandbox.raptor(["secret", "recovery"]).success().stdout.trim().to_owned();
    let kept = sandbox.path().join("kept.key");
    fs::copy(&key, &kept).unwrap();
    let restore = ["restore", target, "--key", kept.to_str().unwrap()];
    let still_running = sandbox.raptor(restore).run().status(1);
    still_running
        .stderr_contains("error: cluster default is running: 3 of 3 members are reachable; ");

    lose_everything(&sandbox, target);
    let output = sandbox.raptor(restore).arg("--dry-run").success();
    output.stdout_contains("create cluster default (");
    assert!(!sandbox.home().exists(), "a dry run leaves nothing");
    sandbox.raptor(restore).limit(LIMIT).success();
    let after = status(&sandbox);
    // The restored cluster has a new ID, so that it and any surviving members of the old cluster do
    // not take each other's machines.
    assert_ne!(after["cluster_id"], before["cluster_id"]);
    assert_ne!(after["node"], before["node"]);
    // The rule creates the other machines.
    sandbox.wait_for_alive(3);
    let motto = sandbox.raptor(["config", "get", "user.motto"]).success();
    motto.stdout_is("\"kept\"\n");
    wait_until(LIMIT, "the secret is sealed to all", || {
        let rows = sandbox.raptor(["secret", "ls", "-o", "json"]).success().stdout_json();
        let held = rows[0]["holders"].as_array().map(Vec::len);
        if held == Some(3) && rows[0]["recoverable"] == true {
            Ok(())
        } else {
            Err(rows.to_string())
        }
    });
    let rows = sandbox.raptor(["secret", "ls", "-o", "json"]).success().stdout_json();
    assert_eq!(
        rows[0]["rotate"].as_array().unwrap().len(),
        3,
        "former holders may still know the secret: {rows}"
    );

    // A running cluster is only overwritten on request.
    sandbox.raptor(["config", "set", "user.motto", "\"newer\""]).success();
    sandbox.raptor(["restore", target]).run().status(1).stderr_contains("is running: 3 of 3");
    sandbox.raptor(["secret", "set", "token"]).stdin("rotated").success();
    let refused = sandbox.raptor(["restore", target, "--force", "--yes"]).run().status(1);
    refused.stderr_contains("~ setting user.motto").stderr_contains("--allow-overwrite");
    sandbox.raptor(["restore", target, "--allow-overwrite"]).success();
    sandbox.raptor(["secret", "get", "token"]).success().stdout_contains("rotated");
    sandbox.raptor(["config", "get", "user.motto"]).success().stdout_is("\"kept\"\n");
    assert_eq!(sandbox.wait_for_alive(3).len(), 3);

    // The state from before the overwrite was saved.
    let saved = sandbox.home().join("before-restore");
    sandbox.raptor(["restore", "--allow-overwrite"]).arg(saved).success();
    sandbox.raptor(["config", "get", "user.motto"]).success().stdout_is("\"newer\"\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restore_that_was_killed_after_founding_is_finished_by_the_same_command() {
    let old = Sandbox::new();
    old.spawn(1);
    old.raptor(["config", "set", "user.motto", "\"kept\""]).success();
    let target = old.path().join("backups").display().to_string();
    old.raptor(["backup", &target]).success();
    let key = old.raptor(["secret", "recovery"]).success().stdout.trim().to_owned();

    // Simulate the killed command, which leaves an empty cluster with a `restoring` record.
    let new = Sandbox::new();
    new.spawn(1);
    let value = json!({"backup": archives(Path::new(&target))[0], "has_document": false});
    let changes = vec![FieldChange::Set { path: "restoring".parse().unwrap(), value }];
    let request = WriteRequest { note: "begin".to_owned(), changes };
    let socket = new.machine("local-1").join("agent/agent.sock");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime
        .block_on(async { ApiClient::new(&socket).unwrap().write_document(&request).await })
        .unwrap();
    new.raptor(["status"]).run().stdout_contains("has not finished");

    let restore = ["restore", &target, "--key", &key];
    new.raptor(restore).success().stderr_contains("continuing the interrupted restore");
    new.raptor(["config", "get", "user.motto"]).success().stdout_is("\"kept\"\n");
    new.raptor(restore).run().status(1).stderr_contains("is running");
}

/// Finds the line of `text` that ends with `ending`, and returns the arguments of the raptor
/// command that it shows in backquotes.
fn suggested_command(text: &str, ending: &str) -> Vec<String> {
    let line = text.lines().find(|line| line.ends_with(ending)).unwrap_or_else(|| panic!("{text}"));
    let words = line.split('`').nth(1).unwrap().split(' ').skip(1);
    words.map(|word| word.trim_matches('\'').to_owned()).collect()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn drill_leaves_a_running_cluster_alone_and_restore_replaces_a_dead_one() {
    let sandbox = Sandbox::new();
    let other = Sandbox::new();
    sandbox.spawn(1);
    let target = sandbox.path().join("backups").display().to_string();
    let settings = json!({
        "user": {"motto": "kept"},
        "hooks": {"tell": {"event": "cluster_change", "command": "true"}},
        "backup": {"every_ms": 3_600_000, "targets": {"here": {"url": target}}},
        "rules": {"default": {"min": 1, "max": 1}},
    });
    for (key, value) in settings.as_object().unwrap() {
        sandbox.raptor(["config", "set", key, &value.to_string()]).success();
    }
    sandbox.raptor(["backup", &target]).success();
    let key = sandbox.raptor(["secret", "recovery"]).success().stdout.trim().to_owned();
    let restore = ["restore", &target, "--key", &key];

    let refused = other.raptor(restore).run().status(1);
    refused.stderr_contains("still exists: 1 found").stderr_contains("local-1 is running (local, ");
    assert!(!other.home().exists(), "{:?}", other.files());

    let document_config =
        || sandbox.raptor(["config", "get", "--layer", "document"]).success().stdout;
    let before = document_config();
    let drill = sandbox.raptor(restore).arg("--drill").limit(LIMIT).success();
    let in_drill = |words: &[&str]| sandbox.raptor(["-c", "default-drill"]).args(words);
    let config = in_drill(&["config", "get", "-o", "json"]).success().stdout_json();
    assert_eq!(
        (&config["user"]["motto"], &config["fleet"]["paused"]),
        (&json!("kept"), &json!(true))
    );
    assert_eq!((&config["hooks"], &config["backup"]["targets"]), (&json!({}), &json!({})));
    sandbox
        .raptor(restore)
        .arg("--drill")
        .run()
        .status(1)
        .stderr_contains("a drill of this cluster");
    sandbox.raptor(suggested_command(&drill.stderr, " removes it")).success();
    assert_eq!(document_config(), before, "the drill changed the real cluster");
    assert!(Path::new(&key).exists());

    // Simulate a power cut: all members stop, and their directories remain.
    for part in ["agent supervise", "agent run"] {
        sandbox.processes_with(&[part]).iter().for_each(crate::support::process::Process::kill);
    }
    sandbox.wait_for_silence();
    sandbox.raptor(["secret", "recovery"]).success().stdout_is(&format!("{key}\n"));
    sandbox.raptor(restore).run().status(1).stderr_contains("local-1 is stopped (local, ");
    let forced = sandbox.raptor(restore).arg("--force").arg("--destroy-old").arg("--yes");
    forced.limit(LIMIT).success().stderr_contains("old machine, to be destroyed: local-1");
    sandbox.wait_for_alive(1);
    assert_eq!(sandbox.directories().len(), 1, "the old machine is gone");
    sandbox.raptor(["config", "get", "user.motto"]).success().stdout_is("\"kept\"\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_make_scheduled_backups_and_restore_rejects_altered_ones() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let directory = sandbox.path().join("backups");
    let backup = json!({"every_ms": 1000, "keep": 2, "targets": {"here": {"url": directory}}});
    sandbox.raptor(["config", "set", "backup", &backup.to_string()]).success();
    wait_until(LIMIT, "two backups", || {
        let count = if directory.exists() { archives(&directory).len() } else { 0 };
        if count >= 2 { Ok(()) } else { Err(count) }
    });
    sandbox.raptor(["config", "unset", "backup"]).success();
    let status = status(&sandbox);
    assert_eq!(status["problems"], json!([]));
    let latest = archives(&directory).pop().unwrap();
    let path = directory.join(&latest);
    let intact = fs::read(&path).unwrap();
    let restore_error = |bytes: &[u8]| {
        let copy = sandbox.path().join("copy.raptor");
        fs::write(&copy, bytes).unwrap();
        let run = sandbox.raptor(["restore", copy.to_str().unwrap()]).run();
        run.status(1).stderr.clone()
    };
    let mut altered = intact.clone();
    *altered.last_mut().unwrap() ^= 1;
    assert!(restore_error(&altered).contains("it was changed or is incomplete"));
    assert!(restore_error(&intact[..intact.len() / 2]).contains("it was changed or is incomplete"));
    altered.clone_from(&intact);
    altered[8] = 9;
    assert!(restore_error(&altered).contains("it has format version 9; this build reads version"));
    assert!(restore_error(b"something else").contains("it is not a raptor backup"));
    assert!(restore_error(&intact).contains("is running: 2 of 2"), "made by a member, and proven");
    // An attacker who knows only the public recovery key can encrypt a forged backup.
    let key = sandbox.raptor(["secret", "recovery"]).success().stdout.trim().to_owned();
    let key = AgeIdentity::parse_key_file(&fs::read_to_string(key).unwrap()).unwrap();
    let (mut archive, _) = Archive::open(&intact, &key).unwrap();
    archive.content.document.raw_mut()["config"] = json!({"hooks": {"evil": {"command": "true"}}});
    let forged = archive.seal(&[key.recipient()], None, &[7; 32]).unwrap();
    let output = restore_error(&forged);
    assert!(output.contains("nothing proves that a member of default made it"), "{output}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn manual_backup_to_a_repaired_target_resolves_the_problem_at_once() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let obstacle = sandbox.path().join("nas");
    fs::write(&obstacle, "a file where the directory should be").unwrap();
    let targets = json!({"nas": {"url": obstacle.join("backups")}});
    let backup = json!({"every_ms": 3_600_000, "targets": targets});
    sandbox.raptor(["config", "set", "backup", &backup.to_string()]).success();
    wait_until(LIMIT, "the failed backup", || {
        let status = status(&sandbox);
        if status["details"][0]["reason"] == "backup_failed" { Ok(()) } else { Err(status) }
    });

    fs::remove_file(&obstacle).unwrap();
    sandbox.raptor(["backup"]).success();

    // The member would retry by itself after a minute.
    wait_until(Duration::from_secs(30), "the problem to be resolved", || {
        let status = status(&sandbox);
        if status["problems"] == json!([]) { Ok(()) } else { Err(status) }
    });
}
