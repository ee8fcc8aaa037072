//! Simulates one shard, which is the set of members that one core handles.
//!
//! Every packet takes at least one step, so members cannot affect each other within a step. All
//! shards simulate the same step at the same time, each with its own members, and then collect the
//! packets from the others. The events of a step are ordered by receiver, time and sender, and
//! every member draws the delays of its own packets. So the result does not depend on the speed or
//! number of the cores.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use raptor_mesh::LinkHealth;
use raptor_mesh::gossip::{Gossip, GossipOutput};
use raptor_model::{Moment, NodeId};

/// The range of one-way delays.
const DELAY_MS: std::ops::Range<u64> = STEP_MS..40;

/// The length of a step. The longer it is, the more evenly the shards are loaded.
const STEP_MS: u64 = 10;

/// The number of future steps that have a slot of their own. Later events wait in the last slot,
/// and are rescheduled from there.
const SLOTS: u64 = 1 << 10;

/// How often a shard polls another shard's clock, for about 20 us in total, before it yields its
/// core. If the other shard is still late, it has probably been descheduled.
const SPINS: u32 = 1_000;
const PAUSE: Duration = Duration::from_micros(50);

#[derive(PartialEq, Eq)]
enum Mail {
    Timeout,
    Packet(Vec<u8>),
    Request(Vec<u8>),
    Response(Vec<u8>),
}

/// An event at one member.
#[derive(PartialEq, Eq)]
struct Event {
    due: Moment,
    to: usize,
    from: usize,
    /// The number of events that the sender has sent before.
    sequence: u64,
    mail: Mail,
}

impl Ord for Event {
    /// The heap returns the greatest event first, so the earliest one is the greatest. All events
    /// of a step for the same member are adjacent, so that its data stays in the CPU cache.
    fn cmp(&self, other: &Self) -> Ordering {
        let key = |event: &Self| (event.to, event.due, event.from, event.sequence);
        key(other).cmp(&key(self))
    }
}

impl PartialOrd for Event {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A clock with a cache line of its own.
#[repr(align(128))]
struct Clock(AtomicU64);

/// The state that all shards share.
pub(crate) struct Post {
    ids: Vec<NodeId>,
    numbers: HashMap<NodeId, usize>,
    /// For each shard, the events that members of other shards have sent to it.
    boxes: Vec<Mutex<Vec<Event>>>,
    /// The current step of each shard.
    clocks: Vec<Clock>,
}

impl Post {
    pub(crate) fn new(ids: Vec<NodeId>, shard_count: usize) -> Self {
        Self {
            numbers: ids.iter().copied().zip(0..).collect(),
            ids,
            boxes: (0..shard_count).map(|_| Mutex::default()).collect(),
            clocks: (0..shard_count).map(|_| Clock(AtomicU64::new(0))).collect(),
        }
    }

    pub(crate) fn id(&self, number: usize) -> NodeId {
        self.ids[number]
    }

    pub(crate) fn number(&self, id: NodeId) -> usize {
        self.numbers[&id]
    }

    /// Waits until all shards have reached `step`.
    fn wait_for_all(&self, step: u64) {
        for clock in &self.clocks {
            let mut spins = 0;
            while clock.0.load(Acquire) < step {
                spins += 1;
                if spins < SPINS {
                    std::hint::spin_loop();
                } else {
                    std::thread::sleep(PAUSE);
                }
            }
        }
    }
}

struct Member {
    gossip: Option<Gossip>,
    armed: Option<Moment>,
    delays: SmallRng,
    sent: u64,
}

pub(crate) struct Shard {
    number: usize,
    members: Vec<Member>,
    /// The events of each step.
    slots: Vec<Vec<Event>>,
    /// The events of the current step.
    present: BinaryHeap<Event>,
    /// The current step, or between two steps the next one.
    step: u64,
    pub(crate) delivered: u64,
}

fn step(moment: Moment) -> u64 {
    u64::try_from(moment.elapsed().as_millis()).unwrap() / STEP_MS
}

impl Shard {
    pub(crate) fn new(number: usize) -> Self {
        Self {
            number,
            members: Vec::new(),
            slots: (0..SLOTS).map(|_| Vec::new()).collect(),
            present: BinaryHeap::new(),
            step: 0,
            delivered: 0,
        }
    }

    pub(crate) fn add(&mut self, delays: SmallRng) {
        self.members.push(Member { gossip: None, armed: None, delays, sent: 0 });
    }

    pub(crate) fn gossip(&self, number: usize, shard_count: usize) -> Option<&Gossip> {
        self.members[number / shard_count].gossip.as_ref()
    }

    /// Replaces a member's state. `None` stops the member.
    pub(crate) fn set(&mut self, post: &Post, now: Moment, number: usize, gossip: Option<Gossip>) {
        let member = &mut self.members[number / post.boxes.len()];
        member.gossip = gossip;
        member.armed = None;
        self.flush(post, now, number);
    }

    pub(crate) fn run(&mut self, post: &Post, from: Moment, until: Moment) {
        for step in step(from)..step(until) {
            post.wait_for_all(step);
            self.step = step;
            let sent = std::mem::take(&mut *post.boxes[self.number].lock().unwrap());
            for event in sent {
                self.schedule(event);
            }
            self.present.extend(self.slots[slot(step)].drain(..));
            while let Some(event) = self.present.pop() {
                self.handle(post, event);
            }
            post.clocks[self.number].0.store(step + 1, Release);
        }
        self.step = step(until);
    }

    fn schedule(&mut self, event: Event) {
        let due = step(event.due);
        if due <= self.step {
            self.present.push(event);
        } else {
            self.slots[slot(due.min(self.step + SLOTS - 1))].push(event);
        }
    }

    fn send(&mut self, post: &Post, now: Moment, from: usize, to: usize, mail: Mail) {
        let shard_count = post.boxes.len();
        let member = &mut self.members[from / shard_count];
        member.sent += 1;
        let due = now + Duration::from_millis(member.delays.random_range(DELAY_MS));
        let event = Event { due, to, from, sequence: member.sent, mail };
        if to % shard_count == self.number {
            self.schedule(event);
        } else {
            post.boxes[to % shard_count].lock().unwrap().push(event);
        }
    }

    fn handle(&mut self, post: &Post, event: Event) {
        if step(event.due) > self.step {
            self.schedule(event);
            return;
        }
        let now = event.due;
        let number = event.to;
        let from = event.from;
        let member = &mut self.members[number / post.boxes.len()];
        let Some(gossip) = &mut member.gossip else { return };
        let source = post.ids[from];
        self.delivered += u64::from(event.mail != Mail::Timeout);
        let reply = match event.mail {
            Mail::Timeout => {
                if member.armed != Some(now) {
                    return;
                }
                member.armed = None;
                if gossip.poll_timeout().is_some_and(|due| due <= now) {
                    gossip.handle_timeout(now, |_| LinkHealth::Closed);
                }
                None
            }
            Mail::Packet(packet) => {
                gossip.handle_packet(now, source, &packet);
                None
            }
            Mail::Request(request) => {
                let response = gossip.handle_exchange_request(now, source, &request);
                response.ok().map(Mail::Response)
            }
            Mail::Response(response) => {
                let next = gossip.handle_exchange_response(now, source, &response);
                next.ok().flatten().map(Mail::Request)
            }
        };
        if let Some(mail) = reply {
            self.send(post, now, number, from, mail);
        }
        self.flush(post, now, number);
    }

    fn flush(&mut self, post: &Post, now: Moment, number: usize) {
        let place = number / post.boxes.len();
        loop {
            let Some(gossip) = &mut self.members[place].gossip else { return };
            let (to, mail) = match gossip.poll_output() {
                Some(GossipOutput::Send { to, packet }) => (to, Mail::Packet(packet)),
                Some(GossipOutput::WantExchange { with }) => {
                    (with, Mail::Request(gossip.exchange_request()))
                }
                Some(_) => continue,
                None => break,
            };
            self.send(post, now, number, post.number(to), mail);
        }
        let member = &mut self.members[place];
        let due = member.gossip.as_ref().and_then(Gossip::poll_timeout);
        if let Some(due) = due.map(|due| due.max(now))
            && member.armed.is_none_or(|armed| due < armed)
        {
            member.armed = Some(due);
            self.schedule(Event {
                due,
                to: number,
                from: number,
                sequence: 0,
                mail: Mail::Timeout,
            });
        }
    }
}

fn slot(step: u64) -> usize {
    usize::try_from(step % SLOTS).unwrap()
}
