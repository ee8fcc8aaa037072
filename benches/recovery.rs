//! Kills one of ten local members together with its supervisor. Measures how long it takes until
//! ten members are alive without it (median under 10 s). The baseline is creating one machine
//! manually in the same run.
//!
//! `-- --all-but-one` kills four of five at once and measures how long it takes until five are
//! alive. `-- --docker` does the same with containers that can all use the Docker engine. The aim
//! is then at most 1.5 times the duration of spawning four manually in the same run. The time
//! counts from the moment when the survivor reports all others as failed, because
//! `benches/membership` already measures how long that takes. The time since none of them is
//! reported as alive is printed too.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::time::Duration;

use serde_json::json;

use support::hosts::{client, docker, engine_socket, image};
use support::process::kill;
use support::user::{LocalMachine, User};
use support::{Aim, Samples, has_option, print, print_beside, run, time, until};

const ROUNDS: usize = 9;
const LIMIT: Duration = Duration::from_secs(120);

fn main() {
    if has_option("--docker") {
        return containers();
    }
    let (members, victims, limit_s) =
        if has_option("--all-but-one") { (5, 4, 20) } else { (10, 1, 10) };
    let baseline = Samples::of(ROUNDS, || {
        let user = User::new();
        user.spawn_local(1);
        time(|| {
            run(&mut user.raptor(&["spawn", "--count", &victims.to_string()]));
            until(LIMIT, "the new ones alive", || user.sees_alive(1 + victims));
        })
    });
    let user = User::new();
    user.spawn_local(members);
    let short_timers = r#"{"destroy_stopped_after_ms": 1000, "stabilization_window_ms": 2000}"#;
    run(&mut user.raptor(&["config", "set", "fleet", short_timers]));
    run(&mut user.raptor(&["scale", &members.to_string()]));
    let mut round = 0;
    let samples = Samples::of(ROUNDS, || {
        let machines = wait_until_settled(&user, members);
        round += 1;
        let (dead, living): (Vec<_>, Vec<_>) =
            machines.iter().enumerate().partition(|(place, _)| (place + round) % members < victims);
        let names: Vec<&str> = dead.iter().map(|(_, machine)| machine.name()).collect();
        let witness = living[0].1;
        time(|| {
            for (_, machine) in &dead {
                kill(&machine.processes());
            }
            until(LIMIT, "as many again", || {
                let alive = witness.api().names_alive();
                alive.len() == members
                    && names.iter().all(|name| !alive.iter().any(|other| other == name))
            });
        })
    });
    let name = format!("{victims} of {members} local dead, replaced");
    let aim = Aim::Median(Duration::from_secs(limit_s));
    print_beside(&name, &samples, (&format!("spawn --count {victims} by hand"), &baseline), aim);
}

/// Waits until there are `members` machines and all see each other as alive. Returns the machines.
fn wait_until_settled(user: &User, members: usize) -> Vec<LocalMachine> {
    let all_alive = |machines: &[LocalMachine]| {
        machines.len() == members && machines.iter().all(|machine| machine.api().alive() == members)
    };
    until(LIMIT, "at rest", || all_alive(&user.machines()));
    user.machines()
}

/// The number of rounds with containers, each of which takes ten seconds.
const CONTAINER_ROUNDS: usize = 5;

fn containers() {
    let rounds = CONTAINER_ROUNDS;
    let mut by_hand = Vec::new();
    let mut losses = Vec::new();
    // Alternate, so that other load on the host affects both.
    for _ in 0..rounds {
        let user = user_of_containers();
        spawn_containers(&user, 1);
        by_hand.push(time(|| spawn_containers(&user, 4)));
        drop(user);
        let user = user_of_containers();
        spawn_containers(&user, 5);
        losses.push(lose_four(&user));
    }
    let samples_of = |time: fn(&RecoveryTimes) -> Duration| {
        Samples::from(losses.iter().map(time).collect::<Vec<_>>())
    };
    print("4 of 5 docker dead: until none is alive", &samples_of(|times| times.missed));
    print(
        "  from then on to five alive",
        &samples_of(|times| times.replaced.saturating_sub(times.missed)),
    );
    print("4 of 5 docker dead: until all failed", &samples_of(|times| times.failed));
    let replaced = samples_of(|times| times.replaced.saturating_sub(times.failed));
    let baseline = ("spawn --count 4 by hand", &Samples::from(by_hand));
    print_beside("  from then on to five alive", &replaced, baseline, Aim::Ratio(1.5));
}

/// Creates `count` more machines, and waits until all machines created so far are alive.
fn spawn_containers(user: &User, count: usize) {
    let before = names(user, &["alive"]).len();
    let words = ["spawn", "--compute-type", "docker", "--count", &count.to_string()];
    run(&mut user.raptor(&words));
    until(LIMIT, "all alive", || user.sees_alive(before + count));
}

/// Returns a user whose containers can create further containers.
fn user_of_containers() -> User {
    User::with_config(&json!({
        "default_server_type": "bare",
        "server_types": {"bare": {"modules": []}},
        "compute_types": {"docker": compute_type()},
    }))
}

fn compute_type() -> serde_json::Value {
    let volumes = [
        format!("{}:/var/run/docker.sock", engine_socket()),
        format!("{}:/usr/bin/docker:ro", client()),
    ];
    let words: Vec<&str> =
        volumes.iter().flat_map(|volume| ["--volume", volume.as_str()]).collect();
    json!({"driver": "docker", "image": image(), "run_arguments": words})
}

/// How long each stage of a recovery took, counted from the moment when four members were killed.
struct RecoveryTimes {
    /// Until the fifth member reported none of them as alive.
    missed: Duration,
    /// Until it reported all of them as failed, or had evicted them.
    failed: Duration,
    /// Until five members were alive.
    replaced: Duration,
}

/// Kills all members except the first at once.
fn lose_four(user: &User) -> RecoveryTimes {
    let rule = json!({"min": 5, "max": 5, "compute_types": ["docker"]});
    for (path, value) in [
        ("compute_types.docker", compute_type()),
        ("server_types.bare", json!({"modules": []})),
        ("default_server_type", json!("bare")),
        ("fleet", json!({"destroy_stopped_after_ms": 1000, "stabilization_window_ms": 2000})),
        ("rules.default", rule),
    ] {
        run(&mut user.raptor(&["config", "set", path, &value.to_string()]));
    }
    let output = user.raptor(&["status", "-o", "json"]).output().unwrap();
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let cluster = format!("label=raptor.cluster={}", status["cluster_id"].as_str().unwrap());
    let format = "{{.ID}} {{.Label \"raptor.name\"}}";
    let listed = docker(&["ps", "--filter", &cluster, "--format", format]);
    let (ids, dead): (Vec<&str>, Vec<&str>) = listed
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(_, name)| *name != "docker-1")
        .unzip();
    assert_eq!(dead.len(), 4, "{listed}");
    let is_dead = |name: &String| dead.contains(&name.as_str());
    docker(&[&["kill"][..], &ids].concat());
    let start = std::time::Instant::now();
    let are_seen = |statuses: &[&str]| names(user, statuses).iter().any(is_dead);
    until(LIMIT, "none alive", || !are_seen(&["alive"]));
    let missed = start.elapsed();
    until(LIMIT, "all failed", || !are_seen(&["alive", "suspect"]));
    let failed = start.elapsed();
    until(LIMIT, "five again", || {
        let alive = names(user, &["alive"]);
        alive.len() == 5 && !alive.iter().any(is_dead)
    });
    RecoveryTimes { missed, failed, replaced: start.elapsed() }
}

/// Returns the names of the members that have one of these statuses in `raptor members`.
fn names(user: &User, statuses: &[&str]) -> Vec<String> {
    let output = user.raptor(&["members", "-o", "json"]).output().unwrap();
    let members: Vec<serde_json::Value> =
        serde_json::from_slice(&output.stdout).unwrap_or_default();
    let has_status = |member: &&serde_json::Value| {
        member["status"].as_str().is_some_and(|status| statuses.contains(&status))
    };
    let matching = members.iter().filter(has_status);
    matching.filter_map(|member| Some(member["name"].as_str()?.to_owned())).collect()
}
