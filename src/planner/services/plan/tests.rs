//! Tests of rolling updates, rollbacks and dependencies, and the helpers that the other planner
//! tests share.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::service::FailureAction;

use super::*;
use crate::services::plan::placement::testing::{members, node};
use crate::services::plan::view::{Condition, ServiceDependency};

const LONG: Duration = Duration::from_secs(600);

pub(super) fn target(replicas: u32, fingerprint: &str) -> ServiceTarget {
    ServiceTarget {
        replicas,
        fingerprint: fingerprint.into(),
        parallelism: 1,
        ready_timeout: Duration::from_secs(60),
        monitor: Duration::from_secs(2),
        ..ServiceTarget::default()
    }
}

pub(super) fn task(slot: u32, fingerprint: &str, state: TaskState) -> TaskView {
    TaskView {
        id: format!("web.{slot}.{fingerprint}"),
        node: node(1),
        service: "web".into(),
        slot,
        fingerprint: fingerprint.into(),
        state,
        traffic: DrainState::Open,
        restarts: 0,
        holds: BTreeSet::new(),
        problem: String::new(),
        program: ProgramState::Running,
        age: Duration::ZERO,
        has_failed_hook: false,
        last_output: None,
    }
}

pub(super) fn ready(slot: u32, fingerprint: &str) -> TaskView {
    task(slot, fingerprint, TaskState::Ready { lasted: LONG })
}

pub(super) fn starting(slot: u32, fingerprint: &str) -> TaskView {
    let lasted = Duration::from_secs(1);
    let state = TaskState::Unready { lasted, was_ready: false, has_failed: false };
    task(slot, fingerprint, state)
}

/// Returns an update of the service `web` from the last good revision `a` to the desired revision
/// `b`.
pub(super) fn update(old: ServiceTarget, new: ServiceTarget, tasks: Vec<TaskView>) -> AppView {
    let services = |target| BTreeMap::from([("web".into(), target)]);
    AppView {
        desired: "b".into(),
        last_good: Some("a".into()),
        failed: BTreeSet::new(),
        revisions: BTreeMap::from([("a".into(), services(old)), ("b".into(), services(new))]),
        tasks,
        ..AppView::default()
    }
}

pub(super) fn plan(view: &AppView) -> ServicePlan {
    super::plan(view, &members(1))
}

pub(super) fn start(slot: u32) -> Step {
    Step::Start { service: "web".into(), slot, revision: "b".into(), node: node(1) }
}

pub(super) fn drain(task: &str) -> Step {
    Step::Drain { task: task.to_owned(), node: node(1) }
}

pub(super) fn stop(task: &str) -> Step {
    Step::Stop { task: task.to_owned(), node: node(1) }
}

#[test]
fn first_revision_starts_all_tasks_at_once() {
    let mut view = update(target(0, "1"), target(3, "2"), Vec::new());
    view.last_good = None;
    assert_eq!(plan(&view).steps, [start(1), start(2), start(3)]);
    view.tasks = vec![ready(1, "2"), ready(2, "2"), ready(3, "2")];
    assert_eq!(plan(&view).steps, [Step::Accept { revision: "b".into() }]);
    view.last_good = Some("b".into());
    let rest = plan(&view);
    assert!(rest.steps.is_empty() && rest.is_complete);
}

#[test]
fn update_starts_one_new_task_and_drains_an_old_one_when_it_has_proved_itself() {
    let old = vec![ready(1, "1"), ready(2, "1")];
    let mut view = update(target(2, "1"), target(2, "2"), old);
    assert_eq!(plan(&view).steps, [start(1)]);
    view.tasks.push(starting(1, "2"));
    assert_eq!(plan(&view).steps, []);
    view.tasks[2].state = TaskState::Ready { lasted: Duration::from_secs(1) };
    assert_eq!(plan(&view).steps, [], "watched for 2 s");
    view.tasks[2].state = TaskState::Ready { lasted: Duration::from_secs(2) };
    assert_eq!(plan(&view).steps, [start(2), drain("web.1.1")]);
    view.tasks[0].traffic = DrainState::Draining;
    assert_eq!(plan(&view).steps, [start(2)]);
    view.tasks[0].traffic = DrainState::Drained;
    assert_eq!(plan(&view).steps, [start(2), stop("web.1.1")]);
}

#[test]
fn task_with_data_ends_before_its_successor_starts() {
    let holding = |fingerprint| ServiceTarget {
        is_stop_first: true,
        holds: BTreeSet::from([HostResource::Data("db".into())]),
        ..target(1, fingerprint)
    };
    let mut old = ready(1, "1");
    old.holds.insert(HostResource::Data("db".into()));
    let mut view = update(holding("1"), holding("2"), vec![old]);
    assert!(matches!(plan(&view).steps[..], [Step::Fetch { .. }]));
    view.assume_fetched(&"web".into(), 1, node(1));
    assert_eq!(plan(&view).steps, [drain("web.1.1")]);
    view.tasks[0].traffic = DrainState::Drained;
    assert_eq!(plan(&view).steps, [stop("web.1.1")]);
    view.tasks[0].state = TaskState::Stopping;
    assert_eq!(plan(&view).steps, []);
    view.tasks.clear();
    assert_eq!(plan(&view).steps, [start(1)]);
}

#[test]
fn volume_or_port_moves_to_a_renamed_service_only_after_the_old_task_has_ended() {
    let volume = || HostResource::Data("db".into());
    for (held, wanted) in
        [(volume(), volume()), (HostResource::UnknownPorts, HostResource::Port(80))]
    {
        let new = ServiceTarget { is_stop_first: true, holds: [wanted].into(), ..target(1, "2") };
        let mut old = TaskView { service: "db".into(), holds: [held].into(), ..ready(1, "1") };
        let mut view = update(target(0, "1"), new, vec![old.clone()]);
        assert!(matches!(plan(&view).steps[..], [Step::Fetch { .. }]));
        view.assume_fetched(&"web".into(), 1, node(1));
        assert_eq!(plan(&view).steps, [drain("web.1.1")]);
        old.traffic = DrainState::Drained;
        view.tasks = vec![old];
        assert_eq!(plan(&view).steps, [stop("web.1.1")]);
    }
}

#[test]
fn failed_update_is_recorded_and_then_rolled_back() {
    let mut broken = starting(1, "2");
    broken.restarts = 3;
    broken.problem = "exited 1".to_owned();
    let mut view = update(target(1, "1"), target(1, "2"), vec![ready(1, "1"), broken]);
    let Step::Fail { attempt, failure, .. } = &plan(&view).steps[0] else { panic!("no failure") };
    let reason = &failure.to_string();
    assert_eq!((attempt.as_str(), reason.as_str()), ("b", "web: exited 1, 3 times"));
    view.failed.insert("b".into());
    let next = plan(&view);
    assert_eq!((next.revision.as_str(), next.steps), ("a", vec![stop("web.1.2")]));
    // The same revision again is another attempt.
    view.desired = "b.2".into();
    view.tasks.pop();
    assert_eq!(plan(&view).steps, [start(1)]);
}

#[test]
fn service_waits_for_what_it_depends_on() {
    let mut web = target(1, "2");
    web.needs = vec![ServiceDependency {
        service: "db".into(),
        condition: Condition::Ready,
        is_required: true,
    }];
    let mut view = update(target(0, "1"), web, Vec::new());
    let services = view.revisions.get_mut("b").unwrap();
    services.insert("db".into(), target(1, "db"));
    let first = plan(&view);
    assert_eq!(first.steps.len(), 1);
    assert_eq!(first.waiting[0].reason, "waits until db is ready");
    view.tasks.push(TaskView { service: "db".into(), ..ready(1, "db") });
    assert_eq!(plan(&view).steps, [start(1)]);
}

#[test]
fn removed_service_runs_until_the_rest_is_ready() {
    let other = TaskView { service: "gone".into(), ..ready(1, "x") };
    let mut view = update(target(1, "1"), target(1, "2"), vec![ready(1, "1"), other]);
    assert_eq!(plan(&view).steps, [start(1)]);
    view.tasks[0] = ready(1, "2");
    assert_eq!(plan(&view).steps, [drain("web.1.x")]);
}

#[test]
fn lost_task_is_replaced_and_an_ended_one_is_not() {
    let mut view = update(target(1, "2"), target(1, "2"), Vec::new());
    view.last_good = Some("b".into());
    assert_eq!(plan(&view).steps, [start(1)]);
    view.tasks = vec![task(1, "2", TaskState::Ended { exit_code: 137 })];
    assert_eq!(plan(&view).steps, []);
}

#[test]
fn program_that_ends_while_its_port_is_needed_fails_the_update() {
    let new = ServiceTarget { has_ports: true, ..target(1, "2") };
    let ended = task(1, "2", TaskState::Ended { exit_code: 0 });
    let mut view = update(target(1, "1"), new.clone(), vec![ready(1, "1"), ended]);
    let Step::Fail { failure, .. } = &plan(&view).steps[0] else { panic!("no failure") };
    let reason = &failure.to_string();
    assert!(reason.contains("exited with status 0"), "{reason}");
    let job = ServiceTarget { has_ports: false, ..new };
    view.revisions.get_mut("b").unwrap().insert("web".into(), job);
    assert_eq!(plan(&view).steps[0], drain("web.1.1"));
}

#[test]
fn no_update_fails_while_members_are_missing() {
    let broken = task(1, "2", TaskState::Ended { exit_code: 1 });
    let mut view = update(target(1, "1"), target(1, "2"), vec![ready(1, "1"), broken]);
    assert!(matches!(plan(&view).steps[0], Step::Fail { .. }));
    view.is_member_missing = true;
    assert!(!plan(&view).steps.iter().any(|step| matches!(step, Step::Fail { .. })));
}

#[test]
fn program_that_keeps_ending_is_not_taken_for_ready() {
    let mut flapping = ready(1, "2");
    flapping.restarts = 1;
    let mut view = update(target(1, "1"), target(1, "2"), vec![ready(1, "1"), flapping]);
    assert_eq!(plan(&view).steps, []);
    view.tasks[1].restarts = 0;
    assert_eq!(plan(&view).steps, [drain("web.1.1")]);
}

#[test]
fn update_that_no_member_can_run_fails_at_once() {
    let mut new = target(1, "2");
    new.placement.members.insert("another".to_owned());
    let mut view = update(target(1, "1"), new, vec![ready(1, "1")]);
    let failure = &plan(&view).steps[0];
    let Step::Fail { task: None, failure, .. } = failure else { panic!("{failure:?}") };
    let reason = &failure.to_string();
    assert!(reason.starts_with("web: no member"), "{reason}");
    view.is_member_missing = true;
    assert_eq!(plan(&view).steps, [], "the member may return");
    // The attempt also fails if only the placement has changed, and the running task could stay.
    view.is_member_missing = false;
    view.revisions.get_mut("b").unwrap().get_mut("web").unwrap().fingerprint = "1".into();
    assert!(matches!(plan(&view).steps[0], Step::Fail { task: None, .. }));
}

#[test]
fn update_does_not_wait_for_a_service_that_failed_before_it() {
    let mut view = update(target(1, "1"), target(1, "2"), vec![ready(1, "2")]);
    for services in view.revisions.values_mut() {
        services.insert("worker".into(), target(1, "worker"));
    }
    let worker =
        |restarts| TaskView { service: "worker".into(), restarts, ..starting(1, "worker") };
    view.tasks.push(worker(1));
    assert_eq!(plan(&view).steps, [], "it may become ready");
    view.tasks[1] = worker(5);
    let update = plan(&view);
    assert_eq!(update.steps, [Step::Accept { revision: "b".into() }]);
    assert_eq!((update.is_complete, update.is_settled), (false, true));
}

fn ended(fingerprint: &str) -> TaskView {
    task(1, fingerprint, TaskState::Ended { exit_code: 1 })
}

#[test]
fn paused_update_ends_its_deploy_and_holds_up_no_other_service() {
    let new = ServiceTarget { on_failure: FailureAction::Pause, ..target(1, "2") };
    let mut view = update(target(1, "1"), new, vec![ready(1, "1"), ended("2")]);
    view.failed.insert("b".into());
    view.revisions.get_mut("a").unwrap().insert("db".into(), target(1, "db"));
    assert!(matches!(&plan(&view).steps[..], [Step::Start { service, .. }] if service == "db"));
    view.tasks.push(TaskView { service: "db".into(), ..ready(1, "db") });
    assert!(plan(&view).is_settled);
}

#[test]
fn deploy_ends_beside_a_service_that_may_fail_or_ended_before() {
    let tolerant = ServiceTarget { on_failure: FailureAction::Continue, ..target(1, "2") };
    for (new, task) in [(tolerant, ended("2")), (target(1, "1"), ended("1"))] {
        let view = update(target(1, "1"), new, vec![task]);
        assert_eq!(plan(&view).steps, [Step::Accept { revision: "b".into() }]);
    }
}

fn named(service: &str, task: TaskView) -> TaskView {
    TaskView { id: format!("{service}.{}", task.slot), service: service.into(), ..task }
}

#[test]
fn after_a_boot_tasks_go_on_in_the_order_of_their_dependencies() {
    let need =
        ServiceDependency { service: "db".into(), condition: Condition::Ready, is_required: true };
    let web = ServiceTarget { needs: vec![need], ..target(1, "1") };
    let held = task(1, "1", TaskState::Held);
    let mut view = update(web.clone(), web, vec![held.clone(), named("db", held)]);
    view.desired = "a".into();
    view.revisions.get_mut("a").unwrap().insert("db".into(), target(1, "1"));
    let resume = |task: &str| Step::Resume { task: task.to_owned(), node: node(1) };
    assert_eq!(plan(&view).steps, [resume("db.1")]);
    view.tasks[1] = named("db", starting(1, "1"));
    assert_eq!(plan(&view).steps, []);
    view.tasks[1] = named("db", ready(1, "1"));
    assert_eq!(plan(&view).steps, [resume("web.1.1")]);
}

#[test]
fn optional_dependency_is_awaited_only_until_it_has_failed() {
    let need =
        ServiceDependency { service: "db".into(), condition: Condition::Ready, is_required: false };
    let web = ServiceTarget { needs: vec![need], ..target(1, "2") };
    let db = ServiceTarget { on_failure: FailureAction::Continue, ..target(1, "1") };
    let mut view = update(target(0, "1"), web, vec![named("db", starting(1, "1"))]);
    view.revisions.get_mut("b").unwrap().insert("db".into(), db);
    assert_eq!(plan(&view).steps, []);
    view.tasks[0].state = TaskState::Unready { lasted: LONG, was_ready: false, has_failed: true };
    assert_eq!(plan(&view).steps, [start(1)]);
}

#[test]
fn unhealthy_task_is_replaced_unless_it_runs_and_has_data() {
    let state = TaskState::Unready { lasted: LONG, was_ready: true, has_failed: false };
    for (has_data, steps) in [(false, vec![stop("web.1.1")]), (true, Vec::new())] {
        let web = ServiceTarget { has_data, ..target(1, "1") };
        let mut view = update(web.clone(), web, vec![task(1, "1", state)]);
        view.desired = "a".into();
        assert_eq!(plan(&view).steps, steps);
    }
}

#[test]
fn failed_takeover_stops_everything() {
    let mut view = update(target(1, "1"), target(2, "2"), vec![starting(1, "2")]);
    view.last_good = None;
    view.takeover = Some(node(1));
    view.failed.insert("b".into());
    assert_eq!(plan(&view).steps, [stop("web.1.2")]);
    view.tasks.clear();
    assert!(plan(&view).steps.is_empty() && plan(&view).is_settled);
}

#[test]
fn replacement_stays_when_a_flapping_member_returns() {
    let state = TaskState::Ready { lasted: Duration::from_secs(5) };
    let tasks = vec![ready(1, "1"), TaskView { node: node(2), ..task(1, "1", state) }];
    let view = AppView { desired: "a".into(), ..update(target(1, "1"), target(1, "1"), tasks) };
    let mut members = members(2);
    assert_eq!(super::plan(&view, &members).steps[0].node(), Some(node(2)));

    members.get_mut(&node(1)).unwrap().is_flapping = true;
    assert_eq!(super::plan(&view, &members).steps, [drain("web.1.1")]);
}
