//! After a power cut all machines have other addresses, or are in another network.

use serde_json::Value;

use crate::e2e::hosts::{Site, assert_sound, members_seen_by, names, traces, wait_for_agreement};
use crate::support::container::Container;
use crate::support::docker::Network;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// Drops broadcasts, as the networks of many providers do.
const NO_BROADCAST: &str = "table inet provider {\n\
    chain out { type filter hook output priority 0;\n\
    ip daddr & 0.0.0.255 == 0.0.0.255 meta l4proto udp drop;\n\
    ip6 daddr ff02::1 meta l4proto udp drop; }\n}\n";

/// Kills all hosts, and starts them in `to` at the addresses that end with these numbers, with these
/// rules in their packet filters.
fn restart_at(hosts: &[&Container], from: &Network, to: &Network, addresses: [u8; 3], rules: &str) {
    // Only the member that a command asked is sure to know all others when the command ends.
    wait_for_agreement(hosts, hosts.len());
    for host in hosts {
        host.kill();
        host.disconnect(from);
    }
    for (host, address) in hosts.iter().zip(addresses) {
        host.connect(to, Some(&to.address(address)));
        host.boot();
        host.nft(rules);
        host.sh("/usr/local/lib/raptor/boot >/dev/null 2>&1 &");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cluster_recovers_when_all_members_restart_with_new_addresses() {
    let site = Site::new();
    let place = |host: u8| ["--ip".to_owned(), site.network.address(host)];
    let host = |name: &str, address: u8| {
        let place = place(address);
        let words: Vec<&str> = place.iter().map(String::as_str).collect();
        Container::start_with(name, &site.network, &site.key, &words)
    };
    let hosts = [host("one", 11), host("two", 12), host("three", 13)];
    let hosts: Vec<&Container> = hosts.iter().collect();
    let places: Vec<String> = hosts.iter().map(|host| site.destination(host)).collect();
    site.slave(&places.iter().map(String::as_str).collect::<Vec<_>>()).success();
    let before = site.sandbox.wait_for_alive(3);

    // Each machine gets the address of another one.
    restart_at(&hosts, &site.network, &site.network, [12, 13, 11], "");
    wait_for_agreement(&hosts, 3);
    // The user's computer finds the members at their swapped addresses, and accepts no other machine.
    let after = site.sandbox.wait_for_alive(3);
    assert_eq!(names(&after), names(&before));
    // An address means the member that has it now.
    let place = site.destination(hosts[0]);
    let run = site.slave(&["--label", "rack=1", &place]).success();
    run.stderr_contains(&format!("{place} now belongs to one, not to two"));
    wait_until(CONVERGENCE_LIMIT, "the label of one", || {
        let members = site.sandbox.wait_for_alive(3);
        let labelled = members.iter().filter(|member| member["labels"]["rack"] == "1");
        let labelled: Vec<&Value> = labelled.map(|member| &member["name"]).collect();
        if labelled == ["one"] { Ok(()) } else { Err(format!("{members:?}")) }
    });
    hosts[0].sh("rm /etc/ssh/ssh_host_*; ssh-keygen -A >/dev/null");
    hosts[0].reload_sshd();
    let connect = site.destination(hosts[0]);
    let refused = site.sandbox.raptor(["--connect", &connect, "members"]).run().status(1);
    refused.stderr_contains("the host key has changed");

    // All machines are in a new network.
    let elsewhere = Network::create();
    restart_at(&hosts, &site.network, &elsewhere, [21, 22, 23], "");
    wait_for_agreement(&hosts, 3);
    let moved = hosts[1].destination(&elsewhere);
    let way = format!("{moved} -i {}", site.key.secret.display());
    site.sandbox.raptor(["--connect", &way, "members"]).success();
    // Later commands find it there.
    assert_eq!(names(&site.sandbox.wait_for_alive(3)), names(&before));
    site.slave(&[&moved]).success();
    assert_eq!(names(&site.sandbox.wait_for_alive(3)), names(&before));
    assert_sound(&hosts);
    let run = site.sandbox.raptor(["-o", "json", "destroy", "three", "--yes"]).success();
    run.stdout_contains("evicted, raptor uninstalled");
    assert_eq!(traces(hosts[2]), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cli_reconnects_members_that_lost_each_other() {
    let site = Site::new();
    let hosts = ["one", "two", "three"].map(|name| site.host(name));
    let hosts: Vec<&Container> = hosts.iter().collect();
    let places: Vec<String> = hosts.iter().map(|host| site.destination(host)).collect();
    site.slave(&places.iter().map(String::as_str).collect::<Vec<_>>()).success();
    let before = site.sandbox.wait_for_alive(3);

    let elsewhere = Network::create();
    restart_at(&hosts, &site.network, &elsewhere, [21, 22, 23], NO_BROADCAST);
    for host in &hosts {
        wait_until(CONVERGENCE_LIMIT, "its agent", || members_seen_by(host));
    }
    let members_at = |host: &Container| {
        let way = format!("{} -i {}", host.destination(&elsewhere), site.key.secret.display());
        site.sandbox.raptor(["--connect", &way, "members"]).success()
    };
    let alone = members_at(hosts[0]);
    assert_eq!(alone.stdout.matches(" alive ").count(), 1, "{alone:?}");
    alone.stderr_contains("one has no link to other members");
    members_at(hosts[1]).stderr_contains("2 members cannot reach each other");
    members_at(hosts[2]).stderr_contains("3 members cannot reach each other");
    wait_for_agreement(&hosts, 3);
    assert_eq!(names(&site.sandbox.wait_for_alive(3)), names(&before));
    assert_sound(&hosts);
}
