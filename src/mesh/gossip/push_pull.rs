//! The push-pull exchange, in which two members compare their states and each receives what it
//! lacks.
//!
//! A `Compare` request takes about twenty bytes, and nothing follows if both states are equal.
//! Otherwise the response lists all entries, and a second round (`Reconcile`) transfers the
//! differences in both directions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use foca::{Incarnation, Member, State};
use raptor_model::{Moment, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha512};

use crate::gossip::broadcast::{Broadcast, EncodedFacts, FactsTable};
use crate::gossip::core::Gossip;
use crate::gossip::member_list::{MemberList, PrehashedMap};
use crate::gossip::swim::{MemberIdentity, Swim};

/// The maximum number of updates from an exchange that are gossiped onwards. More updates mean that
/// this member was away, and that the others already know them.
const FORWARDED_UPDATES_MAX: usize = 16;

/// Protocol version, the first byte of every message.
const VERSION: u8 = 1;

/// The maximum size of a message in bytes: enough for the entries of 10,000 members and
/// [`FACTS_BUDGET`].
pub(super) const EXCHANGE_SIZE_MAX: usize = 4 * 1024 * 1024;

/// The maximum number of bytes of facts in one message. The rest follows in the next exchange.
pub(super) const FACTS_BUDGET: usize = 2 * 1024 * 1024;

/// A summary of what the sender of an exchange knows about one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberEntry {
    pub(super) address: Ipv6Addr,
    /// The member's SWIM state, or `None` if the member was never seen.
    pub(super) known: Option<SwimState>,
    /// The version of the member's facts, or 0 if there are none.
    pub(super) facts: u64,
}

/// The SWIM state of a member, and whether it left gracefully.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SwimState {
    pub(super) generation: u64,
    pub(super) incarnation: Incarnation,
    pub(super) state: State,
    pub(super) has_left: bool,
}

impl SwimState {
    /// Returns whether this state replaces `other` by the rules of SWIM (section 4.2 of its paper).
    fn outranks(&self, other: &Self) -> bool {
        let rank = |known: &Self| {
            let is_down = known.state == State::Down;
            let order = if is_down { 0 } else { known.incarnation };
            (known.generation, is_down, known.has_left, order, known.state == State::Suspect)
        };
        rank(self) > rank(other)
    }
}

impl MemberEntry {
    pub(super) fn member(&self) -> Option<Member<MemberIdentity>> {
        let known = self.known?;
        let identity = MemberIdentity { address: self.address, generation: known.generation };
        Some(Member::new(identity, known.incarnation, known.state))
    }

    /// Returns whether this entry's SWIM state is newer than that of `other`.
    pub(super) fn is_news_to(&self, other: Option<&Self>) -> bool {
        match (self.known, other.and_then(|other| other.known)) {
            (Some(mine), Some(theirs)) => mine.outranks(&theirs),
            (mine, _) => mine.is_some(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PushPullRequest {
    /// Asks whether both states are equal.
    Compare {
        /// The digest of the sender's state, see [`StateDigest`].
        fingerprint: [u8; 16],
    },
    /// Sends what the receiver lacks, and requests the facts that the sender lacks.
    Reconcile {
        /// The entries that are newer than the receiver's entries.
        entries: Vec<MemberEntry>,
        /// The facts that are newer than the receiver's facts.
        facts: Vec<EncodedFacts>,
        /// The members whose facts the sender requests.
        wanted: Vec<Ipv6Addr>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PushPullResponse {
    /// Both states are equal.
    Same,
    /// The states differ, and these are all entries of the responder.
    Digest(Vec<MemberEntry>),
    /// The facts that the requester asked for.
    Facts(Vec<EncodedFacts>),
}

/// Encodes a message. Postcard cannot fail for these types.
pub(super) fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_extend(message, vec![VERSION]).unwrap_or_default()
}

pub(super) fn decode<T: DeserializeOwned>(node: NodeId, bytes: &[u8]) -> Result<T, GossipError> {
    if bytes.len() > EXCHANGE_SIZE_MAX {
        let limit = EXCHANGE_SIZE_MAX;
        return Err(GossipError::TooLarge { node, size: bytes.len(), limit });
    }
    match bytes.split_first() {
        Some((&VERSION, body)) => {
            postcard::from_bytes(body).map_err(|_| GossipError::Malformed(node))
        }
        Some((&version, _)) => Err(GossipError::Version { node, version }),
        None => Err(GossipError::Malformed(node)),
    }
}

impl Gossip {
    /// Returns the first message of a state exchange, which contains a fingerprint of this member's
    /// state.
    pub fn exchange_request(&mut self) -> Vec<u8> {
        encode(&PushPullRequest::Compare { fingerprint: self.fingerprint() })
    }

    /// Handles a request in an exchange that `source` has started, and returns the response.
    ///
    /// # Errors
    ///
    /// Fails if `source` is not a member, or if the request is too large, malformed or of an
    /// unknown version. Nothing from the request is applied.
    pub fn handle_exchange_request(
        &mut self,
        now: Moment,
        source: NodeId,
        request: &[u8],
    ) -> Result<Vec<u8>, GossipError> {
        self.members.address(source).ok_or(GossipError::NotAMember(source))?;
        self.record_message(now, source);

        let response = match decode(source, request)? {
            PushPullRequest::Compare { fingerprint: theirs } => {
                if theirs == self.fingerprint() {
                    PushPullResponse::Same
                } else {
                    self.exchange_interval = self.settings.exchange_interval;
                    PushPullResponse::Digest(self.digest())
                }
            }
            PushPullRequest::Reconcile { entries, facts, wanted } => {
                self.merge_entries(now, source, &entries);
                self.merge_facts(now, &facts);
                PushPullResponse::Facts(self.encoded_facts(wanted.into_iter()))
            }
        };

        self.process_swim_output(now);
        Ok(encode(&response))
    }

    /// Handles the response from `source` in an exchange that this member has started. Returns the
    /// next request, or `None` if the exchange is complete.
    ///
    /// # Errors
    ///
    /// Fails if `source` is not a member, or if the response is too large, malformed or of an
    /// unknown version. Nothing from the response is applied.
    pub fn handle_exchange_response(
        &mut self,
        now: Moment,
        source: NodeId,
        response: &[u8],
    ) -> Result<Option<Vec<u8>>, GossipError> {
        self.members.address(source).ok_or(GossipError::NotAMember(source))?;
        self.record_message(now, source);

        let next = match decode(source, response)? {
            PushPullResponse::Same => {
                let longest = self.settings.exchange_interval_max;
                self.exchange_interval = (self.exchange_interval * 2).min(longest);
                None
            }
            PushPullResponse::Digest(theirs) => {
                self.exchange_interval = self.settings.exchange_interval;
                let request = self.reconcile(&theirs);
                self.merge_entries(now, source, &theirs);
                Some(encode(&request))
            }
            PushPullResponse::Facts(facts) => {
                self.merge_facts(now, &facts);
                None
            }
        };

        self.process_swim_output(now);
        Ok(next)
    }

    fn fingerprint(&mut self) -> [u8; 16] {
        let others = self
            .state_digest
            .recompute(|address| known(&self.members, &self.swim, &self.facts, address));
        let all = others.wrapping_add(entry_hash(&self.own_entry())).to_le_bytes();
        debug_assert_eq!(all, fingerprint(&self.digest()), "a change was not followed");
        all
    }

    fn own_entry(&self) -> MemberEntry {
        let me = self.swim.me();
        let own = SwimState {
            generation: me.generation,
            incarnation: 0,
            state: State::Alive,
            has_left: self.has_left,
        };
        MemberEntry {
            address: self.address,
            known: Some(own),
            facts: self.facts.version(self.address),
        }
    }

    /// Returns an entry for every member, sorted by address.
    fn digest(&self) -> Vec<MemberEntry> {
        let others = self
            .members
            .iter()
            .filter_map(|(address, _)| known(&self.members, &self.swim, &self.facts, address));
        let mut digest: Vec<MemberEntry> = others.chain([self.own_entry()]).collect();
        digest.sort_by_key(|entry| entry.address);
        digest
    }

    /// Compares another member's entries with this member's, and returns the request that transfers
    /// the differences.
    fn reconcile(&self, theirs: &[MemberEntry]) -> PushPullRequest {
        let by_address: BTreeMap<Ipv6Addr, &MemberEntry> =
            theirs.iter().map(|entry| (entry.address, entry)).collect();
        let mut entries = Vec::new();
        let mut pushed = Vec::new();
        for mine in self.digest() {
            let their = by_address.get(&mine.address).copied();
            if mine.is_news_to(their) {
                entries.push(mine);
            }
            if mine.facts > their.map_or(0, |their| their.facts) {
                pushed.push(mine.address);
            }
        }

        let wanted = theirs
            .iter()
            .filter(|their| their.facts > self.facts.version(their.address))
            .filter(|their| self.members.contains(their.address) || their.address == self.address)
            .map(|their| their.address)
            .collect();
        PushPullRequest::Reconcile {
            entries,
            facts: self.encoded_facts(pushed.into_iter()),
            wanted,
        }
    }

    /// Merges the entries of another member.
    fn merge_entries(&mut self, now: Moment, source: NodeId, entries: &[MemberEntry]) {
        let mut updates = Vec::new();
        let source = source.address();
        for entry in entries {
            if entry.member().is_some_and(|member| !self.accepts_update(now, source, &member)) {
                continue;
            }
            if entry.address == self.address {
                self.merge_own_entry(entry);
                continue;
            }

            let Some(member) = entry.member().filter(|member| member.id().has_valid_generation())
            else {
                continue;
            };
            if entry.known.is_some_and(|known| known.has_left) {
                self.handle_leave(now, *member.id());
            }
            if self.swim.get(entry.address) != Some(&member) {
                updates.push(member);
            }
        }

        let updates = self.filter_updates(updates);
        let should_gossip = updates.len() <= FORWARDED_UPDATES_MAX;
        self.swim.apply(updates, should_gossip);
    }

    /// Handles another member's entry about this member, and refutes it if it is wrong.
    fn merge_own_entry(&mut self, entry: &MemberEntry) {
        let Some(known) = entry.known else { return };
        let me = self.swim.me();
        match known.state {
            State::Down => self.supersede_generation(known.generation),
            State::Suspect if known.generation == me.generation => {
                self.swim.apply(entry.member().into_iter().collect(), true);
            }
            _ if known.generation > me.generation => self.supersede_generation(known.generation),
            State::Suspect | State::Alive => {}
        }
    }

    /// Stores new facts, and forwards them if they are few.
    fn merge_facts(&mut self, now: Moment, facts: &[EncodedFacts]) {
        let should_gossip = facts.len() <= FORWARDED_UPDATES_MAX;
        for encoded in facts {
            if self.accept_facts(encoded) && should_gossip {
                self.queue_broadcast(now, &Broadcast::Facts(encoded.clone()));
            }
        }
    }

    /// Returns the facts of the members at `addresses`, as many as fit into one message.
    fn encoded_facts(&self, addresses: impl Iterator<Item = Ipv6Addr>) -> Vec<EncodedFacts> {
        let mut free_bytes = FACTS_BUDGET;
        let mut facts = Vec::new();
        for encoded in addresses.filter_map(|address| self.facts.encoded(address)) {
            if encoded.blob.len() > free_bytes {
                break;
            }
            free_bytes -= encoded.blob.len();
            facts.push(encoded);
        }
        facts
    }
}

/// Returns the entry of another member, or `None` if it is not in the member list.
fn known(
    members: &MemberList,
    swim: &Swim,
    facts: &FactsTable,
    address: Ipv6Addr,
) -> Option<MemberEntry> {
    let known = swim.get(address).map(|member| SwimState {
        generation: member.id().generation,
        incarnation: member.incarnation(),
        state: member.state(),
        has_left: member.state() == State::Down && members.has_left(*member.id()),
    });
    if !members.contains(address) {
        return None;
    }
    Some(MemberEntry { address, known, facts: facts.version(address) })
}

/// A digest of the state that all members should agree on. Suspicions are left out because they
/// change faster than exchanges happen.
///
/// It is the sum of one hash for each member, so a change costs only one hash. It detects
/// differences but is no protection: a member that wants to hide one can simply claim that there is
/// none.
#[derive(Debug, Default)]
pub(super) struct StateDigest {
    hashes: PrehashedMap<Ipv6Addr, u128>,
    sum: u128,
    touched: BTreeSet<Ipv6Addr>,
}

impl StateDigest {
    /// Marks a member whose state may have changed.
    pub(super) fn touch(&mut self, address: Ipv6Addr) {
        self.touched.insert(address);
    }

    /// Returns the digest, after rehashing the members that were marked as changed. `known` returns
    /// a member's entry, or `None` if the member was removed.
    pub(super) fn recompute(&mut self, known: impl Fn(Ipv6Addr) -> Option<MemberEntry>) -> u128 {
        for address in std::mem::take(&mut self.touched) {
            let later = known(address).map(|entry| entry_hash(&entry));
            let earlier = match later {
                Some(later) => self.hashes.insert(address, later),
                None => self.hashes.swap_remove(&address),
            };
            self.sum = self.sum.wrapping_sub(earlier.unwrap_or_default());
            self.sum = self.sum.wrapping_add(later.unwrap_or_default());
        }
        self.sum
    }
}

pub(super) fn entry_hash(entry: &MemberEntry) -> u128 {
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

pub(super) fn fingerprint(digest: &[MemberEntry]) -> [u8; 16] {
    digest.iter().map(entry_hash).fold(0, u128::wrapping_add).to_le_bytes()
}

/// An error in the other member's message. `None` of its content was used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GossipError {
    #[error("{0:?} is not a member")]
    NotAMember(NodeId),
    #[error("a state exchange of {size} bytes from {node:?} exceeds the limit of {limit}")]
    TooLarge { node: NodeId, size: usize, limit: usize },
    /// The message has the format of a later version.
    #[error(
        "{node:?} uses version {version} of the state exchange, which this build does not support"
    )]
    Version { node: NodeId, version: u8 },
    #[error("cannot read the state exchange from {0:?}")]
    Malformed(NodeId),
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn entry(generation: u64, state: State) -> MemberEntry {
        let known = SwimState { generation, incarnation: 0, state, has_left: false };
        MemberEntry { address: Ipv6Addr::LOCALHOST, known: Some(known), facts: 3 }
    }

    #[test]
    fn failure_replaces_the_alive_state_and_a_restart_replaces_the_failure() {
        let alive = entry(1, State::Alive);
        let down = entry(1, State::Down);
        let reborn = entry(2, State::Alive);
        assert!(down.is_news_to(Some(&alive)) && !alive.is_news_to(Some(&down)));
        assert!(reborn.is_news_to(Some(&down)) && !down.is_news_to(Some(&reborn)));
        assert!(alive.is_news_to(None) && !alive.is_news_to(Some(&alive)));
    }

    fn digest_entry(last: u16, generation: u64, state: State) -> MemberEntry {
        let known = SwimState { generation, incarnation: 0, state, has_left: false };
        let address = Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, last);
        MemberEntry { address, known: Some(known), facts: 3 }
    }

    #[test]
    fn state_digest_covers_members_and_facts_but_not_suspicion() {
        let entry_hash = |entry: MemberEntry| fingerprint(&[entry]);
        let alive = digest_entry(1, 1, State::Alive);
        assert_eq!(entry_hash(alive), entry_hash(digest_entry(1, 1, State::Suspect)));
        assert_ne!(entry_hash(alive), entry_hash(digest_entry(1, 1, State::Down)));
        assert_ne!(entry_hash(alive), entry_hash(digest_entry(1, 2, State::Alive)));
        assert_ne!(entry_hash(alive), entry_hash(digest_entry(2, 1, State::Alive)));
        assert_ne!(entry_hash(alive), entry_hash(MemberEntry { facts: 4, ..alive }));
        assert_ne!(entry_hash(alive), entry_hash(MemberEntry { known: None, ..alive }));
        // Two members that have swapped states result in another sum.
        let swapped = [digest_entry(1, 2, State::Alive), digest_entry(2, 1, State::Alive)];
        assert_ne!(fingerprint(&[alive, digest_entry(2, 2, State::Alive)]), fingerprint(&swapped));
    }

    #[test]
    fn incrementally_updated_digest_equals_the_full_digest() {
        let mut state_digest = StateDigest::default();
        let mut known = BTreeMap::new();
        for step in 0..200u16 {
            let member = step * 7 % 10;
            let address = digest_entry(member, 0, State::Alive).address;
            if step % 5 == 4 {
                known.remove(&address);
            } else {
                known.insert(address, digest_entry(member, u64::from(step), State::Alive));
            }
            state_digest.touch(address);
            if step % 3 == 0 {
                let all: Vec<MemberEntry> = known.values().copied().collect();
                let sum = state_digest.recompute(|address| known.get(&address).copied());
                assert_eq!(sum.to_le_bytes(), fingerprint(&all));
            }
        }
    }
}
