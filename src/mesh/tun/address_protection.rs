//! Keeps packets for the mesh's addresses inside the mesh, whether an agent is running or not. The protection
//! is in the kernel, so it stays when the agent stops. Each member's address is unreachable unless raptor's
//! interface has a route to it. These routes have priority over the rules of other networks. The packet
//! filter allows the addresses only on raptor's interface.
//!
//! The opposite is checked here too: that the machine's own firewall lets members in.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv6Addr, UdpSocket};

use rustix::io::Errno;

use crate::tun::device::DeviceFile;
use crate::tun::netfilter;
use crate::tun::netlink::{self, Netlink, RULE_PREFERENCE};
use crate::tun::packet::{
    IPV6_HEADER, UDP, UDP_CHECKSUM_OFFSET, UDP_HEADER, complete_checksum, partial_checksum,
    pseudo_header_sum, put_u16,
};

const RENEW_BATCH: usize = 64;
/// Most members in the packet filter. Beyond that only the routes protect.
const FILTERED_MAX: usize = 5_000;

/// Renewals between two attempts if the kernel has no packet filter.
const RETRY_RENEWALS: u32 = 6;
/// More than [`AddressProtection::lead`] creates.
const RULES_MAX: usize = 16;

#[derive(Debug)]
pub struct AddressProtection {
    own: Ipv6Addr,
    interface: String,
    routes: Netlink,
    /// All members since the start. Connections to an evicted member may still be open.
    members: BTreeSet<Ipv6Addr>,
    /// The first address to check in the next renewal.
    next: Ipv6Addr,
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
            next: own,
            is_set: false,
            renewals: 0,
            problem: None,
        })
    }

    /// Also protects `members`. Call this before a route leads to them.
    pub fn keep(&mut self, members: impl Iterator<Item = Ipv6Addr>) -> io::Result<()> {
        let new: Vec<_> = members.filter(|member| !self.members.contains(member)).collect();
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
        if is_due && !netfilter::is_intact(self.own).unwrap_or(false) {
            self.set_filter();
        }
        Ok(())
    }

    /// Moves this rule before newer rules of other networks. Returns whether packets to `member` then go to
    /// the interface `index`.
    pub fn lead(&mut self, member: Ipv6Addr, index: u32) -> io::Result<bool> {
        remove_rules(&mut self.routes);
        self.routes.ask(netlink::add_rule(None))?;
        Ok(self.leads(member, index))
    }

    /// What is not protected, and why.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Whether packets to `member` go to the interface `index`.
    pub fn leads(&mut self, member: Ipv6Addr, index: u32) -> bool {
        let answers = self.routes.exchange(&[netlink::get_route(member)]).unwrap_or_default();
        answers.iter().find_map(netlink::interface_of) == Some(index)
    }

    fn set_unreachable(&mut self, members: &[Ipv6Addr]) -> io::Result<()> {
        let messages: Vec<_> = members.iter().copied().map(netlink::add_unreachable).collect();
        self.routes.ask_each(&messages, Errno::EXIST)
    }

    fn set_rule(&mut self) -> io::Result<()> {
        let rule = netlink::add_rule(Some(RULE_PREFERENCE));
        match self.routes.ask_each(&[rule], Errno::EXIST) {
            // A kernel without routing rules has none of other networks either.
            Err(error) if error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error()) => Ok(()),
            outcome => outcome,
        }
    }

    /// Adds `members` to the packet filter. Returns whether that worked.
    fn add_to_filter(&self, members: &[Ipv6Addr]) -> bool {
        let add = |mut filter: Netlink| filter.exchange(&netfilter::add(self.own, members));
        self.members.len() > FILTERED_MAX || Netlink::open_filter().and_then(add).is_ok()
    }

    fn set_filter(&mut self) {
        let members: Vec<_> = self.members.iter().copied().take(FILTERED_MAX).collect();
        let table = netfilter::replace(self.own, &self.interface, &members);
        let set = Netlink::open_filter().and_then(|mut filter| filter.exchange(&table));
        self.problem = set.err().map(|error| {
            format!(
                "without a key others on this machine's networks reach its mesh address {}: the \
                 kernel takes no rules of nftables ({error}); `modprobe nf_tables` may help",
                self.own
            )
        });
    }
}

/// Removes the protection of the member at `own`, whose cluster had `members`. Everything that several
/// members share is removed with the last one.
pub fn release(own: Ipv6Addr, members: &BTreeSet<Ipv6Addr>) -> io::Result<()> {
    let mut has_others = false;
    // A kernel without nftables has no table to remove.
    if let Ok(mut filter) = Netlink::open_filter() {
        let _ = filter.exchange(&netfilter::remove(own));
        let tables = filter.exchange(&[netfilter::all_tables()]).unwrap_or_default();
        has_others = tables.iter().any(netfilter::is_ours);
    }
    let mut routes = Netlink::open()?;
    let mut gone = unreachable(&mut routes)?;
    gone.retain(|address| !has_others || members.contains(address));
    let gone: Vec<_> = gone.into_iter().map(netlink::remove_unreachable).collect();
    routes.ask_each(&gone, Errno::SRCH)?;
    if !has_others {
        remove_rules(&mut routes);
    }
    Ok(())
}

/// Whether the packet filter protects the member at `own`.
pub fn is_filtered(own: Ipv6Addr) -> bool {
    let ask = |mut filter: Netlink| filter.ask(netfilter::get_table(own));
    Netlink::open_filter().and_then(ask).is_ok()
}

/// The kernel removes one matching rule at a time, and fails when there is none.
fn remove_rules(routes: &mut Netlink) {
    let mut left = RULES_MAX;
    while left > 0 && routes.ask(netlink::remove_rule()).is_ok() {
        left -= 1;
    }
}

/// The addresses that are unreachable without the interface.
pub fn protected() -> io::Result<Vec<Ipv6Addr>> {
    unreachable(&mut Netlink::open()?)
}

fn unreachable(routes: &mut Netlink) -> io::Result<Vec<Ipv6Addr>> {
    let answers = routes.exchange(&[netlink::all_routes()])?;
    Ok(answers.iter().filter_map(netlink::unreachable_by).collect())
}

/// The datagram's content, for people who see it in a log.
const PROBE_CONTENT: &[u8] = b"raptor: does this machine's firewall let members in?";
/// After this many lost datagrams in a row, the firewall is reported.
const LOST_MIN: u32 = 2;

/// Checks whether this machine's firewall accepts packets from members. Gives the kernel a datagram that
/// seems to come from a member, for a socket of this process. It passes the firewall like any other, and
/// nothing is sent over the network.
#[derive(Debug)]
pub struct FirewallCheck {
    own: Ipv6Addr,
    /// The socket that should have received the last datagram.
    socket: Option<UdpSocket>,
    lost: u32,
}

impl FirewallCheck {
    pub fn new(own: Ipv6Addr) -> Self {
        Self { own, socket: None, lost: 0 }
    }

    /// Checks whether the last datagram has arrived, and sends the next one with the address of `member`.
    /// Returns whether the firewall drops them.
    pub fn probe(&mut self, device: &DeviceFile, member: Ipv6Addr) -> bool {
        if let Some(socket) = self.socket.take() {
            let has_arrived = socket.recv(&mut [0; PROBE_CONTENT.len()]).is_ok();
            self.lost = if has_arrived { 0 } else { self.lost.saturating_add(1) };
        }
        // Without a socket or a device there is no result, and the next call tries again.
        self.socket = self.send(device, member).ok();
        self.lost >= LOST_MIN
    }

    /// Use another port each time, so that a firewall rule for a single port does not change the result.
    fn send(&self, device: &DeviceFile, member: Ipv6Addr) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((self.own, 0))?;
        socket.set_nonblocking(true)?;
        let port = socket.local_addr()?.port();
        socket.connect((member, port))?;
        device.write_packet(&datagram(member, self.own, port))?;
        Ok(socket)
    }
}

/// [`PROBE_CONTENT`] from `port` of `source` to the same port of `destination`.
fn datagram(source: Ipv6Addr, destination: Ipv6Addr, port: u16) -> Vec<u8> {
    const LENGTH: usize = UDP_HEADER + PROBE_CONTENT.len();
    const HOP_LIMIT: u8 = 64;
    let length = u16::try_from(LENGTH).unwrap_or_default().to_be_bytes();
    let mut packet = vec![0x60, 0, 0, 0, length[0], length[1], UDP, HOP_LIMIT];
    packet.extend_from_slice(&source.octets());
    packet.extend_from_slice(&destination.octets());
    for field in [port.to_be_bytes(), port.to_be_bytes(), length, [0; 2]] {
        packet.extend_from_slice(&field);
    }
    packet.extend_from_slice(PROBE_CONTENT);
    let sum = partial_checksum(pseudo_header_sum(&packet, UDP), LENGTH);
    put_u16(&mut packet, IPV6_HEADER + UDP_CHECKSUM_OFFSET, sum);
    complete_checksum(&mut packet, IPV6_HEADER, UDP_CHECKSUM_OFFSET);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tun::packet::{Transport, addresses, fold, sum, transport};

    #[test]
    fn firewall_probe_datagram_is_valid() {
        let (member, own) = ("fc00::1".parse().unwrap(), "fc00::2".parse().unwrap());
        let packet = datagram(member, own, 40_001);
        assert_eq!(addresses(&packet), Some((member, own)));
        assert_eq!(transport(&packet), Some((Transport::Udp, IPV6_HEADER + UDP_HEADER)));
        let length = u32::try_from(packet.len() - IPV6_HEADER).unwrap();
        let total = sum(pseudo_header_sum(&packet, UDP) + length, &packet[IPV6_HEADER..]);
        assert_eq!(fold(total), 0xffff);
    }
}
