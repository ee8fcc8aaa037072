//! Receives a data packet: authenticates it, then decrypts or forwards it.

use std::net::Ipv6Addr;
use std::sync::Arc;

use raptor_model::Moment;

use crate::data_plane::event::PlaneEvent;
use crate::data_plane::forwarding_table::{DataPlane, ForwardingTables, InboundLink};
use crate::data_plane::fragment::{self, Fragments};
use crate::data_plane::header::{Header, PayloadType, is_carried, write_ttl};
use crate::data_plane::hop_mac::CheckedPacket;
use crate::endpoint::Endpoint;

/// What to do with a received datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum PacketAction<'a> {
    /// Deliver it: it is for this machine, authentic and new.
    Deliver {
        /// The member that sent it.
        source: Ipv6Addr,
        /// Its type.
        protocol: PayloadType,
        /// The payload.
        payload: &'a mut [u8],
    },
    /// Forward it: it was rewritten in place for the next hop.
    Forward {
        /// The next hop.
        destination: Endpoint,
        /// Its fragments to send instead, if it is longer than the path allows.
        fragments: Option<Fragments>,
    },
    /// This datagram was the last fragment. Handle the complete one as if it had arrived in one piece.
    Whole(Vec<u8>),
    /// It is of another kind: pass it to the mesh.
    Control,
    /// Drop it: it is forged, repeated, invalid or has no route.
    Drop,
}

impl DataPlane {
    /// Authenticates a datagram, then decrypts it in place or prepares it for the next hop.
    pub fn receive<'a>(
        &self,
        now: Moment,
        source: Endpoint,
        datagram: &'a mut [u8],
    ) -> PacketAction<'a> {
        if !is_carried(datagram) {
            return match fragment::FragmentHeader::read(datagram) {
                Some(header) => self.receive_fragment(now, source, &header, datagram),
                None => PacketAction::Control,
            };
        }
        let Some(header) = Header::read(datagram) else { return PacketAction::Drop };
        let tables = self.read();
        let Some(peer) = self.check(&tables, now, source, &header, datagram) else {
            return PacketAction::Drop;
        };
        if header.destination != self.own {
            return self.pass_on(&tables, peer, &header, datagram);
        }
        let Some(session) = tables.opening.get(&header.session) else {
            drop(tables);
            self.push(PlaneEvent::SessionUnknown { peer: header.source, neighbour: peer });
            return PacketAction::Drop;
        };
        if session.peer != header.source || header.source == self.own {
            return PacketAction::Drop;
        }
        let session = Arc::clone(session);
        drop(tables);
        let Some(opened) = session.open(header.session_counter, datagram) else {
            return PacketAction::Drop;
        };
        if opened.first {
            let (peer, index) = (session.peer, session.local_index);
            self.push(PlaneEvent::SessionUsed { peer, index });
        }
        match opened.protocol {
            None | Some(PayloadType::Nothing) => PacketAction::Drop,
            Some(protocol) => {
                PacketAction::Deliver { source: session.peer, protocol, payload: opened.payload }
            }
        }
    }

    /// Authenticates the hop. Returns the neighbour.
    fn check(
        &self,
        tables: &ForwardingTables,
        now: Moment,
        source: Endpoint,
        header: &Header,
        datagram: &[u8],
    ) -> Option<Ipv6Addr> {
        let inbound = tables.inbound.get(&header.receiver)?;
        let checked = inbound.keys.check(header.counter, datagram)?;
        self.note(tables, now, source, inbound, datagram.len(), checked);
        Some(inbound.peer)
    }

    /// Records an authentic datagram from a neighbour.
    pub(super) fn note(
        &self,
        tables: &ForwardingTables,
        now: Moment,
        source: Endpoint,
        inbound: &InboundLink,
        length: usize,
        checked: CheckedPacket,
    ) {
        let (peer, index) = (inbound.peer, inbound.keys.index());
        if checked.first {
            self.push(PlaneEvent::LinkUsed { peer, index, source });
        }
        if let Some(outbound) = tables.outbound(peer) {
            outbound.traffic.received(now, length, checked.advance);
            if checked.newest && !outbound.endpoint.is_at(&source) {
                self.push(PlaneEvent::LinkMoved { peer, index, source });
            }
        }
    }

    fn pass_on<'a>(
        &self,
        tables: &ForwardingTables,
        came_from: Ipv6Addr,
        header: &Header,
        datagram: &mut [u8],
    ) -> PacketAction<'a> {
        if header.ttl <= 1 || header.source == self.own {
            return PacketAction::Drop;
        }
        // A route leads back only while members disagree about the links.
        let hop = tables.first_hop(header.destination).filter(|(hop, _)| *hop != came_from);
        let Some((peer, outbound)) = hop else { return PacketAction::Drop };
        write_ttl(datagram, header.ttl - 1);
        if outbound.keys.sign(datagram).is_none() {
            return PacketAction::Drop;
        }
        if outbound.keys.is_worn() {
            self.push(PlaneEvent::LinkWorn(peer));
        }
        if outbound.traffic.load() {
            self.push(PlaneEvent::LinkLoaded(peer));
        }
        outbound.traffic.sent(datagram.len());
        let fragments = outbound.keys.fragment(datagram, outbound.datagram_max);
        PacketAction::Forward { destination: outbound.endpoint, fragments }
    }
}
