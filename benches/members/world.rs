//! Holds all simulated members, and changes or inspects them between two periods of simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_mesh::gossip::{Gossip, GossipSettings};
use raptor_model::{FleetLimits, Moment, NodeId, Role, ScalingRule, Status, Timestamp};
use raptor_planner::host_groups::HostGroups;
use raptor_planner::machines::fleet::reconcile;
use raptor_planner::machines::fleet::sources::{MachineHostingCapacity, SourceSettings};
use raptor_planner::machines::{FleetView, SeenMember};

use crate::MEMBERS;
use crate::shard::{Post, Shard};

const EPOCH_MILLIS: u64 = 1_795_246_200_000;

pub(crate) struct World {
    post: Post,
    members: BTreeSet<NodeId>,
    shards: Vec<Shard>,
    now: Moment,
    random: SmallRng,
}

impl World {
    pub(crate) fn new(ids: Vec<NodeId>, threads: usize) -> Self {
        let mut random = SmallRng::seed_from_u64(7);
        let members = ids.iter().copied().collect();
        let delays = || SmallRng::seed_from_u64(random.random());
        let delays: Vec<SmallRng> = std::iter::repeat_with(delays).take(ids.len()).collect();
        let post = Post::new(ids, threads);
        let mut shards: Vec<Shard> = (0..threads).map(Shard::new).collect();
        for (number, delays) in delays.into_iter().enumerate() {
            shards[number % threads].add(delays);
        }
        let mut world = Self { post, members, shards, now: Moment::START, random };
        for number in 0..MEMBERS {
            world.start(number);
        }
        world
    }

    pub(crate) fn start(&mut self, number: usize) {
        let started_at = self.wall();
        let id = self.post.id(number);
        let seed = self.random.random();
        let mut gossip = Gossip::new(id, started_at, GossipSettings::default(), seed);
        gossip.set_members(self.now, &self.members);
        self.set(number, Some(gossip));
    }

    pub(crate) fn kill(&mut self, number: usize) {
        self.set(number, None);
    }

    fn set(&mut self, number: usize, gossip: Option<Gossip>) {
        let threads = self.shards.len();
        self.shards[number % threads].set(&self.post, self.now, number, gossip);
    }

    fn gossip(&self, number: usize) -> Option<&Gossip> {
        self.shards[number % self.shards.len()].gossip(number, self.shards.len())
    }

    fn wall(&self) -> Timestamp {
        let millis = u64::try_from(self.now.elapsed().as_millis()).unwrap();
        Timestamp::from_millis(EPOCH_MILLIS + millis)
    }

    /// Advances the simulation by `time`, in whole steps.
    pub(crate) fn run(&mut self, time: Duration) {
        let post = &self.post;
        let from = self.now;
        let until = self.now + time;
        std::thread::scope(|scope| {
            for shard in &mut self.shards {
                scope.spawn(move || shard.run(post, from, until));
            }
        });
        self.now = until;
    }

    pub(crate) fn delivered(&self) -> u64 {
        self.shards.iter().map(|shard| shard.delivered).sum()
    }

    /// Runs the planner of one member, and returns the number of actions that it plans.
    pub(crate) fn planned_actions(&self, number: usize) -> usize {
        let Some(gossip) = self.gossip(number) else { return 0 };
        let members = gossip.statuses().into_iter().map(|(node, (status, since))| {
            let seen = SeenMember {
                name: format!("m-{}", self.post.number(node)).parse().unwrap(),
                role: Role::Full,
                status,
                status_for: self.now.since(since),
                added_at: Timestamp::from_millis(EPOCH_MILLIS),
                request_id: None,
                compute_type: "cloud".to_owned(),
                server_type: "headless".to_owned(),
                labels: BTreeMap::new(),
                driver_scopes: Some(BTreeMap::from([("cloud".to_owned(), "cloud".to_owned())])),
                capacity: MachineHostingCapacity::default(),
                has_engine: false,
                is_restarting: false,
            };
            (node, seen)
        });
        let most = u32::try_from(MEMBERS).unwrap();
        let rule = ScalingRule {
            min: most,
            compute_types: vec!["cloud".to_owned()],
            ..ScalingRule::default()
        };
        let view = FleetView {
            me: self.post.id(number),
            now: self.wall(),
            rules: BTreeMap::from([("default".to_owned(), rule)]),
            limits: FleetLimits { max: 2 * most, ..FleetLimits::default() },
            default_compute_type: "cloud".to_owned(),
            default_server_type: "headless".to_owned(),
            sources: SourceSettings::default(),
            host_groups: HostGroups::default(),
            members_with_tasks: BTreeSet::new(),
            running_jobs: BTreeSet::new(),
            machines: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            orders: BTreeMap::new(),
            vacancies: BTreeMap::new(),
            members: members.collect(),
            claim_known_for: BTreeMap::new(),
            mark_known_for: BTreeMap::new(),
            time_left: BTreeMap::new(),
            listings: BTreeMap::new(),
            data: BTreeMap::new(),
            busy: BTreeSet::new(),
            settled_for: Duration::ZERO,
            managed_for: Duration::from_secs(9_999),
            not_synced: None,
        };
        reconcile(&view).actions.len()
    }

    /// Counts the living members that report this status of `subject`.
    pub(crate) fn count_reporting(&self, subject: usize, status: Status) -> usize {
        let living = (0..MEMBERS).filter_map(|number| self.gossip(number));
        living.filter(|gossip| gossip.status(self.post.id(subject)) == Some(status)).count()
    }
}
