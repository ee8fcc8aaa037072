//! Runs whole agents and real commands on fake machines, in simulated time, from a seed. `docs/simulation.md`
//! explains how to use it.

#![allow(clippy::print_stdout, reason = "the tests print timelines")]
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
mod history;
mod invariants;
mod machine;
mod network;
mod process;
mod run;
mod selectors;
mod timeline;
mod workload;
mod world;

use std::ops::Range;
use std::process::Command;
use std::time::Instant;
use std::{env, fs};

use generator::generate;
use history::History;
use run::{run, shrink};

/// How many seeds run if `SEEDS` names none.
const DEFAULT_SEEDS: Range<u64> = 0..16;
/// The seeds are divided among this many tests, which run in parallel.
const SHARDS: u64 = 4;

/// Reads `SEEDS=100..200`.
fn seeds() -> Range<u64> {
    let Ok(text) = env::var("SEEDS") else { return DEFAULT_SEEDS };
    let range =
        text.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range.filter(|range| !range.is_empty()).expect("SEEDS must be a range such as 0..100")
}

fn check_shard(shard: u64) {
    let mut failed = Vec::new();
    for seed in seeds().filter(|seed| seed % SHARDS == shard) {
        if let Err(violation) = run(&generate(seed)).verdict {
            println!("seed {seed}: {violation}");
            failed.push(seed);
        }
    }

    if let Some(seed) = failed.first() {
        panic!(
            "the seeds {failed:?} fail. To study one, run:\nHISTORY={seed} cargo test --test sim replay"
        );
    }
}

#[test]
fn random_histories_keep_the_invariants_0() {
    check_shard(0);
}

#[test]
fn random_histories_keep_the_invariants_1() {
    check_shard(1);
}

#[test]
fn random_histories_keep_the_invariants_2() {
    check_shard(2);
}

#[test]
fn random_histories_keep_the_invariants_3() {
    check_shard(3);
}

/// Each file has once violated an invariant.
#[test]
fn named_histories_keep_the_invariants() {
    let mut failed = Vec::new();
    for entry in fs::read_dir("tests/sim/histories").unwrap() {
        let path = entry.unwrap().path();
        if let Err(violation) = run(&History::parse(&fs::read_to_string(&path).unwrap())).verdict {
            failed.push(format!(
                "{violation}\nHISTORY={} cargo test --test sim replay",
                path.display()
            ));
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

#[test]
fn another_process_replays_a_seed_exactly() {
    let seeds = if env::var_os("SEEDS").is_some() { seeds() } else { 0..2 };
    for seed in seeds {
        let child = Command::new(env::current_exe().unwrap())
            .args(["--exact", "replay", "--nocapture"])
            .env("HISTORY", seed.to_string())
            .env("SHRINK", "0")
            .output()
            .unwrap();

        let theirs = String::from_utf8(child.stdout).unwrap();
        let ours = run(&generate(seed)).timeline;
        let difference = ours.lines().find(|line| !theirs.contains(line));
        assert!(theirs.contains(&ours), "seed {seed} diverges at {difference:?}");
    }
}

/// Prints the timeline of `HISTORY`, which is a seed or a file. A failing history is shortened first, unless
/// `SHRINK` is 0.
#[test]
fn replay() {
    let name = env::var("HISTORY").unwrap_or_else(|_| "0".to_owned());
    let mut history = match name.parse() {
        Ok(seed) => generate(seed),
        Err(_) => {
            History::parse(&fs::read_to_string(&name).expect("HISTORY must be a seed or a file"))
        }
    };

    let started_at = Instant::now();
    let mut result = run(&history);
    println!("one run takes {:.1?}", started_at.elapsed());

    if let Err(violation) = &result.verdict
        && env::var("SHRINK").as_deref() != Ok("0")
    {
        history = shrink(history, |shorter| {
            run(shorter).verdict.is_err_and(|other| other.invariant == violation.invariant)
        });
        result = run(&history);
    }

    println!("{}\n{history}", result.timeline);
    if let Err(violation) = result.verdict {
        panic!("{violation}");
    }
}
