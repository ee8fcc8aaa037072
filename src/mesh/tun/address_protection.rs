//! Keeps packets for the mesh's addresses inside the mesh, whether or not an agent is running.
//!
//! The protection is in the kernel, so it stays when the agent stops. Each member's address is
//! unreachable unless raptor's interface has a route to it. These routes take priority over the
//! routing rules of other networks. The packet filter allows the addresses only on raptor's
//! interface.
//!
//! [`FirewallCheck`] tests the opposite direction: whether the machine's own firewall lets members
//! in.

mod filter;
mod routes;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use raptor_model::Ipv4Range;
use raptor_netlink::Netlink;
use raptor_netlink::nftables::{Family, Nftables};
use raptor_netlink::route::{self, Network};
use rustix::io::Errno;

use crate::tun::address_protection::filter::{FilterBuilder, TABLE_PREFIX};
use crate::tun::address_protection::routes::{MESH_NETWORK, RULE_PRIORITY};
use crate::tun::device::DeviceFile;
use crate::tun::packet::{UDP, UDP_CHECKSUM_OFFSET, UDP_HEADER, build_ip_packet};

/// The number of members whose routes are checked in one call of
/// [`AddressProtection::restore_rules_and_routes`].
const RENEW_BATCH: usize = 64;
/// The maximum number of addresses per IP version in the packet filter. Further addresses are
/// protected only by routes.
const FILTERED_MAX: usize = 5_000;

/// After the kernel has rejected the packet filter, the number of calls of
/// [`AddressProtection::restore_rules_and_routes`] between two attempts to install it.
const RETRY_RENEWALS: u32 = 6;

/// The configuration of an [`AddressProtection`], apart from the members' addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtectionSettings {
    /// The range that contains the members' IPv4 addresses.
    pub range: Ipv4Range,
    /// This machine's IPv4 address in the mesh.
    pub own: Option<Ipv4Addr>,
    /// The members' addresses that also belong to another network of this machine. They are not
    /// protected, so that the other network keeps working.
    pub foreign: BTreeSet<IpAddr>,
    /// The names of the bridge interfaces that containers are attached to.
    pub bridges: BTreeSet<String>,
    /// The ports of members that containers may connect to.
    pub ports: PortsOpenToContainers,
}

/// The ports of members that containers may connect to. Each port is a pair of an IP protocol
/// number and a port number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortsOpenToContainers {
    /// The ports that are allowed at every member's address.
    pub everywhere: BTreeSet<(u8, u16)>,
    /// The ports that are allowed only at a particular address.
    pub limited: BTreeSet<(IpAddr, (u8, u16))>,
}

/// Maintains the routes, routing rules and packet filter that keep traffic for mesh addresses
/// inside the mesh.
#[derive(Debug)]
pub struct AddressProtection {
    own: Ipv6Addr,
    settings: ProtectionSettings,
    interface: String,
    netlink: Netlink,
    /// The addresses of all current and former members since the agent started. Former members
    /// stay, because connections to an evicted member may still be open.
    members: BTreeSet<IpAddr>,
    /// The first address whose route the next call of [`Self::restore_rules_and_routes`] checks.
    next: IpAddr,
    is_set: bool,
    renewals: u32,
    problem: Option<String>,
}

impl AddressProtection {
    /// Prepares the protection for the member at `own`, whose mesh interface is named `interface`.
    /// Nothing is installed before [`Self::protect`].
    ///
    /// # Errors
    ///
    /// Fails if no netlink socket can be opened.
    pub fn new(own: Ipv6Addr, interface: &str) -> io::Result<Self> {
        Ok(Self {
            own,
            interface: interface.to_owned(),
            netlink: Netlink::open()?,
            members: BTreeSet::new(),
            settings: ProtectionSettings::default(),
            next: own.into(),
            is_set: false,
            renewals: 0,
            problem: None,
        })
    }

    /// Adds `members` to the protected addresses, and applies `settings`. Call this before creating
    /// routes to the members.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects a route or a routing rule. A rejected packet filter is reported
    /// by [`Self::filter_error`] instead.
    pub fn protect(
        &mut self,
        members: impl Iterator<Item = IpAddr>,
        settings: ProtectionSettings,
    ) -> io::Result<()> {
        if settings != self.settings {
            delete_unreachable(&mut self.netlink, settings.foreign.iter().copied())?;
            self.members.retain(|member| !settings.foreign.contains(member));
            if settings.range != self.settings.range && self.is_set {
                let old_network = self.ipv4_network();
                routes::delete_rules(&mut self.netlink, old_network);
            }
            self.settings = settings;
            self.is_set = false;
        }

        let new: Vec<_> = members
            .filter(|member| !self.members.contains(member))
            .filter(|member| !self.settings.foreign.contains(member))
            .collect();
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

    /// Restores what other software may have removed. Each call restores the routing rules, the
    /// packet filter and the next batch of routes.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects a route or a routing rule.
    pub fn restore_rules_and_routes(&mut self) -> io::Result<()> {
        let batch = self.members.range(self.next..).chain(self.members.range(..self.next));
        let batch: Vec<_> = batch.copied().take(RENEW_BATCH + 1).collect();
        self.next = batch.get(RENEW_BATCH).copied().unwrap_or(self.next);

        self.set_unreachable(batch.get(..RENEW_BATCH).unwrap_or(&batch))?;
        self.set_rule()?;

        self.renewals = self.renewals.wrapping_add(1);
        // Each attempt can make the kernel search for a module.
        let is_due = self.problem.is_none() || self.renewals.is_multiple_of(RETRY_RENEWALS);
        if is_due && !self.is_filter_intact() {
            self.set_filter();
        }
        Ok(())
    }

    /// Moves raptor's routing rule ahead of newer rules of other networks. Returns whether packets
    /// to `member` then go to the interface `index`.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the new rule.
    pub fn prioritise_rule(&mut self, member: IpAddr, index: u32) -> io::Result<bool> {
        let network = if member.is_ipv4() { self.ipv4_network() } else { MESH_NETWORK };
        routes::delete_rules(&mut self.netlink, network);
        self.netlink.execute(routes::host_routes_rule(network, None).create_request())?;
        Ok(self.is_routed_to(member, index))
    }

    /// Returns the error with which the kernel rejected the packet filter, or `None` if it did not.
    /// Without the filter, other hosts can reach the mesh address without a key.
    pub fn filter_error(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Returns whether packets to `member` go to the interface `index`.
    pub fn is_routed_to(&mut self, member: IpAddr, index: u32) -> bool {
        route::outgoing_interface(&mut self.netlink, member).is_ok_and(|found| found == Some(index))
    }

    /// Returns the network that contains the members' IPv4 addresses.
    fn ipv4_network(&self) -> Network {
        Network { address: self.settings.range.network.into(), prefix: self.settings.range.prefix }
    }

    fn set_unreachable(&mut self, members: &[IpAddr]) -> io::Result<()> {
        let requests: Vec<_> = members
            .iter()
            .map(|member| routes::unreachable_route(*member).create_request())
            .collect();
        ignore_unsupported(self.netlink.execute_each(&requests, Errno::EXIST))
    }

    fn set_rule(&mut self) -> io::Result<()> {
        let requests = [MESH_NETWORK, self.ipv4_network()]
            .map(|network| routes::host_routes_rule(network, Some(RULE_PRIORITY)).create_request());
        ignore_unsupported(self.netlink.execute_each(&requests, Errno::EXIST))
    }

    fn is_filter_intact(&self) -> bool {
        let Ok(mut nftables) = Nftables::open() else { return false };
        FilterBuilder::both(self.own).iter().all(|filter| {
            let table = filter.table(&self.interface, &self.settings, &[]);
            nftables.is_table_intact(&table).unwrap_or(false)
        })
    }

    /// Adds `members` to the packet filter. Returns whether that worked.
    fn add_to_filter(&self, members: &[IpAddr]) -> bool {
        FilterBuilder::both(self.own).iter().all(|filter| {
            let new: Vec<_> =
                members.iter().copied().filter(|member| filter.is_for(*member)).collect();
            let total = self.members.iter().filter(|member| filter.is_for(**member)).count();
            if new.is_empty() || total > FILTERED_MAX {
                return true;
            }

            let batch = filter.add_members(&new);
            Nftables::open().and_then(|mut nftables| nftables.commit(batch)).is_ok()
        })
    }

    fn set_filter(&mut self) {
        let set = Nftables::open().and_then(|mut nftables| {
            // Install the second table even if the kernel rejects the first.
            let [ipv6, ipv4] = FilterBuilder::both(self.own).map(|filter| {
                let members = self.members.iter().copied().filter(|member| filter.is_for(*member));
                let members: Vec<_> = members.take(FILTERED_MAX).collect();
                nftables.replace_table(&filter.table(&self.interface, &self.settings, &members))
            });
            ipv6.and(ipv4)
        });
        self.problem = set.err().map(|error| error.to_string());
    }
}

/// Ignores the errors of a kernel without IPv6 or without routing rules. Such a kernel has no
/// competing routes or rules of other networks either.
fn ignore_unsupported(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| match error.raw_os_error() {
        Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT) => Ok(()),
        _ => Err(error),
    })
}

/// Removes the protection of the member at `own`, whose cluster had `members`. Anything that
/// several members on this host share is removed together with the last member's protection.
///
/// # Errors
///
/// Fails if the routes cannot be listed or deleted.
pub fn remove_protection(own: Ipv6Addr, members: &BTreeSet<IpAddr>) -> io::Result<()> {
    let mut has_others = false;
    // A kernel without nftables has no table to remove.
    if let Ok(mut nftables) = Nftables::open() {
        for filter in FilterBuilder::both(own) {
            let _ = nftables.delete_table(&filter.table_id());
        }
        let tables = nftables.table_names(Family::Ipv6);
        has_others =
            tables.is_ok_and(|names| names.iter().any(|name| name.starts_with(TABLE_PREFIX)));
    }

    let mut netlink = Netlink::open()?;
    let mut released = routes::unreachable_addresses(&mut netlink)?;
    released.retain(|address| !has_others || members.contains(address));
    delete_unreachable(&mut netlink, released.into_iter())?;

    if !has_others {
        routes::delete_rules(&mut netlink, MESH_NETWORK);
        routes::delete_rules(&mut netlink, Network::ALL_IPV4);
    }
    Ok(())
}

/// Returns whether a packet filter is installed for the member at `own`.
pub fn has_packet_filter(own: Ipv6Addr) -> bool {
    let Ok(mut nftables) = Nftables::open() else { return false };
    FilterBuilder::both(own)
        .iter()
        .any(|filter| nftables.table_exists(&filter.table_id()).unwrap_or(false))
}

/// Returns the addresses that are currently protected by raptor's `unreachable` routes.
///
/// # Errors
///
/// Fails if the routes cannot be listed.
pub fn protected_addresses() -> io::Result<Vec<IpAddr>> {
    routes::unreachable_addresses(&mut Netlink::open()?)
}

fn delete_unreachable(
    netlink: &mut Netlink,
    addresses: impl Iterator<Item = IpAddr>,
) -> io::Result<()> {
    let requests: Vec<_> =
        addresses.map(|address| routes::unreachable_route(address).delete_request()).collect();
    netlink.execute_each(&requests, Errno::SRCH)
}

/// The payload of a firewall probe, for operators who see the datagram in a log.
const PROBE_CONTENT: &[u8] = b"raptor: does this machine's firewall let members in?";
/// The number of consecutive lost probes after which the firewall counts as blocking.
const LOST_MIN: u32 = 2;

/// Checks whether this machine's firewall accepts packets from members.
///
/// The check writes a datagram to the TUN device that seems to come from a member, and is addressed
/// to a socket of this process. The datagram passes the firewall like any other, and nothing is
/// sent over the network.
#[derive(Debug, Default)]
pub struct FirewallCheck {
    /// The socket that should have received the last datagram.
    socket: Option<UdpSocket>,
    lost: u32,
}

impl FirewallCheck {
    /// Checks whether the previous probe has arrived, and sends the next probe with `member` as its
    /// source. Returns whether the firewall drops the probes.
    pub fn probe(&mut self, device: &DeviceFile, own: IpAddr, member: IpAddr) -> bool {
        if let Some(socket) = self.socket.take() {
            let has_arrived = socket.recv(&mut [0; PROBE_CONTENT.len()]).is_ok();
            self.lost = if has_arrived { 0 } else { self.lost.saturating_add(1) };
        }
        // Without a socket or a device there is no result, and the next call tries again.
        self.socket = Self::send(device, own, member).ok();
        self.lost >= LOST_MIN
    }

    /// Sends a probe, and returns the socket that should receive it. Each probe uses another port,
    /// so that a firewall rule for a single port does not change the result.
    fn send(device: &DeviceFile, own: IpAddr, member: IpAddr) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((own, 0))?;
        socket.set_nonblocking(true)?;
        let port = socket.local_addr()?.port();
        socket.connect((member, port))?;
        device.write_packet(&datagram(member, own, port).unwrap_or_default())?;
        Ok(socket)
    }
}

/// Builds an IP packet with [`PROBE_CONTENT`], from `port` of `source` to the same port of
/// `destination`.
fn datagram(source: IpAddr, destination: IpAddr, port: u16) -> Option<Vec<u8>> {
    let length = u16::try_from(UDP_HEADER + PROBE_CONTENT.len()).ok()?;
    let header = [port, port, length, 0].map(u16::to_be_bytes);
    let message = [header.as_flattened(), PROBE_CONTENT].concat();
    build_ip_packet(source, destination, UDP, &message, UDP_CHECKSUM_OFFSET)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tun::packet::{
        IPV6_HEADER, Transport, addresses, fold, ones_complement_sum, parse_transport_header,
        pseudo_header_sum,
    };

    #[test]
    fn firewall_probe_datagram_is_valid() {
        let member = "fc00::1".parse().unwrap();
        let own = "fc00::2".parse().unwrap();
        let packet = datagram(member, own, 40_001).unwrap();
        assert_eq!(addresses(&packet), Some((member, own)));
        assert_eq!(
            parse_transport_header(&packet),
            Some((Transport::Udp, IPV6_HEADER + UDP_HEADER))
        );
        let length = u32::try_from(packet.len() - IPV6_HEADER).unwrap();
        let total =
            ones_complement_sum(pseudo_header_sum(&packet, UDP) + length, &packet[IPV6_HEADER..]);
        assert_eq!(fold(total), 0xffff);
    }
}
