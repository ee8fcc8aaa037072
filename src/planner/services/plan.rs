//! Plans the next steps of each app on all members, from what is desired and what runs. Pure.
//!
//! Nothing of a plan is remembered: after a crash the next plan continues from the tasks that are there.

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
mod stand_ins;
mod standbys;
mod task_index;
mod task_start;
mod view;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{Attempt, AttemptFailure, NodeId, Revision};
use serde::{Deserialize, Serialize};

use crate::services::plan::fetches::FetchGate;
use crate::services::plan::placement::{Placer, replicas};
use crate::services::plan::rollout::{Rollout, retire};
use crate::services::plan::task_index::TaskIndex;

pub use drain::{DrainForecast, forecast_drain};
pub use dry_run::dry_run;
pub use moves::{DataMove, MovePlan, MovePlanner};
pub use one_off::{OneOffError, place_one_off};
pub(crate) use placement::can_execute;
pub use placement::{MemberView, MemberViews, PlacementError, successor};
pub use relocations::MoveOutcome;
pub(crate) use standbys::ZONE_LABEL;
pub use standbys::{choose_grantors, choose_standbys};
pub use view::{
    AppView, Condition, EXIT_UNKNOWN, FetchState, FetchView, HostResource, JobKind, JobRuns, Need,
    ProgramState, ServiceTarget, TaskState, TaskView, Traffic,
};

const PAUSED: &str = "its failed update is paused, as the file says; deploy again to go on";

const SPARED: &str = "it runs and has data, so raptor waits for it; a `healthcheck` sets a limit";

/// One step. The coordinator performs all steps of a plan and then plans again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    /// Downloads the image and the files for a task while its predecessor still runs.
    Fetch { service: String, slot: u32, revision: Revision, node: NodeId },
    Start {
        service: String,
        /// Its number within the service, from 1.
        slot: u32,
        revision: Revision,
        node: NodeId,
    },
    /// Starts the program of a [`TaskState::Held`] task again.
    Resume { task: String, node: NodeId },
    /// Sends no new requests to a task.
    Drain { task: String, node: NodeId },
    /// Ends a task and removes it.
    Stop { task: String, node: NodeId },
    /// Keeps the program of a task from beginning, unless its member has already told the runtime to start it.
    Cancel { task: String, node: NodeId },
    /// Records that a revision is ready.
    Accept { revision: Revision },
    /// Records that an attempt did not become ready.
    Fail {
        attempt: Attempt,
        /// The task that shows why, and its member. None if no member can run one.
        #[serde(skip_serializing_if = "Option::is_none")]
        task: Option<(String, NodeId)>,
        #[serde(flatten)]
        failure: AttemptFailure,
    },
}

impl Step {
    /// The member that gets an order for it.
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Waiting {
    pub service: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct ServicePlan {
    pub revision: Revision,
    pub steps: Vec<Step>,
    /// The members on which the steps create data, by [`HostResource::key`]. This must be recorded before
    /// the steps are performed.
    pub volumes: BTreeMap<String, NodeId>,
    /// The members that keep room for replicas which are about to move, by service and slot.
    #[serde(skip)]
    pub reservations: BTreeMap<(String, u32), NodeId>,
    /// The runs of jobs that begin or have changed. This, too, must be recorded first.
    #[serde(skip)]
    pub job_runs: JobRuns,
    /// The entries of [`AppView::moves`] that must be removed from the document.
    #[serde(skip)]
    pub ended_moves: BTreeMap<String, MoveOutcome>,
    /// The services that have turned out to be jobs.
    pub observed_jobs: BTreeSet<String>,
    /// The services with several replicas on one member, of which another member could take one.
    pub uneven: BTreeSet<String>,
    pub waiting: Vec<Waiting>,
    /// The number of tasks that each service must have.
    pub replicas: BTreeMap<String, u32>,
    /// True if all tasks of the revision are ready and no other takes requests.
    pub is_complete: bool,
    /// The same, but for services that the last good revision has, too, and that cannot become ready now.
    pub is_settled: bool,
}

pub fn plan(view: &AppView, members: &MemberViews) -> ServicePlan {
    let changed_runs = jobs::observe(view, members);
    let mut view = Cow::Borrowed(view);
    if !changed_runs.is_empty() {
        view.to_mut().job_runs.extend(changed_runs.clone());
    }
    stand_ins::note_image_volumes(&mut view, members);
    let ended_moves = relocations::ended(&view, members);
    for service in ended_moves.keys() {
        view.to_mut().moves.remove(service);
    }
    let view = &*view;
    let revision = view.target();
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
    jobs::discover(&tasks, &mut plan);
    jobs::cancel_withdrawn(view, &mut plan);
    if view.takeover.is_some() && view.failed.contains(&view.desired) {
        // Compose's containers get their data back.
        plan_removed(view, &BTreeMap::new(), &mut plan);
        return ServicePlan { is_complete: false, is_settled: view.tasks.is_empty(), ..plan };
    }
    let observed_runs = plan.job_runs.clone();
    let mut placer = Placer::new(view, members);
    let mut gate = FetchGate::new(view, members);
    let may_start = gate.may_start_tasks(&placer);
    for service in services {
        plan_service(&tasks, members, service, may_start, &mut placer, &mut gate, &mut plan);
    }
    let failed_fetch = gate.finish(&mut plan);
    let may_fail = view.is_attempt() && !view.is_member_missing;
    // Tasks that end may make room.
    let is_at_rest = plan.steps.is_empty() && !view.tasks.iter().any(TaskView::is_ending);
    plan.is_settled &= !may_fail || placer.shortage.is_none();
    let shortage = if is_at_rest { placer.shortage } else { None };
    let obstacle = failed_fetch.or(shortage);
    if may_fail && let Some(failure) = failure::find(view, members, obstacle) {
        // Nothing else is done for an attempt that has failed. The next plan leads back.
        (plan.is_complete, plan.is_settled) = (false, false);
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

fn plan_service<'a>(
    tasks: &TaskIndex<'a>,
    members: &'a MemberViews,
    (name, target): (&'a String, &'a ServiceTarget),
    may_start: bool,
    placer: &mut Placer<'a>,
    gate: &mut FetchGate<'a>,
    plan: &mut ServicePlan,
) {
    let view = tasks.view;
    let wait = |plan: &mut ServicePlan, reason: String| {
        plan.waiting.push(Waiting { service: name.clone(), reason });
    };
    plan.replicas.insert(name.clone(), target.replicas);
    if view.is_paused(name) {
        wait(plan, PAUSED.to_owned());
        plan.is_complete = false;
        return;
    }
    if let Some(reason) = jobs::blocker(tasks, name, target) {
        wait(plan, reason);
        (plan.is_complete, plan.is_settled) = (false, false);
        return;
    }
    let missing_need = target.needs.iter().find(|need| !is_met(need, view));
    let rollout = Rollout {
        name,
        revision: view.target(),
        target,
        good: view.good_service(name).map(|good| &good.fingerprint),
        tasks: tasks.of_service(name).to_vec(),
        foreign: foreign_holders(tasks, name, target),
        can_start: may_start && missing_need.is_none(),
        view,
        members,
    };
    let (is_complete, is_stuck) = match target.job {
        Some(kind) => jobs::plan(&rollout, kind, placer, gate, plan),
        None => (rollout.plan(placer, gate, plan), rollout.is_stuck(&plan.waiting)),
    };
    if let Some(need) = missing_need.filter(|_| !is_complete) {
        wait(plan, need.to_string());
    }
    let is_late = |task: &TaskView| failure::is_spared(view, task) && task.has_given_up(target);
    if view.is_attempt() && rollout.tasks.iter().copied().any(is_late) {
        wait(plan, SPARED.to_owned());
    }
    // A service that the deploy does not change is not to blame for it.
    let waits = missing_need.is_some() && target.job.is_none() && !view.is_changed(name);
    plan.is_complete &= is_complete;
    plan.is_settled &= is_complete || is_stuck || waits || gate.is_stuck(name);
}

/// Starts the tasks that their engine has left stopped after a boot, in the order of their dependencies.
fn plan_resumes(view: &AppView, plan: &mut ServicePlan) {
    for task in view.tasks.iter().filter(|task| task.state == TaskState::Held) {
        let is_retired = retire(task).is_some_and(|step| plan.steps.contains(&step));
        let may_run = view.service(&task.service).is_none_or(|target| {
            target.needs.iter().all(|need| is_met(need, view))
                // A job of the new revision holds back only the new tasks.
                || (task.fingerprint != target.fingerprint && !target.is_stop_first)
        });
        if may_run && !is_retired && !task.is_ending() {
            plan.steps.push(Step::Resume { task: task.id.clone(), node: task.node });
        }
    }
}

/// Stops the tasks of services that the revision does not have. They stay until it is ready, so that a
/// failed update has changed nothing.
fn plan_removed(
    view: &AppView,
    services: &BTreeMap<String, ServiceTarget>,
    plan: &mut ServicePlan,
) {
    let is_ready = plan.is_settled;
    for task in view.tasks.iter().filter(|task| !services.contains_key(&task.service)) {
        if jobs::is_active(view, task) {
            continue;
        }
        if is_ready || task.traffic != Traffic::Open {
            let step = retire(task).filter(|step| !plan.steps.contains(step));
            plan.steps.extend(step);
            let is_over = task.traffic != Traffic::Open || !task.is_alive();
            plan.is_complete &= is_over;
            plan.is_settled &= is_over;
        }
    }
}

/// Tasks that hold data or ports of `target`, and must end first: those of removed services, and the old
/// ones of a service for which `target` prepares that data.
fn foreign_holders<'a>(
    tasks: &TaskIndex<'a>,
    name: &str,
    target: &ServiceTarget,
) -> Vec<&'a TaskView> {
    let view = tasks.view;
    let is_holder = |task: &&TaskView| {
        let gives_way = view.service(&task.service).is_none_or(|own| {
            let awaits =
                |need: &Need| need.service == name && need.condition == Condition::Completed;
            own.is_stop_first && own.needs.iter().any(awaits)
        });
        task.is_alive()
            && gives_way
            && !jobs::is_active(view, task)
            && task.holds.iter().any(|held| target.holds.iter().any(|own| own.overlaps(held)))
    };
    tasks.outdated.iter().copied().filter(is_holder).collect()
}

fn is_met(need: &Need, view: &AppView) -> bool {
    let Some(target) = view.service(&need.service) else { return true };
    if target.job.is_some() {
        return jobs::is_met(view, need);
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

/// The next steps of each app. Each plan knows what the other apps run, and what the plans before it start.
/// `members` have no load yet.
pub fn plan_all(
    views: &BTreeMap<String, AppView>,
    members: &MemberViews,
) -> BTreeMap<String, ServicePlan> {
    let mut members = with_load(members, views.values());
    let mut plans = BTreeMap::new();
    for (name, view) in views {
        let mut replicas = replicas(view);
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

/// The members with the tasks of `apps`, and with the memory that these reserve.
pub fn with_load<'a>(
    members: &MemberViews,
    apps: impl Iterator<Item = &'a AppView>,
) -> MemberViews {
    let mut members = members.clone();
    for view in apps {
        add_load(&mut members, view, &replicas(view));
    }
    members
}

fn add_load(members: &mut MemberViews, view: &AppView, replicas: &BTreeMap<(&str, u32), NodeId>) {
    for ((service, _), node) in replicas {
        let Some(member) = members.get_mut(node) else { continue };
        member.tasks += 1;
        member.reserved_bytes = member.reserved_bytes.saturating_add(view.reserved_bytes(service));
    }
}

fn remove_load(
    members: &mut MemberViews,
    view: &AppView,
    replicas: &BTreeMap<(&str, u32), NodeId>,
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
