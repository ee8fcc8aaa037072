//! 300 process services on 100 `local` members: a deploy, an update of one, and the death of ten members. It
//! counts the processes, and does not ask raptor.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a measurement ends where it cannot go on")]

mod support;

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use support::process::{kill, processes_with};
use support::user::{LocalMachine, User};
use support::{run, time};

const MEMBERS: usize = 100;
const SERVICES: usize = 300;
const DEATHS: usize = 10;

const LIMIT: Duration = Duration::from_secs(300);
const SETTLE: Duration = Duration::from_secs(20);

/// Reading the list of a thousand processes takes a while.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn main() {
    let (user, folder) = (User::new(), tempfile::tempdir().unwrap());
    let machines = user.spawn_local(MEMBERS);
    sleep(SETTLE);
    // The fraction of the seconds tells this run's processes from others, and the update from the rest.
    let [old, new] = [1, 2].map(|it| format!("sleep 3600.{}{it}", std::process::id()));
    let deploy = |first: &str| {
        let service = |number| {
            let command = if number == 0 { first } else { &old };
            (
                format!("s{number}"),
                json!({"provider": {"type": "process", "options": {"command": command}}}),
            )
        };
        let services: Map<String, Value> = (0..SERVICES).map(service).collect();
        let file = folder.path().join("compose.yaml");
        fs::write(&file, json!({"name": "bench", "services": services}).to_string()).unwrap();
        time(|| drop(run(&mut user.raptor(&["deploy", file.to_str().unwrap()]))))
    };
    let counts = || [&old, &new].map(|command| processes_with(&[command]).len());
    println!("deploy of {SERVICES} services on {MEMBERS} members: {:.1?}", deploy(&old));
    assert_eq!(counts(), [SERVICES, 0]);
    sleep(SETTLE);
    println!("update of one: {:.1?}", deploy(&new));
    sleep(SETTLE);
    assert_eq!(counts(), [SERVICES - 1, 1]);

    // The members with the most tasks.
    let mut processes: Vec<Vec<u32>> = machines.iter().map(LocalMachine::all_processes).collect();
    processes.sort_by_key(Vec::len);
    let victims: Vec<u32> = processes.into_iter().rev().take(DEATHS).flatten().collect();
    kill(&victims);
    let (began, lost) = (Instant::now(), SERVICES - counts().iter().sum::<usize>());
    while counts().iter().sum::<usize>() < SERVICES {
        assert!(began.elapsed() < LIMIT, "only {:?} tasks run", counts());
        sleep(POLL_INTERVAL);
    }
    println!(
        "{DEATHS} members die with {lost} tasks, until all run again: {:.1?}",
        began.elapsed()
    );
    sleep(SETTLE);
    println!("tasks afterwards: {}", counts().iter().sum::<usize>());
}
