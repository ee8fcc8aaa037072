//! The packet filter for the mesh's addresses, as messages to nftables (the kernel's
//! `include/uapi/linux/netfilter/nf_tables.h`). Linux accepts a packet for any of its addresses on any
//! interface, and sends packets wherever a route leads. These rules allow the mesh's addresses only on the
//! mesh's interface. They are in a separate table, next to the machine's firewall. raptor's other tables
//! share the messages and the check of this file.

use std::io;
use std::net::Ipv6Addr;

use crate::tun::netlink::{ALL, CREATE, Netlink, NetlinkRequest, NetlinkResponse, attribute, nest};

/// `NFNL_SUBSYS_NFTABLES`, in the upper half of a message's type.
const NFTABLES: u16 = 10;
pub(super) const NEW_TABLE: u16 = NFTABLES << 8;
const GET_TABLE: u16 = NEW_TABLE + 1;
pub(super) const DELETE_TABLE: u16 = NEW_TABLE + 2;
pub(super) const NEW_CHAIN: u16 = NEW_TABLE + 3;
pub(super) const NEW_RULE: u16 = NEW_TABLE + 6;
const GET_RULE: u16 = NEW_RULE + 1;
pub(super) const NEW_SET: u16 = NEW_TABLE + 9;
pub(super) const NEW_ELEMENTS: u16 = NEW_TABLE + 12;
/// `NFNL_MSG_BATCH_BEGIN` and `NFNL_MSG_BATCH_END`: the kernel applies all messages between them, or none.
const BEGIN: u16 = 16;
const END: u16 = 17;
/// `NLM_F_APPEND`.
pub(super) const APPEND: u16 = 0x800;

/// `struct nfgenmsg`: `AF_INET6`, version 0.
const IPV6: [u8; 4] = [10, 0, 0, 0];

/// Length of `struct nfgenmsg`, before the attributes.
pub(super) const HEADER: usize = 4;

/// `NFT_TABLE_F_DORMANT`: the table is there, and no packet passes it.
const DORMANT: u32 = 1;

/// How many rules [`replace`] creates.
const RULES: usize = 8;

const PREFIX: &str = "raptor-";
/// The set of the members' addresses.
const SET: &[u8] = b"members\0";
/// The type `ipv6_addr`, which tells `nft` how to show the set's elements.
const IPV6_ADDRESS: u32 = 8;
/// Most elements in one message: an attribute has at most 64 KiB.
const ELEMENTS_MAX: usize = 1_000;

/// `NF_IP6_PRI_RAW`: before connection tracking and address translation.
const PRIORITY: i32 = -300;

#[derive(Debug, Clone, Copy)]
enum Hook {
    Prerouting,
    Postrouting,
}

impl Hook {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Prerouting => b"prerouting\0",
            Self::Postrouting => b"postrouting\0",
        }
    }

    /// `NF_INET_PRE_ROUTING`, `NF_INET_POST_ROUTING`.
    fn number(self) -> u32 {
        match self {
            Self::Prerouting => 0,
            Self::Postrouting => 4,
        }
    }

    /// `NFT_META_IIFNAME`, `NFT_META_OIFNAME`.
    fn interface(self) -> u32 {
        match self {
            Self::Prerouting => 6,
            Self::Postrouting => 7,
        }
    }
}

/// An address in a packet, by its offset in the IPv6 header.
#[derive(Debug, Clone, Copy)]
enum AddressField {
    Source = 8,
    Destination = 24,
}

#[derive(Debug, Clone, Copy)]
enum Verdict {
    Drop = 0,
    Accept = 1,
}

/// The name of the table for the member at `own`. Two clusters can share a machine, so each member has its
/// own.
pub fn table_name(own: Ipv6Addr) -> String {
    let [a, b, c, ..] = own.segments();
    format!("{PREFIX}{a:04x}{b:04x}{c:04x}")
}

pub fn get_table(own: Ipv6Addr) -> NetlinkRequest {
    NetlinkRequest::new(GET_TABLE, 0, &IPV6).with(1, &table(own))
}

/// Whether the table of `own` still filters.
pub fn is_intact(own: Ipv6Addr) -> io::Result<bool> {
    Ok(rules_in_force(IPV6, &table(own))?.len() == RULES)
}

/// The rules of `table` in the `family`; none if it is missing or dormant. Other programs flush or reload the
/// whole ruleset. Fails if this process may not use nftables.
pub(super) fn rules_in_force(family: [u8; 4], table: &[u8]) -> io::Result<Vec<NetlinkResponse>> {
    let requests = [(GET_TABLE, 0), (GET_RULE, ALL)]
        .map(|(kind, flags)| NetlinkRequest::new(kind, flags, &family).with(1, table));
    let answers = match Netlink::open_filter()?.exchange(&requests) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        answers => answers?,
    };
    let of_kind = |kind| {
        let answers = answers.iter().filter(move |answer| answer.kind() == kind);
        answers.filter(|answer| answer.attribute(HEADER, 1) == Some(table))
    };
    let flags = of_kind(NEW_TABLE).find_map(|answer| answer.attribute(HEADER, 2)?.first_chunk());
    let is_active = flags.is_some_and(|flags| u32::from_be_bytes(*flags) & DORMANT == 0);
    Ok(of_kind(NEW_RULE).filter(|_| is_active).cloned().collect())
}

pub fn all_tables() -> NetlinkRequest {
    NetlinkRequest::new(GET_TABLE, ALL, &IPV6)
}

/// Whether an answer to [`all_tables`] is a table of raptor.
pub fn is_ours(table: &NetlinkResponse) -> bool {
    table.body().windows(PREFIX.len()).any(|part| part == PREFIX.as_bytes())
}

pub fn add(own: Ipv6Addr, members: &[Ipv6Addr]) -> Vec<NetlinkRequest> {
    batch(members.chunks(ELEMENTS_MAX).map(|some| elements(own, some)).collect())
}

pub fn remove(own: Ipv6Addr) -> Vec<NetlinkRequest> {
    // Create the table first: deleting a missing one is an error.
    batch(vec![new_table(own), NetlinkRequest::new(DELETE_TABLE, 0, &IPV6).with(1, &table(own))])
}

/// Replaces the table of `own`. On interfaces other than `interface` and loopback, nothing can arrive for
/// `own` or from `members`, and nothing can leave for `members`.
pub fn replace(own: Ipv6Addr, interface: &str, members: &[Ipv6Addr]) -> Vec<NetlinkRequest> {
    let mut messages = vec![
        new_table(own),
        NetlinkRequest::new(DELETE_TABLE, 0, &IPV6).with(1, &table(own)),
        new_table(own),
        NetlinkRequest::new(NEW_SET, CREATE, &IPV6)
            .with(1, &table(own))
            .with(2, SET)
            .with(3, &number(0))
            .with(4, &number(IPV6_ADDRESS))
            .with(5, &number(16))
            .with(10, &number(1)),
    ];
    messages.extend(members.chunks(ELEMENTS_MAX).map(|some| elements(own, some)));
    for hook in [Hook::Prerouting, Hook::Postrouting] {
        messages.push(chain(own, hook));
        for name in [interface, "lo"] {
            messages.push(rule(own, hook, &passes(hook, name), Verdict::Accept));
        }
    }
    let arrives = Hook::Prerouting;
    messages.push(rule(own, arrives, &is_own(AddressField::Destination, own), Verdict::Drop));
    messages.push(rule(own, arrives, &is_own(AddressField::Source, own), Verdict::Drop));
    messages.push(rule(own, arrives, &is_member(AddressField::Source), Verdict::Drop));
    messages.push(rule(
        own,
        Hook::Postrouting,
        &is_member(AddressField::Destination),
        Verdict::Drop,
    ));
    batch(messages)
}

pub(super) fn batch(messages: Vec<NetlinkRequest>) -> Vec<NetlinkRequest> {
    let [high, low] = NFTABLES.to_be_bytes();
    let edge = |kind| NetlinkRequest::new(kind, 0, &[0, 0, high, low]).unanswered();
    std::iter::once(edge(BEGIN)).chain(messages).chain([edge(END)]).collect()
}

fn table(own: Ipv6Addr) -> Vec<u8> {
    let mut name = table_name(own).into_bytes();
    name.push(0);
    name
}

/// nftables uses network byte order.
pub(super) fn number(number: u32) -> [u8; 4] {
    number.to_be_bytes()
}

fn new_table(own: Ipv6Addr) -> NetlinkRequest {
    NetlinkRequest::new(NEW_TABLE, CREATE, &IPV6).with(1, &table(own))
}

fn elements(own: Ipv6Addr, members: &[Ipv6Addr]) -> NetlinkRequest {
    let element = |member: &Ipv6Addr| nest(1, &[nest(1, &[attribute(1, &member.octets())])]);
    let elements: Vec<_> = members.iter().map(element).collect();
    NetlinkRequest::new(NEW_ELEMENTS, CREATE, &IPV6)
        .with(1, &table(own))
        .with(2, SET)
        .and(&nest(3, &elements))
}

fn chain(own: Ipv6Addr, hook: Hook) -> NetlinkRequest {
    let place = [attribute(1, &number(hook.number())), attribute(2, &PRIORITY.to_be_bytes())];
    NetlinkRequest::new(NEW_CHAIN, CREATE, &IPV6)
        .with(1, &table(own))
        .with(3, hook.name())
        .and(&nest(4, &place))
        .with(7, b"filter\0")
}

fn rule(own: Ipv6Addr, hook: Hook, conditions: &[Vec<u8>], verdict: Verdict) -> NetlinkRequest {
    let verdict = nest(2, &[attribute(1, &number(verdict as u32))]);
    let end = expression(b"immediate\0", &[attribute(1, &number(0)), nest(2, &[verdict])]);
    let all = [conditions, &[end]].concat();
    NetlinkRequest::new(NEW_RULE, CREATE | APPEND, &IPV6)
        .with(1, &table(own))
        .with(2, hook.name())
        .and(&nest(4, &all))
}

pub(super) fn expression(name: &[u8], data: &[Vec<u8>]) -> Vec<u8> {
    nest(1, &[attribute(1, name), nest(2, data)])
}

/// Compares register 1 with `value`.
pub(super) fn equals(value: &[u8]) -> Vec<u8> {
    let value = nest(3, &[attribute(1, value)]);
    expression(b"cmp\0", &[attribute(1, &number(1)), attribute(2, &number(0)), value])
}

/// Matches packets that pass through the interface `name`.
fn passes(hook: Hook, name: &str) -> [Vec<u8>; 2] {
    let mut padded = [0u8; 16];
    // The kernel has already refused longer names.
    for (place, byte) in padded.iter_mut().zip(name.bytes()) {
        *place = byte;
    }
    let load = [attribute(1, &number(1)), attribute(2, &number(hook.interface()))];
    [expression(b"meta\0", &load), equals(&padded)]
}

/// Loads an address into register 1.
fn load(field: AddressField) -> Vec<u8> {
    let parts = [(1, 1), (2, 1), (3, field as u32), (4, 16)];
    expression(b"payload\0", &parts.map(|(kind, value)| attribute(kind, &number(value))))
}

fn is_own(field: AddressField, own: Ipv6Addr) -> [Vec<u8>; 2] {
    [load(field), equals(&own.octets())]
}

fn is_member(field: AddressField) -> [Vec<u8>; 2] {
    [load(field), expression(b"lookup\0", &[attribute(1, SET), attribute(2, &number(1))])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_table_is_named_after_its_member_and_fits_2500_members() {
        let own: Ipv6Addr = "fc12:3456:789a::1".parse().unwrap();
        assert_eq!(table_name(own), "raptor-fc123456789a");
        let members: Vec<Ipv6Addr> =
            (0..2_500u128).map(|number| Ipv6Addr::from((0xfc << 120) | number)).collect();
        let few = replace(own, "raptor0", &members[..1]).len();
        let messages = replace(own, "raptor0", &members);
        assert_eq!(messages.len(), few + 2);
        // The batch's two ends, three messages about the table, the set, its elements and two chains.
        assert_eq!(few, 9 + RULES);
        assert!(messages.iter().all(|message| message.length() < 64 * 1_024));
    }
}
