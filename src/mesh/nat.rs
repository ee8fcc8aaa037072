//! Detects the NAT in front of this machine from the addresses at which its neighbours see it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use raptor_model::{Moment, NatKind};

use crate::core::Mesh;
use crate::output::MeshOutput;

const EXTERNAL_MAX: usize = 4;
/// The maximum number of local addresses that are considered. A machine with many bridges has more.
const LOCAL_MAX: usize = 64;

/// The address at which one neighbour sees this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressObservation {
    /// The neighbour's own address. Neighbours that share an address count as one observer.
    pub observer: IpAddr,
    pub seen: SocketAddr,
}

/// The kind of NAT in front of this machine, and the external addresses at which its neighbours see
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NatReport {
    /// How the NAT maps ports, as far as the observations show.
    pub kind: NatKind,
    /// External addresses at which others can try to dial this machine, those with the most
    /// observers first.
    pub external: Vec<SocketAddr>,
    /// The external addresses at which each neighbour sees a different port, as behind a symmetric
    /// NAT. Others cannot open a connection to these ports, but a firewall that checks only
    /// addresses lets their replies through.
    pub per_observer: Vec<SocketAddr>,
}

/// Determines the kind of NAT of a machine with the `local` addresses from its neighbours'
/// observations.
///
/// Observations are grouped by external address, because a machine behind two routers (a carrier's
/// and its own) has another address between them. If more than half of at least two observers in a
/// group see the same port, that is the router's mapping. Otherwise every observer has its own
/// mapping. So a single observer that lies or is outdated changes nothing.
pub fn classify_nat(local: &[SocketAddr], observations: &[AddressObservation]) -> NatReport {
    let usable = |seen: &SocketAddr| {
        let ip = seen.ip();
        seen.port() != 0 && !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast()
    };
    // IPv4 observations take precedence: IPv6 is rarely translated, and says nothing about IPv4.
    let has_ipv4 = observations
        .iter()
        .any(|observation| observation.seen.is_ipv4() && usable(&observation.seen));

    let mut direct = false;
    // The observers of each external address and port.
    let mut groups: BTreeMap<IpAddr, BTreeMap<u16, BTreeSet<IpAddr>>> = BTreeMap::new();
    for AddressObservation { observer, seen } in
        observations.iter().filter(|observation| usable(&observation.seen))
    {
        if local.contains(seen) {
            direct |= seen.is_ipv4() || !has_ipv4;
            continue;
        }
        let ports = groups.entry(seen.ip()).or_default();
        ports.entry(seen.port()).or_default().insert(*observer);
    }

    let mut report = NatReport::default();
    let mut ranked: Vec<(usize, SocketAddr)> = Vec::new();
    let mut kinds = BTreeSet::new();
    for (ip, ports) in &groups {
        let votes: usize = ports.values().map(BTreeSet::len).sum();
        let Some((port, best)) = ports
            .iter()
            .map(|(port, observers)| (*port, observers.len()))
            .max_by_key(|(_, count)| *count)
        else {
            continue;
        };

        let address = SocketAddr::new(*ip, port);
        let is_decisive = ip.is_ipv4() || !has_ipv4;
        if votes == 1 || best * 2 > votes {
            ranked.push((best, address));
        } else {
            report.per_observer.push(address);
        }
        if is_decisive {
            let kind = if votes <= 1 {
                NatKind::Unknown
            } else if best * 2 > votes {
                NatKind::Easy
            } else {
                NatKind::Symmetric
            };
            kinds.insert(kind);
        }
    }

    report.kind = [NatKind::Symmetric, NatKind::Easy, NatKind::Unknown]
        .into_iter()
        .find(|kind| kinds.contains(kind))
        .unwrap_or(if direct { NatKind::None } else { NatKind::Unknown });

    ranked.sort_by_key(|(votes, address)| (Reverse(*votes), *address));
    report.external = ranked.into_iter().map(|(_, address)| address).collect();
    report.external.truncate(EXTERNAL_MAX);
    report.per_observer.truncate(EXTERNAL_MAX);
    report
}

/// This machine's addresses, and the kind of NAT in front of them.
#[derive(Debug, Default)]
pub(super) struct OwnAddresses {
    local: Vec<SocketAddr>,
    nat_kind: NatKind,
}

impl OwnAddresses {
    pub(super) fn local(&self) -> &[SocketAddr] {
        &self.local
    }

    pub(super) fn nat_kind(&self) -> NatKind {
        self.nat_kind
    }

    /// Returns the source address for a dial attempt after this many `failures`. Every second
    /// attempt uses the local addresses in turn. The other attempts get `None`, which lets the
    /// operating system choose.
    pub(super) fn source_for_attempt(&self, remote: SocketAddr, failures: u32) -> Option<IpAddr> {
        if failures.is_multiple_of(2) {
            return None;
        }

        let same_family = self.local.iter().filter(|local| local.is_ipv4() == remote.is_ipv4());
        let turn = usize::try_from(failures / 2).unwrap_or(0);
        let index = turn.checked_rem(same_family.clone().count())?;
        same_family.map(SocketAddr::ip).nth(index)
    }
}

impl Mesh {
    /// Sets the addresses at which this machine can be reached, including port mappings on the
    /// router. When they change, all neighbours get a ping at once, so that they learn the new
    /// address before they miss this machine.
    pub fn set_local_endpoints(&mut self, now: Moment, mut local: Vec<SocketAddr>) {
        local.truncate(LOCAL_MAX);
        if local == self.addresses.local {
            return;
        }

        let before = std::mem::replace(&mut self.addresses.local, local);
        if !before.is_empty() {
            // A neighbour that still reports a former address would make it look like a NAT.
            let is_former =
                |seen: &SocketAddr| before.contains(seen) && !self.addresses.local.contains(seen);
            self.links.for_each_active(|_, live| {
                live.observed = live.observed.filter(|seen| !is_former(seen));
            });
            self.ping_neighbours(now);
            self.restart_hole_punching(now);
            self.restart_discovery(now);
        }
    }

    /// Pings every neighbour at once. If this machine has moved, they see its new address.
    pub fn ping_neighbours(&mut self, now: Moment) {
        for peer in self.links.live().clone() {
            self.ping(now, peer);
            // Send one ping from the address that the neighbour knows, and one from the system's
            // choice.
            let live = self.links.active(peer);
            if live.is_some_and(|live| live.endpoint.local.is_some()) {
                self.ping(now, peer);
            }
            self.reschedule_link_timer(now, peer);
        }
    }

    /// Returns what the neighbours' observations say about the NAT in front of this machine.
    pub fn nat(&self) -> NatReport {
        let observation = |peer: &Ipv6Addr| {
            let live = self.links.active(*peer)?;
            Some(AddressObservation { observer: live.endpoint.remote.ip(), seen: live.observed? })
        };
        let observations: Vec<_> = self.links.live().iter().filter_map(observation).collect();
        classify_nat(&self.addresses.local, &observations)
    }

    /// Records that the neighbour `peer` sees this machine at the address `observed`.
    pub(super) fn record_observed_address(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        observed: SocketAddr,
    ) {
        let live = self.links.active_mut(peer);
        if live.is_some_and(|live| live.observed.replace(observed) != Some(observed)) {
            self.outputs.push_back(MeshOutput::ObservedAddress(observed));
            let kind = self.nat().kind;
            if std::mem::replace(&mut self.addresses.nat_kind, kind) != kind {
                self.restart_hole_punching(now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_observations(pairs: &[(&str, &str)]) -> Vec<AddressObservation> {
        let parse = |(observer, seen): &(&str, &str)| AddressObservation {
            observer: observer.parse().unwrap(),
            seen: seen.parse().unwrap(),
        };
        pairs.iter().map(parse).collect()
    }

    fn decided(pairs: &[(&str, &str)]) -> NatReport {
        classify_nat(&["10.0.0.5:4863".parse().unwrap()], &parse_observations(pairs))
    }

    #[test]
    fn nat_kind_is_unknown_with_fewer_than_two_observers() {
        assert_eq!(decided(&[]), NatReport::default());
        let single = decided(&[("192.0.2.1", "203.0.113.1:4863")]);
        assert_eq!(single.kind, NatKind::Unknown);
        assert_eq!(single.external, ["203.0.113.1:4863".parse().unwrap()]);
        // Two members behind one address count as one observer.
        let twice = [("192.0.2.1", "203.0.113.1:1"), ("192.0.2.1", "203.0.113.1:1")];
        assert_eq!(decided(&twice).kind, NatKind::Unknown);
    }

    #[test]
    fn no_nat_is_detected_when_members_observe_the_local_address() {
        let report = decided(&[("192.0.2.1", "10.0.0.5:4863"), ("192.0.2.2", "127.0.0.1:9")]);
        assert_eq!(report, NatReport { kind: NatKind::None, ..NatReport::default() });
    }

    #[test]
    fn nat_is_easy_with_one_external_port_and_symmetric_with_several() {
        let easy = decided(&[
            ("192.0.2.1", "203.0.113.1:4863"),
            ("192.0.2.2", "203.0.113.1:4863"),
            ("10.0.0.9", "10.0.0.5:4863"),
        ]);
        assert_eq!(easy.kind, NatKind::Easy);
        assert_eq!(easy.external, ["203.0.113.1:4863".parse().unwrap()]);
        let symmetric =
            decided(&[("192.0.2.1", "203.0.113.1:1024"), ("192.0.2.2", "203.0.113.1:3311")]);
        assert_eq!(symmetric.kind, NatKind::Symmetric);
        assert!(symmetric.external.is_empty());
        assert_eq!(symmetric.per_observer.len(), 1);
    }

    #[test]
    fn different_external_addresses_behind_nested_nats_are_not_symmetric() {
        let report = decided(&[
            ("100.64.0.3", "100.64.0.2:4863"),
            ("192.0.2.1", "203.0.113.1:4863"),
            ("192.0.2.2", "203.0.113.1:4863"),
        ]);
        assert_eq!(report.kind, NatKind::Easy);
        let expected = ["203.0.113.1:4863", "100.64.0.2:4863"].map(|text| text.parse().unwrap());
        assert_eq!(report.external, expected);
    }

    #[test]
    fn untranslated_ipv6_does_not_hide_an_ipv4_nat() {
        let local = ["10.0.0.5:4863", "[2001:db8::5]:4863"].map(|text| text.parse().unwrap());
        let report = classify_nat(
            &local,
            &parse_observations(&[
                ("2001:db8::1", "[2001:db8::5]:4863"),
                ("192.0.2.1", "203.0.113.1:7"),
                ("192.0.2.2", "203.0.113.1:7"),
            ]),
        );
        assert_eq!(report.kind, NatKind::Easy);
    }

    proptest! {
        /// One lying neighbour cannot outvote three honest ones.
        #[test]
        fn one_false_observation_does_not_change_the_nat_kind(ip in any::<[u8; 4]>(), port in any::<u16>()) {
            let mut observations = parse_observations(&[
                ("192.0.2.1", "203.0.113.1:4863"),
                ("192.0.2.2", "203.0.113.1:4863"),
                ("192.0.2.3", "203.0.113.1:4863"),
            ]);
            observations.push(AddressObservation {
                observer: "192.0.2.4".parse().unwrap(),
                seen: SocketAddr::new(ip.into(), port),
            });
            let report = classify_nat(&[], &observations);
            prop_assert_eq!(report.kind, NatKind::Easy);
            prop_assert_eq!(report.external[0], "203.0.113.1:4863".parse().unwrap());
        }
    }
}
