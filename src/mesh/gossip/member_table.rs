//! A hash map for keys that are already hashes: the addresses and keys of members. Every packet needs several
//! lookups. The order of iteration depends only on insertions and removals, so simulations are reproducible.

use std::hash::{BuildHasherDefault, Hasher};

use indexmap::IndexMap;

pub(super) type MemberTable<K, V> = IndexMap<K, V, BuildHasherDefault<KeyBits>>;

/// Takes the last bytes of a key as its hash. An attacker with many keys that share these could make lookups
/// linear, but would have to get all of them admitted first.
#[derive(Default)]
pub(super) struct KeyBits(u64);

impl Hasher for KeyBits {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.last_chunk().map_or(0, |last| u64::from_le_bytes(*last));
    }

    /// The length of the key, which is always the same.
    fn write_usize(&mut self, _length: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher;
    use std::net::Ipv6Addr;

    use super::*;
    use crate::gossip::sim::key;

    #[test]
    fn hash_of_a_key_is_its_last_eight_bytes() {
        let hasher = BuildHasherDefault::<KeyBits>::default();
        let address = Ipv6Addr::new(0xfc00, 1, 2, 3, 0x0100, 0, 0, 0x0002);
        assert_eq!(hasher.hash_one(address), 0x0200_0000_0000_0001);
        let node = key(0).node_id();
        let last = node.as_bytes().last_chunk().unwrap();
        assert_eq!(hasher.hash_one(node), u64::from_le_bytes(*last));
    }
}
