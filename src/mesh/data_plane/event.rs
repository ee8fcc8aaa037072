//! Events in the data plane that the mesh has to handle.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use crate::endpoint::Endpoint;

/// Most events kept of one kind. More are dropped; the next packets cause them again.
const EVENTS_MAX: usize = 256;

/// An event for the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaneEvent {
    /// There is a packet for this member, but no session, or one that must be replaced.
    SessionWanted(Ipv6Addr),
    /// The peer has used a session for the first time.
    SessionUsed {
        /// The peer.
        peer: Ipv6Addr,
        /// The session's local index.
        index: u32,
    },
    /// A packet arrived for a session that does not exist here.
    SessionUnknown {
        /// Its unverified source.
        peer: Ipv6Addr,
        /// The neighbour that delivered it.
        neighbour: Ipv6Addr,
    },
    /// A neighbour has used a link's keys for the first time.
    LinkUsed {
        /// The neighbour.
        peer: Ipv6Addr,
        /// The keys' local index.
        index: u32,
        /// The packet's source address.
        source: Endpoint,
    },
    /// A neighbour's newest packet came from a new address.
    LinkMoved {
        /// The neighbour.
        peer: Ipv6Addr,
        /// The local index of the keys that it used.
        index: u32,
        /// The packet's source address.
        source: Endpoint,
    },
    /// The keys of a link must be replaced.
    LinkWorn(Ipv6Addr),
    /// The first packet since the last answered ping was sent over a link.
    LinkLoaded(Ipv6Addr),
}

impl PlaneEvent {
    fn kind(&self) -> u8 {
        match self {
            Self::SessionWanted(_) => 0,
            Self::SessionUsed { .. } => 1,
            Self::SessionUnknown { .. } => 2,
            Self::LinkUsed { .. } => 3,
            Self::LinkMoved { .. } => 4,
            Self::LinkWorn(_) => 5,
            Self::LinkLoaded(_) => 6,
        }
    }

    fn about(&self) -> Ipv6Addr {
        match self {
            Self::SessionWanted(peer)
            | Self::SessionUsed { peer, .. }
            | Self::SessionUnknown { peer, .. }
            | Self::LinkUsed { peer, .. }
            | Self::LinkMoved { peer, .. }
            | Self::LinkWorn(peer)
            | Self::LinkLoaded(peer) => *peer,
        }
    }
}

/// Pending events: for each machine at most the latest of each kind.
#[derive(Debug, Default)]
pub(super) struct PendingEvents([BTreeMap<Ipv6Addr, PlaneEvent>; 7]);

impl PendingEvents {
    pub(super) fn push(&mut self, event: PlaneEvent) {
        let events = &mut self.0[usize::from(event.kind())];
        if events.len() < EVENTS_MAX || events.contains_key(&event.about()) {
            events.insert(event.about(), event);
        }
    }

    pub(super) fn take(&mut self) -> Vec<PlaneEvent> {
        self.0.iter_mut().flat_map(|events| std::mem::take(events).into_values()).collect()
    }
}
