//! Broadcasts of what SWIM does not cover: members that leave, and the members' facts. Each member
//! forwards each broadcast a few times to random members, so that all members receive it.
//!
//! Facts are verified before they are stored.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use raptor_model::{FACTS_SIZE_MAX, Facts, SignedFacts};
use serde::{Deserialize, Serialize};

use crate::gossip::member_list::PrehashedMap;
use crate::gossip::packet::{GossipPacket, PACKET_SIZE_MAX};

/// The number of bytes available for broadcasts in a packet, after the header and the list's
/// length.
const BROADCAST_BYTES_MAX: usize = PACKET_SIZE_MAX - 4;

/// The maximum number of queued broadcasts. Beyond that, the broadcast that was sent most often is
/// dropped. Members that missed it get it in a push-pull exchange.
const QUEUE_LENGTH_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Broadcast {
    /// A member has left. Like all updates of SWIM this is not signed: a member that is still alive
    /// refutes it with a new generation.
    Left {
        address: Ipv6Addr,
        generation: u64,
    },
    Facts(EncodedFacts),
    /// The sender holds this version of a member's facts, which are too large for a packet.
    FactsHeld {
        address: Ipv6Addr,
        version: u64,
    },
}

/// Identifies broadcasts that replace each other: those of the same type about the same member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BroadcastKey {
    Left(Ipv6Addr),
    Facts(Ipv6Addr),
}

#[derive(Debug)]
struct QueuedBroadcast {
    encoded: Vec<u8>,
    /// How many more times the broadcast will be sent.
    remaining: u8,
}

#[derive(Debug, Default)]
pub(super) struct BroadcastQueue {
    items: BTreeMap<BroadcastKey, QueuedBroadcast>,
}

impl BroadcastQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Adds a broadcast that will be sent `transmissions` times. For facts too large for a packet,
    /// only their version is sent.
    pub(super) fn add(&mut self, broadcast: &Broadcast, transmissions: u8) {
        let key = match broadcast {
            Broadcast::Left { address, .. } => BroadcastKey::Left(*address),
            Broadcast::Facts(EncodedFacts { address, .. })
            | Broadcast::FactsHeld { address, .. } => BroadcastKey::Facts(*address),
        };
        let Ok(encoded) = postcard::to_allocvec(broadcast) else { return };
        if encoded.len() <= BROADCAST_BYTES_MAX {
            self.items.insert(key, QueuedBroadcast { encoded, remaining: transmissions });
        } else if let Broadcast::Facts(EncodedFacts { address, version, .. }) = broadcast {
            let held = Broadcast::FactsHeld { address: *address, version: *version };
            self.add(&held, transmissions);
        }

        if self.items.len() > QUEUE_LENGTH_MAX {
            let most_sent = self.items.iter().min_by_key(|(_, item)| item.remaining);
            if let Some(key) = most_sent.map(|(key, _)| *key) {
                self.items.remove(&key);
            }
        }
    }

    pub(super) fn forget(&mut self, address: Ipv6Addr) {
        self.items.remove(&BroadcastKey::Left(address));
        self.items.remove(&BroadcastKey::Facts(address));
    }

    /// Builds the next packet from as many broadcasts as fit, preferring those that were sent least
    /// often. Returns `None` if there are none.
    pub(super) fn next_packet(&mut self) -> Option<Vec<u8>> {
        let mut order: Vec<BroadcastKey> = self.items.keys().copied().collect();
        order.sort_by_key(|key| self.items.get(key).map_or(0, |item| u8::MAX - item.remaining));

        let mut free_bytes = BROADCAST_BYTES_MAX;
        order.retain(|key| {
            let size = self.items.get(key).map_or(usize::MAX, |item| item.encoded.len());
            let fits = size <= free_bytes;
            if fits {
                free_bytes -= size;
            }
            fits
        });
        if order.is_empty() {
            return None;
        }

        let chosen: Vec<&[u8]> = order
            .iter()
            .filter_map(|key| self.items.get(key))
            .map(|item| item.encoded.as_slice())
            .collect();
        let packet = GossipPacket::frame_broadcasts(&chosen);

        for key in order {
            if let Some(item) = self.items.get_mut(&key) {
                item.remaining = item.remaining.saturating_sub(1);
            }
        }
        self.items.retain(|_, item| item.remaining > 0);
        Some(packet)
    }
}

/// The maximum size of encoded [`SignedFacts`] in bytes: the facts, the key, the signature and the
/// lengths.
const BLOB_SIZE_MAX: usize = FACTS_SIZE_MAX + 256;

/// Encoded signed facts. The address and version outside the signature allow skipping known facts
/// without decoding them. They are checked against the signed content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EncodedFacts {
    pub(super) address: Ipv6Addr,
    pub(super) version: u64,
    pub(super) blob: Vec<u8>,
}

#[derive(Debug)]
struct StoredFacts {
    facts: Facts,
    blob: Vec<u8>,
}

/// The newest verified facts of each member.
#[derive(Debug, Default)]
pub(super) struct FactsTable {
    held: PrehashedMap<Ipv6Addr, StoredFacts>,
}

impl FactsTable {
    pub(super) fn get(&self, address: Ipv6Addr) -> Option<&Facts> {
        self.held.get(&address).map(|held| &held.facts)
    }

    /// Returns the version of the stored facts of the member at `address`, or 0 if there are none.
    pub(super) fn version(&self, address: Ipv6Addr) -> u64 {
        self.held.get(&address).map_or(0, |held| held.facts.version)
    }

    pub(super) fn encoded(&self, address: Ipv6Addr) -> Option<EncodedFacts> {
        let held = self.held.get(&address)?;
        Some(EncodedFacts { address, version: held.facts.version, blob: held.blob.clone() })
    }

    pub(super) fn remove(&mut self, address: Ipv6Addr) {
        self.held.swap_remove(&address);
    }

    /// Stores the facts in `encoded` if they are newer than the stored ones and signed by their
    /// owner. Returns whether they were stored.
    pub(super) fn store_if_newer(&mut self, encoded: &EncodedFacts) -> bool {
        if encoded.version <= self.version(encoded.address) {
            return false;
        }

        let Some(facts) = Self::verify(encoded) else { return false };
        self.held.insert(encoded.address, StoredFacts { facts, blob: encoded.blob.clone() });
        true
    }

    /// Returns the facts in `encoded` if they are signed by their owner and differ from the stored
    /// facts, even if they are older.
    pub(super) fn verify_if_different(&self, encoded: &EncodedFacts) -> Option<Facts> {
        let is_held = self.held.get(&encoded.address).is_some_and(|held| held.blob == encoded.blob);
        if is_held { None } else { Self::verify(encoded) }
    }

    fn verify(encoded: &EncodedFacts) -> Option<Facts> {
        if encoded.blob.len() > BLOB_SIZE_MAX {
            return None;
        }

        let signed = postcard::from_bytes::<SignedFacts>(&encoded.blob).ok()?;
        if signed.version() != encoded.version || signed.node().address() != encoded.address {
            return None;
        }
        signed.verify_and_decode().ok()
    }
}

impl EncodedFacts {
    pub(super) fn pack(signed: &SignedFacts) -> Option<Self> {
        let blob = postcard::to_allocvec(signed).ok()?;
        Some(Self { address: signed.node().address(), version: signed.version(), blob })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u16) -> Ipv6Addr {
        Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, last)
    }

    fn facts(last: u16, size: usize) -> Broadcast {
        Broadcast::Facts(EncodedFacts { address: address(last), version: 7, blob: vec![1; size] })
    }

    #[test]
    fn broadcast_is_sent_the_requested_number_of_times() {
        let mut broadcasts = BroadcastQueue::default();
        let left = Broadcast::Left { address: address(1), generation: 9 };
        broadcasts.add(&left, 2);
        for _ in 0..2 {
            let packet = broadcasts.next_packet().unwrap();
            assert_eq!(
                GossipPacket::decode(&packet),
                Some(GossipPacket::Broadcasts(vec![left.clone()]))
            );
        }
        assert_eq!(broadcasts.next_packet(), None);
    }

    #[test]
    fn broadcast_packets_stay_within_the_size_limit_and_all_are_sent() {
        let mut broadcasts = BroadcastQueue::default();
        for last in 0..6 {
            broadcasts.add(&facts(last, 500), 1);
        }
        let mut sent = 0;
        while let Some(packet) = broadcasts.next_packet() {
            assert!(packet.len() <= PACKET_SIZE_MAX);
            let Some(GossipPacket::Broadcasts(list)) = GossipPacket::decode(&packet) else {
                panic!("not read")
            };
            sent += list.len();
        }
        assert_eq!(sent, 6);
    }

    #[test]
    fn only_the_version_of_facts_too_large_for_a_packet_is_broadcast() {
        let mut broadcasts = BroadcastQueue::default();
        broadcasts.add(&facts(1, 4_000), 1);
        let packet = broadcasts.next_packet().unwrap();
        let held = Broadcast::FactsHeld { address: address(1), version: 7 };
        assert_eq!(GossipPacket::decode(&packet), Some(GossipPacket::Broadcasts(vec![held])));
    }

    #[test]
    fn broadcast_queue_length_is_limited() {
        let mut broadcasts = BroadcastQueue::default();
        for last in 0..1_000 {
            broadcasts.add(&Broadcast::Left { address: address(last), generation: 1 }, 3);
        }
        assert_eq!(broadcasts.items.len(), QUEUE_LENGTH_MAX);
    }
}
