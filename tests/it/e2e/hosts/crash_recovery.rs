//! Tests that the cluster recovers when `raptor spawn` is killed with SIGKILL at any step.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use crate::e2e::hosts::{WORK_LIMIT, configure, text};
use crate::e2e::removal::{prune_as_old, times_of};
use crate::support::docker::docker;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// The message at the beginning of each step, in order.
const STEPS: [&str; 6] = [
    "creating machine (docker)",
    "logging in",
    "copying raptor",
    "agent init",
    "joining the cluster",
    "waiting for the members to see it",
];

/// The state of the machine `made`: the driver's machines, and the members as `made STATUS`.
pub(super) type Seen = (BTreeSet<String>, BTreeSet<String>);

/// Returns the member `made` in the form `made STATUS`, or an empty set if there is no such member.
pub(super) fn made(sandbox: &Sandbox) -> BTreeSet<String> {
    let members = sandbox.members();
    let members = members.iter().filter(|member| member["name"] == "made");
    members.map(|member| format!("{} {}", text(&member["name"]), text(&member["status"]))).collect()
}

/// Returns the cluster's containers, and the member `made` if it exists.
fn observe(sandbox: &Sandbox) -> Seen {
    let status = sandbox.raptor(["status", "-o", "json"]).run().stdout_json();
    let filter = format!("label=raptor.cluster={}", text(&status["cluster_id"]));
    let format = "{{.Label \"raptor.name\"}}";
    let listed = docker(&["ps", "--all", "--filter", &filter, "--format", format]);
    let containers = listed.lines().map(|name| format!("{name} alive"));
    (containers.collect(), made(sandbox))
}

/// Starts to create one machine, and kills the creating process when it prints this step.
pub(super) fn kill_spawn_at(sandbox: &Sandbox, compute_type: &str, step: &str) {
    let arguments = ["spawn", "--compute-type", compute_type, "--name", "made"];
    kill_at(sandbox, &arguments, step, CONVERGENCE_LIMIT);
}

/// Starts a command, and kills it when it prints this step.
pub(super) fn kill_at(sandbox: &Sandbox, arguments: &[&str], step: &str, limit: Duration) {
    let progress = sandbox.path().join("progress");
    fs::write(&progress, "").unwrap();
    let script = "log=$1; shift; exec \"$0\" \"$@\" 2>\"$log\"";
    let running = sandbox
        .program("/bin/sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_raptor")])
        .arg(&progress)
        .args(arguments)
        .limit(WORK_LIMIT)
        .start();
    wait_until(limit, step, || {
        let text = fs::read_to_string(&progress).unwrap();
        if text.contains(step) { Ok(()) } else { Err(text) }
    });
    running.signal(Signal::KILL);
    let run = running.finish(CONVERGENCE_LIMIT);
    // The last step is so short that the command may finish before the signal arrives.
    let is_done = STEPS.last() == Some(&step) && run.code() == 0;
    if !is_done {
        run.status(-9);
    }
}

/// Waits until no ssh is running and the machine is either complete or gone.
pub(super) fn wait_until_settled(sandbox: &Sandbox, step: &str, see: impl Fn() -> Seen) {
    wait_until(Duration::from_secs(10), "no ssh left running", || {
        let left = sandbox.processes_with(&["ssh", "-M"]);
        if left.is_empty() { Ok(()) } else { Err(format!("{step}: {left:?}")) }
    });
    // The driver and the agent may still complete the last request. Anything that is too recent to
    // prune now is old enough in the next round.
    wait_until(CONVERGENCE_LIMIT, "members and machines that agree", || {
        let seen = see();
        let times = times_of(sandbox, "made").unwrap_or_default();
        // The document keeps the keys of evicted members, but not cancelled machine requests.
        let is_requested = times.iter().any(|path| path.starts_with("machines."));
        if seen.0 == seen.1 && is_requested != seen.0.is_empty() {
            return Ok(());
        }
        prune_as_old(sandbox, &times).limit(WORK_LIMIT).success();
        Err(format!("{step}: {seen:?}"))
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn spawn_killed_at_any_step_leaves_a_member_or_nothing() {
    let sandbox = Sandbox::new();
    configure(&sandbox, &json!({}));
    sandbox.destroys_on_drop();
    sandbox.spawn(1);
    for step in STEPS {
        kill_spawn_at(&sandbox, "docker", step);
        wait_until_settled(&sandbox, step, || observe(&sandbox));
        if !observe(&sandbox).0.is_empty() {
            sandbox.raptor(["destroy", "made", "--yes"]).limit(WORK_LIMIT).success();
        }
        let (containers, _) = observe(&sandbox);
        assert!(containers.is_empty(), "{step}: {containers:?}");
    }
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    sandbox.wait_for_silence();
}
