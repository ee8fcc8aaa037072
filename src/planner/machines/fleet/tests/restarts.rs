//! Tests members that have announced a restart, as rebooting machines do.

use super::*;

/// Returns a fleet of three whose last member announced a restart and has been unreachable for
/// `seconds`.
fn rebooting(seconds: u64) -> FleetScenario {
    let mut scenario =
        FleetScenario::of(3).rule("default", 3, Some(3)).status(3, Status::Failed, seconds);
    scenario.view.members.get_mut(&node(3)).unwrap().is_restarting = true;
    scenario
}

#[test]
fn rebooting_machine_is_replaced_later_than_a_crashed_one() {
    let expected = "waiting: local-3 was shut down or is rebooting; replacing it in 6m unless it comes \
                    back (rule default)";
    assert!(rebooting(240).lines().contains(&expected.to_owned()), "{:?}", rebooting(240).lines());
    assert_eq!((requested(&rebooting(599)), requested(&rebooting(601))), (0, 1));
    // The driver may list a rebooting machine as stopped, but a machine that is not listed is gone.
    let noted = |is_listed: bool| {
        let scenario = |by| {
            let mut scenario = rebooting(240).seen_by(by);
            scenario.list(3, false);
            let listing = scenario.view.listings.get_mut("local").unwrap();
            if !is_listed {
                listing.machines.remove(&request_id(3));
            }
            scenario
        };
        (1..=2).any(|by| scenario(by).own_lines().iter().any(|line| line.starts_with("note that")))
    };
    assert_eq!((noted(true), noted(false)), (false, true));
    // If half of them restart at once, this does not mean that this machine is cut off.
    let mut scenario = rebooting(240).status(2, Status::Failed, 240);
    scenario.view.members.get_mut(&node(2)).unwrap().is_restarting = true;
    assert_eq!(waits(&scenario), [BlockReason::Restarting, BlockReason::Restarting]);
}

#[test]
fn surplus_removal_spares_machines_that_raptor_did_not_create() {
    let mut scenario = FleetScenario::of(4).rule("default", 3, Some(3));
    // The machine is the newest by far, but no driver created it.
    let record = scenario.record(4);
    record.compute_type = "adopted".to_owned();
    record.created_at = NOW;
    let reason = "(rule default: 1 too many, the newest are removed first)";
    assert_eq!(scenario.lines(), [format!("remove local-3 {reason}")]);
}
