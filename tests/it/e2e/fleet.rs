//! Tests that the members maintain the number of machines that a rule demands, without an operator.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// The longest time that the members may take to repair the fleet.
pub(super) const REPAIR_LIMIT: Duration = Duration::from_secs(60);

/// Returns the names of the members that are alive, or an empty set if the command fails.
fn alive(sandbox: &Sandbox) -> BTreeSet<String> {
    let run = sandbox.raptor(["members", "-o", "json"]).run();
    let Ok(members) = serde_json::from_str::<Vec<Value>>(&run.stdout) else {
        return BTreeSet::new();
    };
    let living = members.iter().filter(|member| member["status"] == "alive");
    living.map(|member| text(&member["name"])).collect()
}

fn wait_for_members(sandbox: &Sandbox, count: usize) -> BTreeSet<String> {
    wait_until(REPAIR_LIMIT, &format!("{count} alive"), || {
        let alive = alive(sandbox);
        if alive.len() == count { Ok(alive) } else { Err(format!("{alive:?}")) }
    })
}

/// Waits until the member `name` has the rule that `raptor scale COUNT` wrote, and therefore all
/// earlier changes too. Commands connect to the member that was ready first, which may be another
/// member.
pub(super) fn wait_for_rule(sandbox: &Sandbox, name: &str, count: usize) {
    sandbox.wait_for_value(name, "rules.default.min", &json!(count));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn rule_replaces_the_first_member_after_it_dies() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    sandbox.raptor(["scale", "5"]).success();
    let five = wait_for_members(&sandbox, 5);
    sandbox.raptor(["plan"]).success().stdout_contains("rule default: 5 running, 5 wanted: ok");

    sandbox.kill_machine("local-1");
    let started = Instant::now();
    let again = wait_until(REPAIR_LIMIT, "five alive without the founder", || {
        let alive = alive(&sandbox);
        let is_repaired = alive.len() == 5 && !alive.contains("local-1");
        if is_repaired { Ok(alive) } else { Err(format!("{alive:?}")) }
    });
    eprintln!("replaced after {:?}", started.elapsed());
    assert_eq!(again.intersection(&five).count(), 4, "{five:?} became {again:?}");

    sandbox.raptor(["scale", "3"]).success();
    let three = wait_for_members(&sandbox, 3);
    assert!(three.contains("local-2"), "the youngest members must be removed first: {three:?}");
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.wait_for_silence();
}

#[test]
fn last_surviving_member_recreates_the_fleet() {
    let sandbox = Sandbox::new();
    sandbox.spawn(4);
    sandbox.raptor(["config", "set", "user.motto", "\"kept\""]).success();
    sandbox.raptor(["scale", "4"]).success();
    wait_for_rule(&sandbox, "local-3", 4);
    for name in ["local-1", "local-2", "local-4"] {
        sandbox.kill_machine(name);
    }
    let started = Instant::now();
    let alive = wait_until(REPAIR_LIMIT, "four alive again", || {
        let alive = alive(&sandbox);
        let gone = ["local-1", "local-2", "local-4"].iter().any(|name| alive.contains(*name));
        if alive.len() == 4 && !gone { Ok(alive) } else { Err(format!("{alive:?}")) }
    });
    eprintln!("rebuilt after {:?}", started.elapsed());
    assert!(alive.contains("local-3"));
    sandbox.raptor(["config", "get", "user.motto"]).success().stdout_is("\"kept\"\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unresponsive_driver_does_not_delay_other_compute_types() {
    let sandbox = Sandbox::new();
    let plugin = sandbox.path().join("raptor-driver-slow");
    let called = sandbox.path().join("asked");
    let script = format!("#!/bin/sh\n: > '{}'\nexec sleep 300\n", called.display());
    fs::write(&plugin, script).unwrap();
    fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();
    sandbox.spawn(1);
    let slow = json!({"driver": "plugin", "folder": sandbox.path(), "timeout_ms": 240_000});
    sandbox.raptor(["config", "set", "compute_types.slow", &slow.to_string()]).success();
    sandbox.raptor(["scale", "1"]).success();
    wait_until(REPAIR_LIMIT, "the driver is called", || {
        called.exists().then_some(()).ok_or("not yet")
    });
    sandbox.raptor(["plan"]).success().stdout_contains("rule default: 1 running, 1 wanted");
    sandbox.raptor(["scale", "2"]).success();
    wait_for_members(&sandbox, 2);
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    sandbox.wait_for_silence();
}
