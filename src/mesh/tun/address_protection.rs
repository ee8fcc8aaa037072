//! Keeps packets for the mesh's addresses inside the mesh, whether an agent is running or not. The protection
//! is in the kernel, so it stays when the agent stops. Each member's address is unreachable unless raptor's
//! interface has a route to it. These routes have priority over the rules of other networks. The packet
//! filter allows the addresses only on raptor's interface.
//!
//! The opposite is checked here too: that the machine's own firewall lets members in.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use raptor_model::Ipv4Range;
use rustix::io::Errno;

use crate::tun::device::DeviceFile;
use crate::tun::netfilter::{self, Table};
use crate::tun::netlink::{self, INET, INET6, MESH, Netlink, Network, RULE_PREFERENCE};
use crate::tun::packet::{UDP, UDP_CHECKSUM_OFFSET, UDP_HEADER, build};

const RENEW_BATCH: usize = 64;
/// Most addresses of a family in the packet filter. Beyond that only the routes protect.
const FILTERED_MAX: usize = 5_000;

/// Renewals between two attempts if the kernel has no packet filter.
const RETRY_RENEWALS: u32 = 6;
/// More than [`AddressProtection::lead`] creates.
const RULES_MAX: usize = 16;

/// What the protection depends on, beside the members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtectionSettings {
    pub range: Ipv4Range,
    /// This machine's IPv4 address in the mesh.
    pub own: Option<Ipv4Addr>,
    /// Addresses of members that one of this machine's networks has too. They are left to that network.
    pub foreign: BTreeSet<IpAddr>,
    /// The interfaces of containers.
    pub bridges: BTreeSet<String>,
    pub ports: ContainerPorts,
}

/// The ports of members that containers may reach, each after the number of its protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerPorts {
    pub everywhere: BTreeSet<(u8, u16)>,
    /// Only at this address.
    pub limited: BTreeSet<(IpAddr, (u8, u16))>,
}

#[derive(Debug)]
pub struct AddressProtection {
    own: Ipv6Addr,
    settings: ProtectionSettings,
    interface: String,
    routes: Netlink,
    /// All members since the start. Connections to an evicted member may still be open.
    members: BTreeSet<IpAddr>,
    /// The first address to check in the next renewal.
    next: IpAddr,
    is_set: bool,
    renewals: u32,
    problem: Option<String>,
}

impl AddressProtection {
    pub fn new(own: Ipv6Addr, interface: &str) -> io::Result<Self> {
        let (interface, members) = (interface.to_owned(), BTreeSet::new());
        let routes = Netlink::open()?;
        Ok(Self {
            own,
            interface,
            routes,
            members,
            settings: ProtectionSettings::default(),
            next: own.into(),
            is_set: false,
            renewals: 0,
            problem: None,
        })
    }

    /// Also protects `members`. Call this before a route leads to them.
    pub fn keep(
        &mut self,
        members: impl Iterator<Item = IpAddr>,
        settings: ProtectionSettings,
    ) -> io::Result<()> {
        if settings != self.settings {
            let foreign = settings.foreign.iter().copied();
            let lifted: Vec<_> = foreign.map(netlink::remove_unreachable).collect();
            self.routes.ask_each(&lifted, Errno::SRCH)?;
            self.members.retain(|member| !settings.foreign.contains(member));
            if settings.range != self.settings.range && self.is_set {
                let [_, old] = self.networks();
                remove_rules(&mut self.routes, old);
            }
            (self.settings, self.is_set) = (settings, false);
        }
        let is_new =
            |it: &IpAddr| !self.members.contains(it) && !self.settings.foreign.contains(it);
        let new: Vec<_> = members.filter(is_new).collect();
        if new.is_empty() && self.is_set {
            return Ok(());
        }
        self.members.extend(&new);
        let was_set = std::mem::replace(&mut self.is_set, true);
        let set = self.set_unreachable(&new).and_then(|()| self.set_rule());
        if !was_set || !self.add_to_filter(&new) {
            self.set_filter();
        }
        set
    }

    /// Restores what others have removed: some of the routes each time, and everything else at once.
    pub fn renew(&mut self) -> io::Result<()> {
        let part = self.members.range(self.next..).chain(self.members.range(..self.next));
        let part: Vec<_> = part.copied().take(RENEW_BATCH + 1).collect();
        self.next = part.get(RENEW_BATCH).copied().unwrap_or(self.next);
        self.set_unreachable(part.get(..RENEW_BATCH).unwrap_or(&part))?;
        self.set_rule()?;
        self.renewals = self.renewals.wrapping_add(1);
        // Each attempt can make the kernel search for a module.
        let is_due = self.problem.is_none() || self.renewals.is_multiple_of(RETRY_RENEWALS);
        let is_intact =
            |table: &Table| table.is_intact(&self.interface, &self.settings).unwrap_or(false);
        if is_due && !Table::both(self.own).iter().all(is_intact) {
            self.set_filter();
        }
        Ok(())
    }

    /// Moves this rule before newer rules of other networks. Returns whether packets to `member` then go to
    /// the interface `index`.
    pub fn lead(&mut self, member: IpAddr, index: u32) -> io::Result<bool> {
        let network = self.networks()[usize::from(member.is_ipv4())];
        remove_rules(&mut self.routes, network);
        self.routes.ask(netlink::add_rule(network, None))?;
        Ok(self.leads(member, index))
    }

    /// Why the kernel rejects the rules that keep other hosts from reaching the mesh address without a key.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Whether packets to `member` go to the interface `index`.
    pub fn leads(&mut self, member: IpAddr, index: u32) -> bool {
        let answers = self.routes.exchange(&[netlink::get_route(member)]).unwrap_or_default();
        answers.iter().find_map(netlink::interface_of) == Some(index)
    }

    /// The members' networks of IPv6 and of IPv4.
    fn networks(&self) -> [Network; 2] {
        [MESH, (self.settings.range.network.into(), self.settings.range.prefix)]
    }

    fn set_unreachable(&mut self, members: &[IpAddr]) -> io::Result<()> {
        let messages: Vec<_> = members.iter().copied().map(netlink::add_unreachable).collect();
        unless_unsupported(self.routes.ask_each(&messages, Errno::EXIST))
    }

    fn set_rule(&mut self) -> io::Result<()> {
        let rules = self.networks().map(|it| netlink::add_rule(it, Some(RULE_PREFERENCE)));
        unless_unsupported(self.routes.ask_each(&rules, Errno::EXIST))
    }

    /// Adds `members` to the packet filter. Returns whether that worked.
    fn add_to_filter(&self, members: &[IpAddr]) -> bool {
        Table::both(self.own).iter().all(|table| {
            let new: Vec<_> = members.iter().copied().filter(|it| table.is_for(*it)).collect();
            let is_full =
                self.members.iter().filter(|it| table.is_for(**it)).count() > FILTERED_MAX;
            let add = |mut filter: Netlink| filter.exchange(&table.add(&new));
            new.is_empty() || is_full || Netlink::open_filter().and_then(add).is_ok()
        })
    }

    fn set_filter(&mut self) {
        let set = Netlink::open_filter().and_then(|mut filter| {
            let [ipv6, ipv4] = Table::both(self.own).map(|table| {
                let members = self.members.iter().copied().filter(|it| table.is_for(*it));
                let members: Vec<_> = members.take(FILTERED_MAX).collect();
                filter.exchange(&table.replace(&self.interface, &self.settings, &members))
            });
            ipv6.and(ipv4)
        });
        self.problem = set.err().map(|error| error.to_string());
    }
}

/// A kernel without IPv6 or without routing rules has no such routes or rules of other networks either.
fn unless_unsupported(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| match error.raw_os_error() {
        Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT) => Ok(()),
        _ => Err(error),
    })
}

/// Removes the protection of the member at `own`, whose cluster had `members`. Everything that several
/// members share is removed with the last one.
pub fn release(own: Ipv6Addr, members: &BTreeSet<IpAddr>) -> io::Result<()> {
    let mut has_others = false;
    // A kernel without nftables has no table to remove.
    if let Ok(mut filter) = Netlink::open_filter() {
        for table in Table::both(own) {
            let _ = filter.exchange(&table.remove());
        }
        let tables = filter.exchange(&[netfilter::all_tables()]).unwrap_or_default();
        has_others = tables.iter().any(netfilter::is_ours);
    }
    let mut routes = Netlink::open()?;
    let mut gone = unreachable(&mut routes)?;
    gone.retain(|address| !has_others || members.contains(address));
    let gone: Vec<_> = gone.into_iter().map(netlink::remove_unreachable).collect();
    routes.ask_each(&gone, Errno::SRCH)?;
    if !has_others {
        remove_rules(&mut routes, MESH);
        remove_rules(&mut routes, (Ipv4Addr::UNSPECIFIED.into(), 0));
    }
    Ok(())
}

/// Whether the packet filter protects the member at `own`.
pub fn is_filtered(own: Ipv6Addr) -> bool {
    let is_there = |table: &Table| Netlink::open_filter()?.ask(table.get());
    Table::both(own).iter().any(|table| is_there(table).is_ok())
}

/// The kernel removes one matching rule at a time, and fails when there is none.
fn remove_rules(routes: &mut Netlink, network: Network) {
    let mut left = RULES_MAX;
    while left > 0 && routes.ask(netlink::remove_rule(network)).is_ok() {
        left -= 1;
    }
}

/// The addresses that are unreachable without the interface.
pub fn protected() -> io::Result<Vec<IpAddr>> {
    unreachable(&mut Netlink::open()?)
}

fn unreachable(routes: &mut Netlink) -> io::Result<Vec<IpAddr>> {
    let mut answers = routes.exchange(&[netlink::all_routes(INET6)])?;
    answers.extend(routes.exchange(&[netlink::all_routes(INET)])?);
    Ok(answers.iter().filter_map(netlink::unreachable_by).collect())
}

/// The datagram's content, for people who see it in a log.
const PROBE_CONTENT: &[u8] = b"raptor: does this machine's firewall let members in?";
/// After this many lost datagrams in a row, the firewall is reported.
const LOST_MIN: u32 = 2;

/// Checks whether this machine's firewall accepts packets from members. Gives the kernel a datagram that
/// seems to come from a member, for a socket of this process. It passes the firewall like any other, and
/// nothing is sent over the network.
#[derive(Debug, Default)]
pub struct FirewallCheck {
    /// The socket that should have received the last datagram.
    socket: Option<UdpSocket>,
    lost: u32,
}

impl FirewallCheck {
    /// Checks whether the last datagram has arrived, and sends the next one with the address of `member`.
    /// Returns whether the firewall drops them.
    pub fn probe(&mut self, device: &DeviceFile, own: IpAddr, member: IpAddr) -> bool {
        if let Some(socket) = self.socket.take() {
            let has_arrived = socket.recv(&mut [0; PROBE_CONTENT.len()]).is_ok();
            self.lost = if has_arrived { 0 } else { self.lost.saturating_add(1) };
        }
        // Without a socket or a device there is no result, and the next call tries again.
        self.socket = Self::send(device, own, member).ok();
        self.lost >= LOST_MIN
    }

    /// Use another port each time, so that a firewall rule for a single port does not change the result.
    fn send(device: &DeviceFile, own: IpAddr, member: IpAddr) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((own, 0))?;
        socket.set_nonblocking(true)?;
        let port = socket.local_addr()?.port();
        socket.connect((member, port))?;
        device.write_packet(&datagram(member, own, port).unwrap_or_default())?;
        Ok(socket)
    }
}

/// [`PROBE_CONTENT`] from `port` of `source` to the same port of `destination`.
fn datagram(source: IpAddr, destination: IpAddr, port: u16) -> Option<Vec<u8>> {
    let length = u16::try_from(UDP_HEADER + PROBE_CONTENT.len()).ok()?;
    let header = [port, port, length, 0].map(u16::to_be_bytes);
    let message = [header.as_flattened(), PROBE_CONTENT].concat();
    build(source, destination, UDP, &message, UDP_CHECKSUM_OFFSET)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tun::packet::{
        IPV6_HEADER, Transport, addresses, fold, pseudo_header_sum, sum, transport,
    };

    #[test]
    fn firewall_probe_datagram_is_valid() {
        let (member, own) = ("fc00::1".parse().unwrap(), "fc00::2".parse().unwrap());
        let packet = datagram(member, own, 40_001).unwrap();
        assert_eq!(addresses(&packet), Some((member, own)));
        assert_eq!(transport(&packet), Some((Transport::Udp, IPV6_HEADER + UDP_HEADER)));
        let length = u32::try_from(packet.len() - IPV6_HEADER).unwrap();
        let total = sum(pseudo_header_sum(&packet, UDP) + length, &packet[IPV6_HEADER..]);
        assert_eq!(fold(total), 0xffff);
    }
}
