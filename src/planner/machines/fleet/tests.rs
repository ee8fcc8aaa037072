//! Tests the plans for example fleets, as `raptor plan` prints them.

use std::time::Duration;

use raptor_model::{Role, ScalingRule, Status};

use crate::machines::fleet::plan::{BlockReason, FleetAction};
use crate::machines::fleet::testing::{FleetScenario, LONG, NOW, ago, node, request_id};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the plan's lines without the driver listings, which any member may be assigned.
fn lines_without_listings(scenario: &FleetScenario) -> Vec<String> {
    scenario.lines().into_iter().filter(|line| !line.starts_with("list ")).collect()
}

fn none() -> Vec<String> {
    Vec::new()
}

fn requested(scenario: &FleetScenario) -> usize {
    let actions = scenario.plan().actions;
    actions
        .iter()
        .filter(|planned| matches!(planned.action, FleetAction::RequestMachine(_)))
        .count()
}

fn waits(scenario: &FleetScenario) -> Vec<BlockReason> {
    scenario.plan().waits.into_iter().map(|wait| wait.why).collect()
}

/// Returns whether all members plan the same actions, with the same acting members.
fn all_agree(count: u8, make: impl Fn() -> FleetScenario) -> bool {
    let plan = |number| {
        let plan = make().seen_by(number).plan();
        let acts = plan.actions.into_iter().map(|planned| (planned.action.to_string(), planned.by));
        acts.collect::<Vec<_>>()
    };
    (2..=count).all(|number| plan(number) == plan(1))
}

#[test]
fn fleet_that_satisfies_its_rules_needs_no_action() {
    assert_eq!(FleetScenario::of(5).rule("default", 5, Some(5)).lines(), none());
    // Without a rule, nothing is done.
    let scenario =
        FleetScenario::of(5).status(2, Status::Failed, 9_999).status(3, Status::Failed, 9_999);
    assert_eq!(scenario.lines(), none());
}

#[test]
fn missing_machines_are_requested_by_one_member() {
    let make = || FleetScenario::of(3).rule("default", 5, Some(5));
    assert_eq!(requested(&make()), 2);
    assert!(all_agree(3, make));
    let plan = make().plan();
    assert_eq!(plan.rules[0].alive, 3);
    assert!(plan.to_string().starts_with("rule default: 3 running, 5 wanted: 2 missing\n"));
    let FleetAction::RequestMachine(request) = &plan.actions[0].action else { panic!("{plan}") };
    assert_eq!(
        (request.compute_type.as_str(), request.server_type.as_str()),
        ("local", "headless")
    );
    assert_eq!(plan.actions[0].by, plan.actions[1].by);
    // Machines in creation count.
    let scenario = make().request(8, 2, SECOND).request(9, 2, SECOND);
    assert_eq!(requested(&scenario), 0);
    assert_eq!(waits(&scenario), [BlockReason::HeldByOther, BlockReason::HeldByOther]);
}

#[test]
fn stopped_machine_is_replaced_at_once_and_a_failed_one_after_a_delay() {
    let scenario =
        |status, seconds| FleetScenario::of(5).rule("default", 5, None).status(5, status, seconds);
    let lines = lines_without_listings(&scenario(Status::Suspect, 2));
    assert_eq!(
        lines,
        ["waiting: local-5 is not responding; checking whether it is down (rule default)"]
    );
    // The listing is fresh and says that the machine is running.
    let lines = lines_without_listings(&scenario(Status::Failed, 2));
    let expected = "waiting: local-5 is not responding; replacing it in 28s (rule default)";
    assert_eq!(lines, [expected]);
    assert_eq!(requested(&scenario(Status::Failed, 31)), 1);

    let make = |by: u8| {
        let mut scenario = scenario(Status::Failed, 2).seen_by(by);
        scenario.list(5, false);
        scenario.view.listings.get_mut("local").unwrap().age = SECOND;
        scenario
    };
    // Exactly one member lists the machines, and records the result.
    let noted = (1..=4).map(|by| make(by).lines().join("\n"));
    let noted = noted.filter(|lines| lines.contains("note that local-5 is stopped"));
    assert_eq!(noted.count(), 1);
    let mut scenario = make(1);
    scenario.record(5).lifecycle.stopped_at = Some(NOW);
    assert_eq!(requested(&scenario), 1);
}

#[test]
fn machine_list_from_before_the_failure_is_not_used() {
    let scenario = |by| {
        let mut scenario =
            FleetScenario::of(5).rule("default", 5, None).status(5, Status::Failed, 2).seen_by(by);
        scenario.list(5, false);
        scenario.view.listings.get_mut("local").unwrap().age = SECOND * 3;
        scenario
    };
    let lines: Vec<String> = (1..=4).flat_map(|by| scenario(by).lines()).collect();
    assert!(!lines.iter().any(|line| line.contains("is stopped (its")), "{lines:?}");
    assert!(lines.iter().any(|line| line == "list the machines of local (local-5 is failed)"));
}

#[test]
fn mass_failure_delays_replacement_unless_the_machines_are_stopped() {
    let dead = |seconds| {
        let mut scenario = FleetScenario::of(4).rule("default", 4, Some(4));
        for number in 2..=4 {
            scenario = scenario.status(number, Status::Failed, seconds);
        }
        scenario
    };
    assert_eq!(
        waits(&dead(40)),
        [
            BlockReason::TooManyUnhealthy,
            BlockReason::TooManyUnhealthy,
            BlockReason::TooManyUnhealthy
        ]
    );
    assert_eq!(requested(&dead(40)), 0);
    assert_eq!(requested(&dead(61)), 3);
    let mut scenario = dead(4);
    for number in 2..=4 {
        scenario.record(number).lifecycle.stopped_at = Some(NOW);
    }
    assert_eq!(requested(&scenario), 3, "the last member does not wait for others");
    // Nothing is removed during a mass failure.
    let mut scenario = dead(9_999);
    scenario.view.rules.get_mut("default").unwrap().max = Some(0);
    scenario.view.rules.get_mut("default").unwrap().min = 0;
    assert!(waits(&scenario).contains(&BlockReason::TooManyUnhealthy));
}

#[test]
fn unsynced_and_paused_members_and_workers_take_no_fleet_action() {
    let mut scenario = FleetScenario::of(3).rule("default", 5, None);
    scenario.view.not_synced = Some("the disk is full".to_owned());
    assert_eq!(scenario.lines(), ["waiting: the disk is full"]);
    let mut scenario = FleetScenario::of(3).rule("default", 5, None);
    scenario.view.limits.paused = true;
    assert_eq!(waits(&scenario), [BlockReason::Paused]);
    // A worker never acts.
    let mut scenario = FleetScenario::of(2).rule("default", 3, None);
    scenario.view.members.get_mut(&node(1)).unwrap().role = Role::Worker;
    assert!(scenario.plan().actions.iter().all(|planned| planned.by == node(2)));
}

#[test]
fn machine_creation_limits_are_enforced_and_reported() {
    let base = || FleetScenario::of(3).rule("default", 9, None);
    let mut scenario = base();
    scenario.view.limits.max = 5;
    assert_eq!((requested(&scenario), waits(&scenario)), (2, vec![BlockReason::FleetMaximum]));
    let mut scenario = base();
    scenario.view.rules.get_mut("default").unwrap().max_creates_per_hour = 1;
    assert_eq!((requested(&scenario), waits(&scenario)), (1, vec![BlockReason::RateLimited]));
    let mut scenario = base();
    scenario.view.limits.max_creates_per_hour = 4;
    assert_eq!((requested(&scenario), waits(&scenario)), (4, vec![BlockReason::RateLimited]));
    let mut scenario = base().request(7, 1, SECOND);
    scenario.record(7).created_at = NOW;
    assert!(waits(&scenario).contains(&BlockReason::Cooldown));
    scenario.record(7).created_at = ago(2);
    assert_eq!(requested(&scenario), 5);
    // A clock that is a year ahead blocks nobody.
    scenario.record(7).created_at = NOW.after(LONG * 365);
    assert_eq!(requested(&scenario), 5);
}

#[test]
fn next_compute_type_is_used_after_repeated_failures() {
    let scenario = |failures: u8| {
        let mut scenario = FleetScenario::of(2).rule("default", 3, None);
        scenario.view.rules.get_mut("default").unwrap().compute_types =
            vec!["cloud".to_owned(), "docker".to_owned(), "local".to_owned()];
        for member in scenario.view.members.values_mut() {
            member.driver_scopes.as_mut().unwrap().insert("docker".to_owned(), "engine".to_owned());
        }
        for number in 0..failures {
            let mut record = scenario.record(1).clone();
            record.compute_type = "docker".to_owned();
            record.lifecycle.rule = Some("default".to_owned());
            let tombstone = record.tombstone(ago(1), "the engine is full", true);
            scenario.view.tombstones.insert(request_id(100 + number), tombstone);
        }
        scenario
    };
    let source = |scenario: &FleetScenario| {
        let requested =
            scenario.plan().actions.into_iter().find_map(|planned| match planned.action {
                FleetAction::RequestMachine(request) => Some(request.compute_type),
                _ => None,
            });
        requested.unwrap_or_else(|| format!("{:?}", waits(scenario)))
    };
    // No member can use the cloud.
    assert_eq!(source(&scenario(0)), "docker");
    assert_eq!(source(&scenario(1)), "[BackOff]");
    assert_eq!(source(&scenario(3)), "local");
    let mut scenario = scenario(0);
    scenario.view.rules.get_mut("default").unwrap().compute_types = vec!["cloud".to_owned()];
    assert_eq!(waits(&scenario), [BlockReason::NoDriver]);
}

#[test]
fn another_member_takes_over_creation_when_the_claimant_fails() {
    let base = || FleetScenario::of(3).rule("default", 4, None);
    let by_me = base().request(7, 1, SECOND);
    assert_eq!(by_me.lines(), ["create local-7 (rule default: it is assigned to this member)"]);
    assert_eq!(waits(&base().request(7, 2, SECOND)), [BlockReason::HeldByOther]);
    let suspected = base().request(7, 2, SECOND).status(2, Status::Suspect, 1);
    assert!(waits(&suspected).contains(&BlockReason::Suspect));
    let make = || base().request(7, 2, SECOND).status(2, Status::Failed, 1);
    let lines = make().lines();
    assert_eq!(lines[0], "take over the creation of local-7 (rule default: local-2 is gone)");
    assert_ne!(make().plan().actions[0].by, node(2));
    let silent = base().request(7, 2, SECOND * 61).lines();
    assert_eq!(
        silent[0],
        "take over the creation of local-7 (rule default: local-2 reports no progress)"
    );
    // Only members that use the same compute type can see existing machines.
    let mut elsewhere = make();
    elsewhere.record(7).lifecycle.driver_scope = Some("another computer".to_owned());
    assert!(elsewhere.lines()[0].starts_with("remove local-7"), "{:?}", elsewhere.lines());
}

#[test]
fn lease_is_renewed_during_creation_and_released_at_the_end() {
    let mut scenario = FleetScenario::of(3).rule("default", 4, None).request(7, 1, SECOND);
    scenario.view.busy.insert(request_id(7));
    assert_eq!(scenario.lines(), none());
    scenario.view.claim_known_for.insert(request_id(7), SECOND * 30);
    assert_eq!(
        scenario.lines(),
        ["continue creating local-7 (rule default: it is still being created)"]
    );
    let mut scenario = FleetScenario::of(3).rule("default", 3, None).request(7, 1, SECOND);
    let claim = scenario.record(7).lifecycle.claim.take();
    scenario.view.machines.remove(&request_id(7));
    scenario.record(3).lifecycle.claim = claim;
    assert_eq!(scenario.lines(), ["note that local-3 is created (it is a running member)"]);
}

#[test]
fn surplus_machine_with_a_lifetime_goes_before_a_newer_one() {
    let mut scenario = FleetScenario::of(3).rule("default", 2, Some(2));
    scenario.record(1).lifecycle.expires_at = Some(NOW.after(SECOND * 86_400));
    let reason = "(rule default: 1 too many, machines with a limited lifetime are removed first)";
    assert_eq!(scenario.lines()[0], format!("remove local-1 {reason}"));
}

#[test]
fn newest_surplus_machines_are_removed_once_the_fleet_is_stable() {
    let make = || FleetScenario::of(6).rule("default", 4, Some(4));
    let lines = make().lines();
    let reason = "(rule default: 2 too many, the newest are removed first)";
    assert_eq!(lines, [format!("remove local-6 {reason}"), format!("remove local-5 {reason}")]);
    assert!(all_agree(6, make));
    let mut scenario = make();
    scenario.view.settled_for = SECOND;
    assert_eq!(waits(&scenario), [BlockReason::Stabilizing]);
    assert_eq!(waits(&make().status(2, Status::Suspect, 1)), [BlockReason::Stabilizing]);
    // Machines that raptor did not create, and those that another rule needs, stay.
    let mut scenario = make();
    scenario.record(6).compute_type = "adopted".to_owned();
    assert!(scenario.lines().iter().all(|line| !line.contains("remove local-6")));
    let mut scenario = make();
    scenario.view.data = [6, 5].map(|number| (node(number), "db of shop".to_owned())).into();
    assert!(scenario.lines()[0].starts_with("remove local-4"), "data stays");
    scenario.view.data = (1..=6).map(|number| (node(number), "db of shop".to_owned())).collect();
    assert_eq!(waits(&scenario), [BlockReason::HasData]);
    assert!(!scenario.lines().iter().any(|line| line.starts_with("remove")));
    let mut scenario = make();
    scenario.record(6).labels.insert("zone".to_owned(), "home".to_owned());
    let zoned =
        ScalingRule { select: "zone=home".parse().unwrap(), min: 1, ..ScalingRule::default() };
    scenario.view.rules.insert("zoned".to_owned(), zoned);
    assert_eq!(waits(&scenario), [], "others are removed instead");
    assert!(scenario.lines().iter().any(|line| line.starts_with("remove local-4")));
}

#[test]
fn an_unknown_machine_of_this_cluster_is_adopted_by_one_member() {
    let scenario = |by, listed_for| {
        let mut scenario = FleetScenario::of(3).rule("default", 3, None).seen_by(by);
        scenario.list(9, true);
        let listing = scenario.view.listings.get_mut("local").unwrap();
        listing.machines.get_mut(&request_id(9)).unwrap().listed_for = listed_for;
        scenario.lines()
    };
    let adopted = (1..=3)
        .filter(|by| scenario(*by, LONG).iter().any(|line| line.starts_with("adopt local-9")));
    assert_eq!(adopted.count(), 1);
    assert_eq!(
        (1..=3).flat_map(|by| scenario(by, SECOND)).count(),
        0,
        "its request may still be on the way"
    );
}

#[test]
fn failed_machine_is_removed_only_when_it_is_stopped() {
    let dead =
        |seconds| FleetScenario::of(5).rule("default", 4, None).status(5, Status::Failed, seconds);
    let lines = lines_without_listings(&dead(9_999));
    assert!(lines[0].contains("run `raptor prune` to remove it"), "{lines:?}");
    let mut scenario = dead(30);
    scenario.record(5).lifecycle.stopped_at = Some(NOW);
    assert_eq!(scenario.lines(), none());
    let mut scenario = dead(61);
    scenario.record(5).lifecycle.stopped_at = Some(NOW);
    assert_eq!(scenario.lines(), ["remove local-5 (it failed, and its machine is stopped)"]);
    // A machine whose member is reachable again is not removed.
    let mut scenario = FleetScenario::of(5).rule("default", 5, None);
    scenario.record(5).lifecycle.stopped_at = Some(ago(30));
    assert_eq!(scenario.lines(), ["note that local-5 is running (its member is reachable again)"]);
}

#[test]
fn expiry_of_a_machine_is_announced_before_its_removal() {
    let ends = |seconds: u64, warned: bool| -> Vec<String> {
        let mut scenario = FleetScenario::of(4).rule("default", 3, None);
        scenario.record(4).lifecycle.expires_at = Some(NOW.after(SECOND * 100));
        scenario.record(4).lifecycle.warned_at = if warned { Some(NOW) } else { None };
        scenario.view.limits.ttl_warning_ms = 60_000;
        scenario.view.now = NOW.after(Duration::from_secs(seconds));
        scenario.lines().iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
    };
    let text = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    assert_eq!(ends(30, false), text(&["waiting:"]));
    assert_eq!(ends(41, false), text(&["announce"]));
    assert_eq!(ends(41, true), text(&["waiting:"]));
    assert_eq!(ends(100, true), text(&["remove"]));
    assert_eq!(ends(9_999, false), text(&["announce"]));
}

#[test]
fn fleet_plan_respects_manual_changes() {
    // An evicted member does not count; a new machine replaces it.
    let mut scenario = FleetScenario::of(4).rule("default", 4, None);
    scenario.view.members.remove(&node(4));
    assert_eq!(requested(&scenario), 1);
    assert!(scenario.lines().iter().all(|line| !line.contains("local-4")));
    // A machine that was never meant to be a member is ignored.
    let mut scenario = FleetScenario::of(4).rule("default", 3, Some(3));
    scenario.record(4).node = None;
    scenario.record(4).set_meant_to_join(false);
    scenario.view.members.remove(&node(4));
    assert_eq!(scenario.lines(), none());
    // A machine created by hand counts; one abandoned long ago is removed.
    let by_hand = |seconds| {
        let mut scenario = FleetScenario::of(3).rule("default", 4, None).request(7, 1, LONG);
        scenario.record(7).lifecycle.claim = None;
        scenario.record(7).created_at = ago(seconds);
        scenario.record(7).lifecycle.rule = None;
        scenario
    };
    assert_eq!(waits(&by_hand(20)), [BlockReason::HeldByPerson]);
    assert_eq!(requested(&by_hand(20)), 0);
    // The command may have been killed, so the rule stops waiting for it. The request stays.
    assert_eq!(waits(&by_hand(60)), [BlockReason::HeldByPerson]);
    assert_eq!(requested(&by_hand(60)), 1);
    assert!(by_hand(601).lines()[0].starts_with("remove local-7"));
}

mod adoption;
pub(crate) mod orders;
mod probes;
pub(crate) mod removal;
mod requests;
mod restarts;
mod sources;
mod succession;
mod suspects;
