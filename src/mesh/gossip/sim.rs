//! A deterministic simulation of a network of gossiping agents. It models delay, loss, partitions,
//! crashes, and machines so busy that their agents do not run for seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_model::identity::testing;
use raptor_model::{Facts, Moment, NodeId, SecretKey, SignedFacts, Status, Timestamp};

use crate::gossip::GossipSettings;
use crate::gossip::core::{Gossip, GossipOutput};
use crate::link_health::LinkHealth;

/// The start time of the simulated agents. Any later time would work too.
pub(super) const EPOCH_MILLIS: u64 = 1_795_246_200_000;

#[derive(Debug, Clone)]
pub(super) struct FaultProfile {
    /// The range of the one-way delay in milliseconds, which is uniformly distributed.
    pub(super) delay_ms: std::ops::Range<u64>,
    /// The probability that a packet is lost.
    pub(super) loss: f64,
    /// The longest time that an agent is paused and the longest that it then runs, in milliseconds.
    pub(super) starvation_ms: Option<(u64, u64)>,
}

impl Default for FaultProfile {
    fn default() -> Self {
        Self { delay_ms: 1..5, loss: 0.0, starvation_ms: None }
    }
}

#[derive(Debug, Clone)]
enum SimulatedMessage {
    Packet(Vec<u8>),
    Request(Vec<u8>),
    Response(Vec<u8>),
}

#[derive(Debug)]
enum SimulationEvent {
    Deliver { to: usize, from: usize, message: SimulatedMessage },
    Timeout(usize),
    Starve(usize),
    Run(usize),
}

pub(super) struct SimulatedMember {
    key: SecretKey,
    /// The member's gossip state, or `None` while its agent is stopped.
    pub(super) gossip: Option<Gossip>,
    /// The side of a network partition that the member is on.
    partition: u8,
    starved: bool,
    inbox: Vec<(usize, SimulatedMessage)>,
    timer_due: Option<Moment>,
    /// All status changes that the member has reported, with their times.
    pub(super) history: Vec<(Moment, NodeId, Status)>,
    pub(super) bytes_sent: usize,
}

pub(super) struct GossipSimulation {
    pub(super) machines: Vec<SimulatedMember>,
    pub(super) now: Moment,
    /// The link health that the mesh reports for every member.
    pub(super) link_health: LinkHealth,
    faults: FaultProfile,
    queue: BTreeMap<(Moment, u64), SimulationEvent>,
    sequence: u64,
    random: SmallRng,
    index: BTreeMap<NodeId, usize>,
}

/// Returns the key of machine `number`, the same in every run.
pub(super) fn key(number: usize) -> SecretKey {
    testing::key(number as u64)
}

/// Returns signed facts of the machine with `key`, enlarged by `padding` bytes.
pub(super) fn facts(key: &SecretKey, version: u64, padding: usize) -> SignedFacts {
    let facts = Facts {
        node: key.node_id(),
        version,
        name: "web-1".parse().unwrap(),
        build: "0.1.0".to_owned(),
        protocol: 1,
        compute_type: "local".to_owned(),
        server_type: "headless".to_owned(),
        labels: [("padding".to_owned(), "x".repeat(padding))].into(),
        endpoints: vec!["10.0.0.1:4863".parse().unwrap()],
        nat: raptor_model::NatKind::Unknown,
        link_mode: raptor_model::LinkMode::Full,
        parent: None,
        ssh_port: Some(22),
        ssh_user: Some("root".to_owned()),
        os: "Debian GNU/Linux 13 (trixie)".to_owned(),
        arch: "x86_64".to_owned(),
        joined_at: Timestamp::from_millis(EPOCH_MILLIS),
        started_at: Timestamp::from_millis(EPOCH_MILLIS),
        rest: serde_json::Map::new(),
    };
    SignedFacts::sign(&facts, key).unwrap()
}

impl GossipSimulation {
    pub(super) fn new(count: usize, faults: FaultProfile, seed: u64) -> Self {
        let keys: Vec<SecretKey> = (0..count).map(key).collect();
        let index = keys.iter().enumerate().map(|(i, key)| (key.node_id(), i)).collect();
        let machines = keys
            .into_iter()
            .map(|key| SimulatedMember {
                key,
                gossip: None,
                partition: 0,
                starved: false,
                inbox: Vec::new(),
                timer_due: None,
                history: Vec::new(),
                bytes_sent: 0,
            })
            .collect();
        let random = SmallRng::seed_from_u64(seed);
        let queue = BTreeMap::new();
        let sequence = 0;
        let link_health = LinkHealth::Closed;
        Self { machines, now: Moment::START, link_health, faults, queue, sequence, random, index }
    }

    /// Starts `count` machines, and runs until all know each other as alive.
    pub(super) fn start_converged(count: usize, faults: FaultProfile, seed: u64) -> Self {
        let mut world = Self::new(count, faults, seed);
        for number in 0..count {
            world.start(number);
        }
        assert!(
            world.run_until(Duration::from_secs(60), GossipSimulation::all_alive),
            "never settled"
        );
        world.run(Duration::from_secs(15));
        world
    }

    pub(super) fn id(&self, number: usize) -> NodeId {
        self.machines[number].key.node_id()
    }

    pub(super) fn key(&self, number: usize) -> &SecretKey {
        &self.machines[number].key
    }

    /// Starts a machine's agent with a document that names all machines.
    pub(super) fn start(&mut self, number: usize) {
        let started_ms = EPOCH_MILLIS + u64::try_from(self.now.elapsed().as_millis()).unwrap();
        self.start_at(number, started_ms);
    }

    /// Starts an agent like [`GossipSimulation::start`], with `started_ms` as the wall clock time.
    pub(super) fn start_at(&mut self, number: usize, started_ms: u64) {
        let members: BTreeSet<NodeId> = self.index.keys().copied().collect();
        let seed = self.random.random();
        let started_at = Timestamp::from_millis(started_ms);
        let mut gossip = Gossip::new(self.id(number), started_at, GossipSettings::default(), seed);
        gossip.set_members(self.now, &members);

        self.machines[number].gossip = Some(gossip);
        self.machines[number].starved = false;
        self.machines[number].inbox.clear();
        self.flush(number);

        if let Some((_, run_ms)) = self.faults.starvation_ms {
            let after = self.random.random_range(0..=run_ms);
            self.schedule(after, SimulationEvent::Starve(number));
        }
    }

    pub(super) fn kill(&mut self, number: usize) {
        self.machines[number].gossip = None;
    }

    /// Moves machines to one side of a partition.
    pub(super) fn partition(&mut self, numbers: std::ops::Range<usize>, partition: u8) {
        for machine in &mut self.machines[numbers] {
            machine.partition = partition;
        }
    }

    /// Calls a function on a running machine's agent.
    pub(super) fn with_agent(&mut self, number: usize, action: impl FnOnce(&mut Gossip, Moment)) {
        let now = self.now;
        if let Some(gossip) = &mut self.machines[number].gossip {
            action(gossip, now);
        }
        self.flush(number);
    }

    pub(super) fn status(&self, observer: usize, subject: usize) -> Option<Status> {
        self.machines[observer].gossip.as_ref()?.status(self.id(subject))
    }

    pub(super) fn all_see(&self, subject: usize, status: Status) -> bool {
        (0..self.machines.len())
            .filter(|observer| *observer != subject)
            .filter_map(|observer| self.status(observer, subject))
            .all(|seen| seen == status)
    }

    pub(super) fn all_alive(&self) -> bool {
        (0..self.machines.len())
            .filter(|number| self.machines[*number].gossip.is_some())
            .all(|number| self.all_see(number, Status::Alive))
    }

    pub(super) fn all_have_facts_version(&self, subject: usize, version: u64) -> bool {
        let id = self.id(subject);
        let running = self.machines.iter().filter_map(|machine| machine.gossip.as_ref());
        running
            .map(|gossip| gossip.facts(id))
            .all(|facts| facts.is_some_and(|facts| facts.version == version))
    }

    pub(super) fn run(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }

    /// Runs until `done` is true, checked every 10 ms, or until `limit`. Returns whether it became
    /// true.
    pub(super) fn run_until(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while self.now < end {
            if done(self) {
                return true;
            }
            let tick = self.now + Duration::from_millis(10);
            while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= tick) {
                self.now = self.now.max(entry.key().0);
                let event = entry.remove();
                self.handle(event);
            }
            self.now = tick;
        }
        done(self)
    }

    fn schedule(&mut self, after_ms: u64, event: SimulationEvent) {
        self.schedule_at(self.now + Duration::from_millis(after_ms), event);
    }

    fn schedule_at(&mut self, due: Moment, event: SimulationEvent) {
        self.sequence += 1;
        self.queue.insert((due, self.sequence), event);
    }

    fn handle(&mut self, event: SimulationEvent) {
        match event {
            SimulationEvent::Deliver { to, from, message } => {
                let machine = &mut self.machines[to];
                if machine.gossip.is_none() || machine.partition != self.machines[from].partition {
                    return;
                }
                let machine = &mut self.machines[to];
                if machine.starved {
                    machine.inbox.push((from, message));
                } else {
                    self.read(to, from, message);
                }
            }
            SimulationEvent::Timeout(number) => {
                self.machines[number].timer_due = None;
                if !self.machines[number].starved {
                    self.time_out(number);
                }
            }
            SimulationEvent::Starve(number) => {
                let Some((starved_ms, _)) = self.faults.starvation_ms else { return };
                self.machines[number].starved = true;
                let after = self.random.random_range(0..=starved_ms);
                self.schedule(after, SimulationEvent::Run(number));
            }
            SimulationEvent::Run(number) => self.wake(number),
        }
    }

    /// Resumes a paused agent. Whether it handles its packets or its timers first is random.
    fn wake(&mut self, number: usize) {
        let Some((_, run_ms)) = self.faults.starvation_ms else { return };
        self.machines[number].starved = false;

        let clock_first = self.random.random();
        if clock_first {
            self.time_out(number);
        }
        for (from, message) in std::mem::take(&mut self.machines[number].inbox) {
            self.read(number, from, message);
        }

        self.time_out(number);
        let after = self.random.random_range(0..=run_ms);
        self.schedule(after, SimulationEvent::Starve(number));
    }

    fn time_out(&mut self, number: usize) {
        let now = self.now;
        if let Some(gossip) = &mut self.machines[number].gossip
            && gossip.poll_timeout().is_some_and(|due| due <= now)
        {
            gossip.handle_timeout(now, |_| self.link_health);
        }
        self.flush(number);
    }

    fn read(&mut self, number: usize, from: usize, message: SimulatedMessage) {
        let now = self.now;
        let source = self.id(from);
        let Some(gossip) = &mut self.machines[number].gossip else { return };
        match message {
            SimulatedMessage::Packet(packet) => gossip.handle_packet(now, source, &packet),
            SimulatedMessage::Request(request) => {
                if let Ok(response) = gossip.handle_exchange_request(now, source, &request) {
                    self.post(number, from, SimulatedMessage::Response(response));
                }
            }
            SimulatedMessage::Response(response) => {
                if let Ok(Some(next)) = gossip.handle_exchange_response(now, source, &response) {
                    self.post(number, from, SimulatedMessage::Request(next));
                }
            }
        }
        self.flush(number);
    }

    fn post(&mut self, from: usize, to: usize, message: SimulatedMessage) {
        let (SimulatedMessage::Packet(bytes)
        | SimulatedMessage::Request(bytes)
        | SimulatedMessage::Response(bytes)) = &message;
        self.machines[from].bytes_sent += bytes.len();

        let is_lost = matches!(message, SimulatedMessage::Packet(_))
            && self.random.random_bool(self.faults.loss);
        if !is_lost && self.machines[from].partition == self.machines[to].partition {
            let delay = self.random.random_range(self.faults.delay_ms.clone());
            self.schedule(delay, SimulationEvent::Deliver { to, from, message });
        }
    }

    fn flush(&mut self, number: usize) {
        let mut outputs = Vec::new();
        let Some(gossip) = &mut self.machines[number].gossip else { return };
        while let Some(output) = gossip.poll_output() {
            outputs.push(match output {
                GossipOutput::WantExchange { with } => {
                    (output, Some((with, gossip.exchange_request())))
                }
                _ => (output, None),
            });
        }

        let due = gossip.poll_timeout();
        for (output, exchange) in outputs {
            if let Some((with, request)) = exchange {
                self.post(number, self.index[&with], SimulatedMessage::Request(request));
            }
            match output {
                GossipOutput::Send { to, packet } => {
                    self.post(number, self.index[&to], SimulatedMessage::Packet(packet));
                }
                GossipOutput::StatusChanged { node, status } => {
                    self.machines[number].history.push((self.now, node, status));
                }
                _ => {}
            }
        }

        let timer_due = self.machines[number].timer_due;
        if let Some(due) = due.map(|due| due.max(self.now))
            && timer_due.is_none_or(|timer_due| due < timer_due)
        {
            self.machines[number].timer_due = Some(due);
            self.schedule_at(due, SimulationEvent::Timeout(number));
        }
    }
}
