//! The push-pull exchange: two members compare their states, and each gets what it lacks.
//!
//! `Compare` takes about twenty bytes, and nothing follows if both states are equal. Otherwise the answer
//! lists all entries, and a second round (`Reconcile`) transfers the differences in both directions.

use std::net::Ipv6Addr;

use foca::{Incarnation, Member, State};
use raptor_model::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::gossip::error::GossipError;
use crate::gossip::facts::EncodedFacts;
use crate::gossip::identity::MemberIdentity;

/// Protocol version, the first byte of every message.
const VERSION: u8 = 1;

/// Largest message in bytes: the entries of 10,000 members and the facts that fit beside them.
pub(super) const EXCHANGE_SIZE_MAX: usize = 4 * 1024 * 1024;

/// Most bytes of facts in one message. The rest follows in the next exchange.
pub(super) const FACTS_BUDGET: usize = 2 * 1024 * 1024;

/// One side's knowledge about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberEntry {
    pub(super) address: Ipv6Addr,
    /// None if the member was never seen.
    pub(super) known: Option<SwimState>,
    /// Version of its facts; 0 if there are none.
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
    /// Whether this state replaces `other` by the rules of SWIM (section 4.2 of its paper).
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
    /// Converts this state to foca's type.
    pub(super) fn member(&self) -> Option<Member<MemberIdentity>> {
        let known = self.known?;
        let identity = MemberIdentity { address: self.address, generation: known.generation };
        Some(Member::new(identity, known.incarnation, known.state))
    }

    /// Whether this contains anything that `other` lacks.
    pub(super) fn is_news_to(&self, other: Option<&Self>) -> bool {
        match (self.known, other.and_then(|other| other.known)) {
            (Some(mine), Some(theirs)) => mine.outranks(&theirs),
            (mine, _) => mine.is_some(),
        }
    }
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PushPullRequest {
    /// Asks whether both states are equal.
    Compare {
        /// The digest of the sender's state, see [`crate::gossip::digest`].
        fingerprint: [u8; 16],
    },
    /// Sends what the other member lacks, and asks for what is missing here.
    Reconcile {
        /// Entries that the other member lacks.
        entries: Vec<MemberEntry>,
        /// Facts that it lacks.
        facts: Vec<EncodedFacts>,
        /// Members whose facts are missing here.
        wanted: Vec<Ipv6Addr>,
    },
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PushPullResponse {
    /// Both states are equal.
    Same,
    /// They differ. These are the sender's entries.
    Digest(Vec<MemberEntry>),
    /// The requested facts.
    Facts(Vec<EncodedFacts>),
}

/// Encodes a message. Postcard cannot fail for these types.
pub(super) fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_extend(message, vec![VERSION]).unwrap_or_default()
}

/// Decodes a message from `node`.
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

#[cfg(test)]
mod tests {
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
}
