//! Simulates the lease protocol among an owner, three members that may be its grantors, and a bucket.
//!
//! The faults are network partitions, one-way links, delays, reboots, hung agents, changing terms,
//! failovers that fail, clocks that drift by 5 %, and those of the [`bucket`]. The old owner must
//! never write after a failover. It never learns of the failover, as if the partition lasted for ever.

mod bucket;

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_model::NodeId;
use raptor_model::identity::testing::key;
use raptor_model::lease::{BucketId, Grantor, Grantors, OwnerTenure};

use self::bucket::{Bucket, BucketMessage};
use super::bucket::BucketWatch;
use super::*;

const SEEDS: u64 = 3000;
const SECONDS: u64 = 1800;
const OWNER: usize = 0;
const MEMBERS: usize = 4;
/// The index of the bucket as a sender or receiver of messages.
const BUCKET: usize = MEMBERS;

/// A safeguard that the simulation can leave out of the lease protocol. Without any one of them, it
/// must find a run in which two members write the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OmittedSafeguard {
    NoWitness,
    FenceInsideAgent,
    EngineRestartsTask,
    RevocationNotOnDisk,
    NoWaitAfterRestart,
    LeaseCountedFromResponse,
    NewTermsWithoutRelease,
    StoreIgnoresConditions,
    RenewalKeepsVersion,
    NoWaitAtBucket,
    MissingRecordCreatedLate,
    RenewalWithoutWrite,
}

#[derive(Debug, Clone, Copy)]
enum Message {
    Request(Lease, LeaseAction, Moment),
    Response(Lease, LeaseState, Moment),
    Revoke(Lease),
    Revoked(Lease),
    Bucket(BucketMessage),
}

/// A message on its way between two members, which are indexes into [`World::members`].
#[derive(Clone, Copy)]
struct Envelope {
    /// The simulated second at which the message arrives.
    arrives_at: u64,
    from: usize,
    to: usize,
    /// The [`Member::agent`] of the member that began the exchange.
    agent: u64,
    message: Message,
}

#[derive(Default)]
struct Member {
    /// The speed of the member's clock, relative to the simulated time.
    rate: f64,
    booted_at: u64,
    /// The simulated second until which the machine is off.
    off_until: u64,
    /// The simulated second until which the agent hangs.
    hangs_until: u64,
    /// The number of agent restarts. A response reaches only the process that has sent the request.
    agent: u64,
    memory: Option<GrantorRecord>,
    disk: Option<GrantorRecord>,
    granted_at: Option<Moment>,
    watch: Option<BucketWatch<u64>>,
    /// The simulated second at which the member's failover finishes, if it is performing one.
    failover_ends: Option<u64>,
}

struct World {
    rng: SmallRng,
    shortcut: Option<OmittedSafeguard>,
    nodes: [NodeId; MEMBERS],
    /// The bucket, if this cluster has one. It is then the witness of most leases.
    bucket: Option<Bucket>,
    second: u64,
    members: [Member; MEMBERS],
    /// The links that drop all messages, as pairs of sender and receiver.
    cuts: BTreeSet<(usize, usize)>,
    messages: Vec<Envelope>,
    wanted: Option<LeaseTerms>,
    holder: LeaseHolder,
    disk: LeaseHolderRecord,
    /// The expiry time in the file that the fence reads, or `None` after a reboot.
    fence: Option<Moment>,
    is_writing: bool,
    has_failed_over: bool,
}

impl World {
    fn new(
        seed: u64,
        shortcut: Option<OmittedSafeguard>,
        nodes: [NodeId; MEMBERS],
        has_bucket: bool,
    ) -> Self {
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
            bucket: has_bucket.then(Bucket::default),
            second: 0,
            members,
            cuts: BTreeSet::new(),
            messages: Vec::new(),
            wanted: None,
            holder: LeaseHolder::default(),
            disk: LeaseHolderRecord::default(),
            fence: None,
            is_writing: false,
            has_failed_over: false,
        };
        world.choose_terms();
        world
    }

    fn takes(&self, shortcut: OmittedSafeguard) -> bool {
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
        self.nodes.iter().position(|other| *other == node).unwrap()
    }

    fn choose_terms(&mut self) {
        let standby = self.rng.random_range(1..MEMBERS);
        let witness = (standby + self.rng.random_range(0..MEMBERS - 2)) % (MEMBERS - 1) + 1;
        let witness = if self.bucket.is_some() && self.rng.random_bool(0.9) {
            Grantor::Bucket(BucketId::of_target("s3://backups").unwrap())
        } else {
            self.nodes[witness].into()
        };
        let grantors = Grantors { standby: self.nodes[standby], witness };
        let failover_ms = if self.rng.random_bool(0.8) { 120_000 } else { 40_000 };
        self.wanted = Some(LeaseTerms { grantors, failover_ms, tenure: OwnerTenure::default() });
    }

    fn restart_agent(&mut self, index: usize) {
        let started = if self.takes(OmittedSafeguard::NoWaitAfterRestart) {
            None
        } else {
            Some(self.now(index))
        };
        let member = &mut self.members[index];
        member.memory = member.disk;
        member.granted_at = started;
        member.watch = None;
        member.failover_ends = None;
        member.agent += 1;
        member.hangs_until = 0;
        if index == OWNER {
            self.holder = LeaseHolder::new(self.disk, self.fence);
        }
    }

    fn disturb(&mut self) {
        if self.bucket.is_some() {
            self.disturb_bucket();
        }

        let index = self.rng.random_range(0..MEMBERS);
        let lasts = self.rng.random_range(1..300);
        let others = (0..MEMBERS).filter(|other| *other != index);
        match self.rng.random_range(0..1000) {
            0..4 => self.cuts.extend(others.flat_map(|other| [(other, index), (index, other)])),
            4..16 => {
                self.cuts.insert((index, self.rng.random_range(0..MEMBERS)));
            }
            16..20 => self.cuts.retain(|(from, to)| ![*from, *to].contains(&index)),
            20..24 => self.cuts.clear(),
            24..30 if self.is_on(index) => self.members[index].hangs_until = self.second + lasts,
            30..38 if self.is_on(index) => self.restart_agent(index),
            38..44 => {
                let member = &mut self.members[index];
                member.off_until = self.second + lasts / 3 + 1;
                member.booted_at = member.off_until;
                if index == OWNER {
                    self.fence = None;
                    self.is_writing = false;
                }
                self.restart_agent(index);
            }
            44..48 => self.choose_terms(),
            48 => self.wanted = None,
            _ => {}
        }
    }

    fn send(&mut self, from: usize, to: usize, agent: u64, message: Message) {
        let delay = if self.rng.random_bool(0.03) { self.rng.random_range(1..100) } else { 0 };
        if !self.cuts.contains(&(from, to)) {
            self.messages.push(Envelope {
                arrives_at: self.second + delay,
                from,
                to,
                agent,
                message,
            });
        }
    }

    fn silence(&self, index: usize) -> Duration {
        self.members[index].granted_at.map_or(Duration::MAX, |at| self.now(index).since(at))
    }

    fn store(&mut self, index: usize, record: GrantorRecord) {
        self.members[index].memory = Some(record);
        if record.state != LeaseState::Revoked || !self.takes(OmittedSafeguard::RevocationNotOnDisk)
        {
            self.members[index].disk = Some(record);
        }
    }

    fn revoke(&mut self, index: usize, lease: Lease) -> bool {
        let Some(record) = self.members[index].memory else { return false };
        let Some(revoked) = record.revoked(lease, self.silence(index)) else { return false };
        self.store(index, revoked);
        true
    }

    fn begin_failover(&mut self, index: usize, lease: Lease) {
        if self.members[index].failover_ends.is_none() && self.revoke(index, lease) {
            self.members[index].failover_ends = Some(self.second + self.rng.random_range(0..20));
        }
    }

    fn receive(&mut self, envelope: &Envelope) {
        let Envelope { from, to, agent, message, .. } = *envelope;
        match message {
            Message::Request(lease, action, asked_at) => {
                let state =
                    match GrantorRecord::after_request(self.members[to].memory, lease, action) {
                        Some(record) => {
                            self.store(to, record);
                            record.state
                        }
                        None => LeaseState::Revoked,
                    };
                if state == LeaseState::Granted {
                    self.members[to].granted_at = Some(self.now(to));
                }
                self.send(to, from, agent, Message::Response(lease, state, asked_at));
            }
            Message::Response(lease, state, asked_at) if agent == self.members[OWNER].agent => {
                let is_late = self.takes(OmittedSafeguard::LeaseCountedFromResponse);
                self.holder.apply_response(
                    lease,
                    if is_late { self.now(OWNER) } else { asked_at },
                    state,
                );
            }
            Message::Revoke(lease) if self.revoke(to, lease) => {
                self.send(to, from, agent, Message::Revoked(lease));
            }
            Message::Revoked(lease) if agent == self.members[to].agent => {
                self.begin_failover(to, lease);
            }
            Message::Bucket(message) if to == BUCKET => self.serve_bucket(from, agent, message),
            Message::Bucket(message) if agent == self.members[to].agent => {
                self.receive_from_bucket(to, message);
            }
            _ => {}
        }
    }

    fn run_owner(&mut self) {
        let now = self.now(OWNER);
        if self.takes(OmittedSafeguard::NewTermsWithoutRelease)
            && self.holder.record().terms != self.wanted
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
        if self.second.is_multiple_of(5)
            && let Some((lease, action)) = self.holder.request(self.wanted)
        {
            for grantor in lease.terms.grantors.all() {
                match grantor {
                    Grantor::Member(node) => {
                        let request = Message::Request(lease, action, now);
                        self.send(OWNER, self.index(node), self.members[OWNER].agent, request);
                    }
                    Grantor::Bucket(_) => self.request_at_bucket(lease, action),
                }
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
        let lease = record.lease;
        let grantors = lease.terms.grantors;
        if self.takes(OmittedSafeguard::NoWitness) && self.index(grantors.standby) == index {
            self.begin_failover(index, lease);
            return;
        }
        if self.index(grantors.decider()) != index || self.has_failed_over {
            return;
        }

        if let Some(record) = record.reinstated(self.silence(index))
            && self.rng.random_bool(0.2)
        {
            self.store(index, record);
        } else if let Grantor::Bucket(_) = grantors.witness {
            self.watch_bucket(index, record);
        } else if record.revoked(lease, self.silence(index)).is_some() {
            self.send(
                index,
                self.index(grantors.standby),
                self.members[index].agent,
                Message::Revoke(lease),
            );
        }
    }

    fn step(&mut self) {
        self.second += 1;
        for envelope in std::mem::take(&mut self.messages) {
            let has_arrived = envelope.arrives_at <= self.second;
            if has_arrived && (envelope.to == BUCKET || self.works(envelope.to)) {
                self.receive(&envelope);
            } else if !has_arrived || self.is_on(envelope.to) {
                self.messages.push(envelope);
            }
        }
        let boots = self.members[OWNER].off_until == self.second;
        if self.works(OWNER) {
            self.run_owner();
        } else if !self.takes(OmittedSafeguard::FenceInsideAgent) {
            self.is_writing &= self.fence > Some(self.now(OWNER));
        }
        self.is_writing |= boots && self.takes(OmittedSafeguard::EngineRestartsTask);
        for index in 1..MEMBERS {
            if self.works(index) {
                self.run_grantor(index);
            }
        }
    }

    /// Runs the simulation with random faults. Returns false if the volume ever had two writers.
    fn run(&mut self) -> bool {
        (0..SECONDS).all(|_| {
            self.disturb();
            self.step();
            !(self.has_failed_over && self.is_writing)
        })
    }

    /// Heals the network, and returns whether both grantors then give the owner a lease on the
    /// wanted terms.
    fn recovers(&mut self) -> bool {
        self.cuts.clear();
        self.choose_terms();
        for _ in 0..600 {
            self.step();
        }

        let lease =
            self.holder.lease().filter(|lease| Some(lease.terms) == self.wanted && self.is_writing);
        let is_granted = |lease: Lease| {
            let record = Some(GrantorRecord { lease, state: LeaseState::Granted });
            lease.terms.grantors.all().all(|grantor| match grantor {
                Grantor::Member(node) => self.members[self.index(node)].memory == record,
                Grantor::Bucket(_) => self.bucket.as_ref().and_then(Bucket::record) == record,
            })
        };
        self.has_failed_over || lease.is_some_and(is_granted)
    }
}

fn nodes() -> [NodeId; MEMBERS] {
    [1, 2, 3, 4].map(|number| key(number).node_id())
}

#[test]
fn old_owner_never_writes_after_a_failover_and_gets_its_lease_back_without_one() {
    check_all_seeds(false);
}

#[test]
fn bucket_as_witness_is_as_safe_as_a_member() {
    check_all_seeds(true);
}

fn check_all_seeds(has_bucket: bool) {
    let nodes = nodes();
    let mut failovers = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed, None, nodes, has_bucket);
        assert!(world.run(), "two writers with seed {seed} at {} s", world.second);
        failovers += u64::from(world.has_failed_over);
        assert!(world.has_failed_over || world.recovers(), "no lease with seed {seed}");
    }
    println!("{failovers} failovers in {SEEDS} runs");
    assert!((SEEDS / 4..SEEDS).contains(&failovers), "{failovers}");
}

#[test]
fn each_shortcut_leads_to_two_writers() {
    use OmittedSafeguard::*;
    check_shortcuts(
        &[
            NoWitness,
            FenceInsideAgent,
            EngineRestartsTask,
            RevocationNotOnDisk,
            NoWaitAfterRestart,
            LeaseCountedFromResponse,
            NewTermsWithoutRelease,
        ],
        false,
    );
}

#[test]
fn each_shortcut_at_the_bucket_leads_to_two_writers() {
    use OmittedSafeguard::*;
    check_shortcuts(
        &[
            StoreIgnoresConditions,
            RenewalKeepsVersion,
            NoWaitAtBucket,
            MissingRecordCreatedLate,
            RenewalWithoutWrite,
        ],
        true,
    );
}

fn check_shortcuts(shortcuts: &[OmittedSafeguard], has_bucket: bool) {
    let nodes = nodes();
    for shortcut in shortcuts {
        let found =
            (0..SEEDS).find(|seed| !World::new(*seed, Some(*shortcut), nodes, has_bucket).run());
        println!("{shortcut:?}: seed {found:?}");
        assert!(found.is_some(), "{shortcut:?}");
    }
}
