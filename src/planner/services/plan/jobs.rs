//! Plans the runs of jobs.
//!
//! The document, not a task, says whether a job has run. A trigger asks for one run, and the run is
//! recorded with its member before its task starts. The earlier tasks of the slot are removed
//! before that, so any task in that slot on that member belongs to the recorded run.

use std::time::Duration;

use raptor_model::service::FailureAction;
use raptor_model::{JobRun, JobState, ServiceName, Timestamp};

use crate::services::plan::fetches::FetchGate;
use crate::services::plan::placement::{MemberViews, Placer};
use crate::services::plan::rollout::{Rollout, next_retirement_step};
use crate::services::plan::task_index::TaskIndex;
use crate::services::plan::view::{
    AppView, Condition, EXIT_UNKNOWN, JobKind, JobRuns, ProgramState, ServiceDependency,
    ServiceTarget, TaskState, TaskView,
};
use crate::services::plan::{BlockedService, Progress, ServicePlan, Step};
use crate::services::trust::ReportTrust;

/// How long a job with `restart: on-failure` may keep failing, for example while its database
/// starts.
const RETRY_TIME: Duration = Duration::from_secs(60);

/// Returns when the job `service` was triggered, or `None` if it has no trigger for the target
/// revision.
fn trigger(view: &AppView, service: &ServiceName) -> Option<Timestamp> {
    let trigger = view.job_triggers.get(service)?;
    if trigger.revision == *view.target_revision() { Some(trigger.at) } else { None }
}

fn runs_of<'a>(
    view: &'a AppView,
    service: &'a ServiceName,
) -> impl Iterator<Item = (u32, &'a JobRun)> {
    let runs = view.job_runs.iter().filter(move |((name, _), _)| name == service);
    runs.map(|((_, slot), run)| (*slot, run))
}

/// Returns the runs that the latest request to run the job `service` has started, each with its
/// replica number. Returns `None` if the target revision has no such request.
fn triggered_runs<'a>(
    view: &'a AppView,
    service: &'a ServiceName,
) -> Option<Vec<(u32, &'a JobRun)>> {
    let trigger = trigger(view, service)?;
    Some(runs_of(view, service).filter(|(_, run)| run.trigger == Some(trigger)).collect())
}

fn run_of<'a>(view: &'a AppView, task: &TaskView) -> Option<&'a JobRun> {
    view.job_runs.get(&(task.service.clone(), task.slot)).filter(|run| run.node == task.node)
}

fn task_of<'a>(
    view: &'a AppView,
    service: &ServiceName,
    slot: u32,
    run: &JobRun,
) -> Option<&'a TaskView> {
    let mut tasks = view.tasks.iter();
    tasks.find(|task| task.service == *service && task.slot == slot && task.node == run.node)
}

/// Returns whether `task` belongs to a job run that is in progress. Only a user may stop such a
/// task.
pub(super) fn is_active(view: &AppView, task: &TaskView) -> bool {
    run_of(view, task).is_some_and(|run| run.state.is_active())
}

/// Compares the recorded job runs with the tasks that members report, and returns the runs whose
/// state has changed.
pub(super) fn changed_runs(view: &AppView, members: &MemberViews) -> JobRuns {
    let mut changed = JobRuns::new();
    for (key @ (service, slot), run) in &view.job_runs {
        let state = next_state(view, members, service, *slot, run);
        if state != run.state {
            changed.insert(key.clone(), JobRun { state, ..*run });
        }
    }
    changed
}

fn next_state(
    view: &AppView,
    members: &MemberViews,
    service: &ServiceName,
    slot: u32,
    run: &JobRun,
) -> JobState {
    // Another coordinator may have removed the reported task, and then recorded a new run of the
    // same job.
    let trust = trust_in_member_of(members, run);
    if !trust.shows_job_runs() {
        return run.state;
    }

    let target = view.service(service);
    // An outdated report may still show the task of the previous run, whose success says nothing
    // about this run.
    let task = task_of(view, service, slot, run).filter(|task| {
        trust.proves_absence() || target.is_none_or(|target| target.fingerprint == task.fingerprint)
    });

    if view.stopped.contains(service) && run.state != JobState::Succeeded {
        let is_done = task.is_some_and(|task| task.state == TaskState::Ended { exit_code: 0 });
        return if is_done && run.state.is_active() {
            JobState::Succeeded
        } else {
            JobState::Stopped
        };
    }
    if !run.state.is_active() {
        return run.state;
    }
    if let (Some(task), Some(target)) = (task, target)
        && target.job.is_none()
        && task.fingerprint == target.fingerprint
    {
        // The service has turned out to be a server. Its run is over, but its task keeps running.
        return JobState::Stopped;
    }
    if task.is_some_and(|task| task.is_failing() && task.restarts > 0 && task.age >= RETRY_TIME) {
        return JobState::Failed;
    }

    let Some(member) = members.get(&run.node) else { return JobState::Unknown };
    let is_seen =
        member.is_alive && (member.has_docker || target.is_some_and(|target| !target.needs_docker));
    let (state, program) = match task {
        Some(task) => (task.state, task.program),
        None if !is_seen => return run.state,
        // Another coordinator may have seen the job begin after this report was made.
        None if !trust.proves_absence() => return run.state,
        None if run.state == JobState::Running => return JobState::Unknown,
        None if is_withdrawn(view, service, run) => return JobState::Stopped,
        None => return run.state,
    };
    match (state, program) {
        (_, ProgramState::Cancelled) => JobState::Stopped,
        (TaskState::Ended { exit_code: 0 }, _) => JobState::Succeeded,
        (TaskState::Ended { exit_code: EXIT_UNKNOWN }, _) => JobState::Unknown,
        (TaskState::Ended { .. }, _)
        | (
            TaskState::Unready { has_failed: true, .. },
            ProgramState::NotBegun | ProgramState::Starting,
        ) => JobState::Failed,
        (_, ProgramState::Running | ProgramState::Exited) => JobState::Running,
        (TaskState::Stopping, _) if is_withdrawn(view, service, run) => JobState::Stopped,
        _ => run.state,
    }
}

/// Returns whether a rollback or a later deploy has withdrawn a run before it was seen to begin.
fn is_withdrawn(view: &AppView, service: &ServiceName, run: &JobRun) -> bool {
    // The trigger of a schedule is gone after a minute, and its run may still be fetching the
    // image.
    let is_scheduled =
        view.service(service).is_some_and(|target| target.job == Some(JobKind::Scheduled));
    run.state == JobState::Pending && !is_scheduled && run.trigger != trigger(view, service)
}

/// Asks members to cancel the tasks of withdrawn runs.
///
/// The process may have started since the last report, and a migration must not be interrupted, so
/// the member decides. The run stays active until the member reports [`ProgramState::Cancelled`].
/// Its task is then stopped like that of any finished run.
pub(super) fn cancel_withdrawn(view: &AppView, plan: &mut ServicePlan) {
    for ((service, slot), run) in &view.job_runs {
        if is_withdrawn(view, service, run)
            && let Some(task) = task_of(view, service, *slot, run)
            && task.program == ProgramState::NotBegun
        {
            plan.steps.push(Step::Cancel { task: task.id.clone(), node: task.node });
        }
    }
}

/// Records a service as a job in `plan` if all its tasks have exited with status 0, although it was
/// not declared as one.
pub(super) fn detect_undeclared_jobs(index: &TaskIndex<'_>, plan: &mut ServicePlan) {
    let view = index.view;
    for (name, target) in view.revisions.values().flatten() {
        if !target.may_be_job || target.job.is_some() {
            continue;
        }
        let mut tasks = index.of_service(name).to_vec();
        tasks.retain(|task| task.fingerprint == target.fingerprint);
        let is_done = |task: &&TaskView| task.state == TaskState::Ended { exit_code: 0 };
        if tasks.is_empty() || tasks.len() < target.replicas as usize || !tasks.iter().all(is_done)
        {
            continue;
        }

        plan.observed_jobs.insert(name.clone());
        for task in tasks {
            let run = JobRun {
                // This may be the trigger of the last good revision. A rollback would otherwise run
                // the job again.
                trigger: view.job_triggers.get(name).map(|trigger| trigger.at),
                node: task.node,
                state: JobState::Succeeded,
            };
            let key = (name.clone(), task.slot);
            if view.job_runs.get(&key) != Some(&run) {
                plan.job_runs.insert(key, run);
            }
        }
    }
}

/// Explains why the server `name` must wait for a running job. Returns `None` if it need not wait.
///
/// The server waits if it was itself a job until now, or if its update would stop a task on which
/// the job depends. After a rollback, it also waits for a job that still prepares its data.
pub(super) fn wait_reason(
    tasks: &TaskIndex<'_>,
    name: &ServiceName,
    target: &ServiceTarget,
) -> Option<String> {
    if target.job.is_some() {
        return None;
    }
    let would_stop = tasks
        .of_service(name)
        .iter()
        .any(|task| task.fingerprint != target.fingerprint && task.is_serving());
    let needs_service = |job: &ServiceName| {
        let mut targets = tasks.view.revisions.values().filter_map(|services| services.get(job));
        targets.any(|job| job.needs.iter().any(|need| need.service == *name))
    };
    let is_down = !tasks.of_service(name).iter().any(|task| task.is_alive());
    let must_wait = |job: &&&TaskView| {
        job.service == *name
            || (would_stop && needs_service(&job.service))
            || (is_down && !tasks.view.is_deploying() && prepares_data(tasks.view, job, name))
    };
    let job = tasks.active_jobs.iter().find(must_wait)?;
    Some(format!("waits until the job {} has finished", job.service))
}

/// Returns whether the task `job` writes data of `service`, which must not run at the same time.
fn prepares_data(view: &AppView, job: &TaskView, service: &ServiceName) -> bool {
    let awaits_job = |need: &ServiceDependency| {
        need.service == job.service && need.condition == Condition::Completed
    };
    let mut targets = view.revisions.values().filter_map(|services| services.get(service));
    targets.any(|target| {
        target.is_stop_first
            && target.needs.iter().any(awaits_job)
            && job.holds.iter().any(|held| target.holds.iter().any(|own| own.overlaps(held)))
    })
}

/// Returns whether a service may stop waiting for the job that `need` names.
///
/// Once a revision has been ready, its services no longer wait for its jobs.
pub(super) fn is_dependency_met(view: &AppView, need: &ServiceDependency) -> bool {
    let Some(runs) = triggered_runs(view, &need.service) else { return true };
    let replicas = view.service(&need.service).map_or(0, |target| target.replicas);
    let is_enough = |(_, run): &(u32, &JobRun)| match run.state {
        JobState::Succeeded => true,
        JobState::Pending => false,
        JobState::Running => need.condition != Condition::Completed,
        JobState::Failed | JobState::Stopped | JobState::Unknown => !need.is_required,
    };
    view.last_good.as_ref() == Some(view.target_revision())
        || (runs.len() >= replicas as usize && runs.iter().all(is_enough))
}

/// Adds the steps that are due for a job to `plan`, and returns whether the deploy must still wait
/// for the job.
pub(super) fn plan<'a>(
    job: &Rollout<'a>,
    kind: JobKind,
    placer: &mut Placer<'a>,
    gate: &mut FetchGate<'a>,
    plan: &mut ServicePlan,
) -> Progress {
    let view = job.view;
    let name = job.name;
    let wanted = job.places();
    plan.replicas.insert(name.to_owned(), u32::try_from(wanted.len()).unwrap_or(u32::MAX));
    let trigger = trigger(view, name);
    let is_due = |slot: u32| {
        let last_trigger = view.job_runs.get(&(name.to_owned(), slot)).and_then(|run| run.trigger);
        view.job_triggers
            .get(name)
            .is_some_and(|trigger| trigger.awaits_run(view.target_revision(), last_trigger))
    };

    for task in &job.tasks {
        // The task of the last run is kept for its log.
        let is_last = !task.is_alive() && run_of(view, task).is_some() && job.target.replicas > 0;
        if !is_active(view, task)
            && (!is_last || (is_due(task.slot) && job.can_start))
            && let Some(step) = next_retirement_step(task)
        {
            plan.steps.push(step);
        }
    }

    let earlier = runs_of(view, name).find(|(_, run)| {
        // Both sides of a network partition may run a scheduled job.
        let may_overlap = kind == JobKind::Scheduled && is_lost(job.members, run);
        run.state.is_active() && run.trigger != trigger && !may_overlap
    });
    let mut is_done = true;
    let mut has_failed = false;
    for place in wanted {
        let run = view.job_runs.get(&(name.to_owned(), place.slot));
        if is_due(place.slot) {
            is_done = false;
            let is_clear = job.tasks.iter().all(|task| task.slot != place.slot);
            if earlier.is_some() {
                let reason = "waits until its last run has finished".to_owned();
                plan.waiting.push(BlockedService { service: name.to_owned(), reason });
            } else if job.can_start && !job.blocking_tasks.is_empty() {
                for task in &job.blocking_tasks {
                    if job.may_stop_before_successor(task, place, placer, gate)
                        && let Some(step) = next_retirement_step(task)
                    {
                        plan.steps.push(step);
                    }
                }
            } else if job.can_start
                && is_clear
                && job.plan_starts(&[place], &[], placer, gate, plan)
                && let Some(Step::Start { node, .. }) = plan.steps.last()
            {
                let run = JobRun { trigger, node: *node, state: JobState::Pending };
                plan.job_runs.insert((name.to_owned(), place.slot), run);
            }
        } else if let Some(run) = run {
            let task = task_of(view, name, place.slot, run);
            let must_start = run.state == JobState::Pending && !is_withdrawn(view, name, run);
            if must_start && task.is_none() && is_member_reachable(job.members, run) {
                // The order has not arrived. It is repeated only to the same member, so that the
                // job cannot run twice.
                plan.steps.push(Step::Start {
                    service: name.to_owned(),
                    slot: place.slot,
                    revision: job.revision.clone(),
                    node: run.node,
                });
            }
            if trigger.is_some() && run.state != JobState::Succeeded {
                has_failed |= !run.state.is_active();
                // As with a server, a deploy waits for an observed job only until it has started
                // successfully.
                let has_begun = |task: &TaskView| {
                    task.age >= job.target.monitor && run.state == JobState::Running
                };
                is_done &= kind == JobKind::Observed && task.is_some_and(has_begun);
            }
        }
    }

    let is_accepted = view.last_good.as_ref() == Some(job.revision);
    Progress {
        is_complete: is_done || is_accepted || kind == JobKind::Scheduled,
        is_stuck: has_failed && job.target.on_failure == FailureAction::Continue,
    }
}

fn is_member_reachable(members: &MemberViews, run: &JobRun) -> bool {
    members.get(&run.node).is_some_and(|member| member.is_alive)
}

/// Returns whether the member of `run` is unreachable, and not just late with its first report.
fn is_lost(members: &MemberViews, run: &JobRun) -> bool {
    !is_member_reachable(members, run) && trust_in_member_of(members, run).proves_absence()
}

fn trust_in_member_of(members: &MemberViews, run: &JobRun) -> ReportTrust {
    members.get(&run.node).map_or(ReportTrust::Silent, |member| member.trust)
}

/// Explains why the job `name` cannot succeed in this attempt, and returns the task that shows it,
/// if there is one.
pub(super) fn explain_failure<'a>(
    view: &'a AppView,
    members: &MemberViews,
    name: &ServiceName,
) -> Option<(String, Option<&'a TaskView>)> {
    let trigger = trigger(view, name)?;
    runs_of(view, name).find_map(|(slot, run)| {
        let task = task_of(view, name, slot, run);
        let is_lost = is_lost(members, run);
        let why = match run.state {
            JobState::Pending | JobState::Running if is_lost => format!(
                "the outcome of its last run is unknown: its member is unreachable and may still be \
                 running it; use `raptor service stop {}/{name}` to abandon that run",
                view.name
            ),
            _ if run.trigger != Some(trigger) => return None,
            JobState::Failed => task.map_or("it has failed", |task| &task.problem).to_owned(),
            JobState::Stopped => "it was stopped manually".to_owned(),
            JobState::Unknown => "its outcome is unknown: it started, but its exit was not recorded; check what it did \
                 before you deploy again"
                .to_owned(),
            JobState::Pending | JobState::Running | JobState::Succeeded => return None,
        };
        Some((why, task))
    })
}

#[cfg(test)]
mod tests;
