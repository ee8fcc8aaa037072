//! Tests the removals that commands order.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::removal_order::{ORDER_LIFETIME, OrderedRemoval, RemovalOrder, RemovalProgress};
use raptor_model::{Moment, RemovalMark};

use crate::machines::fleet::change_set::ChangeSet;
use crate::machines::fleet::executor::{EvictionCheck, FleetExecutor, FleetStep, StepOutcome};
use crate::machines::fleet::orders::{ORDERED_REASON, RemovalKey, SeenOrder};
use crate::machines::fleet::testing::{FleetScenario, NOW, ago, node, request_id};

fn key() -> RemovalKey {
    RemovalKey { order: request_id(99), position: 0 }
}

/// Returns three members without rules. The first has recorded an order to destroy the third.
fn ordered() -> FleetScenario {
    let removal = OrderedRemoval {
        name: "local-3".to_owned(),
        evict: Some(node(3)),
        destroy: Some(request_id(3)),
        keeps_new_owner: true,
        is_released: true,
        ..OrderedRemoval::default()
    };
    let order =
        RemovalOrder { by: Some(node(1)), renewed_at: NOW, removals: [(0, removal)].into() };
    let mut scenario = FleetScenario::of(3);
    scenario.view.orders.insert(key().order, SeenOrder { order, known_for: Duration::ZERO });
    scenario
}

/// Returns [`ordered`] after the eviction has been recorded.
fn evicted() -> FleetScenario {
    let mut scenario = ordered();
    scenario.view.members.remove(&node(3));
    let reason = ORDERED_REASON.to_owned();
    let mark = RemovalMark { reason, at: NOW, failed: false, order: Some(key().order) };
    scenario.record(3).lifecycle.removal = Some(mark.clone());
    scenario.record(3).lifecycle.evicted_for = Some(mark);
    scenario
}

fn seen(scenario: &mut FleetScenario) -> &mut SeenOrder {
    scenario.view.orders.get_mut(&key().order).unwrap()
}

fn removal(scenario: &mut FleetScenario) -> &mut OrderedRemoval {
    seen(scenario).order.removals.get_mut(&0).unwrap()
}

fn set_scope(scenario: &mut FleetScenario, number: u8, scope: Option<&str>) {
    let scopes = scope.map(|scope| BTreeMap::from([("local".to_owned(), scope.to_owned())]));
    scenario.view.members.get_mut(&node(number)).unwrap().driver_scopes = scopes;
}

fn progress(scenario: &FleetScenario) -> RemovalProgress {
    scenario.view.removal_progress(key())
}

fn actors(scenario: &FleetScenario) -> Vec<String> {
    scenario.plan().actions.into_iter().map(|planned| planned.by_name).collect()
}

/// Runs one round of `executor`, ends its steps with `outcome`, and returns them.
fn run(
    executor: &mut FleetExecutor,
    scenario: &FleetScenario,
    outcome: &StepOutcome,
) -> Vec<FleetStep> {
    let operations = executor.advance(Moment::START, &scenario.view, &scenario.plan());
    for operation in &operations {
        executor.record_outcome(Moment::START, operation.id, outcome);
    }
    operations.into_iter().map(|operation| operation.step).collect()
}

#[test]
fn order_evicts_then_marks_then_destroys() {
    let mut scenario = ordered();
    assert_eq!(scenario.lines(), ["evict local-3 (destroyed by a user)"]);
    assert_eq!(progress(&scenario), RemovalProgress::Evicting);

    scenario.view.members.remove(&node(3));
    assert_eq!(scenario.lines(), ["note that local-3 is evicted (destroyed by a user)"]);

    let mut scenario = evicted();
    assert_eq!(scenario.own_lines(), ["destroy local-3 on local (destroyed by a user)"]);
    assert_eq!(progress(&scenario), RemovalProgress::Destroying);

    scenario.view.machines.remove(&request_id(3));
    assert_eq!(progress(&scenario), RemovalProgress::Done);
}

#[test]
fn only_the_recording_member_evicts_and_only_after_the_release() {
    assert_eq!(ordered().seen_by(2).lines(), Vec::<String>::new());

    let mut held = ordered();
    removal(&mut held).is_released = false;
    assert_eq!(held.lines(), Vec::<String>::new());
}

#[test]
fn order_is_carried_out_in_a_paused_fleet_and_with_an_incomplete_view() {
    let mut scenario = ordered();
    scenario.view.limits.paused = true;
    scenario.view.not_synced = Some("it has just started".to_owned());

    assert_eq!(scenario.own_lines(), ["evict local-3 (destroyed by a user)"]);
}

#[test]
fn order_of_a_killed_command_evicts_nobody_and_is_deleted() {
    let deleted = ["withdraw an order to remove machines (its command has ended)"];

    // After a restart, the member sees its old order for the first time.
    let mut restarted = ordered();
    seen(&mut restarted).order.renewed_at = ago(ORDER_LIFETIME.as_secs());
    assert_eq!(restarted.own_lines(), deleted);
    assert_eq!(progress(&restarted), RemovalProgress::Expired);

    // Another member ignores the time in the order, because the clocks may differ.
    let mut other = restarted.seen_by(2);
    assert_eq!(other.lines(), Vec::<String>::new());
    seen(&mut other).known_for = 2 * ORDER_LIFETIME;
    assert_eq!(other.own_lines(), deleted);
}

#[test]
fn remains_of_a_deleted_order_are_readable_and_count_as_expired() {
    let order = serde_json::from_str(r#"{"removals": {"0": {"is_released": true}}}"#).unwrap();
    let mut scenario = FleetScenario::of(1);
    scenario.view.orders.insert(key().order, SeenOrder { order, known_for: Duration::ZERO });

    assert_eq!(progress(&scenario), RemovalProgress::Expired);
    assert_eq!(scenario.lines(), ["withdraw an order to remove machines (its command has ended)"]);
}

#[test]
fn machine_of_an_evicted_member_is_destroyed_after_its_order_has_ended() {
    let mut scenario = evicted();
    scenario.view.orders.clear();

    assert_eq!(scenario.lines(), ["destroy local-3 on local (destroyed by a user)"]);
}

#[test]
fn machine_is_left_to_the_command_unless_a_member_sees_the_same_machines() {
    let left = RemovalProgress::LeftToCommand { failure: None };
    let mut scenario = evicted();
    set_scope(&mut scenario, 1, Some("elsewhere"));
    assert_eq!(actors(&scenario), ["local-2"]);

    set_scope(&mut scenario, 2, None);
    scenario.view.managed_for = Duration::ZERO;
    assert_eq!((actors(&scenario), progress(&scenario)), (vec![], RemovalProgress::Destroying));

    set_scope(&mut scenario, 2, Some("elsewhere"));
    assert_eq!((actors(&scenario), progress(&scenario)), (vec![], left.clone()));

    // Two drivers that cannot name their account may look at different accounts.
    for scope in [None, Some("")] {
        set_scope(&mut scenario, 1, Some(""));
        scenario.record(3).lifecycle.driver_scope = scope.map(str::to_owned);
        assert_eq!((actors(&scenario), progress(&scenario)), (vec![], left.clone()));
    }
}

#[test]
fn refused_eviction_is_reported_and_not_tried_again() {
    let mut scenario = ordered();
    let mut executor = FleetExecutor::new(1);
    let reason = "it owns a volume";

    let steps = run(&mut executor, &scenario, &StepOutcome::Failed(reason.to_owned()));
    assert_eq!(steps, [FleetStep::Evict { node: node(3), check: EvictionCheck::NewOwner }]);
    let steps = run(&mut executor, &scenario, &StepOutcome::Done);
    assert_eq!(steps, [FleetStep::Write(ChangeSet::report_failure(key(), node(1), reason))]);

    removal(&mut scenario).failures.insert(node(1), reason.to_owned());
    assert_eq!(scenario.lines(), Vec::<String>::new());
    assert_eq!(progress(&scenario), RemovalProgress::Refused { reason: reason.to_owned() });
}

#[test]
fn command_learns_of_a_failed_destruction_and_another_member_tries() {
    let mut scenario = evicted();
    let mut executor = FleetExecutor::new(1);
    let error = "it is locked";

    run(&mut executor, &scenario, &StepOutcome::Failed(error.to_owned()));
    let steps = run(&mut executor, &scenario, &StepOutcome::Done);
    assert_eq!(steps, [FleetStep::Write(ChangeSet::report_failure(key(), node(1), error))]);

    removal(&mut scenario).failures.insert(node(1), error.to_owned());
    let failure = Some(error.to_owned());
    assert_eq!(progress(&scenario), RemovalProgress::LeftToCommand { failure });
    assert_eq!(actors(&scenario), ["local-2"]);
}
