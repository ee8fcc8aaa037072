//! Tests hosts that present a false or copied key, and hosts that were reinstalled.

use crate::e2e::hosts::{Site, assert_sound, names, text, traces};
use crate::support::container::Container;
use crate::support::doctor::{mend, wait_for_finding, wait_for_health};

/// Makes the host lie by wrapping its `tr` in a script that replaces `from` with `to`. A malicious
/// host controls every binary on it.
fn make_lie(host: &Container, from: &str, to: &str) {
    let script = format!("#!/bin/sh\n/usr/bin/tr \"$@\" | sed 's/{from}/{to}/'\n");
    let install = "cd /usr/local/bin; rm -f tr; cat >tr; chmod 0755 tr";
    host.input(&["sh", "-c", install], script.as_bytes());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn host_cannot_impersonate_another_member() {
    let site = Site::new();
    let honest = site.host("honest");
    let liar = site.host("liar");
    site.slave(&[&site.destination(&honest)]).success();
    let member = site.sandbox.wait_for_alive(1).remove(0);
    let id = text(&member["id"]);
    make_lie(&liar, "\"node_id\": *\"[a-z0-9]*\"", &format!("\"node_id\":\"{id}\""));
    let run = site.slave(&[&site.destination(&liar)]).run().status(1);
    run.stderr_contains(&format!(
        "error: {}: join the cluster: it cannot prove that it has the key {}\n",
        site.destination(&liar),
        &id[..8],
    ));
    let after = site.sandbox.wait_for_alive(1).remove(0);
    assert_eq!(after["endpoints"], member["endpoints"], "the member is looked for elsewhere");
    assert_sound(&[&honest]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn host_with_a_copied_member_key_is_refused() {
    let site = Site::new();
    let first = site.host("first");
    let copy = site.host("copy");
    site.slave(&[&site.destination(&first)]).success();
    let key = first.sh("base64 /var/lib/raptor/agent/identity.key");
    copy.sh("install -d -m 0700 /var/lib/raptor /var/lib/raptor/agent");
    copy.input(
        &["sh", "-c", "umask 077; base64 -d >/var/lib/raptor/agent/identity.key"],
        key.as_bytes(),
    );
    let run = site.slave(&[&site.destination(&copy)]).run().status(1);
    run.stderr_contains("join the cluster: it is a copy of the member first, which runs elsewhere")
        .stderr_contains("raptor clean --yes` to remove the copied key");
    assert_eq!(names(&site.sandbox.wait_for_alive(1)), ["first"]);
    assert_sound(&[&first]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn every_member_checks_the_host_keys_that_the_cluster_recorded() {
    let site = Site::new();
    let one = site.host("one");
    let two = site.host("two");
    let first = site.destination(&one);
    let second = site.destination(&two);
    site.slave(&[&first, &second]).success();
    site.sandbox.wait_for_alive(2);
    // A member that has never connected to the host knows its key, and accepts no other.
    one.copy(&site.key.secret, "/root/.ssh/id_ed25519");
    one.sh("chmod 0600 /root/.ssh/id_ed25519");
    let ssh_command = one.sh("raptor ssh two --info-only");
    assert!(ssh_command.contains("StrictHostKeyChecking=yes"), "{ssh_command}");
    one.sh(&format!("raptor --yes slave --no-provision {second}"));
    assert_eq!(one.input(&["raptor", "-q", "ssh", "two", "--", "hostname"], b""), "two\n");
    two.sh("rm /etc/ssh/ssh_host_*; ssh-keygen -A >/dev/null");
    two.reload_sshd();
    one.sh("rm -f /var/lib/raptor/known_hosts");
    let refused = one.try_input(&["raptor", "--yes", "slave", "--no-provision", &second], b"");
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        output.contains(
            "the host key has changed: it does not match any key that the cluster recorded"
        ),
        "{output}"
    );
    let shell = one.try_input(&["raptor", "-q", "ssh", "two", "--", "hostname"], b"");
    assert!(!shell.status.success() && shell.stdout.is_empty(), "{shell:?}");

    // The agent knows the new keys, so the doctor's fix can record them. Then give the host another
    // member's key, as if it were a clone.
    let doctor = || site.sandbox.raptor([""; 0]);
    mend(&site.sandbox, &wait_for_finding(doctor, "ssh", "two"));
    wait_for_health(&site.sandbox);
    let public = "/etc/ssh/ssh_host_ed25519_key.pub";
    two.input(&["tee", public], one.sh(&format!("cat {public}")).as_bytes());
    wait_for_finding(doctor, "host_keys", "two");
    two.sh("rm /etc/ssh/ssh_host_*; ssh-keygen -A >/dev/null");
    two.reload_sshd();

    // After a reinstallation the host is removed and added again.
    site.sandbox.raptor(["--yes", "destroy", "two"]).success();
    site.slave(&[&second]).success();
    assert_eq!(names(&site.sandbox.wait_for_alive(2)), ["one", "two"]);
    assert_ne!(traces(&two), "");
    assert_sound(&[&one, &two]);
}
