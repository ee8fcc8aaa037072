//! Measures 300 process services on 100 `local` members: a deploy, an update of one service, and
//! the death of ten members. The benchmark counts processes, and reads false deaths from the
//! agents' logs. `-- --half` uses 50 members.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Map, json};
use support::process::{kill, processes_with};
use support::user::{LocalMachine, User};
use support::{has_option, time, until};

const SERVICES: usize = 300;
const DEATHS: usize = 10;

const LIMIT: Duration = Duration::from_secs(300);

/// Reading the list of a thousand processes takes a while.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the CPUs are half idle, so that one change does not slow down the next.
fn wait_for_idle_cpus() {
    const IDLE_COLUMN: usize = 3;
    let ticks = || -> Vec<u64> {
        let text = fs::read_to_string("/proc/stat").unwrap();
        text.split_whitespace().skip(1).take(8).map(|word| word.parse().unwrap()).collect()
    };
    until(LIMIT, "idle CPUs", || {
        let before = ticks();
        sleep(Duration::from_secs(5));
        let spent: Vec<u64> = ticks().iter().zip(before).map(|(now, then)| now - then).collect();
        spent[IDLE_COLUMN] * 2 >= spent.iter().sum::<u64>()
    });
}

/// Returns the command of a service. The process id tells this run's tasks from other processes.
fn command(service: usize, version: u32) -> String {
    let version = if service == 0 { version } else { 0 };
    format!("sleep 3600.{} {service} {version}", std::process::id())
}

/// Returns the commands of all running tasks, including duplicates.
fn running() -> Vec<String> {
    let prefix = format!("sleep 3600.{} ", std::process::id());
    let mut commands = Vec::new();
    for pid in processes_with(&[&prefix]) {
        let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = words.trim_end_matches('\0').replace('\0', " ");
        if line.starts_with(&prefix) {
            commands.push(line);
        }
    }
    commands
}

/// Waits until every service has a task of `version`.
fn wait_for(version: u32) {
    let began = Instant::now();
    loop {
        let running = BTreeSet::from_iter(running());
        if (0..SERVICES).all(|service| running.contains(&command(service, version))) {
            return;
        }
        assert!(began.elapsed() < LIMIT, "only {} tasks run", running.len());
        sleep(POLL_INTERVAL);
    }
}

/// Returns how many members any of `machines` has ever declared dead.
fn declared_dead(machines: &[LocalMachine]) -> usize {
    let mut nodes = BTreeSet::new();
    for machine in machines {
        for line in machine.log().lines().filter(|line| line.contains("status=failed")) {
            nodes.extend(line.split(' ').find(|word| word.starts_with("node=")).map(str::to_owned));
        }
    }
    nodes.len()
}

fn print_aftermath(machines: &[LocalMachine], deaths: usize) {
    wait_for_idle_cpus();
    let false_deaths = declared_dead(machines).saturating_sub(deaths);
    println!("  tasks afterwards: {}; false deaths so far: {false_deaths}", running().len());
}

fn deploy(user: &User, title: &str, version: u32) {
    let mut services = Map::new();
    for number in 0..SERVICES {
        let provider = json!({"type": "process", "options": {"command": command(number, version)}});
        services.insert(format!("s{number}"), json!({"provider": provider}));
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("compose.yaml");
    fs::write(&file, json!({"name": "bench", "services": services}).to_string()).unwrap();

    let began = Instant::now();
    let mut command = user.raptor(&["deploy", file.to_str().unwrap()]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_for(version);
    let took = began.elapsed();
    let status = child.wait().unwrap();
    println!("{title}: {took:.1?}; the command exits after {:.1?}, {status}", began.elapsed());
}

fn main() {
    let user = User::new();
    let member_count = if has_option("--half") { 50 } else { 100 };
    let began = Instant::now();
    let machines = user.spawn_local(member_count);
    println!("spawn of {member_count} members: {:.1?}", began.elapsed());
    print_aftermath(&machines, 0);

    deploy(&user, &format!("deploy of {SERVICES} services"), 0);
    print_aftermath(&machines, 0);
    deploy(&user, "update of one", 1);
    print_aftermath(&machines, 0);

    // The members with the most tasks die.
    let mut processes: Vec<Vec<u32>> = machines.iter().map(LocalMachine::all_processes).collect();
    processes.sort_by_key(Vec::len);
    kill(&processes.into_iter().rev().take(DEATHS).flatten().collect::<Vec<_>>());
    let lost = SERVICES.saturating_sub(running().len());
    let took = time(|| wait_for(1));
    println!("{DEATHS} members die with {lost} tasks, until all run again: {took:.1?}");
    print_aftermath(&machines, DEATHS);
}
