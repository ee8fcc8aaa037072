//! Runs the planner on simulated apps whose tasks, members and coordinator fail at random, and
//! checks each step.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_model::{DataKey, ServiceName};

use super::*;
use crate::services::plan::placement::testing::members;

const MEMBERS: u64 = 4;

const TICK: Duration = Duration::from_millis(500);
/// The number of ticks that an app is given to settle after the last fault.
const REST_MAX: u32 = 600;
const SEEDS: u64 = 100;

/// A mistake that a planner could make. The simulation must detect each mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// Stops old tasks as soon as it starts new tasks.
    StopsTooEarly,
    /// Starts a task while the old one still uses its volume.
    SharesData,
    /// Repeats a step for ever.
    Restless,
    /// Leaves old tasks running.
    Forgetful,
    /// Starts a service with data on another member than the one with its data.
    MovesData,
}

#[derive(Debug, Clone)]
struct Task {
    view: TaskView,
    /// The number of ticks until the task is ready, or `None` if it never becomes ready.
    ready_in: Option<u32>,
    /// The number of ticks until the task has stopped, or `None` if it was not ordered to stop.
    ends_in: Option<u32>,
}

struct World {
    rng: SmallRng,
    view: AppView,
    members: MemberViews,
    /// All tasks, including those on unreachable members.
    tasks: Vec<Task>,
    serial: u32,
    /// The revisions in which `web` never becomes ready.
    broken: BTreeSet<Revision>,
    mistake: Option<Mistake>,
}

impl World {
    fn new(seed: u64, mistake: Option<Mistake>) -> Self {
        let mut world = Self {
            rng: SmallRng::seed_from_u64(seed),
            view: AppView::default(),
            members: members(MEMBERS),
            tasks: Vec::new(),
            serial: 0,
            broken: BTreeSet::new(),
            mistake,
        };
        world.deploy();
        world
    }

    /// Writes a new revision of two services: `web`, and `db` with data.
    fn deploy(&mut self) {
        self.serial += 1;
        let revision = Revision::from(format!("r{}", self.serial));
        if self.view.last_good.is_some() && self.rng.random_bool(0.3) {
            self.broken.insert(revision.clone());
        }
        let base = ServiceTarget {
            parallelism: self.rng.random_range(0..3),
            ready_timeout: Duration::from_secs(20),
            monitor: Duration::from_secs(2),
            ..ServiceTarget::default()
        };
        let web = ServiceTarget {
            replicas: self.rng.random_range(0..5),
            fingerprint: format!("web {revision}").into(),
            needs: vec![ServiceDependency {
                service: "db".into(),
                condition: Condition::Ready,
                is_required: true,
            }],
            ..base.clone()
        };
        // The data belongs to `db` or, after it was renamed, to `database`.
        let keeper = if self.rng.random_bool(0.2) { "database" } else { "db" };
        let version = self.rng.random_range(0..3);
        let db = ServiceTarget {
            replicas: 1,
            fingerprint: format!("{keeper} {version}").into(),
            is_stop_first: true,
            holds: BTreeSet::from([HostResource::Data("data".into())]),
            binds: BTreeSet::from([DataKey::Volume("data".to_owned())]),
            ..base
        };
        let services = BTreeMap::from([("web".into(), web), (keeper.into(), db)]);
        self.view.revisions.insert(revision.clone(), services);
        self.view.desired = Attempt::new(&revision, 1);
    }

    fn observe(&mut self) {
        for task in &mut self.tasks {
            let is_ready_now = task.ready_in == Some(0);
            task.view.state = match task.view.state {
                TaskState::Ready { lasted } => TaskState::Ready { lasted: lasted + TICK },
                TaskState::Unready { .. } if is_ready_now => {
                    TaskState::Ready { lasted: Duration::ZERO }
                }
                TaskState::Unready { lasted, was_ready, has_failed } => {
                    TaskState::Unready { lasted: lasted + TICK, was_ready, has_failed }
                }
                other => other,
            };
            task.ready_in = task.ready_in.map(|ticks| ticks.saturating_sub(1));
            task.ends_in = task.ends_in.map(|ticks| ticks.saturating_sub(1));
            if task.view.traffic == DrainState::Draining {
                task.view.traffic = DrainState::Drained;
            }
        }
        self.tasks.retain(|task| task.ends_in != Some(0));
        let known = self.tasks.iter().filter(|task| self.members[&task.view.node].is_alive);
        self.view.tasks = known.map(|task| task.view.clone()).collect();
        self.view.is_quiet = self.rng.random_bool(0.5);
        self.view.is_member_missing = self.members.values().any(|member| !member.is_alive);
    }

    fn planned(&self) -> ServicePlan {
        let mut view = self.view.clone();
        if self.mistake == Some(Mistake::SharesData) {
            for target in view.revisions.values_mut().flat_map(BTreeMap::values_mut) {
                target.is_stop_first = false;
                target.holds.clear();
            }
        }
        if self.mistake == Some(Mistake::MovesData) {
            view.volumes.clear();
        }
        let mut plan = plan(&view, &self.members);
        let is_start = |step: &Step| matches!(step, Step::Start { .. });
        match self.mistake {
            Some(Mistake::StopsTooEarly) if plan.steps.iter().any(is_start) => {
                let old = view.tasks.iter().find(|task| task.is_serving() && task.service == "web");
                if let Some(task) = old {
                    plan.steps.push(Step::Stop { task: task.id.clone(), node: task.node });
                }
            }
            Some(Mistake::Restless) if plan.steps.is_empty() => {
                plan.steps.push(Step::Accept { revision: plan.revision.clone() });
            }
            Some(Mistake::Forgetful) => {
                plan.steps.retain(|step| !matches!(step, Step::Drain { .. }));
            }
            _ => {}
        }
        plan
    }

    /// Performs the steps of `plan`. If `can_crash` is true, the coordinator may crash between any
    /// two steps.
    fn perform(&mut self, plan: ServicePlan, can_crash: bool) -> Result<(), String> {
        self.view.volumes.extend(plan.volumes);
        for step in plan.steps {
            if can_crash && self.rng.random_bool(0.05) {
                // Drains exist only in the coordinator's memory, so a crash undoes them.
                for task in &mut self.tasks {
                    task.view.traffic = DrainState::Open;
                }
                return Ok(());
            }
            self.check(&plan.revision, &step)?;
            match step {
                Step::Fetch { service, slot, node, .. } => {
                    self.view.assume_fetched(&service, slot, node);
                }
                Step::Start { service, slot, revision, node } => {
                    self.start(&service, slot, &revision, node);
                }
                Step::Resume { .. } | Step::Cancel { .. } => {}
                Step::Drain { task, .. } => self.task(&task).view.traffic = DrainState::Draining,
                Step::Stop { task, .. } => {
                    let ends_in = self.rng.random_range(1..10);
                    let task = self.task(&task);
                    task.view.state = TaskState::Stopping;
                    task.ends_in = Some(ends_in);
                }
                Step::Accept { revision } => self.view.last_good = Some(revision),
                Step::Fail { attempt, .. } => {
                    self.view.failed.insert(attempt);
                }
            }
        }
        Ok(())
    }

    fn task(&mut self, id: &str) -> &mut Task {
        self.tasks.iter_mut().find(|task| task.view.id == id).unwrap()
    }

    fn start(&mut self, service: &ServiceName, slot: u32, revision: &Revision, node: NodeId) {
        self.serial += 1;
        let target = &self.view.revisions[revision][service];
        let is_broken = self.broken.contains(revision) && service == "web";
        let lasted = Duration::ZERO;
        let view = TaskView {
            id: format!("{service}.{slot}.{}", self.serial),
            node,
            service: service.to_owned(),
            slot,
            fingerprint: target.fingerprint.clone(),
            state: TaskState::Unready { lasted, was_ready: false, has_failed: false },
            traffic: DrainState::Open,
            restarts: 0,
            holds: target.holds.clone(),
            problem: String::new(),
            program: ProgramState::Running,
            age: Duration::ZERO,
            has_failed_hook: false,
            last_output: None,
        };
        let ready_in = if is_broken { None } else { Some(self.rng.random_range(1..8)) };
        self.tasks.push(Task { view, ready_in, ends_in: None });
    }

    /// Checks that `step` neither gives data a second user, nor leaves fewer serving tasks than the
    /// service needs.
    fn check(&self, revision: &Revision, step: &Step) -> Result<(), String> {
        let alive = || self.tasks.iter().map(|task| &task.view).filter(|task| task.is_alive());
        match step {
            Step::Start { service, revision, .. } => {
                let holds = &self.view.revisions[revision][service].holds;
                match alive().find(|task| !task.holds.is_disjoint(holds)) {
                    Some(other) => Err(format!("{service} shares its data with {}", other.id)),
                    None => Ok(()),
                }
            }
            Step::Drain { task, .. } | Step::Stop { task, .. } => {
                let Some(task) = alive().find(|other| other.id == *task && other.is_serving())
                else {
                    return Ok(());
                };
                let Some(target) = self.view.revisions[revision].get(&task.service) else {
                    return Ok(());
                };
                let is_reached = |task: &&TaskView| self.members[&task.node].is_alive;
                let serving = alive().filter(is_reached);
                let serving =
                    serving.filter(|other| other.service == task.service && other.is_serving());
                let left = serving.count() - 1;
                if target.is_stop_first || left >= target.replicas as usize {
                    return Ok(());
                }
                Err(format!("{} went, {left} of {} are left", task.id, target.replicas))
            }
            Step::Fetch { .. }
            | Step::Resume { .. }
            | Step::Cancel { .. }
            | Step::Accept { .. }
            | Step::Fail { .. } => Ok(()),
        }
    }

    fn disturb(&mut self) {
        if self.rng.random_bool(0.02) {
            self.deploy();
        }
        if self.rng.random_bool(0.02) && !self.tasks.is_empty() {
            let victim = self.rng.random_range(0..self.tasks.len());
            let task = &mut self.tasks[victim];
            if let TaskState::Ready { .. } = task.view.state {
                let lasted = Duration::ZERO;
                task.view.state = TaskState::Unready { lasted, was_ready: true, has_failed: false };
                task.ready_in = Some(4);
            }
        }
    }

    /// Randomly makes a member unreachable, brings it back, or drains it.
    ///
    /// A machine that dies loses its tasks. A machine that is only cut off keeps running them.
    fn disturb_members(&mut self) {
        let nodes: Vec<NodeId> = self.members.keys().copied().collect();
        let node = nodes[self.rng.random_range(0..nodes.len())];
        let reachable_count = self.members.values().filter(|member| member.is_alive).count();
        let Some(member) = self.members.get_mut(&node) else { return };
        if !member.is_alive {
            member.is_alive = self.rng.random_bool(0.05);
        } else if reachable_count > 1 && self.rng.random_bool(0.01) {
            member.is_alive = false;
            if self.rng.random_bool(0.5) {
                self.tasks.retain(|task| task.view.node != node);
            }
        }
        if self.rng.random_bool(0.01) {
            member.is_drained = !member.is_drained;
        }
    }

    /// Injects random faults for some minutes, and then checks that the app settles in its desired
    /// state.
    fn run(&mut self) -> Result<(), String> {
        for _ in 0..400 {
            self.disturb();
            self.disturb_members();
            self.observe();
            let plan = self.planned();
            self.perform(plan, true)?;
        }
        for member in self.members.values_mut() {
            member.is_alive = true;
            member.is_drained = false;
        }
        let mut calm = 0;
        for _ in 0..REST_MAX {
            self.observe();
            let plan = self.planned();
            calm = if plan.steps.is_empty() { calm + 1 } else { 0 };
            self.perform(plan, false)?;
        }
        if calm < REST_MAX / 2 {
            return Err("it does not come to rest".to_owned());
        }
        self.check_result()
    }

    /// Checks that exactly the tasks of the target revision run.
    fn check_result(&self) -> Result<(), String> {
        let target = self.view.target_revision();
        let wanted = self.view.revisions[target].values().map(|target| {
            std::iter::repeat_n(target.fingerprint.clone(), target.replicas as usize)
        });
        let mut wanted: Vec<_> = wanted.flatten().collect();
        let mut found: Vec<_> =
            self.tasks.iter().map(|task| task.view.fingerprint.clone()).collect();
        wanted.sort();
        found.sort();
        if wanted == found { Ok(()) } else { Err(format!("{target}: {wanted:?}, not {found:?}")) }
    }
}

#[test]
fn simulated_apps_keep_their_tasks_and_come_to_rest() {
    for seed in 0..SEEDS {
        if let Err(error) = World::new(seed, None).run() {
            panic!("seed {seed}: {error}");
        }
    }
}

#[test]
fn simulation_finds_every_kind_of_mistake() {
    for mistake in [
        Mistake::StopsTooEarly,
        Mistake::SharesData,
        Mistake::Restless,
        Mistake::Forgetful,
        Mistake::MovesData,
    ] {
        let is_found = |seed| World::new(seed, Some(mistake)).run().is_err();
        assert!((0..SEEDS).any(is_found), "{mistake:?}");
    }
}
