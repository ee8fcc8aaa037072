//! Tests the automatic failover of a container whose host loses its network, reboots or shuts down.

mod two_sites;

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::e2e::hosts::images::{PACKAGES, add, allow_containers, host, site};
use crate::e2e::hosts::{Site, WORK_LIMIT, text};
use crate::support::container::Container;
use crate::support::docker::{docker, image_with, small_image};
use crate::support::wait::{stays, wait_until};

/// A script that logs its container's ID and the uptime ten times per second. The times of all
/// hosts are comparable, because the hosts share one kernel.
const WRITER: &str = "trap 'exit 0' TERM
while :; do read now _ < /proc/uptime; echo $HOSTNAME $now >> /data/log; sleep 0.1; done
";

const LOG: &str = "/var/lib/docker/volumes/cut_data/_data/log";

/// Returns the container ID and the time of each line that [`WRITER`] has logged on `host`.
fn log(host: &Container) -> Vec<(String, f64)> {
    parse_log(&host.sh(&format!("cat {LOG} 2>/dev/null || true")))
}

fn parse_log(text: &str) -> Vec<(String, f64)> {
    let line = |line: &str| {
        line.split_once(' ').and_then(|(id, at)| Some((id.to_owned(), at.parse().ok()?)))
    };
    text.lines().filter_map(line).collect()
}

fn wait_for_lines(host: &Container) {
    let before = log(host).len();
    wait_until(WORK_LIMIT, "new lines", || (log(host).len() > before).then_some(()).ok_or("none"));
}

pub(super) fn wait_for_status(host: &Container, part: &str) {
    wait_until(2 * WORK_LIMIT, part, || {
        let status = host.sh("raptor status 2>&1 || true");
        if status.contains(part) { Ok(()) } else { Err(status) }
    });
}

/// Drops all traffic to and from `host`, or restores its network if `is_cut` is false.
pub(super) fn set_cut_off(host: &Container, is_cut: bool) {
    let chain = |hook, side| {
        format!("chain {hook} {{ type filter hook {hook} priority 0; {side}name eth0 drop; }}")
    };
    let rules =
        format!("table inet cut {{\n{}\n{}\n}}", chain("input", "iif"), chain("output", "oif"));
    host.nft(if is_cut { &rules } else { "delete table inet cut" });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn container_of_an_owner_that_is_cut_off_ends_first_and_stays_down_after_a_boot() {
    let site = site();
    let names = ["a", "b", "c"];
    let hosts = names.map(|name| host(&site, name));
    add(&site, &hosts.each_ref());
    let sandbox = &site.sandbox;
    let directory = site.sandbox.path().join("cut");
    // `just snapshots` sets this variable to 120.
    let seconds =
        std::env::var("RAPTOR_TEST_FAILOVER").map_or(20, |seconds| seconds.parse().unwrap());
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("writer.sh"), WRITER).unwrap();
    let file = format!(
        "services:
  db:
    image: {}
    command: sh /writer.sh
    restart: always
    volumes: ['data:/data', './writer.sh:/writer.sh:ro']
volumes: {{data: {{x-raptor: {{pause: 30s, failover: {seconds}s}}}}}}
",
        small_image()
    );
    fs::write(directory.join("compose.yaml"), file).unwrap();
    let deployed =
        sandbox.raptor(["deploy"]).current_dir(&directory).limit(2 * WORK_LIMIT).success();
    deployed.stderr_contains("cut fails over to");
    let copy = wait_until(WORK_LIMIT, "the lease", || {
        let copy =
            sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json()[0]["copy"]
                .clone();
        if copy["failover"]["is_ready"] == true { Ok(copy) } else { Err(copy) }
    });
    let find = |name: &Value| &hosts[names.iter().position(|known| *known == text(name)).unwrap()];
    let owner = find(&copy["owner"]);
    let standby = find(&copy["standbys"][0]);
    wait_until(WORK_LIMIT, "the image on the standby", || {
        if standby.sh("docker images --quiet").is_empty() { Err("none") } else { Ok(()) }
    });

    // Suspend the owner's agent and engine, so that neither can stop the task. When the engine
    // resumes, it wants to restart the container.
    let writer = log(owner).remove(0).0;
    let cut_at = Instant::now();
    set_cut_off(owner, true);
    owner.sh("pkill -STOP -f 'agent (run|supervise)'; pkill -STOP -x dockerd");
    let first = wait_until(WORK_LIMIT + Duration::from_secs(seconds), "the failover", || {
        log(standby).into_iter().find(|line| line.0 != writer).ok_or("none")
    });
    println!("it wrote again {:?} after the cut", cut_at.elapsed());
    owner.sh("pkill -CONT -f 'agent (run|supervise)'; pkill -CONT -x dockerd");
    wait_for_status(owner, "has stopped its tasks with data");
    let written = log(owner);
    assert!(written.last().unwrap().1 < first.1, "{:?} and {first:?}", written.last());
    let is_down = || if log(owner) == written { Ok(()) } else { Err("it writes") };
    stays(Duration::from_secs(2), "its old task", is_down);

    owner.kill();
    owner.boot();
    set_cut_off(owner, true);
    allow_containers(owner);
    owner.sh("rm -rf /run/docker /run/containerd; /usr/local/lib/raptor/boot >/dev/null 2>&1 &");
    wait_for_status(owner, "has stopped its tasks with data");
    wait_until(WORK_LIMIT, "its engine", || {
        let output = owner.sh("docker ps 2>/dev/null || true");
        if output.is_empty() { Err("no answer") } else { Ok(()) }
    });
    stays(Duration::from_secs(2), "its old task", is_down);

    set_cut_off(owner, false);
    wait_for_status(standby, "had diverging writes");
    wait_for_lines(standby);
    assert_eq!(is_down(), Ok(()));
    assert_eq!(log(standby).pop().unwrap().0, first.0, "its container was replaced");
}

/// Deploys `writer` with automatic failover on three hosts with systemd. Returns the owner, the standby
/// and the witness, once the app could fail over.
fn deploy_under_systemd(site: &Site, writer: &str) -> [Container; 3] {
    let image = image_with(PACKAGES);
    let mut hosts = ["a", "b", "c"]
        .map(|name| Container::start_with_cgroup2(&image, name, &site.network, &site.key));
    for host in &hosts {
        host.sh("systemctl start docker.service");
        site.slave(&[&site.destination(host)]).success();
    }

    let directory = site.sandbox.path().join("cut");
    let compose = format!(
        "services:
  db:
    image: {}
    command: sh /writer.sh
    stop_grace_period: 120s
    volumes: ['data:/data', './writer.sh:/writer.sh:ro']
volumes: {{data: {{x-raptor: {{pause: 30s, failover: 20s}}}}}}
",
        small_image()
    );
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), compose).unwrap();
    fs::write(directory.join("writer.sh"), writer).unwrap();
    site.sandbox.raptor(["deploy"]).current_dir(&directory).limit(2 * WORK_LIMIT).success();

    let copy = wait_until(WORK_LIMIT, "the lease", || {
        let volumes = site.sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
        let copy = volumes[0]["copy"].clone();
        if copy["failover"]["is_ready"] == true { Ok(copy) } else { Err(copy) }
    });
    hosts.sort_by_key(|host| {
        (host.name != text(&copy["owner"]), host.name != text(&copy["standbys"][0]))
    });
    wait_until(WORK_LIMIT, "the image on the standby", || {
        if hosts[1].sh("docker images --quiet").is_empty() { Err("none") } else { Ok(()) }
    });
    hosts
}

/// Returns the log on the disk of a `host` that is switched off.
fn log_on_disk(site: &Site, host: &Container) -> Vec<(String, f64)> {
    let copy = site.sandbox.path().join("old-log");
    docker(&["cp", &format!("{}:{LOG}", host.id), copy.to_str().unwrap()]);
    parse_log(&fs::read_to_string(copy).unwrap())
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn shutdown_of_the_owner_hands_over_every_write() {
    let site = Site::new();
    let [owner, standby, _witness] = &deploy_under_systemd(&site, WRITER);
    wait_until(WORK_LIMIT, "the unpacked copy", || {
        let volumes = standby.sh("raptor volume ls");
        if volumes.contains("(unpacked copy)") { Ok(()) } else { Err(volumes) }
    });

    owner.shut_down();

    let old = log_on_disk(&site, owner);
    let new = log(standby);
    assert!(
        new.len() > old.len() && new.starts_with(&old),
        "{:?} and {:?}",
        old.last(),
        new.last()
    );
    println!("the app was down for {:.1} s", new[old.len()].1 - old.last().unwrap().1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn shutdown_of_the_whole_cluster_moves_nothing_even_if_the_owner_boots_last() {
    let site = Site::new();
    let hosts @ [owner, standby, witness] = &deploy_under_systemd(&site, WRITER);

    std::thread::scope(|scope| {
        for host in hosts {
            scope.spawn(|| host.shut_down());
        }
    });
    let old = log_on_disk(&site, owner);
    for host in [standby, witness] {
        host.boot();
        host.sh("systemctl start docker.service");
    }

    wait_for_status(standby, "raptor volume recover cut_data");
    stays(Duration::from_secs(30), "the data's place", || {
        if log(standby).is_empty() { Ok(()) } else { Err("it has moved") }
    });
    owner.boot();
    owner.sh("systemctl start docker.service");
    wait_for_lines(owner);
    assert!(log(owner).starts_with(&old));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn fence_kills_a_task_that_outlasts_its_lease_during_a_shutdown() {
    let site = Site::new();
    // This writer ignores SIGTERM.
    let [owner, standby, _witness] = &deploy_under_systemd(&site, &WRITER.replace("exit 0", ""));

    // Without the agent, nothing renews the lease, and only the fence can stop the task in time.
    let writer = log(owner).remove(0).0;
    owner.sh("systemctl stop raptor.service");
    owner.shut_down();
    let first = wait_until(WORK_LIMIT, "the failover", || {
        log(standby).into_iter().find(|line| line.0 != writer).ok_or("none")
    });

    let last = log_on_disk(&site, owner).pop().unwrap();
    assert!(last.1 < first.1, "two writers: {last:?} and {first:?}");
}
