//! Tests machines that the `docker` driver creates.

use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::e2e::hosts::{WORK_LIMIT, configure, names, text};
use crate::support::docker::{Network, docker, image, run_name};
use crate::support::process::reap;
use crate::support::run::Invocation;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

fn sandbox() -> Sandbox {
    let sandbox = Sandbox::new();
    configure(&sandbox, &serde_json::json!({}));
    sandbox.destroys_on_drop();
    sandbox
}

fn spawn(sandbox: &Sandbox, count: u32) -> Invocation {
    let count = count.to_string();
    sandbox.raptor(["spawn", "--compute-type", "docker", "--count", &count]).limit(WORK_LIMIT)
}

/// The containers of the cluster with this id.
fn containers(cluster: &str) -> Vec<String> {
    let filter = format!("label=raptor.cluster={cluster}");
    let listed = docker(&["ps", "--all", "--quiet", "--no-trunc", "--filter", &filter]);
    listed.lines().map(str::to_owned).collect()
}

fn cluster_id(sandbox: &Sandbox) -> String {
    let run = sandbox.raptor(["status", "-o", "json"]).run();
    text(&run.stdout_json()["cluster_id"])
}

fn container_of(sandbox: &Sandbox, name: &str) -> String {
    let filter = format!("label=raptor.cluster={}", cluster_id(sandbox));
    let named = format!("label=raptor.name={name}");
    docker(&["ps", "--all", "--quiet", "--filter", &filter, "--filter", &named])
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stopped_container_is_pruned_only_if_its_disk_has_no_data() {
    let sandbox = sandbox();
    sandbox.spawn(1);
    spawn(&sandbox, 2).success();
    sandbox.wait_for_alive(3);
    let containers = ["docker-1", "docker-2"].map(|name| container_of(&sandbox, name));

    // The document has no record of this volume.
    docker(&["exec", &containers[0], "mkdir", "-p", "/var/lib/raptor/services/data-notes"]);
    docker(&["exec", &containers[0], "touch", "/var/lib/raptor/services/data-notes/volume"]);
    for (container, name) in containers.iter().zip(["docker-1", "docker-2"]) {
        docker(&["kill", container]);
        sandbox.wait_for_status("local-1", name, "failed");
    }

    sandbox.raptor(["prune", "--yes"]).run().status(1).stderr_contains("unknown data on docker-1");
    sandbox.raptor(["prune", "--yes", "docker-2"]).success();
    docker(&["rm", "--volumes", &containers[0]]);
    sandbox.raptor(["prune", "--yes"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn container_is_kept_from_the_moment_that_it_has_a_guest() {
    let sandbox = sandbox();
    sandbox.spawn(1);
    spawn(&sandbox, 1).success();
    let container = container_of(&sandbox, "docker-1");

    docker(&["exec", &container, "raptor", "spawn", "--compute-type", "local", "--no-join"]);
    docker(&["kill", &container]);
    sandbox.wait_for_status("local-1", "docker-1", "failed");

    let prune = sandbox.raptor(["prune", "--yes", "docker-1"]).run();
    prune.status(1).stderr_contains("unknown data on docker-1");
    sandbox.raptor(["prune", "--yes", "--force", "docker-1"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn containers_are_created_restarted_and_destroyed() {
    let sandbox = sandbox();
    spawn(&sandbox, 3).success();
    let members = sandbox.wait_for_alive(3);
    assert_eq!(names(&members), ["docker-1", "docker-2", "docker-3"]);
    assert!(members.iter().all(|member| member["compute_type"] == "docker"), "{members:?}");
    let cluster = cluster_id(&sandbox);
    assert_eq!(containers(&cluster).len(), 3);
    let run = sandbox.raptor(["exec", "--", "hostname"]).success();
    run.stdout_contains("    docker-2: docker-2\n")
        .stdout_contains("3 / 3 node(s) completed / acknowledged\n");
    // Use the real ssh. All host keys are known from the start, including that of the first member.
    for name in ["docker-1", "docker-2", "docker-3"] {
        let run = sandbox.raptor(["ssh", name, "--", "hostname; exit 7"]).run();
        let run = run.status(7).stdout_is(&format!("{name}\n"));
        assert!(!run.stderr.contains("Permanently added"), "{run:?}");
        let output = sandbox.raptor(["ssh", name, "--info-only"]).success();
        output.stdout_contains("StrictHostKeyChecking=yes");
    }

    let restarted = container_of(&sandbox, "docker-2");
    docker(&["restart", "--time", "0", &restarted]);
    sandbox.wait_for_alive(3);
    wait_until(CONVERGENCE_LIMIT, "exec on the machine that was restarted", || {
        let run = sandbox.raptor(["exec", "--on", "name=docker-2", "--", "hostname"]).run();
        if run.stdout.contains("1 / 1 node(s)") { Ok(()) } else { Err(format!("{run:?}")) }
    });

    sandbox.raptor(["destroy", "docker-1", "--yes"]).success();
    assert_eq!(names(&sandbox.wait_for_alive(2)), ["docker-2", "docker-3"]);
    assert_eq!(containers(&cluster).len(), 2);
    spawn(&sandbox, 1).success();
    sandbox.wait_for_alive(3);

    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert!(containers(&cluster).is_empty(), "{:?}", containers(&cluster));
    sandbox.wait_for_silence();
}

/// Uses published ports, as on a Mac. Docker gives a container a new port each time it starts.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machines_are_reached_at_published_ports_even_after_a_restart() {
    let sandbox = Sandbox::new();
    let settings = json!({"driver": "docker", "image": image(), "publish_ssh": true});
    configure(&sandbox, &json!({"compute_types": {"docker": settings}}));
    sandbox.destroys_on_drop();
    spawn(&sandbox, 2).success();
    sandbox.wait_for_alive(2);
    let cluster = cluster_id(&sandbox);
    let ids = containers(&cluster);
    for id in &ids {
        let address = docker(&["port", id, "22"]);
        assert!(address.starts_with("127.0.0.1:") && address.lines().count() == 1, "{address}");
    }
    let contexts = std::fs::read_to_string(sandbox.home().join("contexts.json")).unwrap();
    assert!(contexts.contains("127.0.0.1"), "{contexts}");

    // Restart one container at a time, so that the members find each other at their old addresses.
    for id in &ids {
        docker(&["restart", "--time", "0", id]);
    }
    wait_until(CONVERGENCE_LIMIT, "exec on both machines", || {
        let run = sandbox.raptor(["exec", "--", "true"]).run();
        if run.stdout.contains("2 / 2 node(s)") { Ok(()) } else { Err(format!("{run:?}")) }
    });
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert!(containers(&cluster).is_empty());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn docker_network_that_isolates_containers_is_reported() {
    let network = Network::create_isolated();
    let sandbox = Sandbox::new();
    configure(
        &sandbox,
        &json!({"compute_types": {"docker": {
            "driver": "docker", "image": image(), "network": network.id,
        }}}),
    );
    sandbox.destroys_on_drop();
    let run = spawn(&sandbox, 2).run().status(3);
    run.stderr_contains("(enable_icc=false)").stderr_contains(&network.id);
    // The first machine founded the cluster and is not affected.
    sandbox.wait_for_alive(1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn local_processes_and_containers_form_one_cluster() {
    let sandbox = sandbox();
    sandbox.raptor(["spawn", "--count", "2"]).success();
    spawn(&sandbox, 1).success();
    let members = sandbox.wait_for_alive(3);
    assert_eq!(names(&members), ["docker-1", "local-1", "local-2"]);
    let run = sandbox.raptor(["exec", "--", "echo", "here"]).success();
    run.stdout_contains("3 / 3 node(s) completed / acknowledged\n");
    let run = sandbox.raptor(["ssh", "docker-1", "--", "cat /proc/sys/kernel/hostname"]);
    run.success().stdout_is("docker-1\n");
    let cluster = cluster_id(&sandbox);
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert!(containers(&cluster).is_empty());
    sandbox.wait_for_silence();
}

/// Returns the cluster ID from the container that the first `spawn` requested, once that container
/// exists.
fn requested_cluster(sandbox: &Sandbox) -> Option<String> {
    let directory = sandbox.files();
    let file = directory.iter().find(|file| file.to_string_lossy().contains("founding"))?;
    let text = std::fs::read(sandbox.home().join(file)).ok()?;
    let founding: Value = serde_json::from_slice(&text).ok()?;
    let request_id = founding["machines"].as_object()?.keys().next()?.clone();
    let filter = format!("label=raptor.request_id={request_id}");
    let format = "{{.Label \"raptor.cluster\"}}";
    let output = Command::new("docker")
        .args(["ps", "--all", "--filter", &filter, "--format", format])
        .output()
        .ok()?;
    let cluster = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    (!cluster.is_empty()).then_some(cluster)
}

/// Starts `spawn` and kills it as soon as the first container exists. Returns the cluster ID.
fn interrupt_first_spawn(sandbox: &Sandbox) -> String {
    let running = spawn(sandbox, 2).start();
    let cluster = wait_until(CONVERGENCE_LIMIT, "a first container", || {
        requested_cluster(sandbox).ok_or("none yet")
    });
    running.signal(Signal::KILL);
    running.finish(CONVERGENCE_LIMIT).status(-9);
    cluster
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroy_removes_the_machines_of_an_interrupted_first_spawn() {
    let sandbox = sandbox();
    let cluster = interrupt_first_spawn(&sandbox);
    // The engine may still complete the last request.
    wait_until(CONVERGENCE_LIMIT, "all of it destroyed", || {
        let _nothing_left = sandbox.raptor(["destroy", "--all", "--yes"]).run();
        let left = containers(&cluster);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn next_spawn_continues_an_interrupted_first_spawn() {
    let sandbox = sandbox();
    let cluster = interrupt_first_spawn(&sandbox);
    spawn(&sandbox, 2).success();
    assert_eq!(cluster_id(&sandbox), cluster, "another cluster was founded beside it");
    assert_eq!(names(&sandbox.wait_for_alive(2)), ["docker-1", "docker-2"]);
    assert_eq!(containers(&cluster).len(), 2, "what was made already was not taken up");
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert!(containers(&cluster).is_empty(), "{:?}", containers(&cluster));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_with_a_new_address_is_found_through_its_driver() {
    // In the default network, other tests free and take addresses at any time.
    let network = Network::create();
    let sandbox = sandbox();
    let settings = json!({"driver": "docker", "image": image(), "network": network.id});
    configure(&sandbox, &json!({"compute_types": {"docker": settings}}));
    spawn(&sandbox, 1).success();
    sandbox.wait_for_alive(1);
    let machine = container_of(&sandbox, "docker-1");
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = || docker(&["inspect", "-f", format, &machine]);
    let before = address();
    docker(&["stop", "--time", "0", &machine]);
    let label = format!("{}={}", crate::support::docker::LABEL, crate::support::docker::run_name());
    let run = ["run", "--detach", "--label", &label, "--network", &network.id, "--ip", &before];
    let squatter = docker(&[&run[..], &[&image(), "sleep", "600"]].concat());
    docker(&["start", &machine]);
    let moved = address() != before;
    let outcome = wait_until(CONVERGENCE_LIMIT, "an answer", || {
        let run = sandbox.raptor(["members"]).run();
        if run.code() == 0 { Ok(run) } else { Err(format!("{run:?}")) }
    });
    docker(&["rm", "--force", &squatter]);
    assert!(moved, "it was where it had been: {outcome:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stopped_containers_are_not_replaced_and_can_be_started_again() {
    let sandbox = sandbox();
    spawn(&sandbox, 2).success();
    sandbox.wait_for_alive(2);
    sandbox.raptor(["scale", "2"]).success();
    let cluster = cluster_id(&sandbox);
    let machines = ["docker-1", "docker-2"].map(|name| container_of(&sandbox, name));
    docker(&["stop", &machines[1]]);
    wait_until(CONVERGENCE_LIMIT, "the announced stop", || {
        let status = sandbox.raptor(["status"]).run().stdout;
        let is_announced = status.contains("docker-2 was shut down or is restarting\n");
        if is_announced { Ok(()) } else { Err(status) }
    });
    let planned = sandbox.raptor(["agent", "start", "--dry-run"]).success();
    planned.stdout_contains("start docker-2 on docker\n");
    sandbox
        .raptor(["agent", "start"])
        .success()
        .stderr_contains("docker-2 on docker: starting it\n");
    sandbox.wait_for_alive(2);
    // `start` also works when no member is reachable.
    docker(&["stop", &machines[0], &machines[1]]);
    sandbox.raptor(["agent", "start"]).limit(WORK_LIMIT).success();
    sandbox.wait_for_alive(2);
    assert_eq!(containers(&cluster).len(), 2);
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroying_a_container_removes_its_volumes() {
    let template = crate::support::docker::image();
    let label = format!("{}={}", crate::support::docker::LABEL, crate::support::docker::run_name());
    let made = docker(&["create", "--label", &label, &template, "true"]);
    let image = docker(&["commit", "--change", "VOLUME /data", &made]);
    docker(&["rm", &made]);
    let sandbox = Sandbox::new();
    let settings = serde_json::json!({"docker": {"driver": "docker", "image": image}});
    configure(&sandbox, &serde_json::json!({"compute_types": settings}));
    sandbox.destroys_on_drop();
    spawn(&sandbox, 1).success();
    let machine = container_of(&sandbox, "docker-1");
    let volume = docker(&["inspect", "-f", "{{range .Mounts}}{{.Name}}{{end}}", &machine]);
    docker(&["volume", "inspect", &volume]);
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    let gone = crate::support::docker::try_docker(&["volume", "inspect", &volume]);
    docker(&["rmi", "--force", &image]);
    assert!(gone.is_err(), "the volume {volume} is still there");
}

/// The lines with the cluster's own key in a container's `authorized_keys`.
fn cluster_lines(machine: &str) -> Vec<String> {
    let text = docker(&["exec", machine, "cat", "/root/.ssh/authorized_keys"]);
    text.lines().filter(|line| line.ends_with(" cluster-ssh")).map(str::to_owned).collect()
}

/// A later member, which only knows the cluster's key, logs in to a machine that was created before
/// it joined.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn later_member_logs_in_to_older_machines_with_the_cluster_ssh_key() {
    let sandbox = sandbox();
    spawn(&sandbox, 1).success();
    sandbox.raptor(["spawn", "--compute-type", "local"]).success();
    let machine = container_of(&sandbox, "docker-1");
    let first = wait_until(CONVERGENCE_LIMIT, "the cluster's key in the container", || {
        <[String; 1]>::try_from(cluster_lines(&machine)).map_err(|lines| format!("{lines:?}"))
    });
    let home = sandbox.machine("local-1");
    assert!(!home.join("ssh").exists(), "it has a key of its own");
    let home = home.to_str().unwrap();
    let log_in = || {
        let run = sandbox.raptor(["--home", home, "ssh", "docker-1", "--", "hostname; exit 7"]);
        let run = run.run();
        if run.code() == 7 && run.stdout == "docker-1\n" { Ok(()) } else { Err(format!("{run:?}")) }
    };
    wait_until(CONVERGENCE_LIMIT, "the later one is sealed to, and logs in", log_in);
    // The key is not stored unencrypted on any machine.
    let clear = sandbox.files().into_iter().find(|file| {
        let text = std::fs::read(sandbox.home().join(file)).unwrap_or_default();
        let is_key = String::from_utf8_lossy(&text).contains("BEGIN OPENSSH PRIVATE KEY");
        is_key && !file.starts_with("ssh")
    });
    assert_eq!(clear, None);

    // The evicted member knows the key, so `secret ls` marks the key for rotation.
    sandbox.raptor(["evict", "local-1", "--yes"]).success();
    wait_until(CONVERGENCE_LIMIT, "it is listed", || {
        let rows = sandbox.raptor(["secret", "ls", "-o", "json"]).success().stdout_json();
        let row = rows.as_array().unwrap().iter().find(|row| row["name"] == "cluster-ssh").cloned();
        let row = row.unwrap();
        if row["rotate"][0]["node"] == "local-1" { Ok(()) } else { Err(row.to_string()) }
    });
    sandbox.raptor(["secret", "set", "cluster-ssh"]).stdin("mine").run().status(1);
    sandbox.raptor(["secret", "rotate", "cluster-ssh"]).success();
    wait_until(CONVERGENCE_LIMIT, "the new key, and the new one alone", || {
        let lines = cluster_lines(&machine);
        if lines.len() == 1 && lines != first { Ok(()) } else { Err(format!("{lines:?}")) }
    });
    sandbox.raptor(["ssh", "docker-1", "--", "true"]).success();
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ssh_keys_of_a_stolen_laptop_open_no_machine() {
    let sandbox = sandbox();
    sandbox.spawn(1);
    spawn(&sandbox, 1).success();
    let machine = container_of(&sandbox, "docker-1");
    let accepted = || docker(&["exec", &machine, "cat", "/root/.ssh/authorized_keys"]);
    let stolen = wait_until(CONVERGENCE_LIMIT, "the laptop's key and the cluster's", || {
        Some(accepted()).filter(|keys| keys.lines().count() == 2).ok_or_else(accepted)
    });
    let report = docker(&["exec", &machine, "raptor", "evict", "--stolen", "local-1", "--yes"]);
    wait_until(CONVERGENCE_LIMIT, "only a new key of the cluster", || {
        let keys = accepted();
        if keys.lines().count() == 1 && !stolen.contains(&keys) {
            Ok(())
        } else {
            Err(format!("{keys} {report}"))
        }
    });
    assert!(docker(&["exec", &machine, "raptor", "members"]).contains("docker-1"));
    docker(&["rm", "--force", "--volumes", &machine]);
}

/// Docker versions before 20.10.10 fail `clone3` with "not permitted".
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn raptor_runs_in_docker_engines_that_refuse_clone3() {
    let directory = tempfile::tempdir().unwrap();
    let profile = directory.path().join("old-engine.json");
    let refused = serde_json::json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [{"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": 1}],
    });
    std::fs::write(&profile, refused.to_string()).unwrap();
    let binary_mount = format!("{}:/usr/bin/raptor:ro", env!("CARGO_BIN_EXE_raptor"));
    let label = format!("raptor.test.run={}", run_name());
    let security = format!("seccomp={}", profile.display());
    let script = "raptor spawn --count 2 >&2 && raptor exec -- true && raptor destroy --all --yes";
    let options = ["run", "--rm", "--init", "--label", &label, "--security-opt", &security];
    let output =
        docker(&[&options[..], &["-v", &binary_mount, &image(), "sh", "-c", script]].concat());
    assert!(output.contains("2 / 2 node(s) completed"), "{output}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cluster_restored_elsewhere_does_not_touch_the_running_original() {
    let real = sandbox();
    let other = sandbox();
    spawn(&real, 1).success();
    real.wait_for_alive(1);
    let cluster = cluster_id(&real);
    let container = container_of(&real, "docker-1");
    real.raptor(["config", "set", "default_compute_type", "\"docker\""]).success();
    real.raptor(["scale", "1"]).success();
    let backups = real.path().join("backups").display().to_string();
    real.raptor(["backup", &backups]).success();
    let key = real.raptor(["secret", "recovery"]).success().stdout.trim().to_owned();
    let restore = ["restore", &backups, "--key", &key, "--compute-type", "local"];

    let refused = other.raptor(restore).limit(WORK_LIMIT).run().status(1);
    refused.stderr_contains("cluster default still exists: 1 found");
    assert!(other.files().iter().all(|file| file.ends_with("mutable_config.json")));
    let forced = other.raptor(restore).arg("--force").limit(WORK_LIMIT).success();
    forced.stderr_contains("old machine, left as it is: docker-1 is running (docker, ");
    // Give the restored cluster a rule too. It must still leave the original's container alone.
    other.raptor(["scale", "2"]).success();
    other.wait_for_alive(2);
    assert_eq!(containers(&cluster).len(), 1);
    assert_eq!(container_of(&real, "docker-1"), container);
    real.raptor(["exec", "--", "hostname"]).success().stdout_contains("    docker-1: docker-1\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn expired_container_is_removed_although_every_process_was_killed() {
    let sandbox = sandbox();
    let name = format!("brief-{}", std::process::id());
    spawn(&sandbox, 1).args(["--ttl", "10s", "--no-join", "--name", &name]).success();
    reap(|| sandbox.processes()).unwrap();
    let filter = format!("label=raptor.name={name}");
    wait_until(CONVERGENCE_LIMIT, "the container is removed", || {
        let left = docker(&["ps", "--all", "--quiet", "--filter", &filter]);
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    assert!(!sandbox.home().join("recovery").exists(), "{:?}", sandbox.files());
}
