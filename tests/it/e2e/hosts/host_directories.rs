//! Tests that directories of a host, such as `/srv/photos`, are copied, recovered and backed up.

use std::fs;

use crate::e2e::hosts::bucket::Bucket;
use crate::e2e::hosts::failover::{set_cut_off, wait_for_status};
use crate::e2e::hosts::images::{add, host, site};
use crate::e2e::hosts::{Site, WORK_LIMIT};
use crate::support::container::Container;
use crate::support::docker::small_image;
use crate::support::run::{Invocation, Run};
use crate::support::wait::wait_until;

/// Deploys the app `album`, whose service `web` has `mounts`.
fn deploy(site: &Site, mounts: &str, rest: &str) -> Run {
    let directory = site.sandbox.path().join("album");
    let compose = format!(
        "services:
  web:
    image: {}
    command: sleep 100000
    stop_grace_period: 0s
    volumes: [{mounts}]
x-raptor: {{volumes: {{every: 10s, pause: 30s}}}}
{rest}
",
        small_image()
    );
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), compose).unwrap();
    raptor(site, "deploy").current_dir(&directory).success()
}

fn raptor(site: &Site, arguments: &str) -> Invocation {
    site.sandbox.raptor(arguments.split(' ')).limit(WORK_LIMIT)
}

/// Runs `script` in the service's container, through the agent of `member`.
fn in_task(member: &Container, script: &str) -> String {
    wait_until(WORK_LIMIT, "the task", || {
        let command = ["raptor", "service", "exec", "-T", "album/web", "sh", "-c", script];
        let output = member.try_input(&command, b"");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() { Ok(text) } else { Err(format!("{output:?}")) }
    })
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn directory_and_file_of_a_dead_host_are_recovered_elsewhere_and_the_originals_stay_untouched() {
    const READ: &str = "cat /photos/2026/* /album.db";
    let site = site();
    let [nas, server] = ["nas", "server"].map(|name| host(&site, name));
    add(&site, &[&nas, &server]);
    nas.sh(
        "mkdir -p /srv/photos/2026 && echo one >/srv/photos/2026/1 && echo index >/srv/album.db",
    );

    deploy(&site, "'/srv/photos:/photos', '/srv/album.db:/album.db', '/etc/passwd:/users'", "")
        .stderr_contains("/srv/photos is copied from nas to server, starting with ");
    raptor(&site, "volume snapshot /srv/photos/ first").success();
    let volumes = raptor(&site, "volume ls").success().stdout_contains("/srv/album.db");
    assert!(!volumes.stdout.contains("/etc/passwd"), "{volumes:?}");

    set_cut_off(&nas, true);
    nas.sh("echo late >/srv/photos/2026/2");
    wait_for_status(&server, "raptor volume recover /srv/");
    server.sh("raptor volume recover /srv/photos --yes");
    assert_eq!(in_task(&server, READ), "one\nindex\n");
    in_task(&server, "echo recovered >/photos/2026/3");
    assert_eq!(server.sh("ls /srv"), "");

    set_cut_off(&nas, false);
    wait_for_status(&server, "had diverging writes");
    assert_eq!(nas.sh("cat /srv/photos/2026/*"), "one\nlate\n");

    // A copy that moves back does not replace the original either.
    raptor(&site, "service move album/web nas --yes").success();
    assert_eq!(in_task(&nas, READ), "one\nrecovered\nindex\n");
    assert_eq!(nas.sh("cat /srv/photos/2026/*"), "one\nlate\n");

    raptor(&site, "volume create /srv/photos --node nas --allow-missing-data").success();
    wait_until(WORK_LIMIT, "the original", || {
        let text = in_task(&nas, READ);
        if text == "one\nlate\nindex\n" { Ok(()) } else { Err(text) }
    });

    raptor(&site, "service move album/web server --yes")
        .run()
        .status(1)
        .stderr_contains("--allow-leave-host");
    raptor(&site, "service move album/web server --yes --allow-leave-host").success();
    assert_eq!(in_task(&server, READ), "one\nlate\nindex\n");
    assert_eq!(nas.sh("cat /srv/photos/2026/*"), "one\nlate\n");
    assert_eq!(server.sh("ls /srv"), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn missing_mount_and_emptied_directory_are_not_copied_as_deletions() {
    const PROBLEM: &str = "/srv/photos on nas is missing, empty or not fully mounted";
    let site = site();
    let [nas, server] = ["nas", "server"].map(|name| host(&site, name));
    add(&site, &[&nas, &server]);
    nas.sh("mkdir -p /srv/photos /var/lib/docker/disk && echo stray >/srv/photos/stray
            mount --bind /var/lib/docker/disk /srv/photos && echo one >/srv/photos/1");
    deploy(&site, "'/srv/photos:/photos'", "");
    raptor(&site, "volume snapshot /srv/photos first").success();
    let wait_until_well = || {
        wait_until(WORK_LIMIT, "the end of the problem", || {
            let status = raptor(&site, "status").run();
            if status.stdout.contains(PROBLEM) { Err(status.stdout) } else { Ok(()) }
        });
    };

    nas.sh("umount /srv/photos");
    wait_for_status(&server, PROBLEM);
    raptor(
        &site,
        "volume restore /srv/photos --at latest --as look --node server --driver directory --yes",
    )
    .success();
    assert_eq!(server.sh("ls /var/lib/raptor/volumes/look"), "1\n");
    nas.sh("mount --bind /var/lib/docker/disk /srv/photos");
    wait_until_well();

    nas.sh("rm /srv/photos/1");
    wait_for_status(&server, PROBLEM);
    raptor(&site, "volume recover /srv/photos --yes").success();
    assert_eq!(nas.sh("ls -A /srv/photos"), "1\n");
    assert_eq!(in_task(&nas, "cat /photos/1"), "one\n");
    wait_until_well();

    nas.sh("echo two >/srv/photos/1");
    raptor(&site, "volume restore /srv/photos --at first --yes").success();
    assert_eq!(nas.sh("cat /srv/photos/*"), "one\n");
    raptor(&site, "volume restore /srv/photos --at before-restore --yes").success();
    assert_eq!(nas.sh("cat /srv/photos/*"), "two\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn one_command_restores_all_data_from_a_bucket_onto_empty_servers() {
    const READ: &str = "cat /db/table /repositories/pack /photos/1.jpg";
    let old = site();
    let bucket = Bucket::start(&old);
    let nas = host(&old, "nas");
    add(&old, &[&nas]);
    nas.sh("mkdir /srv/photos && head -c 3000000 /dev/urandom | base64 >/srv/photos/1.jpg");
    let mounts = "'db:/db', './repositories:/repositories', '/srv/photos:/photos', 'cache:/cache'";
    deploy(&old, mounts, "volumes: {db: , cache: {x-raptor: {copies: 0}}}");
    in_task(
        &nas,
        "for path in /db/table /repositories/pack; do perl -e 'print rand for 1..30000' >$path; done",
    );
    let data = in_task(&nas, READ);
    assert!(data.len() > 5_000_000);

    let credentials = format!("--credentials-file={}", bucket.credentials.display());
    raptor(&old, &format!("backup {} {credentials}", bucket.url))
        .success()
        .stdout_contains("/srv/photos of ");
    let key = raptor(&old, "secret recovery").success().stdout.trim().to_owned();
    nas.kill();

    let new = site();
    let restore = format!("restore {} {credentials} --key {key} --yes", bucket.url);
    let objects = || bucket.host.sh("cksum /srv/weed/backups_*.dat");
    let before = objects();
    raptor(&new, &format!("{restore} --drill")).success().stderr_contains("/srv/photos of ");
    assert_eq!(objects(), before);
    raptor(&new, "-c default-drill destroy --all --yes").success();

    let servers = ["one", "two"].map(|name| host(&old, name));
    let onto = servers.each_ref().map(|server| old.destination(server)).join(" ");
    raptor(&new, &format!("{restore} -i {} --onto {onto}", old.key.secret.display()))
        .success()
        .stderr_contains("the backup does not include album_cache");
    let listed = raptor(&new, "service exec -T album/web sh -c").arg(READ).success();
    assert!(listed.stdout == data, "the data differs");
    new.sandbox.wait_for_alive(2);
}
