//! Both sides of a state exchange.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use foca::State;
use raptor_model::{Moment, NodeId};

use crate::gossip::broadcast::Broadcast;
use crate::gossip::core::Gossip;
use crate::gossip::digest::{fingerprint, print};
use crate::gossip::error::GossipError;
use crate::gossip::facts::{EncodedFacts, FactsStore};
use crate::gossip::member_list::MemberList;
use crate::gossip::push_pull_message::{
    FACTS_BUDGET, MemberEntry, PushPullRequest, PushPullResponse, SwimState, decode, encode,
};
use crate::gossip::swim::Swim;

/// Most updates from an exchange that are forwarded. A larger number means that this member was away, and the
/// others already know them.
const PASSED_ON_MAX: usize = 16;

impl Gossip {
    /// The first message of an exchange.
    pub fn exchange_request(&mut self) -> Vec<u8> {
        encode(&PushPullRequest::Compare { fingerprint: self.fingerprint() })
    }

    /// Answers a message of an exchange that `source` has started.
    ///
    /// # Errors
    /// [`GossipError`] if the sender is not a member or the message cannot be read. The state does not change
    /// then.
    pub fn handle_exchange_request(
        &mut self,
        now: Moment,
        source: NodeId,
        request: &[u8],
    ) -> Result<Vec<u8>, GossipError> {
        self.members.address(source).ok_or(GossipError::NotAMember(source))?;
        self.timers.notice_pause(now);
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
                self.absorb(now, &entries);
                self.absorb_facts(now, &facts);
                PushPullResponse::Facts(self.encoded_facts(wanted.into_iter()))
            }
        };
        self.settle(now);
        Ok(encode(&response))
    }

    /// Handles the answer to a message of an exchange with `source`. Returns the next message, if one is
    /// needed.
    ///
    /// # Errors
    /// [`GossipError`] if the sender is not a member or the message cannot be read. The state does not change
    /// then.
    pub fn handle_exchange_response(
        &mut self,
        now: Moment,
        source: NodeId,
        response: &[u8],
    ) -> Result<Option<Vec<u8>>, GossipError> {
        self.members.address(source).ok_or(GossipError::NotAMember(source))?;
        self.timers.notice_pause(now);
        let next = match decode(source, response)? {
            PushPullResponse::Same => {
                let longest = self.settings.exchange_interval_max;
                self.exchange_interval = (self.exchange_interval * 2).min(longest);
                None
            }
            PushPullResponse::Digest(theirs) => {
                self.exchange_interval = self.settings.exchange_interval;
                let request = self.reconcile(&theirs);
                self.absorb(now, &theirs);
                Some(encode(&request))
            }
            PushPullResponse::Facts(facts) => {
                self.absorb_facts(now, &facts);
                None
            }
        };
        self.settle(now);
        Ok(next)
    }

    /// The digest of everything that this member knows.
    fn fingerprint(&mut self) -> [u8; 16] {
        let others =
            self.state_digest.sum(|address| known(&self.members, &self.swim, &self.facts, address));
        let all = others.wrapping_add(print(&self.own_entry())).to_le_bytes();
        debug_assert_eq!(all, fingerprint(&self.digest()), "a change was not followed");
        all
    }

    /// This member's own entry.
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

    /// An entry for every member, by address.
    fn digest(&self) -> Vec<MemberEntry> {
        let others = self
            .members
            .iter()
            .filter_map(|(address, _)| known(&self.members, &self.swim, &self.facts, address));
        let mut digest: Vec<MemberEntry> = others.chain([self.own_entry()]).collect();
        digest.sort_by_key(|entry| entry.address);
        digest
    }

    /// Compares the entries `theirs` with those here: what the other member lacks, and what this one lacks.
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
    fn absorb(&mut self, now: Moment, entries: &[MemberEntry]) {
        let mut updates = Vec::new();
        for entry in entries {
            if entry.address == self.address {
                self.absorb_own(entry);
                continue;
            }
            let Some(member) = entry.member().filter(|member| member.id().is_sound()) else {
                continue;
            };
            if entry.known.is_some_and(|known| known.has_left) {
                self.handle_goodbye(now, *member.id());
            }
            if self.swim.get(entry.address) != Some(&member) {
                updates.push(member);
            }
        }
        let updates = self.filter_updates(updates);
        let pass_on = updates.len() <= PASSED_ON_MAX;
        self.swim.apply(updates, pass_on);
    }

    /// Handles another member's view of this one, and refutes it if it is wrong.
    fn absorb_own(&mut self, entry: &MemberEntry) {
        let Some(known) = entry.known else { return };
        let me = self.swim.me();
        match known.state {
            State::Down => self.live_past(known.generation),
            State::Suspect if known.generation == me.generation => {
                self.swim.apply(entry.member().into_iter().collect(), true);
            }
            _ if known.generation > me.generation => self.live_past(known.generation),
            State::Suspect | State::Alive => {}
        }
    }

    /// Stores new facts, and forwards them if they are few.
    fn absorb_facts(&mut self, now: Moment, facts: &[EncodedFacts]) {
        let pass_on = facts.len() <= PASSED_ON_MAX;
        for encoded in facts {
            if self.keep_facts(encoded) && pass_on {
                self.spread(now, &Broadcast::Facts(encoded.clone()));
            }
        }
    }

    /// The facts of these members, as many as fit into one message.
    fn encoded_facts(&self, addresses: impl Iterator<Item = Ipv6Addr>) -> Vec<EncodedFacts> {
        let mut room = FACTS_BUDGET;
        addresses
            .filter_map(|address| self.facts.encoded(address))
            .take_while(|encoded| {
                let fits = encoded.blob.len() <= room;
                room = room.saturating_sub(encoded.blob.len());
                fits
            })
            .collect()
    }
}

/// The entry of another member; None if the document does not name it.
fn known(
    members: &MemberList,
    swim: &Swim,
    facts: &FactsStore,
    address: Ipv6Addr,
) -> Option<MemberEntry> {
    let known = swim.get(address).map(|member| SwimState {
        generation: member.id().generation,
        incarnation: member.incarnation(),
        state: member.state(),
        has_left: member.state() == State::Down && members.has_left(*member.id()),
    });
    let is_named = members.contains(address);
    is_named.then(|| MemberEntry { address, known, facts: facts.version(address) })
}
