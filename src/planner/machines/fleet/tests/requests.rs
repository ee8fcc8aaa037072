//! Tests machine requests that several members wrote at the same time.

use super::*;

/// Returns a fleet with three of four wanted machines, in which each member has just requested the
/// fourth.
fn requested_by_all(by: u8, known_for: Duration) -> FleetScenario {
    let mut scenario = FleetScenario::of(3).rule("default", 4, Some(4));
    for claimant in 1..=3 {
        scenario = scenario.request(6 + claimant, claimant, known_for);
    }
    scenario.seen_by(by)
}

#[test]
fn surplus_simultaneous_machine_requests_are_removed() {
    let own = |by| requested_by_all(by, SECOND / 2).own_lines();
    // The oldest request is kept, and nothing is created before the others are known.
    assert_eq!(own(1), none());
    for (by, name) in [(2, "local-8"), (3, "local-9")] {
        let reason = "(rule default: enough machines are running or were requested earlier)";
        assert_eq!(own(by), [format!("remove {name} {reason}")]);
    }
    let created = requested_by_all(1, SECOND).own_lines();
    assert_eq!(created, ["create local-7 (rule default: it is assigned to this member)"]);
    // A machine that is being created is finished; if it is surplus, it is removed later.
    let mut busy = requested_by_all(3, SECOND);
    busy.view.busy.insert(request_id(9));
    assert_eq!(busy.own_lines(), none());
}

#[test]
fn machine_request_is_not_delayed_when_no_other_member_is_alive() {
    let mut scenario = FleetScenario::of(2).rule("default", 3, None).request(7, 1, Duration::ZERO);
    assert_eq!(waits(&scenario), [BlockReason::Stabilizing]);
    scenario = scenario.status(2, Status::Failed, 9_999);
    assert!(scenario.own_lines().iter().any(|line| line.starts_with("create local-7")));
}

#[test]
fn no_machine_is_requested_until_the_drivers_of_others_are_known() {
    // Each member only knows its own compute types yet, and would think that it has to act.
    let scenario = |by: u8, tended_for| {
        let mut scenario = FleetScenario::of(3).rule("default", 4, Some(4)).seen_by(by);
        for other in (1..=3).filter(|other| *other != by) {
            scenario.view.members.get_mut(&node(other)).unwrap().driver_scopes = None;
        }
        scenario.view.managed_for = tended_for;
        scenario
    };
    assert_eq!((1..=3).map(|by| requested(&scenario(by, SECOND))).sum::<usize>(), 0);
    assert_eq!(waits(&scenario(1, SECOND)), [BlockReason::Stabilizing]);
    // Members that do not manage the fleet never report any, so the wait has a timeout.
    assert_eq!(requested(&scenario(1, SECOND * 5)), 1);
}

#[test]
fn machines_whose_removal_is_cancelled_are_not_requested_again() {
    let mut scenario = FleetScenario::of(4).rule("default", 4, Some(4));
    for number in 3..=4 {
        scenario.retire(number, "too many", false);
        scenario.view.mark_known_for.insert(request_id(number), SECOND);
    }
    assert_eq!(requested(&scenario), 0, "{:?}", scenario.lines());
    assert_eq!(
        scenario
            .lines()
            .iter()
            .filter(|line| line.starts_with("cancel the removal of local-"))
            .count(),
        2
    );
    scenario.view.rules.get_mut("default").unwrap().min = 5;
    assert_eq!(requested(&scenario), 1);
}

#[test]
fn contradictory_rules_are_reported() {
    let scenario = FleetScenario::of(4).rule("few", 0, Some(2)).rule("many", 4, None);
    let expected = "waiting: rules few and many contradict each other: few allows at most 2 machines, but many needs \
         4 of the same machines; run `raptor scale 4 --rule few` to allow that many (rule few)";
    assert_eq!(scenario.lines(), [expected]);
}

#[test]
fn plan_does_not_name_a_machine_that_is_not_requested_yet() {
    let lines = FleetScenario::of(3).rule("default", 4, None).lines().concat();
    assert!(lines.contains("create a machine on local as headless"), "{lines}");
}

#[test]
fn rule_waits_for_a_slow_command_only_while_it_renews_its_request() {
    for (renewed_at, coming) in [(Some(ago(15)), 1), (Some(ago(45)), 0), (None, 0)] {
        let mut scenario = FleetScenario::of(3).rule("default", 4, Some(4)).request(7, 1, SECOND);
        let record = scenario.record(7);
        record.lifecycle.claim = None;
        record.lifecycle.rule = None;
        record.created_at = ago(90);
        record.lifecycle.renewed_at = renewed_at;
        assert_eq!(scenario.plan().rules[0].coming, coming);
    }
}

#[test]
fn slowly_booting_machine_is_kept_while_its_command_renews_the_request() {
    for (renewed_at, is_removed) in [(Some(ago(15)), false), (Some(ago(700)), true), (None, true)] {
        let mut scenario = FleetScenario::of(3).rule("default", 3, None).request(7, 1, SECOND);
        let record = scenario.record(7);
        record.lifecycle.claim = None;
        record.lifecycle.rule = None;
        record.created_at = ago(900);
        record.lifecycle.renewed_at = renewed_at;
        let actions = scenario.plan().actions;
        let removes = actions
            .iter()
            .any(|planned| matches!(planned.action, FleetAction::MarkForRemoval { .. }));
        assert_eq!(removes, is_removed, "{renewed_at:?}: {actions:?}");
    }
}
