//! A token that travels round ring 0 while a user watches it. `docs/internals/ring.md` describes
//! the protocol.
//!
//! The first reachable member of the ring is the monitor, as in IEEE 802.5. When a watcher asks,
//! the monitor sends the token out for one lap. Each member ticks once per lap number, and a lap is
//! repeated until the token has come back. So the members' tick counts stay in step whatever
//! happens to tokens, even while two members both act as the monitor.

use std::collections::VecDeque;
use std::net::Ipv6Addr;
use std::time::Duration;

use raptor_model::{Moment, Name, NodeId, SecretKey, Signature, SigningDomain, Timestamp};
use serde::{Deserialize, Serialize};

use crate::ring_topology::position;

/// How long a member may take to respond or to accept the token before it is skipped.
pub const HOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The time that the monitor, the member that sends the token out, expects each hop to take, unless
/// the last lap took longer.
const HOP_EXPECTED: Duration = Duration::from_millis(50);

/// How many times the timeout for a lap is doubled. It doubles with each lost token.
const DOUBLINGS_MAX: u32 = 3;

/// The maximum number of token arrivals (ticks) that wait for the `tick` hook to run.
const BACKLOG_MAX: usize = 64;

const MONITORS_REMEMBERED: usize = 16;

const VERSION: u8 = 1;

/// One round of the token through all members, as `raptor net ring` shows it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Lap {
    /// The number of the lap.
    pub lap: u64,
    /// When the monitor sent the token out, by the monitor's clock.
    pub started_at: Timestamp,
    /// How long the token took to return to the monitor, in milliseconds.
    pub time_ms: f64,
    /// The members that received the token, in order. The monitor is the last.
    pub hops: Vec<Hop>,
    /// The members that were skipped because they were down or did not accept the token.
    pub passed_over: Vec<Name>,
}

/// The arrival of the token at one member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hop {
    /// The member that received the token.
    pub member: Name,
    /// The milliseconds since the token arrived at the previous member, including the wait for
    /// skipped members.
    pub time_ms: f64,
    /// The number of laps in which the token has reached the member since its agent started.
    pub ticks: u64,
    /// The number of ticks whose hook was skipped because earlier hooks took too long.
    pub ticks_dropped: u64,
}

/// A member that the token can visit.
#[derive(Debug, Clone)]
pub struct RingMember {
    /// The member's public key, which determines its position on the ring.
    pub id: NodeId,
    /// The name that is recorded in a [`Lap`].
    pub name: Name,
    /// Whether the member is believed to be alive. The token skips dead members without trying
    /// them.
    pub is_alive: bool,
}

/// The members in the order in which the token visits them, as one member knows them. This is the
/// order of the mesh's first hash ring.
#[derive(Debug, Clone)]
pub struct Ring(Vec<RingMember>);

impl Ring {
    /// Sorts `members` into the order of the mesh's first hash ring.
    pub fn new(mut members: Vec<RingMember>) -> Self {
        members.sort_by_cached_key(|member| ring_position(member.id));
        Self(members)
    }

    /// Returns the living members in ring order. The first reachable one acts as the monitor, which
    /// sends the token out.
    pub fn living(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(|member| member.is_alive).map(|member| member.id)
    }

    /// Returns the member with the key `id`, or `None` if it is not on the ring.
    pub fn member(&self, id: NodeId) -> Option<&RingMember> {
        self.0.iter().find(|member| member.id == id)
    }

    /// Returns the members after `own`, up to and including `monitor`.
    fn between(&self, own: NodeId, monitor: NodeId) -> VecDeque<RingMember> {
        let from = ring_position(own);
        let to = ring_position(monitor);
        let start = self.0.partition_point(|member| ring_position(member.id) <= from);
        let end = self.0.partition_point(|member| ring_position(member.id) <= to);
        let count = if from < to { end - start } else { self.0.len() + end - start };
        self.0.iter().cycle().skip(start).take(count).cloned().collect()
    }
}

fn ring_position(id: NodeId) -> (u64, Ipv6Addr) {
    let address = id.address();
    (position(0, address), address)
}

/// A challenge that protects the token against replays. A member sends it in response to an offer
/// of the token.
///
/// The sender signs the challenge together with the token. That makes the token valid only for this
/// run of the receiving agent, and only for [`HOP_TIMEOUT`] by its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenChallenge {
    run: u64,
    elapsed: Duration,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Token {
    monitor: NodeId,
    /// The random number that identifies the run of the monitor's agent.
    run: u64,
    /// The number of this token within the monitor's run.
    serial: u64,
    lap: u64,
    hops: Vec<Hop>,
    passed_over: Vec<Name>,
}

/// The signed part of the message that passes the token to the next member.
#[derive(Serialize, Deserialize)]
struct SignedTokenPayload {
    token: Token,
    challenge: TokenChallenge,
    /// How long the sender held the token before it received the receiver's challenge.
    held: Duration,
}

/// A token that this member holds, with the members that it can be passed to.
#[derive(Debug)]
pub struct HeldToken {
    token: Token,
    arrived_at: Moment,
    next_members: VecDeque<RingMember>,
    tried: Option<Name>,
}

impl HeldToken {
    /// Returns the next member to offer the token to, or `None` if no member is left. Calling this
    /// again records the previous member as skipped.
    pub fn next_member(&mut self) -> Option<NodeId> {
        if let Some(name) = self.tried.take() {
            self.token.passed_over.push(name);
        }

        while let Some(member) = self.next_members.pop_front() {
            if member.is_alive || member.id == self.token.monitor {
                self.tried = Some(member.name);
                return Some(member.id);
            }
            self.token.passed_over.push(member.name);
        }
        None
    }
}

/// The reason why a received token was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The message is malformed, or its signature is not that of a ring member.
    #[error("the token is not signed by a member of the ring")]
    Forged,
    /// The challenge has expired or comes from another run, or the receiver is not on the ring.
    #[error("the token is too old, or was meant for another member")]
    Replayed,
    /// Another copy of the token is ahead, so the sender should drop its copy too.
    #[error("this token or a later one was already received")]
    Duplicate,
}

/// Counters of a member's ticks and of the tokens that it has rejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenCounts {
    /// The number of laps in which the token has reached this member.
    pub ticks: u64,
    /// The number of ticks whose hook was skipped because the queue was full.
    pub ticks_dropped: u64,
    /// The number of tokens rejected with [`TokenError::Forged`].
    pub forged: u64,
    /// The number of tokens rejected with [`TokenError::Replayed`].
    pub replayed: u64,
    /// The number of tokens rejected with [`TokenError::Duplicate`].
    pub duplicate: u64,
}

/// An arrival of the token for which the `tick` hook must run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tick {
    /// The number of the lap.
    pub lap: u64,
    /// The member's total number of ticks, including this tick.
    pub ticks: u64,
}

/// The work that results from receiving a valid token.
#[derive(Debug)]
pub struct ArrivalActions {
    /// The tick whose hook should start now. While a hook is running, ticks are queued for
    /// [`TokenRingNode::finish_tick`] instead.
    pub tick: Option<Tick>,
    /// The token to pass on, or `None` if it has returned to the monitor.
    pub onward: Option<HeldToken>,
}

/// What the monitor, the member that sends the token out, must do for a client that watches the
/// ring.
#[derive(Debug)]
pub enum MonitorStep {
    /// Respond with this lap, which the watcher has not seen yet.
    Respond(Lap),
    /// Send the token out, unless an earlier member of the ring is reachable.
    Start(HeldToken),
    /// Call [`TokenRingNode::handle_watch_request`] again at this time, or as soon as a token has
    /// come back.
    Wait(Moment),
}

/// The lap that the monitor has started and is waiting for.
struct PendingLap {
    lap: u64,
    /// Whether the lap has a new number. `false` if the previous number is repeated, because some
    /// members may have missed that lap.
    is_new: bool,
    began: Moment,
    started_at: Timestamp,
    lost_at: Moment,
}

/// One member's state in the token protocol. It has no timer: only watchers and tokens make it act.
pub struct TokenRingNode {
    key: SecretKey,
    run: u64,
    /// The number of the last lap in which the token has reached this member.
    lap: u64,
    counts: TokenCounts,
    /// The ticks that are queued for the hook. The hook of the first tick is running.
    backlog: VecDeque<Tick>,
    /// The tokens seen recently, for detecting duplicates. Each entry has the ID of a monitor's
    /// run, and the highest serial number from that run.
    seen: VecDeque<(u64, u64)>,

    serial: u64,
    pending_lap: Option<PendingLap>,
    losses: u32,
    trip_time: Duration,
    /// The last lap that this member sent out and got back.
    completed: Option<u64>,
    /// The last completed lap that was not a repetition, and when it began.
    latest: Option<(Lap, Moment)>,
}

impl TokenRingNode {
    /// Creates the state of a member that has seen no token. `run` must be a random number, which
    /// identifies this run of the agent.
    pub fn new(key: SecretKey, run: u64) -> Self {
        Self {
            key,
            run,
            lap: 0,
            counts: TokenCounts::default(),
            backlog: VecDeque::new(),
            seen: VecDeque::new(),
            serial: 0,
            pending_lap: None,
            losses: 0,
            trip_time: Duration::ZERO,
            completed: None,
            latest: None,
        }
    }

    /// Returns this member's counters of token arrivals and rejected tokens.
    pub fn counts(&self) -> TokenCounts {
        self.counts
    }

    /// Returns the number of the last completed lap that this member can show to watchers, or 0 if
    /// there is none.
    pub fn latest_lap(&self) -> u64 {
        self.latest.as_ref().map_or(0, |(lap, _)| lap.lap)
    }

    /// Handles a watcher's request at the monitor. The watcher has already seen the lap `seen`, and
    /// wants laps at intervals of `every`.
    pub fn handle_watch_request(
        &mut self,
        now: Moment,
        wall: Timestamp,
        ring: &Ring,
        seen: u64,
        every: Duration,
    ) -> MonitorStep {
        match (&self.latest, &self.pending_lap) {
            (Some((lap, _)), _) if lap.lap != seen => return MonitorStep::Respond(lap.clone()),
            (_, Some(pending_lap)) if now < pending_lap.lost_at => {
                return MonitorStep::Wait(pending_lap.lost_at);
            }
            (_, Some(_)) => self.losses = DOUBLINGS_MAX.min(self.losses + 1),
            (Some((_, began)), None) if now < *began + every => {
                return MonitorStep::Wait(*began + every);
            }
            (_, None) => {}
        }

        let is_new = self.completed == Some(self.lap);
        let lap = self.lap.saturating_add(u64::from(is_new));
        let members = u32::try_from(ring.0.len()).unwrap_or(u32::MAX);
        let expected = self.trip_time.max(HOP_EXPECTED * members);
        let lost_at = now + (HOP_TIMEOUT + expected) * (2 << self.losses);
        self.pending_lap = Some(PendingLap { lap, is_new, began: now, started_at: wall, lost_at });

        self.serial += 1;
        let monitor = self.key.node_id();
        let run = self.run;
        let serial = self.serial;
        let token = Token { monitor, run, serial, lap, hops: Vec::new(), passed_over: Vec::new() };
        MonitorStep::Start(self.hold(now, ring, token))
    }

    /// Returns the challenge with which to respond when another member offers the token.
    pub fn challenge(&self, now: Moment) -> TokenChallenge {
        TokenChallenge { run: self.run, elapsed: now.elapsed() }
    }

    /// Encodes and signs the token for the member that responded with `challenge`. The message
    /// consists of the version (1 byte), the sender (32), the signature (64) and the signed data.
    pub fn sign(&self, now: Moment, handover: &HeldToken, challenge: TokenChallenge) -> Vec<u8> {
        let held = now.since(handover.arrived_at);
        let delivery = SignedTokenPayload { token: handover.token.clone(), challenge, held };
        // Encoding cannot fail. If it did, the receiver would reject the empty data.
        let signed = postcard::to_allocvec(&delivery).unwrap_or_default();
        let signature = self.key.sign(SigningDomain::RingToken, &signed).to_bytes();
        [&[VERSION][..], self.key.node_id().as_bytes(), &signature, &signed].concat()
    }

    /// Verifies a token that another member has passed on, and records this member's hop in it.
    ///
    /// # Errors
    ///
    /// Fails if the token is forged, replayed or a duplicate. The rejection is counted.
    pub fn receive(
        &mut self,
        now: Moment,
        ring: &Ring,
        bytes: &[u8],
    ) -> Result<ArrivalActions, TokenError> {
        let arrival = self.accept(now, ring, bytes);
        match arrival {
            Ok(_) => {}
            Err(TokenError::Forged) => self.counts.forged += 1,
            Err(TokenError::Replayed) => self.counts.replayed += 1,
            Err(TokenError::Duplicate) => self.counts.duplicate += 1,
        }
        arrival
    }

    /// Records that the running `tick` hook has finished. Returns the next tick whose hook should
    /// run.
    pub fn finish_tick(&mut self) -> Option<Tick> {
        self.backlog.pop_front();
        self.backlog.front().copied()
    }

    fn accept(
        &mut self,
        now: Moment,
        ring: &Ring,
        bytes: &[u8],
    ) -> Result<ArrivalActions, TokenError> {
        let me = ring.member(self.key.node_id()).ok_or(TokenError::Replayed)?;
        let SignedTokenPayload { mut token, challenge, held } =
            verify_delivery(ring, bytes).ok_or(TokenError::Forged)?;

        let age = now.elapsed().checked_sub(challenge.elapsed);
        let age = age.filter(|age| challenge.run == self.run && *age <= HOP_TIMEOUT);
        let age = age.ok_or(TokenError::Replayed)?;

        let pending_lap = if token.monitor == me.id {
            let is_awaited = token.run == self.run && token.serial == self.serial;
            if !is_awaited {
                return Err(TokenError::Duplicate);
            }
            Some(self.pending_lap.take().ok_or(TokenError::Duplicate)?)
        } else {
            self.remember(&token)?;
            None
        };

        // This is how a new or returning monitor learns how far the others have counted.
        token.lap = token.lap.max(self.lap);
        let tick = self.tick(token.lap);
        token.hops.push(Hop {
            member: me.name.clone(),
            // Sender and receiver have each measured a round trip, and both include the challenge's
            // transit.
            time_ms: millis(held.saturating_add(age / 2)),
            ticks: self.counts.ticks,
            ticks_dropped: self.counts.ticks_dropped,
        });

        let Some(pending_lap) = pending_lap else {
            return Ok(ArrivalActions { tick, onward: Some(self.hold(now, ring, token)) });
        };
        self.finish_lap(now, &pending_lap, token);
        Ok(ArrivalActions { tick, onward: None })
    }

    fn remember(&mut self, token: &Token) -> Result<(), TokenError> {
        if self.seen.iter().any(|(run, serial)| *run == token.run && *serial >= token.serial) {
            return Err(TokenError::Duplicate);
        }

        self.seen.retain(|(run, _)| *run != token.run);
        self.seen.push_front((token.run, token.serial));
        self.seen.truncate(MONITORS_REMEMBERED);
        Ok(())
    }

    fn tick(&mut self, lap: u64) -> Option<Tick> {
        if lap == self.lap {
            return None;
        }

        self.lap = lap;
        self.counts.ticks += 1;
        if self.backlog.len() == BACKLOG_MAX {
            self.counts.ticks_dropped += 1;
            return None;
        }

        let tick = Tick { lap, ticks: self.counts.ticks };
        self.backlog.push_back(tick);
        if self.backlog.len() == 1 { Some(tick) } else { None }
    }

    fn hold(&self, now: Moment, ring: &Ring, token: Token) -> HeldToken {
        let next_members = ring.between(self.key.node_id(), token.monitor);
        HeldToken { token, arrived_at: now, next_members, tried: None }
    }

    fn finish_lap(&mut self, now: Moment, pending_lap: &PendingLap, token: Token) {
        let time = now.since(pending_lap.began);
        self.losses = 0;
        self.trip_time = time;

        // A different number was raised during the lap, so the earlier members have not seen it
        // yet.
        if token.lap == pending_lap.lap {
            self.completed = Some(pending_lap.lap);
            if pending_lap.is_new {
                let Token { lap, hops, passed_over, .. } = token;
                let started_at = pending_lap.started_at;
                let time_ms = millis(time);
                self.latest =
                    Some((Lap { lap, started_at, time_ms, hops, passed_over }, pending_lap.began));
            }
        }
    }
}

fn verify_delivery(ring: &Ring, bytes: &[u8]) -> Option<SignedTokenPayload> {
    let (sender, rest) = bytes.strip_prefix(&[VERSION])?.split_first_chunk::<32>()?;
    let (signature, signed) = rest.split_first_chunk()?;
    let sender = ring.0.iter().find(|member| member.id.as_bytes() == sender)?;

    let signature = Signature::from_bytes(*signature);
    if !sender.id.verify(SigningDomain::RingToken, signed, &signature) {
        return None;
    }
    postcard::from_bytes(signed).ok()
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests;
