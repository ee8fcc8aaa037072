//! Tests that bans are enforced in the packet filter. Every agent here runs in its own network
//! namespace, including the agent that must leave the packet filter alone.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::json;

use crate::support::namespace::Namespace;
use crate::support::overlay::{Member, Overlay, require_root};
use crate::support::run::Run;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// A packet counts as dropped if there is no response within this time.
const DROP_TIMEOUT: Duration = Duration::from_millis(200);

/// The addresses on the veth link between the member `b` and its visitor.
const MEMBER: &str = "203.0.113.1";
const MEMBER_6: &str = "2001:db8::1";
const VISITOR: &str = "203.0.113.7";
const VISITOR_6: &str = "2001:db8::7";

/// Creates a namespace for a visitor, and connects it to `member`.
fn visitor_of(sandbox: &Sandbox, member: &Member) -> Namespace {
    let visitor = Namespace::new(sandbox, "");
    let cable = format!("link add public type veth peer name public netns {}", visitor.pid());
    member.namespace.ip(sandbox, &cable);
    for (end, ipv4, ipv6) in [(&member.namespace, MEMBER, MEMBER_6), (&visitor, VISITOR, VISITOR_6)]
    {
        end.ip(sandbox, &format!("address add {ipv4}/24 dev public"));
        end.ip(sandbox, &format!("address add {ipv6}/64 dev public nodad"));
        end.ip(sandbox, "link set public up");
    }
    visitor
}

/// Runs `raptor net ban` on `member` with `arguments`, split at spaces.
fn ban(sandbox: &Sandbox, member: &Member, arguments: &str) -> Run {
    member.raptor(sandbox).args(["net", "ban"]).args(arguments.split(' ')).run()
}

fn nft(sandbox: &Sandbox, namespace: &Namespace, commands: &str) -> String {
    namespace.enter(sandbox, "nft").arg(commands).success().stdout
}

/// Waits until `part` occurs exactly `count` times in the member's nftables ruleset.
fn wait_for_rules(sandbox: &Sandbox, member: &Member, part: &str, count: usize) {
    wait_until(CONVERGENCE_LIMIT, &format!("{count} times {part}"), || {
        let rules = nft(sandbox, &member.namespace, "list ruleset");
        let found = rules.matches(part).count();
        if found == count { Ok(()) } else { Err(format!("{found} in {rules:.2000}")) }
    });
}

/// Opens a port on `member` that accepts connections for as long as the test runs.
fn open_port(member: &Member) -> u16 {
    let listener = member.inside(|| TcpListener::bind("[::]:0").unwrap());
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    port
}

fn wait_for_access(visitor: &Namespace, host: &str, port: u16, is_allowed: bool) {
    let address = (host.parse::<IpAddr>().unwrap(), port).into();
    wait_until(CONVERGENCE_LIMIT, &format!("let in at {address}: {is_allowed}"), || {
        let outcome = visitor.inside(|| TcpStream::connect_timeout(&address, DROP_TIMEOUT));
        if outcome.is_ok() == is_allowed { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
}

fn udp(namespace: &Namespace, host: &str) -> UdpSocket {
    let socket = namespace.inside(|| UdpSocket::bind((host, 0)).unwrap());
    socket.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
    socket
}

/// Sends a datagram, and checks that it is the next datagram to arrive.
fn deliver(from: &UdpSocket, to: &UdpSocket) {
    from.send_to(b"x", to.local_addr().unwrap()).unwrap();
    assert_eq!(to.recv_from(&mut [0]).unwrap().1, from.local_addr().unwrap());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn banned_address_cannot_connect_until_it_becomes_a_member() {
    require_root();
    let sandbox = Sandbox::new();
    let row = Overlay::new(&sandbox, &[1500, 1500], Some(2));
    let a = &row.members[0];
    let b = &row.members[1];
    let visitor = visitor_of(&sandbox, b);
    let port = open_port(b);
    // Forward a port, as a container engine does.
    let forwarded = open_port(a);
    b.inside(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap());
    let engine = format!(
        "table ip engine {{
            chain in {{ type nat hook prerouting priority dstnat;
                tcp dport 80 dnat to 10.77.0.1:{forwarded}; }}
            chain out {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
        }}"
    );
    nft(&sandbox, &b.namespace, &engine);
    // An idle UDP flow counts as new after 30 s, and the test may take longer than that on a slow
    // host.
    b.inside(|| {
        std::fs::write("/proc/sys/net/netfilter/nf_conntrack_udp_timeout", "3600").unwrap();
    });
    let targets = [(MEMBER, port), (MEMBER_6, port), (MEMBER, 80)];
    for (host, port) in targets {
        wait_for_access(&visitor, host, port, true);
    }
    let listener = b.inside(|| TcpListener::bind((MEMBER, 0)).unwrap());
    let mut open = visitor.inside(|| TcpStream::connect(listener.local_addr().unwrap()).unwrap());
    let server = udp(&b.namespace, MEMBER);
    let old = udp(&visitor, VISITOR);
    deliver(&old, &server);
    deliver(&server, &old);
    ban(&sandbox, b, &format!("add {VISITOR} --dry-run")).success();
    wait_for_rules(&sandbox, b, "raptor-bans", 0);

    let arguments = format!("add ::ffff:{VISITOR} {VISITOR_6} 10.77.1.2 127.0.0.1 -o json");
    let added = ban(&sandbox, a, &arguments).status(3).stdout_json();
    assert_eq!(added["changed"], json!([VISITOR, VISITOR_6]));
    assert_eq!(added["refused"]["10.77.1.2"], "it is an address of the member c");
    assert!(added["warnings"].to_string().contains("bans on c: not enforced"), "{added}");
    wait_for_rules(&sandbox, b, " expires ", 2);
    for (host, port) in targets {
        wait_for_access(&visitor, host, port, false);
    }
    open.write_all(b"x").unwrap();
    let mut accepted = listener.accept().unwrap().0;
    accepted.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
    accepted.read_exact(&mut [0]).unwrap();
    udp(&visitor, VISITOR).send_to(b"x", server.local_addr().unwrap()).unwrap();
    deliver(&old, &server);
    wait_until(CONVERGENCE_LIMIT, "the problem of c in the status of a", || {
        let status = a.raptor(&sandbox).arg("status").run().stdout;
        if status.contains("bans on c: not enforced") { Ok(()) } else { Err(status) }
    });

    // The mesh's port stays open, so the visitor can join. As a member, it enforces the ban list
    // too.
    ban(&sandbox, a, "add 198.51.100.9").success();
    let config = json!({"mesh": {"listen": "[::]:0"}});
    let mut joined = Member::enter(&sandbox, visitor, "d", &config, Some(b));
    joined.run(&sandbox, false);
    wait_for_access(&joined.namespace, MEMBER, port, true);
    ban(&sandbox, b, "ls")
        .success()
        .stdout_contains("(not enforced: it is an address of the member d)");
    wait_for_rules(&sandbox, &joined, "198.51.100.9", 1);

    // Those rules may come from the agent that `join` started. The current agent needs a link to
    // learn of its eviction.
    joined.wait_for(&sandbox, 4);
    b.raptor(&sandbox).args(["evict", "--yes", "d"]).success();
    wait_for_rules(&sandbox, &joined, "raptor-bans", 0);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn bans_outlive_reboots_and_expire_without_the_agent() {
    require_root();
    let sandbox = Sandbox::new();
    let mut row = Overlay::new(&sandbox, &[1500], None);
    let [a, b] = &mut row.members[..] else { panic!("two members") };
    let visitor = visitor_of(&sandbox, b);
    let port = open_port(b);
    ban(&sandbox, b, &format!("add {VISITOR} 198.51.100.9")).success();
    wait_for_rules(&sandbox, a, " expires ", 2);

    // Simulate a reboot of `b` while `a` is down.
    (a.agent, b.agent) = (None, None);
    nft(&sandbox, &b.namespace, "flush ruleset");
    b.run(&sandbox, false);
    wait_for_rules(&sandbox, b, " expires ", 2);
    wait_for_access(&visitor, MEMBER, port, false);

    // Remove a ban while `a` is down. When `a` returns, it must not bring the ban back.
    ban(&sandbox, b, &format!("rm {VISITOR}")).success().stderr_contains("bans on a: unreachable");
    ban(&sandbox, b, &format!("rm {VISITOR}")).status(1);
    wait_for_access(&visitor, MEMBER, port, true);
    a.run(&sandbox, false);
    wait_for_rules(&sandbox, a, " expires ", 1);
    wait_for_rules(&sandbox, b, VISITOR, 0);

    nft(&sandbox, &b.namespace, "flush ruleset");
    wait_for_rules(&sandbox, b, "198.51.100.9", 1);

    // Simulate other tools that disable a table, delete an address, and restore an address from a
    // saved table.
    let table = |member: &Member| {
        let tables = nft(&sandbox, &member.namespace, "list tables");
        let table = tables.lines().find(|line| line.contains("raptor-bans")).unwrap();
        table.trim_start_matches("table ").to_owned()
    };
    nft(&sandbox, &a.namespace, &format!("add table {} {{ flags dormant; }}", table(a)));
    let changes = format!("flush set {0} ipv4; add element {0} ipv6 {{ {VISITOR_6} }}", table(b));
    nft(&sandbox, &b.namespace, &changes);
    wait_for_rules(&sandbox, a, "dormant", 0);
    wait_for_rules(&sandbox, b, "198.51.100.9", 1);
    wait_for_rules(&sandbox, b, VISITOR_6, 0);

    ban(&sandbox, b, &format!("add {VISITOR_6} --ttl 3s")).success();
    b.agent = None;
    wait_for_access(&visitor, MEMBER_6, port, true);
    wait_for_rules(&sandbox, b, " expires ", 1);
    b.run(&sandbox, false);

    let flood = (0..10_000).map(|number| Ipv4Addr::from_bits(0x0b00_0000 + number).to_string());
    a.raptor(&sandbox).args(["net", "ban", "add", "-q", "--source", "flood"]).args(flood).success();
    wait_for_rules(&sandbox, b, " expires ", 10_001);
    let document = b.raptor(&sandbox).args(["config", "log", "--all"]).success().stdout;
    assert!(!document.contains("ban"), "{document}");
    b.agent = None;
    b.raptor(&sandbox).args(["agent", "protect", "--end"]).success();
    wait_for_rules(&sandbox, b, "raptor-bans", 0);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn local_machine_leaves_the_firewall_of_its_host_alone() {
    let sandbox = Sandbox::new();
    let host_namespace = Namespace::new(&sandbox, "");
    host_namespace
        .enter(&sandbox, env!("CARGO_BIN_EXE_raptor"))
        .args(["spawn", "--name", "one"])
        .success();
    let problem = "bans on one: not enforced";
    sandbox.raptor(["net", "ban", "add", VISITOR]).success().stderr_contains(problem);
    assert_eq!(nft(&sandbox, &host_namespace, "list ruleset"), "");
    sandbox
        .raptor(["net", "ban", "ls"])
        .success()
        .stdout_contains(VISITOR)
        .stderr_contains(problem);
    sandbox.raptor(["status"]).run().stdout_contains(&format!("warning: {problem}"));
    sandbox.raptor(["net", "ban", "rm", VISITOR]).success();
    wait_until(CONVERGENCE_LIMIT, "a status without the problem", || {
        let status = sandbox.raptor(["status"]).run().stdout;
        if status.contains("bans on") { Err(status) } else { Ok(()) }
    });
    sandbox.raptor(["net", "ban", "add", VISITOR_6, "--source", "jail"]).success();
    let events = sandbox.raptor(["events", "--kind", "ban"]).success().stdout;
    assert_eq!(
        (events.matches(VISITOR).count(), events.contains(VISITOR_6)),
        (2, false),
        "{events}"
    );
}
