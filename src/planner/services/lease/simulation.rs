//! Runs the rules of the lease among an owner and three possible grantors, with cuts, one-way links, delays,
//! reboots, hung agents, changing terms, failovers that fail, and clocks that drift by 5 %. The old owner
//! must never write after a failover. It does not learn of one, as if the cut lasted for ever.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_model::NodeId;
use raptor_model::identity::testing::key;
use raptor_model::lease::{Grantors, Tenure};

use super::*;

const SEEDS: u64 = 3000;
const SECONDS: u64 = 1800;
const OWNER: usize = 0;
const MEMBERS: usize = 4;

/// What an implementation could leave out. The simulation must find two writers with each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shortcut {
    NoWitness,
    FenceInsideAgent,
    EngineRestartsTask,
    RevocationNotOnDisk,
    NoWaitAfterRestart,
    LeaseCountedFromAnswer,
    NewTermsWithoutRelease,
}

#[derive(Debug, Clone, Copy)]
enum Message {
    Request(Lease, LeaseAction, Moment),
    Answer(Lease, LeaseState, Moment),
    Revoke(Lease),
    Revoked(Lease),
}

#[derive(Default)]
struct Member {
    rate: f64,
    booted_at: u64,
    /// Its machine is off until then, and its agent hangs until `hangs_until`.
    off_until: u64,
    hangs_until: u64,
    /// An answer goes to the process that has asked.
    agent: u64,
    memory: Option<GrantorRecord>,
    disk: Option<GrantorRecord>,
    granted_at: Option<Moment>,
    /// When the failover that it carries out will end.
    failover_ends: Option<u64>,
}

struct World {
    rng: SmallRng,
    shortcut: Option<Shortcut>,
    nodes: [NodeId; MEMBERS],
    second: u64,
    members: [Member; MEMBERS],
    /// From and to.
    cuts: BTreeSet<(usize, usize)>,
    /// Arrival, sender, receiver, and the owner's agent.
    messages: Vec<(u64, usize, usize, u64, Message)>,
    wanted: Option<LeaseTerms>,
    holder: LeaseHolder,
    disk: HolderRecord,
    /// What the lease's file says.
    fence: Option<Moment>,
    is_writing: bool,
    has_failed_over: bool,
}

impl World {
    fn new(seed: u64, shortcut: Option<Shortcut>, nodes: [NodeId; MEMBERS]) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let members = [(); MEMBERS].map(|()| Member {
            rate: rng.random_range(0.95..1.05),
            granted_at: Some(Moment::START),
            ..Member::default()
        });
        let mut world = Self {
            rng,
            shortcut,
            nodes,
            second: 0,
            members,
            cuts: BTreeSet::new(),
            messages: Vec::new(),
            wanted: None,
            holder: LeaseHolder::default(),
            disk: HolderRecord::default(),
            fence: None,
            is_writing: false,
            has_failed_over: false,
        };
        world.choose_terms();
        world
    }

    fn takes(&self, shortcut: Shortcut) -> bool {
        self.shortcut == Some(shortcut)
    }

    fn now(&self, member: usize) -> Moment {
        let Member { rate, booted_at, .. } = self.members[member];
        Moment::at(Duration::from_secs(self.second.saturating_sub(booted_at)).mul_f64(rate))
    }

    fn is_on(&self, member: usize) -> bool {
        self.members[member].off_until <= self.second
    }

    fn works(&self, member: usize) -> bool {
        self.is_on(member) && self.members[member].hangs_until <= self.second
    }

    fn index(&self, node: NodeId) -> usize {
        self.nodes.iter().position(|it| *it == node).unwrap()
    }

    fn choose_terms(&mut self) {
        let standby = self.rng.random_range(1..MEMBERS);
        let witness = (standby + self.rng.random_range(0..MEMBERS - 2)) % (MEMBERS - 1) + 1;
        let grantors = Grantors { standby: self.nodes[standby], witness: self.nodes[witness] };
        let failover_ms = if self.rng.random_bool(0.8) { 120_000 } else { 40_000 };
        self.wanted = Some(LeaseTerms { grantors, failover_ms, tenure: Tenure::default() });
    }

    fn restart_agent(&mut self, index: usize) {
        let started = (!self.takes(Shortcut::NoWaitAfterRestart)).then(|| self.now(index));
        let member = &mut self.members[index];
        (member.memory, member.granted_at, member.failover_ends) = (member.disk, started, None);
        (member.agent, member.hangs_until) = (member.agent + 1, 0);
        if index == OWNER {
            self.holder = LeaseHolder::new(self.disk, self.fence);
        }
    }

    fn disturb(&mut self) {
        let (index, lasts) = (self.rng.random_range(0..MEMBERS), self.rng.random_range(1..300));
        let others = (0..MEMBERS).filter(|it| *it != index);
        match self.rng.random_range(0..1000) {
            0..4 => self.cuts.extend(others.flat_map(|it| [(it, index), (index, it)])),
            4..16 => drop(self.cuts.insert((index, self.rng.random_range(0..MEMBERS)))),
            16..20 => self.cuts.retain(|(from, to)| ![*from, *to].contains(&index)),
            20..24 => self.cuts.clear(),
            24..30 if self.is_on(index) => self.members[index].hangs_until = self.second + lasts,
            30..38 if self.is_on(index) => self.restart_agent(index),
            38..44 => {
                let member = &mut self.members[index];
                member.off_until = self.second + lasts / 3 + 1;
                member.booted_at = member.off_until;
                if index == OWNER {
                    (self.fence, self.is_writing) = (None, false);
                }
                self.restart_agent(index);
            }
            44..48 => self.choose_terms(),
            48 => self.wanted = None,
            _ => {}
        }
    }

    fn send(&mut self, (from, to): (usize, usize), agent: u64, message: Message) {
        let delay = if self.rng.random_bool(0.03) { self.rng.random_range(1..100) } else { 0 };
        if !self.cuts.contains(&(from, to)) {
            self.messages.push((self.second + delay, from, to, agent, message));
        }
    }

    fn silence(&self, index: usize) -> Duration {
        self.members[index].granted_at.map_or(Duration::MAX, |at| self.now(index).since(at))
    }

    fn store(&mut self, index: usize, record: GrantorRecord) {
        self.members[index].memory = Some(record);
        if record.state != LeaseState::Revoked || !self.takes(Shortcut::RevocationNotOnDisk) {
            self.members[index].disk = Some(record);
        }
    }

    fn revoke(&mut self, index: usize, lease: Lease) -> bool {
        let revoked =
            self.members[index].memory.and_then(|it| it.revoked(lease, self.silence(index)));
        revoked.inspect(|record| self.store(index, *record)).is_some()
    }

    fn begin_failover(&mut self, index: usize, lease: Lease) {
        if self.members[index].failover_ends.is_none() && self.revoke(index, lease) {
            self.members[index].failover_ends = Some(self.second + self.rng.random_range(0..20));
        }
    }

    fn receive(&mut self, (from, to): (usize, usize), agent: u64, message: Message) {
        match message {
            Message::Request(lease, action, asked_at) => {
                let record = GrantorRecord::after(self.members[to].memory, lease, action);
                let state = record
                    .inspect(|it| self.store(to, *it))
                    .map_or(LeaseState::Revoked, |it| it.state);
                if state == LeaseState::Granted {
                    self.members[to].granted_at = Some(self.now(to));
                }
                self.send((to, from), agent, Message::Answer(lease, state, asked_at));
            }
            Message::Answer(lease, state, asked_at) if agent == self.members[OWNER].agent => {
                let is_late = self.takes(Shortcut::LeaseCountedFromAnswer);
                self.holder.take_answer(
                    lease,
                    if is_late { self.now(OWNER) } else { asked_at },
                    state,
                );
            }
            Message::Revoke(lease) if self.revoke(to, lease) => {
                self.send((to, from), agent, Message::Revoked(lease));
            }
            Message::Revoked(lease) if agent == self.members[to].agent => {
                self.begin_failover(to, lease);
            }
            _ => {}
        }
    }

    fn run_owner(&mut self) {
        let now = self.now(OWNER);
        if self.takes(Shortcut::NewTermsWithoutRelease) && self.holder.record().terms != self.wanted
        {
            self.holder.abandon();
        }
        // The disk may be full.
        if self.rng.random_bool(0.5) {
            let proposed = self.wanted.and_then(|terms| self.holder.propose(terms, 0));
            self.disk = proposed.unwrap_or(self.holder.record());
            if proposed.is_some() && self.rng.random_bool(0.1) {
                return self.restart_agent(OWNER);
            }
            if let Some(record) = proposed {
                self.holder.begin(record, now);
            }
        }
        self.fence = Some(self.holder.expiry(now));
        self.is_writing = self.fence > Some(now);
        if let Some((lease, action)) =
            self.holder.request(self.wanted).filter(|_| self.second.is_multiple_of(5))
        {
            for grantor in lease.terms.grantors.all() {
                let request = Message::Request(lease, action, now);
                self.send((OWNER, self.index(grantor)), self.members[OWNER].agent, request);
            }
        }
    }

    fn run_grantor(&mut self, index: usize) {
        if let Some(end) = self.members[index].failover_ends {
            if end <= self.second {
                self.has_failed_over |= self.rng.random_bool(0.7);
                self.members[index].failover_ends = None;
            }
            return;
        }
        let Some(record) = self.members[index].memory else { return };
        let (lease, grantors) = (record.lease, record.lease.terms.grantors);
        if self.takes(Shortcut::NoWitness) && self.index(grantors.standby) == index {
            self.begin_failover(index, lease);
        } else if self.index(grantors.witness) != index || self.has_failed_over {
        } else if let Some(record) =
            record.reinstated(self.silence(index)).filter(|_| self.rng.random_bool(0.2))
        {
            self.store(index, record);
        } else if record.revoked(lease, self.silence(index)).is_some() {
            self.send(
                (index, self.index(grantors.standby)),
                self.members[index].agent,
                Message::Revoke(lease),
            );
        }
    }

    fn step(&mut self) {
        self.second += 1;
        for (at, from, to, agent, message) in std::mem::take(&mut self.messages) {
            if at <= self.second && self.works(to) {
                self.receive((from, to), agent, message);
            } else if at > self.second || self.is_on(to) {
                self.messages.push((at, from, to, agent, message));
            }
        }
        let boots = self.members[OWNER].off_until == self.second;
        if self.works(OWNER) {
            self.run_owner();
        } else if !self.takes(Shortcut::FenceInsideAgent) {
            self.is_writing &= self.fence > Some(self.now(OWNER));
        }
        self.is_writing |= boots && self.takes(Shortcut::EngineRestartsTask);
        for index in 1..MEMBERS {
            if self.works(index) {
                self.run_grantor(index);
            }
        }
    }

    /// Returns false if there were two writers.
    fn run(&mut self) -> bool {
        (0..SECONDS).all(|_| {
            self.disturb();
            self.step();
            !(self.has_failed_over && self.is_writing)
        })
    }

    /// Mends all, and returns whether the owner has a lease on the wanted terms from both grantors then.
    fn recovers(&mut self) -> bool {
        self.cuts.clear();
        self.choose_terms();
        (0..600).for_each(|_| self.step());
        let lease =
            self.holder.lease().filter(|it| Some(it.terms) == self.wanted && self.is_writing);
        let is_granted = |lease: Lease| {
            let record = Some(GrantorRecord { lease, state: LeaseState::Granted });
            lease.terms.grantors.all().all(|node| self.members[self.index(node)].memory == record)
        };
        self.has_failed_over || lease.is_some_and(is_granted)
    }
}

fn nodes() -> [NodeId; MEMBERS] {
    [1, 2, 3, 4].map(|number| key(number).node_id())
}

#[test]
fn old_owner_never_writes_after_a_failover_and_gets_its_lease_back_without_one() {
    let (nodes, mut failovers) = (nodes(), 0);
    for seed in 0..SEEDS {
        let mut world = World::new(seed, None, nodes);
        assert!(world.run(), "two writers with seed {seed} at {} s", world.second);
        failovers += u64::from(world.has_failed_over);
        assert!(world.has_failed_over || world.recovers(), "no lease with seed {seed}");
    }
    println!("{failovers} failovers in {SEEDS} runs");
    assert!((SEEDS / 4..SEEDS).contains(&failovers), "{failovers}");
}

#[test]
fn each_shortcut_leads_to_two_writers() {
    use Shortcut::*;
    let nodes = nodes();
    for shortcut in [
        NoWitness,
        FenceInsideAgent,
        EngineRestartsTask,
        RevocationNotOnDisk,
        NoWaitAfterRestart,
        LeaseCountedFromAnswer,
        NewTermsWithoutRelease,
    ] {
        let found = (0..SEEDS).find(|seed| !World::new(*seed, Some(shortcut), nodes).run());
        println!("{shortcut:?}: seed {found:?}");
        assert!(found.is_some(), "{shortcut:?}");
    }
}
