//! The members that the document names, with the status of each.

use std::collections::BTreeSet;
use std::hash::{BuildHasherDefault, Hasher};
use std::net::Ipv6Addr;

use foca::{Member, State};
use indexmap::IndexMap;
use raptor_model::{Moment, NodeId, Status};

use crate::gossip::swim::MemberIdentity;

#[derive(Debug, Clone)]
pub(super) struct ListedMember {
    pub(super) node: NodeId,
    pub(super) status: Status,
    pub(super) since: Moment,
    /// The last generation that left gracefully. SWIM does not distinguish that from a failure.
    left_generation: Option<u64>,
    /// The member's index in the list of members with the same status.
    index: usize,
}

#[derive(Debug, Default)]
pub(super) struct MemberListChange {
    pub(super) added: Vec<Ipv6Addr>,
    pub(super) removed: Vec<Ipv6Addr>,
}

/// All members except this member, keyed by mesh address.
#[derive(Debug, Default)]
pub(super) struct MemberList {
    entries: PrehashedMap<Ipv6Addr, ListedMember>,
    addresses: PrehashedMap<NodeId, Ipv6Addr>,
    /// The addresses of the members with each status, unordered, so that random members can be
    /// picked quickly.
    by_status: [Vec<Ipv6Addr>; Status::ALL.len()],
}

impl MemberList {
    /// Replaces the members with `nodes`, and returns which were added and removed. New members
    /// start as booting.
    pub(super) fn set(&mut self, now: Moment, nodes: &BTreeSet<NodeId>) -> MemberListChange {
        let mut change = MemberListChange::default();
        for node in nodes {
            if !self.addresses.contains_key(node) {
                let address = node.address();
                let status = Status::Booting;
                let left_generation = None;
                let index = self.add_to_status(address, status);
                let entry =
                    ListedMember { node: *node, status, since: now, left_generation, index };
                self.addresses.insert(*node, address);
                self.entries.insert(address, entry);
                change.added.push(address);
            }
        }

        let known = self.addresses.keys().copied();
        let removed: Vec<NodeId> = known.filter(|node| !nodes.contains(node)).collect();
        for node in removed {
            let Some(address) = self.addresses.swap_remove(&node) else { continue };
            if let Some(entry) = self.entries.swap_remove(&address) {
                self.remove_from_status(entry.status, entry.index);
            }
            change.removed.push(address);
        }
        change
    }

    /// Adds a member to the list for `status`, and returns its index there.
    fn add_to_status(&mut self, address: Ipv6Addr, status: Status) -> usize {
        let addresses = &mut self.by_status[status as usize];
        addresses.push(address);
        addresses.len() - 1
    }

    /// Removes the member at `index` from the list for `status`, and moves the list's last member
    /// to that index.
    fn remove_from_status(&mut self, status: Status, index: usize) {
        let addresses = &mut self.by_status[status as usize];
        if index < addresses.len() {
            addresses.swap_remove(index);
        }
        if let Some(moved) = addresses.get(index).and_then(|moved| self.entries.get_mut(moved)) {
            moved.index = index;
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn address(&self, node: NodeId) -> Option<Ipv6Addr> {
        self.addresses.get(&node).copied()
    }

    pub(super) fn get(&self, address: Ipv6Addr) -> Option<&ListedMember> {
        self.entries.get(&address)
    }

    pub(super) fn contains(&self, address: Ipv6Addr) -> bool {
        self.entries.contains_key(&address)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Ipv6Addr, &ListedMember)> {
        self.entries.iter().map(|(address, entry)| (*address, entry))
    }

    pub(super) fn with_status(&self, status: Status) -> &[Ipv6Addr] {
        &self.by_status[status as usize]
    }

    /// Records that a generation has left gracefully. Returns whether that is new.
    pub(super) fn record_leave(&mut self, identity: MemberIdentity) -> bool {
        let Some(entry) = self.entries.get_mut(&identity.address) else { return false };
        let is_news = entry.left_generation.is_none_or(|known| known < identity.generation);
        if is_news {
            entry.left_generation = Some(identity.generation);
        }
        is_news
    }

    pub(super) fn has_left(&self, identity: MemberIdentity) -> bool {
        self.get(identity.address)
            .and_then(|entry| entry.left_generation)
            .is_some_and(|generation| generation >= identity.generation)
    }

    /// Updates a member's status from its SWIM state. Returns the new status if it has changed.
    pub(super) fn apply_swim_state(
        &mut self,
        now: Moment,
        member: &Member<MemberIdentity>,
    ) -> Option<(NodeId, Status)> {
        let status = match member.state() {
            State::Alive => Status::Alive,
            State::Suspect => Status::Suspect,
            State::Down if self.has_left(*member.id()) => Status::Left,
            State::Down => Status::Failed,
        };

        let address = member.id().address;
        let before = self.get(address).filter(|entry| entry.status != status)?;
        let earlier = before.status;
        let index = before.index;

        self.remove_from_status(earlier, index);
        let index = self.add_to_status(address, status);
        let entry = self.entries.get_mut(&address)?;
        entry.status = status;
        entry.since = now;
        entry.index = index;
        Some((entry.node, status))
    }
}

/// A hash map for keys that are already hashes: the addresses and keys of members. Every packet
/// needs several lookups. The order of iteration depends only on insertions and removals, so
/// simulations are reproducible.
pub(super) type PrehashedMap<K, V> = IndexMap<K, V, BuildHasherDefault<LastBytesHasher>>;

/// A hasher that uses the last eight bytes of a key as its hash. An attacker with many keys that
/// share these bytes could make lookups linear, but would have to get all of the keys admitted
/// first.
#[derive(Default)]
pub(super) struct LastBytesHasher(u64);

impl Hasher for LastBytesHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.last_chunk().map_or(0, |last| u64::from_le_bytes(*last));
    }

    /// Ignores the length prefix, because all keys have the same length.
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
        let hasher = BuildHasherDefault::<LastBytesHasher>::default();
        let address = Ipv6Addr::new(0xfc00, 1, 2, 3, 0x0100, 0, 0, 0x0002);
        assert_eq!(hasher.hash_one(address), 0x0200_0000_0000_0001);
        let node = key(0).node_id();
        let last = node.as_bytes().last_chunk().unwrap();
        assert_eq!(hasher.hash_one(node), u64::from_le_bytes(*last));
    }
}
