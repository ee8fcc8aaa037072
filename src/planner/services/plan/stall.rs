//! The deadline for a change of an app that makes no progress, such as a deploy, a rollback or a
//! restart.
//!
//! Progress is any milestone that the change has not reached before: a replica is created, runs,
//! becomes ready or stops, a download advances, or a migration prints something new. Trying the
//! same thing again is no progress.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::discriminant;
use std::time::Duration;

use raptor_model::{AppName, AttemptFailure, Moment, ServiceName};
use serde::{Deserialize, Serialize};

use crate::services::plan::view::{AppView, FetchState, ProgramState, TaskState, TaskView};
use crate::services::plan::{SLOW_TASK_MESSAGE, ServicePlan, Step, is_met, jobs};

/// How long a change may go without progress, unless its Compose file allows more time.
const IDLE_TIME_MAX: Duration = Duration::from_mins(5);

/// Replaces [`IDLE_TIME_MAX`] while a task may be migrating data, which it often does silently.
const MIGRATION_IDLE_TIME_MAX: Duration = Duration::from_mins(10);

/// Added to the times that a Compose file sets, so that the more precise checks of those times
/// decide first.
const MARGIN: Duration = Duration::from_mins(1);

/// How long the log of a server that is not ready counts as progress. A server that listens on the
/// wrong port may write to its log for ever.
const SERVER_MIGRATION_TIME_MAX: Duration = Duration::from_hours(1);

/// The most milestones of one change. A worker could report ever new ones.
const MILESTONES_MAX: usize = 100_000;

/// Whether the changes of an app are getting anywhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pace {
    /// No change is known to be in progress.
    #[default]
    AtRest,
    /// A change is in progress, and is within its deadline.
    Advancing,
    /// A change has made no progress for too long.
    Stalled,
}

/// Measures how long each changing app has made no progress.
#[derive(Debug, Default)]
pub struct ProgressClocks {
    by_app: BTreeMap<AppName, ProgressClock>,
}

#[derive(Debug)]
struct ProgressClock {
    /// A hash of what users have asked for. Every new request restarts the clock.
    goal: u64,
    /// The hashes of the milestones that have been reached for this goal.
    reached: BTreeSet<u64>,
    last_progress: Moment,
}

impl ProgressClock {
    fn new(now: Moment, view: &AppView) -> Self {
        Self { goal: goal(view), reached: milestones(view), last_progress: now }
    }

    fn observe(&mut self, now: Moment, view: &AppView) {
        if self.goal != goal(view) {
            *self = Self::new(now, view);
            return;
        }

        for milestone in milestones(view) {
            if self.reached.len() < MILESTONES_MAX && self.reached.insert(milestone) {
                self.last_progress = now;
            }
        }
    }
}

impl ProgressClocks {
    /// Notes the progress that `views` show. Call this before each planning round.
    pub fn observe(&mut self, now: Moment, views: &BTreeMap<AppName, AppView>) {
        self.by_app.retain(|app, _| views.contains_key(app));
        for (app, clock) in &mut self.by_app {
            clock.observe(now, &views[app]);
        }
    }

    /// Starts or stops the clock of an app, according to the `pace` of its latest plan.
    pub fn note_pace(&mut self, now: Moment, view: &AppView, pace: Pace) {
        if pace == Pace::AtRest {
            self.by_app.remove(&view.name);
        } else if !self.by_app.contains_key(&view.name) {
            self.by_app.insert(view.name.clone(), ProgressClock::new(now, view));
        }
    }

    /// Returns the time since `app` last made progress, or zero if it is not changing.
    pub fn idle_time(&self, now: Moment, app: &AppName) -> Duration {
        self.by_app.get(app).map_or(Duration::ZERO, |clock| now.since(clock.last_progress))
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn goal(view: &AppView) -> u64 {
    let mut hasher = DefaultHasher::new();
    view.desired.hash(&mut hasher);
    view.target_revision().hash(&mut hasher);
    view.moves.hash(&mut hasher);
    for (name, target) in view.services() {
        (name, target.fingerprint.as_str(), target.replicas).hash(&mut hasher);
    }
    for trigger in view.job_triggers.values().filter(|trigger| !trigger.is_scheduled) {
        trigger.at.hash(&mut hasher);
    }
    hasher.finish()
}

fn milestones(view: &AppView) -> BTreeSet<u64> {
    let mut milestones = BTreeSet::new();
    for task in view.tasks.iter().filter(|task| !is_routine_run(view, task)) {
        // The id of a task is left out, so that replacing it again and again is no progress.
        let replica = hash((&task.service, task.slot, task.node, task.fingerprint.as_str()));
        let state = hash((discriminant(&task.state), discriminant(&task.traffic)));
        milestones.insert(hash((replica, state)));

        if task.state == TaskState::Starting {
            milestones.insert(hash((replica, &task.problem)));
        }
        if may_be_migrating(view, task) {
            milestones.insert(hash((replica, task.last_output)));
        }
    }

    for fetch in &view.fetches {
        let replica = hash((&fetch.service, fetch.slot, fetch.node, fetch.fingerprint.as_str()));
        let milestone = match &fetch.state {
            FetchState::Running { stage } => hash((replica, stage)),
            state => hash((replica, discriminant(state))),
        };
        milestones.insert(milestone);
    }
    milestones
}

/// Returns whether `task` belongs to a job that its schedule has just started. A job that runs
/// every minute must not keep the other changes of its app alive.
fn is_routine_run(view: &AppView, task: &TaskView) -> bool {
    view.job_triggers.get(&task.service).is_some_and(|trigger| trigger.is_scheduled)
}

/// Returns whether `task` runs a job, or is a server with data that has no health check and has not
/// become ready yet. Only its log shows whether such a task advances.
fn may_be_migrating(view: &AppView, task: &TaskView) -> bool {
    if task.program != ProgramState::Running || task.restarts > 0 || task.has_failed_hook {
        return false;
    }
    if jobs::is_active(view, task) {
        return true;
    }

    let TaskState::Unready { lasted, was_ready: false, .. } = task.state else { return false };
    let Some(target) = view.service(&task.service) else { return false };
    target.has_data && !target.has_healthcheck && lasted < SERVER_MIGRATION_TIME_MAX
}

/// Sets the pace of `plan`, whose app has made no progress for `idle_time`. If a deploy has
/// stalled, its failure replaces the steps of the plan.
pub(super) fn enforce_deadline(view: &AppView, idle_time: Duration, plan: &mut ServicePlan) {
    let changing = changing_services(view, plan);
    let is_at_rest = changing.is_empty() && plan.is_settled;
    // The plan has no revision if this version of raptor cannot read it.
    if is_at_rest || plan.revision.is_empty() {
        return;
    }

    let limit = idle_time_max(view, &changing);
    if idle_time < limit {
        plan.pace = Pace::Advancing;
        return;
    }

    plan.pace = Pace::Stalled;
    let has_outcome = plan.is_settled || matches!(plan.steps[..], [Step::Fail { .. }]);
    if !view.is_deploying() || has_outcome {
        return;
    }

    let Some(service) = blamed_service(view, &changing) else { return };
    let minutes = limit.as_secs() / 60;
    let reason = format!("no progress for {minutes} minutes: {}", cause(view, plan, service));
    let failure = AttemptFailure::new(service, reason);

    // The step names no task, because the failure would then wait for a log that a hung engine
    // never sends.
    plan.steps = vec![Step::Fail { attempt: view.desired.clone(), task: None, failure }];
    plan.volumes.clear();
    plan.job_runs.clear();
}

/// Returns the services that lack tasks, are stopping tasks, or run a job.
fn changing_services(view: &AppView, plan: &ServicePlan) -> BTreeSet<ServiceName> {
    let mut services = plan.incomplete.clone();
    for task in view.tasks.iter().filter(|task| !is_routine_run(view, task)) {
        if task.is_draining_or_stopping() || jobs::is_active(view, task) {
            services.insert(task.service.clone());
        }
    }
    services
}

fn idle_time_max(view: &AppView, changing: &BTreeSet<ServiceName>) -> Duration {
    let is_migrating = view.tasks.iter().any(|task| may_be_migrating(view, task));
    let mut limit = if is_migrating { MIGRATION_IDLE_TIME_MAX } else { IDLE_TIME_MAX };

    // An old task stops with the grace period of its own revision.
    for (name, target) in view.revisions.values().flatten() {
        if changing.contains(name) {
            let waits = [target.ready_timeout, target.monitor, target.delay, target.stop_grace];
            limit = limit.max(waits.into_iter().fold(MARGIN, Duration::saturating_add));
        }
    }
    limit
}

/// Returns the service that holds up the deploy: a service that the deploy changes, or the
/// dependency for which that service waits.
fn blamed_service<'a>(
    view: &'a AppView,
    changing: &'a BTreeSet<ServiceName>,
) -> Option<&'a ServiceName> {
    let changed = changing.iter().find(|name| !view.has_identical_settings(name));
    let first_of_app = view.services().map(|(name, _)| name).next();
    let mut blamed = changed.or(changing.first()).or(first_of_app)?;

    // The limit ends a cycle of dependencies.
    for _ in view.services() {
        let mut needs = view.service(blamed).into_iter().flat_map(|target| &target.needs);
        let Some(need) = needs.find(|need| !is_met(need, view)) else { break };
        blamed = &need.service;
    }
    Some(blamed)
}

/// Describes what `service` is waiting for.
fn cause(view: &AppView, plan: &ServicePlan, service: &ServiceName) -> String {
    let mut causes = Vec::new();
    for waiting in plan.waiting.iter().filter(|waiting| waiting.service == *service) {
        if waiting.reason != SLOW_TASK_MESSAGE {
            causes.push(waiting.reason.clone());
        }
    }

    let mut tasks = view.tasks.iter().filter(|task| task.service == *service);
    causes.extend(tasks.find_map(|task| describe_task(view, task)));
    if causes.is_empty() { "its tasks are not ready".to_owned() } else { causes.join("; ") }
}

/// Describes why `task` holds up its service, or returns `None` if it does not.
fn describe_task(view: &AppView, task: &TaskView) -> Option<String> {
    if jobs::is_active(view, task) && task.program == ProgramState::Running {
        return Some(format!(
            "the job prints nothing new, and keeps running until it exits or you run `raptor \
             service stop {}/{}`",
            view.name, task.service
        ));
    }

    if task.is_draining_or_stopping() {
        Some(format!("the task {} does not stop", task.id))
    } else if !task.problem.is_empty() {
        Some(task.problem.clone())
    } else if task.state == TaskState::Starting {
        Some(format!("the task {} does not start", task.id))
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
