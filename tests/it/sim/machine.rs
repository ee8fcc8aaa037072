//! One simulated machine: its key, its disk, and its agent while it is running.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_agent::controller::observer::{FleetObserver, seen_member};
use raptor_agent::controller::{FleetObservation, InitialSync};
use raptor_mesh::gossip::{Gossip, GossipSettings};
use raptor_model::{
    Genesis, MachineRecords, Moment, Name, NodeId, SecretKey, SecretRecords, Status, Timestamp,
    Tombstones,
};
use raptor_planner::computers::Computers;
use raptor_planner::machines::{FleetExecutor, FleetPlan, SeenMember, UnknownHolders};
use raptor_store::document::{Batch, Document};

/// The only compute type and its only scope. Every machine can use it.
pub const CLOUD: &str = "cloud";

/// The key of machine `number`, the same in every run. Generating one takes milliseconds.
pub fn key(number: usize) -> SecretKey {
    static KEYS: Mutex<BTreeMap<usize, SecretKey>> = Mutex::new(BTreeMap::new());
    let mut keys = KEYS.lock().unwrap();
    let made = keys.entry(number).or_insert_with(|| {
        let mut counter = (number as u64) << 32;
        SecretKey::generate(|seed| {
            counter += 1;
            seed[..8].copy_from_slice(&counter.to_le_bytes());
        })
    });
    made.clone()
}

/// A machine's running agent.
pub struct Agent {
    pub document: Document,
    pub gossip: Gossip,
    pub executor: FleetExecutor,
    pub sight: FleetObserver,
    pub started: Moment,
    pub first_look: InitialSync,
    pub armed: Option<Moment>,
    pub round_armed: Option<Moment>,
    /// Its last plan.
    pub plan: FleetPlan,
    /// Updates that are not saved yet.
    pub unsaved: usize,
    /// Machines without a record that can read a secret.
    pub unknown_holders: UnknownHolders,
    /// The input of the last check that found no secret for this member to encrypt. The result is the same
    /// until the input changes.
    pub sealed: Option<Sealed>,
    /// The last decoded records of the document, with the number of updates at that time.
    cache: Option<(u64, Rc<Records>)>,
}

/// Everything that decides which secrets have to be encrypted again.
pub type Sealed = (Rc<Records>, BTreeMap<NodeId, (Status, Moment)>, BTreeSet<NodeId>);

/// Most documents whose records are cached.
const READ_MAX: usize = 32;

thread_local! {
    /// The last decoded documents of this thread's simulation, with their records.
    static READ: RefCell<VecDeque<([u8; 32], Rc<Records>)>> = const { RefCell::new(VecDeque::new()) };
}

/// Clears the cache for a new simulation in this thread.
pub fn forget_records() {
    READ.with_borrow_mut(VecDeque::clear);
}

/// The document's records.
pub struct Records {
    pub machines: MachineRecords,
    pub tombstones: Tombstones,
    pub members: BTreeMap<NodeId, raptor_store::document::MemberRecord>,
    pub evicted: BTreeSet<NodeId>,
    /// The names of evicted members.
    pub gone: BTreeMap<NodeId, Name>,
    pub secrets: SecretRecords,
    pub config: Arc<serde_json::Value>,
}

/// A machine.
pub struct Machine {
    pub key: SecretKey,
    /// Everything that remains after a crash.
    pub disk: Vec<Batch>,
    pub agent: Option<Agent>,
    /// The number of the agent's current run. A crash ends all steps of earlier runs.
    pub run: u64,
    /// Whether the machine itself exists and is running.
    pub is_on: bool,
    /// Its side of a network partition.
    pub part: u8,
    /// The error of its clock in milliseconds.
    pub clock_error: i64,
    pub disk_full: bool,
    /// Whether it knows its cluster.
    pub is_adopted: bool,
}

impl Machine {
    pub fn new(number: usize) -> Self {
        Self {
            key: key(number),
            disk: Vec::new(),
            agent: None,
            run: 0,
            is_on: true,
            part: 0,
            clock_error: 0,
            disk_full: false,
            is_adopted: false,
        }
    }

    pub fn id(&self) -> NodeId {
        self.key.node_id()
    }

    /// Its wall clock time at `now`.
    pub fn wall(&self, now: Moment) -> Timestamp {
        const EPOCH_MILLIS: i64 = 1_795_246_200_000;
        let elapsed = i64::try_from(now.elapsed().as_millis()).unwrap();
        Timestamp::from_millis((EPOCH_MILLIS + elapsed + self.clock_error).unsigned_abs())
    }

    /// Starts its agent from the saved state.
    pub fn start(&mut self, now: Moment, genesis: &Genesis, seed: u64, gossip: &GossipSettings) {
        self.run += 1;
        let mut document = Document::new(genesis.clone(), self.id());
        document.restore(&self.disk);
        // Two runs must not have the same generation, even if the clock was set back.
        let life = Timestamp::from_millis(self.wall(now).as_millis().max(self.run) + self.run);
        self.agent = Some(Agent {
            document,
            gossip: Gossip::new(self.id(), life, gossip.clone(), seed),
            executor: FleetExecutor::new(8),
            sight: FleetObserver::new(),
            started: now,
            first_look: InitialSync::default(),
            armed: None,
            round_armed: None,
            plan: FleetPlan::default(),
            unsaved: 0,
            unknown_holders: UnknownHolders::default(),
            sealed: None,
            cache: None,
        });
    }
}

impl Agent {
    /// The document's records, for shared use.
    pub fn shared_records(&mut self) -> Rc<Records> {
        self.records();
        Rc::clone(&self.cache.as_ref().unwrap().1)
    }

    /// The document's records, decoded at most once for each change.
    pub fn records(&mut self) -> &Records {
        let revision = self.document.revision();
        if self.cache.as_ref().is_none_or(|(at, _)| *at != revision) {
            self.cache = Some((revision, self.read()));
        }
        &self.cache.as_ref().unwrap().1
    }

    /// The document's records, possibly decoded for another agent. Most agents have the same document, and
    /// decoding is most of the simulation's work.
    fn read(&self) -> Rc<Records> {
        let digest = self.document.digest();
        // The digest leaves out what is not on disk yet.
        let is_shared = !self.document.is_staged();
        let known = READ.with_borrow(|read| {
            let found = read.iter().find(|(at, _)| is_shared && *at == digest);
            found.map(|(_, records)| Rc::clone(records))
        });
        known.unwrap_or_else(|| {
            let admissions = self.document.admissions();
            let (evicted, members): (BTreeMap<_, _>, BTreeMap<_, _>) =
                admissions.into_iter().partition(|(_, admission)| admission.evicted);
            let records = Records {
                machines: self.document.machines(),
                tombstones: self.document.retired(),
                members,
                evicted: evicted.keys().copied().collect(),
                gone: evicted.into_iter().map(|(node, gone)| (node, gone.name)).collect(),
                secrets: self.document.secrets(),
                config: Arc::new(self.document.config_layer()),
            };
            let records = Rc::new(records);
            if is_shared {
                READ.with_borrow_mut(|read| {
                    read.truncate(READ_MAX - 1);
                    read.push_front((digest, Rc::clone(&records)));
                });
            }
            records
        })
    }

    /// The inputs that the event loop of a real agent would provide.
    pub fn inputs(&mut self, now: Moment, me: NodeId, disk_full: bool) -> FleetObservation {
        let statuses = self.gossip.statuses();
        let (started, records) = (self.started, self.shared_records());
        let members: BTreeMap<NodeId, SeenMember> = records
            .members
            .iter()
            .map(|(node, admission)| {
                let seen = SeenMember {
                    compute_type: CLOUD.to_owned(),
                    server_type: "headless".to_owned(),
                    drives: Some(BTreeMap::from([(CLOUD.to_owned(), CLOUD.to_owned())])),
                    ..seen_member(me, *node, admission, &statuses, now)
                };
                (*node, seen)
            })
            .collect();
        let not_synced = if !members.contains_key(&me) {
            Some("not reached its cluster yet")
        } else if disk_full {
            Some("the disk is full")
        } else if !self.first_look.is_over(now.since(started), &members) {
            Some("just started")
        } else {
            None
        };
        FleetObservation {
            accepts: [].into(),
            computers: Computers::default(),
            is_settled: true,
            refutation_time: Duration::ZERO,
            data: BTreeMap::new(),
            drained: BTreeSet::new(),
            serving: BTreeSet::new(),
            unobserved: BTreeSet::new(),
            started_now: BTreeSet::new(),
            pauses: 0,
            unable_to_plan: BTreeSet::new(),
            full: BTreeSet::new(),
            me,
            machines: records.machines.clone(),
            tombstones: records.tombstones.clone(),
            members,
            config: Arc::clone(&records.config),
            not_synced: not_synced.map(str::to_owned),
            clocks: Vec::new(),
        }
    }
}
