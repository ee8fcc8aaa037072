//! The packet filter for the mesh's addresses, as messages to nftables (the kernel's
//! `include/uapi/linux/netfilter/nf_tables.h`). Linux accepts a packet for any of its addresses on any
//! interface, and sends packets wherever a route leads. These rules allow the mesh's addresses only on the
//! mesh's interface. They are in a table for each family, next to the machine's firewall. raptor's other
//! tables share the messages and the check of this file.

use std::io;
use std::net::{IpAddr, Ipv6Addr};

use crate::tun::address_protection::ProtectionSettings;
use crate::tun::netlink::{
    ALL, CREATE, INET, INET6, Netlink, NetlinkRequest, NetlinkResponse, attribute, nest, octets,
};
use crate::tun::packet::{TCP, UDP};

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

/// Length of `struct nfgenmsg`, before the attributes.
pub(super) const HEADER: usize = 4;

/// `NFT_TABLE_F_DORMANT`: the table is there, and no packet passes it.
const DORMANT: u32 = 1;

const PREFIX: &str = "raptor-";

/// The name of a set, the type that tells `nft` how to show its elements, and their length.
type Set = (&'static [u8], u32, u32);
const BRIDGES: Set = (b"bridges\0", 41, 16);
const TCP_PORTS: Set = (b"tcp_ports\0", 13, 2);
const UDP_PORTS: Set = (b"udp_ports\0", 13, 2);

/// Most elements in one message: an attribute has at most 64 KiB.
const ELEMENTS_MAX: usize = 1_000;

/// `NF_IP6_PRI_RAW`: before connection tracking and address translation.
const PRIORITY: i32 = -300;

/// Marks what a container sends to a published port at this member's mesh address, so that the module
/// `firewall` lets it in. Its bits are none that Kubernetes or Tailscale test.
const PUBLISHED_MARK: u32 = 0x7a;

/// `NFT_META_IIFNAME`, `NFT_META_OIFNAME` and `NFT_META_L4PROTO`.
pub(super) const IN_INTERFACE: u32 = 6;
const OUT_INTERFACE: u32 = 7;
pub(super) const PROTOCOL: u32 = 16;

/// `NFT_PAYLOAD_NETWORK_HEADER` and `NFT_PAYLOAD_TRANSPORT_HEADER`.
pub(super) const NETWORK: u32 = 1;
pub(super) const TRANSPORT: u32 = 2;

/// With the numbers of `enum nf_inet_hooks`.
#[derive(Debug, Clone, Copy)]
enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Postrouting = 4,
}

impl Hook {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Prerouting => b"prerouting\0",
            Self::Input => b"input\0",
            Self::Forward => b"forward\0",
            Self::Postrouting => b"postrouting\0",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Verdict {
    Drop = 0,
    Accept = 1,
}

/// The name of the table for the member at `own`. Two clusters can share a machine, so each member has its
/// own.
pub fn table_name(own: Ipv6Addr) -> String {
    let [a, b, c, ..] = own.segments();
    format!("{PREFIX}{a:04x}{b:04x}{c:04x}")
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
    NetlinkRequest::new(GET_TABLE, ALL, &[INET6, 0, 0, 0])
}

/// Whether an answer to [`all_tables`] is a table of raptor.
pub fn is_ours(table: &NetlinkResponse) -> bool {
    table.body().windows(PREFIX.len()).any(|part| part == PREFIX.as_bytes())
}

/// One of the two tables of a member.
#[derive(Debug)]
pub struct Table {
    member: Ipv6Addr,
    is_ipv4: bool,
}

impl Table {
    pub fn both(member: Ipv6Addr) -> [Self; 2] {
        [false, true].map(|is_ipv4| Self { member, is_ipv4 })
    }

    pub fn is_for(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.is_ipv4
    }

    /// `struct nfgenmsg`, version 0.
    fn family(&self) -> [u8; 4] {
        [if self.is_ipv4 { INET } else { INET6 }, 0, 0, 0]
    }

    fn members(&self) -> Set {
        if self.is_ipv4 { (b"members\0", 7, 4) } else { (b"members\0", 8, 16) }
    }

    /// Address, protocol and port. The type has six bits for the type of each part.
    fn endpoints(&self) -> Set {
        const PROTOCOL: u32 = 12;
        const PORT: u32 = 13;
        let (_, address, length) = self.members();
        (b"endpoints\0", address << 12 | PROTOCOL << 6 | PORT, length + 8)
    }

    fn request(&self, kind: u16, flags: u16) -> NetlinkRequest {
        NetlinkRequest::new(kind, flags, &self.family()).with(1, &table(self.member))
    }

    pub fn get(&self) -> NetlinkRequest {
        self.request(GET_TABLE, 0)
    }

    /// Whether it still filters.
    pub fn is_intact(&self, interface: &str, settings: &ProtectionSettings) -> io::Result<bool> {
        let found = rules_in_force(self.family(), &table(self.member))?;
        Ok(found.len() == self.rules(interface, settings).len())
    }

    pub fn add(&self, members: &[IpAddr]) -> Vec<NetlinkRequest> {
        let keys: Vec<_> = members.iter().copied().map(octets).collect();
        batch(self.elements(self.members(), &keys))
    }

    pub fn remove(&self) -> Vec<NetlinkRequest> {
        // Create the table first: deleting a missing one is an error.
        batch(vec![self.request(NEW_TABLE, CREATE), self.request(DELETE_TABLE, 0)])
    }

    pub fn replace(
        &self,
        interface: &str,
        settings: &ProtectionSettings,
        members: &[IpAddr],
    ) -> Vec<NetlinkRequest> {
        let new = self.request(NEW_TABLE, CREATE);
        let mut messages = vec![new.clone(), self.request(DELETE_TABLE, 0), new];
        let ports = |protocol| {
            let ports = settings.ports.everywhere.iter().filter(|(of, _)| *of == protocol);
            ports.map(|(_, port)| port.to_be_bytes().to_vec()).collect()
        };
        let limited = settings.ports.limited.iter().filter(|(address, _)| self.is_for(*address));
        // Each part of a key is padded to whole registers.
        let endpoints = limited.map(|(address, (protocol, port))| {
            [&octets(*address)[..], &[*protocol, 0, 0, 0], &port.to_be_bytes(), &[0, 0]].concat()
        });
        let sets: [(Set, Vec<Vec<u8>>); 5] = [
            (self.endpoints(), endpoints.collect()),
            (self.members(), members.iter().copied().map(octets).collect()),
            (BRIDGES, settings.bridges.iter().map(|name| padded(name).to_vec()).collect()),
            (TCP_PORTS, ports(TCP)),
            (UDP_PORTS, ports(UDP)),
        ];
        for (id, (set, keys)) in (1..).zip(sets) {
            let (name, kind, length) = set;
            let new = self.request(NEW_SET, CREATE).with(2, name).with(4, &number(kind));
            let new = new.with(5, &number(length)).with(10, &number(id));
            // Without this note (`NFTNL_UDATA_SET_KEYBYTEORDER`) `nft` lists names backwards.
            let in_host_order = [&[0, 4][..], &1u32.to_ne_bytes()].concat();
            messages.push(if set == BRIDGES { new.with(13, &in_host_order) } else { new });
            messages.extend(self.elements(set, &keys));
        }
        for hook in [Hook::Prerouting, Hook::Input, Hook::Forward, Hook::Postrouting] {
            let place = [attribute(1, &number(hook as u32)), attribute(2, &PRIORITY.to_be_bytes())];
            let chain = self.request(NEW_CHAIN, CREATE).with(3, hook.name());
            messages.push(chain.and(&nest(4, &place)).with(7, b"filter\0"));
        }
        messages.extend(self.rules(interface, settings));
        batch(messages)
    }

    /// On interfaces other than `interface` and loopback, nothing can arrive for this machine's mesh address
    /// or from members, and nothing can leave for members. Nothing is forwarded into `interface` but answers.
    /// The one exception: containers reach published ports.
    fn rules(&self, interface: &str, settings: &ProtectionSettings) -> Vec<NetlinkRequest> {
        use Hook::{Forward, Input, Postrouting, Prerouting};
        let own =
            if self.is_ipv4 { settings.own.map(IpAddr::V4) } else { Some(self.member.into()) };
        let (offset, length) = if self.is_ipv4 { (12, 4) } else { (8, 16) };
        let (source, destination) =
            (load(NETWORK, offset, length), load(NETWORK, offset + length, length));
        let is_own = |field: &[u8]| own.map(|own| [field.to_vec(), equals(&octets(own))]);
        let is_member = |field: &[u8]| [field.to_vec(), is_in(self.members())];
        let passes = |key, name| [meta(key), equals(&padded(name))];
        let published = [(TCP, TCP_PORTS), (UDP, UDP_PORTS)].map(|(protocol, ports)| {
            let (from, over) = (meta(IN_INTERFACE), meta(PROTOCOL));
            [from, is_in(BRIDGES), over, equals(&[protocol]), load(TRANSPORT, 2, 2), is_in(ports)]
        });
        // The registers of four bytes after the address (`NFT_REG32_00` is 8).
        let next = 8 + length / 4;
        let limited = [
            meta(IN_INTERFACE),
            is_in(BRIDGES),
            destination.clone(),
            expression(b"meta\0", &numbers(&[(1, next), (2, PROTOCOL)])),
            expression(b"payload\0", &numbers(&[(1, next + 1), (2, TRANSPORT), (3, 2), (4, 2)])),
            is_in(self.endpoints()),
        ];
        let accept = |hook, conditions: &[Vec<u8>]| self.rule(hook, conditions, Verdict::Accept);
        let refuse = |hook, conditions: &[Vec<u8>]| self.rule(hook, conditions, Verdict::Drop);
        let mut rules = Vec::new();
        for name in [interface, "lo"] {
            rules.push(accept(Prerouting, &passes(IN_INTERFACE, name)));
            rules.push(accept(Postrouting, &passes(OUT_INTERFACE, name)));
        }
        rules.extend(is_own(&source).map(|it| refuse(Prerouting, &it)));
        rules.push(refuse(Prerouting, &is_member(&source)));
        for hook in [Prerouting, Forward] {
            rules.extend(published.iter().chain([&limited]).map(|it| accept(hook, it)));
        }
        rules.extend(is_own(&destination).map(|it| refuse(Prerouting, &it)));
        rules.extend(is_own(&destination).map(|is_own| {
            let from_container = [meta(IN_INTERFACE), is_in(BRIDGES)];
            accept(Input, &[from_container, is_own, set_mark(PUBLISHED_MARK)].concat())
        }));
        // `ct direction reply`: a member has connected to a port that Docker leads to a container.
        let direction = expression(b"ct\0", &[attribute(1, &number(1)), attribute(2, &number(1))]);
        rules.push(accept(Forward, &[direction, equals(&[1])]));
        rules.push(refuse(Forward, &passes(OUT_INTERFACE, interface)));
        rules.push(refuse(Postrouting, &is_member(&destination)));
        rules
    }

    fn elements(&self, (name, ..): Set, keys: &[Vec<u8>]) -> Vec<NetlinkRequest> {
        let element = |key: &Vec<u8>| nest(1, &[nest(1, &[attribute(1, key)])]);
        let message = |keys: &[Vec<u8>]| {
            let elements: Vec<_> = keys.iter().map(element).collect();
            self.request(NEW_ELEMENTS, CREATE).with(2, name).and(&nest(3, &elements))
        };
        keys.chunks(ELEMENTS_MAX).map(message).collect()
    }

    fn rule(&self, hook: Hook, conditions: &[Vec<u8>], verdict: Verdict) -> NetlinkRequest {
        let all = [conditions, &[decide(verdict)]].concat();
        self.request(NEW_RULE, CREATE | APPEND).with(2, hook.name()).and(&nest(4, &all))
    }
}

/// Replaces a table of IPv4 by one with a single chain of filters. `hook` is with its priority.
pub(super) fn replace_filter(
    (table, chain): (&[u8], &[u8]),
    (hook, priority): (u32, i32),
    rules: &[Vec<Vec<u8>>],
) -> io::Result<()> {
    let request = |kind, flags| NetlinkRequest::new(kind, flags, &[INET, 0, 0, 0]).with(1, table);
    let place = [attribute(1, &number(hook)), attribute(2, &priority.to_be_bytes())];
    let new_chain =
        request(NEW_CHAIN, CREATE).with(3, chain).and(&nest(4, &place)).with(7, b"filter\0");
    // Create the table first: deleting a missing one is an error.
    let new = request(NEW_TABLE, CREATE);
    let mut messages = vec![new.clone(), request(DELETE_TABLE, 0), new, new_chain];
    let rule =
        |rule: &Vec<_>| request(NEW_RULE, CREATE | APPEND).with(2, chain).and(&nest(4, rule));
    messages.extend(rules.iter().map(rule));
    Netlink::open_filter()?.exchange(&batch(messages)).map(drop)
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

pub(super) fn expression(name: &[u8], data: &[Vec<u8>]) -> Vec<u8> {
    nest(1, &[attribute(1, name), nest(2, data)])
}

/// Compares register 1 with `value`.
pub(super) fn equals(value: &[u8]) -> Vec<u8> {
    compare(0, value)
}

pub(super) fn differs(value: &[u8]) -> Vec<u8> {
    compare(1, value)
}

/// `operator` is one of `enum nft_cmp_ops`.
fn compare(operator: u32, value: &[u8]) -> Vec<u8> {
    let value = nest(3, &[attribute(1, value)]);
    expression(b"cmp\0", &[attribute(1, &number(1)), attribute(2, &number(operator)), value])
}

pub(super) fn padded(interface: &str) -> [u8; 16] {
    let mut padded = [0u8; 16];
    // The kernel has already refused longer names.
    for (place, byte) in padded.iter_mut().zip(interface.bytes()) {
        *place = byte;
    }
    padded
}

/// Loads a property of the packet into register 1.
pub(super) fn meta(key: u32) -> Vec<u8> {
    expression(b"meta\0", &[attribute(1, &number(1)), attribute(2, &number(key))])
}

pub(super) fn set_mark(mark: u32) -> [Vec<u8>; 2] {
    /// `NFT_META_MARK`.
    const MARK: u32 = 3;
    [immediate(&mark.to_ne_bytes()), expression(b"meta\0", &numbers(&[(2, MARK), (3, 1)]))]
}

/// Loads bytes from the [`NETWORK`] or the [`TRANSPORT`] header on into register 1.
pub(super) fn load(header: u32, offset: u32, length: u32) -> Vec<u8> {
    expression(b"payload\0", &numbers(&[(1, 1), (2, header), (3, offset), (4, length)]))
}

/// Ends the chain.
pub(super) fn decide(verdict: Verdict) -> Vec<u8> {
    let verdict = nest(2, &[attribute(1, &number(verdict as u32))]);
    expression(b"immediate\0", &[attribute(1, &number(0)), nest(2, &[verdict])])
}

/// Keeps only these bits of register 1.
pub(super) fn mask(bits: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bits.len()).unwrap_or(u32::MAX);
    let values = [nest(4, &[attribute(1, bits)]), nest(5, &[attribute(1, &vec![0; bits.len()])])];
    expression(b"bitwise\0", &[&numbers(&[(1, 1), (2, 1), (3, length)]), &values[..]].concat())
}

/// Puts `value` into register 1.
pub(super) fn immediate(value: &[u8]) -> Vec<u8> {
    expression(b"immediate\0", &[attribute(1, &number(1)), nest(2, &[attribute(1, value)])])
}

/// Attributes that are numbers, each with its type.
pub(super) fn numbers(fields: &[(u16, u32)]) -> Vec<Vec<u8>> {
    fields.iter().map(|(kind, value)| attribute(*kind, &number(*value))).collect()
}

/// Looks register 1 up in a set.
fn is_in((name, ..): Set) -> Vec<u8> {
    expression(b"lookup\0", &[attribute(1, name), attribute(2, &number(1))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_table_is_named_after_its_member_and_fits_2500_members() {
        let own: Ipv6Addr = "fc12:3456:789a::1".parse().unwrap();
        assert_eq!(table_name(own), "raptor-fc123456789a");
        let members: Vec<IpAddr> =
            (0..2_500u128).map(|number| Ipv6Addr::from((0xfc << 120) | number).into()).collect();
        let ([table, _], settings) = (Table::both(own), ProtectionSettings::default());
        let few = table.replace("raptor0", &settings, &members[..1]).len();
        let messages = table.replace("raptor0", &settings, &members);
        assert_eq!(messages.len(), few + 2);
        assert!(messages.iter().all(|message| message.length() < 64 * 1_024));
    }
}
