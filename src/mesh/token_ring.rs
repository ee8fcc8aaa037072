//! The token that goes round ring 0 while somebody watches. `docs/internals/ring.md` describes the protocol.
//!
//! The first member of the ring that answers is the monitor, as in IEEE 802.5: it sends the token out for one
//! lap at a time, when a watcher asks. A member ticks once for each number of a lap, and a lap is repeated
//! until it has come back. So the counts stay together whatever happens to tokens, also while two members
//! take themselves for the monitor.

use std::collections::VecDeque;
use std::net::Ipv6Addr;
use std::time::Duration;

use raptor_model::{Moment, Name, NodeId, SecretKey, Signature, SigningDomain, Timestamp};
use serde::{Deserialize, Serialize};

use crate::ring_topology::position;

/// A member that needs longer to answer or to take the token is passed over.
pub const HOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The monitor allows so much for each hop, or what the last lap took if that is more.
const HOP_EXPECTED: Duration = Duration::from_millis(50);

/// The wait for a token doubles with each one that is lost, this often.
const DOUBLINGS_MAX: u32 = 3;

/// Most ticks that wait for their hook.
const BACKLOG_MAX: usize = 64;

const MONITORS_REMEMBERED: usize = 16;

const VERSION: u8 = 1;

/// One round of the token, as watchers see it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Lap {
    pub lap: u64,
    /// By the monitor's clock.
    pub started_at: Timestamp,
    pub time_ms: f64,
    /// In the order of arrival. The monitor is the last.
    pub hops: Vec<Hop>,
    pub passed_over: Vec<Name>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hop {
    pub member: Name,
    /// From the arrival at the member before it, with the wait for those that were passed over.
    pub time_ms: f64,
    /// Since its agent started.
    pub ticks: u64,
    /// Those of them that did not run the hook, because earlier ones took too long.
    pub ticks_dropped: u64,
}

#[derive(Debug, Clone)]
pub struct RingMember {
    pub id: NodeId,
    pub name: Name,
    pub is_alive: bool,
}

/// Ring 0 as one member sees it.
#[derive(Debug, Clone)]
pub struct Ring(Vec<RingMember>);

impl Ring {
    pub fn new(mut members: Vec<RingMember>) -> Self {
        members.sort_by_cached_key(|member| place(member.id));
        Self(members)
    }

    /// The first of these that answers is the monitor.
    pub fn living(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(|member| member.is_alive).map(|member| member.id)
    }

    pub fn member(&self, id: NodeId) -> Option<&RingMember> {
        self.0.iter().find(|member| member.id == id)
    }

    /// The members after `own`, up to and with `monitor`.
    fn between(&self, own: NodeId, monitor: NodeId) -> VecDeque<RingMember> {
        let (from, to) = (place(own), place(monitor));
        let start = self.0.partition_point(|member| place(member.id) <= from);
        let end = self.0.partition_point(|member| place(member.id) <= to);
        let count = if from < to { end - start } else { self.0.len() + end - start };
        self.0.iter().cycle().skip(start).take(count).cloned().collect()
    }
}

fn place(id: NodeId) -> (u64, Ipv6Addr) {
    let address = id.address();
    (position(0, address), address)
}

/// What a member answers when it is offered the token. A token is signed with it, and so is good only for
/// this run of this agent, and only for [`HOP_TIMEOUT`] by its own clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenChallenge {
    run: u64,
    elapsed: Duration,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Token {
    monitor: NodeId,
    /// The run of the monitor's agent, and the number of this token in that run.
    run: u64,
    serial: u64,
    lap: u64,
    hops: Vec<Hop>,
    passed_over: Vec<Name>,
}

/// What the sender signs.
#[derive(Serialize, Deserialize)]
struct Delivery {
    token: Token,
    challenge: TokenChallenge,
    /// From the arrival at the sender until it had the challenge.
    held: Duration,
}

/// A token that this member holds, and the members that it can go to.
#[derive(Debug)]
pub struct Handover {
    token: Token,
    arrived_at: Moment,
    rest: VecDeque<RingMember>,
    tried: Option<Name>,
}

impl Handover {
    /// Whom to offer the token. Asking again passes that member over. None: the token ends here.
    pub fn next_member(&mut self) -> Option<NodeId> {
        self.token.passed_over.extend(self.tried.take());
        while let Some(member) = self.rest.pop_front() {
            if member.is_alive || member.id == self.token.monitor {
                self.tried = Some(member.name);
                return Some(member.id);
            }
            self.token.passed_over.push(member.name);
        }
        None
    }
}

/// Why a token was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token is not signed by a member of the ring")]
    Forged,
    #[error("the token is too old, or was meant for another member")]
    Replayed,
    /// The sender drops it too: another copy is ahead.
    #[error("this token or a later one has been here")]
    Duplicate,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenCounts {
    pub ticks: u64,
    pub ticks_dropped: u64,
    pub forged: u64,
    pub replayed: u64,
    pub duplicate: u64,
}

/// An arrival whose hook has to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tick {
    pub lap: u64,
    pub ticks: u64,
}

#[derive(Debug)]
pub struct Arrival {
    /// A tick while no hook runs. Others wait for [`Station::finish_tick`].
    pub tick: Option<Tick>,
    /// None at the monitor.
    pub onward: Option<Handover>,
}

/// What a watcher's request leads to at the monitor.
#[derive(Debug)]
pub enum MonitorStep {
    Answer(Lap),
    /// Send the token out, unless a member before this one answers.
    Start(Handover),
    /// Ask again then, or when a token has come back.
    Wait(Moment),
}

/// The monitor's token that is under way.
struct Trip {
    lap: u64,
    /// False for a lap of another monitor, which is repeated for the members that it may have missed.
    is_new: bool,
    began: Moment,
    started_at: Timestamp,
    lost_at: Moment,
}

/// One member's part of the protocol. It has no timer: only watchers and tokens make it act.
pub struct Station {
    key: SecretKey,
    run: u64,
    /// The last lap for which this member has ticked.
    lap: u64,
    counts: TokenCounts,
    /// The first is the one whose hook runs.
    backlog: VecDeque<Tick>,
    /// The runs of the latest monitors, each with its highest serial.
    seen: VecDeque<(u64, u64)>,

    serial: u64,
    trip: Option<Trip>,
    losses: u32,
    trip_time: Duration,
    /// The last lap that this member sent out and got back.
    completed: Option<u64>,
    /// The last new one among them, and when it began.
    latest: Option<(Lap, Moment)>,
}

impl Station {
    /// `run` is a random number.
    pub fn new(key: SecretKey, run: u64) -> Self {
        Self {
            key,
            run,
            lap: 0,
            counts: TokenCounts::default(),
            backlog: VecDeque::new(),
            seen: VecDeque::new(),
            serial: 0,
            trip: None,
            losses: 0,
            trip_time: Duration::ZERO,
            completed: None,
            latest: None,
        }
    }

    pub fn counts(&self) -> TokenCounts {
        self.counts
    }

    /// The number of the last lap that this member has for watchers; 0 if none.
    pub fn latest_lap(&self) -> u64 {
        self.latest.as_ref().map_or(0, |(lap, _)| lap.lap)
    }

    /// A watcher has seen the lap `seen` of this monitor, and wants one `every` so often.
    pub fn watch(
        &mut self,
        (now, wall): (Moment, Timestamp),
        ring: &Ring,
        seen: u64,
        every: Duration,
    ) -> MonitorStep {
        match (&self.latest, &self.trip) {
            (Some((lap, _)), _) if lap.lap != seen => return MonitorStep::Answer(lap.clone()),
            (_, Some(trip)) if now < trip.lost_at => return MonitorStep::Wait(trip.lost_at),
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
        self.trip = Some(Trip { lap, is_new, began: now, started_at: wall, lost_at });
        self.serial += 1;
        let (monitor, run, serial) = (self.key.node_id(), self.run, self.serial);
        let token = Token { monitor, run, serial, lap, hops: Vec::new(), passed_over: Vec::new() };
        MonitorStep::Start(self.hold(now, ring, token))
    }

    pub fn challenge(&self, now: Moment) -> TokenChallenge {
        TokenChallenge { run: self.run, elapsed: now.elapsed() }
    }

    /// The token for the member that answered with `challenge`: version (1), sender (32), signature (64), and
    /// the signed rest.
    pub fn sign(&self, now: Moment, handover: &Handover, challenge: TokenChallenge) -> Vec<u8> {
        let held = now.since(handover.arrived_at);
        let delivery = Delivery { token: handover.token.clone(), challenge, held };
        // Encoding cannot fail; the receiver would refuse an empty rest.
        let signed = postcard::to_allocvec(&delivery).unwrap_or_default();
        let signature = self.key.sign(SigningDomain::RingToken, &signed).to_bytes();
        [&[VERSION][..], self.key.node_id().as_bytes(), &signature, &signed].concat()
    }

    pub fn receive(
        &mut self,
        now: Moment,
        ring: &Ring,
        bytes: &[u8],
    ) -> Result<Arrival, TokenError> {
        let arrival = self.accept(now, ring, bytes);
        match arrival {
            Ok(_) => {}
            Err(TokenError::Forged) => self.counts.forged += 1,
            Err(TokenError::Replayed) => self.counts.replayed += 1,
            Err(TokenError::Duplicate) => self.counts.duplicate += 1,
        }
        arrival
    }

    /// The hook of a tick has ended. Returns the next tick.
    pub fn finish_tick(&mut self) -> Option<Tick> {
        self.backlog.pop_front();
        self.backlog.front().copied()
    }

    fn accept(&mut self, now: Moment, ring: &Ring, bytes: &[u8]) -> Result<Arrival, TokenError> {
        let me = ring.member(self.key.node_id()).ok_or(TokenError::Replayed)?;
        let Delivery { mut token, challenge, held } =
            open(ring, bytes).ok_or(TokenError::Forged)?;
        let age = now.elapsed().checked_sub(challenge.elapsed);
        let age = age.filter(|age| challenge.run == self.run && *age <= HOP_TIMEOUT);
        let age = age.ok_or(TokenError::Replayed)?;
        let trip = if token.monitor == me.id {
            let is_awaited = (token.run, token.serial) == (self.run, self.serial);
            Some(self.trip.take_if(|_| is_awaited).ok_or(TokenError::Duplicate)?)
        } else {
            self.remember(&token)?;
            None
        };
        // A monitor that is new or was away learns so how far the others have counted.
        token.lap = token.lap.max(self.lap);
        let tick = self.tick(token.lap);
        token.hops.push(Hop {
            member: me.name.clone(),
            // Each of the two has measured a round trip, and the way of the challenge is in both.
            time_ms: millis(held.saturating_add(age / 2)),
            ticks: self.counts.ticks,
            ticks_dropped: self.counts.ticks_dropped,
        });
        let Some(trip) = trip else {
            return Ok(Arrival { tick, onward: Some(self.hold(now, ring, token)) });
        };
        self.finish_trip(now, &trip, token);
        Ok(Arrival { tick, onward: None })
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
        (self.backlog.len() == 1).then_some(tick)
    }

    fn hold(&self, now: Moment, ring: &Ring, token: Token) -> Handover {
        let rest = ring.between(self.key.node_id(), token.monitor);
        Handover { token, arrived_at: now, rest, tried: None }
    }

    fn finish_trip(&mut self, now: Moment, trip: &Trip, token: Token) {
        let time = now.since(trip.began);
        (self.losses, self.trip_time) = (0, time);
        // Otherwise the number was raised on the way, and the members before that place have not had it.
        if token.lap == trip.lap {
            self.completed = Some(trip.lap);
            if trip.is_new {
                let Token { lap, hops, passed_over, .. } = token;
                let (started_at, time_ms) = (trip.started_at, millis(time));
                self.latest =
                    Some((Lap { lap, started_at, time_ms, hops, passed_over }, trip.began));
            }
        }
    }
}

fn open(ring: &Ring, bytes: &[u8]) -> Option<Delivery> {
    let (sender, rest) = bytes.strip_prefix(&[VERSION])?.split_first_chunk::<32>()?;
    let (signature, signed) = rest.split_first_chunk()?;
    let sender = ring.0.iter().find(|member| member.id.as_bytes() == sender)?;
    let signature = Signature::from_bytes(*signature);
    let is_signed = sender.id.verify(SigningDomain::RingToken, signed, &signature);
    is_signed.then(|| postcard::from_bytes(signed).ok())?
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests;
