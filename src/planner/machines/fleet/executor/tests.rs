//! Tests the sequences of steps that the executor issues, including after failures.

use std::sync::Arc;

use raptor_model::data_marker::DataMarker;
use raptor_model::snapshot::RepositoryId;
use raptor_model::volume_history::{DataOrigin, Generation};
use raptor_model::{AppRecords, MachineRecord, RemovalMark, Status};

use super::*;
use crate::machines::fleet::executor::machine_operation::disk_check;
use crate::machines::fleet::reconcile;
use crate::machines::fleet::testing::{FleetScenario, NOW, ago, node, request_id};
use crate::services::evacuation::{FoundVolume, OriginalVolumes, VolumeListing};

const SOON: Moment = Moment::at(Duration::from_secs(100));

/// One member's executor in a scenario, which a test drives step by step.
struct Harness {
    scenario: FleetScenario,
    executor: FleetExecutor,
    now: Moment,
}

impl Harness {
    fn on(scenario: FleetScenario) -> Self {
        Self { scenario, executor: FleetExecutor::new(4), now: SOON }
    }

    fn operations(&mut self) -> Vec<Operation> {
        self.scenario.view.busy = self.executor.machines_in_progress();
        let plan = reconcile(&self.scenario.view);
        self.executor.advance(self.now, &self.scenario.view, &plan)
    }

    /// Finishes the only due operation with `outcome`, and returns a description of its step.
    fn step(&mut self, outcome: &StepOutcome) -> String {
        let operations = self.operations();
        let [operation] = operations.as_slice() else { panic!("{operations:?}") };
        self.executor.record_outcome(self.now, operation.id, outcome);
        describe(&operation.step)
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

/// Returns a harness whose member has claimed the request for `local-7`.
fn with_claimed_request() -> Harness {
    Harness::on(FleetScenario::of(3).rule("default", 4, None).request(7, 1, Duration::from_secs(1)))
}

#[test]
fn machine_requests_are_written_in_one_batch_before_creation() {
    // The rule's hash chooses one of the three members.
    let by = |number| Harness::on(FleetScenario::of(3).rule("default", 6, None).seen_by(number));
    let mut written = 0;
    for number in 1..=3 {
        let mut harness = by(number);
        let operations = harness.operations();
        for operation in &operations {
            let FleetStep::Write(edits) = &operation.step else { panic!("{operations:?}") };
            assert_eq!(edits.edits.len(), 3);
            let record: MachineRecord =
                serde_json::from_value(edits.edits[0].value.clone().unwrap()).unwrap();
            assert!(record.lifecycle.claim.is_some() && record.lifecycle.driver_scope.is_some());
            written += 1;
        }
        assert!(
            harness.operations().is_empty(),
            "requested twice while the first request is being written"
        );
    }
    assert_eq!(written, 1);
}

#[test]
fn machine_is_created_then_joined_then_recorded() {
    let mut harness = with_claimed_request();
    assert_eq!(harness.done(), "create");
    assert_eq!(harness.done(), "enter");
    assert_eq!(harness.done(), "write: machine local-7 is created");
    assert!(harness.executor.machines_in_progress().is_empty());
}

#[test]
fn machine_that_cannot_join_is_destroyed_and_its_failure_recorded() {
    let mut harness = with_claimed_request();
    assert_eq!(harness.done(), "create");
    assert_eq!(harness.failed(), "enter");
    assert_eq!(harness.done(), "destroy");
    let operations = harness.operations();
    let [Operation { step: FleetStep::Write(edits), .. }] = operations.as_slice() else {
        panic!("{operations:?}")
    };
    let [tombstone, record] = edits.edits.as_slice() else { panic!("{edits:?}") };
    assert_eq!(tombstone.path, ["retired".to_owned(), request_id(7).to_string()]);
    assert_eq!(tombstone.value.as_ref().unwrap()["failed"], true);
    assert_eq!(record.value, None);
    // If destroying fails, the machine is marked for removal, so that any member can destroy it.
    let mut harness = with_claimed_request();
    assert_eq!(harness.failed(), "create");
    assert_eq!(harness.failed(), "destroy");
    assert_eq!(harness.done(), "write: remove local-7: no room");
}

#[test]
fn failed_new_member_is_marked_for_removal_before_it_is_evicted() {
    let mut harness = with_claimed_request();
    let mut member = harness.scenario.view.members[&node(2)].clone();
    member.status = Status::Booting;
    harness.scenario.view.members.insert(node(7), member);
    harness.scenario.record(7).node = Some(node(7));
    assert_eq!(harness.done(), "create");
    assert_eq!(harness.failed(), "enter");
    assert_eq!(harness.done(), "write: remove local-7: no room");
    harness.scenario.retire(7, "no room", true);
    assert_eq!(harness.done(), "evict");
    assert_eq!(harness.done(), "write: local-7 was evicted: no room");
    assert_eq!(harness.done(), "destroy");
    assert_eq!(harness.done(), "write: machine local-7 is destroyed: no room");
}

#[test]
fn machine_that_joins_despite_a_failed_creation_is_kept() {
    let mut harness = with_claimed_request();
    assert_eq!(harness.failed(), "create");
    let member = harness.scenario.view.members[&node(2)].clone();
    harness.scenario.view.members.insert(node(7), member);
    harness.scenario.record(7).node = Some(node(7));
    assert!(harness.operations().is_empty());
    assert_eq!(harness.done(), "write: machine local-7 is created");
}

#[test]
fn creation_of_an_admitted_machine_is_retried_for_a_limited_time() {
    let mut harness = with_claimed_request();
    harness.scenario.record(7).node = Some(node(7));
    for _ in 0..3 {
        assert_eq!(harness.failed(), "create");
        assert!(harness.operations().is_empty(), "it rests");
        harness.now = harness.executor.next_retry(harness.now).unwrap();
    }
    assert_eq!(harness.done(), "create");
    assert_eq!(harness.done(), "enter");
    assert_eq!(harness.done(), "write: machine local-7 is created");
    // The retries stop after a limited time.
    let mut harness = with_claimed_request();
    harness.scenario.record(7).node = Some(node(7));
    assert_eq!(harness.failed(), "create");
    harness.scenario.view.claim_known_for.insert(request_id(7), Duration::from_secs(240));
    let expected = "remove local-7 (rule default: its compute type is not responding, and no other member can create \
         it)";
    assert_eq!(harness.scenario.lines(), [expected]);
}

/// Returns a harness in which `local-3` is marked for removal.
fn with_marked_machine() -> Harness {
    let mut scenario = FleetScenario::of(3).rule("default", 2, None);
    scenario.retire(3, "surplus", false);
    Harness::on(scenario)
}

#[test]
fn cancelled_removal_evicts_nobody_but_evicted_machines_are_destroyed() {
    let mut harness = with_marked_machine();
    let mut removal =
        MachineOperation::destroy(&harness.scenario.view, request_id(3), "local", "surplus");
    harness.scenario.record(3).lifecycle.removal = None;
    assert_eq!(removal.next_step(&harness.scenario.view, request_id(3)), None);

    let mut harness = with_marked_machine();
    assert_eq!(harness.done(), "evict");
    harness.scenario.view.members.remove(&node(3));
    harness.scenario.record(3).lifecycle.removal = None;
    assert_eq!(harness.done(), "write: local-3 was evicted: surplus");
    harness.scenario.record(3).lifecycle.evicted_for =
        Some(RemovalMark { reason: "surplus".to_owned(), at: NOW, failed: false, order: None });
    assert_eq!(harness.failed(), "destroy");
    // A member that continues later also knows of the removal, although the mark was deleted.
    harness.now = harness.executor.next_retry(harness.now).unwrap();
    assert_eq!(harness.done(), "destroy");
    assert_eq!(harness.done(), "write: machine local-3 is destroyed: surplus");
}

#[test]
fn removal_continues_after_the_eviction_even_if_the_rule_changes() {
    let mut harness = with_marked_machine();
    assert_eq!(harness.done(), "evict");
    harness.scenario.view.rules.get_mut("default").unwrap().min = 3;
    assert_eq!(harness.done(), "write: local-3 was evicted: surplus");
}

#[test]
fn machine_removed_by_a_user_during_its_creation_is_destroyed() {
    let mut harness = with_claimed_request();
    assert_eq!(harness.done(), "create");
    harness.scenario.retire(7, "by ann", false);
    assert_eq!(harness.done(), "destroy");
    assert!(harness.done().starts_with("write: machine local-7 is destroyed"));
    // Its record may be gone already; its tombstone is written all the same.
    let mut harness = with_claimed_request();
    assert_eq!(harness.done(), "create");
    harness.scenario.view.machines.remove(&request_id(7));
    harness.scenario.view.rules.clear();
    assert_eq!(harness.done(), "destroy");
    assert!(harness.done().starts_with("write: machine local-7 is destroyed"));
}

#[test]
fn creation_stops_when_another_member_holds_the_lease() {
    let mut harness = with_claimed_request();
    assert_eq!(harness.done(), "create");
    harness.scenario.record(7).lifecycle.claim.as_mut().unwrap().claimant = node(2);
    assert!(harness.operations().is_empty());
    assert!(harness.executor.machines_in_progress().is_empty());
}

#[test]
fn restarted_executor_resumes_the_creation_of_a_machine() {
    let mut harness = with_claimed_request();
    assert_eq!(harness.done(), "create");
    harness.executor = FleetExecutor::new(4);
    assert_eq!(harness.done(), "create");
    assert_eq!(harness.done(), "enter");
}

#[test]
fn removal_evicts_the_member_then_destroys_the_machine() {
    let mut scenario = FleetScenario::of(2).rule("default", 1, None);
    scenario.retire(2, "surplus", false);
    let mut harness = Harness::on(scenario);
    assert_eq!(harness.done(), "evict");
    assert_eq!(harness.done(), "write: local-2 was evicted: surplus");
    assert_eq!(harness.failed(), "destroy");
    // The executor backs off for longer after each failure.
    assert!(harness.operations().is_empty());
    let retry = harness.executor.next_retry(harness.now).unwrap();
    harness.now = retry;
    harness.scenario.view.members.remove(&node(2));
    assert_eq!(harness.failed(), "destroy");
    assert!(harness.executor.next_retry(harness.now).unwrap() - harness.now > retry - SOON);
    harness.now = harness.executor.next_retry(harness.now).unwrap();
    assert_eq!(harness.done(), "destroy");
    assert_eq!(harness.done(), "write: machine local-2 is destroyed: surplus");
}

#[test]
fn executor_limits_how_many_machines_are_created_at_once() {
    let mut scenario = FleetScenario::of(1).rule("default", 9, None);
    for number in 10..16 {
        scenario = scenario.request(number, 1, Duration::ZERO);
    }
    let mut harness = Harness::on(scenario);
    let operations = harness.operations();
    let created =
        operations.iter().filter(|operation| matches!(operation.step, FleetStep::Create { .. }));
    assert_eq!(created.count(), 4);
}

#[test]
fn machine_stays_if_its_member_objects_to_the_eviction() {
    let view = with_marked_machine().scenario.view;
    let mut removal = MachineOperation::destroy(&view, request_id(3), "local", "surplus");

    let eviction = FleetStep::Evict { node: node(3), check: EvictionCheck::RunningMachine };
    assert_eq!(removal.next_step(&view, request_id(3)), Some(eviction));
    assert_eq!(
        removal.apply_outcome(&StepOutcome::Failed("it has data".to_owned())),
        NextStep::End
    );
}

/// Runs the steps of one removal without the planner. The disk check has the outcome `check`.
fn removal_steps(scenario: &FleetScenario, number: u8, check: &StepOutcome) -> Vec<String> {
    let mut removal =
        MachineOperation::destroy(&scenario.view, request_id(number), "local", "dead");
    let mut steps = Vec::new();
    while let Some(step) = removal.next_step(&scenario.view, request_id(number)) {
        steps.push(describe(&step));
        let outcome =
            if matches!(step, FleetStep::CheckDisk { .. }) { check } else { &StepOutcome::Done };
        if removal.apply_outcome(outcome) == NextStep::End {
            break;
        }
    }
    steps
}

#[test]
fn unreachable_member_is_evicted_only_if_its_disk_has_no_data() {
    let has_data = StepOutcome::Failed("it may have data".to_owned());
    let mut scenario = with_marked_machine().scenario.status(3, Status::Failed, 999);

    assert_eq!(removal_steps(&scenario, 3, &has_data), ["check the disk"]);
    assert_eq!(removal_steps(&scenario, 3, &StepOutcome::Done)[..2], ["check the disk", "evict"]);

    // An expiring machine is removed even if it has data.
    scenario.record(3).lifecycle.warned_at = Some(NOW);
    assert_eq!(removal_steps(&scenario, 3, &has_data)[0], "evict");
}

#[test]
fn machine_that_a_missing_member_may_have_completed_is_checked_before_it_is_given_up() {
    let has_data = StepOutcome::Failed("it may have data".to_owned());
    let mut scenario = with_claimed_request().scenario.status(2, Status::Failed, 999);
    assert_eq!(removal_steps(&scenario, 7, &has_data), ["check the disk"]);

    scenario.record(7).lifecycle.claim.as_mut().unwrap().attempt = 1;
    assert_eq!(removal_steps(&scenario, 7, &has_data), ["check the disk"]);
    assert_eq!(removal_steps(&scenario.status(2, Status::Alive, 999), 7, &has_data)[0], "destroy");
}

#[test]
fn failed_cloud_server_is_destroyed_only_if_no_unreachable_member_can_know_it() {
    for (age, unreachable_for, is_kept) in [(60, 100, false), (60, 30, true), (600, 999, true)] {
        let mut scenario =
            with_claimed_request().scenario.status(2, Status::Failed, unreachable_for);
        scenario.record(7).created_at = ago(age);

        let check = disk_check(&scenario.view, request_id(7)).unwrap();
        assert_eq!(check.finds_data(None, &OriginalVolumes::default()), is_kept, "{age} s old");
        assert!(check.finds_data(
            Some(&[DataMarker::from_file_name("volume")]),
            &OriginalVolumes::default()
        ));
    }
}

#[test]
fn new_machine_that_has_run_and_was_then_cut_off_alone_is_checked() {
    let mut scenario = with_claimed_request().scenario.status(3, Status::Failed, 30);
    scenario.record(7).node = Some(node(3));
    scenario.record(7).created_at = ago(60);

    assert!(
        disk_check(&scenario.view, request_id(7))
            .unwrap()
            .finds_data(None, &OriginalVolumes::default())
    );
    assert_eq!(disk_check(&scenario.status(3, Status::Booting, 30).view, request_id(7)), None);
}

#[test]
fn disk_passes_its_check_only_with_copies_of_reachable_owners_and_without_guests() {
    let scenario = FleetScenario::of(3).status(2, Status::Failed, 9).status(3, Status::Failed, 9);
    let check = disk_check(&scenario.view, request_id(3)).unwrap();
    let copies =
        |owner| DataMarker::Copies(RepositoryId { app: "shop".into(), owner: node(owner) });

    for (note, is_data) in [
        (copies(1), false),
        (copies(2), true),
        (copies(9), true),
        (DataMarker::KeptSnapshots, true),
        // This machine is in the same scope, so it is a sibling.
        (DataMarker::Guest(request_id(2)), false),
        (DataMarker::Guest(request_id(9)), true),
    ] {
        let read = DataMarker::from_file_name(&note.to_string());
        assert_eq!(read, note);
        assert_eq!(check.finds_data(Some(&[read]), &OriginalVolumes::default()), is_data, "{note}");
    }
}

#[test]
fn copies_of_a_removed_owner_are_dispensable_only_after_a_move_to_a_reachable_member() {
    let scenario = FleetScenario::of(3).status(2, Status::Failed, 9).status(3, Status::Failed, 9);
    let check = disk_check(&scenario.view, request_id(3)).unwrap();
    let notes = [DataMarker::Copies(RepositoryId { app: "shop".into(), owner: node(9) })];
    let generation = |epoch, owner, origin| Generation {
        epoch,
        owner: node(owner),
        previous_owner: None,
        origin,
        app_removed_at: None,
        stored_in: None,
    };
    let first = generation(1, 9, DataOrigin::Unrelated);
    let moved = DataOrigin::Move { parent: first.id(), content: String::new() };

    for (next, is_data) in [
        (generation(2, 1, moved.clone()), false),
        (generation(2, 2, moved), true),
        (generation(2, 1, DataOrigin::Unrelated), true),
    ] {
        let mut apps = AppRecords::new();
        let histories = &mut Arc::make_mut(apps.entry("shop".into()).or_default()).data.histories;
        histories.entry("shop_db".into()).or_default().generations =
            [(first.id(), first.clone()), (next.id(), next)].into();
        let found = vec![FoundVolume { name: "shop_db".to_owned(), ..FoundVolume::default() }];
        let listing = VolumeListing { found, ..VolumeListing::default() };
        let volumes = [1, 2, 4].map(|number| (node(number), listing.clone())).into();
        let mut originals = OriginalVolumes { apps, volumes };
        assert_eq!(check.finds_data(Some(&notes), &originals), is_data);

        // A volume of the same name on another member proves nothing.
        originals.volumes.remove(&node(1));
        assert!(check.finds_data(Some(&notes), &originals));
    }
}

#[test]
fn rule_stops_renting_while_three_failed_machines_still_exist() {
    let mut scenario = FleetScenario::of(1).rule("default", 2, None);
    for number in 7..10 {
        assert!(scenario.plan().waits.is_empty(), "{:?}", scenario.lines());
        scenario = scenario.request(number, 1, Duration::ZERO);
        scenario.retire(number, "it did not join", true);
        scenario.record(number).lifecycle.removal.as_mut().unwrap().at = ago(9_999);
    }

    let lines = scenario.lines().join("\n");
    assert!(lines.contains("local-7, local-8, local-9"), "{lines}");
}
