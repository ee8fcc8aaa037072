//! The routes and nftables rules that the gateway needs: to connect to a task from a client's address, and
//! to answer on every port in a network of containers. Constants are from the kernel's `include/uapi/linux`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use rustix::io::Errno;

use crate::socket::os::force_buffer_sizes;
use crate::tun::netfilter::{
    DELETE_TABLE, NETWORK, PROTOCOL, TRANSPORT, Verdict, batch, decide, differs, equals,
    expression, immediate, load, mask, meta, number, numbers, replace_filter, rules_in_force,
    set_mark,
};
use crate::tun::netlink::{CREATE, EXCLUSIVE, Netlink, NetlinkRequest, attribute, values};
use crate::tun::packet::{TCP, UDP};

/// The addresses that stand for a host without one (RFC 7600, RFC 9780). No default rule trusts them.
pub const DUMMY_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 8)),
];

/// Docker's name server, inside a container.
pub const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Room for a burst of diverted packets, in bytes. A SYN that is lost costs its client a second.
const DIVERTED_BYTES: usize = 4 << 20;

/// `struct nfgenmsg`: `AF_INET`, version 0.
const IPV4: [u8; 4] = [2, 0, 0, 0];
const TABLE: &[u8] = b"raptor_gateway\0";
const CHAIN: &[u8] = b"gateway\0";

/// Marks the answers of containers to clients. Its bits are none that Kubernetes or Tailscale test.
const MARK: u32 = 0x79;
/// The routing table in which every address is local.
const ROUTING_TABLE: u32 = 4863;

/// Hooks (`enum nf_inet_hooks`) with priorities: `NF_IP_PRI_MANGLE`, and `NF_IP_PRI_RAW`, which is before
/// connection tracking.
const PREROUTING: (u32, i32) = (0, -150);
const INPUT: (u32, i32) = (1, -150);
const OUTPUT: (u32, i32) = (3, -300);

/// `NFT_META_IIF`, `NFT_META_IIFKIND`.
const META_INTERFACE: u32 = 4;
const META_INTERFACE_KIND: u32 = 26;

/// `RTM_NEWROUTE`, `RTM_NEWRULE`. The next number deletes.
const NEW_ROUTE: u16 = 24;
const NEW_ROUTING_RULE: u16 = 32;
/// `RT_TABLE_MAIN`, `RT_TABLE_LOCAL`.
const MAIN_TABLE: u32 = 254;
const LOCAL_TABLE: u32 = 255;
const LOOPBACK_INDEX: u32 = 1;

/// Makes what containers send to the address of a transparent socket arrive at that socket (the kernel's
/// `Documentation/networking/tproxy.rst`). Restores what others have removed. Needs Linux 5.1.
pub fn catch_answers() -> io::Result<()> {
    Netlink::open()?.ask_each(&answer_routes(false), Errno::EXIST)?;
    if !rules_in_force(IPV4, TABLE)?.is_empty() {
        return Ok(());
    }
    let mut rule =
        vec![meta(META_INTERFACE_KIND), equals(b"bridge\0"), socket_is_transparent(), equals(&[1])];
    rule.extend(set_mark(MARK));
    replace_table(PREROUTING, &[rule])
}

/// Lets sockets of this machine have one of [`DUMMY_ADDRESSES`]. No interface gets it, so programs that trust
/// the machine's own addresses do not find it.
pub fn add_dummy_address(address: IpAddr) -> io::Result<()> {
    Netlink::open()?.ask_each(&[local_route(false, Some(address), LOCAL_TABLE)], Errno::EXIST)
}

/// Removes what [`catch_answers`] and [`add_dummy_address`] have made. Most of it is usually missing.
pub fn release() {
    let dummies = DUMMY_ADDRESSES.map(|address| local_route(true, Some(address), LOCAL_TABLE));
    let routes = [&answer_routes(true)[..], &dummies].concat();
    let _ = Netlink::open().and_then(|mut netlink| netlink.ask_each(&routes, Errno::SRCH));
    let _ = Netlink::open_filter().and_then(|mut filter| filter.exchange(&batch(vec![delete()])));
}

/// In the network namespace of the calling thread, drops each TCP SYN and each datagram for a closed port,
/// and gives a copy to the returned socket (`nfnetlink_log`; see [`diverted_packet`]). What comes through
/// loopback passes. A later call takes over.
///
/// `router` is the MAC address and the IP address of the bridge. What it forwards is dropped: a stranger
/// could send such packets with the source address of a container.
pub fn divert_new_flows(router: ([u8; 6], Ipv4Addr)) -> io::Result<UdpSocket> {
    /// `NFT_PAYLOAD_LL_HEADER`.
    const LINK: u32 = 0;
    const SYN: u8 = 0x02;
    const SYN_RST_ACK: u8 = 0x16;
    let [drop, accept] = [Verdict::Drop, Verdict::Accept].map(decide);
    let (socket, group) = bind_log_group()?;
    let divert = vec![expression(b"log\0", &[attribute(1, &group.to_be_bytes())]), drop.clone()];
    let is_forwarded =
        [load(LINK, 6, 6), equals(&router.0), load(NETWORK, 12, 4), differs(&router.1.octets())];
    let opens = vec![load(TRANSPORT, 13, 1), mask(&[SYN_RST_ACK]), equals(&[SYN])];
    let is = |protocol: u8| vec![meta(PROTOCOL), equals(&[protocol])];
    let first = [
        vec![meta(META_INTERFACE), equals(&LOOPBACK_INDEX.to_ne_bytes()), accept.clone()],
        [&is_forwarded[..], &[drop]].concat(),
        [is(TCP), opens, divert.clone()].concat(),
    ];
    let open_udp = [[is(UDP), vec![socket_is_transparent(), equals(&[0]), accept]].concat()];
    let other_udp = [[is(UDP), divert].concat()];
    replace_table(INPUT, &[&first[..], &open_udp, &other_udp].concat())
        // Without the module `nft_socket`, every datagram takes the slow way.
        .or_else(|_| replace_table(INPUT, &[&first[..], &other_udp].concat()))?;
    Ok(socket)
}

/// In the network namespace of the calling thread, leads the UDP queries for `names` from
/// [`DOCKER_RESOLVER`] to its `port`, and the answers back. The names are as in a query, in lower case.
///
/// Address translation cannot do this: it decides once for a socket, and nginx asks everything through one.
pub fn divert_queries(names: &[Vec<u8>], port: u16) -> io::Result<()> {
    const DNS: u16 = 53;
    /// After the headers of UDP and DNS.
    const NAME_OFFSET: u32 = 20;
    // The places of the address in the IP header, and of the port in the UDP header.
    let (source, destination) = ((12, 0), (16, 2));
    let is = |(address, place), port: u16| {
        let is_udp = [meta(PROTOCOL), equals(&[UDP])];
        let has_address = [load(NETWORK, address, 4), equals(&DOCKER_RESOLVER.octets())];
        [is_udp, has_address, [load(TRANSPORT, place, 2), equals(&port.to_be_bytes())]].concat()
    };
    let set = |(_, place), port: u16| {
        // Writes register 1, and mends the checksum (`NFT_PAYLOAD_CSUM_INET`) at offset 6.
        let write = numbers(&[(5, 1), (2, TRANSPORT), (3, place), (4, 2), (6, 1), (7, 6)]);
        let write = expression(b"payload\0", &write);
        vec![immediate(&port.to_be_bytes()), write, expression(b"notrack\0", &[])]
    };
    let mut rules = Vec::new();
    for name in names {
        let mut rule = is(destination, DNS);
        // A register has 16 bytes. The mask ignores the case of letters.
        for (offset, part) in (NAME_OFFSET..).step_by(16).zip(name.chunks(16)) {
            let bits = part.iter().map(|byte| if byte.is_ascii_lowercase() { 0xdf } else { 0xff });
            let length = u32::try_from(part.len()).map_err(io::Error::other)?;
            rule.extend([load(TRANSPORT, offset, length), mask(&bits.collect::<Vec<_>>())]);
            rule.push(equals(&part.to_ascii_uppercase()));
        }
        rules.push([rule, set(destination, port)].concat());
    }
    rules.extend((!names.is_empty()).then(|| [is(source, port), set(source, DNS)].concat()));
    replace_table(OUTPUT, &rules)
}

/// The IP packet in what the socket of [`divert_new_flows`] has received.
pub fn diverted_packet(message: &[u8]) -> Option<&[u8]> {
    // `NFULA_PAYLOAD`, after `struct nlmsghdr` and `struct nfgenmsg`.
    values(message.get(20..)?, 9).next()
}

/// A group has one listener, and older gateways may still have theirs.
fn bind_log_group() -> io::Result<(UdpSocket, u16)> {
    /// `NFULNL_MSG_CONFIG` of `NFNL_SUBSYS_ULOG`.
    const CONFIGURE: u16 = 0x401;
    let (mut netlink, mut group) = (Netlink::open_filter()?, 1u16);
    loop {
        let [high, low] = group.to_be_bytes();
        // Bind; copy whole packets; send each at once.
        let request = NetlinkRequest::new(CONFIGURE, 0, &[0, 0, high, low])
            .with(1, &[1])
            .with(2, &[0, 0, 0xff, 0xff, 2, 0])
            .with(5, &number(1));
        match netlink.ask(request) {
            Ok(()) => break,
            Err(_) if group < 16 => group += 1,
            Err(error) => return Err(error),
        }
    }
    let socket = UdpSocket::from(netlink.into_socket());
    force_buffer_sizes(&socket, DIVERTED_BYTES);
    socket.set_nonblocking(true)?;
    Ok((socket, group))
}

fn answer_routes(is_removal: bool) -> [NetlinkRequest; 3] {
    // `struct fib_rule_hdr`: `AF_INET`, `FR_ACT_TO_TBL`. Then its priority, mark and table.
    let rule = |priority: u32, table: u32| {
        change(NEW_ROUTING_RULE, is_removal, &[2, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0])
            .with(6, &priority.to_ne_bytes())
            .with(10, &MARK.to_ne_bytes())
            .with(15, &table.to_ne_bytes())
    };
    [
        local_route(is_removal, None, ROUTING_TABLE),
        // With `src_valid_mark`, the kernel checks a packet's source with its mark, as if it came from `lo`.
        rule(88, MAIN_TABLE).with(3, b"lo\0"),
        rule(89, ROUTING_TABLE),
    ]
}

/// `ip route add local ADDRESS dev lo src LOOPBACK table TABLE`; without an address, for all of IPv4.
fn local_route(is_removal: bool, address: Option<IpAddr>, table: u32) -> NetlinkRequest {
    let (family, length, octets) = match address {
        None => (2, 0, vec![0; 4]),
        Some(IpAddr::V4(address)) => (2, 32, address.octets().to_vec()),
        Some(IpAddr::V6(address)) => (10, 128, address.octets().to_vec()),
    };
    // `struct rtmsg`: `RTPROT_STATIC`, `RT_SCOPE_HOST`, `RTN_LOCAL`. Then destination, interface and table.
    let route = change(NEW_ROUTE, is_removal, &[family, length, 0, 0, 0, 4, 254, 2, 0, 0, 0, 0])
        .with(1, &octets)
        .with(4, &LOOPBACK_INDEX.to_ne_bytes())
        .with(15, &table.to_ne_bytes());
    // `RTA_PREFSRC`. A UDP server on all addresses must answer from loopback, where the gateway has asked.
    match address {
        None => route,
        Some(IpAddr::V4(_)) => route.with(7, &Ipv4Addr::LOCALHOST.octets()),
        Some(IpAddr::V6(_)) => route.with(7, &Ipv6Addr::LOCALHOST.octets()),
    }
}

fn change(kind: u16, is_removal: bool, header: &[u8]) -> NetlinkRequest {
    let flags = if is_removal { 0 } else { CREATE | EXCLUSIVE };
    NetlinkRequest::new(kind + u16::from(is_removal), flags, header)
}

fn replace_table(hook: (u32, i32), rules: &[Vec<Vec<u8>>]) -> io::Result<()> {
    replace_filter((TABLE, CHAIN), hook, rules)
}

fn delete() -> NetlinkRequest {
    NetlinkRequest::new(DELETE_TABLE, 0, &IPV4).with(1, TABLE)
}

/// Loads 0 or 1 into register 1. If no socket takes the packet, the rule ends.
fn socket_is_transparent() -> Vec<u8> {
    expression(b"socket\0", &[attribute(1, &number(0)), attribute(2, &number(1))])
}
