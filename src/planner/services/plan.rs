//! Plans the next steps of each app on all members, by comparing the desired state with the running
//! tasks.
//!
//! The planner keeps no state. After a crash, the next plan continues from the tasks that exist.

mod brake;
mod drain;
mod dry_run;
mod failure;
mod fetches;
pub mod forecast;
mod jobs;
mod moves;
mod one_off;
mod placement;
mod relocations;
mod rollout;
pub mod round;
mod spares;
mod stall;
mod stand_ins;
mod standbys;
mod task_index;
mod task_start;
mod view;
mod volumes_from;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{AppName, Attempt, AttemptFailure, DataKey, NodeId, Revision, ServiceName};
use serde::{Deserialize, Serialize};

use crate::services::plan::fetches::FetchGate;
use crate::services::plan::placement::{Placer, replica_members};
use crate::services::plan::rollout::{Rollout, next_retirement_step};
use crate::services::plan::task_index::TaskIndex;

pub use drain::{DrainForecast, forecast_drain};
pub use dry_run::{PlannedCopy, dry_run, plan_copies};
pub use moves::{DataMove, MovePlan, MovePlanner};
pub use one_off::{OneOffError, place_one_off};
pub use placement::{
    MemberView, MemberViews, PlacementError, fallback_member, members_without_image,
};
pub use relocations::MoveOutcome;
pub use stall::{Pace, ProgressClocks};
pub(crate) use standbys::ZONE_LABEL;
pub use standbys::{BucketTests, choose_grantors, choose_standbys};
pub use view::{
    AppView, Condition, DrainState, EXIT_UNKNOWN, FetchState, FetchView, HostResource, JobKind,
    JobRuns, ProgramState, ServiceDependency, ServiceTarget, TaskState, TaskView,
};
pub use volumes_from::VolumesFrom;

/// The status message of a service whose update has failed with `failure_action: pause`.
const PAUSED: &str =
    "its update failed and is paused (`failure_action: pause`); deploy again to continue";

/// The status message of a service whose new task is not ready in time, but must not be stopped.
/// See [`failure::is_protected_from_stop`].
const SLOW_TASK_MESSAGE: &str = "it is running and has data, so raptor waits while it writes to its \
    log; add a `healthcheck` to set a time limit";

/// One action of a [`ServicePlan`]. The coordinator performs all steps of a plan and then plans
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    /// Downloads the image and the files for a task while its predecessor still runs.
    Fetch {
        /// The service of the future task.
        service: ServiceName,
        /// The replica number of the future task, starting at 1.
        slot: u32,
        /// The revision that names the image and the files.
        revision: Revision,
        /// The member that downloads them, and is expected to run the task.
        node: NodeId,
    },
    /// Creates a task and starts it.
    Start {
        /// The service of the new task.
        service: ServiceName,
        /// The replica number of the new task within its service, starting at 1.
        slot: u32,
        /// The revision that defines the new task.
        revision: Revision,
        /// The member that runs the new task.
        node: NodeId,
    },
    /// Restarts the process of a [`TaskState::Held`] task.
    Resume {
        /// The id of the task to resume.
        task: String,
        /// The member that has the task.
        node: NodeId,
    },
    /// Stops routing new requests to a task.
    Drain {
        /// The id of the task to drain.
        task: String,
        /// The member that runs the task.
        node: NodeId,
    },
    /// Terminates a task and removes it.
    Stop {
        /// The id of the task to stop.
        task: String,
        /// The member that has the task.
        node: NodeId,
    },
    /// Prevents the process of a task from starting, unless its member has already told the runtime
    /// to start it.
    Cancel {
        /// The id of the task to cancel.
        task: String,
        /// The member that has the task.
        node: NodeId,
    },
    /// Records that a revision is ready.
    Accept {
        /// The revision that becomes the app's last good revision.
        revision: Revision,
    },
    /// Records that a deploy attempt did not become ready.
    Fail {
        /// The attempt that has failed.
        attempt: Attempt,
        /// The id and the member of the task that shows the failure, or `None` if there is no such
        /// task.
        #[serde(skip_serializing_if = "Option::is_none")]
        task: Option<(String, NodeId)>,
        /// The service that has failed, and the reason.
        #[serde(flatten)]
        failure: AttemptFailure,
    },
}

impl Step {
    /// Returns the member that performs this step, or `None` if the step only changes the document.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Fetch { node, .. }
            | Self::Start { node, .. }
            | Self::Resume { node, .. }
            | Self::Drain { node, .. }
            | Self::Stop { node, .. }
            | Self::Cancel { node, .. } => Some(*node),
            Self::Accept { .. } | Self::Fail { .. } => None,
        }
    }
}

/// A service that cannot make progress now, and the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BlockedService {
    /// The name of the service within its app.
    pub service: ServiceName,
    /// An explanation for the user, such as `waits until db is ready`.
    pub reason: String,
}

/// The next steps for the services of one app, and the changes to the document that go with them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct ServicePlan {
    /// The revision towards which the steps lead. It is empty if that revision is missing or
    /// unreadable.
    pub revision: Revision,
    /// The steps that are due now.
    pub steps: Vec<Step>,
    /// The members on which the steps create data. These entries must be in the document before
    /// the steps are performed.
    pub volumes: BTreeMap<DataKey, NodeId>,
    /// The members that reserve memory and ports for replicas which are about to move, by service
    /// and slot.
    #[serde(skip)]
    pub reservations: BTreeMap<(ServiceName, u32), NodeId>,
    /// The job runs that begin or have changed. They must be in the document before the steps are
    /// performed.
    #[serde(skip)]
    pub job_runs: JobRuns,
    /// The entries of [`AppView::moves`] that must be removed from the document, with their
    /// outcomes.
    #[serde(skip)]
    pub ended_moves: BTreeMap<ServiceName, MoveOutcome>,
    /// The services that have turned out to be jobs, because all their tasks have exited with
    /// status 0.
    pub observed_jobs: BTreeSet<ServiceName>,
    /// The services with several replicas on one host, of which another member could take one.
    pub uneven: BTreeSet<ServiceName>,
    /// The services that cannot make progress now. A service may appear with several reasons.
    pub waiting: Vec<BlockedService>,
    /// The services that have not reached their desired state yet.
    #[serde(skip)]
    pub incomplete: BTreeSet<ServiceName>,
    /// Whether the app is changing, and within its deadline. Only [`round::plan_round`] sets this.
    #[serde(skip)]
    pub pace: Pace,
    /// The number of tasks that each service must have.
    pub replicas: BTreeMap<ServiceName, u32>,
    /// Whether all tasks of the revision are ready, and no other task takes requests.
    pub is_complete: bool,
    /// Whether the revision can be accepted. Unlike `is_complete`, this ignores services that
    /// cannot become ready now if the deploy has not changed them, or if it may continue without
    /// them.
    pub is_settled: bool,
}

/// Plans the next steps of one app. `members` must already have the load of the other apps (see
/// [`members_with_load`]).
pub fn plan(view: &AppView, members: &MemberViews) -> ServicePlan {
    let changed_runs = jobs::changed_runs(view, members);
    let mut view = Cow::Borrowed(view);
    if !changed_runs.is_empty() {
        view.to_mut().job_runs.extend(changed_runs.clone());
    }
    stand_ins::mark_image_volumes_as_data(&mut view, members);
    let ended_moves = relocations::finished_move_outcomes(&view, members);
    for service in ended_moves.keys() {
        view.to_mut().moves.remove(service);
    }

    let view = &*view;
    let revision = view.target_revision();
    let Some(services) = view.revisions.get(revision) else { return ServicePlan::default() };
    let mut plan = ServicePlan {
        revision: revision.clone(),
        job_runs: changed_runs,
        ended_moves,
        is_complete: true,
        is_settled: true,
        ..ServicePlan::default()
    };
    let tasks = TaskIndex::new(view);
    jobs::detect_undeclared_jobs(&tasks, &mut plan);
    jobs::cancel_withdrawn(view, &mut plan);
    if view.takeover.is_some() && view.failed.contains(&view.desired) {
        // The takeover has failed. All tasks stop, so that Compose's containers get their data
        // back.
        plan_removed(view, &BTreeMap::new(), &mut plan);
        return ServicePlan { is_complete: false, is_settled: view.tasks.is_empty(), ..plan };
    }

    let observed_runs = plan.job_runs.clone();
    if let Some(failure) = failure::find_defect(view) {
        return ServicePlan { steps: vec![failure], is_complete: false, is_settled: false, ..plan };
    }

    let mut placer = Placer::new(view, members);
    let mut gate = FetchGate::new(view, members);
    let may_start = gate.may_start_tasks(&placer) && gate.can_share_volumes(&placer);
    for service in services {
        plan_service(&tasks, members, service, may_start, &mut placer, &mut gate, &mut plan);
    }

    let failed_fetch = gate.finish(&mut plan);
    let may_fail = view.is_deploying() && !view.is_member_missing;
    // Stopping tasks may free memory or ports, so a shortage counts only when nothing is changing.
    let is_at_rest =
        plan.steps.is_empty() && !view.tasks.iter().any(TaskView::is_draining_or_stopping);
    plan.is_settled &= !may_fail || placer.shortage.is_none();
    let shortage = if is_at_rest { placer.shortage } else { None };
    let obstacle = failed_fetch.or(shortage);
    if may_fail && let Some(failure) = failure::find(view, members, obstacle) {
        // Nothing else is done for a failed attempt. The next plan begins the rollback.
        plan.is_complete = false;
        plan.is_settled = false;
        return ServicePlan { steps: vec![failure], job_runs: observed_runs, ..plan };
    }

    plan.volumes = placer.volumes;
    for ((service, slot), node) in placer.reservations {
        plan.reservations.insert((service.to_owned(), slot), node);
    }
    plan_removed(view, services, &mut plan);
    plan_resumes(view, &mut plan);

    let is_new = view.last_good.as_ref() != Some(revision);
    if plan.is_settled && is_new {
        plan.steps.push(Step::Accept { revision: revision.clone() });
    }
    plan
}

/// Adds the steps and the reasons for waiting of one service to `plan`.
fn plan_service<'a>(
    tasks: &TaskIndex<'a>,
    members: &'a MemberViews,
    (name, target): (&'a ServiceName, &'a ServiceTarget),
    may_start: bool,
    placer: &mut Placer<'a>,
    gate: &mut FetchGate<'a>,
    plan: &mut ServicePlan,
) {
    let view = tasks.view;
    let wait = |plan: &mut ServicePlan, reason: String| {
        plan.waiting.push(BlockedService { service: name.clone(), reason });
    };
    plan.replicas.insert(name.clone(), target.replicas);
    if view.is_paused(name) {
        wait(plan, PAUSED.to_owned());
        plan.is_complete = false;
        return;
    }
    if let Some(reason) = jobs::wait_reason(tasks, name, target) {
        wait(plan, reason);
        plan.incomplete.insert(name.clone());
        plan.is_complete = false;
        plan.is_settled = false;
        return;
    }

    let missing_need = target.needs.iter().find(|need| !is_met(need, view));
    let rollout = Rollout {
        name,
        revision: view.target_revision(),
        target,
        good_fingerprint: view.last_good_service(name).map(|good| &good.fingerprint),
        tasks: tasks.of_service(name).to_vec(),
        blocking_tasks: blocking_tasks(tasks, name, target),
        can_start: may_start && missing_need.is_none(),
        view,
        members,
    };
    let Progress { is_complete, is_stuck } = if let Some(kind) = target.job {
        jobs::plan(&rollout, kind, placer, gate, plan)
    } else {
        let is_complete = rollout.plan(placer, gate, plan);
        Progress { is_complete, is_stuck: rollout.is_stuck(&plan.waiting) }
    };

    if !is_complete && let Some(need) = missing_need {
        wait(plan, need.to_string());
    }
    let is_late =
        |task: &TaskView| failure::is_protected_from_stop(view, task) && task.has_given_up(target);
    if view.is_deploying() && rollout.tasks.iter().copied().any(is_late) {
        wait(plan, SLOW_TASK_MESSAGE.to_owned());
    }

    // A service that the deploy does not change must not delay the deploy.
    let waits = missing_need.is_some() && target.job.is_none() && !view.needs_new_tasks(name);
    if !is_complete {
        plan.incomplete.insert(name.clone());
    }
    plan.is_complete &= is_complete;
    plan.is_settled &= is_complete || is_stuck || waits || gate.is_stuck(name);
}

/// How close one service or job is to its desired state.
struct Progress {
    /// Whether the service has all its tasks, or the job needs no further waiting.
    is_complete: bool,
    /// Whether the service cannot become ready now, and the deploy continues without it.
    is_stuck: bool,
}

/// Starts the tasks that their engine has left stopped after a boot, in the order of their
/// dependencies.
fn plan_resumes(view: &AppView, plan: &mut ServicePlan) {
    for task in view.tasks.iter().filter(|task| task.state == TaskState::Held) {
        let is_retired = next_retirement_step(task).is_some_and(|step| plan.steps.contains(&step));
        let may_run = view.service(&task.service).is_none_or(|target| {
            target.needs.iter().all(|need| is_met(need, view))
                // A job of the new revision holds back only the new tasks.
                || (task.fingerprint != target.fingerprint && !target.is_stop_first)
        });
        if may_run && !is_retired && !task.is_draining_or_stopping() {
            plan.steps.push(Step::Resume { task: task.id.clone(), node: task.node });
        }
    }
}

/// Stops the tasks of services that are not in `services`.
///
/// Those tasks keep running until the new revision is ready, so that a failed update has changed
/// nothing.
fn plan_removed(
    view: &AppView,
    services: &BTreeMap<ServiceName, ServiceTarget>,
    plan: &mut ServicePlan,
) {
    let is_ready = plan.is_settled;
    for task in view.tasks.iter().filter(|task| !services.contains_key(&task.service)) {
        if jobs::is_active(view, task) {
            continue;
        }
        if is_ready || task.traffic != DrainState::Open {
            if let Some(step) = next_retirement_step(task)
                && !plan.steps.contains(&step)
            {
                plan.steps.push(step);
            }
            let is_over = task.traffic != DrainState::Open || !task.is_alive();
            plan.is_complete &= is_over;
            plan.is_settled &= is_over;
        }
    }
}

/// Returns the tasks that occupy data or ports of the service `name`, and must stop before it
/// starts.
///
/// These are the tasks of removed services, and the old tasks of a service for which the job `name`
/// prepares that data.
fn blocking_tasks<'a>(
    tasks: &TaskIndex<'a>,
    name: &ServiceName,
    target: &ServiceTarget,
) -> Vec<&'a TaskView> {
    let view = tasks.view;
    let is_holder = |task: &&TaskView| {
        let gives_way = view.service(&task.service).is_none_or(|own| {
            let awaits = |need: &ServiceDependency| {
                need.service == *name && need.condition == Condition::Completed
            };
            own.is_stop_first && own.needs.iter().any(awaits)
        });
        task.is_alive()
            && gives_way
            && !jobs::is_active(view, task)
            && task.holds.iter().any(|held| target.holds.iter().any(|own| own.overlaps(held)))
    };
    tasks.outdated.iter().copied().filter(is_holder).collect()
}

/// Returns whether the dependency `need` is satisfied, so that the dependent service may start.
fn is_met(need: &ServiceDependency, view: &AppView) -> bool {
    let Some(target) = view.service(&need.service) else { return true };
    if target.job.is_some() {
        return jobs::is_dependency_met(view, need);
    }
    // A service that is scaled to zero keeps nobody waiting.
    target.replicas == 0
        || view.current_tasks(&need.service).any(|task| match (need.condition, task.state) {
            _ if !need.is_required && task.has_given_up(target) => true,
            (Condition::Started, TaskState::Ended { exit_code }) => exit_code == 0,
            (Condition::Started, state) => !matches!(state, TaskState::Starting | TaskState::Held),
            (Condition::Ready, TaskState::Ready { .. }) => true,
            (_, state) => state == TaskState::Ended { exit_code: 0 } && !target.has_ports,
        })
}

/// Plans the next steps of each app, by app name.
///
/// Each plan accounts for the tasks of the other apps, and for those that earlier plans start.
/// `members` must have no load yet.
pub fn plan_all(
    views: &BTreeMap<AppName, AppView>,
    members: &MemberViews,
) -> BTreeMap<AppName, ServicePlan> {
    let mut members = members_with_load(members, views.values());
    let mut plans = BTreeMap::new();
    for (name, view) in views {
        let mut replicas = replica_members(view);
        remove_load(&mut members, view, &replicas);
        let plan = plan(view, &members);
        for ((service, slot), node) in &plan.reservations {
            replicas.insert((service, *slot), *node);
        }
        for step in &plan.steps {
            if let Step::Start { service, slot, node, .. } = step {
                replicas.insert((service, *slot), *node);
            }
        }
        add_load(&mut members, view, &replicas);
        plans.insert(name.clone(), plan);
    }
    plans
}

/// Returns a copy of `members` whose task counts and reserved memory include the replicas of
/// `apps`.
pub fn members_with_load<'a>(
    members: &MemberViews,
    apps: impl Iterator<Item = &'a AppView>,
) -> MemberViews {
    let mut members = members.clone();
    for view in apps {
        add_load(&mut members, view, &replica_members(view));
    }
    members
}

fn add_load(
    members: &mut MemberViews,
    view: &AppView,
    replicas: &BTreeMap<(&ServiceName, u32), NodeId>,
) {
    for ((service, _), node) in replicas {
        let Some(member) = members.get_mut(node) else { continue };
        member.tasks += 1;
        member.reserved_bytes = member.reserved_bytes.saturating_add(view.reserved_bytes(service));
    }
}

fn remove_load(
    members: &mut MemberViews,
    view: &AppView,
    replicas: &BTreeMap<(&ServiceName, u32), NodeId>,
) {
    for ((service, _), node) in replicas {
        let Some(member) = members.get_mut(node) else { continue };
        member.tasks -= 1;
        member.reserved_bytes = member.reserved_bytes.saturating_sub(view.reserved_bytes(service));
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
