//! The hole-punching message. Two machines that reach each other through others exchange their possible
//! addresses, signed, and then dial each other at once.

use std::net::{Ipv6Addr, SocketAddr};

use raptor_model::{ClusterId, NatKind, NodeId, SecretKey, Signature, SigningDomain};

use crate::wire::{Reader, write_endpoint};

const VERSION: u8 = 1;
/// Most addresses in one message. It also limits how many datagrams one message can cause at once.
pub const CANDIDATES_MAX: usize = 16;

/// The purpose of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolePunchKind {
    /// Asks the receiver to dial the sender and to reply with its own addresses.
    Request,
    /// Replies with the sender's addresses. The sender is already dialling.
    Reply,
}

/// A hole-punching message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HolePunchMessage {
    /// Its purpose.
    pub purpose: HolePunchKind,
    /// The kind of NAT in front of its sender.
    pub kind: NatKind,
    /// Higher in every message of one sender; copies are refused.
    pub timestamp: u64,
    /// Addresses at which its sender may be reachable.
    pub candidates: Vec<SocketAddr>,
}

impl HolePunchMessage {
    /// Encodes the message, signed by `key` for `destination` only.
    pub fn write(&self, key: &SecretKey, cluster: ClusterId, destination: Ipv6Addr) -> Vec<u8> {
        let purpose = match self.purpose {
            HolePunchKind::Request => 1,
            HolePunchKind::Reply => 2,
        };
        let mut bytes = vec![VERSION, purpose, self.kind.to_byte()];
        bytes.extend_from_slice(&self.timestamp.to_be_bytes());
        let candidates = &self.candidates[..self.candidates.len().min(CANDIDATES_MAX)];
        bytes.push(u8::try_from(candidates.len()).unwrap_or_default());
        for candidate in candidates {
            write_endpoint(&mut bytes, *candidate);
        }
        let signed = signed(cluster, key.node_id().address(), destination, &bytes);
        let signature = key.sign(SigningDomain::Rendezvous, &signed);
        bytes.extend_from_slice(&signature.to_bytes());
        bytes
    }

    /// Reads a message from `source` to `destination`. Returns None unless `source` has signed it for exactly
    /// this destination; the signature is checked first.
    pub fn read(
        bytes: &[u8],
        cluster: ClusterId,
        source: NodeId,
        destination: Ipv6Addr,
    ) -> Option<Self> {
        let (body, signature) = bytes.split_last_chunk::<{ Signature::LENGTH }>()?;
        let signed = signed(cluster, source.address(), destination, body);
        let signature = Signature::from_bytes(*signature);
        if !source.verify(SigningDomain::Rendezvous, &signed, &signature) {
            return None;
        }
        let mut reader = Reader::new(body);
        if reader.u8()? != VERSION {
            return None;
        }
        let purpose = match reader.u8()? {
            1 => HolePunchKind::Request,
            2 => HolePunchKind::Reply,
            _ => return None,
        };
        let kind = NatKind::from_byte(reader.u8()?);
        let timestamp = reader.u64()?;
        let count = usize::from(reader.u8()?);
        let candidates: Option<Vec<_>> = (0..count).map(|_| reader.endpoint()).collect();
        let mut candidates = candidates?;
        candidates.truncate(CANDIDATES_MAX);
        Some(Self { purpose, kind, timestamp, candidates })
    }
}

/// The signed bytes. They include both addresses, so that the message is invalid between other machines.
fn signed(cluster: ClusterId, source: Ipv6Addr, destination: Ipv6Addr, body: &[u8]) -> Vec<u8> {
    [cluster.as_bytes().as_slice(), &source.octets(), &destination.octets(), body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, key};

    fn message() -> HolePunchMessage {
        HolePunchMessage {
            purpose: HolePunchKind::Request,
            kind: NatKind::Easy,
            timestamp: 7,
            candidates: vec!["192.0.2.1:4863".parse().unwrap(), "[2001:db8::1]:9".parse().unwrap()],
        }
    }

    #[test]
    fn rendezvous_message_is_bound_to_its_sender_and_destination() {
        let [from, to, other] = [0, 1, 2].map(|index| key(index).node_id());
        let bytes = message().write(&key(0), cluster(0), to.address());
        let read = |bytes: &[u8], of, source, to: NodeId| {
            HolePunchMessage::read(bytes, cluster(of), source, to.address())
        };
        assert_eq!(read(&bytes, 0, from, to), Some(message()));
        assert_eq!(read(&bytes, 1, from, to), None);
        assert_eq!(read(&bytes, 0, other, to), None);
        assert_eq!(read(&bytes, 0, from, other), None);
        for place in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[place] ^= 1;
            assert_eq!(read(&changed, 0, from, to), None, "byte {place}");
            assert_eq!(read(&bytes[..place], 0, from, to), None, "cut at {place}");
        }
    }

    /// The bytes in `docs/mesh.md`, written out so that encoder and decoder cannot be wrong together.
    #[test]
    fn rendezvous_message_has_the_documented_format() {
        let to = key(1).node_id().address();
        let bytes = message().write(&key(0), cluster(0), to);
        let head = [1, 1, 2, 0, 0, 0, 0, 0, 0, 0, 7, 2];
        assert_eq!(bytes[..12], head);
        let mapped = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 192, 0, 2, 1, 0x12, 0xff];
        assert_eq!(bytes[12..30], mapped);
        assert_eq!(bytes.len(), 12 + 2 * 18 + 64);
    }

    #[test]
    fn signed_but_malformed_rendezvous_message_is_rejected() {
        let to = key(1).node_id();
        let body = [1u8, 1, 2, 0, 0, 0, 0, 0, 0, 0, 7, 200];
        let signed = signed(cluster(0), key(0).node_id().address(), to.address(), &body);
        let signature = key(0).sign(SigningDomain::Rendezvous, &signed).to_bytes();
        let bytes = [&body[..], &signature].concat();
        let from = key(0).node_id();
        assert_eq!(HolePunchMessage::read(&bytes, cluster(0), from, to.address()), None);
    }
}
