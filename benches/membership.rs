//! Ten local members. Measures how long a `config set` takes to reach all members (99th percentile
//! under 1 s), the same for a note (500 ms), and how long all others take to report a killed member
//! as failed (median under 6 s). With `-- --long` it also checks for ten minutes that no living
//! member is reported as failed while every core is busy.
//!
//! The baselines are one `config get`, and one query of every other member's list.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use support::process::{Load, cpu_time, kill};
use support::user::{LocalMachine, User};
use support::{Aim, Samples, has_option, in_parallel, print_beside, run, time, until, verdict};

const MEMBERS: usize = 10;
const WRITES: usize = 120;
const DEATHS: usize = 9;
const LIMIT: Duration = Duration::from_secs(60);
const LONG: Duration = Duration::from_secs(600);

fn main() {
    let user = User::new();
    let machines = user.spawn_local(MEMBERS);
    if has_option("--long") {
        return endurance(&machines);
    }
    propagation(&user, &machines);
    notes(&machines);
    detection(&machines);
}

/// Measures the time from the start of `config set` until all ten members return the value.
fn propagation(user: &User, machines: &[LocalMachine]) {
    let mut writes = 0;
    let samples = Samples::of(WRITES, || {
        writes += 1;
        let value = json!(4_000 + writes);
        time(|| {
            run(&mut user.raptor(&["config", "set", "mesh.link_timeout_ms", &value.to_string()]));
            in_parallel(machines, |machine| {
                until(LIMIT, "readable", || {
                    let document = machine.api().get("/v1/document").unwrap_or_default();
                    document["config"]["mesh"]["link_timeout_ms"] == value
                });
            });
        })
    });
    let baseline = Samples::of(WRITES, || {
        time(|| drop(run(&mut user.raptor(&["config", "get", "mesh.link_timeout_ms"]))))
    });
    let aim = Aim::P99(Duration::from_secs(1));
    print_beside("config set, readable on 10", &samples, ("config get", &baseline), aim);
}

/// Measures the time from posting a note to one member, a different one each time, until all ten
/// return it.
fn notes(machines: &[LocalMachine]) {
    let read_on_all = |id: &str| {
        in_parallel(machines, |machine| {
            until(LIMIT, "readable", || {
                let latest = machine.api().get("/v1/events?kind=note&limit=1");
                latest.unwrap_or_default()[0]["id"] == id
            });
        });
    };
    let mut notes = 0;
    let samples = Samples::of(WRITES, || {
        notes += 1;
        let id = notes.to_string();
        let note = json!({"id": id, "kind": "note", "subject": "", "text": "measured"});
        time(|| {
            machines[notes % MEMBERS].api().post("/v1/events", &note).unwrap();
            read_on_all(&id);
        })
    });
    let baseline = Samples::of(WRITES, || time(|| read_on_all(&WRITES.to_string())));
    let aim = Aim::P99(Duration::from_millis(500));
    print_beside("note, readable on 10", &samples, ("read it on 10", &baseline), aim);
}

/// Measures the time until all others report a killed member as failed. A different member is
/// killed each time.
fn detection(machines: &[LocalMachine]) {
    let mut round = 0;
    let deaths = Samples::of(DEATHS, || {
        let victim = &machines[round % MEMBERS];
        round += 1;
        let witnesses: Vec<_> =
            machines.iter().filter(|machine| machine.name() != victim.name()).collect();
        let processes = victim.processes();
        assert_eq!(processes.len(), 2, "supervisor and agent of {}", victim.name());
        let took = time(|| {
            kill(&processes);
            in_parallel(&witnesses, |witness| {
                until(LIMIT, "called failed", || {
                    witness.api().status_of(victim.name()).as_deref() == Some("failed")
                });
            });
        });
        victim.restart();
        in_parallel(machines, |machine| {
            until(LIMIT, "alive again on all", || machine.api().alive() == MEMBERS);
        });
        took
    });
    let baseline = Samples::of(DEATHS, || {
        time(|| in_parallel(machines, |machine| assert!(machine.api().alive() > 0)))
    });
    let aim = Aim::Median(Duration::from_secs(6));
    print_beside("kill -9 to failed on 9", &deaths, ("every member's table", &baseline), aim);
}

/// Counts wrong suspicions and failures while every core is busy. It reads the logs, because they
/// contain every status change, even between two queries.
fn endurance(machines: &[LocalMachine]) {
    let before: Vec<usize> = machines.iter().map(|machine| machine.log().len()).collect();
    let agents: Vec<u32> = machines.iter().map(LocalMachine::agent).collect();
    let started = Instant::now();
    let load = Load::on_every_core();
    while started.elapsed() < LONG {
        thread::sleep(Duration::from_secs(1));
    }
    drop(load);
    let mut suspected = 0;
    let mut failed = 0;
    for (machine, before) in machines.iter().zip(before) {
        assert_eq!(machine.api().alive(), MEMBERS, "as {} sees it", machine.name());
        let log = machine.log();
        let new_lines = log.get(before..).unwrap_or_default();
        suspected += new_lines.lines().filter(|line| line.contains("status=suspect")).count();
        failed += new_lines.lines().filter(|line| line.contains("status=failed")).count();
    }
    let now: Vec<u32> = machines.iter().map(LocalMachine::agent).collect();
    assert_eq!(agents, now, "an agent was restarted");
    let busy: Duration = now.iter().map(|pid| cpu_time(*pid)).sum();
    println!(
        "{:?} with every core busy: {failed} wrong failures, {suspected} suspicions; the ten \
         agents used {busy:.1?} of processor time   {}",
        LONG,
        verdict(failed == 0, "never failed")
    );
}
