//! The link state that members advertise: signed and numbered. Only the newest advertisement of each known
//! member is kept.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use raptor_model::{ClusterId, NodeId, SecretKey, Signature, SigningDomain};

use crate::metric::Metric;
use crate::wire::Reader;

/// Most neighbours in one advertisement.
pub const NEIGHBOURS_MAX: usize = 64;

/// Highest sequence that is accepted. After signing it, a key cannot advertise anything new.
pub const SEQUENCE_MAX: u64 = u64::MAX - 1;

/// Version of the advertisement's format.
const VERSION: u8 = 1;

/// One member's signed list of its links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertisement {
    /// The member that signed it.
    pub origin: Ipv6Addr,
    /// Higher in every new advertisement of the same origin.
    pub sequence: u64,
    /// Neighbours by address, with the metric of each link.
    pub neighbours: BTreeMap<Ipv6Addr, Metric>,
    /// The signed message, forwarded without changes.
    pub bytes: Vec<u8>,
}

impl Advertisement {
    /// Signs a list of links. Neighbours beyond [`NEIGHBOURS_MAX`] are left out.
    pub fn sign(
        key: &SecretKey,
        cluster: ClusterId,
        sequence: u64,
        neighbours: &BTreeMap<Ipv6Addr, Metric>,
    ) -> Self {
        let origin = key.node_id().address();
        let neighbours: BTreeMap<_, _> =
            neighbours.iter().take(NEIGHBOURS_MAX).map(|(peer, link)| (*peer, *link)).collect();
        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&origin.octets());
        bytes.extend_from_slice(&sequence.to_be_bytes());
        bytes.push(u8::try_from(neighbours.len()).unwrap_or(0));
        for (peer, link) in &neighbours {
            bytes.extend_from_slice(&peer.octets());
            bytes.extend_from_slice(&link.to_bits().to_be_bytes());
        }
        let signature = key.sign(SigningDomain::LinkState, &signed_form(cluster, &bytes));
        bytes.extend_from_slice(&signature.to_bytes());
        Self { origin, sequence, neighbours, bytes }
    }

    /// Reads only origin and sequence, which show whether the rest needs checking.
    pub fn peek(bytes: &[u8]) -> Option<(Ipv6Addr, u64)> {
        let mut reader = Reader::new(bytes);
        (reader.u8()? == VERSION).then_some(())?;
        let (origin, sequence) = (reader.address()?, reader.u64()?);
        (sequence <= SEQUENCE_MAX).then_some((origin, sequence))
    }

    /// Checks the signature of `origin` and reads the list. Returns None if anything is invalid.
    pub fn open(bytes: &[u8], origin: NodeId, cluster: ClusterId) -> Option<Self> {
        let (body, signature) = bytes.split_last_chunk::<{ Signature::LENGTH }>()?;
        let mut reader = Reader::new(body);
        (reader.u8()? == VERSION && reader.address()? == origin.address()).then_some(())?;
        let signature = Signature::from_bytes(*signature);
        origin
            .verify(SigningDomain::LinkState, &signed_form(cluster, body), &signature)
            .then_some(())?;
        let sequence = reader.u64()?;
        let count = usize::from(reader.u8()?);
        (count <= NEIGHBOURS_MAX).then_some(())?;
        let mut neighbours = BTreeMap::new();
        for _ in 0..count {
            let (peer, link) = (reader.address()?, Metric::from_bits(reader.u32()?));
            neighbours.insert(peer, link);
        }
        (reader.rest().is_empty() && neighbours.len() == count).then(|| Self {
            origin: origin.address(),
            sequence,
            neighbours,
            bytes: bytes.to_vec(),
        })
    }
}

/// The difference between a new advertisement and the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkStateChange {
    /// Nothing.
    None,
    /// There is a new link, or a cost has changed a little.
    Better,
    /// A link is gone, or its cost has more than doubled.
    Worse,
}

impl Advertisement {
    fn change_to(&self, new: &Self) -> LinkStateChange {
        if self.neighbours == new.neighbours {
            return LinkStateChange::None;
        }
        let worse = self.neighbours.iter().any(|(peer, before)| {
            new.neighbours.get(peer).is_none_or(|link| link.cost_us() / 2 > before.cost_us())
        });
        if worse { LinkStateChange::Worse } else { LinkStateChange::Better }
    }
}

fn signed_form(cluster: ClusterId, body: &[u8]) -> Vec<u8> {
    [cluster.as_bytes().as_slice(), body].concat()
}

/// The newest advertisement of each member.
#[derive(Debug, Default)]
pub struct LinkStateDb {
    entries: BTreeMap<Ipv6Addr, Advertisement>,
}

impl LinkStateDb {
    /// The newest sequence of `origin`.
    pub fn sequence(&self, origin: Ipv6Addr) -> Option<u64> {
        self.entries.get(&origin).map(|entry| entry.sequence)
    }

    /// The newest advertisement of `origin`.
    pub fn get(&self, origin: Ipv6Addr) -> Option<&Advertisement> {
        self.entries.get(&origin)
    }

    /// Stores an advertisement. Returns what it changes.
    pub fn insert(&mut self, advertisement: Advertisement) -> LinkStateChange {
        let change = match self.entries.get(&advertisement.origin) {
            None => LinkStateChange::Better,
            Some(before) => before.change_to(&advertisement),
        };
        self.entries.insert(advertisement.origin, advertisement);
        change
    }

    /// Deletes the advertisement of a member. Returns whether there was one.
    pub fn remove(&mut self, origin: Ipv6Addr) -> bool {
        self.entries.remove(&origin).is_some()
    }

    /// All advertisements, by origin.
    pub fn iter(&self) -> impl Iterator<Item = &Advertisement> {
        self.entries.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, key};

    #[test]
    fn link_state_with_a_wrong_signature_or_cluster_is_rejected() {
        let links = BTreeMap::from([(key(1).node_id().address(), Metric::new(1500, 0))]);
        let advertisement = Advertisement::sign(&key(0), cluster(0), 7, &links);
        let bytes = &advertisement.bytes;
        let origin = key(0).node_id();
        assert_eq!(Advertisement::peek(bytes), Some((origin.address(), 7)));
        assert_eq!(Advertisement::open(bytes, origin, cluster(0)), Some(advertisement.clone()));
        assert_eq!(Advertisement::open(bytes, origin, cluster(1)), None);
        assert_eq!(Advertisement::open(bytes, key(1).node_id(), cluster(0)), None);
        for index in 0..bytes.len() {
            let mut bent = bytes.clone();
            bent[index] ^= 1;
            assert_eq!(Advertisement::open(&bent, origin, cluster(0)), None, "byte {index}");
            assert_eq!(Advertisement::open(&bytes[..index], origin, cluster(0)), None);
        }
    }

    #[test]
    fn link_state_omits_neighbours_beyond_the_maximum() {
        let links = (0..100u128).map(|peer| (Ipv6Addr::from(peer), Metric::new(1, 0))).collect();
        let advertisement = Advertisement::sign(&key(0), cluster(0), 1, &links);
        assert_eq!(advertisement.neighbours.len(), NEIGHBOURS_MAX);
        assert!(advertisement.bytes.len() + 3 <= crate::wire::FRAME_LENGTH_MAX);
        assert!(Advertisement::open(&advertisement.bytes, key(0).node_id(), cluster(0)).is_some());
    }
}
