//! Sends payloads: each is encrypted and sent, or queued until there is a session.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv6Addr;

use raptor_model::{Moment, NodeId};

use crate::core::{Mesh, SEND_LENGTH_MAX};
use crate::data_plane::{Fragments, OVERHEAD, PacketEncryptor, PayloadType};
use crate::endpoint::Endpoint;
use crate::neighbour::Neighbour;
use crate::output::{AgentProtocol, MeshOutput, SendError};
use crate::timer_queue::Timer;
use crate::wire::{Frame, RoutedPayload};

/// Most packets queued for one destination, and most destinations with a queue.
const WAITING_MAX: usize = 8;
const WAITING_DESTINATIONS_MAX: usize = 256;

/// A packet that is queued until there is a session.
struct QueuedPacket {
    until: Moment,
    protocol: PayloadType,
    payload: Vec<u8>,
}

/// Packets that are queued until there is a session, by destination.
#[derive(Default)]
pub(super) struct SendQueue(BTreeMap<Ipv6Addr, VecDeque<QueuedPacket>>);

impl SendQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_packets_for(&self, destination: Ipv6Addr) -> bool {
        self.0.contains_key(&destination)
    }

    pub(super) fn forget(&mut self, destination: Ipv6Addr) {
        self.0.remove(&destination);
    }
}

/// Outputs a datagram, in fragments if it is longer than the path allows.
pub(super) fn transmit(
    outputs: &mut VecDeque<MeshOutput>,
    destination: Endpoint,
    datagram: Vec<u8>,
    fragments: Option<Fragments>,
) {
    match fragments {
        None => outputs.push_back(MeshOutput::Transmit { destination, datagram }),
        Some(fragments) => outputs.extend(
            fragments
                .iter()
                .map(|fragment| MeshOutput::Transmit { destination, datagram: fragment.to_vec() }),
        ),
    }
}

impl Mesh {
    /// Sends a payload to a member, encrypted end to end and forwarded hop by hop. It can be lost, as any
    /// datagram.
    ///
    /// # Errors
    /// [`SendError`]: the payload was not sent.
    pub fn send(
        &mut self,
        now: Moment,
        destination: NodeId,
        protocol: AgentProtocol,
        payload: &[u8],
    ) -> Result<(), SendError> {
        let address = destination.address();
        if address == self.own {
            return Err(SendError::ToItself);
        }
        if !self.links.contains_key(&address) {
            return Err(SendError::Unknown(destination));
        }
        self.carry(now, destination, protocol.into(), payload)
    }

    /// Sends a payload of any kind. Without a session the payload is queued, within limits.
    ///
    /// # Errors
    /// [`SendError`]: the payload was not sent.
    pub fn carry(
        &mut self,
        now: Moment,
        destination: NodeId,
        protocol: PayloadType,
        payload: &[u8],
    ) -> Result<(), SendError> {
        let limit = SEND_LENGTH_MAX;
        if payload.len() > limit {
            return Err(SendError::TooLong { length: payload.len(), limit });
        }
        let address = destination.address();
        let link = self.links.get(&address).ok_or(SendError::Unknown(destination))?;
        let being_made = link.is_being_made();
        let sender = self.plane.sender(now, address);
        self.handle_plane_events(now);
        if let Some(sender) = sender
            && self.carry_with(&sender, protocol, payload).is_some()
        {
            return Ok(());
        }
        if !being_made && !self.routes.contains_key(&address) {
            return Err(SendError::NoRoute(destination));
        }
        let full = SendError::QueueFull(destination);
        if !self.queue.0.contains_key(&address) && self.queue.0.len() >= WAITING_DESTINATIONS_MAX {
            return Err(full);
        }
        let queue = self.queue.0.entry(address).or_default();
        if queue.len() >= WAITING_MAX {
            return Err(full);
        }
        let until = now + self.settings.queue_timeout;
        queue.push_back(QueuedPacket { until, protocol, payload: payload.to_vec() });
        self.schedule.set_by(Timer::Queue, until);
        Ok(())
    }

    pub(super) fn carry_with(
        &mut self,
        sender: &PacketEncryptor,
        protocol: PayloadType,
        payload: &[u8],
    ) -> Option<()> {
        let mut datagram = vec![0u8; payload.len() + OVERHEAD];
        datagram
            .get_mut(PacketEncryptor::HEADROOM..)?
            .get_mut(..payload.len())?
            .copy_from_slice(payload);
        sender.seal(protocol, &mut datagram)?;
        let fragments = sender.fragment(&datagram);
        transmit(&mut self.outputs, sender.endpoint(), datagram, fragments);
        Some(())
    }

    /// Forwards a routed frame to the next neighbour. Returns false if there is none.
    pub(super) fn forward(
        &mut self,
        now: Moment,
        routed: &RoutedPayload<'_>,
        came_from: Option<Ipv6Addr>,
    ) -> bool {
        let Some(hop) = self.routes.get(&routed.destination).map(|route| route.first_hop) else {
            return false;
        };
        // A route leads back only while members disagree about the links.
        if Some(hop) == came_from {
            return false;
        }
        self.expect_proof(now, hop);
        self.transmit(hop, &Frame::Routed(*routed))
    }

    /// Sends a frame over a working link.
    pub(super) fn transmit(&mut self, peer: Ipv6Addr, frame: &Frame<'_>) -> bool {
        let Some(link) = self.links.get_mut(&peer) else { return false };
        let Some((destination, datagram)) = link.seal(frame) else { return false };
        let fragments = link.fragment(&datagram);
        transmit(&mut self.outputs, destination, datagram, fragments);
        true
    }

    /// Sends the queued packets whose destination has a session, requests sessions for the others, and drops
    /// packets that are too old.
    pub(super) fn release_waiting(&mut self, now: Moment) {
        let mut waiting = std::mem::take(&mut self.queue.0);
        for (destination, queue) in &mut waiting {
            let is_hopeless = !self.routes.contains_key(destination)
                && !self.links.get(destination).is_some_and(Neighbour::is_being_made);
            while queue.front().is_some_and(|packet| packet.until <= now)
                && let Some(packet) = queue.pop_front()
            {
                // While a link is being made, the program's next attempt can succeed.
                if is_hopeless && packet.protocol.is_of_programs() {
                    self.outputs.push_back(MeshOutput::Unreachable { packet: packet.payload });
                }
            }
            if queue.is_empty() {
                continue;
            }
            let Some(sender) = self.plane.sender(now, *destination) else { continue };
            for packet in queue.drain(..) {
                self.carry_with(&sender, packet.protocol, &packet.payload);
            }
        }
        waiting.retain(|_, queue| !queue.is_empty());
        let next = waiting.values().filter_map(|queue| queue.front()).map(|packet| packet.until);
        self.schedule.set(Timer::Queue, next.min());
        self.queue.0 = waiting;
        self.handle_plane_events(now);
    }
}
