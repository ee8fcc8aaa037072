//! Simulates fleet management from one seed: the real document, gossip, planner and executor, with simulated
//! time, network, disks and driver. Checks what must always be true.
//!
//! `RAPTOR_SIM_SEEDS=100000` runs more seeds, `RAPTOR_SIM_SEEDS=5000..6000` a range, and `RAPTOR_SIM_SEED=17`
//! a single one with its whole log. All simulations include secrets, which only adds possible failures.

pub(crate) mod driver;
pub(crate) mod faults;
pub(crate) mod invariants;
mod machine;
mod network;
mod operator;
mod secrets;
pub(crate) mod step_runner;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::sim::world::World;

/// An injected fault, to show that the simulation detects faults of its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Machines are created before the request is recorded.
    SkipsTheRequest,
    /// Destroyed machines are not recorded.
    DropsTombstones,
    /// The driver's machines have no tag with their request.
    ForgetsTheTag,
    /// Secrets are encrypted for members that must not read them.
    SealsToAnybody,
    /// The secrets of an evicted member are not encrypted again.
    KeepsOldSeals,
}

/// Seeds that found bugs, with and without secrets. They must not fail again.
const REGRESSIONS: [u64; 3] = [124, 161, 966];
const REGRESSIONS_WITH_SECRETS: [u64; 21] = [
    228, 438, 460, 509, 702, 831, 942, 1_908, 1_940, 3_354, 7_467, 9_741, 12_446, 13_300, 13_733,
    18_592, 27_836, 29_134, 38_098, 73_327, 85_300,
];

/// Number of seeds unless `RAPTOR_SIM_SEEDS` is set.
const SEEDS: u64 = 250;

/// Number of seeds within which an injected fault must show.
const DETECTION_SEEDS_MAX: u64 = 1_000;

/// Number of failing seeds after which a run ends.
const FAILURES_MAX: usize = 20;

/// Whether a single seed runs with its whole log.
fn is_replay() -> bool {
    std::env::var_os("RAPTOR_SIM_SEED").is_some()
}

/// The requested seeds: one, the first N, or a range.
fn seeds() -> Range<u64> {
    let number = |text: &str| text.parse::<u64>().expect("a number");
    if let Ok(only) = std::env::var("RAPTOR_SIM_SEED") {
        return number(&only)..number(&only) + 1;
    }
    let Ok(asked) = std::env::var("RAPTOR_SIM_SEEDS") else { return 0..SEEDS };
    asked.split_once("..").map_or_else(|| 0..number(&asked), |(from, to)| number(from)..number(to))
}

/// Runs seeds on all cores until `failures_max` of them have failed. Returns those, the lowest first.
fn failures(
    seeds: Range<u64>,
    fault: Option<Fault>,
    has_secrets: bool,
    failures_max: usize,
) -> Vec<u64> {
    let next = AtomicU64::new(seeds.start);
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let failed = Mutex::new(BTreeSet::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || failed.lock().unwrap().len() >= failures_max {
                        return;
                    }
                    if World::with(seed, fault, has_secrets).live().is_err() {
                        failed.lock().unwrap().insert(seed);
                    }
                }
            });
        }
    });
    failed.into_inner().unwrap().into_iter().collect()
}

/// Panics with the log of the lowest failing seed, if there is one.
fn none_may_fail(seeds: Range<u64>, has_secrets: bool) {
    let failed = failures(seeds, None, has_secrets, FAILURES_MAX);
    if let Some(seed) = failed.first() {
        let why = World::with(*seed, None, has_secrets).live().expect_err("a seed fails again");
        let secrets = if has_secrets { "with" } else { "without" };
        panic!("{secrets} secrets the seeds {failed:?} fail, {seed} like this:\n{why}");
    }
}

/// Checks that the simulation detects each of `faults`.
fn are_found(faults: &[Fault], has_secrets: bool) {
    for fault in faults {
        let found = failures(0..DETECTION_SEEDS_MAX, Some(*fault), has_secrets, 1);
        assert!(!found.is_empty(), "{fault:?} went unnoticed in {DETECTION_SEEDS_MAX} seeds");
    }
}

#[test]
fn the_fleet_comes_back_and_keeps_its_secrets_after_random_faults() {
    none_may_fail(seeds(), true);
}

#[test]
fn seeds_that_found_bugs_do_not_fail_again() {
    for seed in REGRESSIONS {
        none_may_fail(seed..seed + 1, false);
    }
    for seed in REGRESSIONS_WITH_SECRETS {
        none_may_fail(seed..seed + 1, true);
    }
}

#[test]
fn simulation_detects_injected_faults() {
    are_found(&[Fault::SkipsTheRequest, Fault::DropsTombstones, Fault::ForgetsTheTag], false);
    are_found(&[Fault::SealsToAnybody, Fault::KeepsOldSeals], true);
}

#[test]
fn simulation_replays_a_seed_exactly() {
    let journal = |seed| {
        let mut world = World::new(seed, None);
        let _ = world.live();
        world.journal
    };
    for seed in 0..3 {
        assert_eq!(journal(seed), journal(seed), "seed {seed}");
    }
    assert_ne!(journal(0), journal(1));
}
