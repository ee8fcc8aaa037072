//! Limits the rate of rescheduling after a mass failure.
//!
//! Starting all lost tasks at once could overload the survivors until they look dead too. Unlike
//! the eviction limiter of Kubernetes, this brake never stops rescheduling, because a lone survivor
//! must be able to rebuild every app.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{AppName, NodeId, ServiceName};

use crate::services::plan::task_start::TaskStart;
use crate::services::plan::{AppView, BlockedService, ServicePlan, Step, TaskState, TaskView};

/// Rescheduling is rate-limited once this many members were lost within [`LOSS_WINDOW`].
const LOSSES_MIN: usize = 2;
const LOSS_WINDOW: Duration = Duration::from_secs(300);

/// The maximum number of tasks that may be starting on one member while rescheduling is
/// rate-limited.
const CONCURRENT_STARTS_MAX: usize = 8;

/// A task stops counting as starting after this time, so that broken tasks cannot block the others.
const START_TIME_MAX: Duration = Duration::from_secs(10);

const REASON: &str = "waiting for its turn, because several members have failed";

/// The recent events that determine whether rescheduling is rate-limited, and which starts count
/// towards the limit.
#[derive(Debug, Default)]
pub struct RescheduleLimitInput {
    /// For how long each member whose tasks are being replaced has been unreachable.
    pub loss_ages: Vec<Duration>,
    /// The time since each pending task start was first sent to its member. A long time means that
    /// the member ignores the request.
    pub order_ages: BTreeMap<TaskStart, Duration>,
}

/// Limits the number of tasks that start on each member at once after several members were lost.
/// Removes the excess starts from `plans`, and gives priority to services that have no task at all.
pub(super) fn throttle_rescheduling(
    plans: &mut BTreeMap<AppName, ServicePlan>,
    views: &BTreeMap<AppName, AppView>,
    input: &RescheduleLimitInput,
) {
    if input.loss_ages.iter().filter(|age| **age < LOSS_WINDOW).count() < LOSSES_MIN {
        return;
    }

    let mut starting = BTreeMap::<NodeId, usize>::new();
    for task in views.values().flat_map(|view| &view.tasks).filter(|task| is_starting(task)) {
        *starting.entry(task.node).or_default() += 1;
    }

    let mut queue = Vec::new();
    for (app, plan) in plans.iter() {
        queue.extend(replacements(app, &views[app], plan));
    }
    queue.sort_by_key(|replacement| !replacement.is_urgent);

    for PostponableStart { start, step, .. } in queue {
        // A member ignores a start while it lacks a secret. Such a start must not block the others.
        if input.order_ages.get(&start).is_some_and(|age| *age >= START_TIME_MAX) {
            continue;
        }

        let count = starting.entry(start.node).or_default();
        if *count < CONCURRENT_STARTS_MAX {
            *count += 1;
        } else if let Some(plan) = plans.get_mut(&start.slot.app) {
            plan.steps.retain(|other| *other != step);
            plan.waiting
                .push(BlockedService { service: start.slot.service, reason: REASON.to_owned() });
        }
    }
}

/// A start that may be postponed.
struct PostponableStart {
    start: TaskStart,
    step: Step,
    /// Whether the new task would be the only task of its service.
    is_urgent: bool,
}

/// Returns the starts in `plan` that replace lost tasks, and so may be postponed.
///
/// Starts for a deploy are never postponed. Neither are jobs and tasks with data, because the plan
/// records their member in the document. Nor are `stop-first` services, whose old task may just
/// have been stopped.
fn replacements(app: &AppName, view: &AppView, plan: &ServicePlan) -> Vec<PostponableStart> {
    let mut services_with_tasks: BTreeSet<ServiceName> =
        view.tasks.iter().map(|task| task.service.clone()).collect();
    let mut replacements = Vec::new();

    for step in &plan.steps {
        let Some(start) = TaskStart::of(app, step) else { continue };
        let service = &start.slot.service;
        let is_free = view.service(service).is_some_and(|target| {
            target.job.is_none() && !target.is_pinned_to_member() && !target.is_stop_first
        });
        if is_free && !view.needs_new_tasks(service) {
            let is_urgent = services_with_tasks.insert(service.clone());
            replacements.push(PostponableStart { start, step: step.clone(), is_urgent });
        }
    }
    replacements
}

fn is_starting(task: &TaskView) -> bool {
    matches!(task.state, TaskState::Starting | TaskState::Unready { .. })
        && task.age < START_TIME_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::plan::placement::testing::{members, node};
    use crate::services::plan::plan_all;
    use crate::services::plan::task_start::ServiceSlot;
    use crate::services::plan::tests::{ready, starting, target, update};

    const TWO_LOSSES: [Duration; 2] = [Duration::ZERO; 2];

    fn deployed(replicas: u32, tasks: Vec<TaskView>) -> AppView {
        AppView {
            desired: "a".into(),
            ..update(target(replicas, "1"), target(replicas, "1"), tasks)
        }
    }

    /// Returns how many tasks of each app are started when only one member has survived.
    fn start_counts(apps: &[AppView], loss_ages: &[Duration]) -> Vec<usize> {
        start_counts_with(
            apps,
            &RescheduleLimitInput {
                loss_ages: loss_ages.to_vec(),
                ..RescheduleLimitInput::default()
            },
        )
    }

    fn start_counts_with(apps: &[AppView], input: &RescheduleLimitInput) -> Vec<usize> {
        let views = apps
            .iter()
            .enumerate()
            .map(|(index, app)| (index.to_string().into(), app.clone()))
            .collect();
        let mut plans = plan_all(&views, &members(1));
        throttle_rescheduling(&mut plans, &views, input);
        plans.values().map(|plan| plan.steps.len()).collect()
    }

    #[test]
    fn only_several_recent_losses_limit_the_starts() {
        let apps = [deployed(20, Vec::new())];
        assert_eq!(start_counts(&apps, &TWO_LOSSES), [8]);
        assert_eq!(start_counts(&apps, &[Duration::ZERO, LOSS_WINDOW]), [20]);
    }

    #[test]
    fn service_without_a_task_goes_first() {
        let apps = [deployed(20, vec![ready(1, "1")]), deployed(3, Vec::new())];
        assert_eq!(start_counts(&apps, &TWO_LOSSES), [7, 1]);
    }

    #[test]
    fn tasks_that_never_become_ready_do_not_stop_a_lone_survivor() {
        let app = |age| {
            deployed(20, (1..=8).map(|slot| TaskView { age, ..starting(slot, "1") }).collect())
        };
        assert_eq!(start_counts(&[app(Duration::ZERO)], &TWO_LOSSES), [0]);
        assert_eq!(start_counts(&[app(START_TIME_MAX)], &TWO_LOSSES), [8]);
    }

    #[test]
    fn deploy_is_not_limited() {
        let app = update(target(0, "1"), target(20, "2"), Vec::new());
        assert_eq!(start_counts(&[app], &TWO_LOSSES), [20]);
    }

    #[test]
    fn ignored_starts_do_not_stop_a_lone_survivor() {
        let apps = [deployed(20, Vec::new())];
        let ignored_by = |member, age| {
            let start = |slot| TaskStart {
                slot: ServiceSlot::new(&"0".into(), &"web".into(), slot),
                node: node(member),
            };
            let order_ages = (1..=8).map(|slot| (start(slot), age)).collect();
            RescheduleLimitInput { loss_ages: TWO_LOSSES.to_vec(), order_ages }
        };
        assert_eq!(start_counts_with(&apps, &ignored_by(1, Duration::ZERO)), [8]);
        assert_eq!(start_counts_with(&apps, &ignored_by(1, START_TIME_MAX)), [16]);

        // The survivor has not yet had its turn with the starts that another member ignored.
        assert_eq!(start_counts_with(&apps, &ignored_by(2, START_TIME_MAX)), [8]);
    }
}
