//! Tests `raptor join`, with which a machine joins a cluster by itself.

use std::path::Path;

use crate::e2e::hosts::{
    Site, assert_sound, members_seen_by, names, set_on, wait_for_agreement, wait_for_value,
};
use crate::support::container::Container;

fn put_raptor_on(host: &Container) {
    host.copy(Path::new(env!("CARGO_BIN_EXE_raptor")), "/usr/local/bin/raptor");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_that_accepts_no_connections_can_join() {
    let site = Site::new();
    let member = site.host("member");
    let hidden =
        Container::start_with("hidden", &site.network, &site.key, &["--cap-add", "NET_ADMIN"]);
    site.slave(&[&site.destination(&member)]).success();
    put_raptor_on(&hidden);
    hidden.copy(&site.key.secret, "/root/.ssh/id_ed25519");
    hidden.sh("chmod 0600 /root/.ssh/id_ed25519
        iptables -A INPUT -i lo -j ACCEPT
        iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
        iptables -A INPUT -j DROP");
    let refused =
        member.try_input(&["ssh-keyscan", "-T", "2", &hidden.address(&site.network)], b"");
    assert_eq!(refused.stdout, b"", "it can be reached");
    hidden.input(&["raptor", "join", &site.destination(&member)], b"");
    let hosts = [&member, &hidden];
    wait_for_agreement(&hosts, 2);
    let run = member.input(&["raptor", "exec", "--", "hostname"], b"");
    assert!(run.contains("    hidden: hidden\n") && run.contains("2 / 2 node(s)"), "{run}");
    set_on(&member, "server_types.early.modules", &serde_json::json!([]));
    wait_for_value(&hidden, "server_types.early.modules", Some(&serde_json::json!([])));
    // The new machine reconnects by itself after the member was gone for a while.
    member.kill();
    member.boot();
    member.sh("/usr/local/lib/raptor/boot >/dev/null 2>&1");
    wait_for_agreement(&hosts, 2);
    assert_sound(&hosts);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machines_join_through_ssh_or_with_a_ticket() {
    let site = Site::new();
    let member = site.host("member");
    let through_ssh = site.host("through-ssh");
    let invited = site.host("invited");
    site.slave(&[&site.destination(&member)]).success();
    for host in [&through_ssh, &invited] {
        put_raptor_on(host);
    }
    through_ssh.copy(&site.key.secret, "/root/.ssh/id_ed25519");
    through_ssh.sh("chmod 0600 /root/.ssh/id_ed25519");
    through_ssh.input(&["raptor", "join", &site.destination(&member)], b"");

    let ticket = member.input(&["raptor", "-o", "json", "ticket", "create"], b"");
    let ticket: serde_json::Value = serde_json::from_str(&ticket).unwrap();
    let text = crate::e2e::hosts::text(&ticket["ticket"]);
    let as_user = ["su", "nobody", "-s", "/bin/sh", "-c", "raptor --home /tmp/own join --yes -"];
    let refused = invited.try_input(&as_user, format!("{text}\n").as_bytes());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--allow-privileged"), "{refused:?}");
    invited.input(&["raptor", "join", "-"], format!("{text}\n").as_bytes());
    let hosts = [&member, &through_ssh, &invited];
    wait_for_agreement(&hosts, 3);
    let members = members_seen_by(&member).unwrap();
    assert_eq!(names(&members), ["invited", "member", "through-ssh"]);
    let run = site.sandbox.raptor(["exec", "--", "hostname"]).success();
    run.stdout_contains("    invited: invited\n")
        .stdout_contains("3 / 3 node(s) completed / acknowledged\n");

    // The ticket is for one machine, so a second machine cannot use it.
    let late = site.host("late");
    put_raptor_on(&late);
    let output = late.try_input(&["raptor", "join", "-"], format!("{text}\n").as_bytes());
    assert!(!output.status.success(), "{output:?}");
    assert_eq!(names(&members_seen_by(&member).unwrap()), ["invited", "member", "through-ssh"]);
    assert_sound(&hosts);
}
