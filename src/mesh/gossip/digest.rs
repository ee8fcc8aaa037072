//! A digest of the state that all members should agree on. Suspicions are left out because they change faster
//! than exchanges happen.
//!
//! It is the sum of one hash for each member, so a change costs only one hash. It detects differences but is
//! no protection: a member that wants to hide one can simply claim that there is none.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use foca::State;
use sha2::{Digest, Sha512};

use crate::gossip::member_table::MemberTable;
use crate::gossip::push_pull_message::MemberEntry;

/// The sum over the other members, updated when it is needed.
#[derive(Debug, Default)]
pub(super) struct StateDigest {
    of: MemberTable<Ipv6Addr, u128>,
    sum: u128,
    touched: BTreeSet<Ipv6Addr>,
}

impl StateDigest {
    /// Marks a member whose state may have changed.
    pub(super) fn touch(&mut self, address: Ipv6Addr) {
        self.touched.insert(address);
    }

    /// The sum. `known` returns the state of a member, or None if it is gone.
    pub(super) fn sum(&mut self, known: impl Fn(Ipv6Addr) -> Option<MemberEntry>) -> u128 {
        for address in std::mem::take(&mut self.touched) {
            let later = known(address).map(|entry| print(&entry));
            let earlier = match later {
                Some(later) => self.of.insert(address, later),
                None => self.of.swap_remove(&address),
            };
            self.sum = self.sum.wrapping_sub(earlier.unwrap_or_default());
            self.sum = self.sum.wrapping_add(later.unwrap_or_default());
        }
        self.sum
    }
}

/// The hash of one member's state.
pub(super) fn print(entry: &MemberEntry) -> u128 {
    let mut hash = Sha512::new();
    hash.update(entry.address.octets());
    if let Some(known) = &entry.known {
        hash.update([1, u8::from(known.state == State::Down), u8::from(known.has_left)]);
        hash.update(known.generation.to_le_bytes());
    } else {
        hash.update([0]);
    }
    hash.update(entry.facts.to_le_bytes());
    let digest = hash.finalize();
    let mut short = [0u8; 16];
    short.copy_from_slice(&digest[..16]);
    u128::from_le_bytes(short)
}

/// The digest of all entries.
pub(super) fn fingerprint(digest: &[MemberEntry]) -> [u8; 16] {
    digest.iter().map(print).fold(0, u128::wrapping_add).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::gossip::push_pull_message::SwimState;

    fn entry(last: u16, generation: u64, state: State) -> MemberEntry {
        let known = SwimState { generation, incarnation: 0, state, has_left: false };
        let address = Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, last);
        MemberEntry { address, known: Some(known), facts: 3 }
    }

    #[test]
    fn state_digest_covers_members_and_facts_but_not_suspicion() {
        let print = |entry: MemberEntry| fingerprint(&[entry]);
        let alive = entry(1, 1, State::Alive);
        assert_eq!(print(alive), print(entry(1, 1, State::Suspect)));
        assert_ne!(print(alive), print(entry(1, 1, State::Down)));
        assert_ne!(print(alive), print(entry(1, 2, State::Alive)));
        assert_ne!(print(alive), print(entry(2, 1, State::Alive)));
        assert_ne!(print(alive), print(MemberEntry { facts: 4, ..alive }));
        assert_ne!(print(alive), print(MemberEntry { known: None, ..alive }));
        // Two members that have swapped states result in another sum.
        let swapped = [entry(1, 2, State::Alive), entry(2, 1, State::Alive)];
        assert_ne!(fingerprint(&[alive, entry(2, 2, State::Alive)]), fingerprint(&swapped));
    }

    #[test]
    fn incrementally_updated_digest_equals_the_full_digest() {
        let mut state_digest = StateDigest::default();
        let mut known = BTreeMap::new();
        for step in 0..200u16 {
            let member = step * 7 % 10;
            let address = entry(member, 0, State::Alive).address;
            if step % 5 == 4 {
                known.remove(&address);
            } else {
                known.insert(address, entry(member, u64::from(step), State::Alive));
            }
            state_digest.touch(address);
            if step % 3 == 0 {
                let all: Vec<MemberEntry> = known.values().copied().collect();
                let sum = state_digest.sum(|address| known.get(&address).copied());
                assert_eq!(sum.to_le_bytes(), fingerprint(&all));
            }
        }
    }
}
