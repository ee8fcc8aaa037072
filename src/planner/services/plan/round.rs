//! Plans one round of the coordinator, which performs the result without changing it.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::lease::LeaseReport;
use raptor_model::{AppName, AppRecord, NodeId, Purpose};

use crate::services::failover::keep_tasks_until_release;
use crate::services::plan::brake::throttle_rescheduling;
use crate::services::plan::stall::enforce_deadline;
use crate::services::plan::{AppView, MemberViews, ServicePlan, Step, TaskView, plan_all};

pub use crate::services::plan::brake::RescheduleLimitInput;
pub use crate::services::plan::task_start::{ServiceSlot, TaskStart};

/// The state of the cluster from which the coordinator plans one round.
pub struct RoundInput<'a> {
    /// The state of each app, by app name.
    pub views: &'a BTreeMap<AppName, AppView>,
    /// All members, without any load.
    pub members: &'a MemberViews,
    /// The safety conditions of each app, by app name. An app without an entry has no restrictions.
    pub conditions: BTreeMap<&'a AppName, AppConditions<'a>>,
    /// The recent member failures and start orders, for the rate limit on rescheduling.
    pub reschedule_limit: RescheduleLimitInput,
    /// The starts that were sent to a member that has not responded yet. `views` may lack their
    /// tasks.
    pub starts_in_flight: Vec<TaskStart>,
}

/// The circumstances that can make some steps of one app unsafe, so that they must be postponed.
pub struct AppConditions<'a> {
    /// The app's record in the document.
    pub record: &'a AppRecord,
    /// The failover leases that members report for the app, by reporting member.
    pub leases: BTreeMap<NodeId, &'a LeaseReport>,
    /// Whether tasks that their engine left stopped, as after a reboot, may start again. This is
    /// false while an unreachable member could know that the app's data has another owner.
    pub may_resume: bool,
    /// Whether the attempt has failed without the document saying so yet.
    pub has_unrecorded_failure: bool,
    /// How long the app's changes have made no progress. See [`super::ProgressClocks`].
    pub idle_time: Duration,
}

/// The result of one planning round for all apps.
#[derive(Debug)]
pub struct Round {
    /// The plan of each app, by app name.
    pub plans: BTreeMap<AppName, ServicePlan>,
    /// The steps of `plans` that members perform.
    pub orders: Vec<StepDispatch>,
    /// Whether an app is still changing, so that the coordinator should plan again soon. No report
    /// from a member would tell it that a timeout has expired.
    pub is_changing: bool,
}

/// A step for a member, and the preconditions for sending it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepDispatch {
    /// The name of the app.
    pub app: AppName,
    /// The step that the member performs.
    pub step: Step,
    /// Whether the round's changes must be in the document first, because they name the owner of a
    /// volume or the slot of a worker.
    pub needs_write: bool,
    /// The job run that this step starts, if any. The other members must know of the run first,
    /// because the next coordinator could otherwise run the job again.
    pub job: Option<ServiceSlot>,
}

/// Plans all apps. A step that is not safe yet is left out, and a later round plans it again.
pub fn plan_round(input: &RoundInput<'_>) -> Round {
    let mut plans = plan_without_suspects(input.views, input.members);
    throttle_rescheduling(&mut plans, input.views, &input.reschedule_limit);

    let mut is_changing = false;
    let mut orders = Vec::new();
    for (app, plan) in &mut plans {
        let view = &input.views[app];
        // A step that the conditions postpone counts too.
        is_changing |= is_app_changing(view, plan);

        // The replica would run twice, and each task could create its own volumes.
        plan.steps.retain(|step| {
            let Some(start) = TaskStart::of(app, step) else { return true };
            !input.starts_in_flight.iter().any(|other| other.competes_with(&start))
        });
        if let Some(conditions) = input.conditions.get(app) {
            enforce_deadline(view, conditions.idle_time, plan);
            conditions.restrict(plan);
        }
        orders.extend(
            plan.steps.iter().filter_map(|step| order_for(step, view, plan, input.members)),
        );
    }
    Round { plans, orders, is_changing }
}

/// Plans only the starts of spare tasks, which take over for tasks on a suspected member. These
/// starts are safe whatever that member runs.
///
/// A coordinator uses this while it lacks the report of the suspected member, which was perhaps the
/// previous coordinator.
pub fn plan_spares(
    views: &BTreeMap<AppName, AppView>,
    members: &MemberViews,
    reschedule_limit: &RescheduleLimitInput,
) -> Vec<StepDispatch> {
    let mut plans = plan_without_suspects(views, members);
    for (app, plan) in &mut plans {
        let services = views[app].services_with_spares();
        plan.steps.retain(|step| match step {
            Step::Start { service, node, .. } => {
                services.contains(service) && !needs_grant(members, *node)
            }
            _ => false,
        });
    }
    throttle_rescheduling(&mut plans, views, reschedule_limit);

    let mut orders = Vec::new();
    for (app, plan) in plans {
        for step in plan.steps {
            orders.push(StepDispatch { app: app.clone(), step, needs_write: false, job: None });
        }
    }
    orders
}

/// Plans all apps, and drops the steps for suspected members. Otherwise the whole round would wait
/// for their responses.
fn plan_without_suspects(
    views: &BTreeMap<AppName, AppView>,
    members: &MemberViews,
) -> BTreeMap<AppName, ServicePlan> {
    let is_suspect = |node| members.get(&node).is_some_and(|member| member.is_suspect);
    let mut plans = plan_all(views, members);
    for plan in plans.values_mut() {
        plan.steps.retain(|step| !step.node().is_some_and(is_suspect));
    }
    plans
}

impl AppConditions<'_> {
    /// Removes from `plan` whatever these conditions make unsafe.
    fn restrict(&self, plan: &mut ServicePlan) {
        if !self.may_resume {
            plan.steps.retain(|step| !matches!(step, Step::Resume { .. }));
        }

        for (node, lease) in &self.leases {
            // Only an owner has a lease, whatever another member reports.
            if self.record.ownership.standbys.contains_key(node) {
                keep_tasks_until_release(self.record, *node, lease, plan);
            }
        }

        if self.has_unrecorded_failure {
            plan.steps.clear();
            plan.volumes.clear();
            plan.job_runs.clear();
            plan.is_complete = false;
            plan.is_settled = false;
        }
    }
}

/// Returns the order for `step`, or `None` if the step is not for a member or must wait for a later
/// round.
fn order_for(
    step: &Step,
    view: &AppView,
    plan: &ServicePlan,
    members: &MemberViews,
) -> Option<StepDispatch> {
    if matches!(step, Step::Accept { .. } | Step::Fail { .. }) {
        return None;
    }

    let mut order =
        StepDispatch { app: view.name.clone(), step: step.clone(), needs_write: false, job: None };
    let Step::Start { service, slot, revision, node } = step else { return Some(order) };
    order.needs_write = !plan.volumes.is_empty() || needs_grant(members, *node);

    let target = view.revisions.get(revision).and_then(|services| services.get(service));
    if target.is_some_and(|target| target.job.is_some()) {
        // No other member can know a run that this round records.
        if plan.job_runs.contains_key(&(service.clone(), *slot)) {
            return None;
        }
        order.job = Some(ServiceSlot::new(&view.name, service, *slot));
    }
    Some(order)
}

/// Returns whether `node` starts a task only once the document assigns the task to it.
fn needs_grant(members: &MemberViews, node: NodeId) -> bool {
    members.get(&node).is_some_and(|member| !member.role.may(Purpose::RunTasks))
}

fn is_app_changing(view: &AppView, plan: &ServicePlan) -> bool {
    // The plan has no revision if the document lacks it, or if this version of raptor cannot read
    // it.
    !plan.revision.is_empty()
        && (!plan.steps.is_empty()
            || !plan.job_runs.is_empty()
            || view.is_deploying()
            || !view.moves.is_empty()
            || view.tasks.iter().any(TaskView::is_draining_or_stopping))
}

#[cfg(test)]
mod tests {
    use raptor_model::Role;

    use super::*;
    use crate::services::ServiceTarget;
    use crate::services::plan::placement::testing::members;
    use crate::services::plan::tests::{target, update};

    fn first_deploy() -> AppView {
        update(target(0, "1"), target(1, "2"), Vec::new())
    }

    fn round(members: &MemberViews, has_unrecorded_failure: bool) -> Round {
        round_with(members, has_unrecorded_failure, Vec::new())
    }

    fn round_with(
        members: &MemberViews,
        has_unrecorded_failure: bool,
        starts_in_flight: Vec<TaskStart>,
    ) -> Round {
        let view = first_deploy();
        let record = AppRecord::default();
        let conditions = AppConditions {
            record: &record,
            leases: BTreeMap::new(),
            may_resume: true,
            has_unrecorded_failure,
            idle_time: Duration::ZERO,
        };
        plan_round(&RoundInput {
            views: &[(view.name.clone(), view.clone())].into(),
            members,
            conditions: [(&view.name, conditions)].into(),
            reschedule_limit: RescheduleLimitInput::default(),
            starts_in_flight,
        })
    }

    #[test]
    fn replica_does_not_start_elsewhere_while_its_start_is_in_flight() {
        let members = members(2);
        let order = round(&members, false).orders.remove(0);
        let start = TaskStart::of(&order.app, &order.step).unwrap();
        assert_eq!(round_with(&members, false, vec![start.clone()]).orders, [order]);

        let node = *members.keys().find(|node| **node != start.node).unwrap();
        let postponed = round_with(&members, false, vec![TaskStart { node, ..start }]);
        assert_eq!(postponed.orders, []);
        assert!(postponed.is_changing);
    }

    #[test]
    fn failed_attempt_gets_no_orders_but_is_planned_again_soon() {
        assert_eq!(round(&members(1), false).orders.len(), 1);

        let failed = round(&members(1), true);
        assert_eq!(failed.orders, []);
        assert!(failed.is_changing);
    }

    #[test]
    fn start_waits_for_the_write_if_it_creates_data_or_is_on_a_worker() {
        let mut members = members(1);
        let step = round(&members, false).orders.remove(0).step;
        let node = step.node().unwrap();
        let needs_write = |plan: &ServicePlan, members: &MemberViews| {
            order_for(&step, &first_deploy(), plan, members).unwrap().needs_write
        };
        assert!(!needs_write(&ServicePlan::default(), &members));

        let with_data =
            ServicePlan { volumes: [("db".into(), node)].into(), ..ServicePlan::default() };
        assert!(needs_write(&with_data, &members));

        members.get_mut(&node).unwrap().role = Role::Worker;
        assert!(needs_write(&ServicePlan::default(), &members));
    }

    #[test]
    fn spares_obey_the_brake() {
        let web = ServiceTarget { has_ports: true, ..target(1, "1") };
        let lost = AppView { desired: "a".into(), ..update(web.clone(), web, Vec::new()) };
        let views = (0..20).map(|number| (format!("app{number}").into(), lost.clone())).collect();
        assert_eq!(plan_spares(&views, &members(1), &RescheduleLimitInput::default()).len(), 20);

        let two_losses = RescheduleLimitInput {
            loss_ages: vec![Duration::ZERO; 2],
            ..RescheduleLimitInput::default()
        };
        assert_eq!(plan_spares(&views, &members(1), &two_losses).len(), 8);
    }
}
