//! Tests `evict`, `destroy`, `prune` and `clean`.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;

use crate::e2e::text;
use crate::e2e::tickets::{join, newcomer, ticket};
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

fn names(sandbox: &Sandbox) -> BTreeSet<String> {
    sandbox.members().iter().map(|member| text(&member["name"])).collect()
}

/// Returns the files of all local machines, without the driver's own lock file.
fn machine_files(sandbox: &Sandbox) -> Vec<PathBuf> {
    let is_machine_file = |file: &PathBuf| file.starts_with("machines") && !file.ends_with(".lock");
    sandbox.files().into_iter().filter(is_machine_file).collect()
}

#[test]
fn destroy_all_removes_every_machine_and_file() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    assert_eq!(sandbox.processes_with(&["agent"]).len(), 6, "{:?}", sandbox.processes());
    let unconfirmed = sandbox.raptor(["destroy", "--all"]).run().status(1);
    unconfirmed
        .stderr_contains("destroy local-1 on local (destroy requested)\n")
        .stderr_contains("error: there is no terminal on which to ask \"run these 6 steps?\"\n")
        .stderr_contains("  hint: to confirm, add --yes or set RAPTOR_YES=1\n");
    assert_eq!(names(&sandbox).len(), 3);

    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.wait_for_silence();
    assert_eq!(machine_files(&sandbox), Vec::<PathBuf>::new());
    let again = sandbox.raptor(["destroy", "--all", "--yes"]).success();
    again.stderr_contains("there is no cluster, so there is nothing to destroy\n");
    // The home directory can be used for a new cluster.
    sandbox.spawn(1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cloud_without_a_token_leaves_no_record_and_force_forgets_one() {
    let sandbox = Sandbox::new();
    let refused = || {
        let run = sandbox.raptor(["spawn", "--compute-type", "hetzner"]).run().status(1);
        run.stderr_contains("error: cannot create hetzner machines: ")
            .stderr_contains("no API token");
    };
    refused();
    assert!(!sandbox.files().iter().any(|file| file.starts_with("recovery")));
    sandbox.spawn(1);
    refused();
    assert!(times_of(&sandbox, "hetzner-1").is_err());
    let rule = ["rule", "add", "rented", "--min", "0", "--compute-type", "hetzner", "--dry-run"];
    sandbox.raptor(rule).success().stderr_contains("the rule gets no hetzner machines");

    let record = |name: &str| {
        let value = serde_json::json!({
            "name": name, "compute_type": "hetzner", "server_type": "headless",
            "created_at": "2020-01-01T00:00:00Z",
        });
        let path = format!("machines.{}", name.repeat(16));
        serde_json::json!({"change": "set", "path": path, "value": value})
    };
    let change = serde_json::json!({"note": "lost", "changes": [record("a"), record("b")]});
    request_document(&sandbox, "local-1", "POST", &change.to_string()).unwrap();
    let kept = sandbox.raptor(["destroy", "a", "--yes"]).run().status(1);
    kept.stderr_contains("error: a: destroy it: no API token")
        .stderr_contains("destroy --force a`");
    let forgotten = sandbox.raptor(["destroy", "--force", "a", "--yes"]).success();
    forgotten.stderr_contains("It may still exist and cost money");
    assert!(times_of(&sandbox, "a").is_err());
    sandbox
        .raptor(["destroy", "--all", "--force", "--yes"])
        .success()
        .stderr_contains("b: forgotten");
    sandbox.wait_for_silence();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn any_member_can_be_destroyed_including_the_connected_one() {
    let sandbox = Sandbox::new();
    // Some members know only the member that is destroyed. That member must first tell them about
    // the others.
    sandbox.raptor(["spawn", "--count", "4"]).success();
    let status = || sandbox.raptor(["status", "-o", "json"]).run().stdout_json();
    for left in [3, 2] {
        let connected = text(&status()["name"]);
        sandbox.raptor(["destroy", &connected, "--yes"]).success();
        sandbox.wait_for_alive(left);
        assert!(!names(&sandbox).contains(&connected));
    }
    // A prefix of the ID works too.
    let id = text(&sandbox.members()[1]["id"]);
    sandbox.raptor(["destroy", &id[..12], "--yes"]).success();
    let last = text(&sandbox.wait_for_alive(1)[0]["name"]);
    sandbox.raptor(["destroy", &last, "--yes"]).success();
    sandbox.wait_for_silence();
    assert_eq!(machine_files(&sandbox), Vec::<PathBuf>::new());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn evicted_member_stops_its_agent_and_keeps_its_machine() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    sandbox.raptor(["evict", "local-3"]).run().status(1).stderr_contains(
        "error: there is no terminal on which to ask \"evict local-3 from default?\"\n",
    );
    sandbox.raptor(["evict", "local-3", "--yes"]).success();
    sandbox.wait_for_alive(2);
    // The machine stays visible until it is destroyed.
    sandbox.raptor(["status"]).run().stdout_contains(
        "warning: local-3 was evicted, but its machine still exists (local)\n   hint: run `raptor destroy local-3`",
    );
    let home = sandbox.machine("local-3");
    wait_until(Duration::from_secs(10), "its agent to exit", || {
        let left = sandbox.processes_with(&[&home.display().to_string()]);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    let again = sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "run"]).run();
    again.status(78).stderr_contains("error: this machine was evicted from cluster default\n");
    // The machine can still be destroyed.
    sandbox.raptor(["destroy", "local-3", "--yes"]).success();
    assert!(!home.exists());
    assert_eq!(names(&sandbox).len(), 2);
}

#[test]
fn members_destroy_a_machine_and_leave_no_order_behind() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let home = sandbox.machine("local-2");

    sandbox.raptor(["destroy", "local-2", "--yes"]).success();

    assert!(!home.exists());
    assert_eq!(names(&sandbox), ["local-1".to_owned()].into());
    // Only the fleet controller writes this note.
    let history = sandbox.raptor(["config", "log", "--all"]).success();
    history
        .stdout_contains("machine local-2 is destroyed: destroyed by a user")
        .stdout_contains("end the order to remove machines");
}

/// Starts to destroy `local-2` through `local-1`, and returns when the members may evict it.
fn start_destroying(sandbox: &Sandbox) -> Running {
    let mut destroy = sandbox.raptor(["destroy", "local-2", "--yes"]).start();
    destroy.wait_for_stderr("removing its key");
    destroy
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ctrl_c_during_an_eviction_finishes_that_machine_and_says_so() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let home = sandbox.machine("local-2");

    let destroy = start_destroying(&sandbox);
    destroy.signal(Signal::INT);

    destroy.finish(CONVERGENCE_LIMIT).stderr_contains("local-2: done: destroyed");
    assert!(!home.exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn removal_outlasts_a_crash_of_the_agent_that_carries_it_out() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let home = sandbox.machine("local-2");
    let agent = sandbox.agent("local-1", "run").unwrap();

    let destroy = start_destroying(&sandbox);
    agent.kill();

    destroy.finish(Duration::from_secs(100)).success();
    assert!(!home.exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn order_of_a_killed_command_drains_its_member_only_until_it_expires() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let members = sandbox.members();
    let drained = || sandbox.members().iter().filter(|member| member["drained"] == true).count();
    let order = serde_json::json!({
        "by": members[0]["id"], "renewed_at": raptor_sys::clock::wall_clock(),
        "removals": {"0": {"name": "local-2", "evict": members[1]["id"]}},
    });
    let change =
        serde_json::json!({"change": "set", "path": "removals.aaaaaaaaaaaaaaaa", "value": order});
    let write = serde_json::json!({"note": "order", "changes": [change]});
    request_document(&sandbox, "local-1", "POST", &write.to_string()).unwrap();

    for (count, limit) in [(1, 10), (0, 150)] {
        wait_until(Duration::from_secs(limit), "the drain to follow the order", || {
            if drained() == count { Ok(()) } else { Err(format!("{} are drained", drained())) }
        });
    }
    sandbox.wait_for_alive(2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn local_member_that_cannot_destroy_itself_reports_a_failure() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);

    let destroy = sandbox.raptor(["destroy", "local-2", "--yes", "--home"]);
    destroy.arg(sandbox.machine("local-2")).run().stderr_contains("belongs to another raptor home");

    sandbox.raptor(["destroy", "local-2", "--yes"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn prune_destroys_failed_members() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    sandbox.kill_machine("local-2");
    // A member that has just died is not reported as failed yet.
    let early = sandbox.raptor(["prune", "--yes"]).success();
    assert_eq!(early.stderr, "nothing to do\n");
    sandbox.wait_for_status("local-1", "local-2", "failed");
    sandbox
        .raptor_at("local-1", ["status"])
        .run()
        .status(1)
        .stdout_contains("problem: local-2 has been unreachable since");
    sandbox
        .raptor_at("local-1", ["ssh", "local-2"])
        .run()
        .status(1)
        .stderr_contains("local-2 is down");
    // A command in the home directory of local-1 cannot start local-2.
    let start = sandbox.raptor(["agent", "start", "--home"]).arg(sandbox.machine("local-1"));
    start.run().status(3).stderr_contains("still unreachable: local-2");
    // local-2 must not appear to be booting after the members that saw it fail have restarted.
    for name in ["local-1", "local-3"] {
        sandbox.agent(name, "run").unwrap().kill();
    }
    // Each member measures the timeout from its own start, and `prune` may connect to either
    // member.
    for name in ["local-1", "local-3"] {
        sandbox.wait_for_status(name, "local-2", "failed");
    }
    sandbox
        .raptor(["prune", "--dry-run"])
        .success()
        .stdout_is("evict local-2 (failed)\ndestroy local-2 on local (failed)\n");
    let home = sandbox.machine("local-2");
    sandbox.raptor(["prune", "--yes"]).success();
    sandbox.wait_for_alive(2);
    assert!(!home.exists());
    assert_eq!(sandbox.raptor(["prune", "--yes"]).success().stderr, "nothing to do\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn clean_removes_only_the_files_of_raptor() {
    let sandbox = Sandbox::new();
    let nothing = sandbox.raptor(["clean", "--yes"]).success();
    assert!(nothing.stderr.starts_with("raptor has no files in "), "{nothing:?}");
    sandbox.raptor(["config", "set", "mesh.rings", "4"]).success();
    sandbox.spawn(2);
    fs::write(sandbox.home().join("diary.txt"), "mine").unwrap();
    let run = sandbox.raptor(["clean", "--yes"]).success();
    run.stderr_contains("the clusters' backups cannot be restored without these keys");
    sandbox.wait_for_silence();
    let left = sandbox.files();
    assert_eq!(left.iter().filter(|file| file.starts_with("recovery")).count(), 1, "{left:?}");
    assert_eq!(left.len(), 2, "{left:?}");
    sandbox.raptor(["clean", "--delete-recovery-keys", "--yes"]).success();
    assert_eq!(sandbox.files(), BTreeSet::from([PathBuf::from("diary.txt")]));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_machine_that_is_cleaned_leaves_its_cluster() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = newcomer(&sandbox, "a");
    join(&sandbox, &home, &text(&ticket(&sandbox, &[])["ticket"])).success();
    let members = sandbox.wait_for_alive(2);
    let name = members.iter().find(|member| member["compute_type"] == "adopted").unwrap();
    sandbox.raptor(["--home", home.to_str().unwrap(), "clean", "--yes"]).success();
    sandbox.wait_for_status("local-1", &text(&name["name"]), "left");
}

/// Changes the times at `paths` in the document to the distant past, in the format that members
/// write.
pub(super) fn make_old(sandbox: &Sandbox, name: &str, paths: &[String]) {
    let old = |path: &String| serde_json::json!({"change": "set", "path": path, "value": "2020-01-01T00:00:00Z"});
    let changes: Vec<_> = paths.iter().map(old).collect();
    let change = serde_json::json!({"note": "long ago", "changes": changes}).to_string();
    request_document(sandbox, name, "POST", &change).unwrap();
}

/// Makes the records at `times` old, and prepares the `prune` command that removes them.
///
/// A member that appears to have been admitted before the agent started may have run unobserved, so
/// pruning it needs `--force`.
pub(super) fn prune_as_old(sandbox: &Sandbox, times: &[String]) -> Invocation {
    if !times.is_empty() {
        // A member that seems to have joined before the founder would count as failed.
        let founder = times_of(sandbox, "local-1").unwrap();
        make_old(sandbox, "local-1", &[times, &founder].concat());
    }

    let prune = sandbox.raptor(["prune", "--yes"]);
    let is_admitted = times.iter().any(|path| path.starts_with("members."));
    if is_admitted { prune.arg("--force") } else { prune }
}

/// Sends a raw HTTP request for `/v1/document` to the agent of the machine `name`. `GET` reads the
/// document, and `POST` writes to it. Returns the body of the response, or an error unless the
/// status is 200.
pub(super) fn request_document(
    sandbox: &Sandbox,
    name: &str,
    method: &str,
    body: &str,
) -> Result<String, String> {
    use std::io::{Read as _, Write as _};
    let socket = sandbox.machine(name).join("agent/agent.sock");
    let mut stream =
        std::os::unix::net::UnixStream::connect(socket).map_err(|error| error.to_string())?;
    let length = body.len();
    write!(
        stream,
        "{method} /v1/document HTTP/1.1\r\nHost: agent\r\nConnection: close\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
    .map_err(|error| error.to_string())?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map_err(|error| error.to_string())?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        _ => Err(response),
    }
}

/// Returns the paths in the document of `local-1` that hold the times at which the machine `name`
/// was requested and admitted. If the creation was interrupted early, there is only a machine
/// request. If it was interrupted late, there is also a member that was never alive.
pub(super) fn times_of(sandbox: &Sandbox, name: &str) -> Result<Vec<String>, String> {
    // Read the document from the agent, because the file on disk is written a moment later.
    let text = request_document(sandbox, "local-1", "GET", "")?;
    let document: serde_json::Value =
        serde_json::from_str(&text).map_err(|error| error.to_string())?;
    let times: Vec<String> = [("machines", "created_at"), ("members", "added_at")]
        .into_iter()
        .flat_map(|(section, time)| {
            let records = document[section].as_object().into_iter().flatten();
            let ours = records.filter(|(_, record)| record["name"] == name);
            ours.map(move |(key, _)| format!("{section}.{key}.{time}"))
        })
        .collect();
    if times.is_empty() { Err(text) } else { Ok(times) }
}

/// Kills a `spawn` after it has created `local-2`, and before it starts the agent. The command
/// takes only a moment, so the test holds it up: first with the driver's lock, and then by stopping
/// `local-1`, which must admit the new member.
fn kill_spawn_before_it_joins(sandbox: &Sandbox) {
    let lock = fs::File::open(sandbox.home().join("machines/.lock")).unwrap();
    lock.lock().unwrap();
    let with_progress = ["-c", "exec \"$0\" spawn 2>&1", env!("CARGO_BIN_EXE_raptor")];
    let mut spawn = sandbox.program("sh").args(with_progress).start();
    let mut wait_for_step = |step: &str| {
        wait_until(CONVERGENCE_LIMIT, step, || spawn.printed(step).then_some(()).ok_or("not yet"));
    };
    wait_for_step("local-2: creating machine");
    let agent = sandbox.agent("local-1", "run").unwrap();
    agent.stop();
    lock.unlock().unwrap();
    wait_for_step("local-2: joining the cluster");
    spawn.signal(Signal::KILL);
    spawn.finish(CONVERGENCE_LIMIT).status(-9);
    agent.signal(Signal::CONT);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn prune_destroys_the_machine_of_a_killed_spawn() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    kill_spawn_before_it_joins(&sandbox);
    // A machine that is still being created is left alone.
    sandbox.raptor(["prune", "--yes"]).success();
    assert!(sandbox.directories().contains("local-2"));
    // The agent may still complete the killed command's last request. A record that is too young to
    // be pruned now is made old in the next round.
    wait_until(CONVERGENCE_LIMIT, "nothing left of it", || {
        let times = times_of(&sandbox, "local-2").unwrap_or_default();
        let run = prune_as_old(&sandbox, &times).success();
        let directories = sandbox.directories();
        let members = names(&sandbox);
        let is_gone = !directories.contains("local-2") && !members.contains("local-2");
        if is_gone { Ok(()) } else { Err(format!("{directories:?}, {members:?} after {run:?}")) }
    });
    sandbox.wait_for_alive(1);
    sandbox.raptor(["members", "--rejoin"]).success().stdout_contains("local-1 ");
}
