//! Simulated NAT routers, which can be chained.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::sim::SentDatagram;

/// The four classic types of NAT. They differ in who can answer through a mapping, and whether all
/// destinations share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimulatedNatKind {
    Full,
    Restricted,
    PortRestricted,
    Symmetric,
}

struct NatRouter {
    kind: SimulatedNatKind,
    outer: IpAddr,
    behind: Option<usize>,
    next_port: u16,
    /// The external port for each internal endpoint. With symmetric NAT the destination is part of the key.
    mappings: BTreeMap<(SocketAddr, Option<SocketAddr>), u16>,
    /// The destinations contacted through each external port.
    contacted: BTreeSet<(u16, SocketAddr)>,
}

impl NatRouter {
    fn outward(&mut self, source: SocketAddr, destination: SocketAddr) -> SocketAddr {
        let own = (self.kind == SimulatedNatKind::Symmetric).then_some(destination);
        let port = *self.mappings.entry((source, own)).or_insert_with(|| {
            // A sequence that neighbours cannot predict.
            self.next_port = self.next_port.wrapping_mul(25_173).wrapping_add(13_849) | 1_024;
            self.next_port
        });
        self.contacted.insert((port, destination));
        SocketAddr::new(self.outer, port)
    }

    fn inward(&self, source: SocketAddr, port: u16) -> Option<SocketAddr> {
        let mapping = self.mappings.iter().find(|(_, mapped)| **mapped == port);
        let ((inner, _), _) = mapping?;
        let passes = self.contacted.iter().any(|(through, to)| {
            *through == port
                && match self.kind {
                    SimulatedNatKind::Full => true,
                    SimulatedNatKind::Restricted => to.ip() == source.ip(),
                    SimulatedNatKind::PortRestricted | SimulatedNatKind::Symmetric => *to == source,
                }
        });
        passes.then_some(*inner)
    }
}

/// All routers, and the endpoints behind them. All other endpoints are on the internet.
#[derive(Default)]
pub struct NatRouters {
    routers: Vec<NatRouter>,
    homes: BTreeMap<SocketAddr, usize>,
}

impl NatRouters {
    /// Adds a router, on the internet or behind another router.
    pub fn add(&mut self, kind: SimulatedNatKind, outer: &str, behind: Option<usize>) -> usize {
        let outer = outer.parse().unwrap();
        let next_port = u16::try_from(self.routers.len()).unwrap();
        let (mappings, contacted) = (BTreeMap::new(), BTreeSet::new());
        self.routers.push(NatRouter { kind, outer, behind, next_port, mappings, contacted });
        self.routers.len() - 1
    }

    /// Puts a machine's endpoint behind a router.
    pub fn put(&mut self, endpoint: SocketAddr, router: usize) {
        self.homes.insert(endpoint, router);
    }

    /// Deletes all mappings of a router, as a restart does.
    pub fn forget(&mut self, router: usize) {
        self.routers[router].mappings.clear();
        self.routers[router].contacted.clear();
    }

    /// Translates a datagram on its way to the internal endpoint. Returns None if a filter drops it or the
    /// address is not reachable.
    pub fn carry(&mut self, mut sent: SentDatagram) -> Option<SentDatagram> {
        let mut network = self.homes.get(&sent.source).copied();
        let mut came_from = None;
        loop {
            let ip = sent.destination.ip();
            let here = |router: &NatRouter| router.behind == network && router.outer == ip;
            if let Some(index) = self.routers.iter().position(here) {
                // The datagram would go back in through the router that it came from. Most routers do not
                // allow that.
                if came_from == Some(index) {
                    return None;
                }
                sent.destination =
                    self.routers[index].inward(sent.source, sent.destination.port())?;
                network = Some(index);
                came_from = None;
                continue;
            }
            if self.homes.get(&sent.destination).copied() == network {
                return Some(sent);
            }
            let index = network?;
            sent.source = self.routers[index].outward(sent.source, sent.destination);
            came_from = Some(index);
            network = self.routers[index].behind;
        }
    }
}
