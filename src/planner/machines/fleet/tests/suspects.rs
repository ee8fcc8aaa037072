//! Tests that the driver of a suspected member is queried at once, and decides whether to wait for
//! the member.

use super::*;

/// Returns each other member's view of a fleet of five whose last member has been suspected for two
/// seconds. `age` is the age of the driver's listing.
fn suspected(age: Duration) -> impl Iterator<Item = FleetScenario> {
    (1..=4).map(move |by| {
        let scenario = FleetScenario::of(5).rule("default", 5, Some(5));
        let mut scenario = scenario.status(5, Status::Suspect, 2).seen_by(by);
        scenario.view.listings.get_mut("local").unwrap().age = age;
        scenario
    })
}

/// Returns how many members assign themselves an action whose description begins with `start`.
fn count_actors(scenarios: impl Iterator<Item = FleetScenario>, start: &str) -> usize {
    scenarios
        .filter(|scenario| scenario.own_lines().iter().any(|line| line.starts_with(start)))
        .count()
}

#[test]
fn machines_are_listed_soon_after_a_member_becomes_suspect() {
    assert_eq!(
        count_actors(suspected(SECOND * 3), "list the machines of local"),
        1,
        "the list is from before"
    );
    assert_eq!(count_actors(suspected(SECOND), "list the machines of local"), 0, "it is not");
    // Listings are rate-limited, because a bad network causes many suspicions.
    let just_suspected = |scenario: FleetScenario| {
        let mut scenario = scenario.status(5, Status::Suspect, 0);
        scenario.view.members.get_mut(&node(5)).unwrap().status_for = Duration::from_millis(100);
        scenario
    };
    assert_eq!(
        count_actors(
            suspected(Duration::from_millis(499)).map(just_suspected),
            "list the machines of local"
        ),
        0
    );
    assert_eq!(
        count_actors(
            suspected(Duration::from_millis(500)).map(just_suspected),
            "list the machines of local"
        ),
        1
    );
}

#[test]
fn suspect_machine_is_recorded_as_stopped_only_if_listed_as_stopped() {
    let listed = |running| {
        suspected(SECOND).map(move |mut scenario| {
            scenario.list(5, running);
            scenario
        })
    };
    assert_eq!(count_actors(listed(false), "note that local-5 is stopped"), 1);
    assert_eq!(count_actors(listed(true), "note"), 0);
    assert_eq!(count_actors(listed(true), "visit"), 0, "only failed members are checked directly");
    let missing = suspected(SECOND).map(|mut scenario| {
        scenario.view.listings.get_mut("local").unwrap().machines.remove(&request_id(5));
        scenario
    });
    assert_eq!(count_actors(missing, "note"), 0, "a list may be incomplete");
}

#[test]
fn stopped_machine_is_replaced_when_suspect_and_removed_when_failed() {
    let scenario = |status| {
        let mut scenario =
            FleetScenario::of(5).rule("default", 5, Some(5)).status(5, status, 9_999);
        scenario.record(5).lifecycle.stopped_at = Some(ago(9_999));
        scenario
    };
    assert_eq!(requested(&scenario(Status::Suspect)), 1);
    let retires =
        |scenario: &FleetScenario| scenario.lines().iter().any(|line| line.starts_with("remove"));
    assert!(!retires(&scenario(Status::Suspect)));
    assert!(retires(&scenario(Status::Failed)));
}

#[test]
fn stopped_state_is_not_cleared_while_news_of_it_may_still_spread() {
    let takes_back = |alive_for: Duration, noted_ago| {
        let mut scenario = FleetScenario::of(5).rule("default", 5, Some(5));
        scenario.view.members.get_mut(&node(5)).unwrap().status_for = alive_for;
        scenario.record(5).lifecycle.stopped_at = Some(ago(noted_ago));
        scenario.lines() == ["note that local-5 is running (its member is reachable again)"]
    };
    assert!(!takes_back(LONG, 0) && !takes_back(LONG, 4), "the news may still be on the way");
    assert!(takes_back(LONG, 5), "it is not");
    assert!(takes_back(SECOND, 2), "it answers again since then");
}
