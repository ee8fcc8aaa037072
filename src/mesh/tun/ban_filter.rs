//! The packet filter for banned addresses, in an nftables table of its own (`nf_tables.h`). It drops the
//! first packet of TCP connections and of UDP flows, so that open connections and answers to this machine
//! pass. The kernel removes each address when its time is over.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use raptor_model::Timestamp;

use crate::tun::netfilter::{
    APPEND, DELETE_TABLE, HEADER, NETWORK, NEW_CHAIN, NEW_ELEMENTS, NEW_RULE, NEW_SET, NEW_TABLE,
    PROTOCOL, TRANSPORT, Verdict, batch, decide, equals, expression, load, mask, meta, number,
    numbers, rules_in_force,
};
use crate::tun::netlink::{ALL, CREATE, Netlink, NetlinkRequest, attribute, nest, values};
use crate::tun::packet::{TCP, UDP};

const GET_ELEMENTS: u16 = NEW_ELEMENTS + 1;
const DELETE_ELEMENTS: u16 = NEW_ELEMENTS + 2;

/// `struct nfgenmsg`: `NFPROTO_INET`, version 0.
const INET: [u8; 4] = [1, 0, 0, 0];

const CHAIN: &[u8] = b"prerouting\0";
/// `NF_IP_PRI_MANGLE`: after connection tracking, and before a container engine forwards its ports.
const PRIORITY: i32 = -150;

/// `NFT_SET_TIMEOUT`.
const HAS_TIMEOUTS: u32 = 0x10;
/// The kernel rounds down to its ticks, and takes 0 for no limit.
const TIMEOUT_MS_MIN: u64 = 20;
/// Most addresses in one batch, which must fit into the socket's buffer.
const ELEMENTS_MAX: usize = 1_000;
/// One for each family and protocol.
const RULES: usize = 4;

/// `NFT_META_NFPROTO`.
const FAMILY: u32 = 15;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// The bit of `ct state new`.
const NEW: u32 = 8;

struct Family {
    /// `NFPROTO_IPV4` or `NFPROTO_IPV6`.
    number: u8,
    set: &'static [u8],
    /// Tells `nft` how to show the set's elements.
    key_type: u32,
    /// The place of the source address in the header.
    offset: u32,
    length: u32,
}

const IPV4: Family = Family { number: 2, set: b"ipv4\0", key_type: 7, offset: 12, length: 4 };
const IPV6: Family = Family { number: 10, set: b"ipv6\0", key_type: 8, offset: 8, length: 16 };

#[derive(Debug)]
pub struct BanFilter {
    table: Vec<u8>,
    /// What the kernel got last, if that is known.
    installed: Option<BTreeMap<IpAddr, Timestamp>>,
}

impl BanFilter {
    /// The filter of the member at `own`: two clusters can share a machine. Nothing is installed yet.
    pub fn new(own: Ipv6Addr) -> Self {
        let [a, b, c, ..] = own.segments();
        Self { table: format!("raptor-bans-{a:04x}{b:04x}{c:04x}\0").into_bytes(), installed: None }
    }

    /// Whether all rules are in the kernel. Fails if this process may not use nftables.
    pub fn is_installed(&self) -> io::Result<bool> {
        Ok(rules_in_force(INET, &self.table)?.len() == RULES)
    }

    /// The addresses that the kernel has now, each with the time that it was `given`. Other programs delete
    /// addresses or restore a saved table; an address that this filter did not add gets the earliest time.
    fn read_back(
        &self,
        given: &BTreeMap<IpAddr, Timestamp>,
    ) -> io::Result<BTreeMap<IpAddr, Timestamp>> {
        let (mut netlink, mut found) = (Netlink::open_filter()?, BTreeMap::new());
        for family in [IPV4, IPV6] {
            let answers =
                netlink.exchange(&[self.request(GET_ELEMENTS, ALL).with(2, family.set)])?;
            let lists = answers.iter().filter(|answer| answer.kind() == NEW_ELEMENTS);
            let lists = lists.filter_map(|answer| answer.attribute(HEADER, 3));
            let addresses = lists.flat_map(|list| values(list, 1)).filter_map(address_of);
            found.extend(addresses.map(|one| (one, given.get(&one).copied().unwrap_or_default())));
        }
        Ok(found)
    }

    /// Shuts out exactly the `wanted` addresses, each until its time, except from the UDP port `mesh_port`.
    /// Sends only the differences, unless somebody has changed the rules.
    pub fn set(
        &mut self,
        wanted: BTreeMap<IpAddr, Timestamp>,
        mesh_port: u16,
        now: Timestamp,
    ) -> io::Result<()> {
        let known = self.installed.take();
        if wanted.is_empty() {
            return self.remove();
        }
        let is_installed = self.is_installed()?;
        let known = known.filter(|_| is_installed).and_then(|given| self.read_back(&given).ok());
        let mut messages = if known.is_some() { Vec::new() } else { self.empty_table(mesh_port) };
        let known = known.unwrap_or_default();
        let mut changed: Vec<IpAddr> = known.keys().chain(wanted.keys()).copied().collect();
        changed.retain(|address| known.get(address) != wanted.get(address));
        changed.sort_unstable();
        changed.dedup();
        let mut netlink = Netlink::open_filter()?;
        for some in changed.chunks(ELEMENTS_MAX) {
            let old = some.iter().filter(|address| known.contains_key(address));
            // Add them first: deleting one whose time is over is an error.
            messages.extend(self.elements(NEW_ELEMENTS, old.clone().map(|one| (*one, None))));
            messages.extend(self.elements(DELETE_ELEMENTS, old.map(|one| (*one, None))));
            let new = some.iter().filter_map(|address| {
                let left_ms = wanted.get(address)?.as_millis().saturating_sub(now.as_millis());
                Some((*address, Some(left_ms.max(TIMEOUT_MS_MIN))))
            });
            messages.extend(self.elements(NEW_ELEMENTS, new));
            netlink.exchange(&batch(std::mem::take(&mut messages)))?;
        }
        self.installed = Some(wanted);
        Ok(())
    }

    pub fn remove(&self) -> io::Result<()> {
        match Netlink::open_filter()?.exchange(&batch(vec![self.request(DELETE_TABLE, 0)])) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn request(&self, kind: u16, flags: u16) -> NetlinkRequest {
        NetlinkRequest::new(kind, flags, &INET).with(1, &self.table)
    }

    fn empty_table(&self, mesh_port: u16) -> Vec<NetlinkRequest> {
        // The hook 0 is `NF_INET_PRE_ROUTING`.
        let place = nest(4, &[attribute(1, &number(0)), attribute(2, &PRIORITY.to_be_bytes())]);
        let mut messages = vec![
            self.request(NEW_TABLE, CREATE),
            self.request(DELETE_TABLE, 0),
            self.request(NEW_TABLE, CREATE),
            self.request(NEW_CHAIN, CREATE).with(3, CHAIN).and(&place).with(7, b"filter\0"),
        ];
        for family in [IPV4, IPV6] {
            let set = self.request(NEW_SET, CREATE).with(2, family.set);
            let set = set.with(3, &number(HAS_TIMEOUTS)).with(4, &number(family.key_type));
            messages.push(set.with(5, &number(family.length)).with(10, &number(family.key_type)));
            for opens in [opens_tcp(), opens_udp(mesh_port)] {
                let all = [opens, is_banned(&family), vec![decide(Verdict::Drop)]].concat();
                let rule = self.request(NEW_RULE, CREATE | APPEND).with(2, CHAIN);
                messages.push(rule.and(&nest(4, &all)));
            }
        }
        messages
    }

    /// Messages about addresses, each with its timeout in milliseconds.
    fn elements(
        &self,
        kind: u16,
        addresses: impl Iterator<Item = (IpAddr, Option<u64>)>,
    ) -> Vec<NetlinkRequest> {
        let mut sets = BTreeMap::<&[u8], Vec<Vec<u8>>>::new();
        for (address, timeout_ms) in addresses {
            let (set, key) = match address {
                IpAddr::V4(address) => (IPV4.set, attribute(1, &address.octets())),
                IpAddr::V6(address) => (IPV6.set, attribute(1, &address.octets())),
            };
            let timeout = timeout_ms.map(|ms| attribute(4, &ms.to_be_bytes())).unwrap_or_default();
            sets.entry(set).or_default().push(nest(1, &[nest(1, &[key]), timeout]));
        }
        let flags = if kind == NEW_ELEMENTS { CREATE } else { 0 };
        let request = |(set, all): (&[u8], Vec<Vec<u8>>)| {
            self.request(kind, flags).with(2, set).and(&nest(3, &all))
        };
        sets.into_iter().map(request).collect()
    }
}

/// The key of a set's element.
fn address_of(element: &[u8]) -> Option<IpAddr> {
    let key = values(values(element, 1).next()?, 1).next()?;
    let ipv4 = <[u8; 4]>::try_from(key).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(key).map(IpAddr::from)).ok()
}

fn is_banned(family: &Family) -> Vec<Vec<u8>> {
    vec![
        meta(FAMILY),
        equals(&[family.number]),
        load(NETWORK, family.offset, family.length),
        expression(b"lookup\0", &[attribute(1, family.set), attribute(2, &number(1))]),
    ]
}

/// Judged by the flags, because connection tracking takes a connection for new that is older than itself.
fn opens_tcp() -> Vec<Vec<u8>> {
    vec![meta(PROTOCOL), equals(&[TCP]), load(TRANSPORT, 13, 1), mask(&[SYN | ACK]), equals(&[SYN])]
}

fn opens_udp(mesh_port: u16) -> Vec<Vec<u8>> {
    vec![
        meta(PROTOCOL),
        equals(&[UDP]),
        load(TRANSPORT, 2, 2),
        differs(&mesh_port.to_be_bytes()),
        // The key 0 is `NFT_CT_STATE`.
        expression(b"ct\0", &numbers(&[(1, 1), (2, 0)])),
        mask(&NEW.to_ne_bytes()),
        differs(&[0; 4]),
    ]
}

fn differs(value: &[u8]) -> Vec<u8> {
    let value = nest(3, &[attribute(1, value)]);
    expression(b"cmp\0", &[attribute(1, &number(1)), attribute(2, &number(1)), value])
}
