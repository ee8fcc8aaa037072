//! Blocks unencrypted traffic to the members' addresses while no agent is running.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use raptor_machines::config::Home;
use raptor_machines::initialise;
use raptor_mesh::tun::address_protection;
use raptor_mesh::{AddressProtection, ProtectionSettings};

use crate::daemon::AgentFailure;
use crate::ingress::metadata_filter;
use crate::net::dns_redirect;
use crate::net::interface::{InterfaceChoice, InterfaceSettings, ProtectedIpv4};
use crate::node::storage;

/// The kernel's lists of open sockets, as in `proc_pid_net(5)`.
const SOCKETS: [&str; 2] = ["/proc/net/tcp6", "/proc/net/udp6"];

/// States of sockets that send nothing: `TCP_TIME_WAIT`, `TCP_CLOSE`, `TCP_LISTEN`.
const SILENT: [&str; 3] = ["06", "07", "0A"];

/// Blocks unencrypted traffic to the last known members until the agent runs. Returns their number; 0 if the
/// agent creates no network interface.
pub fn hold_firewall(home: &Home, settings: &InterfaceSettings) -> Result<usize, AgentFailure> {
    let (key, file) = initialise::load(home)?;
    let own = key.node_id().address();
    let is_alone = file.description.listen.is_some_and(|listen| listen.ip().is_loopback());
    let has_interface = match settings.choice {
        InterfaceChoice::On => true,
        InterfaceChoice::Auto => !is_alone && !file.description.is_local(),
        InterfaceChoice::Off | InterfaceChoice::External => false,
    };
    if !has_interface {
        return Ok(0);
    }
    let members = members(home, file.peers.iter().map(|peer| peer.id.address()));
    let mut protection =
        AddressProtection::new(own, &settings.name).map_err(AgentFailure::System)?;
    let ProtectedIpv4 { range, own, .. } = storage::load_ipv4(home);
    let settings = ProtectionSettings { range, own, ..ProtectionSettings::default() };
    protection.keep(members.iter().copied(), settings).map_err(AgentFailure::System)?;
    Ok(members.len())
}

/// Removes the protection and returns 0. If programs still have connections to members, which would continue
/// unencrypted, it stays until the next boot; returns the number of these connections.
pub fn release_firewall(home: &Home) -> Result<usize, AgentFailure> {
    // A killed agent leaves the address translation behind. It may also be absent.
    let _ = dns_redirect::release();
    metadata_filter::release();
    let (key, file) = initialise::load(home)?;
    let own = key.node_id().address();
    let known = members(home, file.peers.iter().map(|peer| peer.id.address()));
    let protected: BTreeSet<_> =
        address_protection::protected().map_err(AgentFailure::System)?.into_iter().collect();
    let is_held = address_protection::is_filtered(own) || !known.is_disjoint(&protected);
    if !is_held {
        return Ok(0);
    }
    // Connections over IPv4 do not count: they can send nothing without the interface's address.
    let addresses = protected.into_iter().chain([own.into()]).collect();
    let sockets = SOCKETS.map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let open = sockets.iter().map(|sockets| connections(sockets, &addresses)).sum();
    if open == 0 {
        address_protection::release(own, &known).map_err(AgentFailure::System)?;
        // A gateway that was killed has left them.
        raptor_gateway::network_rules::release();
    }
    Ok(open)
}

fn members(home: &Home, introducers: impl Iterator<Item = Ipv6Addr>) -> BTreeSet<IpAddr> {
    let ipv6 =
        storage::load_peers(home).into_iter().map(|peer| peer.id.address()).chain(introducers);
    ipv6.map(IpAddr::V6)
        .chain(storage::load_ipv4(home).addresses.into_iter().map(IpAddr::V4))
        .collect()
}

/// Number of active sockets with one of the `addresses`.
fn connections(sockets: &str, addresses: &BTreeSet<IpAddr>) -> usize {
    let speaks = |line: &&str| {
        let mut words = line.split_whitespace().skip(1);
        let ends = [words.next(), words.next()].map(|end| end.and_then(address));
        let is_silent = words.next().is_none_or(|state| SILENT.contains(&state));
        !is_silent && ends.iter().flatten().any(|end| addresses.contains(end))
    };
    sockets.lines().skip(1).filter(speaks).count()
}

/// Parses an address as the kernel prints it: four words in the machine's byte order, and the port.
fn address(text: &str) -> Option<IpAddr> {
    let (digits, _) = text.split_once(':')?;
    let number = u128::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 32)?;
    let mut octets = [0; 16];
    for (place, word) in octets.chunks_exact_mut(4).zip(number.to_be_bytes().chunks_exact(4)) {
        let word = u32::from_be_bytes(*word.first_chunk::<4>()?);
        place.copy_from_slice(&word.to_ne_bytes());
    }
    Some(octets.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn connections_to_members_are_counted() {
        let line = |remote: &str, state: &str| {
            format!(
                "   0: 000012FC000000000000000001000000:8000 {remote}:1538 {state} 00000000:00000000 \
                 00:00000000 00000000     0        0 12345\n"
            )
        };
        let member = "000012FC000000000000000002000000";
        let other = "B80D0120000000000000000001000000";
        let head = "  sl  local_address remote_address st\n";
        let text = [head, &line(member, "01"), &line(member, "06"), &line(other, "01")].concat();
        let one = |text: &str| BTreeSet::from([text.parse().unwrap()]);
        assert_eq!(connections(&text, &one("fc12::2")), 1);
        assert_eq!(connections(&text, &one("fc12::1")), 2);
        assert_eq!(connections(&text, &one("fc12::3")), 0);
    }
}
