//! Simulates a thousand members for one hour, with one crash and one return every minute. Each runs
//! the real gossip code and some run the real planner, on simulated time and network. The aim is
//! less than 60 s.
//!
//! Each core simulates a part of the members (`shard.rs`). The number of cores does not change the
//! result: packets and plans stay the same. `-- --minutes N` sets the simulated time and `--
//! --threads N` the number of cores.
//!
//! The members have no facts, because a thousand members would each verify a thousand signatures,
//! and the cost of that is known. Keys are generated before the measurement starts.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod shard;
mod world;

use std::time::{Duration, Instant};

use raptor_model::{NodeId, SecretKey, Status};
use world::World;

const MEMBERS: usize = 1_000;
const MINUTES: u64 = 60;
const AIM: Duration = Duration::from_secs(60);

/// The number of members that plan every minute. Without changes, real members plan every 15 s to
/// 300 s.
const PLANNERS: usize = 20;

/// Generates the ids of all members. A key takes milliseconds, so all cores share the work.
fn ids() -> Vec<NodeId> {
    let threads = cores();
    let make = |number: usize| {
        let mut counter = (number as u64) << 32;
        let key = SecretKey::generate(|seed| {
            counter += 1;
            seed[..8].copy_from_slice(&counter.to_le_bytes());
        });
        (number, key.node_id())
    };
    let mut ids: Vec<(usize, NodeId)> = std::thread::scope(|scope| {
        let share = |share| (0..MEMBERS).filter(move |number| number % threads == share);
        let shares: Vec<_> = (0..threads)
            .map(|number| scope.spawn(move || share(number).map(make).collect::<Vec<_>>()))
            .collect();
        shares.into_iter().flat_map(|share| share.join().unwrap()).collect()
    });
    ids.sort_unstable_by_key(|(number, _)| *number);
    ids.into_iter().map(|(_, id)| id).collect()
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns the number after the option `name` on the command line.
fn argument(name: &str) -> Option<u64> {
    let words: Vec<String> = std::env::args().collect();
    let place = words.iter().position(|word| word == name)?;
    words.get(place + 1)?.parse().ok()
}

fn main() {
    let minutes = argument("--minutes").unwrap_or(MINUTES);
    let threads = argument("--threads").and_then(|threads| usize::try_from(threads).ok());
    let threads = threads.map_or_else(cores, |threads| threads.max(1));
    let mut world = World::new(ids(), threads);
    let started = Instant::now();
    let mut unseen = 0;
    let mut actions = 0;
    let mut first = Duration::ZERO;
    for minute in 0..minutes {
        let dead = usize::try_from(minute).unwrap() * 7 % MEMBERS;
        world.kill(dead);
        world.run(Duration::from_secs(50));
        // By now no living member may report it as alive.
        unseen += world.count_reporting(dead, Status::Alive);
        for planner in 0..PLANNERS {
            actions += world.planned_actions((planner * 53 + dead + 1) % MEMBERS);
        }
        world.start(dead);
        world.run(Duration::from_secs(10));
        if minute == 0 {
            first = started.elapsed();
        }
    }
    let took = started.elapsed();
    let aim = match minutes {
        0..MINUTES => "needs an hour",
        _ if took <= AIM => "met",
        _ => "MISSED",
    };
    println!(
        "members/{MEMBERS} for {minutes} simulated minutes on {threads} cores: {took:.1?}, the first \
         {first:.1?}; {} packets, {actions} actions planned, {unseen} wrong views of the dead; aim \
         {AIM:?}: {aim}",
        world.delivered()
    );
}
