//! Handles packets from other members.

use std::net::Ipv6Addr;

use foca::{Incarnation, Member, State};
use raptor_model::{Moment, NodeId};

use crate::gossip::broadcast::Broadcast;
use crate::gossip::core::{Gossip, GossipOutput};
use crate::gossip::facts::EncodedFacts;
use crate::gossip::identity::{GENERATION_MAX, MemberIdentity};
use crate::gossip::packet::{GossipPacket, SwimPacket};
use crate::gossip::timers::GossipTimer;

impl Gossip {
    /// Handles a packet from the mesh, which has authenticated `source`. Invalid packets and those from
    /// unknown machines are dropped.
    pub fn handle_packet(&mut self, now: Moment, source: NodeId, packet: &[u8]) {
        let Some(address) = self.members.address(source) else { return };
        if self.has_left {
            return;
        }
        self.timers.notice_pause(now);
        match GossipPacket::decode(packet) {
            Some(GossipPacket::Swim(packet)) => self.handle_swim(address, packet),
            Some(GossipPacket::Broadcasts(broadcasts)) => {
                for broadcast in broadcasts {
                    self.handle_broadcast(now, source, broadcast);
                }
            }
            Some(GossipPacket::Suspected { generation, incarnation }) => {
                self.handle_suspicion(address, generation, incarnation);
            }
            Some(GossipPacket::Superseded { generation })
                if generation > self.swim.me().generation =>
            {
                self.live_past(generation);
            }
            Some(GossipPacket::Superseded { .. }) | None => {}
        }
        self.settle(now);
    }

    fn handle_swim(&mut self, source: Ipv6Addr, mut packet: SwimPacket) {
        let sender = packet.header.src;
        let known_third = packet
            .third_party()
            .is_none_or(|third| third == self.address || self.members.contains(third));
        if sender.address != source || !known_third {
            return;
        }
        let latest = self.swim.get(source).map(|member| member.id().generation);
        if let Some(generation) = latest.filter(|latest| *latest > sender.generation) {
            self.send(source, GossipPacket::frame_superseded(generation));
            return;
        }
        if let Some(updates) = packet.updates.take() {
            packet.updates = Some(self.filter_updates(updates));
        }
        self.swim.receive(&packet);
    }

    /// Removes updates that contain nothing new, updates about unknown members, and those about earlier runs
    /// of this member. If there is one about a later run, this member takes an even later generation.
    pub(super) fn filter_updates(
        &mut self,
        mut updates: Vec<Member<MemberIdentity>>,
    ) -> Vec<Member<MemberIdentity>> {
        let mine = self.swim.me().generation;
        let own = updates.iter().filter(|update| update.id().address == self.address);
        let latest = own.map(|update| update.id().generation).max();
        if let Some(generation) = latest.filter(|generation| *generation > mine) {
            self.live_past(generation);
        }
        let me = self.swim.me();
        updates.retain(|update| {
            let is_own = *update.id() == me;
            is_own || self.swim.is_news(update) && self.members.contains(update.id().address)
        });
        updates
    }

    /// Changes this member's generation to one above `generation`, unless it already is higher.
    pub(super) fn live_past(&mut self, generation: u64) {
        let is_past = generation < self.swim.me().generation;
        if !is_past && generation < GENERATION_MAX && !self.has_left {
            self.swim.renew_past(generation);
        }
    }

    /// Handles a failed probe by the sender: refutes the suspicion to all members, and answers the sender
    /// directly.
    fn handle_suspicion(&mut self, source: Ipv6Addr, generation: u64, incarnation: Incarnation) {
        let me = self.swim.me();
        if me.generation == generation {
            self.swim.apply(vec![Member::new(me, incarnation, State::Suspect)], true);
        }
        self.swim.announce(source);
    }

    fn handle_broadcast(&mut self, now: Moment, source: NodeId, broadcast: Broadcast) {
        match broadcast {
            Broadcast::Left { address, generation } => {
                let identity = MemberIdentity { address, generation };
                if address == self.address {
                    self.live_past(generation);
                } else if identity.is_sound() && self.handle_goodbye(now, identity) {
                    self.spread(now, &broadcast);
                }
            }
            Broadcast::Facts(encoded) => {
                if self.keep_facts(&encoded) {
                    self.spread(now, &Broadcast::Facts(encoded));
                }
            }
            Broadcast::FactsHeld { address, version } => {
                if self.members.contains(address) && version > self.facts.version(address) {
                    self.partner = Some(source);
                    let soon = now + self.settings.gossip_interval;
                    self.timers.replace(soon, GossipTimer::Exchange);
                }
            }
        }
    }

    /// Records that a member has left. Returns whether that is new.
    pub(super) fn handle_goodbye(&mut self, now: Moment, identity: MemberIdentity) -> bool {
        let is_news = self.members.say_goodbye(identity);
        if is_news {
            self.swim.apply(vec![Member::down(identity)], false);
            for address in self.swim.refresh() {
                self.report(now, address);
            }
            // The member may have been declared dead before its goodbye arrived.
            self.report(now, identity.address);
        }
        is_news
    }

    /// Stores another member's facts if they are new and valid. Its own facts are never taken from others.
    pub(super) fn keep_facts(&mut self, encoded: &EncodedFacts) -> bool {
        if encoded.address == self.address {
            // Also earlier ones: another machine with this key may have published them, and this one later
            // facts of its own before it heard of them.
            let facts = self.facts.differing(encoded).map(Box::new);
            self.outputs.extend(facts.map(GossipOutput::OwnFacts));
            return false;
        }
        let Some(entry) = self.members.get(encoded.address) else { return false };
        let node = entry.node;
        let is_kept = self.facts.accept(encoded);
        if is_kept {
            self.state_digest.touch(encoded.address);
            self.outputs.push_back(GossipOutput::FactsChanged { node });
        }
        is_kept
    }
}
