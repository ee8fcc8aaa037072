//! Members that announced a restart, as rebooting machines do.

use super::*;

/// Three members; the last announced a restart and has not answered for `seconds`.
fn rebooting(seconds: u64) -> FleetScenario {
    let mut story =
        FleetScenario::of(3).rule("default", 3, Some(3)).status(3, Status::Failed, seconds);
    story.0.members.get_mut(&node(3)).unwrap().is_restarting = true;
    story
}

#[test]
fn rebooting_machine_is_replaced_later_than_a_crashed_one() {
    let expected = "waiting: local-3 was shut down or is rebooting; replacing it in 6 min unless it comes \
                    back (rule default)";
    assert!(rebooting(240).lines().contains(&expected.to_owned()), "{:?}", rebooting(240).lines());
    assert_eq!((requested(&rebooting(599)), requested(&rebooting(601))), (0, 1));
    // Meanwhile its compute type may list it as stopped; one that is not listed is gone.
    let noted = |is_listed: bool| {
        let story = |by| {
            let mut story = rebooting(240).seen_by(by);
            story.list(3, false);
            let listing = story.0.listings.get_mut("local").unwrap();
            if !is_listed {
                listing.machines.remove(&request_id(3));
            }
            story
        };
        (1..=2).any(|by| story(by).own_lines().iter().any(|line| line.starts_with("note that")))
    };
    assert_eq!((noted(true), noted(false)), (false, true));
    // If half of them restart at once, this does not mean that this machine is cut off.
    let mut story = rebooting(240).status(2, Status::Failed, 240);
    story.0.members.get_mut(&node(2)).unwrap().is_restarting = true;
    assert_eq!(waits(&story), [BlockReason::Restarting, BlockReason::Restarting]);
}

#[test]
fn surplus_removal_spares_machines_that_raptor_did_not_create() {
    let mut story = FleetScenario::of(4).rule("default", 3, Some(3));
    // It is the newest by far, and no compute type created it.
    let record = story.record(4);
    (record.compute_type, record.created_at) = ("adopted".to_owned(), NOW);
    let reason = "(rule default: 1 too many, the newest go first)";
    assert_eq!(story.lines(), [format!("remove local-3 {reason}")]);
}
