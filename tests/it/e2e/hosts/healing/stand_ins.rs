//! Tests that a survivor with Docker replaces dead servers with stand-ins, which are containers on
//! the survivor itself.

use serde_json::json;

use crate::e2e::hosts::healing::{idle_service, wait_for_members, wait_for_tasks};
use crate::e2e::hosts::images::BuiltApp;
use crate::e2e::hosts::{Site, WORK_LIMIT, images, members_seen_by, names, text};
use crate::support::docker::small_image;
use crate::support::wait::wait_until;

/// A script that builds an image with sshd and Docker from the host's own files, because test hosts
/// cannot reach a registry.
const IMPORT_IMAGE: &str = "cd / && { tar -c --exclude='usr/local/*/raptor*' --exclude=etc/docker \
    --exclude='etc/cron.d/*' --exclude=usr/share/doc bin sbin lib* usr etc var/lib/dpkg \
    --no-recursion tmp run var/run var/log root | docker import - stand-in; }";

/// Deploys three replicas, and then updates them to an image with a `VOLUME`.
fn assert_image_volumes_avoid_stand_ins(site: &Site) {
    let app = BuiltApp::new(site);
    let name = &app.name;
    let web = json!({"build": ".", "command": "sleep 3600", "stop_grace_period": "0s", "scale": 3});
    app.write(
        "compose.yaml",
        json!({"name": name, "services": {"web": web}}).to_string().as_bytes(),
    );

    let tasks_on_survivor = |instruction: &str| {
        app.write("Dockerfile", format!("FROM {}\n{instruction}\n", small_image()).as_bytes());
        site.raptor("deploy").arg(app.directory().join("compose.yaml")).success();

        let tasks =
            site.raptor(&format!("service tasks {name}/web -o json")).success().stdout_json();
        let tasks = tasks.as_array().unwrap().iter();
        tasks.filter(|task| task["node"] == "a" && task["state"] == "ready").count()
    };
    assert!(tasks_on_survivor("ENV STATELESS=1") < 3);
    assert_eq!(tasks_on_survivor("VOLUME /data"), 3);

    site.raptor(&format!("service rm {name} --volumes --yes")).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn survivor_runs_stand_ins_until_the_dead_servers_return() {
    let site = images::site();
    let hosts = ["a", "b", "c"].map(|name| images::host(&site, name));
    let [survivor, others @ ..] = &hosts;
    images::add(&site, &hosts.each_ref());
    survivor.sh(IMPORT_IMAGE);
    site.raptor("config set compute_types.docker.image stand-in").success();
    site.deploy(&json!({"services": {"web": idle_service(3)}}));

    site.raptor("scale 3 --yes").success().stderr_contains("they stay unprivileged");
    site.raptor("scale 3 --allow-privileged")
        .success()
        .stderr_contains("can use docker stand-ins inside");
    site.raptor("plan --without b c")
        .success()
        .stdout_contains("a creates a docker stand-in inside itself");

    // `destroy` drains its members first, and relies on a drained member getting no stand-in.
    site.raptor("drain a").success();
    site.raptor("plan --without b c").success().stdout_contains("not replaced");
    site.raptor("drain a --undo").success();

    for host in others {
        host.kill();
    }
    let members = wait_for_members(survivor, &["adopted", "docker", "docker"]);
    for stand_in in members.iter().filter(|member| member["compute_type"] == "docker") {
        assert_eq!(stand_in["stand_in"], true);
        survivor.sh(&format!("raptor exec --on {} -- docker version", text(&stand_in["name"])));
    }
    wait_for_tasks(survivor, "web", |tasks| {
        tasks.iter().any(|member| member.starts_with("docker-"))
    });
    site.raptor("members").success().stdout_contains("a (stand-in)");
    site.raptor("drain a --dry-run").run().status(1).stdout_contains("cannot move shop/web");
    assert_image_volumes_avoid_stand_ins(&site);

    for host in others {
        host.boot();
        images::allow_containers(host);
        host.sh("rm -rf /run/docker /run/containerd; /usr/local/lib/raptor/boot >/dev/null 2>&1 &");
    }
    wait_until(WORK_LIMIT, "the removal of the stand-ins", || {
        let members = names(&members_seen_by(survivor)?);
        let containers = survivor.sh("docker ps --all --quiet");
        if members == ["a", "b", "c"] && containers.is_empty() {
            Ok(())
        } else {
            Err(survivor.sh("raptor plan"))
        }
    });
    wait_for_tasks(survivor, "web", |tasks| tasks == ["a", "b", "c"]);

    // The CLI cannot reach the Docker engine that runs a stand-in.
    site.raptor("destroy b c --yes").success();
    site.raptor("config log --all --limit 200")
        .success()
        .stdout_contains("order the removal of machines");
    wait_for_members(survivor, &["adopted", "docker", "docker"]);
    // A stand-in does not outlast its host, so it cannot take the host's snapshots.
    let plan = site.raptor("destroy a --dry-run").run().status(1);
    plan.stdout_contains("it is a stand-in inside a").stdout_contains("the snapshot history of");
    site.raptor("destroy --all --yes").success();
    assert_eq!(survivor.sh("docker ps --all --quiet"), "");
}
