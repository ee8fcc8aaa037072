//! Tests that no task stops before the image and files of its successor are fetched.

use raptor_model::{DataKey, JobTrigger, Timestamp};

use super::*;
use crate::services::plan::placement::testing::{members, node};
use crate::services::plan::tests::{drain, ready, starting, target, update};
use crate::services::plan::{Condition, FetchView, HostResource, ServiceDependency, dry_run, plan};

fn stop_first(replicas: u32, fingerprint: &str) -> ServiceTarget {
    ServiceTarget { is_stop_first: true, ..target(replicas, fingerprint) }
}

/// Returns an update of `web`, whose only task runs on member 1.
fn pending_update() -> AppView {
    update(stop_first(1, "1"), stop_first(1, "2"), vec![ready(1, "1")])
}

fn fetch(service: &str, member: u64) -> Step {
    Step::Fetch { service: service.into(), slot: 1, revision: "b".into(), node: node(member) }
}

fn report(view: &mut AppView, service: &str, state: FetchState) {
    let fingerprint = view.service(&service.into()).unwrap().fingerprint.clone();
    view.fetches.retain(|fetch| fetch.service != service);
    view.fetches.push(FetchView {
        service: service.into(),
        slot: 1,
        node: node(1),
        fingerprint,
        state,
        unnamed_volume_paths: BTreeSet::new(),
    });
}

fn failed() -> FetchState {
    FetchState::Failed { reason: "no such image".to_owned() }
}

fn steps(view: &AppView) -> Vec<Step> {
    plan(view, &members(1)).steps
}

#[test]
fn old_task_stops_only_after_the_fetch_for_this_revision() {
    let mut view = pending_update();
    assert_eq!(steps(&view), [fetch("web", 1)]);

    report(&mut view, "web", FetchState::Running { stage: "pulling".to_owned() });
    assert_eq!(steps(&view), []);

    report(&mut view, "web", FetchState::Done);
    assert_eq!(steps(&view), [drain("web.1.1")]);

    view.fetches[0].fingerprint = "superseded".into();
    assert_eq!(steps(&view), [fetch("web", 1)]);
}

#[test]
fn failed_fetch_stops_nothing_and_fails_the_deploy_unless_the_file_says_continue() {
    let mut view = pending_update();
    report(&mut view, "web", failed());
    assert!(matches!(steps(&view)[..], [Step::Fail { .. }]));

    view.revisions.get_mut("b").unwrap().get_mut("web").unwrap().on_failure =
        FailureAction::Continue;
    assert!(matches!(steps(&view)[..], [Step::Accept { .. }]));
}

#[test]
fn rollback_waits_for_the_fetch_only_if_the_new_task_serves() {
    let mut view = pending_update();
    view.failed.insert("b".into());
    view.tasks = vec![ready(1, "2")];
    assert!(matches!(steps(&view)[..], [Step::Fetch { .. }]));
    assert!(!plan(&view, &members(1)).is_settled);

    view.tasks = vec![starting(1, "2")];
    assert!(matches!(steps(&view)[..], [Step::Stop { .. }]));
}

#[test]
fn second_writer_stops_without_waiting_for_a_fetch() {
    let db =
        ServiceTarget { binds: [DataKey::Volume("db".to_owned())].into(), ..stop_first(1, "1") };
    let mut view = update(db.clone(), db, vec![ready(1, "1")]);
    view.volumes.insert("db".into(), node(2));

    assert_eq!(plan(&view, &members(2)).steps, [drain("web.1.1")]);
}

#[test]
fn successor_starts_on_the_member_that_has_fetched_for_it() {
    let mut drained = members(3);
    drained.get_mut(&node(1)).unwrap().is_drained = true;
    let mut busy = members(3);
    busy.get_mut(&node(1)).unwrap().tasks = 10;
    let crowded = AppView {
        desired: "a".into(),
        is_quiet: true,
        ..update(stop_first(2, "1"), stop_first(2, "1"), vec![ready(1, "1"), ready(2, "1")])
    };

    for (view, members) in
        [(pending_update(), drained), (pending_update(), busy), (crowded, members(3))]
    {
        let steps = dry_run(view, &members);
        let [fetch @ Step::Fetch { .. }, Step::Drain { .. }, Step::Stop { .. }, start, ..] =
            &steps[..]
        else {
            panic!("{steps:?}");
        };
        assert_eq!(fetch.node(), start.node());
    }
}

#[test]
fn migration_stops_the_old_task_only_when_the_job_and_the_server_are_fetched() {
    let holds = BTreeSet::from([HostResource::Data("db".into())]);
    let mut view = pending_update();
    view.tasks[0].holds.clone_from(&holds);
    let services = view.revisions.get_mut("b").unwrap();
    let need = ServiceDependency {
        service: "job".into(),
        condition: Condition::Completed,
        is_required: true,
    };
    services.get_mut("web").unwrap().needs.push(need);
    services.insert(
        "job".into(),
        ServiceTarget { job: Some(JobKind::Awaited), holds, ..target(1, "2") },
    );
    let trigger = JobTrigger {
        at: Timestamp::from_millis(1),
        revision: "b".into(),
        is_scheduled: false,
        follows_miss: false,
    };
    view.job_triggers.insert("job".into(), trigger);
    assert_eq!(steps(&view), [fetch("job", 1), fetch("web", 1)]);

    report(&mut view, "job", FetchState::Done);
    assert_eq!(steps(&view), [fetch("web", 1)]);

    report(&mut view, "web", FetchState::Done);
    assert_eq!(steps(&view), [drain("web.1.1")]);
}

#[test]
fn takeover_starts_no_task_until_all_services_are_fetched() {
    let mut view =
        AppView { last_good: None, takeover: Some(node(1)), tasks: Vec::new(), ..pending_update() };
    view.revisions.get_mut("b").unwrap().insert("db".into(), target(1, "2"));
    report(&mut view, "db", FetchState::Done);
    assert_eq!(steps(&view), [fetch("web", 1)]);

    report(&mut view, "web", failed());
    assert!(matches!(steps(&view)[..], [Step::Fail { .. }]));

    report(&mut view, "web", FetchState::Done);
    assert!(matches!(steps(&view)[..], [Step::Start { .. }, Step::Start { .. }]));
}

#[test]
fn drain_tries_another_member_after_a_failed_fetch() {
    let mut members = members(3);
    members.get_mut(&node(1)).unwrap().is_drained = true;

    for (failing, other) in [(2, 3), (3, 2)] {
        let mut view = pending_update();
        report(&mut view, "web", failed());
        view.fetches[0].node = node(failing);
        assert_eq!(plan(&view, &members).steps, [fetch("web", other)]);
    }
}
