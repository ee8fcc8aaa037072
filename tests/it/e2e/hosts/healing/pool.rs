//! Tests the pool of spare hosts, from which the cluster takes new members.

use serde_json::json;

use crate::e2e::hosts::healing::{idle_service, wait_for_members, wait_for_tasks};
use crate::e2e::hosts::{Site, WORK_LIMIT, text, traces};
use crate::support::container::{Container, Sudo};
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// Prints the first packet that arrives at the Wake-on-LAN port.
const RECEIVE_PACKET: &str = "timeout 120 perl -e 'socket S, 2, 2, 0; bind S, pack q(Snx12), 2, 9; \
    recv S, $_, 200, 0; print unpack q(H*), $_'";

fn states(site: &Site) -> Vec<String> {
    let rows = site.raptor("pool ls -o json").success().stdout_json();
    rows.as_array().unwrap().iter().map(|row| text(&row["state"])).collect()
}

fn public_key(site: &Site) -> String {
    site.raptor("pool key").success().stdout.trim().to_owned()
}

fn pool_keys_on(host: &Container) -> String {
    host.sh("grep raptor-pool /root/.ssh/authorized_keys || true").trim().to_owned()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cluster_and_app_outlive_all_original_members() {
    let site = Site::new();
    let members = [1, 2, 3].map(|number| site.numbered_host(number));
    let spares = [4, 5, 6].map(|number| site.numbered_host(number));
    site.add_members(&members);
    site.deploy(&json!({"services": {"web": idle_service(2)}}));
    site.pool_add(&spares).success();
    site.raptor("scale 3").success();

    // From here on, the cluster must heal without any command from the operator.
    spares[0].kill();
    members[0].kill();
    wait_for_members(&members[2], &["adopted", "adopted", "pool"]);
    members[1].kill();
    wait_for_members(&members[2], &["adopted", "pool", "pool"]);
    members[2].kill();
    wait_for_members(&spares[1], &["pool", "pool"]);

    spares[0].boot();
    wait_for_members(&spares[1], &["pool", "pool", "pool"]);
    wait_for_tasks(&spares[0], "web", |tasks| {
        tasks.len() == 2 && tasks.iter().all(|member| member.starts_with("pool-"))
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn spare_host_is_taken_over_returned_and_left_as_it_was() {
    let site = Site::new();
    let members = [1, 2].map(|number| site.numbered_host(number));
    let spare = site.numbered_host(3);
    spare.add_user("admin", Sudo::Free);
    let files = || spare.sh("cat /root/.ssh/* /home/admin/.ssh/*; ls /var/lib");
    let before = files();
    site.add_members(&members);

    let warning = "no other member could create a replacement for h1, h2";
    site.raptor("scale 2").success().stderr_contains(warning);
    site.raptor("status").success().stdout_contains(warning);

    let address = spare.address(&site.network);
    let add = || site.raptor(&format!("pool add admin@{address} -i")).arg(&site.key.secret);
    add().success().stderr_contains("gives every full member root");
    assert_eq!(traces(&spare), "");
    wait_until(WORK_LIMIT, "the end of the warning", || {
        let status = site.raptor("status").run().stdout;
        if status.contains("2 wanted: ok") { Ok(()) } else { Err(status) }
    });
    site.raptor("rule rm default").success();

    site.raptor("spawn --compute-type pool").success();
    site.raptor("spawn --compute-type pool").run().status(1).stderr_contains("0 free");
    site.raptor("pool rm").arg(&address).run().status(1).stderr_contains("in use as pool-1");
    site.raptor("destroy pool-1 --yes").success();
    assert_eq!(traces(&spare), "");
    assert_eq!(states(&site), ["free"]);

    spare.sh("mkdir -p /var/lib/raptor/volumes/old_db");
    add().success().stderr_contains("old_db");
    assert_eq!(states(&site), ["has_volumes"]);
    site.raptor("spawn --compute-type pool").run().status(1);
    add().arg("--yes").success();
    assert_eq!(states(&site), ["free"]);

    spare.sh("rm -r /var/lib/raptor");
    site.raptor("pool rm").arg(&address).success();
    assert_eq!(files(), before);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn destroy_all_without_the_key_of_the_pool_removes_nothing() {
    let site = Site::new();
    let member = [site.numbered_host(1)];
    let spare = [site.numbered_host(2)];
    site.add_members(&member);
    site.pool_add(&spare).success();
    site.raptor("spawn --compute-type pool").success();

    let other_computer = Sandbox::new();
    let connect = format!("{} -i {}", site.destination(&spare[0]), site.key.secret.display());
    let raptor = || other_computer.raptor(["--connect", &connect]).limit(WORK_LIMIT);
    let destroy = || raptor().args(["destroy", "--all", "--yes"]).run().status(1);
    let untrusted = destroy().stderr;
    let digests = untrusted.split("config trust ").nth(1).unwrap().split('`').next().unwrap();
    raptor().args(["config", "trust"]).args(digests.split(' ')).success();
    destroy().stderr_contains("nothing was removed");
    site.sandbox.wait_for_alive(2);

    site.raptor("destroy h1 --yes").success();
    assert_eq!(traces(&member[0]) + &member[0].sh("ls -d /run/raptor-0 2>/dev/null || true"), "");

    spare[0].sh("raptor destroy --all --yes");
    assert_eq!(pool_keys_on(&spare[0]), "");
    wait_until(WORK_LIMIT, "the end of the installation", || {
        // The command keeps its own files, as on any computer.
        let left = traces(&spare[0]);
        if left.trim() == "/var/lib/raptor" { Ok(()) } else { Err(left) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn two_clusters_cannot_claim_the_same_host() {
    let site = Site::new();
    let spare = [site.numbered_host(9)];
    let founders = [1, 2].map(|number| site.numbered_host(number));
    let clusters = ["one", "two"];
    for (cluster, founder) in clusters.iter().zip(&founders) {
        site.slave(&["-c", cluster, &site.destination(founder)]).success();
        site.pool_add(&spare).args(["-c", cluster]).success();
    }

    let spawns =
        clusters.map(|cluster| site.raptor("spawn --compute-type pool -c").arg(cluster).start());
    let mut statuses = spawns.map(|spawn| spawn.finish(WORK_LIMIT).code());
    statuses.sort_unstable();
    assert_eq!(statuses, [0, 1]);
    wait_for_members(&spare[0], &["adopted", "pool"]);

    for cluster in clusters {
        site.raptor("destroy --all --yes -c").arg(cluster).success();
    }
    assert_eq!(traces(&spare[0]) + &pool_keys_on(&spare[0]), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn absent_host_is_woken_and_a_changed_host_key_is_rejected() {
    let site = Site::new();
    let members = [site.numbered_host(1)];
    let spare = site.numbered_host(2);
    site.add_members(&members);

    spare.sh(&format!("echo '{}' >/root/.ssh/authorized_keys", public_key(&site)));
    let host_key = spare.sh("cat /etc/ssh/ssh_host_ed25519_key.pub");
    let destination = site.destination(&spare);
    spare.disconnect(&site.network);
    site.raptor(&format!("pool add {destination} --wake 02:00:00:00:00:01 --host-key"))
        .arg(host_key)
        .success();

    let spawn = site.raptor("spawn --compute-type pool").start();
    assert_eq!(
        site.numbered_host(3).sh(RECEIVE_PACKET),
        "ff".repeat(6) + &"020000000001".repeat(16)
    );
    spare.connect(&site.network, Some(&site.network.address(102)));
    spawn.finish(WORK_LIMIT).success();
    site.raptor("destroy pool-1 --yes").success();

    spare.sh("rm /etc/ssh/ssh_host_*; ssh-keygen -A");
    spare.reload_sshd();
    site.raptor("pool ls").success().stdout_contains("the host key has changed");
    site.raptor("spawn --compute-type pool").run().status(1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn host_that_is_off_gets_a_rotated_key_later_but_is_quarantined_after_a_theft() {
    let site = Site::new();
    let members = [1, 2].map(|number| site.numbered_host(number));
    let spares = [3, 4].map(|number| site.numbered_host(number));
    site.add_members(&members[..1]);
    site.add_members(&members[1..]);
    site.pool_add(&spares).success();
    let first = public_key(&site);
    let address = spares[1].address(&site.network);

    spares[1].disconnect(&site.network);
    for _ in 0..2 {
        site.raptor("secret rotate pool-ssh")
            .success()
            .stderr_contains(&format!("{address} keeps the old key"));
    }
    let second = public_key(&site);
    assert_ne!(first, second);
    assert_eq!(pool_keys_on(&spares[0]), second);

    spares[1].connect(&site.network, Some(&address));
    assert_eq!(states(&site), ["free", "free"]);
    assert_eq!(pool_keys_on(&spares[1]), second);

    spares[1].disconnect(&site.network);
    site.raptor("evict --stolen h2 --yes")
        .success()
        .stderr_contains(&format!("spare host {address}"));
    let third = public_key(&site);
    assert_ne!(second, third);
    assert_eq!(pool_keys_on(&spares[0]), third);

    // The thief can authorise the new key, too.
    spares[1].sh(&format!("echo '{third}' >>/root/.ssh/authorized_keys"));
    spares[1].connect(&site.network, Some(&address));
    assert_eq!(states(&site), ["free", "quarantined"]);

    site.pool_add(&spares[1..]).success();
    assert_eq!(states(&site), ["free", "free"]);
    assert_eq!(pool_keys_on(&spares[1]), third);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stolen_machine_does_not_return_through_the_pool() {
    let site = Site::new();
    let members = [site.numbered_host(1)];
    let spares = [2, 3, 4].map(|number| site.numbered_host(number));
    site.add_members(&members);
    site.pool_add(&members).run().status(1).stderr_contains("raptor is installed there");
    site.pool_add(&spares).success();
    site.slave(&["--role", "worker", &site.destination(&spares[1])])
        .run()
        .status(1)
        .stderr_contains("pool rm");
    site.raptor("config unset compute_types.pool").run().status(1).stderr_contains("pool rm");

    let backups = site.sandbox.path().join("backups");
    std::fs::create_dir(&backups).unwrap();
    site.raptor("backup").arg(&backups).success();

    site.raptor("spawn --compute-type pool").success();
    site.raptor("destroy pool-1 --yes").success();
    site.raptor("evict --stolen pool-1 --yes").success();
    site.add_members(&spares[1..2]);
    site.raptor("evict --stolen h3 --yes").success();
    spares[1].sh("raptor clean --yes");
    assert_eq!(states(&site), ["quarantined", "quarantined", "free"]);

    site.raptor("restore --allow-overwrite --yes").arg(&backups).success();
    assert_eq!(states(&site), ["quarantined", "quarantined", "free"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn spare_host_cannot_become_a_worker_and_is_quarantined_in_a_restored_cluster() {
    let site = Site::new();
    let members = [site.numbered_host(1)];
    let spares = [site.numbered_host(2)];
    site.add_members(&members);
    site.pool_add(&spares).success();

    // Through a jump host, the spare host has a name that the pool does not list.
    let jump = site.destination(&spares[0]);
    site.slave(&["--role", "worker", "--via", &jump, "root@127.0.0.1"])
        .run()
        .status(1)
        .stderr_contains("pool rm");

    let ticket = site.raptor("ticket create --role worker -q").success().stdout;
    spares[0].copy(env!("CARGO_BIN_EXE_raptor").as_ref(), "/root/raptor");
    let output = spares[0].sh(&format!("! /root/raptor join {} 2>&1", ticket.trim()));
    assert!(output.contains("pool rm"), "{output}");

    let backups = site.sandbox.path().join("backups");
    std::fs::create_dir(&backups).unwrap();
    site.raptor("backup").arg(&backups).success();
    members[0].sh("raptor clean --yes");
    site.raptor("restore --force --yes --compute-type local")
        .arg(&backups)
        .success()
        .stderr_contains("raptor pool add");
    assert_eq!(states(&site), ["quarantined"]);

    site.pool_add(&spares).success();
    assert_eq!(states(&site), ["free"]);
}
