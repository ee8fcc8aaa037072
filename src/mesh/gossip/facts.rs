//! The latest facts of all members, verified before they are stored.

use std::net::Ipv6Addr;

use raptor_model::{FACTS_SIZE_MAX, Facts, SignedFacts};
use serde::{Deserialize, Serialize};

use crate::gossip::member_table::MemberTable;

/// Largest encoded [`SignedFacts`] in bytes: the facts, the key, the signature and the lengths.
const BLOB_SIZE_MAX: usize = FACTS_SIZE_MAX + 256;

/// Encoded signed facts. The address and version outside the signature allow skipping known facts without
/// decoding them. They are checked against the signed content.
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

/// The latest facts by their owner's address.
#[derive(Debug, Default)]
pub(super) struct FactsStore {
    held: MemberTable<Ipv6Addr, StoredFacts>,
}

impl FactsStore {
    pub(super) fn get(&self, address: Ipv6Addr) -> Option<&Facts> {
        self.held.get(&address).map(|held| &held.facts)
    }

    /// The stored version; 0 if there is none.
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

    /// Stores the facts in `encoded` if they are newer than the stored ones and signed by their owner.
    /// Returns whether they were stored.
    pub(super) fn accept(&mut self, encoded: &EncodedFacts) -> bool {
        if encoded.version <= self.version(encoded.address) {
            return false;
        }
        let Some(facts) = Self::open(encoded) else { return false };
        self.held.insert(encoded.address, StoredFacts { facts, blob: encoded.blob.clone() });
        true
    }

    /// The facts in `encoded`, if they differ from the stored ones, newer or not, and are signed by their
    /// owner.
    pub(super) fn differing(&self, encoded: &EncodedFacts) -> Option<Facts> {
        let is_held = self.held.get(&encoded.address).is_some_and(|held| held.blob == encoded.blob);
        if is_held { None } else { Self::open(encoded) }
    }

    fn open(encoded: &EncodedFacts) -> Option<Facts> {
        if encoded.blob.len() > BLOB_SIZE_MAX {
            return None;
        }
        let signed = postcard::from_bytes::<SignedFacts>(&encoded.blob).ok()?;
        if signed.version() != encoded.version || signed.node().address() != encoded.address {
            return None;
        }
        signed.open().ok()
    }
}

impl EncodedFacts {
    /// Encodes facts. Returns None if that fails.
    pub(super) fn pack(signed: &SignedFacts) -> Option<Self> {
        let blob = postcard::to_allocvec(signed).ok()?;
        Some(Self { address: signed.node().address(), version: signed.version(), blob })
    }
}
