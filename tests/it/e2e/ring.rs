//! Tests the token of `raptor net ring`, and the network simulator.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::run::Running;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::{pass, wait_until};

const MEMBERS: usize = 11;

const WATCH: [&str; 6] = ["net", "ring", "--every", "500ms", "-o", "json"];

fn hops(lap: &Value) -> &[Value] {
    lap["hops"].as_array().unwrap()
}

fn visited(lap: &Value) -> Vec<String> {
    hops(lap).iter().map(|hop| text(&hop["member"])).collect()
}

/// Reads laps from `watcher` until `is_wanted` accepts one, and returns that lap. `read` is the
/// number of laps that were already read, and is updated.
fn wait_for_lap(
    watcher: &mut Running,
    read: &mut usize,
    what: &str,
    is_wanted: impl Fn(&Value) -> bool,
) -> Value {
    let began = Instant::now();
    loop {
        *read += 1;
        let lap: Value = serde_json::from_str(&watcher.lines(*read)[*read - 1]).unwrap();
        if is_wanted(&lap) {
            return lap;
        }
        assert!(began.elapsed() < 2 * CONVERGENCE_LIMIT, "{what}: {lap}");
    }
}

fn passes_over(lap: &Value, name: &str) -> bool {
    lap["passed_over"].as_array().unwrap().contains(&json!(name))
}

/// Returns the numbers of the laps for which the hook has run on the member `name`.
fn hook_laps(sandbox: &Sandbox, name: &str) -> Vec<u64> {
    let lines = fs::read_to_string(sandbox.machine(name).join("ticks")).unwrap_or_default();
    let ticks = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    ticks.map(|tick| tick["lap"].as_u64().unwrap()).collect()
}

/// Waits for a lap that visits all members, and until their hooks have run for it.
fn complete_lap(sandbox: &Sandbox, name: &str) -> Value {
    let lap = wait_until(CONVERGENCE_LIMIT, "a complete lap", || {
        let lap = sandbox.raptor_at(name, WATCH).args(["--laps", "1"]).success().stdout_json();
        if hops(&lap).len() == MEMBERS { Ok(lap) } else { Err(lap) }
    });
    for member in visited(&lap) {
        wait_until(CONVERGENCE_LIMIT, "the hook", || {
            let has_run = hook_laps(sandbox, &member).contains(&lap["lap"].as_u64().unwrap());
            if has_run { Ok(()) } else { Err(&member) }
        });
    }
    lap
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn token_circles_without_a_watcher_while_a_tick_hook_exists() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let lap =
        |name: &str| sandbox.raptor_at(name, WATCH).args(["--laps", "1"]).success().stdout_json();
    let [_, survivor, monitor] = &visited(&lap("local-1"))[..] else {
        panic!("the ring is incomplete")
    };
    let wait_for_ticks = || {
        let wanted = hook_laps(&sandbox, survivor).len() + 3;
        wait_until(CONVERGENCE_LIMIT * 2, "three more ticks", || {
            let count = hook_laps(&sandbox, survivor).len();
            if count >= wanted { Ok(()) } else { Err(count) }
        });
    };

    let hook = json!({"event": "tick", "command": "cat >>\"$RAPTOR_HOME/ticks\""});
    sandbox.raptor(["config", "set", "hooks.count", &hook.to_string()]).success();
    wait_for_ticks();
    sandbox.kill_machine(monitor);
    wait_for_ticks();

    sandbox.raptor(["config", "unset", "hooks.count"]).success();
    wait_until(CONVERGENCE_LIMIT, "a token that has stopped", || {
        let before = lap(survivor)["lap"].as_u64().unwrap();
        pass(Duration::from_secs(3));
        let laps = lap(survivor)["lap"].as_u64().unwrap() - before;
        if laps == 1 { Ok(()) } else { Err(laps) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn one_token_goes_round_eleven_members_while_they_hang_die_and_are_replaced() {
    let sandbox = Sandbox::new();
    let members = sandbox.spawn(MEMBERS);
    let hook = json!({"event": "tick", "command": "cat >>\"$RAPTOR_HOME/ticks\""});
    sandbox.raptor(["config", "set", "hooks.count", &hook.to_string()]).success();
    for member in &members {
        sandbox.wait_for_value(&text(&member["name"]), "hooks.count", &hook);
    }
    sandbox.raptor(["net", "ring", "--dry-run"]).success();
    let order = visited(&complete_lap(&sandbox, "local-1"));
    let monitor = &order[MEMBERS - 1];
    let successor = &order[0];
    let bystander = &order[5];

    // The monitor dies. It is also the member to which one of the watchers is connected.
    let mut moved = sandbox.raptor_at(monitor, WATCH).start();
    let mut watcher = sandbox.raptor_at(bystander, WATCH).start();
    let mut read = 0;
    moved.lines(2);
    sandbox.kill_machine(monitor);
    wait_for_lap(&mut moved, &mut 0, "the dead one named", |lap| passes_over(lap, monitor));
    let is_closed = |lap: &Value| visited(lap).last() == Some(successor);
    wait_for_lap(&mut watcher, &mut read, "the next monitor", is_closed);

    let hanging = sandbox.agent(successor, "run").unwrap();
    hanging.stop();
    wait_for_lap(&mut watcher, &mut read, "the hanging one named", |lap| {
        passes_over(lap, successor)
    });
    hanging.signal(Signal::CONT);
    wait_for_lap(&mut watcher, &mut read, "its return", is_closed);

    sandbox.raptor_at(bystander, ["scale", &MEMBERS.to_string()]).success();
    let is_whole = |lap: &Value| hops(lap).len() == MEMBERS && !visited(lap).contains(monitor);
    wait_for_lap(&mut watcher, &mut read, "a new member in the ring", is_whole);
    wait_for_lap(&mut moved, &mut 0, "the same for the other watcher", is_whole);

    let [moved, laps] = [moved, watcher].map(|watcher| {
        watcher.signal(Signal::INT);
        watcher.finish(CONVERGENCE_LIMIT).status(130).stdout_json_lines()
    });
    // Both watchers must have seen the same token. Two different tokens would never take the same
    // time for each hop.
    assert!(laps.iter().any(|lap| moved.contains(lap)), "{laps:?} and {moved:?}");
    let last = complete_lap(&sandbox, bystander);
    // Nine members have taken part in every lap, unless the host was so slow that the token skipped
    // some of them.
    let in_step = hops(&last).iter().filter(|hop| hop["ticks"] == last["lap"]);
    assert!(in_step.count() > MEMBERS / 2, "{last}");
    for name in visited(&last) {
        let ticked = hook_laps(&sandbox, &name);
        assert!(ticked.is_sorted_by(|earlier, later| earlier < later), "{name}: {ticked:?}");
        for lap in laps.iter().filter(|lap| visited(lap).contains(&name)) {
            assert!(ticked.contains(&lap["lap"].as_u64().unwrap()), "{name}: {ticked:?}, {lap}");
        }
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn simulator_needs_no_cluster_and_writes_nothing() {
    let sandbox = Sandbox::new();
    let simulate = |words: &str| sandbox.raptor(["net", "simulate"]).args(words.split(' ')).run();
    simulate("--hosts 20 --k 1").success().stdout_contains("5.26");
    let ring = simulate("--hosts 20 --rule ring --remove h3 -o json").success().stdout_json();
    assert_eq!(
        (&ring["statistics"]["edges"], &ring["last_removal"]["name"]),
        (&json!(19), &json!("h3"))
    );
    simulate("--hosts 20 --rule raptor --p 0.5").status(2);
    assert_eq!(sandbox.files().len(), 0);
}
