//! Redirects DNS queries for one loopback address to the agent's port, with the kernel's address translation.
//! So the agent does not need port 53, and the machine's own name server can use it on every address. The
//! rules are in a separate nftables table (`nf_tables.h`).

use std::io;
use std::net::Ipv4Addr;

use crate::tun::netfilter::{
    APPEND, DELETE_TABLE, HEADER, NETWORK, NEW_CHAIN, NEW_RULE, NEW_TABLE, PROTOCOL, TRANSPORT,
    batch, equals, expression, immediate, load, meta, number, rules_in_force,
};
use crate::tun::netlink::{CREATE, Netlink, NetlinkRequest, attribute, nest};

/// `struct nfgenmsg`: `AF_INET`, version 0.
const IPV4: [u8; 4] = [2, 0, 0, 0];

const TABLE: &[u8] = b"raptor_names\0";
/// The chain is named after the port, so that the port can be read back without parsing the rules.
const CHAIN_PREFIX: &str = "to_";

/// `NF_INET_LOCAL_OUT`.
const LOCAL_OUT: u32 = 3;
/// `NF_IP_PRI_NAT_DST`.
const PRIORITY: i32 = -100;

/// `IPPROTO_UDP` and `IPPROTO_TCP`.
const PROTOCOLS: [u8; 2] = [17, 6];

const DNS: u16 = 53;

/// `NF_NAT_RANGE_PROTO_SPECIFIED`.
const PORT_GIVEN: u32 = 2;

/// Redirects this machine's queries from port 53 of `address` to `port` of 127.0.0.1.
pub fn lead(address: Ipv4Addr, port: u16) -> io::Result<()> {
    Netlink::open_filter()?.exchange(&replace(address, port)).map(drop)
}

/// The port that queries are redirected to now, if all rules are there.
pub fn current_port() -> Option<u16> {
    let rules = rules_in_force(IPV4, TABLE).ok().filter(|rules| rules.len() == PROTOCOLS.len())?;
    let chain = str::from_utf8(rules.first()?.attribute(HEADER, 2)?).ok()?;
    chain.strip_prefix(CHAIN_PREFIX)?.trim_end_matches('\0').parse().ok()
}

pub fn release() -> io::Result<()> {
    Netlink::open_filter()?.exchange(&remove()).map(drop)
}

fn replace(address: Ipv4Addr, port: u16) -> Vec<NetlinkRequest> {
    let place = [attribute(1, &number(LOCAL_OUT)), attribute(2, &PRIORITY.to_be_bytes())];
    let chain = NetlinkRequest::new(NEW_CHAIN, CREATE, &IPV4)
        .with(1, TABLE)
        .with(3, &chain_name(port))
        .and(&nest(4, &place))
        .with(7, b"nat\0");
    let mut messages = vec![table(), delete(), table(), chain];
    messages.extend(PROTOCOLS.map(|protocol| rule(address, protocol, port)));
    batch(messages)
}

fn remove() -> Vec<NetlinkRequest> {
    // Create the table first: deleting a missing one is an error.
    batch(vec![table(), delete()])
}

fn chain_name(port: u16) -> Vec<u8> {
    format!("{CHAIN_PREFIX}{port}\0").into_bytes()
}

fn table() -> NetlinkRequest {
    NetlinkRequest::new(NEW_TABLE, CREATE, &IPV4).with(1, TABLE)
}

fn delete() -> NetlinkRequest {
    NetlinkRequest::new(DELETE_TABLE, 0, &IPV4).with(1, TABLE)
}

fn rule(address: Ipv4Addr, protocol: u8, port: u16) -> NetlinkRequest {
    let chain = chain_name(port);
    let redirected = [attribute(1, &number(1)), attribute(3, &number(PORT_GIVEN))];
    let expressions = [
        load(NETWORK, 16, 4),
        equals(&address.octets()),
        meta(PROTOCOL),
        equals(&[protocol]),
        load(TRANSPORT, 2, 2),
        equals(&DNS.to_be_bytes()),
        immediate(&port.to_be_bytes()),
        expression(b"redir\0", &redirected),
    ];
    NetlinkRequest::new(NEW_RULE, CREATE | APPEND, &IPV4)
        .with(1, TABLE)
        .with(2, &chain)
        .and(&nest(4, &expressions))
}
