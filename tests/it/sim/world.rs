//! The event loop of the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_mesh::gossip::GossipSettings;
use raptor_model::{FieldChange, Genesis, Moment, NodeId, RequestId};
use raptor_planner::machines::fleet::reconcile;
use raptor_store::document::{Batch, Document};
use serde_json::json;

use crate::sim::driver::SimulatedDriver;
use crate::sim::faults::Weather;
use crate::sim::machine::{CLOUD, Machine, forget_records, key};
use crate::sim::network::Mail;
use crate::sim::secrets::{SECRETS, meant, sealed};
use crate::sim::step_runner::Work;
use crate::sim::{Fault, is_replay};

/// How long there are faults, and how long the fleet may then take to recover.
const STORM: Duration = Duration::from_secs(45);
/// After repeated failures members wait up to five minutes before they use a driver again.
const CALM_MAX: Duration = Duration::from_secs(480);

/// How many checks in a row must succeed.
const HOLDS_FOR: u32 = 4;

/// What happens.
#[derive(Debug)]
pub enum Event {
    Deliver {
        to: usize,
        from: usize,
        mail: Mail,
    },
    /// Gossip of an agent is due in this run.
    Gossip(usize, u64),
    /// An agent plans for the fleet.
    Round(usize, u64),
    /// An agent compares its document with another one's.
    Sync(usize, u64),
    /// The next part of an agent's step.
    Work {
        who: usize,
        run: u64,
        work: Work,
    },
    /// The driver completes a request, whoever has sent it.
    Land {
        request_id: RequestId,
        name: raptor_model::Name,
    },
    /// A machine's agent starts.
    Start(usize),
    /// A machine stops that has only just started.
    DieYoung(usize),
    Weather,
    Person,
}

/// The simulation.
pub struct World {
    pub now: Moment,
    pub random: SmallRng,
    pub machines: Vec<Machine>,
    pub index: BTreeMap<NodeId, usize>,
    pub driver: SimulatedDriver,
    pub weather: Weather,
    pub fault: Option<Fault>,
    pub genesis: Genesis,
    pub journal: Vec<String>,
    /// The first violated condition.
    pub violation: Option<String>,
    /// The requests of machines that a person has destroyed successfully, each with the update that records
    /// it: its author, epoch and sequence. The update can be lost if the only member that has it is
    /// destroyed.
    pub destroyed_by_person: BTreeMap<RequestId, Batch>,
    /// Machines that a person will destroy. This is repeated until it succeeds.
    pub to_destroy: BTreeSet<RequestId>,
    /// The machine requests with a pending destroy request at the driver, and their number.
    pub going: BTreeMap<RequestId, usize>,
    pub has_secrets: bool,
    /// The recipients of secrets when they were set, by the ids of their values.
    pub first_seals: BTreeMap<String, BTreeSet<NodeId>>,
    /// Number of network partitions so far.
    pub cuts: usize,
    /// The configured limit of machines.
    pub fleet_max: usize,
    pub gossip: GossipSettings,
    queue: BTreeMap<(Moment, u64), Event>,
    sequence: u64,
}

impl World {
    /// A simulation without secrets.
    pub fn new(seed: u64, fault: Option<Fault>) -> Self {
        Self::with(seed, fault, false)
    }

    /// A simulation with secrets if `has_secrets`.
    pub fn with(seed: u64, fault: Option<Fault>, has_secrets: bool) -> Self {
        forget_records();
        let mut random = SmallRng::seed_from_u64(seed);
        let founder = key(0).node_id();
        let genesis = Genesis { founder, nonce: 1, name: "sim".parse().unwrap() };
        let count: usize = random.random_range(2..=5);
        let gossip = GossipSettings {
            probe_period: Duration::from_millis(1_500),
            probe_timeout: Duration::from_millis(500),
            suspicion: Duration::from_secs(4),
            gossip_interval: Duration::from_millis(400),
            exchange_interval: Duration::from_secs(5),
            exchange_interval_max: Duration::from_secs(20),
            ..GossipSettings::default()
        };
        let mut world = Self {
            now: Moment::START,
            random,
            machines: Vec::new(),
            index: BTreeMap::new(),
            driver: SimulatedDriver::default(),
            weather: Weather::default(),
            fault,
            genesis,
            journal: Vec::new(),
            violation: None,
            destroyed_by_person: BTreeMap::new(),
            to_destroy: BTreeSet::new(),
            going: BTreeMap::new(),
            has_secrets,
            first_seals: BTreeMap::new(),
            cuts: 0,
            fleet_max: count + 5,
            gossip,
            queue: BTreeMap::new(),
            sequence: 0,
        };
        world.found(count);
        world
    }

    /// Creates a cluster of `count` machines that all have the same first update.
    fn found(&mut self, count: usize) {
        let mut changes = vec![set(
            &["config"],
            json!({
                "rules": {"default": {"min": count, "max": count, "cooldown_ms": 500,
                "compute_types": [CLOUD]}},
                "default_compute_type": CLOUD,
                "fleet": {
                    "max": self.fleet_max, "max_creates_per_hour": 1_000,
                    "replace_after_ms": 8_000, "mass_failure_hold_ms": 20_000, "stabilization_window_ms": 5_000,
                    "lease_ms": 12_000, "destroy_stopped_after_ms": 6_000, "adopt_after_ms": 15_000,
                    "node_startup_timeout_ms": 40_000,
                },
            }),
        )];
        let mut document = Document::new(self.genesis.clone(), self.genesis.founder);
        for number in 0..count {
            let place = self.add_machine();
            let node = self.machines[place].id();
            let wall = self.machines[place].wall(self.now);
            let mut bytes = [0; 10];
            bytes[0] = u8::try_from(number).unwrap() + 1;
            let request_id = RequestId::from_bytes(bytes);
            let name = format!("first-{number}").parse().unwrap();
            self.driver.create(request_id, &name, true, place);
            let record = json!({"name": name, "compute_type": CLOUD, "server_type": "headless",
                "created_at": wall, "node": node, "driver_scope": CLOUD});
            changes.push(set(&["machines", &request_id.to_string()], record));
            let member = json!({"name": name, "role": "full", "added_at": wall, "endpoints": []});
            changes.push(set(&["members", &node.to_string()], member));
        }
        let wall = self.machines[0].wall(self.now);
        let all: Vec<NodeId> = self.machines.iter().map(Machine::id).collect();
        for (name, _) in SECRETS.into_iter().filter(|_| self.has_secrets) {
            let (id, holders) = (format!("first-{name}"), meant(name, all.iter().copied()));
            changes.push(set(&["secrets", name], sealed(name, &id, &holders, &json!(wall))));
            self.first_seals.insert(id, holders);
        }
        let batch = document.write(&key(0), wall, "found", &changes).unwrap().unwrap();
        for place in 0..count {
            self.machines[place].disk.push(batch.clone());
            self.machines[place].is_adopted = true;
            self.plan(0, Event::Start(place));
        }
        self.plan(3_000, Event::Weather);
        self.plan(5_000, Event::Person);
    }

    pub fn add_machine(&mut self) -> usize {
        let place = self.machines.len();
        let machine = Machine::new(place);
        self.index.insert(machine.id(), place);
        self.machines.push(machine);
        place
    }

    pub fn log(&mut self, what: impl FnOnce() -> String) {
        let line = format!("{:>8.3} {}", self.now.elapsed().as_secs_f64(), what());
        self.journal.push(line);
    }

    pub fn plan(&mut self, after_ms: u64, event: Event) {
        self.sequence += 1;
        let due = self.now + Duration::from_millis(after_ms);
        self.queue.insert((due, self.sequence), event);
    }

    /// Runs the whole simulation. Returns the condition that is false at the end.
    pub fn live(&mut self) -> Result<(), String> {
        self.run_until(Moment::START + STORM);
        self.calm();
        let (mut held, mut why) = (0, String::new());
        while self.violation.is_none() && held < HOLDS_FOR {
            if self.now > Moment::START + STORM + CALM_MAX {
                return Err(self.report(&why));
            }
            self.run_until(self.now + Duration::from_secs(1));
            match self.verdict() {
                Ok(()) => held += 1,
                Err(what) => (held, why) = (0, what),
            }
        }
        match self.violation.take() {
            Some(violation) => Err(self.report(&violation)),
            None => Ok(()),
        }
    }

    fn report(&self, why: &str) -> String {
        const LINES: usize = 150;
        let lines = if is_replay() { usize::MAX } else { LINES };
        let from = self.journal.len().saturating_sub(lines);
        let plans = self.machines.iter().enumerate().filter_map(|(who, machine)| {
            Some(format!("{who} plans:\n{}", machine.agent.as_ref()?.plan))
        });
        let plans = plans.collect::<Vec<_>>().concat();
        format!("{}\n{plans}{why}", self.journal[from..].join("\n"))
    }

    fn run_until(&mut self, end: Moment) {
        while self.violation.is_none() {
            let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end) else {
                break;
            };
            self.now = self.now.max(entry.key().0);
            let event = entry.remove();
            self.handle(event);
        }
        self.now = self.now.max(end);
    }

    fn is_run(&self, who: usize, run: u64) -> bool {
        self.machines[who].run == run && self.machines[who].agent.is_some()
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Deliver { to, from, mail } => self.deliver(to, from, mail),
            Event::Gossip(who, run) if self.is_run(who, run) => self.time_out(who),
            Event::Round(who, run) if self.is_run(who, run) => self.round(who),
            Event::Sync(who, run) if self.is_run(who, run) => self.sync(who),
            Event::Work { who, run, work } => self.work(who, run, work),
            Event::Land { request_id, name } => self.land(request_id, &name),
            Event::Start(who) => self.start(who),
            Event::DieYoung(who) => self.die_young(who),
            Event::Weather => self.change_weather(),
            Event::Person => self.person_acts(),
            Event::Gossip(..) | Event::Round(..) | Event::Sync(..) => {}
        }
    }

    /// Starts a machine's agent if it can run and is not running yet.
    pub fn start(&mut self, who: usize) {
        let machine = &mut self.machines[who];
        if machine.agent.is_some() || !machine.is_on || !machine.is_adopted {
            return;
        }
        let seed = self.random.random();
        machine.start(self.now, &self.genesis, seed, &self.gossip);
        let run = machine.run;
        self.log(|| format!("{who} starts"));
        self.changed(who);
        self.plan(1_000, Event::Sync(who, run));
    }

    /// Kills a machine's agent with `kill -9`.
    pub fn crash(&mut self, who: usize) {
        self.machines[who].agent = None;
        self.log(|| format!("{who} crashes"));
    }

    /// Handles a change of an agent's document.
    pub fn changed(&mut self, who: usize) {
        let (now, machine) = (self.now, &mut self.machines[who]);
        let me = machine.id();
        let Some(agent) = &mut machine.agent else { return };
        let records = agent.records();
        if records.evicted.contains(&me) {
            machine.agent = None;
            self.log(|| format!("{who} learns that it was evicted"));
            return;
        }
        let members: BTreeSet<NodeId> = records.members.keys().copied().collect();
        agent.gossip.set_members(now, &members);
        self.flush(who);
        self.rewrap(who);
        self.round_soon(who, 20);
    }

    /// Lets an agent plan for the fleet within `after_ms`.
    pub fn round_soon(&mut self, who: usize, after_ms: u64) {
        let due = self.now + Duration::from_millis(after_ms);
        let machine = &mut self.machines[who];
        let Some(agent) = &mut machine.agent else { return };
        if agent.round_armed.is_none_or(|armed| due < armed || armed < self.now) {
            agent.round_armed = Some(due);
            let run = machine.run;
            self.plan(after_ms, Event::Round(who, run));
        }
    }

    fn round(&mut self, who: usize) {
        let now = self.now;
        let machine = &mut self.machines[who];
        let (me, wall, full, run) =
            (machine.id(), machine.wall(now), machine.disk_full, machine.run);
        let Some(agent) = &mut machine.agent else { return };
        if agent.round_armed.is_some_and(|armed| armed > now) {
            return;
        }
        agent.round_armed = None;
        self.rewrap(who);
        let machine = &mut self.machines[who];
        let Some(agent) = &mut machine.agent else { return };
        let inputs = agent.inputs(now, me, full);
        let busy = agent.executor.busy();
        let view = agent.sight.view(now, wall, inputs, busy);
        let plan = reconcile(&view);
        let orders = agent.executor.advance(now, &view, &plan);
        let is_calm = plan.is_calm();
        agent.plan = plan;
        for order in orders {
            self.begin(who, run, order);
        }
        self.round_soon(who, if is_calm { 10_000 } else { 1_000 });
    }

    /// Sends an agent's updates to the others that it knows.
    pub fn push(&mut self, who: usize, batches: &[Batch]) {
        let Some(agent) = &mut self.machines[who].agent else { return };
        let records = agent.records();
        let known = records.members.keys().chain(&records.evicted).copied();
        let known: Vec<usize> = known.filter_map(|node| self.index.get(&node).copied()).collect();
        for to in known.into_iter().filter(|to| *to != who) {
            self.post(who, to, Mail::Push(batches.to_vec()));
        }
    }
}

/// A change of the document.
pub fn set(keys: &[&str], value: serde_json::Value) -> FieldChange {
    let path = raptor_model::FieldPath::from_keys(keys.iter().copied()).unwrap();
    FieldChange::Set { path, value }
}
