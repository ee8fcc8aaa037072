//! Decides whether a deploy attempt has failed.

use raptor_model::service::FailureAction;
use raptor_model::{AttemptFailure, ServiceName};
use std::time::Duration;

use crate::services::plan::placement::{MemberViews, Placer, why_no_member_is_able};
use crate::services::plan::stand_ins::obstacle_to_leaving;
use crate::services::plan::view::{
    AppView, JobKind, ProgramState, ServiceDependency, ServiceTarget, TaskState, TaskView,
};
use crate::services::plan::{MemberView, Step, jobs, volumes_from};

/// An update fails if a new task restarts this many times before it is ready.
const RESTARTS_MAX: u32 = 3;

/// An app's first deploy fails if a task restarts this many times before it is ready. This limit is
/// higher than for an update, because services often wait for each other by exiting and restarting.
const FIRST_DEPLOY_RESTARTS_MAX: u32 = 5;

/// The longest delay before Docker restarts a container.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// The time that a task gets to start once its dependencies are ready.
const START_TIME: Duration = Duration::from_secs(5);

/// The time after which a service without a port or a health check is assumed to work.
const UNCHECKED_START_TIME: Duration = Duration::from_secs(30);

/// Returns a [`Step::Fail`] if a service of the current attempt has a
/// [defect](ServiceTarget::defect), or would lack a volume. The failure waits for any task that may
/// be migrating data.
pub(super) fn find_defect(view: &AppView) -> Option<Step> {
    if !view.is_deploying() || view.tasks.iter().any(|task| is_protected_from_stop(view, task)) {
        return None;
    }

    let defect = view.services().find_map(|(name, target)| {
        Some(AttemptFailure::without_member(name, target.defect.clone()?))
    });
    let failure = defect.or_else(|| volumes_from::find_lack(view))?;
    Some(Step::Fail { attempt: view.desired.clone(), task: None, failure })
}

/// Returns a [`Step::Fail`] if the current attempt cannot become ready.
///
/// `obstacle` names a service for which no member has capacity, or whose fetch has failed.
pub(super) fn find(
    view: &AppView,
    members: &MemberViews,
    obstacle: Option<AttemptFailure>,
) -> Option<Step> {
    let services = view.revisions.get(view.target_revision())?;
    let fail = |name: &ServiceName, reason: String, task: Option<&TaskView>| Step::Fail {
        attempt: view.desired.clone(),
        task: task.map(|task| (task.id.clone(), task.node)),
        failure: AttemptFailure::new(name, reason),
    };

    // A rollback would stop a spared task. A first revision is not rolled back, unless it replaces
    // a Compose project.
    let spared: Vec<&TaskView> =
        view.tasks.iter().filter(|task| is_protected_from_stop(view, task)).collect();
    let is_held_back = !spared.is_empty() && (view.last_good.is_some() || view.takeover.is_some());
    for (name, target) in
        services.iter().filter(|(_, target)| target.on_failure != FailureAction::Continue)
    {
        let found = match target.job {
            Some(JobKind::Scheduled) => None,
            Some(_) => jobs::explain_failure(view, members, name),
            // A service that is the same in the last good revision shows nothing about the new
            // revision.
            None if !view.needs_new_tasks(name) => None,
            None => view
                .current_tasks(name)
                .find_map(|task| Some((failure_reason(view, target, task)?, Some(task)))),
        };
        if let Some((reason, task)) = found
            && (!is_held_back || spared.iter().all(|spared| Some(*spared) == task))
        {
            return Some(fail(name, reason, task));
        }
    }
    let may_gain_engine =
        |member: &MemberView| member.trust.is_expected() || member.has_hanging_engine;
    if is_held_back || members.values().any(may_gain_engine) {
        return None;
    }

    for (name, target) in services {
        // A global service runs wherever it can, perhaps nowhere.
        if target.replicas == 0 || target.is_global {
            continue;
        }

        let obstacle = why_no_member_is_able(members, target)
            .map(|error| error.to_string())
            .or_else(|| misplaced_data(view, members, name, target))
            .or_else(|| Some(obstacle_to_leaving(view, members, name)?.to_string()));
        let Some(reason) = obstacle else { continue };

        // A job that has begun already has a member, so only its outcome matters.
        if !view.current_tasks(name).any(|task| jobs::is_active(view, task)) {
            let failure = AttemptFailure::without_member(name, reason);
            return Some(Step::Fail { attempt: view.desired.clone(), task: None, failure });
        }
    }

    Some(Step::Fail { attempt: view.desired.clone(), task: None, failure: obstacle? })
}

/// Returns whether `task` must not be stopped although it is not ready, because it may be migrating
/// a database.
///
/// This applies to a new task that runs, has data, and fails only a check that the Compose file did
/// not ask for. The deadline of [`super::stall`] ends the protection.
pub(super) fn is_protected_from_stop(view: &AppView, task: &TaskView) -> bool {
    let Some(target) = view.service(&task.service) else { return false };
    target.has_data
        && !target.has_healthcheck
        && target.job.is_none()
        && task.fingerprint == target.fingerprint
        && view.needs_new_tasks(&task.service)
        && task.program == ProgramState::Running
        && !task.has_failed_hook
        && matches!(task.state, TaskState::Unready { .. })
}

/// Explains how the task of a server shows that its revision does not work. Returns `None` if it
/// may still work.
fn failure_reason(view: &AppView, target: &ServiceTarget, task: &TaskView) -> Option<String> {
    let detail = if task.problem.is_empty() { "it is not ready" } else { &task.problem };
    let is_spared = is_protected_from_stop(view, task);
    let (lasted, has_failed) = match task.state {
        TaskState::Ended { exit_code: 0 } if target.has_ports => {
            return Some(
                "its process exited with status 0, so nothing listens on its port".to_owned(),
            );
        }
        TaskState::Ended { exit_code } if exit_code != 0 => return Some(detail.to_owned()),
        TaskState::Unready { has_failed: true, .. } if task.program != ProgramState::Running => {
            return Some(detail.to_owned());
        }
        TaskState::Unready { lasted, has_failed, .. } => (lasted, has_failed),
        _ => return None,
    };

    if task.has_failed_hook {
        Some(detail.to_owned())
    } else if target.needs.iter().any(|need| may_be_caused_by_dependency(view, need, task)) {
        None
    } else if task.restarts >= restarts_max(view, target, task) {
        Some(match task.restarts {
            1 => detail.to_owned(),
            count => format!("{detail}, {count} times"),
        })
    } else if is_spared {
        None
    } else if has_failed {
        Some(detail.to_owned())
    } else if lasted >= target.ready_timeout {
        Some(format!("{detail}, after {} s", lasted.as_secs()))
    } else {
        None
    }
}

/// Returns the number of restarts of `task` at which the attempt fails.
///
/// The limit is 1 if the old task is already stopped and the dependencies were ready, because each
/// further try prolongs the outage.
fn restarts_max(view: &AppView, target: &ServiceTarget, task: &TaskView) -> u32 {
    let was_ready_before = |need: &ServiceDependency| {
        let Some(other) = view.service(&need.service).filter(|other| other.job.is_none()) else {
            return true;
        };
        let is_sure =
            other.has_healthcheck || other.has_ports || !view.needs_new_tasks(&need.service);
        let margin = if is_sure { Duration::ZERO } else { UNCHECKED_START_TIME };
        ready_for(view, &need.service).is_some_and(|lasted| lasted >= task.age + margin)
    };
    let is_down = target.is_stop_first && view.last_good_service(&task.service).is_some();
    if view.last_good.is_none() {
        FIRST_DEPLOY_RESTARTS_MAX
    } else if is_down
        && target.on_failure == FailureAction::Rollback
        && target.needs.iter().all(was_ready_before)
    {
        1
    } else {
        RESTARTS_MAX
    }
}

/// Returns whether `task` may be failing only because its dependency `need` was not ready in time.
///
/// That is so if the same deploy starts the dependency, and `task` has not had a chance to start
/// since the dependency became ready. If the dependency never becomes ready, its own failure ends
/// the attempt.
fn may_be_caused_by_dependency(view: &AppView, need: &ServiceDependency, task: &TaskView) -> bool {
    let is_starting = view.service(&need.service).is_some_and(|other| {
        other.job.is_none() && other.replicas > 0 && other.on_failure != FailureAction::Continue
    }) && view.needs_new_tasks(&need.service);
    is_starting
        && ready_for(view, &need.service).is_none_or(|lasted| {
            // The delay before a restart is never longer than the time for which the task has been
            // failing.
            let head_start = task.age.saturating_sub(lasted);
            !head_start.is_zero() && lasted < head_start.min(RESTART_DELAY_MAX) + START_TIME
        })
}

/// Returns the longest time for which a current task of `service` has been ready, or `None` if no
/// task is ready.
fn ready_for(view: &AppView, service: &ServiceName) -> Option<Duration> {
    let lasted = |task: &TaskView| match task.state {
        TaskState::Ready { lasted } => Some(lasted),
        _ => None,
    };
    view.current_tasks(service).filter_map(lasted).max()
}

/// Explains why a changed service cannot run on the member that has its data. Returns `None` if it
/// can.
fn misplaced_data(
    view: &AppView,
    members: &MemberViews,
    name: &ServiceName,
    target: &ServiceTarget,
) -> Option<String> {
    if !target.is_pinned_to_member() || view.has_identical_settings(name) {
        return None;
    }

    let placer = Placer::new(view, members);
    (1..=target.replicas).find_map(|slot| {
        let node = match placer.member_with_data(name, target, slot) {
            Ok(node) => node?,
            Err(error) => return Some(error.to_string()),
        };
        let member = members.get(&node).filter(|member| !member.meets_placement_rules(node, target))?;
        let data: Vec<String> = target.pinning_resources_of(slot).map(ToString::to_string).collect();
        Some(format!(
            "its data ({}) is on {}, where the Compose file does not allow it to run; allow that member \
             too, then move the data with `raptor service move`",
            data.join(", "),
            member.name
        ))
    })
}

#[cfg(test)]
mod tests;
