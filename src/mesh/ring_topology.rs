//! Selects the links of each member without coordination. All members are on k rings, each in a
//! different order, and have a link to both neighbours on every ring.
//!
//! The union of k random Hamiltonian cycles is connected, has degree 2k at most and is an expander
//! with high probability (Law and Siu, "Distributed construction of random expander networks",
//! 2003). One member more or less changes at most k pairs besides its own.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use sha2::{Digest, Sha256};

/// The maximum number of members that are selected in one direction of one ring while skipping
/// unreachable members.
const WALK_MAX: usize = 8;

/// The order of the members on several hash rings, which determines their neighbours.
#[derive(Debug, Clone, Default)]
pub struct RingTopology {
    members: BTreeSet<Ipv6Addr>,
    /// The position and address of every member on each ring, sorted by position.
    rings: Vec<Vec<(u64, Ipv6Addr)>>,
}

impl RingTopology {
    /// Places `members` on `count` rings.
    pub fn new(count: u8, members: impl IntoIterator<Item = Ipv6Addr>) -> Self {
        let rings = (0..count).map(|_| Vec::new()).collect();
        let mut rings = Self { members: BTreeSet::new(), rings };
        rings.set_members(members.into_iter().collect());
        rings
    }

    /// Replaces the members on the rings. Members that remain keep their positions.
    pub fn set_members(&mut self, members: BTreeSet<Ipv6Addr>) {
        if members == self.members {
            return;
        }
        let added: Vec<Ipv6Addr> = members.difference(&self.members).copied().collect();
        for (ring, order) in (0u8..).zip(&mut self.rings) {
            order.retain(|(_, member)| members.contains(member));
            order.extend(added.iter().map(|member| (position(ring, *member), *member)));
            order.sort_unstable();
        }
        self.members = members;
    }

    /// Returns the members that `own` keeps links to: in each direction of each ring, all members
    /// up to and including the first for which `is_reachable` returns `true`.
    pub fn neighbours(
        &self,
        own: Ipv6Addr,
        is_reachable: impl Fn(Ipv6Addr) -> bool,
    ) -> BTreeSet<Ipv6Addr> {
        let mut wanted = BTreeSet::new();
        for walk in self.walks(own) {
            for member in walk.take(WALK_MAX) {
                wanted.insert(member);
                if is_reachable(member) {
                    break;
                }
            }
        }
        wanted
    }

    /// Returns the failed members that `own` keeps dialling: those between `own` and the next
    /// living member, in each direction of each ring.
    pub fn failed_neighbours(
        &self,
        own: Ipv6Addr,
        is_alive: impl Fn(Ipv6Addr) -> bool,
    ) -> BTreeSet<Ipv6Addr> {
        let mut failed_neighbours = BTreeSet::new();
        for walk in self.walks(own) {
            failed_neighbours.extend(walk.take_while(|member| !is_alive(*member)));
        }
        failed_neighbours
    }

    /// Returns an iterator for each direction of each ring, which yields the other members
    /// beginning next to `own`.
    fn walks(
        &self,
        own: Ipv6Addr,
    ) -> impl Iterator<Item = Box<dyn Iterator<Item = Ipv6Addr> + '_>> {
        (0u8..).zip(&self.rings).flat_map(move |(ring, order)| {
            let index = order.partition_point(|entry| *entry < (position(ring, own), own));
            let after = index + usize::from(order.get(index).is_some_and(|entry| entry.1 == own));
            let before = &order[..index];
            let after = &order[after..];
            let forward = after.iter().chain(before);
            let backward = before.iter().rev().chain(after.iter().rev());
            [
                Box::new(forward.map(|entry| entry.1)) as Box<dyn Iterator<Item = Ipv6Addr>>,
                Box::new(backward.map(|entry| entry.1)),
            ]
        })
    }
}

/// Returns a member's position on a ring: the first eight bytes, big-endian, of SHA-256("raptor/1
/// ring" 0 ring address).
pub fn position(ring: u8, member: Ipv6Addr) -> u64 {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 ring\0");
    hash.update([ring]);
    hash.update(member.octets());
    let digest = hash.finalize();
    let mut first = [0u8; 8];
    first.copy_from_slice(&digest[..8]);
    u64::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Pairs = BTreeSet<(Ipv6Addr, Ipv6Addr)>;

    fn pairs(rings: u8, members: &BTreeSet<Ipv6Addr>) -> Pairs {
        let rings = RingTopology::new(rings, members.iter().copied());
        let mut pairs = Pairs::new();
        for own in members {
            for other in rings.neighbours(*own, |_| true) {
                pairs.insert((*own.min(&other), *own.max(&other)));
            }
        }
        pairs
    }

    fn members(count: usize) -> impl Strategy<Value = BTreeSet<Ipv6Addr>> {
        prop::collection::btree_set(any::<u128>().prop_map(Ipv6Addr::from), 2..count)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn rings_connect_all_members_with_few_links_each(members in members(60), count in 1u8..5) {
            let pairs = pairs(count, &members);
            let mut reached: BTreeSet<Ipv6Addr> = members.iter().take(1).copied().collect();
            for _ in 0..members.len() {
                let more: Vec<_> = pairs
                    .iter()
                    .filter(|(a, b)| reached.contains(a) || reached.contains(b))
                    .flat_map(|(a, b)| [*a, *b])
                    .collect();
                reached.extend(more);
            }
            prop_assert_eq!(&reached, &members);
            for member in &members {
                let degree = pairs.iter().filter(|(a, b)| a == member || b == member).count();
                prop_assert!(degree <= 2 * usize::from(count));
            }
        }

        /// With k rings, a member that leaves causes at most k new links, and removes no link
        /// between other members.
        #[test]
        fn joining_or_leaving_member_changes_few_ring_links(
            members in members(60), count in 1u8..5, pick in any::<usize>(),
        ) {
            let gone = *members.iter().nth(pick % members.len()).unwrap();
            let fewer: BTreeSet<_> = members.iter().copied().filter(|member| *member != gone).collect();
            let with = pairs(count, &members);
            let without = pairs(count, &fewer);
            let others = |pair: &&(Ipv6Addr, Ipv6Addr)| pair.0 != gone && pair.1 != gone;
            prop_assert!(without.difference(&with).count() <= usize::from(count));
            prop_assert_eq!(with.difference(&without).filter(others).count(), 0);
            prop_assert!(with.symmetric_difference(&without).count() <= 3 * usize::from(count));
        }

        #[test]
        fn updated_rings_equal_newly_built_ones(before in members(40), after in members(40)) {
            let mut rings = RingTopology::new(3, before.iter().copied());
            let some = before.iter().take(9).chain(&after).copied();
            rings.set_members(some.clone().collect());
            prop_assert_eq!(rings.rings, RingTopology::new(3, some).rings);
        }

        #[test]
        fn ring_neighbours_are_mutual(members in members(40)) {
            let rings = RingTopology::new(3, members.iter().copied());
            for own in &members {
                for other in rings.neighbours(*own, |_| true) {
                    prop_assert!(rings.neighbours(other, |_| true).contains(own));
                }
            }
        }
    }

    #[test]
    fn failed_ring_neighbours_are_skipped_but_still_dialled() {
        let members: Vec<_> = (1..=5u128).map(Ipv6Addr::from).collect();
        let rings = RingTopology::new(1, members.iter().copied());
        let own = members[0];
        let first = rings.neighbours(own, |_| true);
        let further = rings.neighbours(own, |member| !first.contains(&member));
        assert_eq!(further.len(), 4);
        assert_eq!(rings.failed_neighbours(own, |member| !first.contains(&member)), first);
    }
}
