//! Tests mounts whose source another container can replace with a symbolic link.

use std::fs;
use std::path::Path;

use raptor_sys::pinned_mounts::MountPins;
use rustix::process::{Pid, Signal, kill_process};

use super::Containers;
use crate::e2e::hosts::images::PACKAGES;
use crate::e2e::hosts::{Site, WORK_LIMIT};
use crate::support::container::Container;
use crate::support::docker::{LABEL, docker, image, image_with, run_name, small_image};
use crate::support::run::Invocation;
use crate::support::wait::wait_until;

impl Containers {
    /// Returns the command that deploys `app`, with one idle service for each pair of a name and a
    /// mount.
    fn deploy_mounts(&self, app: &str, services: &[(&str, String)]) -> Invocation {
        let mut lines = vec![format!("name: {app}\nservices:")];
        for (name, mount) in services {
            lines.push(format!(
                "  {name}: {{image: {}, command: sleep 1000, stop_signal: SIGKILL, restart: always, \
                 labels: {{{LABEL}: {}}}, volumes: ['{mount}']}}",
                image(),
                run_name()
            ));
        }
        self.shop.write("compose.yaml", &lines.join("\n"));
        self.shop.deploy(&["--yes"]).limit(WORK_LIMIT)
    }

    fn container(&self, service: &str) -> String {
        let filter = format!("label=raptor.service={service}");
        self.list(&["ps", "--all", "--filter", &filter]).remove(0)
    }
}

/// Checks that a restarted container does not follow a symbolic link with which a writer has
/// replaced the source of its mount.
///
/// `data` is the outer mount's source as written in the Compose file, and `on_disk` is the
/// directory that the test fills. The writer belongs to the app `writer_app`.
fn check_planted_link(app: &Containers, writer_app: &str, data: &str, on_disk: &Path) {
    let sandbox = &app.shop.sandbox;
    let outside = sandbox.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "").unwrap();
    fs::create_dir_all(on_disk.join("sub")).unwrap();
    fs::write(on_disk.join("sub/own"), "").unwrap();

    // The reader exists before any service can replace its mount.
    let reader = ("reader", format!("{data}/sub:/sub"));
    let writer = ("writer", format!("{data}:/data"));
    app.deploy_mounts(&app.name, std::slice::from_ref(&reader)).success();
    if writer_app == app.name {
        app.deploy_mounts(writer_app, &[reader, writer]).success();
    } else {
        let deploy = || app.deploy_mounts(writer_app, std::slice::from_ref(&writer));
        let endangered = format!("{}/reader", app.name);
        deploy().run().stderr_contains(&format!("`raptor service restart {endangered}`"));
        sandbox.raptor(["service", "restart", &endangered]).limit(WORK_LIMIT).success();
        deploy().success();
    }
    let reader = app.container("reader");

    let plant = format!("mv /data/sub /data/moved; ln -s {} /data/sub", outside.display());
    sandbox
        .raptor(["service", "exec", &format!("{writer_app}/writer"), "--", "sh", "-c", &plant])
        .success();
    let inspect = |format: &str| docker(&["inspect", "--format", format, &reader]);
    let pid = Pid::from_raw(inspect("{{.State.Pid}}").parse().unwrap()).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    wait_until(WORK_LIMIT, "a restart by the engine", || {
        let state = inspect("{{.RestartCount}} {{.State.Status}}");
        if state == "1 running" { Ok(()) } else { Err(state) }
    });
    assert_eq!(docker(&["exec", &reader, "ls", "/sub"]), "own");

    docker(&["rm", "--force", &reader]);
    wait_until(WORK_LIMIT, "the rejection of the next task", || {
        let status = sandbox.raptor(["status"]).run().stdout;
        if status.contains("is a link") { Ok(()) } else { Err(status) }
    });

    // A snapshot does not follow the link either.
    let mut remove = sandbox.raptor(["service", "rm", &app.name, "--yes"]);
    if writer_app != app.name {
        remove.run().status(1).stderr_contains("is a link");
        remove = sandbox.raptor(["service", "rm", &app.name, "--yes", "--allow-no-snapshot"]);
    }
    remove.success();
    wait_until(WORK_LIMIT, "the end of the pins", || {
        let pins = MountPins::of_home(&sandbox.machine("local-1"));
        if pins.is_empty() { Ok(()) } else { Err(format!("{pins:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restarted_container_follows_no_link_in_the_project_directory() {
    let app = Containers::new("nested");
    check_planted_link(&app, &app.name, "./data", &app.shop.sandbox.path().join("shop/data"));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restarted_container_follows_no_link_in_a_directory_of_the_host() {
    let app = Containers::new("nestedhost");
    let data = app.shop.sandbox.path().join("data");
    check_planted_link(&app, &app.name, data.to_str().unwrap(), &data);

    assert!(data.join("moved/own").exists());
    app.shop.sandbox.raptor(["volume", "rm", "--yes"]).arg(&data).success();
    let planted = format!("local-1:{}/sub/secret", data.display());
    let copy = app.shop.sandbox.raptor(["cp", &planted]).arg(app.shop.sandbox.path());
    copy.run().status(1).stderr_contains("sub is a link");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn restarted_container_follows_no_link_of_another_app() {
    let app = Containers::new("nestedapps");
    let other = format!("{}files", app.name);
    let data = app.shop.sandbox.path().join("data");
    check_planted_link(&app, &other, data.to_str().unwrap(), &data);
    app.shop.sandbox.raptor(["service", "rm", &other, "--yes"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn device_of_an_existing_volume_is_claimed_and_only_its_owner_removes_the_volume() {
    let app = Containers::new("nesteddevice");
    let sandbox = &app.shop.sandbox;
    let data = sandbox.path().join("data");
    fs::create_dir_all(data.join("sub")).unwrap();
    let volume = format!("{}_bound", app.name);
    let device = format!("--opt=device={}/sub", data.display());
    docker(&["volume", "create", "--opt=type=none", "--opt=o=bind", &device, &volume]);

    let deploy = app.deploy_mounts(&app.name, &[("reader", "bound:/sub".to_owned())]);
    let compose = fs::read_to_string(sandbox.path().join("shop/compose.yaml")).unwrap();
    app.shop.write("compose.yaml", &format!("{compose}\nvolumes: {{bound: {{}}}}"));
    deploy.success();

    let other = format!("{}files", app.name);
    let writer = ("writer", format!("{}:/data", data.display()));
    app.deploy_mounts(&other, &[writer]).run().status(1).stderr_contains("instead of a volume");
    sandbox.raptor(["service", "rm", &other, "--yes"]).success();

    sandbox.raptor(["service", "stop", &app.name]).limit(WORK_LIMIT).success();
    sandbox.raptor(["spawn", "--name", "beside"]).success();
    sandbox.kill_machine("local-1");
    sandbox.wait_for_status("beside", "local-1", "failed");
    let remove = sandbox.raptor(["volume", "rm", &volume, "--node", "beside", "--yes"]);
    remove.run().stderr_contains("the same Docker engine");
    docker(&["volume", "rm", &volume]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn nested_mount_comes_back_after_a_boot_and_its_data_outlives_destroy() {
    let site = Site::new();
    let host =
        Container::start_with_cgroup2(&image_with(PACKAGES), "one", &site.network, &site.key);
    site.slave(&[&site.destination(&host)]).success();
    host.sh(
        "mkdir -p /srv/data/sub/disk && echo own >/srv/data/sub/file && mount --make-rshared /",
    );

    let directory = site.sandbox.path().join("shop");
    let compose = format!(
        "services:
  web:
    image: {}
    command: sleep 1000
    stop_signal: SIGKILL
    restart: always
    volumes: ['/srv/data:/data', '/srv/data/sub:/sub:ro']
",
        small_image()
    );
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), compose).unwrap();
    site.sandbox.raptor(["deploy", "--yes"]).current_dir(&directory).limit(WORK_LIMIT).success();
    let container = host.sh("docker ps --quiet").trim().to_owned();
    let wait_for_file = |expected: &str| {
        wait_until(WORK_LIMIT, "the same container with its mount", || {
            let seen = host.sh(&format!("docker exec {container} cat /sub/file 2>&1 || true"));
            if seen.trim() == expected { Ok(()) } else { Err(seen) }
        });
    };

    host.shut_down();
    host.boot();
    host.sh("mount --make-rshared /; mount -t tmpfs disk /srv/data/sub/disk");
    host.sh("systemctl start docker.service");
    wait_for_file("own");

    site.sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    host.sh("test ! -e /run/raptor-mounts && test -e /srv/data/sub/file");
    host.sh("mountpoint /srv/data/sub/disk");
}
