//! Tests paths whose MTU is smaller than their interfaces report, and machines with several
//! addresses of which only one is reachable.

use serde_json::{Value, json};

use crate::e2e::namespaces::interface::transfer;
use crate::support::doctor::wait_for_finding;
use crate::support::namespace::Namespace;
use crate::support::overlay::{Member, require_root};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// Firewall rules that simulate a tunnel which silently drops packets over 1,280 bytes.
const NARROW: &str = "table inet tunnel {\n chain in {\n type filter hook prerouting priority -450\n \
                      meta l4proto udp meta length > 1280 drop\n }\n}\n";

/// Creates two namespaces that are connected by a veth link with these addresses.
fn cable(sandbox: &Sandbox, addresses: [&[&str]; 2]) -> [Namespace; 2] {
    let ends = [Namespace::new(sandbox, ""), Namespace::new(sandbox, "")];
    ends[0]
        .ip(sandbox, &format!("link add cable type veth peer name cable netns {}", ends[1].pid()));
    for (end, addresses) in ends.iter().zip(addresses) {
        for address in addresses {
            let rest = if address.contains(':') { " nodad" } else { "" };
            end.ip(sandbox, &format!("address add {address} dev cable{rest}"));
        }
        end.ip(sandbox, "link set cable up");
    }
    ends
}

/// Starts a member in each namespace. The second member joins with a ticket from the first.
fn cluster(sandbox: &Sandbox, [a, b]: [Namespace; 2]) -> [Member; 2] {
    let config = json!({});
    let mut a = Member::enter(sandbox, a, "a", &config, None);
    a.run(sandbox, false);
    let mut b = Member::enter(sandbox, b, "b", &config, Some(&a));
    b.run(sandbox, false);
    for member in [&a, &b] {
        member.wait_for(sandbox, 2);
    }
    [a, b]
}

/// Returns a member's only link, as `raptor net links` reports it.
fn link(sandbox: &Sandbox, member: &Member) -> Value {
    let mesh = member.raptor(sandbox).args(["net", "links", "-o", "json"]).success().stdout_json();
    mesh["links"][0].clone()
}

fn wait_for_mtu(sandbox: &Sandbox, member: &Member, expected: u16) {
    wait_until(CONVERGENCE_LIMIT, "the length that the path takes", || {
        let link = link(sandbox, member);
        if link["mtu"] == expected { Ok(()) } else { Err(link.to_string()) }
    });
}

/// Sends a lot of data through the interface and through the agents' own streams, and waits until
/// both members have found the MTU of 1,280 bytes.
fn check_large_transfers(sandbox: &Sandbox, [a, b]: &[Member; 2]) {
    transfer(a, b, 2 << 20);
    for (from, to) in [(a, "b"), (b, "a")] {
        let zeros = ["exec", "--on", to, "--", "head", "-c", "500000", "/dev/zero"];
        let run = from.raptor(sandbox).args(zeros).success();
        assert!(run.stdout.len() >= 500_000, "{} bytes", run.stdout.len());
    }
    for member in [a, b] {
        wait_for_mtu(sandbox, member, 1_280);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn transfer_completes_over_a_path_that_drops_large_packets() {
    require_root();
    // The path is narrow from the start, over IPv6.
    let sandbox = Sandbox::new();
    let ends = cable(&sandbox, [&["2001:db8::1/64"], &["2001:db8::2/64"]]);
    for end in &ends {
        end.enter(&sandbox, "nft").args(["-f", "-"]).stdin(NARROW).success();
    }
    let members = cluster(&sandbox, ends);
    check_large_transfers(&sandbox, &members);
    drop((members, sandbox));

    // The path becomes narrow later, over IPv4.
    let sandbox = Sandbox::new();
    let members = cluster(&sandbox, cable(&sandbox, [&["10.79.0.1/24"], &["10.79.0.2/24"]]));
    transfer(&members[0], &members[1], 2 << 20);
    wait_for_mtu(&sandbox, &members[0], 1_500);
    for member in &members {
        member.namespace.enter(&sandbox, "nft").args(["-f", "-"]).stdin(NARROW).success();
    }
    check_large_transfers(&sandbox, &members);
    let finding = wait_for_finding(|| members[0].raptor(&sandbox), "mtu", "b");
    assert!(finding["message"].as_str().unwrap().contains("1280 bytes"), "{finding}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn member_with_two_addresses_replies_from_the_one_that_was_contacted() {
    require_root();
    let sandbox = Sandbox::new();
    let ends = cable(&sandbox, [&["10.79.0.10/24", "10.79.0.11/24"], &["10.79.0.2/24"]]);
    let rules = "table inet one {\n chain in {\n type filter hook input priority 0\n \
                 ip saddr 10.79.0.10 drop\n }\n chain out {\n type filter hook output priority 0\n \
                 ip daddr 10.79.0.10 drop\n }\n}\n";
    ends[1].enter(&sandbox, "nft").args(["-f", "-"]).stdin(rules).success();
    let members = cluster(&sandbox, ends);
    let [a, b] = &members;
    let is_at = |address: &str| {
        let link = link(&sandbox, b);
        let endpoint = link["endpoint"].as_str().unwrap_or_default();
        if endpoint.starts_with(address) { Ok(()) } else { Err(link.to_string()) }
    };
    wait_until(CONVERGENCE_LIMIT, "a link to the address that b may ask", || is_at("10.79.0.11:"));
    transfer(a, b, 1 << 20);
    // The address disappears, and the link uses the remaining one.
    b.namespace.enter(&sandbox, "nft").args(["delete", "table", "inet", "one"]).success();
    a.namespace.ip(&sandbox, "address del 10.79.0.11/24 dev cable");
    wait_until(CONVERGENCE_LIMIT, "a link to the address that is left", || is_at("10.79.0.10:"));
    transfer(b, a, 1 << 20);
}
