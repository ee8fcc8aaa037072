//! Suspected members: their compute type is asked at once, and says whether to wait for them.

use super::*;

/// Five members; the last has been suspected for two seconds, and the list is `age` old. As each other member
/// sees it.
fn suspected(age: Duration) -> impl Iterator<Item = FleetScenario> {
    (1..=4).map(move |by| {
        let story = FleetScenario::of(5).rule("default", 5, Some(5));
        let mut story = story.status(5, Status::Suspect, 2).seen_by(by);
        story.0.listings.get_mut("local").unwrap().age = age;
        story
    })
}

/// How many members plan an action of their own that begins like this.
fn who(stories: impl Iterator<Item = FleetScenario>, start: &str) -> usize {
    stories.filter(|story| story.own_lines().iter().any(|line| line.starts_with(start))).count()
}

#[test]
fn machines_are_listed_soon_after_a_member_becomes_suspect() {
    assert_eq!(
        who(suspected(SECOND * 3), "list the machines of local"),
        1,
        "the list is from before"
    );
    assert_eq!(who(suspected(SECOND), "list the machines of local"), 0, "it is not");
    // On a bad network, not for every suspicion.
    let just = |story: FleetScenario| {
        let mut story = story.status(5, Status::Suspect, 0);
        story.0.members.get_mut(&node(5)).unwrap().status_for = Duration::from_millis(100);
        story
    };
    assert_eq!(
        who(suspected(Duration::from_millis(499)).map(just), "list the machines of local"),
        0
    );
    assert_eq!(
        who(suspected(Duration::from_millis(500)).map(just), "list the machines of local"),
        1
    );
}

#[test]
fn suspect_machine_is_recorded_as_stopped_only_if_listed_as_stopped() {
    let listed = |running| {
        suspected(SECOND).map(move |mut story| {
            story.list(5, running);
            story
        })
    };
    assert_eq!(who(listed(false), "note that local-5 is stopped"), 1);
    assert_eq!(who(listed(true), "note"), 0);
    assert_eq!(who(listed(true), "visit"), 0, "only failed members are checked directly");
    let missing = suspected(SECOND).map(|mut story| {
        story.0.listings.get_mut("local").unwrap().machines.remove(&request_id(5));
        story
    });
    assert_eq!(who(missing, "note"), 0, "a list may be incomplete");
}

#[test]
fn stopped_machine_is_replaced_when_suspect_and_removed_when_failed() {
    let story = |status| {
        let mut story = FleetScenario::of(5).rule("default", 5, Some(5)).status(5, status, 9_999);
        story.record(5).lifecycle.stopped_at = Some(ago(9_999));
        story
    };
    assert_eq!(requested(&story(Status::Suspect)), 1);
    let retires =
        |story: &FleetScenario| story.lines().iter().any(|line| line.starts_with("remove"));
    assert!(!retires(&story(Status::Suspect)));
    assert!(retires(&story(Status::Failed)));
}

#[test]
fn stopped_state_is_not_cleared_while_news_of_it_may_still_spread() {
    let takes_back = |alive_for: Duration, noted_ago| {
        let mut story = FleetScenario::of(5).rule("default", 5, Some(5));
        story.0.members.get_mut(&node(5)).unwrap().status_for = alive_for;
        story.record(5).lifecycle.stopped_at = Some(ago(noted_ago));
        story.lines() == ["note that local-5 is running (its member answers again)"]
    };
    assert!(!takes_back(LONG, 0) && !takes_back(LONG, 4), "the news may still be on the way");
    assert!(takes_back(LONG, 5), "it is not");
    assert!(takes_back(SECOND, 2), "it answers again since then");
}
