//! The routes and nftables rules that the gateway needs: to connect to a task from a client's
//! address, and to accept connections on every port in a network of containers.
//!
//! The three tables have the same name. Each is installed in a different network namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use raptor_netlink::link::LOOPBACK_INDEX;
use raptor_netlink::nftables::{
    Chain, Expr, Family, Field, Header, Hook, NF_IP_PRI_MANGLE, NF_IP_PRI_RAW, Nftables, Payload,
    Rule, TCP, TCP_ACK, TCP_RST, TCP_SYN, Table, TableId, UDP,
};
use raptor_netlink::route::{
    Network, RT_TABLE_LOCAL, RT_TABLE_MAIN, Route, RouteType, RoutingRule,
};
use raptor_netlink::{Netlink, nflog};
use rustix::io::Errno;

/// The addresses that stand for a host without an address (RFC 7600, RFC 9780). No default rule
/// trusts them.
pub(crate) const DUMMY_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 8)),
];

/// The address of Docker's name server inside a container.
pub(crate) const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

const DNS_PORT: u16 = 53;

/// The buffer for a burst of diverted packets, in bytes. A lost SYN costs its client a second.
const DIVERTED_BYTES: usize = 4 << 20;

/// Marks the replies of containers to clients. Neither Kubernetes nor Tailscale tests these bits.
const REPLY_MARK: u32 = 0x79;

/// The routing table in which every address is local.
const REPLY_ROUTING_TABLE: u32 = 4863;

/// The bridge of a network of containers, which is also the network's router.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ContainerBridge {
    pub(crate) mac_address: [u8; 6],
    pub(crate) address: Ipv4Addr,
}

/// Installs the rules that deliver a container's replies to the gateway's transparent sockets (see
/// the kernel's `Documentation/networking/tproxy.rst`). Restores any rules that other software has
/// removed. Needs Linux 5.1.
pub(crate) fn install_tproxy_rules() -> io::Result<()> {
    let mut requests = vec![reply_route().create_request()];
    requests.extend(reply_routing_rules().iter().map(RoutingRule::create_request));
    Netlink::open()?.execute_each(&requests, Errno::EXIST)?;

    let mut nftables = Nftables::open()?;
    if nftables.active_rules(&table_id())?.is_empty() {
        nftables.replace_table(&reply_table())?;
    }
    Ok(())
}

/// Lets sockets on this host use one of the [`DUMMY_ADDRESSES`]. No interface gets the address, so
/// software that trusts the host's own addresses does not find it.
pub(crate) fn add_dummy_address(address: IpAddr) -> io::Result<()> {
    Netlink::open()?.execute_each(&[dummy_route(address).create_request()], Errno::EXIST)
}

/// Removes the routes and rules that a gateway has added to this machine. Errors are ignored,
/// because usually only some of them exist.
pub fn remove_routes_and_rules() {
    let mut requests = vec![reply_route().delete_request()];
    requests.extend(reply_routing_rules().iter().map(RoutingRule::delete_request));
    requests.extend(DUMMY_ADDRESSES.map(|address| dummy_route(address).delete_request()));
    if let Ok(mut netlink) = Netlink::open() {
        let _ = netlink.execute_each(&requests, Errno::SRCH);
    }

    if let Ok(mut nftables) = Nftables::open() {
        let _ = nftables.delete_table(&table_id());
    }
}

/// In the network namespace of the calling thread, drops each TCP SYN and each datagram for a
/// closed port, and sends a copy to the returned socket (see [`nflog::packet_in`]). Packets from
/// loopback pass. A later call takes over from an earlier call.
pub(crate) fn divert_new_flows(router: ContainerBridge) -> io::Result<UdpSocket> {
    let listener = nflog::listen(DIVERTED_BYTES)?;
    let socket = UdpSocket::from(listener.socket);
    socket.set_nonblocking(true)?;

    let install = |can_look_up_sockets| {
        Nftables::open()?.replace_table(&new_flows_table(
            router,
            listener.group,
            can_look_up_sockets,
        ))
    };
    // Without the kernel module `nft_socket`, every datagram takes the slow path through the
    // gateway.
    install(true).or_else(|_| install(false))?;
    Ok(socket)
}

/// In the network namespace of the calling thread, diverts the UDP queries for `names` from port 53
/// of [`DOCKER_RESOLVER`] to `port`, and the responses back. The names are in DNS wire format and
/// in lower case.
///
/// Address translation cannot do this: it decides once for each socket, and nginx sends all queries
/// through one socket.
pub(crate) fn divert_queries(names: &[Vec<u8>], port: u16) -> io::Result<()> {
    Nftables::open()?.replace_table(&queries_table(names, port)?)
}

fn table_id() -> TableId {
    TableId::new(Family::Ipv4, "raptor_gateway")
}

fn table(hook: Hook, priority: i32, rules: Vec<Rule>) -> Table {
    let chain = Chain::filter("gateway", hook, priority, rules);
    Table { id: table_id(), sets: Vec::new(), chains: vec![chain] }
}

fn reply_table() -> Table {
    let mark_replies = Rule::new()
        .equals(Field::InputInterfaceKind, b"bridge\0")
        .equals(Field::SocketTransparent, &[1])
        .set_mark(REPLY_MARK);
    table(Hook::Prerouting, NF_IP_PRI_MANGLE, vec![mark_replies])
}

fn new_flows_table(router: ContainerBridge, log_group: u16, can_look_up_sockets: bool) -> Table {
    let divert = |rule: Rule| rule.then(Expr::Log { group: log_group }).then(Expr::Drop);

    let from_loopback =
        Rule::new().equals(Field::InputInterfaceIndex, &LOOPBACK_INDEX.to_ne_bytes());
    // A stranger could make the router forward packets with the source address of a container.
    let forwarded = Rule::new()
        .equals(Payload::ETHERNET_SOURCE, &router.mac_address)
        .differs(Payload::IPV4_SOURCE, &router.address.octets());
    let tcp_syn = Rule::new().protocol(TCP).masked_equals(
        Payload::TCP_FLAGS,
        &[TCP_SYN | TCP_RST | TCP_ACK],
        &[TCP_SYN],
    );
    let mut rules =
        vec![from_loopback.then(Expr::Accept), forwarded.then(Expr::Drop), divert(tcp_syn)];

    if can_look_up_sockets {
        let to_open_port = Rule::new().protocol(UDP).equals(Field::SocketTransparent, &[0]);
        rules.push(to_open_port.then(Expr::Accept));
    }
    rules.push(divert(Rule::new().protocol(UDP)));

    table(Hook::Input, NF_IP_PRI_MANGLE, rules)
}

fn queries_table(names: &[Vec<u8>], port: u16) -> io::Result<Table> {
    let mut rules = Vec::new();
    for name in names {
        let query = Rule::new()
            .protocol(UDP)
            .address(Payload::IPV4_DESTINATION, DOCKER_RESOLVER.into())
            .destination_port(DNS_PORT);
        let query = match_question(query, name)?;
        rules.push(rewrite_port(query, Payload::DESTINATION_PORT, port));
    }

    if !names.is_empty() {
        let response = Rule::new()
            .protocol(UDP)
            .address(Payload::IPV4_SOURCE, DOCKER_RESOLVER.into())
            .equals(Payload::SOURCE_PORT, &port.to_be_bytes());
        rules.push(rewrite_port(response, Payload::SOURCE_PORT, DNS_PORT));
    }

    Ok(table(Hook::Output, NF_IP_PRI_RAW, rules))
}

/// Restricts `rule` to DNS queries for `name`, ignoring the case of letters.
fn match_question(mut rule: Rule, name: &[u8]) -> io::Result<Rule> {
    /// The offset of the queried name in the datagram: it follows 8 bytes of UDP header and 12 of
    /// DNS header.
    const NAME_OFFSET: u32 = 8 + 12;
    const REGISTER_BYTES: usize = 16;
    const LOWER_CASE_BIT: u8 = 0x20;

    let mut offset = NAME_OFFSET;
    for part in name.chunks(REGISTER_BYTES) {
        let length = u32::try_from(part.len()).map_err(io::Error::other)?;
        let mask: Vec<u8> = part
            .iter()
            .map(|byte| if byte.is_ascii_lowercase() { !LOWER_CASE_BIT } else { u8::MAX })
            .collect();

        let payload = Payload { base: Header::Transport, offset, length };
        rule = rule.masked_equals(payload, &mask, &part.to_ascii_uppercase());
        offset += length;
    }
    Ok(rule)
}

fn rewrite_port(rule: Rule, field: Payload, port: u16) -> Rule {
    const UDP_CHECKSUM_OFFSET: u32 = 6;

    rule.then(Expr::Immediate(port.to_be_bytes().to_vec()))
        .then(Expr::WritePayload { payload: field, checksum_offset: UDP_CHECKSUM_OFFSET })
        .then(Expr::NoTrack)
}

fn reply_route() -> Route {
    local_route(Network::ALL_IPV4, REPLY_ROUTING_TABLE)
}

fn reply_routing_rules() -> [RoutingRule; 2] {
    let for_replies = |priority, table| RoutingRule {
        priority: Some(priority),
        mark: Some(REPLY_MARK),
        ..RoutingRule::new(Network::ALL_IPV4, table)
    };
    [
        // With `src_valid_mark`, the kernel checks a packet's source with its mark, as if it came
        // from `lo`.
        RoutingRule { input_interface: Some("lo"), ..for_replies(88, RT_TABLE_MAIN) },
        for_replies(89, REPLY_ROUTING_TABLE),
    ]
}

fn dummy_route(address: IpAddr) -> Route {
    // A UDP server that listens on all addresses must reply from loopback, where the gateway has
    // sent to.
    let loopback: IpAddr =
        if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    Route { source: Some(loopback), ..local_route(Network::host(address), RT_TABLE_LOCAL) }
}

/// Returns the route of `ip route add local DESTINATION dev lo table TABLE`.
fn local_route(destination: Network, table: u32) -> Route {
    Route {
        kind: RouteType::Local,
        table,
        interface: Some(LOOPBACK_INDEX),
        ..Route::new(destination)
    }
}

#[cfg(test)]
mod tests {
    use insta::assert_snapshot;
    use raptor_netlink::nftables::Batch;

    use super::*;

    fn encode(table: &Table) -> String {
        Batch::replacing_table(table).to_hex()
    }

    #[test]
    fn gateway_tables_have_the_recorded_bytes() {
        assert_snapshot!("replies", encode(&reply_table()));

        let router =
            ContainerBridge { mac_address: [2, 0, 0, 0, 0, 1], address: [172, 18, 0, 1].into() };
        assert_snapshot!("new_flows", encode(&new_flows_table(router, 1, true)));
        assert_snapshot!("new_flows_without_socket", encode(&new_flows_table(router, 1, false)));

        let names = [b"\x02db\0".to_vec(), b"\x13a-service-with-2-ids\0".to_vec()];
        assert_snapshot!("queries", encode(&queries_table(&names, 40_000).unwrap()));
        assert_snapshot!("no_queries", encode(&queries_table(&[], 40_000).unwrap()));
    }
}
