//! Tests of what counts as progress, and of what happens without progress.

use raptor_model::{JobRun, JobState, JobTrigger, Timestamp};

use super::*;
use crate::services::plan::placement::testing::{members, node};
use crate::services::plan::tests::{ready, starting, target, task, update};
use crate::services::plan::{
    Condition, HostResource, JobKind, MemberViews, ServiceDependency, ServiceTarget, plan,
};

/// Plans `view` once a minute after `change` has updated it. Returns the minute and the plan of the
/// first stall within two hours.
fn first_stall(
    mut view: AppView,
    members: &MemberViews,
    change: impl Fn(&mut AppView, u64),
) -> Option<(u64, ServicePlan)> {
    let mut clocks = ProgressClocks::default();
    for minute in 0..120 {
        let now = Moment::at(Duration::from_secs(minute * 60));
        change(&mut view, minute);
        clocks.observe(now, &[(view.name.clone(), view.clone())].into());

        let mut plan = plan(&view, members);
        enforce_deadline(&view, clocks.idle_time(now, &view.name), &mut plan);
        clocks.note_pace(now, &view, plan.pace);
        if plan.pace == Pace::Stalled {
            return Some((minute, plan));
        }
    }
    None
}

fn stall_minute(view: AppView, change: impl Fn(&mut AppView, u64)) -> Option<u64> {
    first_stall(view, &members(1), change).map(|(minute, _)| minute)
}

fn failure(view: AppView, members: &MemberViews) -> String {
    let (_, plan) = first_stall(view, members, |_, _| {}).unwrap();
    let [Step::Fail { failure, .. }] = &plan.steps[..] else { panic!("{plan:?}") };
    failure.to_string()
}

fn pulling() -> AppView {
    let mut new = task(1, "2", TaskState::Starting);
    new.program = ProgramState::NotBegun;
    new.problem = "pulling web".to_owned();
    update(target(1, "1"), target(1, "2"), vec![ready(1, "1"), new])
}

fn with_data(fingerprint: &str) -> ServiceTarget {
    let data = BTreeSet::from([HostResource::Data("db".into())]);
    ServiceTarget {
        has_data: true,
        is_stop_first: true,
        holds: data,
        binds: ["db".into()].into(),
        ..target(1, fingerprint)
    }
}

/// Returns an update in which `web` has stopped, and waits for the running job `migrate`.
fn migration() -> AppView {
    let mut web = with_data("2");
    let service = "migrate".into();
    web.needs =
        vec![ServiceDependency { service, condition: Condition::Completed, is_required: true }];
    let job = ServiceTarget { job: Some(JobKind::Awaited), ..with_data("2") };
    let run = TaskView { service: "migrate".into(), holds: job.holds.clone(), ..ready(1, "2") };

    let mut view = update(with_data("1"), web, vec![run]);
    view.name = "shop".into();
    view.revisions.get_mut("b").unwrap().insert("migrate".into(), job);
    let at = Timestamp::from_millis(1);
    let trigger = JobTrigger { at, revision: "b".into(), is_scheduled: false, follows_miss: false };
    view.job_triggers.insert("migrate".into(), trigger);
    let run = JobRun { trigger: Some(at), node: node(1), state: JobState::Running };
    view.job_runs.insert(("migrate".into(), 1), run);
    view
}

#[test]
fn deploy_fails_if_its_data_stays_unreachable() {
    let mut view = update(with_data("1"), with_data("2"), Vec::new());
    view.volumes.insert("db".into(), node(2));
    view.is_member_missing = true;
    let mut members = members(2);
    members.get_mut(&node(2)).unwrap().is_alive = false;

    assert_eq!(
        failure(view, &members),
        "web: no progress for 5 minutes: its data (db) is on m2, which is unreachable"
    );
}

#[test]
fn pull_may_be_slow_but_must_advance() {
    assert_eq!(failure(pulling(), &members(1)), "web: no progress for 5 minutes: pulling web");

    let advance = |view: &mut AppView, minute| view.tasks[1].problem = format!("{} MB", minute / 4);
    assert_eq!(stall_minute(pulling(), advance), None);
}

#[test]
fn another_try_is_no_progress() {
    let retry = |view: &mut AppView, minute| {
        view.tasks[1].id = format!("web.1.{minute}");
        view.tasks[1].problem = format!("{} MB", minute % 2);
    };
    assert_eq!(stall_minute(pulling(), retry), Some(6));
}

#[test]
fn times_in_the_compose_file_extend_the_deadline() {
    let half_hour = Duration::from_mins(30);
    for new in [
        ServiceTarget { ready_timeout: half_hour, ..target(1, "2") },
        ServiceTarget { monitor: half_hour, ..target(1, "2") },
        ServiceTarget { delay: half_hour, ..target(1, "2") },
        ServiceTarget { stop_grace: half_hour, ..target(1, "2") },
    ] {
        let view = update(target(1, "1"), new, vec![ready(1, "1"), starting(1, "2")]);
        assert!(stall_minute(view, |_, _| {}).unwrap() > 30);
    }
}

#[test]
fn job_may_run_for_as_long_as_it_prints_something_new() {
    let reason = failure(migration(), &members(1));
    assert!(reason.starts_with("migrate: no progress for 10 minutes: "), "{reason}");
    assert!(reason.ends_with("`raptor service stop shop/migrate`"), "{reason}");

    let print = |view: &mut AppView, minute| view.tasks[0].last_output = Some(minute / 9);
    assert_eq!(stall_minute(migration(), print), None);
}

#[test]
fn rollback_starts_no_second_writer_beside_a_job_that_still_runs() {
    let mut view = migration();
    view.failed.insert(view.desired.clone());
    let rollback = plan(&view, &members(1));
    assert_eq!(rollback.steps, []);
    assert_eq!(rollback.waiting[0].reason, "waits until the job migrate has finished");

    view.tasks[0].state = TaskState::Ended { exit_code: 0 };
    let steps = plan(&view, &members(1)).steps;
    assert!(matches!(steps[..], [Step::Start { .. }]), "{steps:?}");
}

#[test]
fn log_of_a_server_that_never_becomes_ready_counts_for_an_hour() {
    let view = update(with_data("1"), with_data("2"), vec![starting(1, "2")]);
    assert_eq!(stall_minute(view.clone(), |_, _| {}), Some(10));

    let print = |view: &mut AppView, minute| {
        let lasted = Duration::from_secs(minute * 60);
        view.tasks[0].state = TaskState::Unready { lasted, was_ready: false, has_failed: false };
        view.tasks[0].last_output = Some(minute);
    };
    assert_eq!(stall_minute(view, print), Some(64));
}

#[test]
fn stalled_restart_fails_no_deploy_and_a_new_request_gets_a_new_deadline() {
    let mut restart = pulling();
    restart.last_good = Some("b".into());
    let (minute, plan) = first_stall(restart.clone(), &members(1), |_, _| {}).unwrap();
    assert_eq!((minute, plan.steps), (5, Vec::new()));

    let scale = |view: &mut AppView, minute| {
        if minute == 4 {
            view.revisions.get_mut("b").unwrap().get_mut("web").unwrap().replicas = 2;
        }
    };
    assert_eq!(stall_minute(restart, scale), Some(9));
}

#[test]
fn ready_app_never_stalls() {
    let mut view = update(target(1, "1"), target(1, "2"), vec![ready(1, "2")]);
    view.last_good = Some("b".into());
    assert_eq!(stall_minute(view, |_, _| {}), None);
}
