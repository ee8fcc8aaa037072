//! Tests which machines are removed, and which are kept.

use super::*;

#[test]
fn machine_is_destroyed_by_another_member_and_again_if_it_reappears() {
    let make = || {
        let mut scenario = FleetScenario::of(4).rule("default", 3, Some(3));
        scenario.retire(4, "destroy requested", false);
        scenario
    };
    assert_eq!(make().lines(), ["destroy local-4 on local (destroy requested)"]);
    assert!(all_agree(4, make));
    assert_ne!(make().plan().actions[0].by, node(4));
    // A tombstone overrides a record, and a machine that appears late.
    let mut scenario = FleetScenario::of(4).rule("default", 3, None);
    let tombstone = scenario.record(4).tombstone(NOW, "destroyed by ann", false);
    scenario.view.tombstones.insert(request_id(4), tombstone);
    assert_eq!(scenario.lines(), ["destroy local-4 on local (destroyed by ann)"]);
    scenario.view.machines.remove(&request_id(4));
    scenario.view.members.remove(&node(4));
    let lines: Vec<String> = (1..=3)
        .flat_map(|by| {
            let mut seen = FleetScenario { view: scenario.view.clone() };
            seen.view.me = node(by);
            seen.lines()
        })
        .collect();
    let again = "destroy local-4 on local (it was removed before: destroyed by ann)";
    assert_eq!(lines, [again]);
}

#[test]
fn member_does_not_destroy_its_own_removed_machine() {
    let mut scenario = FleetScenario::of(2).rule("default", 1, None);
    for number in 1..=2 {
        let tombstone = scenario.record(number).tombstone(NOW, "destroyed by ann", false);
        scenario.view.tombstones.insert(request_id(number), tombstone);
        scenario.view.machines.remove(&request_id(number));
    }
    scenario.view.members.remove(&node(2));
    let lines = scenario.lines();
    assert!(lines.iter().any(|line| line.starts_with("destroy local-2")), "{lines:?}");
    assert!(!lines.iter().any(|line| line.contains("destroy local-1")), "{lines:?}");
}

#[test]
fn running_machine_is_destroyed_only_after_its_removal_mark_has_spread() {
    let make = |known_for| {
        let mut scenario = FleetScenario::of(3).rule("default", 2, Some(2));
        scenario.retire(3, "surplus", false);
        scenario.view.mark_known_for.insert(request_id(3), known_for);
        scenario
    };
    assert_eq!(waits(&make(SECOND)), [BlockReason::Stabilizing]);
    assert_eq!(make(SECOND * 2).lines(), ["destroy local-3 on local (surplus)"]);
    // There is no delay for a dead member or an expired machine.
    let dead = make(SECOND).status(3, Status::Failed, 999);
    assert_eq!(dead.lines(), ["destroy local-3 on local (surplus)"]);
    let mut over = make(SECOND);
    over.record(3).lifecycle.expires_at = Some(ago(9));
    over.record(3).lifecycle.warned_at = Some(ago(99));
    assert_eq!(over.lines(), ["destroy local-3 on local (surplus)"]);
}

#[test]
fn removal_is_cancelled_when_too_few_members_would_remain() {
    let all_to_go = || {
        let mut scenario = FleetScenario::of(3).rule("default", 1, Some(1));
        for number in 1..=3 {
            scenario.retire(number, "surplus", false);
        }
        scenario
    };
    let lines = all_to_go().lines();
    assert_eq!(
        lines[0],
        "cancel the removal of local-1 (without it, a rule would have fewer members than its minimum)"
    );
    assert!(all_agree(3, all_to_go));
    // A member that is to be removed destroys no machine while another can.
    let mut scenario = all_to_go();
    scenario.record(2).lifecycle.removal = None;
    let plan = scenario.plan();
    assert!(plan.actions.iter().all(|planned| planned.by == node(2)), "{plan}");
    // A machine that an operator has destroyed is not kept.
    let mut scenario = all_to_go();
    for number in 1..=3 {
        let tombstone = scenario.record(number).tombstone(NOW, "by ann", false);
        scenario.view.tombstones.insert(request_id(number), tombstone);
    }
    assert!(scenario.lines().iter().all(|line| !line.starts_with("cancel the removal of ")));
}

#[test]
fn member_whose_machine_is_gone_is_evicted() {
    let mut scenario = FleetScenario::of(3).rule("default", 2, None);
    let tombstone = scenario.record(3).tombstone(NOW, "it failed", true);
    scenario.view.machines.remove(&request_id(3));
    scenario.view.tombstones.insert(request_id(3), tombstone);
    scenario.list(3, true);
    assert!(scenario.lines().contains(&"evict local-3 (its machine is gone)".to_owned()));
}

#[test]
fn member_never_seen_since_startup_is_replaced() {
    // A member that joined long ago and was never seen does not count as being created.
    let scenario =
        |seconds| FleetScenario::of(5).rule("default", 5, None).status(5, Status::Booting, seconds);
    assert_eq!(waits(&scenario(3)), [BlockReason::AwaitingRecovery]);
    assert_eq!(requested(&scenario(31)), 1);
    let mut young = scenario(3);
    young.view.members.get_mut(&node(5)).unwrap().added_at = ago(5);
    assert_eq!((requested(&young), waits(&young)), (0, vec![BlockReason::HeldByPerson]));
}

fn lines_of_all(count: u8, make: impl Fn() -> FleetScenario) -> Vec<String> {
    (1..=count).flat_map(|by| make().seen_by(by).own_lines()).collect()
}

#[test]
fn last_expired_member_destroys_the_others_and_then_itself() {
    let all_over = |count| {
        move || {
            let mut scenario = FleetScenario::of(count);
            for number in 1..=count {
                let record = scenario.record(number);
                record.lifecycle.expires_at = Some(ago(9));
                record.lifecycle.warned_at = Some(ago(99));
                scenario.retire(number, "it expired", false);
            }
            scenario
        }
    };
    let lines = lines_of_all(3, all_over(3));
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines.iter().all(|line| line.starts_with("destroy local-")), "{lines:?}");
    assert!(all_agree(3, all_over(3)));
    let end = "destroy local-1, the last member (it has expired, and no other member is left)";
    assert_eq!(lines_of_all(1, all_over(1)), [end]);
    // An evicted member does not count; its machine still exists, and is destroyed first.
    let half_gone = || {
        let mut scenario = all_over(2)();
        scenario.view.members.remove(&node(2));
        scenario
    };
    let not_yet = "waiting: local-1 must remove the other machines first";
    assert_eq!(half_gone().lines(), ["destroy local-2 on local (it expired)", not_yet]);
    // A rule does not keep an expired machine: a new one replaces it.
    let ruled = || all_over(3)().rule("default", 3, None);
    assert!(ruled().lines().iter().all(|line| !line.starts_with("cancel the removal of ")));
    assert_eq!(requested(&ruled()), 3);
    // The last surplus machine does not destroy itself.
    let mut scenario = all_over(1)();
    scenario.record(1).lifecycle.expires_at = None;
    assert_eq!(waits(&scenario), [BlockReason::WaitsForOthers]);
}

#[test]
fn record_of_an_evicted_machine_is_deleted_once_it_is_no_longer_listed() {
    let scenario = |is_listed: bool, age: u64| {
        let mut scenario = FleetScenario::of(3).rule("default", 2, None);
        scenario.view.members.remove(&node(3));
        let listing = scenario.view.listings.get_mut("local").unwrap();
        listing.age = SECOND * u32::try_from(age).unwrap();
        if !is_listed {
            listing.machines.remove(&request_id(3));
        }
        scenario
    };
    let forget =
        "forget machine local-3 (its member was evicted, and its compute type does not list it)";
    assert_eq!(lines_of_all(3, || scenario(false, 1)), [forget]);
    // A machine that was only evicted stays, and an old list proves nothing.
    assert_eq!(lines_of_all(3, || scenario(true, 1)), none());
    let ask = "list the machines of local (looking for forgotten machines)";
    assert_eq!(lines_of_all(3, || scenario(false, 9)), [ask]);
}

#[test]
fn one_remaining_member_marks_all_surplus_machines_for_removal() {
    let by = |max| {
        let scenario = FleetScenario::of(4).rule("default", 0, Some(max));
        let actions = scenario.plan().actions;
        actions.into_iter().map(|planned| planned.by).collect::<Vec<_>>()
    };
    // A member that stays marks the others. If all are to be removed, one of them does.
    assert_eq!(by(1), [node(1); 3]);
    let all = by(0);
    assert_eq!(all, [all[0]; 4]);
}

fn with_data(mut scenario: FleetScenario, number: u8) -> FleetScenario {
    scenario.view.data.insert(node(number), "shop_db of shop".to_owned());
    scenario
}

#[test]
fn stopped_machine_with_data_is_replaced_and_left_to_an_operator() {
    let mut scenario = with_data(FleetScenario::of(3).rule("default", 3, Some(3)), 3);
    scenario.record(3).lifecycle.stopped_at = Some(ago(999));
    let mut scenario = scenario.status(3, Status::Failed, 999);
    assert_eq!(requested(&scenario), 1);
    scenario.add(4);
    let waiting = "waiting: local-3 is down and has data (shop_db of shop), so it is kept: start it again, or run \
         `raptor destroy --force local-3` to delete the machine and its data";
    assert_eq!(lines_without_listings(&scenario), [waiting]);
    // The machine comes back, and is now the newest.
    scenario.record(3).lifecycle.stopped_at = None;
    scenario.record(3).created_at = ago(9);
    let lines = lines_without_listings(&scenario.status(3, Status::Alive, 999));
    assert!(lines.len() == 1 && lines[0].starts_with("remove local-4"), "{lines:?}");
}

#[test]
fn no_plan_removes_a_machine_with_data() {
    let statuses = Status::ALL.into_iter().flat_map(|status| [(status, 1), (status, 99_999)]);
    for ((status, seconds), facts) in
        statuses.flat_map(|case| (0..32).map(move |facts| (case, facts)))
    {
        let holds = |bit: u8| facts & (1_u8 << bit) != 0;
        let wanted = if holds(0) { 1 } else { 5 };
        let scenario = FleetScenario::of(4).rule("default", wanted, Some(wanted));
        let mut scenario = with_data(scenario.status(4, status, seconds), 4);
        scenario.record(4).lifecycle.stopped_at = if holds(1) { Some(ago(999)) } else { None };
        if holds(2) {
            scenario.retire(4, "surplus", false);
        }
        if holds(3) {
            let claim = raptor_model::CreationClaim { claimant: node(9), at: NOW, attempt: 9 };
            scenario.record(4).lifecycle.claim = Some(claim);
        }
        if holds(4) {
            scenario.view.listings.get_mut("local").unwrap().machines.remove(&request_id(4));
        }
        for line in lines_of_all(3, || FleetScenario { view: scenario.view.clone() }) {
            let removes = ["remove", "destroy", "evict", "forget machine"]
                .iter()
                .any(|verb| line.starts_with(&format!("{verb} local-4")));
            assert!(!removes, "{status} for {seconds} s, {facts:05b}: {line}");
        }
    }
}

#[test]
fn mark_is_cancelled_for_data_unless_the_lifetime_is_over() {
    let mut scenario = with_data(FleetScenario::of(3).rule("default", 2, None), 3);
    scenario.retire(3, "it expired", false);
    assert_eq!(lines_without_listings(&scenario), ["cancel the removal of local-3 (it has data)"]);
    scenario.record(3).lifecycle.expires_at = Some(ago(9));
    scenario.record(3).lifecycle.warned_at = Some(ago(99));
    assert_eq!(lines_without_listings(&scenario), ["destroy local-3 on local (it expired)"]);
}

#[test]
fn machine_that_outlives_its_lifetime_is_overdue_even_in_a_pause() {
    for (seconds, expected) in [(9, 0), (99, 1)] {
        let mut scenario = FleetScenario::of(2);
        scenario.view.limits.paused = true;
        scenario.record(2).lifecycle.expires_at = Some(ago(seconds));
        assert_eq!(scenario.plan().overdue.len(), expected);
    }
}
