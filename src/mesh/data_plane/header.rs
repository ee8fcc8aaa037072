//! The format of a data packet. `docs/internals/mesh.md` describes it.
//!
//! ```text
//! version kind 0 0 | receiver index (4) | counter (8) | hop mac (16)
//! ttl (1) | 0 (1) | destination (16) | source (16) | session index (4) | session counter (8)
//! encrypted: protocol (1) | payload
//! tag (16)
//! ```

use std::net::Ipv6Addr;

use crate::wire::{TAG_LENGTH, VERSION};

/// The packet kind (the second byte) of a data packet.
pub const KIND_DATA: u8 = 4;
/// The initial time to live of a packet, in hops.
pub const TTL: u8 = 32;
pub(crate) const MAC_OFFSET: usize = 16;
/// The offset of the routing fields. From here on, only the TTL changes between the two ends.
pub(crate) const ROUTE_OFFSET: usize = 32;
/// The offset of the bytes that the encryption authenticates: destination, source and session.
pub(crate) const AAD_OFFSET: usize = 34;
pub(crate) const SEALED_OFFSET: usize = 78;
/// The number of bytes before the payload of a data packet.
pub const HEADROOM: usize = SEALED_OFFSET + 1;
/// The number of bytes after the payload of a data packet.
pub const TAILROOM: usize = TAG_LENGTH;
/// The number of bytes that a data packet adds to its payload.
pub const OVERHEAD: usize = HEADROOM + TAILROOM;

const TTL_OFFSET: usize = ROUTE_OFFSET;
const SOURCE_OFFSET: usize = 50;
const SESSION_OFFSET: usize = 66;

/// The type of a data packet's payload. The numbers are part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PayloadType {
    /// An empty payload, which only shows the peer that the session works.
    Empty = 0,
    /// A gossip packet.
    Gossip = 1,
    /// QUIC packets of streams.
    Stream = 2,
    /// An IPv4 or IPv6 packet.
    Ip = 3,
    /// An IP packet whose TCP or UDP checksum the receiver must complete. The checksum field
    /// contains only the sum of the pseudo-header.
    IpPartial = 4,
}

impl PayloadType {
    /// Decodes the type byte of a data packet. Returns `None` for an unknown type.
    pub fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Empty),
            1 => Some(Self::Gossip),
            2 => Some(Self::Stream),
            3 => Some(Self::Ip),
            4 => Some(Self::IpPartial),
            _ => None,
        }
    }

    pub(crate) fn is_ip_packet(self) -> bool {
        matches!(self, Self::Ip | Self::IpPartial)
    }
}

/// Returns whether a datagram is a data packet, without checking its length.
pub(crate) fn is_data_packet(datagram: &[u8]) -> bool {
    datagram.get(..4) == Some(&[VERSION, KIND_DATA, 0, 0])
}

/// The unencrypted header of a data packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The receiver's index for the link's keys on this hop.
    pub receiver: u32,
    /// The packet's number on this hop.
    pub counter: u64,
    pub ttl: u8,
    pub destination: Ipv6Addr,
    /// The sender's mesh address. Only the end-to-end encryption proves it, so members on the path
    /// cannot verify it.
    pub source: Ipv6Addr,
    /// The destination's index for the session.
    pub session: u32,
    /// The packet's number in the session.
    pub session_counter: u64,
}

impl Header {
    /// Decodes a datagram. Returns `None` if it is of another kind or too short.
    pub fn read(datagram: &[u8]) -> Option<Self> {
        if !is_data_packet(datagram) || datagram.len() < OVERHEAD {
            return None;
        }
        let (head, _) = datagram.split_first_chunk::<SEALED_OFFSET>()?;
        Some(Self {
            receiver: u32::from_be_bytes(array(head, 4)),
            counter: u64::from_be_bytes(array(head, 8)),
            ttl: head[TTL_OFFSET],
            destination: Ipv6Addr::from(array::<16>(head, AAD_OFFSET)),
            source: Ipv6Addr::from(array::<16>(head, SOURCE_OFFSET)),
            session: u32::from_be_bytes(array(head, SESSION_OFFSET)),
            session_counter: u64::from_be_bytes(array(head, SESSION_OFFSET + 4)),
        })
    }

    /// Writes all headers except the hop's MAC. The datagram must have at least [`OVERHEAD`] bytes.
    pub fn write(&self, datagram: &mut [u8]) -> Option<()> {
        let head = datagram.first_chunk_mut::<SEALED_OFFSET>()?;
        write_hop(head, self.receiver, self.counter);
        head[TTL_OFFSET] = self.ttl;
        head[TTL_OFFSET + 1] = 0;
        head[AAD_OFFSET..SOURCE_OFFSET].copy_from_slice(&self.destination.octets());
        head[SOURCE_OFFSET..SESSION_OFFSET].copy_from_slice(&self.source.octets());
        head[SESSION_OFFSET..SESSION_OFFSET + 4].copy_from_slice(&self.session.to_be_bytes());
        head[SESSION_OFFSET + 4..].copy_from_slice(&self.session_counter.to_be_bytes());
        Some(())
    }
}

/// Writes the fields that change at every hop, except the TTL and the MAC.
pub(super) fn write_hop(head: &mut [u8; SEALED_OFFSET], receiver: u32, counter: u64) {
    head[..4].copy_from_slice(&[VERSION, KIND_DATA, 0, 0]);
    head[4..8].copy_from_slice(&receiver.to_be_bytes());
    head[8..MAC_OFFSET].copy_from_slice(&counter.to_be_bytes());
}

pub(super) fn write_ttl(datagram: &mut [u8], ttl: u8) {
    if let Some(byte) = datagram.get_mut(TTL_OFFSET) {
        *byte = ttl;
    }
}

/// Returns the `N` bytes at `offset`. All callers pass a range within the header.
fn array<const N: usize>(head: &[u8; SEALED_OFFSET], offset: usize) -> [u8; N] {
    let mut bytes = [0u8; N];
    bytes.copy_from_slice(&head[offset..offset + N]);
    bytes
}
