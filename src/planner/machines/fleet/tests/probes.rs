//! Running machines whose members do not answer: they are checked directly, and join again.

use super::*;

/// Five members; the last has failed for `seconds`, and its compute type lists it as running. As the member
/// sees it that asks compute types about it.
fn silent(seconds: u64) -> FleetScenario {
    let story = |by: u8| {
        let story = FleetScenario::of(5).rule("default", 5, Some(5));
        let mut story = story.status(5, Status::Failed, seconds).seen_by(by);
        story.0.listings.get_mut("local").unwrap().age = SECOND;
        story
    };
    let visits = |by: &u8| {
        let lines = story(*by).own_lines();
        lines.iter().any(|line| line.starts_with("check local-5"))
    };
    let who: Vec<u8> = (1..=4).filter(visits).collect();
    assert!(who.len() <= 1, "several members check it: {who:?}");
    story(who.first().copied().unwrap_or(1))
}

#[test]
fn running_machine_of_a_failed_member_is_probed_by_one_member() {
    let reason = "its member is failed, but its compute type lists it as running";
    assert_eq!(silent(5).own_lines(), [format!("check local-5 directly ({reason})")]);
    // It is stopped, or its state is unknown: there is nothing to check.
    let mut story = silent(5);
    story.list(5, false);
    assert!(!story.lines().iter().any(|line| line.starts_with("check")));
    // It has just answered.
    let mut story = silent(5);
    story.record(5).lifecycle.answered_at = Some(ago(3));
    assert!(!story.lines().iter().any(|line| line.starts_with("check")));
    story.record(5).lifecycle.answered_at = Some(ago(21));
    assert!(story.lines().iter().any(|line| line.starts_with("check")));
}

#[test]
fn machine_that_answers_a_probe_is_replaced_only_after_a_long_delay() {
    assert_eq!(requested(&silent(90)), 1);
    let answered = |seconds, ago_seconds| {
        let mut story = silent(seconds);
        story.record(5).lifecycle.answered_at = Some(ago(ago_seconds));
        story
    };
    assert_eq!(requested(&answered(90, 3)), 0);
    let expected = "waiting: local-5 answers a direct check, but not in the mesh; replacing it in \
                    57 s unless it answers again (rule default)";
    assert!(answered(90, 3).lines().contains(&expected.to_owned()));
    // Its answer is too old; its clock is far ahead; it is stopped; or it was checked for long enough.
    assert_eq!(requested(&answered(90, 61)), 1);
    let mut story = answered(90, 3);
    story.record(5).lifecycle.answered_at = Some(NOW.after(SECOND * 7_200));
    assert_eq!(requested(&story), 1);
    let mut story = answered(90, 3);
    story.record(5).lifecycle.stopped_at = Some(NOW);
    assert_eq!(requested(&story), 1);
    assert_eq!(requested(&answered(600, 3)), 1);
}

/// A rule's machine was created and its lease released, and this member has never seen it.
fn unheard_of(seconds: u64) -> FleetScenario {
    let mut story = FleetScenario::of(3).rule("default", 4, Some(4));
    story.add(4);
    story.record(4).lifecycle.rule = Some("default".to_owned());
    story.record(4).created_at = ago(seconds);
    let mut story = story.status(4, Status::Booting, seconds);
    story.0.members.get_mut(&node(4)).unwrap().added_at = ago(seconds);
    story
}

#[test]
fn created_machine_that_never_answers_is_taken_over_by_one_member() {
    let story = unheard_of(20);
    assert_eq!(requested(&story), 0);
    let waiting = "waiting: local-4 was created, and has not answered yet (rule default)";
    assert_eq!(story.lines(), [waiting]);
    let expected = "take over the creation of local-4 (rule default: it was created, but does \
                    not answer)";
    assert_eq!(unheard_of(61).lines()[0], expected);
    let makes = |by: u8| unheard_of(61).seen_by(by).own_lines().contains(&expected.to_owned());
    assert_eq!((1..=3).filter(|by| makes(*by)).count(), 1);
    // Machines that a person creates are that person's business.
    let mut story = unheard_of(61);
    story.record(4).lifecycle.rule = None;
    assert_eq!(waits(&story), [BlockReason::HeldByPerson]);
    assert!(!story.lines().iter().any(|line| line.starts_with("take over")));
}

#[test]
fn stopped_machine_that_was_never_seen_as_a_member_is_replaced() {
    // Whichever member created it: this one has just restarted, and the other has died since.
    let story = |by: u8, seconds| {
        let mut story = unheard_of(seconds).seen_by(by);
        story.record(4).lifecycle.rule = None;
        story.list(4, false);
        story.0.listings.get_mut("local").unwrap().age = SECOND;
        story
    };
    let noted = |seconds| {
        let lines = (1..=3).flat_map(|by| story(by, seconds).own_lines());
        lines.filter(|line| line.starts_with("note that local-4 is stopped")).count()
    };
    assert_eq!((noted(20), noted(31)), (0, 1));
    let mut story = story(1, 31);
    story.record(4).lifecycle.stopped_at = Some(NOW);
    assert_eq!(requested(&story), 1);
}
