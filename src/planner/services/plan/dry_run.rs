//! Simulates an update in which nothing fails, to show all of its steps for `--dry-run` and for
//! forecasts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{AppName, AppRecord, NodeId, ServiceName};
use serde::{Deserialize, Serialize};

use crate::services::plan::view::{AppView, DrainState, ProgramState, TaskState, TaskView};
use crate::services::plan::{MemberViews, ServicePlan, Step, choose_standbys, plan, plan_all};
use crate::services::replication::volume_groups;

/// The time for which simulated tasks have been ready. It is longer than any new task is monitored.
const READY_TIME: Duration = Duration::from_secs(86_400);

/// The limit on planning rounds in one simulation. An app with a thousand tasks needs a few
/// thousand.
const ROUNDS_MAX: usize = 10_000;

/// The members that will keep the copies of a volume after a deploy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedCopy {
    /// The name of the volume.
    pub volume: String,
    /// The member that will own the volume.
    pub owner: NodeId,
    /// The standbys on other hosts.
    pub standbys: BTreeSet<NodeId>,
}

/// Predicts the owners and standbys of an app's volumes after the update in `view` and `record`.
pub fn plan_copies(
    mut view: AppView,
    mut record: AppRecord,
    members: &MemberViews,
) -> Vec<PlannedCopy> {
    simulate_update(&mut view, members);
    record.owners.extend(view.volumes.clone());

    let mut copies = Vec::new();
    for group in volume_groups(&view.name, &record) {
        let owner = group.owner;
        let current = record.ownership.standbys.get(&owner).cloned().unwrap_or_default();
        let mut standbys = choose_standbys(&group, &current, &view, members, &BTreeSet::new());
        let host = |node: &NodeId| members.get(node).map(|member| member.host);
        standbys.retain(|standby| host(standby) != host(&owner));
        for volume in group.volumes {
            copies.push(PlannedCopy { volume: volume.name, owner, standbys: standbys.clone() });
        }
    }
    copies
}

/// Returns all steps of an update in order, assuming that each new task is ready at once.
pub fn dry_run(mut view: AppView, members: &MemberViews) -> Vec<Step> {
    simulate_update(&mut view, members)
}

fn simulate_update(view: &mut AppView, members: &MemberViews) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..ROUNDS_MAX {
        let plan = plan(view, members);
        let has_changed = assume_success(view, &plan);
        steps.extend(plan.steps);
        if !has_changed {
            break;
        }
    }
    steps
}

/// Changes `views` as if the planner had run until it has nothing left to do. Returns the last plan
/// of each app.
pub(super) fn simulate_until_settled(
    views: &mut BTreeMap<AppName, AppView>,
    members: &MemberViews,
) -> BTreeMap<AppName, ServicePlan> {
    let mut plans = BTreeMap::new();
    for _ in 0..ROUNDS_MAX {
        plans = plan_all(views, members);
        let mut has_changed = false;
        for (app, view) in views.iter_mut() {
            has_changed |= assume_success(view, &plans[app]);
        }
        if !has_changed {
            break;
        }
    }
    plans
}

/// Changes `view` as if all steps of `plan` had succeeded. Returns `false` if there was nothing
/// left to do.
fn assume_success(view: &mut AppView, plan: &ServicePlan) -> bool {
    view.job_runs.extend(plan.job_runs.clone());
    view.volumes.extend(plan.volumes.clone());
    for step in &plan.steps {
        perform(view, step);
    }
    pass_time(view) || !plan.steps.is_empty() || !plan.job_runs.is_empty()
}

/// Changes `view` as if `step` had succeeded.
fn perform(view: &mut AppView, step: &Step) {
    let change_task = |view: &mut AppView, id: &str, node: NodeId, change: fn(&mut TaskView)| {
        let tasks = view.tasks.iter_mut();
        tasks.filter(|task| task.id == id && task.node == node).for_each(change);
    };
    match step {
        Step::Fetch { service, slot, node, .. } => view.assume_fetched(service, *slot, *node),
        Step::Start { service, slot, revision, node } => {
            let target = view.revisions.get(revision).and_then(|services| services.get(service));
            let Some(target) = target.cloned() else { return };
            view.tasks.push(TaskView {
                id: format!("{service}.{slot} of {revision}"),
                node: *node,
                service: service.clone(),
                slot: *slot,
                fingerprint: target.fingerprint,
                state: TaskState::Ready { lasted: READY_TIME },
                traffic: DrainState::Open,
                restarts: 0,
                holds: target.holds,
                problem: String::new(),
                program: ProgramState::Running,
                age: READY_TIME,
                has_failed_hook: false,
                last_output: None,
            });
        }
        Step::Resume { task, node } => {
            change_task(view, task, *node, |task| {
                task.state = TaskState::Ready { lasted: READY_TIME };
            });
        }
        Step::Drain { task, node } => {
            change_task(view, task, *node, |task| task.traffic = DrainState::Draining);
        }
        Step::Cancel { task, node } => {
            change_task(view, task, *node, |task| task.program = ProgramState::Cancelled);
        }
        Step::Stop { task, node } => {
            change_task(view, task, *node, |task| task.state = TaskState::Stopping);
        }
        Step::Accept { revision } => view.last_good = Some(revision.clone()),
        Step::Fail { attempt, .. } => {
            view.failed.insert(attempt.clone());
        }
    }
}

/// Completes the stops, drains, starts and job runs that are in progress. Returns `false` if there
/// are none.
fn pass_time(view: &mut AppView) -> bool {
    let count = view.tasks.len();
    view.tasks.retain(|task| task.state != TaskState::Stopping);
    let mut has_changed = view.tasks.len() < count;
    let runs = view.job_runs.iter().filter(|(_, run)| run.state.is_active());
    let jobs: Vec<&ServiceName> = runs.map(|((service, _), _)| service).collect();
    for task in &mut view.tasks {
        if matches!(task.traffic, DrainState::DrainPending | DrainState::Draining) {
            task.traffic = DrainState::Drained;
            has_changed = true;
        }
        let next = if jobs.contains(&&task.service) {
            TaskState::Ended { exit_code: 0 }
        } else {
            TaskState::Ready { lasted: READY_TIME }
        };
        if matches!(task.state, TaskState::Unready { .. } | TaskState::Ready { .. })
            && task.state != next
        {
            task.state = next;
            has_changed = true;
        }
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::services::plan::ServiceTarget;
    use crate::services::plan::placement::testing::members;

    #[test]
    fn dry_run_of_an_update_replaces_every_task_and_ends() {
        let target = |fingerprint: &str| ServiceTarget {
            replicas: 2,
            fingerprint: fingerprint.into(),
            parallelism: 1,
            monitor: Duration::from_secs(2),
            ..ServiceTarget::default()
        };
        let services = |target| BTreeMap::from([("web".into(), target)]);
        let revisions = BTreeMap::from([
            ("a".into(), services(target("1"))),
            ("b".into(), services(target("2"))),
        ]);
        let mut view = AppView { desired: "a".into(), revisions, ..AppView::default() };
        let first = dry_run(view.clone(), &members(2));
        assert_eq!(first.len(), 3, "{first:?}");
        for step in &first {
            perform(&mut view, step);
        }
        assert_eq!(dry_run(view.clone(), &members(2)), []);
        view.desired = "b".into();
        let words = |step: &Step| serde_json::json!(step)["step"].as_str().unwrap().to_owned();
        let update: Vec<String> = dry_run(view, &members(2)).iter().map(words).collect();
        let order = ["start", "start", "drain", "drain", "stop", "stop", "accept"];
        assert_eq!(update.len(), order.len(), "{update:?}");
        assert_eq!((update[0].as_str(), update[6].as_str()), ("start", "accept"), "{update:?}");
    }
}
