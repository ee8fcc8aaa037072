//! Tests hosts that shut down or lose power.

use std::fs;

use crate::e2e::hosts::images::PACKAGES;
use crate::e2e::hosts::{Site, WORK_LIMIT};
use crate::support::container::Container;
use crate::support::docker::{image_with, small_image};
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installation_and_copied_files_survive_a_power_cut() {
    let site = Site::new();
    let host = Container::start_on_loop_disk("one", &site.network, &site.key);
    site.slave(&[&site.destination(&host)]).success();
    host.cut_power();
    host.boot();
    host.sh("/usr/local/lib/raptor/boot");
    wait_until(WORK_LIMIT, "the agent", || {
        let members = host.sh("raptor members 2>&1 || true");
        if members.contains("alive") { Ok(()) } else { Err(members) }
    });

    let file = site.sandbox.path().join("copied");
    fs::write(&file, "saved").unwrap();
    site.sandbox.raptor(["cp"]).arg(&file).arg("one:/srv/copied").success();
    host.cut_power();
    host.boot();
    assert_eq!(host.sh("cat /srv/copied"), "saved");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn slave_repairs_the_only_member_if_its_installation_is_damaged() {
    let site = Site::new();
    let host = site.host("one");
    site.slave(&[&site.destination(&host)]).success();
    let before = site.sandbox.wait_for_alive(1);

    for damage in
        ["truncate -s 0 boot", "truncate -s 0 current/raptor", "rm -r ./* ../../bin/raptor"]
    {
        host.kill();
        host.boot();
        host.sh(&format!("cd /usr/local/lib/raptor; {damage}"));

        site.slave(&[&site.destination(&host)]).success();
        assert_eq!(site.sandbox.wait_for_alive(1)[0]["id"], before[0]["id"], "{damage}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_and_gateway_outlive_the_tasks_at_a_shutdown_and_destroy_names_the_volume() {
    shut_down_and_destroy("{}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_and_gateway_outlive_the_tasks_even_with_live_restore() {
    shut_down_and_destroy(r#"{"live-restore": true}"#);
}

/// Checks that the agent and the gateway outlive a task during a shutdown, and then destroys the
/// cluster. `settings` is the content of Docker's `daemon.json`.
fn shut_down_and_destroy(settings: &str) {
    let site = Site::new();
    let host =
        Container::start_with_cgroup2(&image_with(PACKAGES), "one", &site.network, &site.key);
    host.sh(&format!("mkdir -p /etc/docker; echo '{settings}' >/etc/docker/daemon.json"));
    host.sh("systemctl restart docker.service");
    site.slave(&[&site.destination(&host)]).success();

    // The task takes a while to stop, and then records which processes of the host still run.
    host.sh(r"cat >/srv/task.sh <<'END'
trap 'sleep 3; cat /host/[0-9]*/cmdline >/srv/seen; exit' TERM
: >/srv/ready
while :; do sleep 0.1; done
END");
    let directory = site.sandbox.path().join("shop");
    let compose = format!(
        "services:
  db:
    image: {}
    command: sh /srv/task.sh
    stop_grace_period: 60s
    volumes: ['data:/data', '/srv:/srv', '/proc:/host:ro']
volumes: {{data: {{}}}}
",
        small_image()
    );
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), compose).unwrap();
    site.sandbox.raptor(["deploy", "--yes"]).current_dir(&directory).limit(WORK_LIMIT).success();
    wait_until(WORK_LIMIT, "the task's signal handler", || {
        let files = host.sh("ls /srv");
        if files.contains("ready") { Ok(()) } else { Err(files) }
    });

    host.shut_down();
    host.boot();
    let seen = host.sh("cat /srv/seen").replace('\0', " ");
    assert!(seen.contains("agent run") && seen.contains("agent gateway"), "{seen}");

    host.sh("systemctl start docker.service");
    let destroyed = site.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    destroyed.stderr_contains("kept the Docker volume shop_data");
    assert_eq!(host.sh("docker network ls --quiet --filter label=raptor.app"), "");
    host.sh("test ! -e /run/raptor");
}
