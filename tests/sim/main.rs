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
mod generator;
mod history;
mod invariants;
mod machine;
mod network;
mod process;
mod run;
mod timeline;
mod workload;
mod world;

use std::ops::Range;
use std::time::Instant;
use std::{env, fs};

use generator::generate;
use history::History;
use run::{run, shrink};

const DEFAULT_SEEDS: Range<u64> = 0..20;

/// Reads `SEEDS=100..200`.
fn seeds() -> Range<u64> {
    let Ok(text) = env::var("SEEDS") else { return DEFAULT_SEEDS };
    let range =
        text.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range.filter(|range| !range.is_empty()).expect("SEEDS must be a range such as 0..100")
}

#[test]
fn random_histories_keep_the_invariants() {
    let mut failed = Vec::new();
    for seed in seeds() {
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
