//! Checks each start and stop of a task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_model::{AppRecord, AppRecords, Attempt, NodeId, Revision, TaskSpec};

use super::{Invariant, Verdict};
use crate::agent::Agent;
use crate::history::Fault;
use crate::machine::engine::{TaskEvent, TaskEventKind};
use crate::workload::{App, JOB, Operation, SERVER, crashes, version_of};
use crate::world::World;

/// How long a healthy member may take to carry out an order that was right when it arrived.
const ORDER_TIME: Duration = Duration::from_secs(4);
/// The planner replaces a task that has been down for this long.
const REPLACEMENT_TIME: Duration = Duration::from_secs(30);
/// How long members may take to notice that a fault has begun or ended.
pub const DETECTION_TIME: Duration = Duration::from_secs(15);
/// A deploy waits for a slow or lost member for a minute, including the time that it takes to
/// notice its return.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(45);

/// The desired state of an app's main service, according to one document.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wish {
    /// Zero if the app is stopped or removed.
    pub replicas: usize,
    /// `None` while a deploy is under way, or if the app has never been ready.
    pub revision: Option<Revision>,
    /// The member that has the volume. `None` without a volume, and during a move.
    pub owner: Option<NodeId>,
}

impl Wish {
    pub fn of(app: App, record: Option<&AppRecord>) -> Self {
        let Some(record) = record else { return Self::default() };

        let mut replicas =
            record.scale.get(SERVER).map_or(app.default_replicas(), |count| *count as usize);
        if record.intent.stopped.get(SERVER) == Some(&true) {
            replicas = 0;
        }

        let is_decided = record.failed.contains_key(&record.intent.desired)
            || record.last_good.as_ref() == Some(record.intent.desired.revision());
        let owner = record
            .owners
            .get(app.volume().as_str())
            .copied()
            .filter(|_| record.intent.moves.is_empty());
        Self { replicas, owner, revision: if is_decided { record.last_good.clone() } else { None } }
    }
}

/// The desired state of all apps, according to one member's document.
#[derive(Default)]
struct Knowledge {
    records: Arc<AppRecords>,
    /// When the desired state of each app last changed.
    changed_at: BTreeMap<App, Duration>,
}

impl Knowledge {
    fn wish(&self, app: App) -> Wish {
        Wish::of(app, self.records.get(app.name()).map(AsRef::as_ref))
    }
}

pub struct LoggedEvent {
    pub at: Duration,
    pub machine: usize,
    pub event: TaskEvent,
}

#[derive(Default)]
pub struct TaskLog {
    events: Vec<LoggedEvent>,
    /// What each machine knows, by the index of the machine.
    knowledge: BTreeMap<usize, Knowledge>,
    failures: BTreeSet<Attempt>,
}

impl TaskLog {
    pub fn events_since(&self, since: Duration, app: App) -> impl Iterator<Item = &LoggedEvent> {
        self.events
            .iter()
            .filter(move |logged| logged.at >= since && App::of(&logged.event.spec) == app)
    }

    /// Whether a task has shown that `revision` is from a `deploy-crashing` step.
    pub fn has_crashed(&self, app: App, revision: &Revision) -> bool {
        let mut tasks = self.events_since(Duration::ZERO, app).map(|logged| &logged.event.spec);
        tasks.any(|task| task.revision == *revision && crashes(&task.service))
    }

    /// Whether `task` was killed long ago, and had not restarted by `ordered_at`.
    fn was_due_for_replacement(
        &self,
        world: &World,
        task: &TaskSpec,
        ordered_at: Duration,
    ) -> bool {
        let last = self
            .events
            .iter()
            .rfind(|logged| logged.at < ordered_at && logged.event.spec.id == task.id);
        last.is_some_and(|logged| {
            logged.event.kind == TaskEventKind::Killed && logged.at + REPLACEMENT_TIME <= world.now
        })
    }

    /// Whether a fault has killed a task so recently that raptor cannot know it yet.
    pub fn has_recent_kill(&self, world: &World, app: App) -> bool {
        self.events_since(world.now.saturating_sub(DETECTION_TIME), app)
            .any(|logged| logged.event.kind == TaskEventKind::Killed)
    }

    /// Returns the desired state of `app` in a machine's document, if it has not changed since
    /// `since`.
    pub fn steady_wish(&self, machine: usize, app: App, since: Duration) -> Option<Wish> {
        let knowledge = self.knowledge.get(&machine)?;
        (*knowledge.changed_at.get(&app)? < since).then(|| knowledge.wish(app))
    }

    pub fn observe_wishes(&mut self, world: &World) -> Verdict {
        for (index, member) in world.members.iter().enumerate() {
            let Some(records) = member.agent.as_ref().and_then(Agent::apps) else { continue };
            let knowledge = self.knowledge.entry(index).or_default();
            if Arc::ptr_eq(&records, &knowledge.records) {
                continue;
            }

            for app in App::ALL {
                let wish = Wish::of(app, records.get(app.name()).map(AsRef::as_ref));
                if wish != knowledge.wish(app) {
                    knowledge.changed_at.insert(app, world.now);
                }
            }
            knowledge.records = Arc::clone(&records);
            self.check_failures(world, &records)?;
        }
        Ok(())
    }

    /// Checks each failed deploy when the first member records it.
    fn check_failures(&mut self, world: &World, records: &AppRecords) -> Verdict {
        for (name, record) in records {
            let app = App::parse(name);
            for (attempt, reason) in &record.failed {
                if !self.failures.insert(attempt.clone()) {
                    continue;
                }

                if !self.has_crashed(app, attempt.revision())
                    && !self.may_fail_good_revision(world, app)
                {
                    return Invariant::GoodRevisionSurvives
                        .violated(format!("{name} has failed: {reason}"));
                }
            }
        }
        Ok(())
    }

    /// A revision may fail if it has no member, if its tasks are killed, or if faults use up its
    /// time.
    fn may_fail_good_revision(&self, world: &World, app: App) -> bool {
        let since = world.now.saturating_sub(2 * DEPLOY_TIMEOUT);
        let faults: Vec<_> = world.faults_since(since).collect();
        let faulty_time: Duration = faults
            .iter()
            .map(|injected| injected.time.end.min(world.now).saturating_sub(injected.time.start))
            .sum();
        let may_lack_member = world.commands.iter().any(|command| {
            matches!(
                command.operation,
                Operation::Drain(_) | Operation::Evict(..) | Operation::Prune | Operation::Other(_)
            )
        });

        may_lack_member
            || world.has_patched(app)
            || faulty_time >= DEPLOY_TIMEOUT
            || faults.iter().any(|injected| injected.fault == Fault::FullDisk)
            || self
                .events_since(since, app)
                .any(|logged| logged.event.kind == TaskEventKind::Killed)
    }

    pub fn check_event(&mut self, world: &World, machine: usize, event: TaskEvent) -> Verdict {
        if event.spec.id.service() == JOB {
            self.check_job(world, machine, &event)?;
        } else if event.spec.id.service() == SERVER {
            self.check_order(world, machine, &event)?;
        }
        self.events.push(LoggedEvent { at: world.now, machine, event });
        Ok(())
    }

    fn check_job(&self, world: &World, machine: usize, event: &TaskEvent) -> Verdict {
        let app = App::of(&event.spec);
        let version = version_of(&event.spec);
        let first_start = self.events_since(Duration::ZERO, app).find(|logged| {
            let TaskEvent { kind, spec } = &logged.event;
            *kind == TaskEventKind::Started
                && spec.id.service() == JOB
                && version_of(spec) == version
        });
        let Some(first_start) = first_start else { return Ok(()) };

        // Each side of a partition runs all that it can, and an operator may stop or repeat a job.
        let was_split = world
            .faults_since(first_start.at.saturating_sub(DETECTION_TIME))
            .any(|injected| injected.fault.may_split_cluster());
        let was_asked = world.has_run(&Operation::Remove(app))
            || world.may_be_evicted_by_command(first_start.machine);
        match event.kind {
            _ if was_asked => Ok(()),
            TaskEventKind::Started if !was_split || machine == first_start.machine => {
                Invariant::JobRunsOnce.violated(format!("the job of {version} runs again"))
            }
            TaskEventKind::Stopping if !was_split => {
                Invariant::JobRunsOnce.violated(format!("the job of {version} is interrupted"))
            }
            _ => Ok(()),
        }
    }

    fn check_order(&self, world: &World, machine: usize, event: &TaskEvent) -> Verdict {
        let TaskEvent { kind, spec } = event;
        let app = App::of(spec);

        // The order may have waited for the end of a fault on this machine.
        let mut ordered_at = world.now.saturating_sub(ORDER_TIME);
        for injected in world.faults.iter().rev().filter(|injected| injected.machine == machine) {
            if injected.time.end > ordered_at && !injected.fault.may_split_cluster() {
                ordered_at = ordered_at.min(injected.time.start.saturating_sub(ORDER_TIME));
            }
        }
        let Some(wish) = self.steady_wish(machine, app, ordered_at) else { return Ok(()) };
        // A member that lacks the latest command rightly obeys a coordinator that has it.
        let learned_at = self.knowledge[&machine].changed_at.get(&app);
        // After a partition, an earlier command of the other side may win the merge.
        let was_cut_off = world
            .faults_since(ordered_at)
            .any(|injected| injected.machine == machine && injected.fault.may_split_cluster());
        if self.knowledge.values().any(|other| {
            (was_cut_off || other.changed_at.get(&app) > learned_at) && other.wish(app) != wish
        }) {
            return Ok(());
        }

        let is_outdated = wish.revision.as_ref().is_some_and(|revision| *revision != spec.revision);

        // A task with data may have waited for its volume or its lease.
        if *kind == TaskEventKind::Created
            && !app.has_volume()
            && (wish.replicas == 0 || is_outdated)
        {
            return Invariant::NoStaleOrder
                .violated(format!("{} is started despite {wish:?}", spec.id));
        }

        let is_retired = matches!(kind, TaskEventKind::Draining | TaskEventKind::Stopping);
        let may_be_leaving = world.may_be_evicted(machine);
        if is_retired
            && wish.owner == Some(world.id(machine))
            && wish.replicas > 0
            && wish.revision.as_ref() == Some(&spec.revision)
            && !may_be_leaving
            && !world.has_run(&Operation::Restart(app))
            && !may_be_moving(world, ordered_at)
            && !self.was_due_for_replacement(world, spec, ordered_at)
        {
            return Invariant::NoStaleOrder
                .violated(format!("{} is stopped on the owner of its volume", spec.id));
        }

        // Without data, a successor starts first, so nothing justifies a stop that leaves too few
        // replicas.
        if is_retired && !app.has_volume() && wish.revision.is_some() && !is_outdated {
            let remaining = count_other_replicas(world, machine, spec);
            let has_lost_machine =
                world.faults_since(ordered_at).any(|injected| injected.fault.stops_machine())
                    || self
                        .events_since(ordered_at, app)
                        .any(|logged| world.may_be_evicted(logged.machine));
            if remaining < wish.replicas
                && !may_be_leaving
                && !has_lost_machine
                && !self.has_recent_kill(world, app)
            {
                return Invariant::NoStaleOrder.violated(format!(
                    "{} is stopped, which leaves {remaining} despite {wish:?}",
                    spec.id
                ));
            }
        }
        Ok(())
    }
}

/// Whether data may have been moving since `since`. The owner stops its task for a move before it
/// writes anything.
fn may_be_moving(world: &World, since: Duration) -> bool {
    world.commands.iter().any(|command| {
        // The agent may continue the move of a command that has given up.
        let aftermath = if command.has_succeeded() { Duration::ZERO } else { DETECTION_TIME };
        matches!(command.operation, Operation::Move { .. } | Operation::Drain(_))
            && command.time.end + aftermath > since
    })
}

/// Counts the other tasks with the service and revision of `spec`, including those that are between
/// two restarts.
fn count_other_replicas(world: &World, host: usize, spec: &TaskSpec) -> usize {
    // A restart makes all tasks outdated, so a task of any revision may serve until its successor
    // is ready.
    let app = App::of(spec);
    let was_restarted = world.has_run(&Operation::Restart(app));

    let mut count = 0;
    for (index, machine) in
        world.machines.iter().enumerate().filter(|(_, machine)| !machine.is_off())
    {
        for task in machine.engine().supervised() {
            let is_replica = App::of(&task.spec) == app
                && task.spec.id.service() == SERVER
                && (was_restarted || task.spec.revision == spec.revision);
            let is_same_task = index == host && task.spec.id == spec.id;
            if is_replica && !is_same_task && !task.is_stopping() {
                count += 1;
            }
        }
    }
    count
}
