//! Tests that packets for the mesh never leave it unencrypted, and that nobody without a key can
//! send into it. A stranger is connected to the first of two members, and is that member's default
//! route.

use std::io::{Read, Write};
use std::net::{Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::Signal;

use crate::support::namespace::Namespace;
use crate::support::overlay::{Member, Overlay, require_root};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const MEMBER: &str = "2001:db8:5::1";
const STRANGER: &str = "2001:db8:5::2";

/// Firewall rules that count the packets for mesh addresses.
const COUNTER: &str = "table ip6 seen {\n chain in {\n type filter hook prerouting priority -400\n \
                       ip6 daddr fc00::/8 counter\n }\n}\n";

/// A firewall that accepts the mesh's own datagrams, but no packets from `raptor0`.
const FIREWALL: &str = "table inet host {\n chain in {\n type filter hook input priority 0; policy drop\n \
                        iifname { \"lo\", \"to0\" } accept\n ct state established,related accept\n }\n}\n";

/// The two members and the stranger.
struct Scene<'a> {
    sandbox: &'a Sandbox,
    row: Overlay,
    stranger: Namespace,
}

impl<'a> Scene<'a> {
    fn new(sandbox: &'a Sandbox) -> Self {
        let row = Overlay::new(sandbox, &[1_500], None);
        let member = &row.members[0].namespace;
        let stranger = Namespace::new(sandbox, "");
        let peer = stranger.pid();
        member.ip(sandbox, &format!("link add out type veth peer name out netns {peer}"));
        for (namespace, address) in [(member, MEMBER), (&stranger, STRANGER)] {
            namespace.ip(sandbox, &format!("address add {address}/64 dev out nodad"));
            namespace.ip(sandbox, "link set out up");
        }
        member.ip(sandbox, &format!("-6 route add default via {STRANGER}"));
        stranger.enter(sandbox, "nft").args(["-f", "-"]).stdin(COUNTER).success();
        let scene = Self { sandbox, row, stranger };
        // Packets for an address that belongs to no member still use the default route, and the
        // stranger counts them.
        send(scene.a(), "fcff::1".parse().unwrap()).unwrap();
        wait_until(CONVERGENCE_LIMIT, "a packet at the stranger's", || match scene.seen() {
            1 => Ok(()),
            other => Err(other),
        });
        scene
    }

    fn a(&self) -> &Member {
        &self.row.members[0]
    }

    fn b(&self) -> &Member {
        &self.row.members[1]
    }

    /// Returns the number of packets for mesh addresses that the stranger has received.
    fn seen(&self) -> u64 {
        let list = self.stranger.enter(self.sandbox, "nft").args(["list", "table", "ip6", "seen"]);
        let text = list.success().stdout;
        let count = text.split_once("packets ").and_then(|(_, rest)| rest.split(' ').next());
        count.unwrap().parse().unwrap()
    }

    /// Checks that the stranger has received no packet since the one that [`Scene::new`] sent.
    #[track_caller]
    fn assert_nothing_leaked(&self) {
        assert_eq!(self.seen(), 1, "a packet for a member has left in clear");
    }

    fn connect(&self) -> [TcpStream; 2] {
        let address = self.b().address;
        let listener = self.b().namespace.inside(|| TcpListener::bind((address, 0)).unwrap());
        let port = listener.local_addr().unwrap().port();
        let near = self.a().namespace.inside(|| {
            let limit = Duration::from_secs(1);
            wait_until(CONVERGENCE_LIMIT, "a connection to b", || {
                TcpStream::connect_timeout(&(address, port).into(), limit)
            })
        });
        let (far, _) = listener.accept().unwrap();
        far.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
        [near, far]
    }

    fn stop_agent(&mut self, signal: Signal) {
        let mut agent = self.row.members[0].agent.take().unwrap();
        agent.signal(signal);
        wait_until(CONVERGENCE_LIMIT, "the agent's end", || {
            let is_there = agent.is_running() || self.a().has_device(self.sandbox);
            if is_there { Err("it is there") } else { Ok(()) }
        });
    }

    /// Removes raptor's settings from the kernel of the first member, as a reboot does.
    fn reset_kernel_state(&self) {
        let script = "ip -6 route flush proto 121; ip -6 rule del proto 121; nft flush ruleset";
        self.a().namespace.enter(self.sandbox, "sh").args(["-c", script]).success();
    }
}

fn send(from: &Member, to: Ipv6Addr) -> std::io::Result<usize> {
    from.namespace.inside(|| UdpSocket::bind("[::]:0")?.send_to(b"secret", (to, 9)))
}

/// Waits until the kernel has retransmitted unacknowledged data of `stream`.
fn wait_for_retransmission(member: &Member, stream: &TcpStream) {
    let port = format!(":{:04X}", stream.local_addr().unwrap().port());
    wait_until(CONVERGENCE_LIMIT, "another try of the kernel's", || {
        let sockets = || std::fs::read_to_string("/proc/thread-self/net/tcp6").unwrap();
        let sockets = member.namespace.inside(sockets);
        let line = sockets.lines().find(|line| line.split(' ').any(|word| word.ends_with(&port)));
        let fields: Vec<&str> = line.unwrap().split_whitespace().collect();
        // Count retransmissions, and probes if there was nothing to retransmit.
        let has_retried = fields[6] != "00000000" || fields[8] != "0";
        if has_retried { Ok(()) } else { Err(sockets) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn packets_for_members_never_leave_unencrypted() {
    require_root();
    let sandbox = Sandbox::new();
    let mut scene = Scene::new(&sandbox);
    let [mut near, mut far] = scene.connect();
    let mut received = [0; 5];
    for signal in [Signal::KILL, Signal::TERM] {
        scene.stop_agent(signal);
        if signal == Signal::TERM {
            scene.reset_kernel_state();
            scene.a().raptor(&sandbox).args(["agent", "protect"]).success();
        }
        near.write_all(b"words").unwrap();
        wait_for_retransmission(scene.a(), &near);
        send(scene.a(), scene.b().address).unwrap_err();
        scene.assert_nothing_leaked();
        scene.row.members[0].run(&sandbox, false);
        far.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"words", "the connection goes on");
    }

    // Another network claims all traffic: first with a rule after raptor's own, then with one
    // before it.
    let a = &scene.a().namespace;
    a.ip(&sandbox, &format!("-6 route add default via {STRANGER} table 52"));
    a.ip(&sandbox, "-6 rule add pref 5270 lookup 52");
    drop(scene.connect());
    a.ip(&sandbox, "-6 rule add lookup 52");
    drop(scene.connect());
    scene.assert_nothing_leaked();

    scene.a().raptor(&sandbox).args(["evict", "b", "--yes"]).success();
    let route = format!("{} dev raptor0", scene.b().address);
    wait_until(CONVERGENCE_LIMIT, "no route to b", || {
        let routes = a.enter(&sandbox, "ip").args(["-6", "route"]).success().stdout;
        if routes.contains(&route) { Err(routes) } else { Ok(()) }
    });
    near.write_all(b"words").unwrap();
    wait_for_retransmission(scene.a(), &near);
    send(scene.a(), scene.b().address).unwrap_err();
    scene.assert_nothing_leaked();

    // Once no connection is open, `clean` leaves no routes or rules behind.
    rustix::net::sockopt::set_socket_linger(&near, Some(Duration::ZERO)).unwrap();
    drop(near);
    scene.a().raptor(&sandbox).args(["clean", "--yes"]).success();
    let left = "ip -6 route show proto 121; ip -6 rule | grep fc00; nft list tables";
    let left = scene.a().namespace.enter(&sandbox, "sh").args(["-c", left]).success();
    assert_eq!(left.stdout, "");
}

/// Sends a datagram to `to`, optionally from the address `source`.
fn send_datagram(
    namespace: &Namespace,
    source: Option<Ipv6Addr>,
    to: Ipv6Addr,
    port: u16,
    word: &str,
) {
    namespace.inside(|| {
        let socket = UdpSocket::bind((source.unwrap_or(Ipv6Addr::UNSPECIFIED), 0)).unwrap();
        // An error from the kernel also means that nothing was sent.
        let _ = socket.send_to(word.as_bytes(), (to, port));
    });
}

fn receive(socket: &UdpSocket) -> String {
    let mut buffer = [0; 100];
    let (length, _) = socket.recv_from(&mut buffer).unwrap();
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stranger_without_a_key_cannot_reach_or_impersonate_members() {
    require_root();
    let sandbox = Sandbox::new();
    let scene = Scene::new(&sandbox);
    let a = scene.a();
    let b = scene.b();
    let stranger = &scene.stranger;
    let listen = |member: &Member| {
        let socket = member.namespace.inside(|| UdpSocket::bind("[::]:0").unwrap());
        socket.set_read_timeout(Some(CONVERGENCE_LIMIT)).unwrap();
        (socket.local_addr().unwrap().port(), socket)
    };
    let on_cable: Ipv6Addr = MEMBER.parse().unwrap();

    let (port, socket) = listen(a);
    stranger.ip(&sandbox, &format!("-6 route add fc00::/8 via {MEMBER}"));
    // Without `nodad`, no socket can bind the address until a kernel thread has run, even on `lo`.
    stranger.ip(&sandbox, &format!("address add {}/128 dev lo nodad", b.address));
    send_datagram(stranger, None, a.address, port, "to the mesh address");
    send_datagram(stranger, Some(b.address), a.address, port, "as b");
    send_datagram(stranger, Some(b.address), on_cable, port, "as b, to the cable's address");
    send_datagram(stranger, None, on_cable, port, "as itself");
    assert_eq!(receive(&socket), "as itself");

    // Send through a machine that forwards packets with its own address.
    let forwarding = "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding";
    a.namespace.enter(&sandbox, "sh").args(["-c", forwarding]).success();
    stranger.ip(&sandbox, &format!("address del {}/128 dev lo", b.address));
    stranger.ip(&sandbox, &format!("address add {}/128 dev lo nodad", a.address));
    let (port, socket) = listen(b);
    send_datagram(stranger, Some(a.address), b.address, port, "as a");
    send_datagram(&a.namespace, None, b.address, port, "a itself");
    assert_eq!(receive(&socket), "a itself");

    // `status` reports the machine's own firewall.
    b.namespace.enter(&sandbox, "nft").args(["-f", "-"]).stdin(FIREWALL).success();
    let wait_for_hint = |expects_hint: bool| {
        wait_until(CONVERGENCE_LIMIT, "the right word on the firewall", || {
            let status = b.raptor(&sandbox).args(["status"]).run().stdout;
            let has_hint = status.contains("`ufw allow in on raptor0`");
            if has_hint == expects_hint { Ok(()) } else { Err(status) }
        });
    };
    wait_for_hint(true);
    b.namespace.enter(&sandbox, "nft").args(["delete", "table", "inet", "host"]).success();
    wait_for_hint(false);
}
