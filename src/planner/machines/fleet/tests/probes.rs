//! Tests that a running machine whose member is unreachable is probed directly, and joins again.

use super::*;

/// Returns a fleet of five whose last member has been failed for `seconds`, although its driver
/// lists it as running. The view is that of the member that is assigned to probe it.
fn with_unreachable_member(seconds: u64) -> FleetScenario {
    let scenario = |by: u8| {
        let scenario = FleetScenario::of(5).rule("default", 5, Some(5));
        let mut scenario = scenario.status(5, Status::Failed, seconds).seen_by(by);
        scenario.view.listings.get_mut("local").unwrap().age = SECOND;
        scenario
    };
    let probes = |by: &u8| {
        let lines = scenario(*by).own_lines();
        lines.iter().any(|line| line.starts_with("check local-5"))
    };
    let assigned: Vec<u8> = (1..=4).filter(probes).collect();
    assert!(assigned.len() <= 1, "several members check it: {assigned:?}");
    scenario(assigned.first().copied().unwrap_or(1))
}

#[test]
fn running_machine_of_a_failed_member_is_probed_by_one_member() {
    let reason = "its member is failed, but its compute type lists it as running";
    assert_eq!(
        with_unreachable_member(5).own_lines(),
        [format!("check local-5 directly ({reason})")]
    );
    // A stopped machine is not probed.
    let mut scenario = with_unreachable_member(5);
    scenario.list(5, false);
    assert!(!scenario.lines().iter().any(|line| line.starts_with("check")));
    // A machine that has just responded is not probed again.
    let mut scenario = with_unreachable_member(5);
    scenario.record(5).lifecycle.answered_at = Some(ago(3));
    assert!(!scenario.lines().iter().any(|line| line.starts_with("check")));
    scenario.record(5).lifecycle.answered_at = Some(ago(21));
    assert!(scenario.lines().iter().any(|line| line.starts_with("check")));
}

#[test]
fn machine_that_responds_to_a_probe_is_replaced_only_after_a_long_delay() {
    assert_eq!(requested(&with_unreachable_member(90)), 1);
    let responded = |seconds, ago_seconds| {
        let mut scenario = with_unreachable_member(seconds);
        scenario.record(5).lifecycle.answered_at = Some(ago(ago_seconds));
        scenario
    };
    assert_eq!(requested(&responded(90, 3)), 0);
    let expected = "waiting: local-5 responds to a direct check, but is unreachable in the mesh; replacing it in \
        57s unless it reconnects (rule default)";
    assert!(responded(90, 3).lines().contains(&expected.to_owned()));
    // The machine is replaced if its response is too old, the recorded time is far in the future,
    // it is stopped, or it has been probed for long enough.
    assert_eq!(requested(&responded(90, 61)), 1);
    let mut scenario = responded(90, 3);
    scenario.record(5).lifecycle.answered_at = Some(NOW.after(SECOND * 7_200));
    assert_eq!(requested(&scenario), 1);
    let mut scenario = responded(90, 3);
    scenario.record(5).lifecycle.stopped_at = Some(NOW);
    assert_eq!(requested(&scenario), 1);
    assert_eq!(requested(&responded(600, 3)), 1);
}

/// Returns a fleet in which a rule's machine was created and its claim released, but this member
/// has never seen it.
fn unheard_of(seconds: u64) -> FleetScenario {
    let mut scenario = FleetScenario::of(3).rule("default", 4, Some(4));
    scenario.add(4);
    scenario.record(4).lifecycle.rule = Some("default".to_owned());
    scenario.record(4).created_at = ago(seconds);
    let mut scenario = scenario.status(4, Status::Booting, seconds);
    scenario.view.members.get_mut(&node(4)).unwrap().added_at = ago(seconds);
    scenario
}

#[test]
fn created_machine_that_never_responds_is_taken_over_by_one_member() {
    let scenario = unheard_of(20);
    assert_eq!(requested(&scenario), 0);
    let waiting = "waiting: local-4 was created, but is not reachable yet (rule default)";
    assert_eq!(scenario.lines(), [waiting]);
    let expected =
        "take over the creation of local-4 (rule default: it was created, but is unreachable)";
    assert_eq!(unheard_of(61).lines()[0], expected);
    let makes = |by: u8| unheard_of(61).seen_by(by).own_lines().contains(&expected.to_owned());
    assert_eq!((1..=3).filter(|by| makes(*by)).count(), 1);
    // Rules leave machines alone that an operator is creating.
    let mut scenario = unheard_of(61);
    scenario.record(4).lifecycle.rule = None;
    assert_eq!(waits(&scenario), [BlockReason::HeldByPerson]);
    assert!(!scenario.lines().iter().any(|line| line.starts_with("take over")));
}

#[test]
fn stopped_machine_that_was_never_seen_as_a_member_is_replaced() {
    // It does not matter who created the machine: this member has just restarted, and the other has
    // died since.
    let scenario = |by: u8, seconds| {
        let mut scenario = unheard_of(seconds).seen_by(by);
        scenario.record(4).lifecycle.rule = None;
        scenario.list(4, false);
        scenario.view.listings.get_mut("local").unwrap().age = SECOND;
        scenario
    };
    let noted = |seconds| {
        let lines = (1..=3).flat_map(|by| scenario(by, seconds).own_lines());
        lines.filter(|line| line.starts_with("note that local-4 is stopped")).count()
    };
    assert_eq!((noted(20), noted(31)), (0, 1));
    let mut scenario = scenario(1, 31);
    scenario.record(4).lifecycle.stopped_at = Some(NOW);
    assert_eq!(requested(&scenario), 1);
}
