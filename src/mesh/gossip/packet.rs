//! Encodes and decodes gossip packets, which have the format `version | kind | body`.

use std::net::Ipv6Addr;
use std::num::NonZeroUsize;

use foca::{Codec, Header, Incarnation, Member, Message};

use crate::gossip::broadcast::Broadcast;
use crate::gossip::swim::{MemberIdentity, PaddedCodec, padding};

/// Protocol version, the first byte of every packet.
const VERSION: u8 = 1;

/// The maximum size of a gossip packet in bytes, chosen so that the mesh sends it in one datagram.
pub(super) const PACKET_SIZE_MAX: usize = 1_300;

const FRAME_SIZE: usize = 2;

/// The maximum size of a foca packet that still fits into a gossip packet.
pub(super) const SWIM_SIZE_MAX: NonZeroUsize =
    NonZeroUsize::new(PACKET_SIZE_MAX - FRAME_SIZE).unwrap();

/// The value of a gossip packet's second byte that marks a SWIM message of the `foca` crate.
const SWIM: u8 = 1;
const BROADCASTS: u8 = 2;
const SUSPECTED: u8 = 3;
const SUPERSEDED: u8 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum GossipPacket {
    Swim(SwimPacket),
    /// Broadcasts that are not part of SWIM.
    Broadcasts(Vec<Broadcast>),
    /// The sender's probe of the receiver has failed, and the receiver should refute the suspicion.
    Suspected {
        generation: u64,
        incarnation: Incarnation,
    },
    /// The sender knows a later generation of the receiver and ignores this one.
    Superseded {
        generation: u64,
    },
}

/// A packet of the SWIM membership protocol, which the `foca` crate implements. raptor decodes the
/// packet in order to drop updates about unknown members before foca sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SwimPacket {
    pub(super) header: Header<MemberIdentity>,
    /// The membership updates, or `None` if the message type carries none.
    pub(super) updates: Option<Vec<Member<MemberIdentity>>>,
}

impl SwimPacket {
    fn decode(body: &[u8]) -> Option<Self> {
        let (header, mut rest) = postcard::take_from_bytes::<Header<MemberIdentity>>(body).ok()?;
        if header.message == Message::Broadcast {
            return None;
        }
        if rest.is_empty() {
            return Some(Self { header, updates: None });
        }

        let (count, list) = rest.split_first_chunk::<2>()?;
        rest = list;
        let mut updates = Vec::new();
        for _ in 0..u16::from_be_bytes(*count) {
            let (member, after) = postcard::take_from_bytes::<Member<MemberIdentity>>(rest).ok()?;
            updates.push(member);
            rest = after;
        }
        if !rest.is_empty() {
            return None;
        }
        Some(Self { header, updates: Some(updates) })
    }

    /// Encodes the packet for foca. Returns `None` if that fails.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = Vec::with_capacity(SWIM_SIZE_MAX.get());
        PaddedCodec.encode_header(&self.header, &mut bytes).ok()?;
        if let Some(updates) = &self.updates {
            bytes.extend(u16::try_from(updates.len()).ok()?.to_be_bytes());
            for update in updates {
                PaddedCodec.encode_member(update, &mut bytes).ok()?;
            }
        }
        Some(bytes)
    }

    /// Returns whether an encoded foca packet is a probe, which the receiver has to acknowledge.
    pub(super) fn is_probe(body: &[u8]) -> bool {
        let header = postcard::take_from_bytes::<Header<MemberIdentity>>(body);
        header.is_ok_and(|(header, _)| matches!(header.message, Message::Ping(_)))
    }

    /// Returns the address of the third member in an indirect probe, or `None` for other messages.
    pub(super) fn indirect_probe_peer(&self) -> Option<Ipv6Addr> {
        match &self.header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => {
                Some(target.address)
            }
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => {
                Some(origin.address)
            }
            _ => None,
        }
    }

    /// Returns whether every generation in the packet is low enough for its owner to supersede it.
    fn has_valid_generation(&self) -> bool {
        self.header.src.has_valid_generation()
            && self.updates.iter().flatten().all(|update| update.id().has_valid_generation())
    }
}

impl GossipPacket {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > PACKET_SIZE_MAX {
            return None;
        }

        let (&[version, kind], body) = bytes.split_first_chunk::<FRAME_SIZE>()?;
        if version != VERSION {
            return None;
        }

        match kind {
            SWIM => {
                SwimPacket::decode(body).filter(SwimPacket::has_valid_generation).map(Self::Swim)
            }
            BROADCASTS => postcard::from_bytes(body).ok().map(Self::Broadcasts),
            SUSPECTED => postcard::from_bytes(body)
                .ok()
                .map(|(generation, incarnation)| Self::Suspected { generation, incarnation }),
            SUPERSEDED => {
                postcard::from_bytes(body).ok().map(|generation| Self::Superseded { generation })
            }
            _ => None,
        }
    }

    /// Adds the header to a packet of foca, and removes its padding.
    pub(super) fn frame_swim(body: &[u8]) -> Vec<u8> {
        let header = postcard::take_from_bytes::<Header<MemberIdentity>>(body);
        let length = header.map_or(0, |(_, rest)| body.len() - rest.len());
        let rest = body.get(length + padding(length)..).unwrap_or_default();

        let mut bytes = Vec::with_capacity(FRAME_SIZE + length + rest.len());
        bytes.extend([VERSION, SWIM]);
        bytes.extend_from_slice(&body[..length]);
        bytes.extend_from_slice(rest);
        bytes
    }

    pub(super) fn frame_broadcasts(encoded: &[&[u8]]) -> Vec<u8> {
        // Postcard encodes a list as its length (one byte up to 127), followed by the items.
        let mut body = postcard::to_allocvec(&encoded.len()).unwrap_or_default();
        for broadcast in encoded {
            body.extend_from_slice(broadcast);
        }
        frame(BROADCASTS, &body)
    }

    pub(super) fn frame_suspected(generation: u64, incarnation: Incarnation) -> Vec<u8> {
        frame(SUSPECTED, &postcard::to_allocvec(&(generation, incarnation)).unwrap_or_default())
    }

    pub(super) fn frame_superseded(generation: u64) -> Vec<u8> {
        frame(SUPERSEDED, &postcard::to_allocvec(&generation).unwrap_or_default())
    }
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(FRAME_SIZE + body.len());
    bytes.extend([VERSION, kind]);
    bytes.extend_from_slice(body);
    bytes
}

#[cfg(test)]
mod tests {
    use foca::State;

    use super::*;

    fn identity(last: u16) -> MemberIdentity {
        MemberIdentity {
            address: Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, last),
            generation: 1 << 40,
        }
    }

    fn ping() -> SwimPacket {
        let header = Header {
            src: identity(1),
            src_incarnation: 3,
            dst: identity(2),
            message: Message::PingReq { target: identity(3), probe_number: 7 },
        };
        SwimPacket { header, updates: Some(vec![Member::new(identity(4), 1, State::Suspect)]) }
    }

    #[test]
    fn gossip_packet_is_the_same_after_decoding_and_encoding() {
        let body = ping().encode().unwrap();
        let framed = GossipPacket::frame_swim(&body);
        let Some(GossipPacket::Swim(read)) = GossipPacket::decode(&framed) else {
            panic!("not read")
        };
        assert_eq!(read, ping());
        assert_eq!(read.encode().unwrap(), body);
        assert_eq!(read.indirect_probe_peer(), Some(identity(3).address));
        let mut probe = ping();
        probe.header.message = Message::Ping(7);
        assert!(SwimPacket::is_probe(&probe.encode().unwrap()) && !SwimPacket::is_probe(&body));
    }

    #[test]
    fn malformed_gossip_packets_are_ignored() {
        let body = ping().encode().unwrap();
        let mut trailing = GossipPacket::frame_swim(&body);
        trailing.push(0);
        assert_eq!(GossipPacket::decode(&trailing), None);
        let mut later_version = GossipPacket::frame_swim(&body);
        later_version[0] = 2;
        assert_eq!(GossipPacket::decode(&later_version), None);
        assert_eq!(GossipPacket::decode(&vec![VERSION; PACKET_SIZE_MAX + 1]), None);
        let mut endless = ping();
        endless.header.src.generation = u64::MAX;
        assert_eq!(
            GossipPacket::decode(&GossipPacket::frame_swim(&endless.encode().unwrap())),
            None
        );
    }
}
