//! Tests that a fleet of containers recovers from one fault after another. The test uses
//! `docker ps` to see which machines exist, independently of raptor.
//!
//! `RAPTOR_CHAOS_ROUNDS=50` runs more rounds. `RAPTOR_CHAOS_SEED=7` selects other times and
//! machines.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::e2e::hosts::disaster_recovery::{container, containers, fleet_of, kill};
use crate::e2e::hosts::text;
use crate::support::docker::{docker, try_docker};
use crate::support::sandbox::Sandbox;
use crate::support::status::wait_until_mended;
use crate::support::wait::{pass, wait_until};

/// How long the members may take to repair the fleet.
const REPAIR_LIMIT: Duration = Duration::from_secs(150);

/// The number of members in a normal run and in a long run.
const COUNT: usize = 3;
const COUNT_LONG: usize = 5;

/// The number of rounds in a normal run.
const ROUNDS: u64 = 2;

/// The fault of one round.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// SSH logins to some machines fail, and another machine is killed.
    SshLoss,
    /// The disk of some machines is full.
    Full,
    /// Some machines are killed permanently. At least one survives.
    Death,
    /// Docker stops some containers.
    Stop,
    /// Some machines have no network for a while.
    Cut,
    /// Agents are killed, and their supervisors restart them.
    Crash,
}

const FAULTS: [Fault; 6] =
    [Fault::SshLoss, Fault::Full, Fault::Death, Fault::Stop, Fault::Cut, Fault::Crash];

/// Reads a number from an environment variable.
fn number_from_env(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Picks between one and `max_count` of the candidates, in random order.
fn pick_some(
    random: &mut SmallRng,
    candidates: &BTreeSet<String>,
    max_count: usize,
) -> Vec<String> {
    let mut names: Vec<String> = candidates.iter().cloned().collect();
    let count = random.random_range(1..=max_count);
    (0..count).map(|_| names.swap_remove(random.random_range(0..names.len()))).collect()
}

/// Runs a shell script in containers, and ignores those that are gone.
fn run_in_each(cluster: &str, names: &[String], script: &str) {
    for name in names {
        let _gone = try_docker(&["exec", &container(cluster, name), "sh", "-c", script]);
    }
}

const KILL_AGENT: &str = "for one in /proc/[0-9]*; do \
    if tr '\\0' ' ' <$one/cmdline 2>/dev/null | grep -q 'agent ru[n]'; then kill -9 ${one#/proc/}; fi; done";

fn inject_fault(cluster: &str, random: &mut SmallRng, fault: Fault, machines: &BTreeSet<String>) {
    let duration = Duration::from_millis(random.random_range(2_000..8_000));
    match fault {
        Fault::SshLoss => {
            let locked_out = pick_some(random, machines, machines.len() - 2);
            run_in_each(cluster, &locked_out, "mv /root/.ssh /root/.ssh-away");
            let rest = machines.iter().filter(|name| !locked_out.contains(name)).cloned().collect();
            let dead = pick_some(random, &rest, 1);
            kill(cluster, &dead.iter().collect::<Vec<_>>());
            pass(duration);
            run_in_each(cluster, &locked_out, "rm -rf /root/.ssh; mv /root/.ssh-away /root/.ssh");
        }
        Fault::Full => {
            let full = pick_some(random, machines, machines.len() - 1);
            run_in_each(cluster, &full, "cat /dev/zero >/var/lib/raptor/filler 2>/dev/null");
            pass(duration);
            run_in_each(cluster, &full, "rm -f /var/lib/raptor/filler");
        }
        Fault::Death => {
            let dead = pick_some(random, machines, machines.len() - 1);
            kill(cluster, &dead.iter().collect::<Vec<_>>());
        }
        Fault::Stop => {
            let stopped = pick_some(random, machines, machines.len() - 1);
            let mut arguments = vec!["stop".to_owned(), "--time".to_owned(), "1".to_owned()];
            arguments.extend(stopped.iter().map(|name| container(cluster, name)));
            docker(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        }
        Fault::Cut => {
            let cut = pick_some(random, machines, machines.len() / 2);
            let ids: Vec<String> = cut.iter().map(|name| container(cluster, name)).collect();
            for id in &ids {
                docker(&["network", "disconnect", "bridge", id]);
            }
            pass(duration);
            for id in &ids {
                let _gone = try_docker(&["network", "connect", "bridge", id]);
            }
        }
        Fault::Crash => {
            run_in_each(cluster, &pick_some(random, machines, machines.len()), KILL_AGENT);
        }
    }
}

/// Waits until exactly `count` containers exist, and all are running and alive as members.
fn wait_for_exactly(
    sandbox: &Sandbox,
    cluster: &str,
    count: usize,
    what: &str,
) -> BTreeSet<String> {
    wait_until(REPAIR_LIMIT, what, || {
        let (running, others) = containers(cluster);
        // Two halves of a split network may each create the missing machines, but no more.
        assert!(running.len() <= 2 * count, "{what}: {running:?}");
        let run = sandbox.raptor(["members", "-o", "json"]).run();
        let members = serde_json::from_str::<Vec<serde_json::Value>>(&run.stdout);
        let members = members.unwrap_or_default();
        let alive = members.iter().filter(|member| member["status"] == "alive");
        let alive: BTreeSet<String> = alive.map(|member| text(&member["name"])).collect();
        let is_settled = running.len() == count
            && others.is_empty()
            && alive == running
            && members.len() == count;
        if is_settled {
            Ok(running)
        } else {
            Err(format!("{running:?} run, {others:?} do not, {alive:?} live"))
        }
    })
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn containers_recover_from_injected_faults() {
    let rounds = number_from_env("RAPTOR_CHAOS_ROUNDS", ROUNDS);
    let seed = number_from_env("RAPTOR_CHAOS_SEED", 1);
    let mut random = SmallRng::seed_from_u64(seed);
    let count = if rounds > ROUNDS { COUNT_LONG } else { COUNT };
    let (sandbox, cluster) = fleet_of(count, &["--tmpfs", "/var/lib/raptor:size=32m"]);
    let mut machines = wait_for_exactly(&sandbox, &cluster, count, "the fleet");
    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        let fault = match usize::try_from(round).ok().and_then(|round| FAULTS.get(round)) {
            Some(fault) => *fault,
            None => FAULTS[random.random_range(0..FAULTS.len())],
        };
        let what = format!("RAPTOR_CHAOS_SEED={seed}, round {round}: {fault:?}");
        inject_fault(&cluster, &mut random, fault, &machines);
        let started = Instant::now();
        let status = || sandbox.raptor(["status", "-o", "json"]);
        wait_until_mended(REPAIR_LIMIT, &what, status, || {
            let (running, _) = containers(&cluster);
            if running.len() >= count { Ok(()) } else { Err(format!("only {running:?} run")) }
        });
        machines = wait_for_exactly(&sandbox, &cluster, count, &what);
        slowest = slowest.max(started.elapsed());
        eprintln!("{what}: {count} again after {:?}", started.elapsed());
        sandbox.raptor(["config", "get", "user.motto"]).success().stdout_is("\"kept\"\n");
    }
    eprintln!("{rounds} rounds, the slowest {slowest:?}");
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(crate::e2e::hosts::WORK_LIMIT).success();
    let (running, others) = containers(&cluster);
    assert!(running.is_empty() && others.is_empty(), "{running:?} {others:?}");
}
