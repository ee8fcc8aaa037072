//! Requests that configure a network interface and its addresses (`rtnetlink(7)`). An interface is
//! identified by its index.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute, LinkFlags, LinkMessage,
};

use crate::route::Network;
use crate::socket::{Protocol, Request, os};

// From the kernel's `include/uapi/linux/rtnetlink.h`.
const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTMGRP_LINK: u32 = 0x1;
const RTMGRP_IPV4_IFADDR: u32 = 0x10;
const RTMGRP_IPV6_IFADDR: u32 = 0x100;

/// The index of `lo` in every network namespace.
pub const LOOPBACK_INDEX: u32 = 1;

/// Returns the index of the interface with this name.
///
/// # Errors
///
/// Fails with `ENODEV` if there is no such interface.
pub fn index_of(name: &str) -> io::Result<u32> {
    Ok(os::interface_index(name)?)
}

/// Opens a socket that receives a datagram whenever an interface or an address changes.
///
/// # Errors
///
/// Fails if the system has no netlink, or if the process cannot open another socket.
pub fn subscribe_to_changes() -> io::Result<OwnedFd> {
    Ok(os::open(Protocol::Route, RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR)?)
}

/// Returns a request that sets an interface's MTU, and the maximum number of GSO segments in one
/// packet.
pub fn set_mtu_and_gso_segments(index: u32, mtu: u32, gso_segments: u32) -> Request {
    set_attributes(index, vec![LinkAttribute::Mtu(mtu), LinkAttribute::GsoMaxSegs(gso_segments)])
}

/// Returns a request that sets the length of an interface's transmit queue, in packets.
pub fn set_queue_length(index: u32, packets: u32) -> Request {
    set_attributes(index, vec![LinkAttribute::TxQueueLen(packets)])
}

/// Returns a request that gives an interface no link-local IPv6 address, which also disables router
/// discovery.
pub fn disable_link_local_address(index: u32) -> Request {
    let ipv6 = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
    set_attributes(index, vec![LinkAttribute::AfSpecUnspec(vec![ipv6])])
}

/// Returns a request that brings an interface up.
pub fn set_up(index: u32) -> Request {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.flags = LinkFlags::Up;
    message.header.change_mask = LinkFlags::Up;
    Request::from_message(RTM_NEWLINK, 0, &message)
}

fn set_attributes(index: u32, attributes: Vec<LinkAttribute>) -> Request {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes = attributes;
    Request::from_message(RTM_NEWLINK, 0, &message)
}

/// Returns a request that adds an address to an interface, without a route and without duplicate
/// address detection. The request succeeds even if the interface already has the address.
pub fn add_address(index: u32, address: IpAddr) -> Request {
    let mut message = address_message(index, address);
    let flags = AddressFlags::NoDad | AddressFlags::NoPrefixRoute;
    message.attributes.push(AddressAttribute::Flags(flags));
    Request::from_message(RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, &message)
}

/// Returns a request that deletes an address. The request fails with `EADDRNOTAVAIL` if the
/// interface lacks it.
pub fn delete_address(index: u32, address: IpAddr) -> Request {
    Request::from_message(RTM_DELADDR, 0, &address_message(index, address))
}

fn address_message(index: u32, address: IpAddr) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = address.into();
    message.header.prefix_len = Network::host(address).prefix;
    message.header.index = index;
    message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
    message
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn link_requests_have_the_recorded_bytes() {
        let ipv6 = "fc00::1".parse().unwrap();
        let ipv4 = "198.19.0.1".parse().unwrap();
        let requests = [
            set_mtu_and_gso_segments(7, 1_376, 44),
            disable_link_local_address(7),
            set_up(7),
            add_address(7, ipv6),
            delete_address(7, ipv4),
        ];

        let recorded = [
            "30000000100005000000000000000000000000000700000000000000000000000800040060050000\
             080028002c000000",
            "300000001000050000000000000000000000000007000000000000000000000010001a000c000a00\
             0500080001000000",
            "2000000010000500000000000000000000000000070000000100000001000000",
            "480000001400050500000000000000000a8000000700000014000200fc0000000000000000000000\
             0000000114000100fc0000000000000000000000000000010800080002020000",
            "28000000150005000000000000000000022000000700000008000200c613000108000100c6130001",
        ];
        assert_eq!(requests.map(|request| request.to_hex()), recorded);
    }
}
