//! The machines that the document names, and the links to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::ops::Deref;

use crate::neighbour::{ActiveLink, Neighbour};

/// All possible neighbours, by address.
#[derive(Default)]
pub(super) struct Links {
    neighbours: BTreeMap<Ipv6Addr, Neighbour>,
    by_static_key: BTreeMap<[u8; 32], Ipv6Addr>,
    /// Those with a working link.
    live: BTreeSet<Ipv6Addr>,
}

impl Deref for Links {
    type Target = BTreeMap<Ipv6Addr, Neighbour>;

    fn deref(&self) -> &Self::Target {
        &self.neighbours
    }
}

impl Links {
    pub(super) fn get_mut(&mut self, peer: &Ipv6Addr) -> Option<&mut Neighbour> {
        self.neighbours.get_mut(peer)
    }

    /// The neighbours with a working link.
    pub(super) fn live(&self) -> &BTreeSet<Ipv6Addr> {
        &self.live
    }

    /// The working link to a neighbour.
    pub(super) fn active(&self, peer: Ipv6Addr) -> Option<&ActiveLink> {
        self.neighbours.get(&peer)?.live.as_ref()
    }

    pub(super) fn active_mut(&mut self, peer: Ipv6Addr) -> Option<&mut ActiveLink> {
        self.neighbours.get_mut(&peer)?.live.as_mut()
    }

    /// Changes every working link.
    pub(super) fn for_each_active(&mut self, mut change: impl FnMut(Ipv6Addr, &mut ActiveLink)) {
        for peer in &self.live {
            if let Some(live) = self.neighbours.get_mut(peer).and_then(|link| link.live.as_mut()) {
                change(*peer, live);
            }
        }
    }

    /// The machine with this key.
    pub(super) fn by_static_key(&self, key: &[u8; 32]) -> Option<Ipv6Addr> {
        self.by_static_key.get(key).copied()
    }

    pub(super) fn add(&mut self, neighbour: Neighbour) {
        let address = neighbour.id.address();
        self.by_static_key.insert(neighbour.static_key, address);
        self.neighbours.insert(address, neighbour);
    }

    pub(super) fn remove(&mut self, peer: Ipv6Addr) -> Option<Neighbour> {
        let neighbour = self.neighbours.remove(&peer)?;
        self.by_static_key.remove(&neighbour.static_key);
        self.live.remove(&peer);
        Some(neighbour)
    }

    /// Sets the working link to a neighbour. Returns whether there was none.
    pub(super) fn bring_up(&mut self, peer: Ipv6Addr, link: ActiveLink) -> bool {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else { return false };
        neighbour.last_endpoint = Some(link.endpoint.remote);
        neighbour.live = Some(link);
        self.live.insert(peer)
    }

    /// Removes the working link to a neighbour. Returns the neighbour if there was one.
    pub(super) fn take_down(&mut self, peer: Ipv6Addr) -> Option<&mut Neighbour> {
        let neighbour = self.neighbours.get_mut(&peer)?;
        neighbour.suspicion = neighbour.live.take()?.quality.suspicion();
        self.live.remove(&peer);
        Some(neighbour)
    }
}
