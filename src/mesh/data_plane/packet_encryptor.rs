//! Encrypts outgoing packets.

use std::net::Ipv6Addr;
use std::sync::Arc;

use raptor_model::Moment;

use crate::data_plane::e2e_session::E2eSession;
use crate::data_plane::event::PlaneEvent;
use crate::data_plane::forwarding_table::{DataPlane, OutboundLink};
use crate::data_plane::fragment::Fragments;
use crate::data_plane::header::{self, OVERHEAD, PayloadType};
use crate::endpoint::Endpoint;
use crate::wire::DATAGRAM_LENGTH_MAX;

/// The responder of a session waits a twelfth longer before replacing it, so that usually only one side
/// begins.
const GRACE_SHARE: u32 = 12;

/// Sends payloads to one destination. Keep it for one batch only, because keys and routes change.
pub struct PacketEncryptor {
    own: Ipv6Addr,
    session: Arc<E2eSession>,
    hop: OutboundLink,
}

impl DataPlane {
    /// A sender for `destination`. Returns None if there is no route or no session. The mesh is then asked to
    /// create a session, and the caller queues or drops the packet.
    pub fn sender(&self, now: Moment, destination: Ipv6Addr) -> Option<PacketEncryptor> {
        let tables = self.read();
        let session = tables.sealing(destination).cloned();
        let hop = tables.first_hop(destination).map(|(peer, outbound)| (peer, outbound.clone()));
        drop(tables);
        let hop = hop.map(|(peer, mut outbound)| {
            if peer != destination {
                // The MTU of the other links on the path is unknown here.
                outbound.datagram_max = outbound.datagram_max.min(DATAGRAM_LENGTH_MAX);
            }
            (peer, outbound)
        });
        let age = session.as_ref().map(|session| now.since(session.created_at));
        let usable = age.is_some_and(|age| age < self.reject_after);
        let aged = session.as_ref().is_none_or(|session| {
            let grace = u32::from(!session.initiator);
            let rekey_after = self.rekey_after + self.rekey_after / GRACE_SHARE * grace;
            now.since(session.created_at) >= rekey_after || session.is_worn()
        });
        if aged && destination != self.own {
            self.push(PlaneEvent::SessionWanted(destination));
        }
        let session = session.filter(|_| usable)?;
        let (peer, hop) = hop?;
        if hop.keys.is_worn() {
            self.push(PlaneEvent::LinkWorn(peer));
        }
        if hop.traffic.load() {
            self.push(PlaneEvent::LinkLoaded(peer));
        }
        Some(PacketEncryptor { own: self.own, session, hop })
    }
}

impl PacketEncryptor {
    /// Free bytes needed before the payload in a datagram.
    pub const HEADROOM: usize = header::HEADROOM;
    /// Free bytes needed after it.
    pub const TAILROOM: usize = header::TAILROOM;

    /// The next hop's address.
    pub fn endpoint(&self) -> Endpoint {
        self.hop.endpoint
    }

    /// Longest payload that fits into a datagram to the first hop, in bytes.
    pub fn payload_max(&self) -> usize {
        self.hop.datagram_max.saturating_sub(OVERHEAD)
    }

    /// Encrypts `datagram`, which consists of [`Self::HEADROOM`] free bytes, the payload and
    /// [`Self::TAILROOM`] free bytes. Returns None if a key is used up or the datagram is too short.
    pub fn seal(&self, protocol: PayloadType, datagram: &mut [u8]) -> Option<()> {
        self.session.seal(self.own, protocol, datagram)?;
        self.hop.keys.sign(datagram)?;
        self.hop.traffic.sent(datagram.len());
        Some(())
    }

    /// Splits an encrypted datagram into fragments. Returns None if it fits the path to the first hop.
    pub fn fragment(&self, datagram: &[u8]) -> Option<Fragments> {
        self.hop.keys.fragment(datagram, self.hop.datagram_max)
    }
}
