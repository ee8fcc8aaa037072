//! Compares raptor with Docker Swarm and Nomad, each on three hosts of one image. It queries the
//! containers directly, and does not rely on what the systems report.
//!
//! Set `RAPTOR_TEST_NOMAD` to the output of `tests/support/conda-tool.sh nomad`. `-- --once` runs
//! only one round.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

#[path = "../support/mod.rs"]
mod support;
mod systems;
mod world;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use support::{has_option, time, until};
use systems::{App, System};
use world::World;

/// Anything that takes longer counts as never finishing.
const LIMIT: Duration = Duration::from_secs(60);

/// How long to wait after a change, because every system stays busy for a while.
const SETTLE: Duration = Duration::from_secs(12);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

const SERVICE_COUNT: u32 = 50;

struct Row {
    title: &'static str,
    value: f64,
}

fn main() {
    let nomad = std::env::var("RAPTOR_TEST_NOMAD")
        .unwrap_or_else(|_| panic!("RAPTOR_TEST_NOMAD is not set"));
    let image = world::build_image();
    let round_count = if has_option("--once") { 1 } else { 3 };

    let mut results = [const { Vec::new() }; 3];
    // The systems take turns, because other load on the host varies.
    for _ in 0..round_count {
        for (system, rounds) in System::ALL.into_iter().zip(&mut results) {
            let mut rows = measure_healing(system, World::boot(&image, &nomad));
            rows.extend(measure_updates(system, &World::boot(&image, &nomad)));

            let values: Vec<f64> = rows.iter().map(|row| row.value).collect();
            println!("{system:?}: {values:.1?}");
            rounds.push(rows);
        }
    }

    println!("{:<44}{:>8}{:>8}{:>8}", "medians", "raptor", "Swarm", "Nomad");
    for (index, Row { title, .. }) in results[0][0].iter().enumerate() {
        let [raptor, swarm, nomad] = results.each_ref().map(|rounds| {
            let mut values: Vec<f64> = rounds.iter().map(|rows| rows[index].value).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        });
        println!("{title:<44}{raptor:>8.1}{swarm:>8.1}{nomad:>8.1}");
    }
}

fn measure_healing(system: System, mut world: World) -> Vec<Row> {
    let cluster = time(|| system.form(&world)).as_secs_f64();
    let first = deploy_web(system, &world, App::web("one", 3));
    let update = deploy_web(system, &world, App::web("two", 3));
    sleep(SETTLE);
    let own_memory = world.memory(|memory| memory.own);
    let proportional_memory = world.memory(|memory| memory.proportional);

    deploy_web(system, &world, App::web("two", 1));
    until(LIMIT, "one container", || world.busy().len() == 1);
    let [death, second_death] = [(); 2].map(|()| {
        sleep(SETTLE);
        let Some(&host) = world.busy().first() else { return f64::INFINITY };
        world.cut_power(host);
        until_served(&world, "two", 1)
    });

    vec![
        Row { title: "cluster of three, s", value: cluster },
        Row { title: "first deploy of three tasks, s", value: first },
        Row { title: "update of three, s", value: update },
        Row { title: "the only task's host dies, s", value: death },
        Row { title: "a second host dies, s", value: second_death },
        Row { title: "anonymous memory of a host, MB", value: own_memory },
        Row { title: "Pss of a host, MB", value: proportional_memory },
    ]
}

fn measure_updates(system: System, world: &World) -> Vec<Row> {
    system.form(world);

    deploy_unpublished(system, world, "one");
    sleep(SETTLE);
    let unpublished = deploy_unpublished(system, world, "two");

    // The first deploy of so many containers may take longer than `LIMIT`.
    let among_many = |word| App { idle_services: SERVICE_COUNT - 1, ..App::web(word, 1) };
    world.sh(0, &system.deploy(among_many("three")));
    until(3 * LIMIT, "one container for each service", || {
        world.container_count() == SERVICE_COUNT as usize
    });
    sleep(SETTLE);
    let one_among_many = deploy_web(system, world, among_many("four"));

    vec![
        Row { title: "update of three without checks or ports, s", value: unpublished },
        Row { title: "update of one among 50 services, s", value: one_among_many },
    ]
}

/// Returns the seconds until all replicas of the new version respond.
fn deploy_web(system: System, world: &World, app: App) -> f64 {
    let mut command = world.begin(&system.deploy(app));
    let seconds = until_served(world, app.word, app.replicas);
    assert!(command.wait().unwrap().success(), "{system:?} cannot deploy");
    seconds
}

/// Deploys three replicas without a published port. Returns the seconds until the last of them has
/// started.
fn deploy_unpublished(system: System, world: &World, greeting: &'static str) -> f64 {
    let began = SystemTime::now();
    world.sh(0, &system.deploy(App { is_published: false, ..App::web(greeting, 3) }));

    until(LIMIT, "three new containers", || world.start_times(greeting).len() == 3);
    let last_start = world.start_times(greeting).into_iter().max().unwrap();
    last_start.duration_since(began).unwrap().as_secs_f64()
}

/// Returns the seconds until `count` different containers have responded with `greeting`, or
/// infinity after [`LIMIT`].
fn until_served(world: &World, greeting: &str, count: u32) -> f64 {
    let began = Instant::now();
    let mut found = BTreeSet::new();
    while began.elapsed() < LIMIT {
        world.poll(greeting, &mut found);
        if found.len() >= count as usize {
            return began.elapsed().as_secs_f64();
        }
        sleep(POLL_INTERVAL);
    }
    f64::INFINITY
}
