//! Runs whole agents and real commands on fake machines, in simulated time, from a seed.
//! `docs/internals/simulation.md` explains how to use it.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the tests print timelines")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their helpers report failures by panicking"
)]

mod agent;
mod cloud;
mod contracts;
mod generator;
mod handovers;
mod history;
mod invariants;
mod machine;
mod network;
mod outages;
mod process;
mod run;
mod scale;
mod selectors;
mod succession;
mod timeline;
mod topology;
mod workload;
mod world;

use std::ops::Range;
use std::process::Command;
use std::sync::Mutex;
use std::time::Instant;
use std::{env, fs, thread};

use generator::generate;
use history::History;
use raptor_sys::sync::lock;
use run::{run, shrink};

const TIMELINE_HEADING: &str = " seconds     event";

/// `HISTORY=outages-7` names the history that [`outages::generate`] creates from the seed 7.
const OUTAGE_PREFIX: &str = "outages-";

/// Reads a range such as `100..200` from an environment variable.
fn seeds(variable: &str, default: Range<u64>) -> Range<u64> {
    let Ok(text) = env::var(variable) else { return default };
    let range =
        text.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range
        .filter(|range| !range.is_empty())
        .unwrap_or_else(|| panic!("{variable} must be a range such as 0..100"))
}

/// Runs a history in a process of its own. Returns its timeline, or else its violation.
///
/// Threads would disturb each other: a test that starts a child process holds the file locks of all
/// threads for a moment.
fn run_in_child(history: &str) -> Result<String, String> {
    let child = Command::new(env::current_exe().unwrap())
        .args(["--exact", "replay", "--nocapture"])
        .env("HISTORY", history)
        .env("SHRINK", "0")
        .output()
        .unwrap();

    if !child.status.success() {
        let stderr = String::from_utf8_lossy(&child.stderr);
        let first_panic = stderr.lines().skip_while(|line| !line.contains("panicked at")).nth(1);
        return Err(first_panic.map_or_else(|| child.status.to_string(), str::to_owned));
    }
    let stdout = String::from_utf8(child.stdout).unwrap();
    // The test harness prints lines of its own around the timeline, for example if the run is slow.
    let (_, rest) = stdout.split_once(TIMELINE_HEADING).expect("the child has printed no timeline");
    Ok(rest.split_once("\nseed ").expect("the child has printed no history").0.to_owned())
}

/// Checks `histories` on all CPUs, and fails afterwards if any of them has failed.
fn check_all<T>(
    histories: impl Iterator<Item = impl ToString> + Send,
    check: impl Fn(&str) -> Result<T, String> + Sync,
) {
    let queue = Mutex::new(histories);
    let next = || lock(&queue).next().map(|history| history.to_string());
    let failed = Mutex::new(Vec::new());

    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(history) = next() {
                    if let Err(violation) = check(&history) {
                        println!("history {history}: {violation}");
                        lock(&failed).push(history);
                    }
                }
            });
        }
    });

    let failed = failed.into_inner().unwrap();
    if let Some(first) = failed.first() {
        panic!(
            "{failed:?} fail. To study the first, run:\nHISTORY={first} cargo test --test sim replay"
        );
    }
}

#[test]
fn random_histories_keep_the_invariants() {
    check_all(seeds("SEEDS", 0..8), run_in_child);
}

#[test]
fn named_histories_keep_the_invariants() {
    let files = fs::read_dir("tests/sim/histories").unwrap();
    check_all(files.map(|file| file.unwrap().path().display().to_string()), run_in_child);
}

#[test]
fn messages_match_random_outages() {
    check_all(
        seeds("OUTAGE_SEEDS", 0..3).map(|seed| format!("{OUTAGE_PREFIX}{seed}")),
        run_in_child,
    );
}

#[test]
fn two_processes_print_the_same_timeline() {
    // Some other seeds have late packets of QUIC handshakes, which cannot be replayed yet: see
    // docs/internals/simulation.md.
    check_all(seeds("COMPARED_SEEDS", 5..7), |seed| {
        let first = run_in_child(seed)?;
        let second = run_in_child(seed)?;
        match first.lines().zip(second.lines()).find(|(left, right)| left != right) {
            Some(lines) => Err(format!("the runs diverge at {lines:?}")),
            None => Ok(()),
        }
    });
}

#[test]
fn mistakes_in_a_history_are_rejected() {
    for steps in [
        "partiton m1 for 1s",
        "partition m0 for 1s",
        "partition host-of-db for 1s",
        "wait-for stopping",
        "power-cut m1 for ever\non m1 status",
        "on m1 raptor servce ls\nexpect failure",
        "expect starts web mian 0",
    ] {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, format!("seed 1\nmembers 1\napps\n{steps}")).unwrap();

        let violation = run_in_child(file.path().to_str().unwrap()).expect_err(steps);
        assert!(violation.starts_with("ValidHistory"), "{steps}: {violation}");
    }
}

/// Prints the timeline of `HISTORY`, which is a seed or a file. A failing history is shortened
/// first, unless `SHRINK` is 0.
#[test]
fn replay() {
    let name = env::var("HISTORY").unwrap_or_else(|_| "0".to_owned());
    let mut history = if let Ok(seed) = name.parse() {
        generate(seed)
    } else if let Some(Ok(seed)) = name.strip_prefix(OUTAGE_PREFIX).map(str::parse) {
        outages::generate(seed)
    } else {
        let text = fs::read_to_string(&name)
            .unwrap_or_else(|error| panic!("HISTORY must be a seed or a file: {name}: {error}"));
        History::parse(&text)
    };

    let may_shrink = match env::var("SHRINK").as_deref() {
        Ok("0") => false,
        Ok("1") | Err(_) => true,
        Ok(_) => panic!("SHRINK must be 0 or 1"),
    };

    let started_at = Instant::now();
    let mut result = run(&history);
    eprintln!("one run of HISTORY={name} takes {:.1?}", started_at.elapsed());

    if let Err(violation) = &result.verdict
        && violation.invariant.is_universal()
        && may_shrink
    {
        eprintln!(
            "{violation}\nlooking for a shorter history than these {} steps",
            history.steps.len()
        );
        history = shrink(history, |shorter| {
            run(shorter).verdict.is_err_and(|other| other.invariant == violation.invariant)
        });
        result = run(&history);
    }

    println!("{TIMELINE_HEADING}\n{}\n{history}", result.timeline);
    if let Err(violation) = result.verdict {
        panic!("{violation}");
    }
}
