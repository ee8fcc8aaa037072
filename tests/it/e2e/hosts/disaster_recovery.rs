//! Tests that the last surviving container rebuilds the fleet. Each container can use the Docker
//! engine through its socket. The tests use `docker ps` to see which machines exist, independently
//! of raptor.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::hosts::{WORK_LIMIT, configure, text};
use crate::support::docker::{docker, image, try_docker};
use crate::support::sandbox::Sandbox;
use crate::support::wait::{stays, wait_until};

/// How long the last member may take to repair the fleet.
const REPAIR_LIMIT: Duration = Duration::from_secs(120);

/// The path of the Docker engine's socket.
fn engine_socket() -> String {
    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    host.strip_prefix("unix://").unwrap_or("/var/run/docker.sock").to_owned()
}

/// The path of the Docker client, which needs only the C library.
fn docker_client() -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|directory| directory.join("docker"));
    let found: Option<PathBuf> = found.into_iter().find(|file| file.is_file());
    std::fs::canonicalize(found.expect("docker is installed")).unwrap().display().to_string()
}

/// The names of the cluster's running containers, and of its stopped ones.
pub(super) fn containers(cluster: &str) -> (BTreeSet<String>, BTreeSet<String>) {
    let filter = format!("label=raptor.cluster={cluster}");
    let format = "{{.State}} {{.Label \"raptor.name\"}}";
    let listed = docker(&["ps", "--all", "--filter", &filter, "--format", format]);
    let lines = listed.lines().filter_map(|line| line.split_once(' '));
    let (running, others): (Vec<_>, Vec<_>) = lines.partition(|(state, _)| *state == "running");
    let names = |entries: Vec<(&str, &str)>| -> BTreeSet<String> {
        entries.into_iter().map(|(_, name)| name.to_owned()).collect()
    };
    (names(running), names(others))
}

/// Kills several containers at once.
pub(super) fn kill(cluster: &str, names: &[&String]) {
    let ids: Vec<String> = names.iter().map(|name| container(cluster, name)).collect();
    let arguments = ["kill".to_owned()].into_iter().chain(ids);
    let killed = Command::new("docker").args(arguments).output().unwrap();
    assert!(killed.status.success(), "{killed:?}");
}

/// Returns the ID of the container that runs the machine `name`.
pub(super) fn container(cluster: &str, name: &str) -> String {
    let cluster = format!("label=raptor.cluster={cluster}");
    let name = format!("label=raptor.name={name}");
    docker(&["ps", "--all", "--quiet", "--filter", &cluster, "--filter", &name])
}

/// Creates a cluster of `count` containers that can create more containers, with a rule that keeps
/// this number. `run_arguments` is added to `docker run`. Returns the sandbox and the cluster ID.
pub(super) fn fleet_of(count: usize, run_arguments: &[&str]) -> (Sandbox, String) {
    let sandbox = Sandbox::new();
    sandbox.destroys_on_drop();
    let socket = engine_socket();
    let volumes = [
        format!("{socket}:/var/run/docker.sock"),
        format!("{}:/usr/bin/docker:ro", docker_client()),
    ];
    let mut arguments: Vec<&str> =
        volumes.iter().flat_map(|volume| ["--volume", volume.as_str()]).collect();
    arguments.extend(run_arguments);
    let compute_type = json!({"driver": "docker", "image": image(), "run_arguments": arguments});
    configure(&sandbox, &json!({"compute_types": {"docker": compute_type.clone()}}));
    let arguments = ["spawn", "--compute-type", "docker", "--count", &count.to_string()];
    sandbox.raptor(arguments).limit(WORK_LIMIT).success();
    sandbox.wait_for_alive(count);
    // The members cannot read the user's configuration file, so these settings must be in the
    // document.
    let rule = json!({"min": count, "max": count, "compute_types": ["docker"]});
    for (path, value) in [
        ("compute_types.docker", compute_type),
        ("server_types.bare", json!({"modules": []})),
        ("default_server_type", json!("bare")),
        ("user.motto", json!("kept")),
        ("fleet", json!({"destroy_stopped_after_ms": 1000, "stabilization_window_ms": 2000})),
        ("rules.default", rule),
    ] {
        sandbox.raptor(["config", "set", path, &value.to_string()]).success();
    }
    let status = sandbox.raptor(["status", "-o", "json"]).run().stdout_json();
    let cluster = text(&status["cluster_id"]);
    (sandbox, cluster)
}

/// Waits until exactly `count` containers exist and are running, and checks that there were never
/// more.
fn wait_for_exactly(cluster: &str, count: usize) -> BTreeSet<String> {
    wait_until(REPAIR_LIMIT, &format!("exactly {count} containers"), || {
        let (running, others) = containers(cluster);
        assert!(running.len() <= count, "more than were asked for: {running:?}");
        let is_settled = running.len() == count && others.is_empty();
        if is_settled { Ok(running) } else { Err(format!("{running:?} run, {others:?} do not")) }
    })
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn last_running_container_recreates_the_others() {
    const COUNT: usize = 3;
    let (sandbox, cluster) = fleet_of(COUNT, &[]);
    // In the first round, the first member survives. In the second round, the survivor is a machine
    // that another container created, which the CLI does not know yet.
    for round in 0..2 {
        let before = wait_for_exactly(&cluster, COUNT);
        sandbox.wait_for_alive(COUNT);
        let survivor = if round == 0 {
            before.iter().next().unwrap()
        } else {
            before
                .iter()
                .find(|name| !["docker-1", "docker-2", "docker-3"].contains(&name.as_str()))
                .unwrap()
        };
        let dead: Vec<&String> = before.iter().filter(|name| *name != survivor).collect();
        kill(&cluster, &dead);
        let started = Instant::now();
        // The replacements install Docker, because the dead members had an engine. A container that
        // could not become a member is destroyed, and another one is created.
        let after = wait_until(WORK_LIMIT, "as many members as containers, and the same", || {
            let running = wait_for_exactly(&cluster, COUNT);
            let listed = sandbox.raptor(["members", "-o", "json"]).run();
            let members: Vec<serde_json::Value> =
                serde_json::from_str(&listed.stdout).map_err(|_| format!("{listed:?}"))?;
            let alive = members.iter().filter(|member| member["status"] == "alive");
            let seen: BTreeSet<String> = alive.map(|member| text(&member["name"])).collect();
            if seen == running { Ok(seen) } else { Err(format!("{seen:?}, {running:?} run")) }
        });
        sandbox.wait_for_alive(COUNT);
        eprintln!("{survivor} made {COUNT} after {:?}", started.elapsed());
        assert_eq!(before.intersection(&after).collect::<Vec<_>>(), [survivor]);
        sandbox.raptor(["config", "get", "user.motto"]).success().stdout_is("\"kept\"\n");
    }
    stays(Duration::from_secs(5), "as many as asked for", || {
        let (running, others) = containers(&cluster);
        let is_settled = running.len() == COUNT && others.is_empty();
        if is_settled { Ok(()) } else { Err(format!("{running:?}, {others:?}")) }
    });
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    let left = try_docker(&[
        "ps",
        "--all",
        "--quiet",
        "--filter",
        &format!("label=raptor.cluster={cluster}"),
    ]);
    assert_eq!(left.as_deref(), Ok(""));
}

/// A script that kills all agents in a container, but leaves the container running. The quotes keep
/// the script from matching itself.
const KILL_AGENTS: &str = "pids=
for process in /proc/[0-9]*; do
    case $(tr '\\0' ' ' <\"$process/cmdline\" 2>/dev/null) in
        *raptor' --home '*' agent run'*) pids=\"$pids ${process#/proc/}\" ;;
        *raptor' --home '*' agent supervise'*) pids=\"$pids ${process#/proc/}\" ;;
    esac
done
[ -n \"$pids\" ] && kill -9 $pids";

/// A script that lists the SSH master processes in a container.
const MASTERS: &str = "for process in /proc/[0-9]*; do
    case $(tr '\\0' ' ' <\"$process/cmdline\" 2>/dev/null) in 'ssh -M'*) echo \"$process\" ;; esac
done";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn another_member_takes_over_when_the_creator_of_a_machine_is_killed() {
    const COUNT: usize = 3;
    let (sandbox, cluster) = fleet_of(COUNT, &[]);
    let before = wait_for_exactly(&cluster, COUNT);
    let lost = before.iter().next_back().unwrap();
    kill(&cluster, &[lost]);
    let masters = |id: &str| try_docker(&["exec", id, "sh", "-c", MASTERS]).unwrap_or_default();
    let driver = wait_until(REPAIR_LIMIT, "a member that makes another machine", || {
        let mut others = before.iter().filter(|name| *name != lost);
        let driver = others.find(|name| !masters(&container(&cluster, name)).is_empty());
        driver.ok_or("nobody is logged in anywhere")
    });
    let id = container(&cluster, driver);
    docker(&["exec", &id, "sh", "-c", KILL_AGENTS]);
    wait_until(Duration::from_secs(10), "no ssh left running", || {
        let left = masters(&id);
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
    let agree = |spared: &BTreeSet<String>| {
        let (running, others) = containers(&cluster);
        let run = sandbox.raptor(["members", "-o", "json"]).run();
        let members: Vec<Value> = serde_json::from_str(&run.stdout).unwrap_or_default();
        let alive = members.iter().filter(|member| member["status"] == "alive");
        let alive: BTreeSet<String> = alive.map(|member| text(&member["name"])).collect();
        let is_settled = &running - spared == alive && alive.len() == COUNT && others.is_empty();
        if is_settled {
            Ok(())
        } else {
            Err(format!("{alive:?} alive, {running:?} run, {others:?}"))
        }
    };
    // Its machine is still running, so the cluster replaces the member but does not destroy the
    // machine. The user does that.
    let spared = [driver.clone()].into();
    // Both replacements install Docker, and the second one is requested only after a minute.
    wait_until(WORK_LIMIT, "as many members as containers, and the same", || agree(&spared));
    sandbox.raptor(["prune", "--yes"]).limit(WORK_LIMIT).success();
    wait_until(REPAIR_LIMIT, "nothing left behind", || agree(&BTreeSet::new()));
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
}
