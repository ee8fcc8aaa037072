//! 300 process services on 100 `local` members: a deploy, an update of one, and the death of ten members. It
//! counts the processes, and does not ask raptor. `-- --half` takes 50 members.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a measurement ends where it cannot go on")]

mod support;

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use support::process::{kill, processes_with};
use support::user::{LocalMachine, User};
use support::{is_asked, time, until};

const SERVICES: usize = 300;
const DEATHS: usize = 10;

const LIMIT: Duration = Duration::from_secs(300);

/// Reading the list of a thousand processes takes a while.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until the processors are half idle. All members share them, and a change keeps them busy for long:
/// late answers cause suspicions, and those cause more work.
fn settle() {
    let ticks = || -> Vec<u64> {
        let text = fs::read_to_string("/proc/stat").unwrap();
        text.split_whitespace().skip(1).take(8).map(|it| it.parse().unwrap()).collect()
    };
    until(LIMIT, "idle processors", || {
        let before = ticks();
        sleep(Duration::from_secs(5));
        let spent: Vec<u64> = ticks().iter().zip(before).map(|(now, then)| now - then).collect();
        spent[3] * 2 >= spent.iter().sum()
    });
}

/// The number of the service of each process that runs `sleep SECONDS NUMBER`.
fn running(seconds: &str) -> Vec<String> {
    let number = |pid: u32| {
        let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Some(words.strip_prefix(&format!("sleep\0{seconds}\0"))?.to_owned())
    };
    processes_with(&[]).into_iter().filter_map(number).collect()
}

/// Returns when so many services run that command.
fn wait_for(seconds: &str, services: usize) {
    let began = Instant::now();
    while BTreeSet::from_iter(running(seconds)).len() < services {
        assert!(began.elapsed() < LIMIT, "only {} tasks run", running(seconds).len());
        sleep(POLL_INTERVAL);
    }
}

fn main() {
    let (user, folder) = (User::new(), tempfile::tempdir().unwrap());
    let members = if is_asked("--half") { 50 } else { 100 };
    let machines = user.spawn_local(members);
    settle();
    // The fraction of the seconds tells this run's processes from others, and the update from the rest.
    let [old, new] = [1, 2].map(|it| format!("3600.{}{it}", std::process::id()));
    let deploy = |title: &str, first: &str, changed: usize| {
        let service = |number| {
            let command = format!("sleep {} {number}", if number == 0 { first } else { &old });
            let provider = json!({"type": "process", "options": {"command": command}});
            (format!("s{number}"), json!({"provider": provider}))
        };
        let services: Map<String, Value> = (0..SERVICES).map(service).collect();
        let file = folder.path().join("compose.yaml");
        fs::write(&file, json!({"name": "bench", "services": services}).to_string()).unwrap();
        let (mut command, began) =
            (user.raptor(&["deploy", file.to_str().unwrap()]), Instant::now());
        let mut command = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        wait_for(first, changed);
        let took = began.elapsed();
        // It gives up if the coordinator gets no processor for a while. The members go on.
        let status = command.wait().unwrap();
        println!("{title}: {took:.1?}; the command ends after {:.1?}, {status}", began.elapsed());
        settle();
    };
    deploy(&format!("deploy of {SERVICES} services on {members} members"), &old, SERVICES);
    deploy("update of one", &new, 1);
    let count = || running(&old).len() + running(&new).len();
    println!("tasks: {}", count());

    // The members with the most tasks.
    let mut processes: Vec<Vec<u32>> = machines.iter().map(LocalMachine::all_processes).collect();
    processes.sort_by_key(Vec::len);
    kill(&processes.into_iter().rev().take(DEATHS).flatten().collect::<Vec<_>>());
    let lost = SERVICES.saturating_sub(count());
    let took = time(|| {
        wait_for(&old, SERVICES - 1);
        wait_for(&new, 1);
    });
    println!("{DEATHS} members die with {lost} tasks, until all run again: {took:.1?}");
    settle();
    println!("tasks afterwards: {}", count());
}
