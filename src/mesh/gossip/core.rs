//! The gossip state machine of one agent. It handles packets and timers, but uses no sockets or
//! clocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv6Addr;
use std::time::Duration;

use foca::{Incarnation, Member, Message, State, Timer};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_model::{Facts, Moment, NodeId, SignedFacts, Status, Timestamp};

use crate::gossip::broadcast::{Broadcast, BroadcastQueue, EncodedFacts, FactsTable};
use crate::gossip::local_health::LocalHealth;
use crate::gossip::member_list::MemberList;
use crate::gossip::packet::{GossipPacket, SwimPacket};
use crate::gossip::push_pull::StateDigest;
use crate::gossip::swim::{GENERATION_MAX, MemberIdentity, Swim};
use crate::gossip::timers::{GossipTimer, Timers};
use crate::gossip::{GossipSettings, transmissions};
use crate::link_health::LinkHealth;

/// How many members that are not alive are contacted in one round.
const REACH_OUT_FANOUT: usize = 3;
/// The shortest time between two rounds of contacting members that are not alive.
const REACH_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The longest time between two rounds of contacting members that are not alive.
const REACH_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The longest time between two rounds of contacting members while no other member is alive. It
/// replaces [`REACH_INTERVAL_MAX`].
const REACH_INTERVAL_ALONE: Duration = Duration::from_secs(1);
/// How many times the notice to a suspected member is repeated.
const NOTICE_REPEATS: u8 = 2;
/// A suspicion of a flapping member lasts this many times as long, because the member is probably
/// slow again.
const FLAPPING_SUSPICION_FACTOR: u32 = 4;
/// The maximum number of times that a probe's timeout is restarted because the target's mesh links
/// still work.
const PROBE_EXTENSIONS_MAX: u8 = 5;
/// How long an unresponsive member may count as alive because its links are open.
pub(super) const LINKED_SUSPICION_MAX: Duration = Duration::from_secs(30);
/// The number of members that a leaving member notifies.
const LEAVE_FANOUT: usize = 16;

/// An action that [`Gossip`] requests from the agent, or an event that it reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipOutput {
    /// Send `packet` to a member through the mesh. It may be lost.
    Send {
        /// The member to send the packet to.
        to: NodeId,
        /// The encoded packet, at most 1,300 bytes long.
        packet: Vec<u8>,
    },
    /// Open a stream to a member for a state exchange. Send [`Gossip::exchange_request`], pass the
    /// response to [`Gossip::handle_exchange_response`], and send the message that it returns.
    /// Repeat this until it returns `None`.
    WantExchange {
        /// The member to exchange state with.
        with: NodeId,
    },
    /// The status of another member has changed.
    StatusChanged {
        /// The member whose status has changed.
        node: NodeId,
        /// The new status.
        status: Status,
    },
    /// Newer facts of another member have arrived. [`Gossip::facts`] returns them.
    FactsChanged {
        /// The member that the facts describe.
        node: NodeId,
        /// Whether the member's agent has restarted since its previous facts.
        has_restarted: bool,
    },
    /// Another member holds facts about this member that differ from those it published last. They
    /// come from an earlier run, or from another machine with the same key. If they are newer, sign
    /// this member's facts again with a higher version, or nobody will accept them.
    OwnFacts(Box<Facts>),
    /// [`Gossip::is_flapping`] has become true.
    BeganToFlap,
}

/// A direct probe that its target has not acknowledged yet.
struct PendingProbe {
    target: Ipv6Addr,
    extension_count: u8,
}

/// One agent's view of the members.
///
/// Pass it packets, exchanges and the time. After every call, drain [`Gossip::poll_output`] and set
/// a timer for [`Gossip::poll_timeout`]. Handle waiting packets before the timeout.
pub struct Gossip {
    pub(super) me: NodeId,
    pub(super) address: Ipv6Addr,
    pub(super) settings: GossipSettings,
    pub(super) swim: Swim,
    pub(super) members: MemberList,
    pub(super) facts: FactsTable,
    pub(super) state_digest: StateDigest,
    pub(super) broadcasts: BroadcastQueue,
    pub(super) timers: Timers,
    pub(super) outputs: VecDeque<GossipOutput>,
    pub(super) exchange_interval: Duration,
    /// The member that the next exchange should be with, because it holds newer facts.
    pub(super) partner: Option<NodeId>,
    pub(super) has_left: bool,
    /// The members with the role worker, whose reports about other members are not trusted.
    pub(super) workers: BTreeSet<Ipv6Addr>,
    /// When a worker reported each of these members as dead. A member is removed as soon as it
    /// sends a packet.
    pub(super) accused: BTreeMap<Ipv6Addr, Moment>,
    flapping_members: BTreeSet<Ipv6Addr>,
    suspicion_slowdowns: BTreeMap<NodeId, u32>,
    health: LocalHealth,
    pending_probe: Option<PendingProbe>,
    random: SmallRng,
    reach_interval: Duration,
    was_connected: bool,
}

impl Gossip {
    /// Creates the state of an agent that knows no other member. `started_at` distinguishes this
    /// run from earlier runs with the same key. `seed` should differ between agents.
    pub fn new(me: NodeId, started_at: Timestamp, settings: GossipSettings, seed: u64) -> Self {
        let settings = settings.clamped();
        let address = me.address();
        let identity = MemberIdentity { address, generation: started_at.as_millis() };
        let mut random = SmallRng::seed_from_u64(seed);
        let swim = Swim::new(identity, settings.foca(1), SmallRng::seed_from_u64(random.random()));
        Self {
            me,
            address,
            swim,
            members: MemberList::default(),
            facts: FactsTable::default(),
            state_digest: StateDigest::default(),
            broadcasts: BroadcastQueue::default(),
            timers: Timers::default(),
            outputs: VecDeque::new(),
            exchange_interval: settings.exchange_interval,
            partner: None,
            has_left: false,
            workers: BTreeSet::new(),
            accused: BTreeMap::new(),
            flapping_members: BTreeSet::new(),
            suspicion_slowdowns: BTreeMap::new(),
            health: LocalHealth::new(identity.generation, settings.suspicion),
            pending_probe: None,
            random,
            reach_interval: REACH_INTERVAL_MIN,
            was_connected: false,
            settings,
        }
    }

    /// Sets the members of the cluster, which may include this member. New members are contacted,
    /// and removed members are forgotten. Packets from non-members are dropped.
    pub fn set_members(&mut self, now: Moment, members: &BTreeSet<NodeId>) {
        let mut others = members.clone();
        others.remove(&self.me);
        self.suspicion_slowdowns.retain(|node, _| others.contains(node));

        let change = self.members.set(now, &others);
        for address in &change.added {
            self.state_digest.touch(*address);
        }
        for address in change.removed {
            self.state_digest.touch(address);
            self.swim.forget(address);
            self.facts.remove(address);
            self.broadcasts.forget(address);
        }

        self.swim.configure(self.settings.foca(self.members.len() + 1));
        if !change.added.is_empty() && !self.has_left {
            self.reach_interval = REACH_INTERVAL_MIN;
            self.timers.replace(now, Duration::ZERO, GossipTimer::ContactUnreachable);
        }
        self.process_swim_output(now);
    }

    /// Contacts a member at once because it has become reachable.
    pub fn contact_member(&mut self, now: Moment, node: NodeId) {
        let Some((address, status)) = self.members.address(node).zip(self.status(node)) else {
            return;
        };
        if !self.has_left && !matches!(status, Status::Alive | Status::Suspect) {
            self.swim.announce(address);
            self.process_swim_output(now);
        }
    }

    /// Sets this member's own facts and sends them to the others. Older facts and those of another
    /// member are ignored.
    pub fn set_own_facts(&mut self, now: Moment, signed: &SignedFacts) {
        let Some(encoded) = EncodedFacts::pack(signed) else { return };
        if encoded.address == self.address && self.facts.store_if_newer(&encoded) {
            self.queue_broadcast(now, &Broadcast::Facts(encoded));
        }
    }

    /// Returns the status of a member, or `None` if it is not in the member list.
    pub fn status(&self, node: NodeId) -> Option<Status> {
        if node == self.me {
            return Some(if self.has_left { Status::Left } else { Status::Alive });
        }
        let address = self.members.address(node)?;
        self.members.get(address).map(|entry| entry.status)
    }

    /// Returns the status of every other member, with the time at which that status began.
    pub fn statuses(&self) -> BTreeMap<NodeId, (Status, Moment)> {
        self.members.iter().map(|(_, entry)| (entry.node, (entry.status, entry.since))).collect()
    }

    /// Sets the minimum factor for all timeouts, which comes from a [`crate::LagMeter`].
    pub fn set_slowdown(&mut self, now: Moment, factor: u32) {
        self.health.lag_factor = factor;
        self.timers.set_slowdown(now, self.health.factor(now));
    }

    /// Returns the current factor for all timeouts, from 1 to 8.
    pub fn slowdown(&self) -> u32 {
        self.timers.slowdown()
    }

    /// Returns the suspected members, each with the timeout factor ([`Self::slowdown`]) that
    /// applied when its suspicion began. Use that factor for decisions about the member, so that
    /// they are not reversed whenever the current factor rises.
    pub fn suspicion_slowdowns(&self) -> &BTreeMap<NodeId, u32> {
        &self.suspicion_slowdowns
    }

    /// Returns whether this member was repeatedly declared dead in the last minutes, although it
    /// was running.
    pub fn is_flapping(&self, now: Moment) -> bool {
        self.health.is_flapping(now)
    }

    /// Sets the members that report [`Self::is_flapping`]. They get more time to refute a
    /// suspicion.
    pub fn set_flapping_members(&mut self, members: &BTreeSet<NodeId>) {
        self.flapping_members = members.iter().map(NodeId::address).collect();
    }

    /// Returns how many times as long as usual a suspicion of the member at `address` lasts.
    pub(super) fn suspicion_factor(&self, address: Ipv6Addr) -> u32 {
        if self.flapping_members.contains(&address) { FLAPPING_SUSPICION_FACTOR } else { 1 }
    }

    /// Returns how long a suspected member gets to respond to one notice of the suspicion, without
    /// a slowdown.
    pub fn refutation_time(&self) -> Duration {
        self.settings.suspicion / u32::from(NOTICE_REPEATS + 1)
    }

    /// Returns the newest known facts of a member, or `None` if none have arrived.
    pub fn facts(&self, node: NodeId) -> Option<&Facts> {
        let address = if node == self.me { self.address } else { self.members.address(node)? };
        self.facts.get(address)
    }

    /// Leaves the cluster gracefully. Afterwards only the queued packets have to be sent.
    pub fn leave(&mut self, now: Moment) {
        if self.has_left {
            return;
        }

        self.process_swim_output(now);
        let identity = self.swim.me();
        let goodbye =
            Broadcast::Left { address: identity.address, generation: identity.generation };
        self.broadcasts = BroadcastQueue::default();
        self.broadcasts.add(&goodbye, u8::MAX);
        self.send_broadcasts(LEAVE_FANOUT);
        self.has_left = true;
        self.timers.clear();
    }

    /// Returns the next output. After every other call, poll until this returns `None`.
    pub fn poll_output(&mut self) -> Option<GossipOutput> {
        self.outputs.pop_front()
    }

    /// Returns when to call [`Self::handle_timeout`] next, or `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.timers.next_due(self.swim.has_news())
    }

    /// Runs the due timers. A member whose links are open gets more time to respond.
    pub fn handle_timeout(&mut self, now: Moment, link_health: impl Fn(Ipv6Addr) -> LinkHealth) {
        self.timers.compensate_for_pause(now);
        while let Some(event) = self.timers.pop_due(now) {
            match event {
                GossipTimer::Swim(timer) => match self.extend_timeout(now, &timer, &link_health) {
                    Some(delay) => self.timers.insert(now, delay, GossipTimer::Swim(timer)),
                    None => self.swim.handle_timer(timer),
                },
                GossipTimer::Broadcasts => self.gossip_broadcasts(now),
                GossipTimer::ContactUnreachable => self.contact_missing_members(now),
                GossipTimer::Exchange => self.begin_exchange(now),
                GossipTimer::NotifySuspect { identity, incarnation, repeats } => {
                    self.notify_suspect(now, identity, incarnation, repeats);
                }
                GossipTimer::VerifyReportedDead { identity, greetings } => {
                    self.verify_reported_death(
                        now,
                        identity,
                        greetings,
                        link_health(identity.address),
                    );
                }
            }
            self.process_swim_output(now);
        }
    }

    /// Returns how much longer to wait if `timer` is about a member that seems slow rather than
    /// dead.
    fn extend_timeout(
        &mut self,
        now: Moment,
        timer: &Timer<MemberIdentity>,
        link_health: impl Fn(Ipv6Addr) -> LinkHealth,
    ) -> Option<Duration> {
        match timer {
            // Indirect probes and a suspicion cost many more packets than the probe, and would add
            // to an overload. A neighbour gets no extension, because its link notices a death later
            // than the probe does.
            Timer::SendIndirectProbe { probed_id, .. } => {
                let probe = self.pending_probe.as_mut()?;
                if probe.target != probed_id.address
                    || probe.extension_count >= PROBE_EXTENSIONS_MAX
                    || link_health(probed_id.address) != LinkHealth::Routed
                {
                    return None;
                }

                probe.extension_count += 1;
                self.timers.postpone_next_probe(self.settings.probe_timeout);
                Some(self.settings.probe_timeout)
            }
            Timer::ChangeSuspectToDown { member_id, incarnation, .. } => {
                let member = self.members.get(member_id.address)?;
                if self.swim.suspected_identity(member_id.address)
                    != Some((*member_id, *incarnation))
                    || now.since(member.since) >= LINKED_SUSPICION_MAX
                    || link_health(member_id.address) == LinkHealth::Closed
                {
                    return None;
                }

                self.notify_suspect(now, *member_id, *incarnation, 0);
                Some(self.refutation_time())
            }
            _ => None,
        }
    }

    /// Sends the queued broadcasts to a few random members, and schedules the next round if any
    /// remain.
    fn gossip_broadcasts(&mut self, now: Moment) {
        self.send_broadcasts(self.settings.gossip_fanout);
        if !self.broadcasts.is_empty() {
            self.timers.insert(now, self.settings.gossip_interval, GossipTimer::Broadcasts);
        }
    }

    fn send_broadcasts(&mut self, count: usize) {
        for address in self.pick_random(count, &[Status::Alive, Status::Suspect]) {
            let Some(packet) = self.broadcasts.next_packet() else { return };
            self.send(address, packet);
        }
    }

    /// Contacts a few random members that are not alive, and schedules the next round with a
    /// backoff.
    fn contact_missing_members(&mut self, now: Moment) {
        let unseen =
            self.pick_random(REACH_OUT_FANOUT, &[Status::Booting, Status::Failed, Status::Left]);
        if unseen.is_empty() {
            return;
        }
        for address in unseen {
            self.swim.announce(address);
        }

        let longest =
            if self.swim.is_connected() { REACH_INTERVAL_MAX } else { REACH_INTERVAL_ALONE };
        self.reach_interval = (self.reach_interval * 2).min(longest);
        self.timers.insert(now, self.reach_interval, GossipTimer::ContactUnreachable);
    }

    fn begin_exchange(&mut self, now: Moment) {
        let drawn = self.pick_random(1, &[Status::Alive]).pop();
        let drawn = drawn.and_then(|address| self.members.get(address)).map(|entry| entry.node);
        if let Some(with) = self.partner.take().or(drawn) {
            self.outputs.push_back(GossipOutput::WantExchange { with });
        }

        let jitter = self.random.random_range(0.8..1.2);
        self.timers.replace(now, self.exchange_interval.mul_f64(jitter), GossipTimer::Exchange);
    }

    /// Tells a member that it is suspected, if it still is, and schedules `repeats` repetitions.
    fn notify_suspect(
        &mut self,
        now: Moment,
        identity: MemberIdentity,
        incarnation: u16,
        repeats: u8,
    ) {
        if self.swim.suspected_identity(identity.address) == Some((identity, incarnation)) {
            self.send(
                identity.address,
                GossipPacket::frame_suspected(identity.generation, incarnation),
            );
            if repeats > 0 {
                self.timers.insert(
                    now,
                    self.refutation_time(),
                    GossipTimer::NotifySuspect { identity, incarnation, repeats: repeats - 1 },
                );
            }
        }
    }

    /// Queues a broadcast. It is sent at once, and repeated in the following gossip intervals.
    pub(super) fn queue_broadcast(&mut self, now: Moment, broadcast: &Broadcast) {
        self.broadcasts.add(broadcast, transmissions(self.members.len() + 1).get());
        if !self.timers.contains(&GossipTimer::Broadcasts) {
            self.timers.insert(now, Duration::ZERO, GossipTimer::Broadcasts);
        }
    }

    /// Returns up to `count` random members with one of the `wanted` statuses.
    fn pick_random(&mut self, count: usize, wanted: &[Status]) -> Vec<Ipv6Addr> {
        let total = wanted.iter().map(|status| self.members.with_status(*status).len()).sum();
        let indices = rand::seq::index::sample(&mut self.random, total, count.min(total));
        let seen = || wanted.iter().flat_map(|status| self.members.with_status(*status));
        indices.iter().filter_map(|index| seen().nth(index).copied()).collect()
    }

    pub(super) fn send(&mut self, address: Ipv6Addr, packet: Vec<u8>) {
        if let Some(entry) = self.members.get(address) {
            self.outputs.push_back(GossipOutput::Send { to: entry.node, packet });
        }
    }

    /// Processes foca's outputs and reports changes.
    pub(super) fn process_swim_output(&mut self, now: Moment) {
        for address in self.swim.sync_lookup_table() {
            self.update_status(now, address);
        }

        if self.health.record_generation(now, self.swim.me().generation) {
            self.outputs.push_back(GossipOutput::BeganToFlap);
        }
        self.timers.set_slowdown(now, self.health.factor(now));

        let effects = self.swim.take_effects();
        for (timer, mut after) in effects.timers {
            if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
                after *= self.suspicion_factor(member_id.address);
            }
            if let Timer::SendIndirectProbe { probed_id, .. } = &timer {
                let target = probed_id.address;
                self.pending_probe = Some(PendingProbe { target, extension_count: 0 });
            }
            self.timers.insert(now, after, GossipTimer::Swim(timer));
        }

        let is_anybody_suspected = !self.members.with_status(Status::Suspect).is_empty();
        for (address, body) in effects.sends {
            // A member that probes a suspected member tells it about the suspicion (Lifeguard's
            // buddy system, section IV-C). An acknowledgement alone refutes nothing, and an update
            // about a suspicion can be lost. Without this notice, a suspicion could last for ever.
            if is_anybody_suspected
                && let Some((identity, incarnation)) = self.swim.suspected_identity(address)
                && SwimPacket::is_probe(&body)
            {
                self.send(address, GossipPacket::frame_suspected(identity.generation, incarnation));
            }
            self.send(address, GossipPacket::frame_swim(&body));
        }

        for (identity, incarnation) in effects.suspected {
            self.notify_suspect(now, identity, incarnation, NOTICE_REPEATS);
        }

        let is_connected = self.swim.is_connected();
        if is_connected && !self.was_connected {
            self.timers.replace(now, Duration::ZERO, GossipTimer::Exchange);
        }
        self.was_connected = is_connected;
    }

    /// Applies the SWIM state of the member at `address` to the member list, and outputs any change
    /// of its status.
    pub(super) fn update_status(&mut self, now: Moment, address: Ipv6Addr) {
        self.state_digest.touch(address);
        let Some(member) = self.swim.get(address) else { return };

        if member.state() == State::Alive
            && !self.workers.contains(&address)
            && self.timers.cancel_suspicion(*member.id())
        {
            self.health.record_false_suspicion(now);
        }

        if let Some((node, status)) = self.members.apply_swim_state(now, member) {
            if status == Status::Suspect {
                self.suspicion_slowdowns.insert(node, self.timers.slowdown());
            } else {
                self.suspicion_slowdowns.remove(&node);
            }
            self.outputs.push_back(GossipOutput::StatusChanged { node, status });
            let is_gone = matches!(status, Status::Failed | Status::Left);
            if is_gone && !self.timers.contains(&GossipTimer::ContactUnreachable) {
                self.timers.insert(now, REACH_INTERVAL_MAX, GossipTimer::ContactUnreachable);
            }
        }
    }

    /// Handles a packet from the mesh, which has authenticated `source`. Invalid packets and those
    /// from unknown machines are dropped.
    pub fn handle_packet(&mut self, now: Moment, source: NodeId, packet: &[u8]) {
        let Some(address) = self.members.address(source) else { return };
        if self.has_left {
            return;
        }

        self.record_message(now, source);
        self.accused.remove(&address);
        match GossipPacket::decode(packet) {
            Some(GossipPacket::Swim(packet)) => self.handle_swim(now, address, packet),
            Some(GossipPacket::Broadcasts(broadcasts)) => {
                for broadcast in broadcasts {
                    self.handle_broadcast(now, source, broadcast);
                }
            }
            Some(GossipPacket::Suspected { generation, incarnation }) => {
                self.handle_suspicion(now, address, generation, incarnation);
            }
            Some(GossipPacket::Superseded { generation })
                if generation > self.swim.me().generation
                    && self.accepts_generation(address, generation) =>
            {
                self.supersede_generation(generation);
            }
            Some(GossipPacket::Superseded { .. }) | None => {}
        }
        self.process_swim_output(now);
    }

    /// Records that a message from `source` has arrived. Call this before handling any message.
    pub(super) fn record_message(&mut self, now: Moment, source: NodeId) {
        self.timers.compensate_for_pause(now);
        let is_worker =
            self.members.address(source).is_some_and(|address| self.workers.contains(&address));
        self.health.record_message(now, is_worker);
    }

    fn handle_swim(&mut self, now: Moment, source: Ipv6Addr, mut packet: SwimPacket) {
        let sender = packet.header.src;
        let known_third = packet
            .indirect_probe_peer()
            .is_none_or(|third| third == self.address || self.members.contains(third));
        // A worker could acknowledge probes for a dead member for ever, and so prevent its
        // failover.
        let is_forged = self.workers.contains(&source)
            && matches!(packet.header.message, Message::ForwardedAck { .. });
        if sender.address != source || !known_third || is_forged {
            return;
        }

        let latest = self.swim.get(source).map(|member| member.id().generation);
        if let Some(generation) = latest.filter(|latest| *latest > sender.generation) {
            self.send(source, GossipPacket::frame_superseded(generation));
            return;
        }

        if let Some(mut updates) = packet.updates.take() {
            updates.retain(|update| self.accepts_update(now, source, update));
            packet.updates = Some(self.filter_updates(updates));
        }
        if matches!(packet.header.message, Message::Ack(_)) {
            self.pending_probe.take_if(|probe| probe.target == source);
        }
        self.swim.receive(&packet);
    }

    /// Returns the SWIM membership updates that are worth applying. Drops those that contain
    /// nothing new, or are about unknown members or earlier runs of this member.
    ///
    /// If an update names a later generation of this member, this member moves to an even later
    /// generation.
    pub(super) fn filter_updates(
        &mut self,
        mut updates: Vec<Member<MemberIdentity>>,
    ) -> Vec<Member<MemberIdentity>> {
        let mine = self.swim.me().generation;
        let own = updates.iter().filter(|update| update.id().address == self.address);
        let latest = own.map(|update| update.id().generation).max();
        if let Some(generation) = latest.filter(|generation| *generation > mine) {
            self.supersede_generation(generation);
        }

        let me = self.swim.me();
        updates.retain(|update| {
            let is_own = *update.id() == me;
            is_own || self.swim.is_news(update) && self.members.contains(update.id().address)
        });
        updates
    }

    /// Sets this member's generation to `generation + 1`, unless it is already higher than
    /// `generation`.
    pub(super) fn supersede_generation(&mut self, generation: u64) {
        let is_past = generation < self.swim.me().generation;
        if !is_past && generation < GENERATION_MAX && !self.has_left {
            self.swim.set_generation_after(generation);
        }
    }

    /// Handles the notice that `source` suspects this member. Refutes the suspicion to all members,
    /// and responds to `source` directly.
    fn handle_suspicion(
        &mut self,
        now: Moment,
        source: Ipv6Addr,
        generation: u64,
        incarnation: Incarnation,
    ) {
        let me = self.swim.me();
        if me.generation == generation {
            // A worker must not be able to delay the detection of failures.
            if !self.workers.contains(&source) {
                self.health.record_suspicion(now, me, incarnation);
            }
            self.swim.apply(vec![Member::new(me, incarnation, State::Suspect)], true);
        }
        self.swim.announce(source);
    }

    fn handle_broadcast(&mut self, now: Moment, source: NodeId, broadcast: Broadcast) {
        match broadcast {
            Broadcast::Left { address, generation } => {
                let identity = MemberIdentity { address, generation };
                if !self.accepts_update(now, source.address(), &Member::down(identity)) {
                    return;
                }
                if address == self.address {
                    self.supersede_generation(generation);
                } else if identity.has_valid_generation() && self.handle_leave(now, identity) {
                    self.queue_broadcast(now, &broadcast);
                }
            }
            Broadcast::Facts(encoded) => {
                if self.accept_facts(&encoded) {
                    self.queue_broadcast(now, &Broadcast::Facts(encoded));
                }
            }
            Broadcast::FactsHeld { address, version } => {
                if self.members.contains(address) && version > self.facts.version(address) {
                    self.partner = Some(source);
                    self.timers.replace(now, self.settings.gossip_interval, GossipTimer::Exchange);
                }
            }
        }
    }

    /// Records that a member has left. Returns whether that is new.
    pub(super) fn handle_leave(&mut self, now: Moment, identity: MemberIdentity) -> bool {
        let is_news = self.members.record_leave(identity);
        if is_news {
            self.swim.apply(vec![Member::down(identity)], false);
            for address in self.swim.sync_lookup_table() {
                self.update_status(now, address);
            }
            // The member may have been declared dead before its goodbye arrived.
            self.update_status(now, identity.address);
        }
        is_news
    }

    /// Stores another member's facts if they are new and valid, and returns whether it did. Facts
    /// about this member are reported but never stored.
    pub(super) fn accept_facts(&mut self, encoded: &EncodedFacts) -> bool {
        if encoded.address == self.address {
            // Older facts are reported too. Another machine with this key may have published them,
            // and this member may have published newer facts before it heard of them.
            if let Some(facts) = self.facts.verify_if_different(encoded) {
                self.outputs.push_back(GossipOutput::OwnFacts(Box::new(facts)));
            }
            return false;
        }

        let Some(entry) = self.members.get(encoded.address) else { return false };
        let node = entry.node;
        let start = |store: &FactsTable| store.get(encoded.address).map(|facts| facts.started_at);
        let before = start(&self.facts);

        let is_kept = self.facts.store_if_newer(encoded);
        if is_kept {
            let has_restarted = before.is_some() && before != start(&self.facts);
            self.state_digest.touch(encoded.address);
            self.outputs.push_back(GossipOutput::FactsChanged { node, has_restarted });
        }
        is_kept
    }
}
