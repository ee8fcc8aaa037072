//! Tests IPv4 on the mesh: its addresses and names, and who else can use its routes. `interface.rs`
//! tests the traffic itself.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};

use hickory_proto::rr::RecordType;
use rustix::process::Signal;

use crate::e2e::dns::{ask, data};
use crate::e2e::namespaces::interface::transfer_between;
use crate::support::namespace::Namespace;
use crate::support::overlay::{Member, Overlay, require_root};
use crate::support::process::MARK;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const PUBLISHED: u16 = 8001;

/// NAT rules like those of Docker, and a counter of the mesh packets that leave unencrypted.
const ROUTER: &str = r#"table inet router {
 chain pre { type nat hook prerouting priority -100; iifname "raptor0" udp dport 7000 dnat ip to 172.17.0.2; }
 chain post { type nat hook postrouting priority 100; oifname "raptor0" masquerade; }
 chain out { type filter hook postrouting priority 500; oifname "br-lan" ip daddr 198.19.0.0/17 counter; }
}
"#;

fn shell(sandbox: &Sandbox, namespace: &Namespace, script: &str) -> String {
    namespace.enter(sandbox, "sh").args(["-ec", script]).success().stdout
}

/// Creates a host that uses `member` as its router. The two are connected by the interface `name`,
/// in the networks `172.NET.0.0/24` and `fdNET::/64`.
fn attach(sandbox: &Sandbox, member: &Member, name: &str, net: u8) -> Namespace {
    let host = Namespace::new(sandbox, "");
    let cable = format!("link add {name} type veth peer name {name} netns {}", host.pid());
    member.namespace.ip(sandbox, &cable);
    for (namespace, last) in [(&member.namespace, 1), (&host, 2)] {
        namespace.ip(sandbox, &format!("address add 172.{net}.0.{last}/24 dev {name}"));
        namespace.ip(sandbox, &format!("address add fd{net}::{last}/64 dev {name} nodad"));
        namespace.ip(sandbox, &format!("link set {name} up"));
    }
    host.ip(sandbox, &format!("route add default via 172.{net}.0.1"));
    host.ip(sandbox, &format!("route add default via fd{net}::1"));
    host
}

fn listen(namespace: &Namespace, port: u16) -> (UdpSocket, u16) {
    let socket = namespace.inside(|| UdpSocket::bind(("::", port)).unwrap());
    socket.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

fn send(
    namespace: &Namespace,
    from: &str,
    to: (IpAddr, u16),
    word: &str,
) -> std::io::Result<usize> {
    namespace.inside(|| UdpSocket::bind((from, 0)).unwrap().send_to(word.as_bytes(), to))
}

fn receive(socket: &UdpSocket) -> String {
    let mut buffer = [0; 100];
    let length = socket.recv(&mut buffer).unwrap();
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

fn stop(sandbox: &Sandbox, member: &mut Member) {
    let mut agent = member.agent.take().unwrap();
    agent.signal(Signal::TERM);
    wait_until(CONVERGENCE_LIMIT, "the agent's end", || {
        if agent.is_running() || member.has_device(sandbox) { Err("it is there") } else { Ok(()) }
    });
}

fn publish(sandbox: &Sandbox, member: &Member) {
    let directory = sandbox.path().join("shop");
    fs::create_dir(&directory).unwrap();
    let server = "use IO::Socket::INET; my $s = IO::Socket::INET->new(Listen => 16, LocalAddr => \
                  '127.0.0.1', LocalPort => $ARGV[0]) or die $!; $SIG{PIPE} = 'IGNORE'; \
                  while (my $c = $s->accept) { print $c 'hello'; }";
    fs::write(directory.join("server.pl"), server).unwrap();
    let text = format!(
        "services:
  far:
    provider:
      type: process
      options: {{command: perl server.pl $$PORT, files: [server.pl]}}
    environment: {{{MARK}: '${{{MARK}}}'}}
    ports: ['{PUBLISHED}:8000']
"
    );
    fs::write(directory.join("compose.yaml"), text).unwrap();
    member.raptor(sandbox).arg("deploy").arg(directory.join("compose.yaml")).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn only_containers_are_forwarded_into_the_mesh_and_only_to_published_ports() {
    require_root();
    let sandbox = Sandbox::new();
    let row = Overlay::new(&sandbox, &[1_500], None);
    let [a, b] = &row.members[..] else { unreachable!() };
    let container = attach(&sandbox, a, "docker0", 17);
    let neighbour = attach(&sandbox, a, "br-lan", 18);
    let forward = "cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/all/forwarding";
    shell(&sandbox, &a.namespace, forward);
    a.namespace.enter(&sandbox, "nft").args(["-f", "-"]).stdin(ROUTER).success();
    publish(&sandbox, a);

    let limit = std::time::Duration::from_millis(500);
    for address in [a, b].into_iter().flat_map(Member::addresses) {
        let port = (address, PUBLISHED).into();
        wait_until(CONVERGENCE_LIMIT, &format!("an answer from {port}"), || {
            let mut stream = container.inside(|| TcpStream::connect_timeout(&port, limit))?;
            stream.set_read_timeout(Some(CONVERGENCE_LIMIT))?;
            stream.read_exact(&mut [0; 5])
        });
        neighbour.inside(|| TcpStream::connect_timeout(&port, limit)).unwrap_err();
    }
    // The port is published for TCP only.
    for member in [a, b] {
        let (socket, port) = listen(&member.namespace, PUBLISHED);
        for address in member.addresses() {
            send(&container, "::", (address, port), "a container").unwrap();
            send(&neighbour, "::", (address, port), "a neighbour").unwrap();
            send(&a.namespace, "::", (address, port), "a itself").unwrap();
            assert_eq!(receive(&socket), "a itself");
        }
    }

    // A neighbour cannot forge a member's source address.
    let (socket, port) = listen(&a.namespace, 0);
    let as_b = b.addresses()[1].to_string();
    let on_cable = (IpAddr::from([172, 18, 0, 1]), port);
    shell(
        &sandbox,
        &a.namespace,
        "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $f; done",
    );
    neighbour.ip(&sandbox, &format!("address add {as_b}/32 dev lo"));
    send(&neighbour, &as_b, on_cable, "as b").unwrap();
    send(&neighbour, "172.18.0.2", on_cable, "as itself").unwrap();
    assert_eq!(receive(&socket), "as itself");

    // A port that Docker itself publishes is still reachable for members.
    let (server, _) = listen(&container, 7000);
    let (client, _) = listen(&b.namespace, 0);
    client.send_to(b"question", (a.addresses()[1], 7000)).unwrap();
    server.send_to(b"answer", server.recv_from(&mut [0; 100]).unwrap().1).unwrap();
    assert_eq!(receive(&client), "answer");

    // Firewalls save the ruleset as text, and load it again.
    let rules = shell(&sandbox, &a.namespace, "nft list ruleset");
    assert!(rules.contains("elements = { \"docker0\" }"), "{rules}");
    neighbour.enter(&sandbox, "nft").args(["-f", "-"]).stdin(rules).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ipv4_packets_for_members_never_leave_unencrypted() {
    require_root();
    let sandbox = Sandbox::new();
    let mut row = Overlay::new(&sandbox, &[1_500], None);
    let [a, b] = &mut row.members[..] else { unreachable!() };
    let _stranger = attach(&sandbox, a, "br-lan", 18);
    a.namespace.ip(&sandbox, "route add default via 172.18.0.2");
    let to_b = b.addresses()[1];
    let listener = b.inside(|| TcpListener::bind("0.0.0.0:0").unwrap());
    let port = listener.local_addr().unwrap().port();
    let connect = |a: &Member| {
        a.inside(|| {
            wait_until(CONVERGENCE_LIMIT, "a connection", || TcpStream::connect((to_b, port)))
        })
    };
    let mut near = connect(a);
    let (mut far, _) = listener.accept().unwrap();
    far.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();

    stop(&sandbox, a);
    send(&a.namespace, "::", (to_b, 9), "secret").unwrap_err();
    // Remove raptor's routes and rules from the kernel, as a reboot does.
    shell(
        &sandbox,
        &a.namespace,
        "ip route flush proto 121; ip rule del proto 121; nft flush ruleset",
    );
    a.raptor(&sandbox).args(["agent", "protect"]).success();
    a.namespace.enter(&sandbox, "nft").args(["-f", "-"]).stdin(ROUTER).success();
    send(&a.namespace, "::", (to_b, 9), "secret").unwrap_err();
    near.write_all(b"words").unwrap();
    // Another network claims all traffic, with a rule before raptor's.
    shell(&sandbox, &a.namespace, "ip route add default via 172.18.0.2 table 52");
    a.namespace.ip(&sandbox, "rule add pref 50 to 198.0.0.0/8 lookup 52");
    send(&a.namespace, "::", (to_b, 9), "secret").unwrap_err();
    a.namespace.ip(&sandbox, "rule del pref 50");
    a.namespace.ip(&sandbox, "rule add pref 5270 to 198.0.0.0/8 lookup 52");
    a.run(&sandbox, false);
    far.read_exact(&mut [0; 5]).unwrap();
    connect(a);

    a.raptor(&sandbox).args(["evict", "b", "--yes"]).success();
    wait_until(CONVERGENCE_LIMIT, "no route to b", || {
        send(&a.namespace, "::", (to_b, 9), "secret").err().ok_or("it was sent")
    });
    a.raptor(&sandbox).args(["clean", "--yes"]).success();
    let left = "ip route show proto 121; ip rule | grep 121 || true; nft list tables";
    assert_eq!(shell(&sandbox, &a.namespace, left), "table inet router\n");
    // Without the protection, a new packet leaves unencrypted. The counter shows that no earlier
    // packet did.
    near.write_all(b"words").unwrap();
    send(&a.namespace, "::", (to_b, 9), "counted").unwrap();
    let counter = shell(&sandbox, &a.namespace, "nft list chain inet router out");
    assert!(counter.contains("packets 1 "), "{counter}");
}

fn wait_for_records(asker: &Member, name: &str, expected: &[IpAddr]) {
    let expected: Vec<String> = expected.iter().map(ToString::to_string).collect();
    wait_until(CONVERGENCE_LIMIT, &format!("{name} at {expected:?}"), || {
        let server = ([127, 0, 0, 153], 53).into();
        let ask = |kind| asker.inside(|| ask(server, name, kind)).map(|answer| data(&answer));
        let found = [ask(RecordType::AAAA)?, ask(RecordType::A)?].concat();
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ipv4_avoids_own_networks_follows_its_range_and_works_without_ipv6() {
    require_root();
    let sandbox = Sandbox::new();
    let mut row = Overlay::new(&sandbox, &[1_500], None);
    let [a, b] = &mut row.members[..] else { unreachable!() };
    let wait_for_status = |member: &Member, needle: &str| {
        wait_until(CONVERGENCE_LIMIT, needle, || {
            let status = member.raptor(&sandbox).args(["status", "-o", "json"]).run().stdout;
            if status.contains(needle) { Ok(()) } else { Err(status) }
        });
    };
    wait_for_records(a, "b.raptor.", &b.addresses());

    // One of the local networks of `b` overlaps the mesh address of `a`. The local network takes
    // precedence.
    let lan = attach(&sandbox, b, "lan", 18);
    let of_a = a.addresses()[1];
    lan.ip(&sandbox, &format!("address add {of_a}/32 dev lan"));
    b.namespace.ip(&sandbox, "address add 198.19.255.1/16 dev lan");
    wait_for_status(
        a,
        "on b: members cannot be reached over IPv4, because the network 198.19.0.0/16",
    );
    wait_for_records(b, "a.raptor.", &[a.address.into()]);
    wait_for_records(a, "b.raptor.", &[b.address.into()]);
    let (socket, port) = listen(&lan, 0);
    send(&b.namespace, "::", (of_a, port), "next door").unwrap();
    assert_eq!(receive(&socket), "next door");

    let set = |range| a.raptor(&sandbox).args(["config", "set", "mesh.ipv4_range", range]);
    assert_ne!(set("10.200.0.1/30").run().code(), 0);
    set("10.200.0.0/30").success();
    for member in [&mut *a, &mut *b] {
        member.read_ipv4(&sandbox, |address: &Ipv4Addr| address.octets()[..3] == [10, 200, 0]);
    }
    wait_for_records(a, "b.raptor.", &b.addresses());
    send(&a.namespace, "::", (of_a, 9), "to a former address").unwrap_err();

    // As in a container, IPv6 is disabled and the agent cannot enable it.
    stop(&sandbox, b);
    let script = "cd /proc/sys/net/ipv6/conf; echo 1 > all/disable_ipv6; echo 1 > default/disable_ipv6; \
                  mount --bind -o ro /proc/sys /proc/sys; exec \"$0\" --home \"$1\" agent run";
    let agent = b.namespace.enter(&sandbox, "unshare").args(["-m", "sh", "-ec", script]);
    b.agent = Some(agent.arg(env!("CARGO_BIN_EXE_raptor")).arg(&b.home).start());
    wait_for_records(a, "b.raptor.", &b.addresses()[1..]);
    wait_for_records(b, "a.raptor.", &a.addresses()[1..]);
    transfer_between((a, a.addresses()[1]), (b, b.addresses()[1]), 1 << 20);
    wait_for_status(b, "without IPv6");
    wait_until(CONVERGENCE_LIMIT, "no problems", || {
        let run = b.raptor(&sandbox).args(["status"]).run();
        if run.stdout.contains("no problems") { Ok(()) } else { Err(format!("{run:?}")) }
    });
    let members = a.raptor(&sandbox).args(["members", "-o", "json"]).success().stdout;
    assert!(!members.contains(&format!("{}:", b.addresses()[1])), "no endpoint: {members}");

    // Both addresses of the range are taken, so a third member gets none.
    let third = Namespace::new(&sandbox, "");
    a.namespace
        .ip(&sandbox, &format!("link add to2 type veth peer name to0 netns {}", third.pid()));
    shell(&sandbox, &a.namespace, "ip address add 10.77.1.1/24 dev to2; ip link set to2 up");
    shell(&sandbox, &third, "ip address add 10.77.1.2/24 dev to0; ip link set to0 up");
    wait_for_status(a, "10.77.1.1:");
    let config = serde_json::json!({"mesh": {"listen": "[::]:0"}});
    let _c = Member::enter(&sandbox, third, "c", &config, Some(a));
    wait_for_status(a, "the range 10.200.0.0/30 is used up, so c got no IPv4 address");
}
