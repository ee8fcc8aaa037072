//! Tests of when a deploy attempt counts as failed.

use std::collections::BTreeSet;

use raptor_model::DataKey;

use super::*;
use crate::services::plan::Condition;
use crate::services::plan::placement::testing::{members, node};
use crate::services::plan::tests::{plan, ready, starting, target, task, update};

const LONG: Duration = Duration::from_secs(600);

fn with_data(fingerprint: &str) -> ServiceTarget {
    ServiceTarget { has_data: true, is_stop_first: true, has_ports: true, ..target(1, fingerprint) }
}

fn late() -> TaskView {
    task(1, "2", TaskState::Unready { lasted: LONG, was_ready: false, has_failed: false })
}

fn crashed(restarts: u32) -> TaskView {
    TaskView { restarts, age: Duration::from_secs(20), ..starting(1, "2") }
}

fn fails(view: &AppView) -> bool {
    matches!(plan(view).steps[..], [Step::Fail { .. }])
}

fn add_db(view: &mut AppView, state: TaskState) {
    let services = view.revisions.get_mut("b").unwrap();
    let need = ServiceDependency {
        service: "db".into(),
        condition: Condition::Started,
        is_required: true,
    };
    services.get_mut("web").unwrap().needs = vec![need];
    services.insert("db".into(), with_data("2"));
    view.tasks.retain(|task| task.service != "db");
    view.tasks.push(TaskView { service: "db".into(), ..task(1, "2", state) });
}

#[test]
fn task_with_data_has_no_timeout_of_its_own_unless_its_file_has_a_check() {
    let view = update(with_data("1"), with_data("2"), vec![late()]);
    assert_eq!(plan(&view).steps, []);
    assert!(plan(&view).waiting[0].reason.contains("`healthcheck` to set a time limit"));
    let checked = ServiceTarget { has_healthcheck: true, ..with_data("2") };
    assert!(fails(&update(with_data("1"), checked, vec![late()])));
    assert!(fails(&update(target(1, "1"), target(1, "2"), vec![late()])));
}

#[test]
fn failure_of_another_service_waits_for_a_task_that_migrates() {
    let ended = task(1, "2", TaskState::Ended { exit_code: 1 });
    let mut view = update(target(1, "1"), target(1, "2"), vec![ready(1, "1"), ended]);
    add_db(&mut view, late().state);
    assert!(!fails(&view));
    add_db(&mut view, TaskState::Ready { lasted: Duration::ZERO });
    assert!(fails(&view));
}

#[test]
fn defect_fails_a_deploy_before_any_task_stops() {
    let defective = ServiceTarget { defect: Some("too many".to_owned()), ..target(0, "1") };
    let mut view = update(target(1, "1"), defective, vec![ready(1, "1")]);
    assert!(fails(&view));

    view.failed.insert(view.desired.clone());
    assert_eq!(plan(&view).steps, []);
}

#[test]
fn first_exit_rolls_back_only_if_the_old_task_is_stopped() {
    assert!(fails(&update(with_data("1"), with_data("2"), vec![crashed(1)])));
    assert!(!fails(&update(target(1, "1"), target(1, "2"), vec![ready(1, "1"), crashed(1)])));
    let pausing = ServiceTarget { on_failure: FailureAction::Pause, ..with_data("2") };
    assert!(!fails(&update(with_data("1"), pausing, vec![crashed(1)])));
}

#[test]
fn exits_do_not_count_until_the_task_has_had_its_chance_with_its_dependency() {
    let ready_for = |seconds| TaskState::Ready { lasted: Duration::from_secs(seconds) };
    for (restarts, db, expected) in [
        (5, ready_for(2), false),
        (5, ready_for(15), true),
        (1, ready_for(15), false),
        (1, ready_for(20), true),
    ] {
        let mut view = update(with_data("1"), with_data("2"), vec![crashed(restarts)]);
        add_db(&mut view, db);
        assert_eq!(fails(&view), expected, "{restarts} {db:?}");
    }
}

#[test]
fn file_that_excludes_the_member_with_the_data_fails_and_stops_nothing() {
    let binds = BTreeSet::from([DataKey::Volume("db".to_owned())]);
    let old = ServiceTarget { binds, ..with_data("1") };
    let mut new = old.clone();
    new.placement.members.insert("m2".to_owned());
    let mut view = update(old, new, vec![ready(1, "1")]);
    view.volumes.insert("db".into(), node(1));
    let steps = crate::services::plan(&view, &members(2)).steps;
    let [Step::Fail { failure, .. }] = &steps[..] else { panic!("{steps:?}") };
    let reason = &failure.to_string();
    assert!(reason.starts_with("web: its data (db) is on m1"), "{reason}");
}

#[test]
fn failed_post_start_fails_the_deploy_even_of_a_task_with_data() {
    let hooked = TaskView { has_failed_hook: true, ..starting(1, "2") };
    assert!(fails(&update(with_data("1"), with_data("2"), vec![hooked])));
}
