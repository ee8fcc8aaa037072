//! Tests that a job runs once for each trigger, and is never interrupted.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use raptor_model::{Attempt, JobTrigger, NodeId, Revision};

use super::*;
use crate::services::plan::MemberView;
use crate::services::plan::placement::testing::members;
use crate::services::plan::tests::{target, task};
use crate::services::trust::ReportTrust;

/// A simulated app whose service `web` depends on `job`, with a record of what has happened to it.
struct World {
    view: AppView,
    members: MemberViews,
    /// All tasks, including those on unreachable members.
    tasks: Vec<TaskView>,
    /// The trigger of each run of the job that has started.
    began: Vec<Option<Timestamp>>,
    failures: Vec<String>,
    clock: u64,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            view: AppView::default(),
            members: members(3),
            tasks: Vec::new(),
            began: Vec::new(),
            failures: Vec::new(),
            clock: 0,
        };
        world.deploy();
        world
    }

    fn accepted() -> Self {
        let mut world = Self::new();
        world.settle();
        world.end_job(0);
        assert_eq!(world.view.last_good.as_ref(), Some(world.view.desired.revision()));
        world
    }

    /// Returns a world in which the job of a second deploy is starting on a member that has lost
    /// Docker. `program` is the state that the member last reported for the job's process.
    fn starting_without_docker(program: ProgramState) -> Self {
        let mut world = Self::accepted();
        world.deploy();
        // The first round removes the task of the previous run.
        world.round(true);
        world.round(true);
        assert_eq!(world.state(), JobState::Pending);

        let job = world.job().unwrap();
        job.state = TaskState::Starting;
        job.program = program;
        let node = job.node;
        world.members.get_mut(&node).unwrap().has_docker = false;
        for services in world.view.revisions.values_mut() {
            services.get_mut("job").unwrap().needs_docker = true;
        }
        world
    }

    fn roll_back(&mut self) {
        self.view.failed.insert(self.view.desired.clone());
    }

    fn deploy(&mut self) {
        self.clock += 1;
        let revision = Revision::from(format!("r{}", self.clock));
        let need = ServiceDependency {
            service: "job".into(),
            condition: Condition::Completed,
            is_required: true,
        };
        let web = ServiceTarget { needs: vec![need], ..target(1, &revision) };
        let job = ServiceTarget { job: Some(JobKind::Awaited), ..target(1, &revision) };
        let services = BTreeMap::from([("web".into(), web), ("job".into(), job)]);
        self.view.revisions.insert(revision.clone(), services);
        self.view.desired = Attempt::new(&revision, 1);
        self.view.stopped.clear();
        let at = Timestamp::from_millis(self.clock);
        self.view.job_triggers.insert(
            "job".into(),
            JobTrigger { at, revision, is_scheduled: false, follows_miss: false },
        );
    }

    /// Runs one round of the coordinator. Its orders are lost unless `orders_arrive` is true.
    fn round(&mut self, orders_arrive: bool) {
        let seen = self.tasks.iter().filter(|task| self.members[&task.node].is_alive);
        self.view.tasks = seen.cloned().collect();
        let plan = crate::services::plan(&self.view, &self.members);
        self.view.job_runs.extend(plan.job_runs);
        if !orders_arrive {
            return;
        }

        for step in plan.steps {
            match step {
                Step::Fetch { service, slot, node, .. } => {
                    self.view.assume_fetched(&service, slot, node);
                }
                Step::Start { service, revision, node, .. } => {
                    self.start(service, &revision, node);
                }
                Step::Drain { task, .. } | Step::Stop { task, .. } => {
                    let is_running = |other: &TaskView| {
                        other.id == task && other.service == "job" && other.is_alive()
                    };
                    let run = self.view.job_runs.values().next().map(|run| run.state);
                    let is_given_up = matches!(run, Some(JobState::Stopped | JobState::Failed))
                        || self.has_lost_job();
                    assert!(
                        is_given_up || !self.tasks.iter().any(is_running),
                        "a job is interrupted"
                    );
                    self.tasks.retain(|other| other.id != task);
                }
                Step::Accept { revision } => self.view.last_good = Some(revision),
                Step::Fail { attempt, failure, .. } => {
                    let reason = failure.to_string();
                    self.view.failed.insert(attempt);
                    self.failures.push(reason);
                }
                Step::Cancel { task: id, .. } => {
                    let task = self.tasks.iter_mut().find(|task| task.id == id).unwrap();
                    assert_eq!(task.program, ProgramState::NotBegun, "the order has no effect");
                    task.program = ProgramState::Cancelled;
                }
                Step::Resume { .. } => {}
            }
        }
    }

    fn has_lost_job(&self) -> bool {
        self.tasks.iter().any(|task| task.service == "job" && run_of(&self.view, task).is_none())
    }

    fn start(&mut self, service: ServiceName, revision: &Revision, node: NodeId) {
        self.clock += 1;
        if service == "job" {
            let trigger = self.view.job_runs.values().next().unwrap().trigger;
            assert!(!self.began.contains(&trigger), "{trigger:?} runs twice");
            assert!(self.job().is_none_or(|job| !job.is_alive()), "two runs overlap");
            assert_eq!(revision, self.view.desired.revision(), "a job runs for a rollback");
            self.began.push(trigger);
        }
        let state = TaskState::Ready { lasted: Duration::from_secs(600) };
        self.tasks.push(TaskView {
            id: self.clock.to_string(),
            service,
            node,
            ..task(1, revision, state)
        });
    }

    fn settle(&mut self) {
        for _ in 0..10 {
            self.round(true);
        }
    }

    fn job(&mut self) -> Option<&mut TaskView> {
        self.tasks.iter_mut().rfind(|task| task.service == "job")
    }

    fn end_job(&mut self, exit_code: i32) {
        self.job().unwrap().state = TaskState::Ended { exit_code };
        self.settle();
    }

    fn state(&self) -> JobState {
        self.view.job_runs.values().next().unwrap().state
    }

    fn web(&self) -> Vec<&str> {
        let tasks = self.tasks.iter().filter(|task| task.service == "web");
        tasks.map(|task| task.fingerprint.as_str()).collect()
    }
}

#[test]
fn finished_job_stays_finished_after_a_prune_and_a_failover() {
    let mut world = World::accepted();
    world.tasks.clear();
    let node = world.view.job_runs.values().next().unwrap().node;
    world.members.get_mut(&node).unwrap().is_alive = false;
    world.settle();
    assert_eq!((world.began.len(), world.web()), (1, vec!["r1"]));
}

#[test]
fn failed_job_rolls_back_without_running_the_old_one() {
    let mut world = World::accepted();
    world.deploy();
    world.settle();
    world.end_job(1);
    assert_eq!((world.began.len(), world.failures.len(), world.web()), (2, 1, vec!["r1"]));
    assert_eq!(world.state(), JobState::Failed);
}

#[test]
fn job_that_keeps_failing_is_ended_with_its_deploy() {
    let mut world = World::accepted();
    world.deploy();
    world.settle();
    let job = world.job().unwrap();
    job.restarts = 9;
    job.age = RETRY_TIME;
    world.settle();
    assert!(world.job().is_none());
    assert_eq!((world.state(), world.failures.len()), (JobState::Failed, 1));
}

#[test]
fn old_task_ends_before_a_job_migrates_its_data_and_returns_if_that_fails() {
    let mut world = World::accepted();
    world.deploy();
    let holds =
        std::collections::BTreeSet::from([crate::services::plan::HostResource::Data("db".into())]);
    for target in world.view.revisions.values_mut().flat_map(BTreeMap::values_mut) {
        target.holds.clone_from(&holds);
        target.is_stop_first = true;
    }
    world.tasks.iter_mut().for_each(|task| task.holds.clone_from(&holds));
    world.settle();
    assert_eq!((world.began.len(), world.web()), (2, vec![]));
    world.end_job(1);
    assert_eq!(world.web(), ["r1"]);
}

#[test]
fn later_deploy_and_drain_wait_for_a_running_job() {
    let mut world = World::new();
    world.settle();
    let node = world.job().unwrap().node;
    world.members.get_mut(&node).unwrap().is_drained = true;
    world.deploy();
    world.settle();
    assert_eq!(world.began.len(), 1);
    world.end_job(0);
    assert_eq!((world.began.len(), world.web()), (2, vec![]));
    assert_ne!(world.job().unwrap().node, node);
}

#[test]
fn rollback_ends_a_job_that_has_not_begun_even_without_docker() {
    let mut world = World::starting_without_docker(ProgramState::NotBegun);
    world.roll_back();
    world.settle();

    assert_eq!(world.state(), JobState::Stopped);
    assert!(world.job().is_none());
}

#[test]
fn rollback_sends_no_orders_to_a_job_that_may_have_begun() {
    let mut world = World::starting_without_docker(ProgramState::Starting);
    world.roll_back();
    world.settle();

    assert_eq!(world.state(), JobState::Pending);
    assert!(world.job().is_some());
}

#[test]
fn lost_start_order_is_not_repeated_after_a_rollback() {
    let mut world = World::starting_without_docker(ProgramState::NotBegun);
    world.tasks.retain(|task| task.service != "job");
    world.roll_back();
    world.settle();

    assert!(world.job().is_none());
}

#[test]
fn cancelled_task_is_stopped_if_its_service_has_become_a_server() {
    let mut world = World::starting_without_docker(ProgramState::Cancelled);
    // With Docker back, nothing else makes the planner replace the task.
    world.members = members(3);
    for services in world.view.revisions.values_mut() {
        services.get_mut("job").unwrap().job = None;
    }
    world.view.tasks.clone_from(&world.tasks);
    let steps = crate::services::plan(&world.view, &world.members).steps;

    let cancelled = world.job().unwrap();
    let stop = Step::Stop { task: cancelled.id.clone(), node: cancelled.node };
    assert!(steps.contains(&stop), "{steps:?}");
}

#[test]
fn job_whose_task_vanishes_or_whose_member_dies_has_an_unknown_outcome() {
    let mut pruned = World::new();
    pruned.settle();
    pruned.tasks.clear();
    pruned.settle();
    assert_eq!((pruned.state(), pruned.began.len()), (JobState::Unknown, 1));

    let mut lost = World::new();
    lost.settle();
    let node = lost.job().unwrap().node;
    lost.members.get_mut(&node).unwrap().is_alive = false;
    lost.deploy();
    lost.settle();
    assert_eq!(lost.began.len(), 1);
    for world in [&pruned, &lost] {
        assert!(world.failures[0].contains("unknown"), "{:?}", world.failures);
        assert_eq!(world.web(), [] as [&str; 0]);
    }
}

#[test]
fn stopping_a_job_that_hangs_fails_its_deploy() {
    let mut world = World::accepted();
    world.deploy();
    world.settle();
    world.view.stopped.insert("job".into());
    for services in world.view.revisions.values_mut() {
        services.get_mut("job").unwrap().replicas = 0;
    }
    world.settle();
    assert!(world.job().is_none());
    assert_eq!(world.failures, ["job: it was stopped manually"]);
    assert_eq!(world.web(), ["r1"]);
}

#[test]
fn service_that_ends_well_is_recorded_as_a_job() {
    let once = ServiceTarget { may_be_job: true, ..target(1, "1") };
    let ended = task(1, "1", TaskState::Ended { exit_code: 0 });
    let mut view = crate::services::plan::tests::update(target(0, "0"), once, vec![ended]);
    let at = Timestamp::from_millis(7);
    let of_good = JobTrigger { at, revision: "a".into(), is_scheduled: false, follows_miss: false };
    view.job_triggers.insert("web".into(), of_good);
    let plan = crate::services::plan(&view, &members(1));
    assert!(plan.observed_jobs.contains("web"));
    let run = plan.job_runs[&("web".into(), 1)];
    assert_eq!((run.state, run.trigger), (JobState::Succeeded, Some(at)));
}

/// Injects random faults. The assertions are in [`World::start`] and [`World::round`].
#[test]
fn no_sequence_of_faults_repeats_overlaps_or_interrupts_a_job() {
    let mut runs = 0;
    for seed in 0..200 {
        let mut world = World::new();
        let mut rng = SmallRng::seed_from_u64(seed);
        for _ in 0..200 {
            let node = *world.members.keys().nth(rng.random_range(0..3)).unwrap();
            let member = world.members.get_mut(&node).unwrap();
            match rng.random_range(0..20) {
                0 => world.deploy(),
                1 => member.is_alive = false,
                2..=4 => member.is_alive = true,
                5 => member.is_drained = !member.is_drained,
                // A job could run twice if its task vanished before its first report. That known
                // gap lasts one round.
                6 if world.view.job_runs.values().all(|run| run.state != JobState::Pending) => {
                    world.tasks.retain(|task| task.node != node);
                }
                7..=9 => {
                    if let Some(job) = world.job().filter(|job| job.is_alive()) {
                        job.state = TaskState::Ended { exit_code: rng.random_range(0..2) };
                    }
                }
                _ => {}
            }
            world.round(rng.random_bool(0.8));
        }
        runs += world.began.len();
    }
    assert!(runs > 600, "only {runs} runs");
}

fn members_with_trust(node: NodeId, trust: ReportTrust) -> BTreeMap<NodeId, MemberView> {
    let mut members = members(3);
    members.get_mut(&node).unwrap().trust = trust;
    members
}

#[test]
fn outdated_report_of_the_previous_run_does_not_finish_the_next_run() {
    let mut world = World::starting_without_docker(ProgramState::NotBegun);
    let previous_task = TaskView {
        fingerprint: "previous".into(),
        state: TaskState::Ended { exit_code: 0 },
        ..world.job().unwrap().clone()
    };
    let members = members_with_trust(previous_task.node, ReportTrust::Behind);
    world.view.tasks = vec![previous_task];

    assert_eq!(changed_runs(&world.view, &members), JobRuns::new());
}

#[test]
fn ended_task_finishes_a_run_only_once_its_member_has_confirmed_it() {
    let mut world = World::starting_without_docker(ProgramState::NotBegun);
    let task = world.job().unwrap();
    task.state = TaskState::Ended { exit_code: 0 };
    let node = task.node;
    world.view.tasks.clone_from(&world.tasks);

    let unconfirmed = members_with_trust(node, ReportTrust::Unconfirmed);
    assert_eq!(changed_runs(&world.view, &unconfirmed), JobRuns::new());

    let runs = changed_runs(&world.view, &members(3));
    assert_eq!(runs.values().map(|run| run.state).collect::<Vec<_>>(), [JobState::Succeeded]);
}

#[test]
fn scheduled_run_waits_for_the_first_report_of_the_member_with_the_last_run() {
    let World { mut view, mut members, .. } = World::accepted();
    for services in view.revisions.values_mut() {
        services.get_mut("job").unwrap().job = Some(JobKind::Scheduled);
    }
    let trigger = view.job_triggers.get_mut("job").unwrap();
    trigger.at = trigger.at.after(Duration::from_secs(60));
    trigger.is_scheduled = true;

    let run = view.job_runs.values_mut().next().unwrap();
    run.state = JobState::Running;
    let node = run.node;
    members.get_mut(&node).unwrap().is_alive = false;
    view.tasks.retain(|task| task.node != node);
    assert_eq!(crate::services::plan::plan(&view, &members).job_runs.len(), 1);

    members.get_mut(&node).unwrap().trust = ReportTrust::Late;
    assert_eq!(crate::services::plan::plan(&view, &members).job_runs.len(), 0);
}
