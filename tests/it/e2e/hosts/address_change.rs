//! Tests that a cluster recovers when a power cut gives all machines new addresses, or moves them
//! to another network.

use serde_json::Value;

use crate::e2e::hosts::{Site, assert_sound, members_seen_by, names, traces, wait_for_agreement};
use crate::support::container::Container;
use crate::support::docker::Network;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// Firewall rules that drop broadcasts, as the networks of many providers do.
const NO_BROADCAST: &str = "table inet provider {\n\
    chain out { type filter hook output priority 0;\n\
    ip daddr & 0.0.0.255 == 0.0.0.255 meta l4proto udp drop;\n\
    ip6 daddr ff02::1 meta l4proto udp drop; }\n}\n";

/// Kills all hosts, and restarts them in the network `to` with the firewall `rules`. `addresses`
/// has the last octet of each host's new address.
fn restart_at(hosts: &[&Container], from: &Network, to: &Network, addresses: [u8; 3], rules: &str) {
    // When a command exits, only the member that handled it is sure to know all other members.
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
    let ip_option = |host: u8| ["--ip".to_owned(), site.network.address(host)];
    let host = |name: &str, address: u8| {
        let ip_option = ip_option(address);
        let arguments: Vec<&str> = ip_option.iter().map(String::as_str).collect();
        Container::start_with(name, &site.network, &site.key, &arguments)
    };
    let hosts = [host("one", 11), host("two", 12), host("three", 13)];
    let hosts: Vec<&Container> = hosts.iter().collect();
    let destinations: Vec<String> = hosts.iter().map(|host| site.destination(host)).collect();
    site.slave(&destinations.iter().map(String::as_str).collect::<Vec<_>>()).success();
    let before = site.sandbox.wait_for_alive(3);

    // Each machine gets the address of another one.
    restart_at(&hosts, &site.network, &site.network, [12, 13, 11], "");
    wait_for_agreement(&hosts, 3);
    // The CLI finds the members at their swapped addresses, and accepts no other machine.
    let after = site.sandbox.wait_for_alive(3);
    assert_eq!(names(&after), names(&before));
    // An address refers to the member that has it now, not to its former owner.
    let destination = site.destination(hosts[0]);
    let run = site.slave(&["--label", "rack=1", &destination]).success();
    run.stderr_contains(&format!("{destination} now belongs to one, not to two"));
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

    // Move all machines to a new network.
    let elsewhere = Network::create();
    restart_at(&hosts, &site.network, &elsewhere, [21, 22, 23], "");
    wait_for_agreement(&hosts, 3);
    let moved = hosts[1].destination(&elsewhere);
    let connect = format!("{moved} -i {}", site.key.secret.display());
    site.sandbox.raptor(["--connect", &connect, "members"]).success();
    // Later commands find the cluster in the new network without `--connect`.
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
    let destinations: Vec<String> = hosts.iter().map(|host| site.destination(host)).collect();
    site.slave(&destinations.iter().map(String::as_str).collect::<Vec<_>>()).success();
    let before = site.sandbox.wait_for_alive(3);

    let elsewhere = Network::create();
    restart_at(&hosts, &site.network, &elsewhere, [21, 22, 23], NO_BROADCAST);
    for host in &hosts {
        wait_until(CONVERGENCE_LIMIT, "its agent", || members_seen_by(host));
    }
    let members_at = |host: &Container| {
        let connect = format!("{} -i {}", host.destination(&elsewhere), site.key.secret.display());
        site.sandbox.raptor(["--connect", &connect, "members"]).success()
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
