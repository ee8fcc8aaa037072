//! raptor beside Docker Swarm and Nomad, each on three hosts of one image. It asks the containers, not the
//! systems. `RAPTOR_TEST_NOMAD` is what `tests/support/nomad.sh` prints. `-- --once` makes one round.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a measurement ends where it cannot go on")]

#[path = "../support/mod.rs"]
mod support;
mod systems;
mod world;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use support::{is_asked, time, until};
use systems::System;
use world::World;

const ROWS: [&str; 6] = [
    "cluster of three, s",
    "first deploy of three tasks, s",
    "update of three, s",
    "the only task's host dies, s",
    "a second host dies, s",
    "memory of a host, MB",
];

/// What takes longer counts as never.
const LIMIT: Duration = Duration::from_secs(60);

/// After a change every system is busy for a while.
const SETTLE: Duration = Duration::from_secs(12);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

fn main() {
    let nomad = std::env::var("RAPTOR_TEST_NOMAD")
        .unwrap_or_else(|_| panic!("RAPTOR_TEST_NOMAD is not set"));
    let (image, mut results) = (world::build_image(), [const { Vec::new() }; 3]);
    // In turns, because other work on the computer changes.
    for _ in 0..if is_asked("--once") { 1 } else { 3 } {
        for (system, rounds) in System::ALL.into_iter().zip(&mut results) {
            rounds.push(measure(system, World::boot(&image, &nomad)));
            println!("{system:?}: {:.1?}", rounds.last().unwrap());
        }
    }
    println!("{:<32}{:>8}{:>8}{:>8}", "medians", "raptor", "Swarm", "Nomad");
    for (row, title) in ROWS.iter().enumerate() {
        let [raptor, swarm, nomad] = results.each_ref().map(|rounds| {
            let mut values: Vec<f64> = rounds.iter().map(|round| round[row]).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        });
        println!("{title:<32}{raptor:>8.1}{swarm:>8.1}{nomad:>8.1}");
    }
}

/// A value for each of [`ROWS`].
fn measure(system: System, mut world: World) -> [f64; 6] {
    let cluster = time(|| system.form(&world)).as_secs_f64();
    let deploy = |world: &World, word, replicas| {
        let mut command = world.begin(&system.deploy(word, replicas));
        let took = until_served(world, word, replicas);
        assert!(command.wait().unwrap().success(), "{system:?} cannot deploy");
        took
    };
    let (first, update) = (deploy(&world, "one", 3), deploy(&world, "two", 3));
    sleep(SETTLE);
    let memory = world.memory();
    deploy(&world, "two", 1);
    until(LIMIT, "one container", || world.busy().len() == 1);
    let [death, second_death] = [(); 2].map(|()| {
        sleep(SETTLE);
        let Some(&host) = world.busy().first() else { return f64::INFINITY };
        world.cut_power(host);
        until_served(&world, "two", 1)
    });
    [cluster, first, update, death, second_death, memory]
}

/// Seconds until so many containers have given `answer`.
fn until_served(world: &World, answer: &str, count: u32) -> f64 {
    let (began, mut found) = (Instant::now(), BTreeSet::new());
    while began.elapsed() < LIMIT {
        world.ask(answer, &mut found);
        if found.len() >= count as usize {
            return began.elapsed().as_secs_f64();
        }
        sleep(POLL_INTERVAL);
    }
    f64::INFINITY
}
