use std::sync::Arc;

use raptor_model::data_note::DataNote;
use raptor_model::snapshot::StoreId;
use raptor_model::volume_history::{DataOrigin, Generation};
use raptor_model::{AppRecords, MachineRecord, RemovalMark, Status};

use super::*;
use crate::machines::fleet::reconcile;
use crate::machines::fleet::testing::{FleetScenario, NOW, ago, node, request_id};
use crate::services::evacuation::{FoundVolume, Originals, VolumeListing};

const SOON: Moment = Moment::at(Duration::from_secs(100));

/// One member's executor, step by step.
struct Work {
    story: FleetScenario,
    executor: FleetExecutor,
    now: Moment,
}

impl Work {
    fn on(story: FleetScenario) -> Self {
        Self { story, executor: FleetExecutor::new(4), now: SOON }
    }

    fn orders(&mut self) -> Vec<Operation> {
        self.story.0.busy = self.executor.busy();
        let plan = reconcile(&self.story.0);
        self.executor.advance(self.now, &self.story.0, &plan)
    }

    /// Runs the only order, with this outcome.
    fn step(&mut self, outcome: &StepOutcome) -> String {
        let orders = self.orders();
        let [order] = orders.as_slice() else { panic!("{orders:?}") };
        self.executor.finished(self.now, order.id, outcome);
        describe(&order.step)
    }

    fn done(&mut self) -> String {
        self.step(&StepOutcome::Done)
    }

    fn failed(&mut self) -> String {
        self.step(&StepOutcome::Failed("no room".to_owned()))
    }
}

fn describe(step: &FleetStep) -> String {
    match step {
        FleetStep::Write(edits) => format!("write: {}", edits.note),
        FleetStep::Create { .. } => "create".to_owned(),
        FleetStep::Enter { .. } => "enter".to_owned(),
        FleetStep::CheckDisk { .. } => "check the disk".to_owned(),
        FleetStep::Evict { .. } => "evict".to_owned(),
        FleetStep::Destroy { .. } => "destroy".to_owned(),
        FleetStep::End { name } => format!("end {name}"),
        FleetStep::List { compute_type } => format!("list {compute_type}"),
        FleetStep::Visit { answered, .. } => format!("visit, then write: {}", answered.note),
    }
}

fn held() -> Work {
    Work::on(FleetScenario::of(3).rule("default", 4, None).request(7, 1, Duration::from_secs(1)))
}

#[test]
fn machine_requests_are_written_in_one_batch_before_creation() {
    // The rule's hash chooses one of the three members.
    let by = |number| Work::on(FleetScenario::of(3).rule("default", 6, None).seen_by(number));
    let mut written = 0;
    for number in 1..=3 {
        let mut work = by(number);
        let orders = work.orders();
        for order in &orders {
            let FleetStep::Write(edits) = &order.step else { panic!("{orders:?}") };
            assert_eq!(edits.edits.len(), 3);
            let record: MachineRecord =
                serde_json::from_value(edits.edits[0].value.clone().unwrap()).unwrap();
            assert!(record.lifecycle.lease.is_some() && record.lifecycle.driver_scope.is_some());
            written += 1;
        }
        assert!(
            work.orders().is_empty(),
            "requested twice while the first request is being written"
        );
    }
    assert_eq!(written, 1);
}

#[test]
fn machine_is_created_then_joined_then_recorded() {
    let mut work = held();
    assert_eq!(work.done(), "create");
    assert_eq!(work.done(), "enter");
    assert_eq!(work.done(), "write: machine local-7 is created");
    assert!(work.executor.busy().is_empty());
}

#[test]
fn machine_that_cannot_join_is_destroyed_and_its_failure_recorded() {
    let mut work = held();
    assert_eq!(work.done(), "create");
    assert_eq!(work.failed(), "enter");
    assert_eq!(work.done(), "destroy");
    let orders = work.orders();
    let [Operation { step: FleetStep::Write(edits), .. }] = orders.as_slice() else {
        panic!("{orders:?}")
    };
    let [tombstone, record] = edits.edits.as_slice() else { panic!("{edits:?}") };
    assert_eq!(tombstone.path, ["retired".to_owned(), request_id(7).to_string()]);
    assert_eq!(tombstone.value.as_ref().unwrap()["failed"], true);
    assert_eq!(record.value, None);
    // If destroying fails, the machine is marked for removal, so that any member can destroy it.
    let mut work = held();
    assert_eq!(work.failed(), "create");
    assert_eq!(work.failed(), "destroy");
    assert_eq!(work.done(), "write: remove local-7: no room");
}

#[test]
fn failed_new_member_is_marked_for_removal_before_it_is_evicted() {
    let mut work = held();
    let mut member = work.story.0.members[&node(2)].clone();
    member.status = Status::Booting;
    work.story.0.members.insert(node(7), member);
    work.story.record(7).node = Some(node(7));
    assert_eq!(work.done(), "create");
    assert_eq!(work.failed(), "enter");
    assert_eq!(work.done(), "write: remove local-7: no room");
    work.story.retire(7, "no room", true);
    assert_eq!(work.done(), "evict");
    assert_eq!(work.done(), "write: local-7 was evicted: no room");
    assert_eq!(work.done(), "destroy");
    assert_eq!(work.done(), "write: machine local-7 is destroyed: no room");
}

#[test]
fn machine_that_joins_despite_a_failed_creation_is_kept() {
    let mut work = held();
    assert_eq!(work.failed(), "create");
    let member = work.story.0.members[&node(2)].clone();
    work.story.0.members.insert(node(7), member);
    work.story.record(7).node = Some(node(7));
    assert!(work.orders().is_empty());
    assert_eq!(work.done(), "write: machine local-7 is created");
}

#[test]
fn creation_of_an_admitted_machine_is_retried_for_a_limited_time() {
    let mut work = held();
    work.story.record(7).node = Some(node(7));
    for _ in 0..3 {
        assert_eq!(work.failed(), "create");
        assert!(work.orders().is_empty(), "it rests");
        work.now = work.executor.next_retry(work.now).unwrap();
    }
    assert_eq!(work.done(), "create");
    assert_eq!(work.done(), "enter");
    assert_eq!(work.done(), "write: machine local-7 is created");
    // But only for a limited time.
    let mut work = held();
    work.story.record(7).node = Some(node(7));
    assert_eq!(work.failed(), "create");
    work.story.0.lease_known_for.insert(request_id(7), Duration::from_secs(240));
    let why = "remove local-7 (rule default: its compute type does not answer, and no other member can create it)";
    assert_eq!(work.story.lines(), [why]);
}

/// `local-3` is to be removed, although it is needed.
fn marked() -> Work {
    let mut story = FleetScenario::of(3).rule("default", 2, None);
    story.retire(3, "surplus", false);
    Work::on(story)
}

#[test]
fn cancelled_removal_evicts_nobody_but_evicted_machines_are_destroyed() {
    let mut work = marked();
    let mut task = MachineOperation::destroy(&work.story.0, request_id(3), "local", "surplus");
    work.story.record(3).lifecycle.removal = None;
    assert_eq!(task.next_step(&work.story.0, request_id(3)), None);

    let mut work = marked();
    assert_eq!(work.done(), "evict");
    work.story.0.members.remove(&node(3));
    work.story.record(3).lifecycle.removal = None;
    assert_eq!(work.done(), "write: local-3 was evicted: surplus");
    work.story.record(3).lifecycle.evicted_for =
        Some(RemovalMark { reason: "surplus".to_owned(), at: NOW, failed: false });
    assert_eq!(work.failed(), "destroy");
    // A member that continues later knows it, too, although the mark was removed.
    work.now = work.executor.next_retry(work.now).unwrap();
    assert_eq!(work.done(), "destroy");
    assert_eq!(work.done(), "write: machine local-3 is destroyed: surplus");
}

#[test]
fn removal_continues_after_the_eviction_even_if_the_rule_changes() {
    let mut work = marked();
    assert_eq!(work.done(), "evict");
    work.story.0.rules.get_mut("default").unwrap().min = 3;
    assert_eq!(work.done(), "write: local-3 was evicted: surplus");
}

#[test]
fn machine_removed_by_a_user_during_its_creation_is_destroyed() {
    let mut work = held();
    assert_eq!(work.done(), "create");
    work.story.retire(7, "by ann", false);
    assert_eq!(work.done(), "destroy");
    assert!(work.done().starts_with("write: machine local-7 is destroyed"));
    // Its record may be gone already; its tombstone is written all the same.
    let mut work = held();
    assert_eq!(work.done(), "create");
    work.story.0.machines.remove(&request_id(7));
    work.story.0.rules.clear();
    assert_eq!(work.done(), "destroy");
    assert!(work.done().starts_with("write: machine local-7 is destroyed"));
}

#[test]
fn creation_stops_when_another_member_holds_the_lease() {
    let mut work = held();
    assert_eq!(work.done(), "create");
    work.story.record(7).lifecycle.lease.as_mut().unwrap().holder = node(2);
    assert!(work.orders().is_empty());
    assert!(work.executor.busy().is_empty());
}

#[test]
fn restarted_executor_resumes_the_creation_of_a_machine() {
    let mut work = held();
    assert_eq!(work.done(), "create");
    work.executor = FleetExecutor::new(4);
    assert_eq!(work.done(), "create");
    assert_eq!(work.done(), "enter");
}

#[test]
fn removal_evicts_the_member_then_destroys_the_machine() {
    let mut story = FleetScenario::of(2).rule("default", 1, None);
    story.retire(2, "surplus", false);
    let mut work = Work::on(story);
    assert_eq!(work.done(), "evict");
    assert_eq!(work.done(), "write: local-2 was evicted: surplus");
    assert_eq!(work.failed(), "destroy");
    // It waits before it tries again, longer each time.
    assert!(work.orders().is_empty());
    let retry = work.executor.next_retry(work.now).unwrap();
    work.now = retry;
    work.story.0.members.remove(&node(2));
    assert_eq!(work.failed(), "destroy");
    assert!(work.executor.next_retry(work.now).unwrap() - work.now > retry - SOON);
    work.now = work.executor.next_retry(work.now).unwrap();
    assert_eq!(work.done(), "destroy");
    assert_eq!(work.done(), "write: machine local-2 is destroyed: surplus");
}

#[test]
fn executor_limits_how_many_machines_are_created_at_once() {
    let mut story = FleetScenario::of(1).rule("default", 9, None);
    for number in 10..16 {
        story = story.request(number, 1, Duration::ZERO);
    }
    let mut work = Work::on(story);
    let orders = work.orders();
    let made = orders.iter().filter(|order| matches!(order.step, FleetStep::Create { .. }));
    assert_eq!(made.count(), 4);
}

#[test]
fn machine_stays_if_its_member_objects_to_the_eviction() {
    let view = marked().story.0;
    let mut task = MachineOperation::destroy(&view, request_id(3), "local", "surplus");

    let eviction = FleetStep::Evict { node: node(3), check: EvictionCheck::RunningMachine };
    assert_eq!(task.next_step(&view, request_id(3)), Some(eviction));
    assert_eq!(task.finished(&StepOutcome::Failed("it has data".to_owned())), NextStep::End);
}

/// Runs the steps of one removal without the planner. The check of the disk has the outcome `check`.
fn removal_steps(story: &FleetScenario, number: u8, check: &StepOutcome) -> Vec<String> {
    let mut task = MachineOperation::destroy(&story.0, request_id(number), "local", "dead");
    let mut steps = Vec::new();
    while let Some(step) = task.next_step(&story.0, request_id(number)) {
        steps.push(describe(&step));
        let outcome =
            if matches!(step, FleetStep::CheckDisk { .. }) { check } else { &StepOutcome::Done };
        if task.finished(outcome) == NextStep::End {
            break;
        }
    }
    steps
}

#[test]
fn unreachable_member_is_evicted_only_if_its_disk_has_no_data() {
    let has_data = StepOutcome::Failed("it may have data".to_owned());
    let mut story = marked().story.status(3, Status::Failed, 999);

    assert_eq!(removal_steps(&story, 3, &has_data), ["check the disk"]);
    assert_eq!(removal_steps(&story, 3, &StepOutcome::Done)[..2], ["check the disk", "evict"]);

    // A lifetime ends a machine with its data.
    story.record(3).lifecycle.warned_at = Some(NOW);
    assert_eq!(removal_steps(&story, 3, &has_data)[0], "evict");
}

#[test]
fn machine_that_a_missing_member_may_have_completed_is_checked_before_it_is_given_up() {
    let has_data = StepOutcome::Failed("it may have data".to_owned());
    let mut story = held().story.status(2, Status::Failed, 999);
    assert_eq!(removal_steps(&story, 7, &has_data), ["check the disk"]);

    story.record(7).lifecycle.lease.as_mut().unwrap().attempt = 1;
    assert_eq!(removal_steps(&story, 7, &has_data), ["check the disk"]);
    assert_eq!(removal_steps(&story.status(2, Status::Alive, 999), 7, &has_data)[0], "destroy");
}

#[test]
fn failed_cloud_server_is_destroyed_only_if_no_unreachable_member_can_know_it() {
    for (age, unreachable_for, is_kept) in [(60, 100, false), (60, 30, true), (600, 999, true)] {
        let mut story = held().story.status(2, Status::Failed, unreachable_for);
        story.record(7).created_at = ago(age);

        let check = disk_check(&story.0, request_id(7)).unwrap();
        assert_eq!(check.finds_data(None, &Originals::default()), is_kept, "{age} s old");
        assert!(
            check.finds_data(Some(&[DataNote::from_file_name("volume")]), &Originals::default())
        );
    }
}

#[test]
fn new_machine_that_has_run_and_was_then_cut_off_alone_is_checked() {
    let mut story = held().story.status(3, Status::Failed, 30);
    story.record(7).node = Some(node(3));
    story.record(7).created_at = ago(60);

    assert!(disk_check(&story.0, request_id(7)).unwrap().finds_data(None, &Originals::default()));
    assert_eq!(disk_check(&story.status(3, Status::Booting, 30).0, request_id(7)), None);
}

#[test]
fn disk_passes_its_check_only_with_copies_of_reachable_owners_and_without_guests() {
    let story = FleetScenario::of(3).status(2, Status::Failed, 9).status(3, Status::Failed, 9);
    let check = disk_check(&story.0, request_id(3)).unwrap();
    let copies = |owner| DataNote::Copies(StoreId { app: "shop".to_owned(), owner: node(owner) });

    for (note, is_data) in [
        (copies(1), false),
        (copies(2), true),
        (copies(9), true),
        (DataNote::KeptSnapshots, true),
        // This machine is in the same scope, so it is a sibling.
        (DataNote::Guest(request_id(2)), false),
        (DataNote::Guest(request_id(9)), true),
    ] {
        let read = DataNote::from_file_name(&note.to_string());
        assert_eq!(read, note);
        assert_eq!(check.finds_data(Some(&[read]), &Originals::default()), is_data, "{note}");
    }
}

#[test]
fn copies_of_a_removed_owner_are_dispensable_only_after_a_move_to_a_reachable_member() {
    let story = FleetScenario::of(3).status(2, Status::Failed, 9).status(3, Status::Failed, 9);
    let check = disk_check(&story.0, request_id(3)).unwrap();
    let notes = [DataNote::Copies(StoreId { app: "shop".to_owned(), owner: node(9) })];
    let generation = |epoch, owner, origin| Generation {
        epoch,
        owner: node(owner),
        previous_owner: None,
        origin,
        app_removed_at: None,
    };
    let first = generation(1, 9, DataOrigin::Unrelated);
    let moved = DataOrigin::Move { parent: first.id(), content: String::new() };

    for (next, is_data) in [
        (generation(2, 1, moved.clone()), false),
        (generation(2, 2, moved), true),
        (generation(2, 1, DataOrigin::Unrelated), true),
    ] {
        let mut apps = AppRecords::new();
        let histories =
            &mut Arc::make_mut(apps.entry("shop".to_owned()).or_default()).ownership.data.histories;
        histories.entry("shop_db".to_owned()).or_default().generations =
            [(first.id(), first.clone()), (next.id(), next)].into();
        let found = vec![FoundVolume { name: "shop_db".to_owned(), ..FoundVolume::default() }];
        let listing = VolumeListing { found, ..VolumeListing::default() };
        let volumes = [1, 2, 4].map(|number| (node(number), listing.clone())).into();
        let mut originals = Originals { apps, volumes };
        assert_eq!(check.finds_data(Some(&notes), &originals), is_data);

        // A volume of the same name on another member proves nothing.
        originals.volumes.remove(&node(1));
        assert!(check.finds_data(Some(&notes), &originals));
    }
}

#[test]
fn rule_stops_renting_while_three_failed_machines_still_exist() {
    let mut story = FleetScenario::of(1).rule("default", 2, None);
    for number in 7..10 {
        assert!(story.plan().waits.is_empty(), "{:?}", story.lines());
        story = story.request(number, 1, Duration::ZERO);
        story.retire(number, "it did not join", true);
        story.record(number).lifecycle.removal.as_mut().unwrap().at = ago(9_999);
    }

    let lines = story.lines().join("\n");
    assert!(lines.contains("local-7, local-8, local-9"), "{lines}");
}
