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

/// Second byte of a data packet.
pub const KIND_CARRIED: u8 = 4;
/// Most hops of a packet.
pub const TTL: u8 = 32;
pub(crate) const MAC_OFFSET: usize = 16;
/// Offset of the route. From here on only the ttl changes between the two ends.
pub(crate) const ROUTE_OFFSET: usize = 32;
/// Offset of the bytes that the encryption authenticates: destination, source, session.
pub(crate) const AAD_OFFSET: usize = 34;
pub(crate) const SEALED_OFFSET: usize = 78;
/// Bytes before a payload.
pub const HEADROOM: usize = SEALED_OFFSET + 1;
/// Bytes after a payload.
pub const TAILROOM: usize = TAG_LENGTH;
/// Length that a data packet adds to its payload.
pub const OVERHEAD: usize = HEADROOM + TAILROOM;

const TTL_OFFSET: usize = ROUTE_OFFSET;
const SOURCE_OFFSET: usize = 50;
const SESSION_OFFSET: usize = 66;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PayloadType {
    /// Empty: shows that the session works.
    Nothing = 0,
    Gossip = 1,
    /// QUIC packets of streams.
    Stream = 2,
    /// An IPv4 or IPv6 packet.
    Ip = 3,
    /// An IP packet whose TCP or UDP checksum the receiver completes. The field contains the sum of the
    /// pseudo-header.
    IpPartial = 4,
}

impl PayloadType {
    pub fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Nothing),
            1 => Some(Self::Gossip),
            2 => Some(Self::Stream),
            3 => Some(Self::Ip),
            4 => Some(Self::IpPartial),
            _ => None,
        }
    }

    pub(crate) fn is_of_programs(self) -> bool {
        matches!(self, Self::Ip | Self::IpPartial)
    }
}

/// Whether a datagram is a data packet. Does not check its length.
pub(crate) fn is_carried(datagram: &[u8]) -> bool {
    datagram.get(..4) == Some(&[VERSION, KIND_CARRIED, 0, 0])
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The receiver's index for the link's keys on this hop.
    pub receiver: u32,
    /// The packet's number on this hop.
    pub counter: u64,
    pub ttl: u8,
    pub destination: Ipv6Addr,
    /// The sender. Only the encryption proves it; members on the path do not.
    pub source: Ipv6Addr,
    /// The destination's index for the session.
    pub session: u32,
    /// The packet's number in the session.
    pub session_counter: u64,
}

impl Header {
    /// Decodes a datagram. Returns None if it is of another kind or too short.
    pub fn read(datagram: &[u8]) -> Option<Self> {
        if !is_carried(datagram) || datagram.len() < OVERHEAD {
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

    /// Writes all headers except the hop's mac. The datagram must have at least [`OVERHEAD`] bytes.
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

/// Writes the fields that change at every hop, except ttl and mac.
pub(super) fn write_hop(head: &mut [u8; SEALED_OFFSET], receiver: u32, counter: u64) {
    head[..4].copy_from_slice(&[VERSION, KIND_CARRIED, 0, 0]);
    head[4..8].copy_from_slice(&receiver.to_be_bytes());
    head[8..MAC_OFFSET].copy_from_slice(&counter.to_be_bytes());
}

pub(super) fn write_ttl(datagram: &mut [u8], ttl: u8) {
    if let Some(byte) = datagram.get_mut(TTL_OFFSET) {
        *byte = ttl;
    }
}

/// `N` bytes at `place`, which all callers choose within the header.
fn array<const N: usize>(head: &[u8; SEALED_OFFSET], place: usize) -> [u8; N] {
    let mut bytes = [0u8; N];
    bytes.copy_from_slice(&head[place..place + N]);
    bytes
}
