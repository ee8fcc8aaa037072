//! Plans the next steps of each app on all members, from what is desired and what runs. Pure.
//!
//! Nothing of a plan is remembered: after a crash the next plan continues from the tasks that are there.

mod dry_run;
mod one_off;
mod placement;
mod rollout;
mod view;

use std::collections::BTreeMap;

use raptor_model::service::FailureAction;
use raptor_model::{Attempt, NodeId, Revision};
use serde::{Deserialize, Serialize};

use crate::services::plan::placement::{Placer, able_members, replicas};
use crate::services::plan::rollout::{Rollout, retire};

pub use dry_run::dry_run;
pub use one_off::place_one_off;
pub use placement::{MemberView, MemberViews, successor};
pub use view::{
    AppView, Condition, HostResource, Need, ServiceTarget, TaskState, TaskView, Traffic,
};

/// An update whose program ended so often before it was ready has failed.
const RESTARTS_MAX: u32 = 3;

/// The same for the first revision of an app. Its services often wait for each other by failing.
const FIRST_RESTARTS_MAX: u32 = 5;

const PAUSED: &str = "its failed update is paused, as the file says; deploy again to go on";

/// One step. The coordinator performs all steps of a plan and then plans again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    Start {
        service: String,
        /// Its number within the service, from 1.
        slot: u32,
        revision: Revision,
        node: NodeId,
    },
    /// Sends no new requests to a task.
    Drain { task: String, node: NodeId },
    /// Ends a task and removes it.
    Stop { task: String, node: NodeId },
    /// Records that a revision is ready.
    Accept { revision: Revision },
    /// Records that an attempt did not become ready.
    Fail {
        attempt: Attempt,
        /// The task that shows why, and its member. None if no member can run one.
        #[serde(skip_serializing_if = "Option::is_none")]
        task: Option<(String, NodeId)>,
        /// The reason, as `SERVICE: WHAT`.
        reason: String,
    },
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
    pub waiting: Vec<Waiting>,
    /// The number of tasks that each service must have.
    pub replicas: BTreeMap<String, u32>,
    /// True if all tasks of the revision are ready and no other takes requests.
    pub is_complete: bool,
    /// The same, but for services that the last good revision has, too, and that cannot become ready now.
    pub is_settled: bool,
}

pub fn plan(view: &AppView, members: &MemberViews) -> ServicePlan {
    let revision = view.target();
    let Some(services) = view.revisions.get(revision) else { return ServicePlan::default() };
    let none = BTreeMap::new();
    let good = view.last_good.as_ref().and_then(|good| view.revisions.get(good)).unwrap_or(&none);
    let mut plan = ServicePlan {
        revision: revision.clone(),
        is_complete: true,
        is_settled: true,
        ..ServicePlan::default()
    };
    let mut placer = Placer::new(view, members);
    for (name, target) in services {
        if view.is_paused(name) {
            plan.waiting.push(Waiting { service: name.clone(), reason: PAUSED.to_owned() });
            plan.replicas.insert(name.clone(), target.replicas);
            plan.is_complete = false;
            continue;
        }
        let missing_need = target.needs.iter().find(|need| !is_met(need, view));
        let rollout = Rollout {
            name,
            revision,
            target,
            good: good.get(name).map(|good| &good.fingerprint),
            tasks: view.tasks.iter().filter(|task| task.service == *name).collect(),
            foreign: foreign_holders(view, services, target),
            can_start: missing_need.is_none(),
            view,
            members,
        };
        let is_complete = rollout.plan(&mut placer, &mut plan);
        if let Some(need) = missing_need.filter(|_| !is_complete) {
            plan.waiting.push(Waiting { service: name.clone(), reason: need.to_string() });
        }
        plan.is_complete &= is_complete;
        plan.is_settled &= is_complete || rollout.is_stuck(&plan.waiting);
    }
    let may_fail = view.is_attempt() && !view.is_member_missing;
    // Tasks that end may make room.
    let is_at_rest = plan.steps.is_empty() && !view.tasks.iter().any(TaskView::is_ending);
    plan.is_settled &= !may_fail || placer.shortage.is_none();
    let shortage = placer.shortage.filter(|_| is_at_rest);
    if may_fail
        && let Some(failure) = find_failure(view, services, good).or_else(|| {
            let reason = find_unplaceable(services, members).or(shortage)?;
            Some(Step::Fail { attempt: view.desired.clone(), task: None, reason })
        })
    {
        // Nothing else is done for an attempt that has failed. The next plan leads back.
        (plan.is_complete, plan.is_settled) = (false, false);
        return ServicePlan { steps: vec![failure], ..plan };
    }
    plan.volumes = placer.volumes;
    plan_removed(view, services, &mut plan);
    let is_new = view.last_good.as_ref() != Some(revision);
    if plan.is_settled && is_new {
        plan.steps.push(Step::Accept { revision: revision.clone() });
    }
    plan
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
        if is_ready || task.traffic != Traffic::Open {
            let step = retire(task).filter(|step| !plan.steps.contains(step));
            plan.steps.extend(step);
            let is_over = task.traffic != Traffic::Open || !task.is_alive();
            plan.is_complete &= is_over;
            plan.is_settled &= is_over;
        }
    }
}

/// Tasks of removed services that hold data or ports of `target`.
fn foreign_holders<'a>(
    view: &'a AppView,
    services: &BTreeMap<String, ServiceTarget>,
    target: &ServiceTarget,
) -> Vec<&'a TaskView> {
    let is_holder = |task: &&TaskView| {
        task.is_alive()
            && !services.contains_key(&task.service)
            && !task.holds.is_disjoint(&target.holds)
    };
    view.tasks.iter().filter(is_holder).collect()
}

fn is_met(need: &Need, view: &AppView) -> bool {
    if view.is_past_job(&need.service) {
        return true;
    }
    // A service that is scaled to zero keeps nobody waiting.
    let Some(target) = view.service(&need.service).filter(|target| target.replicas > 0) else {
        return true;
    };
    let mut current = view
        .tasks
        .iter()
        .filter(|task| task.service == need.service && task.fingerprint == target.fingerprint);
    current.any(|task| match need.condition {
        Condition::Started => match task.state {
            TaskState::Starting => false,
            TaskState::Ended { exit_code } => exit_code == 0,
            _ => true,
        },
        Condition::Ready => match task.state {
            TaskState::Ready { .. } => true,
            TaskState::Ended { exit_code } => exit_code == 0 && !target.has_ports,
            _ => false,
        },
        Condition::Completed => task.state == TaskState::Ended { exit_code: 0 },
    })
}

/// The first service that no member can run, as `SERVICE: WHY`.
fn find_unplaceable(
    services: &BTreeMap<String, ServiceTarget>,
    members: &MemberViews,
) -> Option<String> {
    // A global service runs wherever it can, perhaps nowhere.
    let mut placed = services.iter().filter(|(_, target)| target.replicas > 0 && !target.is_global);
    placed.find_map(|(name, target)| {
        let why = able_members(members, target).err()?;
        Some(format!("{name}: {why}"))
    })
}

/// The first task that shows that the attempt cannot become ready. Services that are the same in the last
/// `good` revision show nothing about it.
fn find_failure(
    view: &AppView,
    services: &BTreeMap<String, ServiceTarget>,
    good: &BTreeMap<String, ServiceTarget>,
) -> Option<Step> {
    let restarts_max = if view.last_good.is_some() { RESTARTS_MAX } else { FIRST_RESTARTS_MAX };
    for task in &view.tasks {
        let Some(target) = services.get(&task.service) else { continue };
        let is_unchanged =
            good.get(&task.service).is_some_and(|good| good.fingerprint == target.fingerprint);
        if task.fingerprint != target.fingerprint
            || is_unchanged
            || target.on_failure == FailureAction::Continue
        {
            continue;
        }
        let detail = if task.problem.is_empty() { "it is not ready" } else { &task.problem };
        let cause = match task.state {
            TaskState::Ended { exit_code: 0 } if target.has_ports => {
                "its program has ended with status 0, so nothing listens on its port".to_owned()
            }
            TaskState::Ended { exit_code } if exit_code != 0 => detail.to_owned(),
            TaskState::Unready { has_failed: true, .. } => detail.to_owned(),
            TaskState::Unready { .. } if task.restarts >= restarts_max => {
                format!("{detail}, {} times", task.restarts)
            }
            TaskState::Unready { lasted, .. } if lasted >= target.ready_timeout => {
                format!("{detail}, after {} s", lasted.as_secs())
            }
            _ => continue,
        };
        return Some(Step::Fail {
            attempt: view.desired.clone(),
            task: Some((task.id.clone(), task.node)),
            reason: format!("{}: {cause}", task.service),
        });
    }
    None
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
