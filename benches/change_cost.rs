//! Measures the CPU time that all agents together spend on one change, minus their idle use. It
//! should depend on the size of the change, not on the number of services.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Map, json};
use support::process::cpu_time;
use support::user::{LocalMachine, User};
use support::{run, time};

/// Agents poll new tasks for 30 s, which must not count as idle use.
const SETTLING_TIME: Duration = Duration::from_secs(35);

/// The length of each measurement. It is a multiple of the agents' usual timer intervals.
const WINDOW: Duration = Duration::from_secs(20);

const WRITE_COUNT: u32 = 16;
const UPDATE_COUNT: u32 = 2;

/// Returns the CPU time of `agents` during one [`WINDOW`] that begins with `work`, minus `idle` for
/// each window.
fn cpu_time_above_idle(agents: &[u32], idle: Duration, work: impl FnOnce()) -> Duration {
    let total = || agents.iter().map(|pid| cpu_time(*pid)).sum::<Duration>();
    let before = total();
    let started = Instant::now();

    work();
    sleep(WINDOW.saturating_sub(started.elapsed()));

    let windows = started.elapsed().div_duration_f64(WINDOW);
    total().saturating_sub(before + idle.mul_f64(windows))
}

/// Deploys `service_count` process services. Only the first service depends on `version`.
fn deploy(user: &User, service_count: u32, version: u32) {
    let mut services = Map::new();
    for number in 0..service_count {
        let seconds = if number == 0 { 3600 + version } else { 3600 };
        let options = json!({"command": format!("sleep {seconds} {number}")});
        services.insert(
            format!("s{number}"),
            json!({"provider": {"type": "process", "options": options}}),
        );
    }

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("compose.yaml");
    fs::write(&file, json!({"name": "bench", "services": services}).to_string()).unwrap();
    run(&mut user.raptor(&["deploy", file.to_str().unwrap()]));
}

fn measure(member_count: usize, service_count: u32) {
    let user = User::new();
    let agents: Vec<u32> = user.spawn_local(member_count).iter().map(LocalMachine::agent).collect();
    let first_deploy = time(|| deploy(&user, service_count, 0));
    sleep(SETTLING_TIME);

    let idle = cpu_time_above_idle(&agents, Duration::ZERO, || {});
    let writes = cpu_time_above_idle(&agents, idle, || {
        for value in 0..WRITE_COUNT {
            run(&mut user.raptor(&["config", "set", "user.note", &value.to_string()]));
            // Without a pause, the agents could handle several writes at once.
            sleep(Duration::from_millis(500));
        }
    });
    let updates = cpu_time_above_idle(&agents, idle, || {
        for version in 1..=UPDATE_COUNT {
            deploy(&user, service_count, version);
        }
    });

    println!("{member_count} members, {service_count} services");
    println!("  first deploy, wall time  {first_deploy:.1?}");
    println!("  idle, per second         {:.1?}", idle.div_f64(WINDOW.as_secs_f64()));
    println!("  unrelated write          {:.2?}", writes / WRITE_COUNT);
    println!("  update of one service    {:.2?}", updates / UPDATE_COUNT);
}

fn main() {
    measure(10, 30);
    measure(10, 300);
    measure(40, 300);
}
