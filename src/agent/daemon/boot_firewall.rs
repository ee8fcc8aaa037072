//! Blocks unencrypted traffic to the members' addresses while no agent is running.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use raptor_machines::config::Home;
use raptor_machines::initialise;
use raptor_mesh::tun::address_protection;
use raptor_mesh::{AddressProtection, ProtectionSettings};

use crate::daemon::AgentFailure;
use crate::ingress::metadata_filter;
use crate::net::interface::{InterfaceChoice, InterfaceSettings, ProtectedIpv4};
use crate::net::{dns_redirect, worker_filter};
use crate::node::storage;

/// The kernel's lists of open sockets, as in `proc_pid_net(5)`.
const SOCKETS: [&str; 2] = ["/proc/net/tcp6", "/proc/net/udp6"];

/// The states of sockets that send nothing: `TCP_TIME_WAIT`, `TCP_CLOSE` and `TCP_LISTEN`.
const INACTIVE_STATES: [&str; 3] = ["06", "07", "0A"];

/// Blocks unencrypted traffic to the last known members until the agent runs.
///
/// Returns the number of protected addresses, which is 0 if the agent creates no network interface.
///
/// # Errors
///
/// Fails if the machine's key and description cannot be loaded, or if the kernel rejects the
/// protection.
pub fn install_boot_firewall(
    home: &Home,
    settings: &InterfaceSettings,
) -> Result<usize, AgentFailure> {
    let (key, file) = initialise::load_key_and_machine_file(home)?;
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

    let members = member_addresses(home, file.peers.iter().map(|peer| peer.id.address()));
    let mut protection =
        AddressProtection::new(own, &settings.name).map_err(AgentFailure::System)?;
    let ProtectedIpv4 { range, own, .. } = storage::load_protected_ipv4(home);
    let settings = ProtectionSettings { range, own, ..ProtectionSettings::default() };
    protection.protect(members.iter().copied(), settings).map_err(AgentFailure::System)?;
    Ok(members.len())
}

/// Removes the protection that [`install_boot_firewall`] or an agent installed, and returns 0.
///
/// If processes still have connections to members, those would continue unencrypted. In that case
/// the protection stays until the next boot, and the function returns the number of connections.
///
/// # Errors
///
/// Fails if the machine's key and description cannot be loaded, or if the protection cannot be
/// listed or removed.
pub fn release_firewall(home: &Home) -> Result<usize, AgentFailure> {
    // A killed agent leaves the address translation behind. It may also be absent.
    let _ = dns_redirect::remove();
    metadata_filter::remove();
    raptor_runtime::process::metadata::remove(&home.services_directory().join("tasks"));

    let (key, file) = initialise::load_key_and_machine_file(home)?;
    let own = key.node_id().address();
    worker_filter::remove(own);
    let known = member_addresses(home, file.peers.iter().map(|peer| peer.id.address()));
    let protected: BTreeSet<_> = address_protection::protected_addresses()
        .map_err(AgentFailure::System)?
        .into_iter()
        .collect();
    let is_held = address_protection::has_packet_filter(own) || !known.is_disjoint(&protected);
    if !is_held {
        return Ok(0);
    }

    // Connections over IPv4 do not count: they can send nothing without the interface's address.
    let addresses = protected.into_iter().chain([own.into()]).collect();
    let sockets = SOCKETS.map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let open = sockets.iter().map(|sockets| count_connections(sockets, &addresses)).sum();
    if open == 0 {
        address_protection::remove_protection(own, &known).map_err(AgentFailure::System)?;
        // A gateway that was killed leaves its nftables rules behind.
        raptor_gateway::network_rules::remove_routes_and_rules();
    }
    Ok(open)
}

fn member_addresses(home: &Home, introducers: impl Iterator<Item = Ipv6Addr>) -> BTreeSet<IpAddr> {
    let ipv6 =
        storage::load_peers(home).into_iter().map(|peer| peer.id.address()).chain(introducers);
    ipv6.map(IpAddr::V6)
        .chain(storage::load_protected_ipv4(home).addresses.into_iter().map(IpAddr::V4))
        .collect()
}

/// Counts the active sockets whose local or remote address is in `addresses`. `sockets` is the text
/// of a file in [`SOCKETS`].
fn count_connections(sockets: &str, addresses: &BTreeSet<IpAddr>) -> usize {
    let mut count = 0;
    for line in sockets.lines().skip(1) {
        let mut words = line.split_whitespace().skip(1);
        let ends = [words.next(), words.next()].map(|end| end.and_then(parse_address));
        let is_inactive = words.next().is_none_or(|state| INACTIVE_STATES.contains(&state));
        if !is_inactive && ends.iter().flatten().any(|end| addresses.contains(end)) {
            count += 1;
        }
    }
    count
}

/// Parses an address as the kernel prints it: four 32-bit words in the machine's byte order,
/// followed by the port.
fn parse_address(text: &str) -> Option<IpAddr> {
    let (digits, _) = text.split_once(':')?;
    if digits.len() != 32 {
        return None;
    }

    let number = u128::from_str_radix(digits, 16).ok()?;
    let mut octets = number.to_be_bytes();
    for word in octets.as_chunks_mut::<4>().0 {
        *word = u32::from_be_bytes(*word).to_ne_bytes();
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
        let only = |address: &str| BTreeSet::from([address.parse().unwrap()]);
        assert_eq!(count_connections(&text, &only("fc12::2")), 1);
        assert_eq!(count_connections(&text, &only("fc12::1")), 2);
        assert_eq!(count_connections(&text, &only("fc12::3")), 0);
    }
}
