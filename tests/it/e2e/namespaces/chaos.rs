//! Tests that a fleet of local machines on a simulated host recovers from one fault after another.
//! The test uses the driver's directories and `/proc` to see which machines exist, independently of
//! raptor.
//!
//! `RAPTOR_CHAOS_ROUNDS=50` runs more rounds. `RAPTOR_CHAOS_SEED=7` selects other times and
//! machines.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use crate::support::isolated_network::Arena;
use crate::support::status::wait_until_mended;
use crate::support::wait::{pass, stays, wait_until};

/// How long the members may take to repair the fleet.
const REPAIR_LIMIT: Duration = Duration::from_secs(90);

/// The number of members.
const COUNT: usize = 5;

/// The number of rounds in a normal run.
const ROUNDS: u64 = 4;

/// The fault of one round.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Some machines are killed permanently. At least one survives.
    Death,
    /// Some machines have no network for a while.
    Cut,
    /// The disk is full.
    Full,
    /// Some machines are paused for a while, including their supervisors.
    Hang,
    /// Agents are killed, and their supervisors restart them.
    Crash,
}

const FAULTS: [Fault; 5] = [Fault::Death, Fault::Cut, Fault::Full, Fault::Hang, Fault::Crash];

/// Reads a number from an environment variable.
fn number_from_env(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn fleet_of(count: usize, limits: &str) -> Arena {
    let arena = Arena::new();
    let count = count.to_string();
    arena.raptor(&["spawn", "--count", &count]).success();
    arena.raptor(&["config", "set", "fleet", limits]).success();
    arena.raptor(&["scale", &count]).success();
    arena
}

/// Waits until exactly `count` machines exist, all of them alive and each with one agent.
fn wait_for_exactly(arena: &Arena, count: usize, what: &str) -> BTreeSet<String> {
    wait_until(REPAIR_LIMIT, what, || {
        let machines = arena.directories();
        let alive = arena.alive();
        let agents = arena.agents();
        // Two halves of a split network may each create the missing machines, but no more.
        assert!(agents <= 2 * count, "{what}: {agents} agents of {machines:?}");
        let is_settled = machines.len() == count && machines == alive && agents == count;
        if is_settled {
            Ok(machines)
        } else {
            Err(format!("{machines:?}, alive {alive:?}, {agents} agents"))
        }
    })
}

/// Picks between one and `max_count` of the candidates.
fn pick_some(
    random: &mut SmallRng,
    candidates: &BTreeSet<String>,
    max_count: usize,
) -> BTreeSet<String> {
    let mut names: Vec<&String> = candidates.iter().collect();
    let count = random.random_range(1..=max_count);
    let mut drawn = BTreeSet::new();
    for _ in 0..count {
        drawn.insert(names.swap_remove(random.random_range(0..names.len())).clone());
    }
    drawn
}

fn inject_fault(arena: &Arena, random: &mut SmallRng, fault: Fault, machines: &BTreeSet<String>) {
    let duration = Duration::from_millis(random.random_range(2_000..8_000));
    match fault {
        Fault::Death => {
            for name in pick_some(random, machines, machines.len() - 1) {
                arena.signal(&name, Signal::KILL);
            }
        }
        Fault::Crash => {
            for name in pick_some(random, machines, machines.len()) {
                let both = arena.processes_of(&name);
                let agents = both.iter().filter(|process| process.command_line.ends_with("run"));
                agents.for_each(|agent| agent.signal(Signal::KILL));
            }
        }
        Fault::Cut => {
            arena.cut_off(&pick_some(random, machines, machines.len() / 2));
            pass(duration);
            arena.mend();
        }
        Fault::Full => {
            arena.fill_disk();
            pass(duration / 2);
            arena.free_disk();
        }
        Fault::Hang => {
            let stopped = pick_some(random, machines, machines.len() - 1);
            for name in &stopped {
                arena.signal(name, Signal::STOP);
            }
            pass(duration);
            for name in &stopped {
                arena.signal(name, Signal::CONT);
            }
        }
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn fleet_recovers_from_injected_faults() {
    let rounds = number_from_env("RAPTOR_CHAOS_ROUNDS", ROUNDS);
    let seed = number_from_env("RAPTOR_CHAOS_SEED", 1);
    let mut random = SmallRng::seed_from_u64(seed);
    let arena =
        fleet_of(COUNT, r#"{"destroy_stopped_after_ms": 1000, "stabilization_window_ms": 2000}"#);
    let mut machines = wait_for_exactly(&arena, COUNT, "the fleet");
    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        let fault = match usize::try_from(round).ok().and_then(|round| FAULTS.get(round)) {
            Some(fault) => *fault,
            None => FAULTS[random.random_range(0..FAULTS.len())],
        };
        let what = format!("RAPTOR_CHAOS_SEED={seed}, round {round}: {fault:?}");
        // Values that all members have are never lost.
        let motto = format!("\"round {round}\"");
        arena.raptor(&["config", "set", "user.motto", &motto]).success();
        wait_for_motto(&arena, &machines, &motto);
        inject_fault(&arena, &mut random, fault, &machines);
        let started = Instant::now();
        let status = || arena.raptor(&["status", "-o", "json"]);
        wait_until_mended(REPAIR_LIMIT, &what, status, || match arena.agents() {
            agents if agents >= COUNT => Ok(()),
            agents => Err(format!("only {agents} agents run")),
        });
        machines = wait_for_exactly(&arena, COUNT, &what);
        slowest = slowest.max(started.elapsed());
        eprintln!("{what}: {COUNT} again after {:?}", started.elapsed());
        wait_for_motto(&arena, &machines, &motto);
    }
    eprintln!("{rounds} rounds, the slowest {slowest:?}");
    arena.raptor(&["destroy", "--all", "--yes"]).success();
    assert_eq!(arena.directories(), BTreeSet::new());
}

fn wait_for_motto(arena: &Arena, machines: &BTreeSet<String>, motto: &str) {
    for name in machines {
        wait_until(REPAIR_LIMIT, &format!("{motto} at {name}"), || {
            let asked = arena.raptor_at(name, &["config", "get", "user.motto"]);
            let run = asked.ok_or("no such machine")?.run();
            if run.stdout.trim_end() == motto { Ok(()) } else { Err(format!("{run:?}")) }
        });
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn isolated_member_does_not_replace_others_that_respond_to_a_probe() {
    let arena = fleet_of(
        3,
        r#"{"replace_after_ms": 10000, "mass_failure_hold_ms": 10000, "destroy_stopped_after_ms": 1000}"#,
    );
    let three = wait_for_exactly(&arena, 3, "the fleet");
    // No two members can reach each other. Each is alone, and all are running.
    arena.cut_off(&three);
    for name in &three {
        let others: BTreeSet<String> =
            three.iter().filter(|other| *other != name).cloned().collect();
        wait_until(REPAIR_LIMIT, &format!("the others failed as {name} sees it"), || {
            let failed = arena.members_at(name, "failed").unwrap_or_default();
            if failed == others { Ok(()) } else { Err(format!("{failed:?}")) }
        });
    }
    let first = three.first().unwrap();
    wait_until(REPAIR_LIMIT, &format!("{first} has found that the others answer"), || {
        let run = arena.raptor_at(first, &["plan"]).ok_or("gone")?.run();
        let responsive = run.stdout.matches("responds to a direct check").count();
        if responsive == 2 { Ok(()) } else { Err(format!("{run:?}")) }
    });
    stays(Duration::from_secs(15), "nobody is replaced", || {
        let machines = arena.directories();
        if machines == three { Ok(()) } else { Err(format!("{machines:?}")) }
    });
    arena.mend();
    assert_eq!(wait_for_exactly(&arena, 3, "the same three"), three);
}
