//! Tests that member names resolve on a machine with systemd while the agent is running, with and
//! without systemd-resolved.

use crate::e2e::hosts::{CONVERGENCE_LIMIT, Site, names};
use crate::e2e::text;
use crate::support::container::Container;
use crate::support::wait::wait_until;

const ORIGINAL: &str = "# the machine's own\nnameserver 192.0.2.1\noptions timeout:1 attempts:1\n";

fn write_resolv_conf(host: &Container, content: &str) {
    host.input(&["sh", "-c", "cat >/etc/resolv.conf"], content.as_bytes());
}

/// Waits until the machine resolves the member's names to `address`, and `address` back to a name.
fn wait_for_name(host: &Container, address: &str) {
    for name in ["box.raptor", "box.default.raptor"] {
        wait_until(CONVERGENCE_LIMIT, "an address for a name", || {
            let found = host.try_input(&["getent", "ahostsv6", name], b"");
            let found = String::from_utf8_lossy(&found.stdout).into_owned();
            if found.starts_with(&format!("{address} ")) { Ok(()) } else { Err(found) }
        });
    }
    // The resolver gives up after one second.
    wait_until(CONVERGENCE_LIMIT, "a name for an address", || {
        let found = host.try_input(&["getent", "hosts", address], b"");
        let found = String::from_utf8_lossy(&found.stdout).into_owned();
        if found.contains(" box.raptor") { Ok(()) } else { Err(found) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn system_resolver_uses_the_agent_only_while_it_runs() {
    let site = Site::new();
    let device = ["--device", "/dev/net/tun"];
    let host = Container::start_systemd_with("box", &site.network, &site.key, &device);
    // Block outgoing DNS, because systemd-resolved has public servers built in.
    host.nft(
        "add table inet offline
         add chain inet offline out { type filter hook output priority 0; }
         add rule inet offline out oif != lo meta l4proto { tcp, udp } th dport { 53, 853 } drop",
    );
    write_resolv_conf(&host, "nameserver 127.0.0.53\n");
    host.sh("systemctl start systemd-resolved.service");
    site.slave(&[&site.destination(&host)]).success();
    let members = site.sandbox.wait_for_alive(1);
    assert_eq!(names(&members), ["box"]);
    let address = text(&members[0]["address"]);
    wait_for_name(&host, &address);
    let output = host.sh("resolvectl domain raptor0");
    assert!(output.ends_with(": ~raptor ~c.f.ip6.arpa\n"), "{output}");
    host.sh("systemctl stop raptor.service");
    let output = host.sh("resolvectl domain");
    assert!(!output.contains("raptor"), "{output}");

    // The agent's unit is sandboxed, but can write this file.
    host.sh("systemctl stop systemd-resolved.service");
    write_resolv_conf(&host, ORIGINAL);
    host.sh("systemctl start raptor.service");
    wait_for_name(&host, &address);
    let wired = host.sh("cat /etc/resolv.conf");
    let servers = wired.lines().filter(|line| line.starts_with("nameserver"));
    assert_eq!(
        servers.collect::<Vec<_>>(),
        ["nameserver 127.0.0.153", "nameserver 192.0.2.1"],
        "{wired}"
    );

    // Simulate a firewall that reloads its rules. The tables for DNS and for the mesh still exist,
    // but are empty.
    let tables = host.nft("list tables");
    let tables = tables.lines().filter(|table| table.contains(" raptor"));
    let flushes: Vec<String> = tables.map(|table| format!("flush {table}")).collect();
    assert_eq!(flushes.len(), 3, "{flushes:?}");
    host.nft(&flushes.join("\n"));
    wait_for_name(&host, &address);
    wait_until(CONVERGENCE_LIMIT, "the rules that protect the mesh's address", || {
        let rules = host.nft("list ruleset");
        if rules.contains("@members drop") { Ok(()) } else { Err(rules) }
    });

    // Simulate a firewall that loads rules which were saved while an earlier agent was running.
    let saved = host.nft("list table ip raptor_names");
    // The port is below 1024, so only root can take it while the agent restarts.
    assert!(saved.contains("redirect to :954"), "{saved}");
    host.nft(&format!("delete table ip raptor_names\n{}", saved.replace("954", "955")));
    wait_for_name(&host, &address);
    host.sh("systemctl stop raptor.service");
    assert_eq!(host.sh("cat /etc/resolv.conf"), ORIGINAL);
}
