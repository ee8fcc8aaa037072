//! Tests `raptor artefact`, which stores a file on every member.

use std::fs;
use std::path::PathBuf;

use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// Returns the artefact directory of each local machine.
fn artefact_directories(sandbox: &Sandbox) -> Vec<PathBuf> {
    let clusters = fs::read_dir(sandbox.home().join("machines")).unwrap();
    let is_visible = |path: &PathBuf| !path.file_name().unwrap().to_string_lossy().starts_with('.');
    let paths = |directory: PathBuf| {
        fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path())
    };
    let machines = clusters.flat_map(|cluster| paths(cluster.unwrap().path()));
    let machines = machines.filter(|path| path.is_dir()).filter(is_visible);
    machines.map(|machine| machine.join("artefacts")).collect()
}

/// Waits until exactly `count` machines store the artefact with this digest. Returns the content of
/// each copy.
fn wait_for_copies(sandbox: &Sandbox, count: usize, digest: &str) -> Vec<Vec<u8>> {
    wait_until(CONVERGENCE_LIMIT, &format!("{count} copies of {digest}"), || {
        let files =
            artefact_directories(sandbox).into_iter().map(|directory| directory.join(digest));
        let kept: Vec<Vec<u8>> = files.filter_map(|file| fs::read(file).ok()).collect();
        if kept.len() == count { Ok(kept) } else { Err(kept.len()) }
    })
}

/// Returns the SHA-256 digest that `artefact ls` shows for the artefact `name`.
fn digest_of(sandbox: &Sandbox, name: &str) -> String {
    let rows = sandbox.raptor(["artefact", "ls", "-o", "json"]).success().stdout_json();
    let row = rows.as_array().unwrap().iter().find(|row| row["name"] == name).cloned();
    crate::e2e::text(&row.unwrap_or_else(|| panic!("{rows}"))["sha256"])
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn artefact_reaches_all_members_and_those_that_join_later() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    // Use a file that is larger than one piece and does not repeat.
    let mut state = 7u32;
    let next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_le_bytes()[3]
    };
    let content: Vec<u8> = std::iter::repeat_with(next).take(3_000_001).collect();
    let file = sandbox.path().join("Data.bin");
    fs::write(&file, &content).unwrap();
    sandbox.raptor(["artefact", "add"]).arg(&file).success();
    let digest = digest_of(&sandbox, "data");
    assert!(wait_for_copies(&sandbox, 2, &digest).iter().all(|kept| *kept == content));

    // A new member gets the file even after one of the original members is destroyed.
    sandbox.raptor(["spawn"]).success();
    wait_for_copies(&sandbox, 3, &digest);
    sandbox.raptor(["destroy", "local-1", "--yes"]).success();
    sandbox.raptor(["spawn"]).success();
    sandbox.wait_for_alive(3);
    assert!(wait_for_copies(&sandbox, 3, &digest).iter().all(|kept| *kept == content));
    let copy = sandbox.path().join("copy");
    sandbox.raptor(["artefact", "get", "data"]).arg(&copy).success();
    assert_eq!(fs::read(&copy).unwrap(), content);

    // A sealed artefact is encrypted on the disk of each member, and `artefact get` decrypts it.
    fs::write(&file, "the combination is 7-9-1").unwrap();
    let sealed = ["artefact", "add", "--name", "safe", "--seal", "vault"];
    sandbox.raptor(sealed).arg(&file).success();
    let digest = digest_of(&sandbox, "safe");
    for kept in wait_for_copies(&sandbox, 3, &digest) {
        assert!(!String::from_utf8_lossy(&kept).contains("combination"));
    }
    sandbox.raptor(["artefact", "get", "safe"]).arg(&copy).success();
    assert_eq!(fs::read_to_string(&copy).unwrap(), "the combination is 7-9-1");
    let secrets = sandbox.raptor(["secret", "ls"]).success();
    secrets.stdout_contains("vault");

    sandbox.raptor(["artefact", "rm", "data"]).success();
    let gone = sandbox.raptor(["artefact", "get", "data"]).arg(&copy).run().status(1);
    gone.stderr_contains("there is no artefact \"data\"")
        .stderr_contains("existing artefacts: safe");
    let wrong = sandbox.raptor(["artefact", "add", "--target", "aarch64"]).arg("/bin/sh").run();
    wrong.status(1).stderr_contains("not for aarch64");
    let wrong = sandbox.raptor(["artefact", "add", "--target", "arm64"]).arg(&file).run();
    wrong.status(1).stderr_contains("it is neither a Linux binary nor a release archive");
}
