//! Tests the order of a rolling upgrade, and the problems that it reports.

use proptest::prelude::*;
use raptor_model::identity::testing::key;
use serde_json::json;

use super::*;

fn member(number: u64) -> UpgradeMember {
    UpgradeMember {
        id: key(number).node_id(),
        name: format!("m{number}").parse().unwrap(),
        role: Role::Full,
        status: Status::Alive,
        build: "1.0.0".to_owned(),
        architecture: "x86_64".to_owned(),
        protocol: 1,
        takes_upgrades: true,
        progress: Some(UpgradeProgress::default()),
    }
}

fn started(members: Vec<UpgradeMember>, size: Option<usize>) -> UpgradeView {
    let (batches, later) = split_into_batches(&members, size);
    let id = "u".to_owned();
    let version = "2.0.0".to_owned();
    UpgradeView {
        upgrade: Some(Upgrade { id, version, batches, later, ..Upgrade::default() }),
        members,
    }
}

fn set_phase(view: &mut UpgradeView, index: usize, phase: UpgradePhase) {
    let progress =
        UpgradeProgress { upgrade: "u".to_owned(), phase, reason: "it crashed".to_owned() };
    view.members[index].progress = Some(progress);
    if phase == UpgradePhase::Done {
        view.members[index].build = "2.0.0".to_owned();
    }
}

fn predecessor_name(view: &UpgradeView, index: usize) -> Option<&str> {
    view.member_to_wait_for(view.members[index].id).map(|member| member.name.as_str())
}

fn messages(view: &UpgradeView) -> Vec<String> {
    view.problems().into_iter().map(|problem| problem.message).collect()
}

#[test]
fn first_full_member_of_each_architecture_goes_alone() {
    let mut members: Vec<_> = (0..12).map(member).collect();
    members[0].role = Role::Worker;
    members[3].architecture = "aarch64".to_owned();
    members[4].status = Status::Failed;
    members[5].takes_upgrades = false;
    members[6].progress = None;
    let (batches, later) = split_into_batches(&members, None);
    let ids = |numbers: &[u64]| numbers.iter().map(|number| member(*number).id).collect::<Vec<_>>();
    assert_eq!(batches, [&[1][..], &[3], &[2, 7], &[8, 9], &[10, 11], &[0]].map(ids));
    assert_eq!(later, ids(&[4, 5, 6]).into_iter().collect());
}

#[test]
fn member_that_is_away_is_passed_over_unless_it_was_switching_or_nobody_has_tried_the_binary() {
    let mut view = started((0..3).map(member).collect(), None);
    view.members[0].status = Status::Failed;
    assert_eq!(predecessor_name(&view, 1), Some("m0"));
    view.members[0].status = Status::Alive;
    set_phase(&mut view, 0, UpgradePhase::Done);
    assert_eq!((predecessor_name(&view, 1), predecessor_name(&view, 2)), (None, Some("m1")));
    view.members[1].status = Status::Failed;
    assert_eq!((predecessor_name(&view, 2), view.pending().len()), (None, 1));
    set_phase(&mut view, 1, UpgradePhase::Restarting);
    assert_eq!((predecessor_name(&view, 2), view.failure()), (Some("m1"), None));
    assert!(
        messages(&view)
            .iter()
            .any(|message| message.ends_with("m1: unreachable since the agent restarted"))
    );
}

#[test]
fn word_of_a_worker_does_not_replace_the_first_member() {
    let mut members: Vec<_> = (0..3).map(member).collect();
    members[2].role = Role::Worker;
    let mut view = started(members, None);
    view.members[0].status = Status::Failed;
    set_phase(&mut view, 2, UpgradePhase::Done);
    assert_eq!(predecessor_name(&view, 1), Some("m0"));
}

#[test]
fn worker_that_fails_or_stalls_holds_up_only_workers() {
    let mut members: Vec<_> = (0..5).map(member).collect();
    members[2].status = Status::Failed;
    members[3].role = Role::Worker;
    members[3].architecture = "invented".to_owned();
    members[4].role = Role::Worker;
    let mut view = started(members, None);
    set_phase(&mut view, 0, UpgradePhase::Done);

    set_phase(&mut view, 3, UpgradePhase::Failed);
    assert_eq!(view.failure_for(Role::Full), None);
    assert_eq!(view.failure_for(Role::Worker).as_deref(), Some("m3: it crashed"));
    assert_eq!(predecessor_name(&view, 1), None);
    assert_eq!(format_member_names(&view.pending()), "m1");

    // The full member that was away follows the last batch.
    set_phase(&mut view, 1, UpgradePhase::Done);
    set_phase(&mut view, 3, UpgradePhase::Restarting);
    assert_eq!(predecessor_name(&view, 2), None);
    assert_eq!(predecessor_name(&view, 4), Some("m3"));
}

#[test]
fn failure_stops_only_the_upgrade_in_which_it_happened() {
    let mut view = started((0..2).map(member).collect(), None);
    set_phase(&mut view, 0, UpgradePhase::Failed);
    let stopped =
        "the upgrade to raptor 2.0.0 has stopped at m0: it crashed (not upgraded: m0, m1)";
    assert_eq!(messages(&view), [stopped]);
    view.upgrade.as_mut().unwrap().id = "again".to_owned();
    assert_eq!(view.failure(), None);
}

#[test]
fn newer_binary_is_replaced_only_with_consent_and_a_newcomer_only_if_it_is_older() {
    let mut upgrade = started(vec![member(0)], None).upgrade.unwrap();
    let with = |number, build: &str| UpgradeMember { build: build.to_owned(), ..member(number) };
    assert!(upgrade.applies_to(&with(0, "2.0.0")) && !upgrade.applies_to(&with(0, "3.0.0")));
    upgrade.is_downgrade = true;
    assert!(upgrade.applies_to(&with(0, "3.0.0")) && upgrade.applies_to(&with(9, "1.0.0")));
    assert!(!upgrade.applies_to(&with(9, "2.0.0")) && !upgrade.applies_to(&with(9, "3.0.0")));
}

#[test]
fn members_that_lag_are_named_with_or_without_an_upgrade() {
    let mut view = started((0..3).map(member).collect(), None);
    set_phase(&mut view, 0, UpgradePhase::Done);
    view.members[1].takes_upgrades = false;
    view.members[2].status = Status::Failed;
    let start = "the upgrade to raptor 2.0.0 is not done on";
    assert_eq!(
        messages(&view),
        [format!("{start} m1: {REASON_UPGRADES_DISABLED}"), format!("{start} m2: unreachable")]
    );
    view.upgrade = None;
    assert_eq!(messages(&view), ["raptor 1.0.0 on m1, m2 is older than 2.0.0 on other members"]);
    view.members[0].role = Role::Worker;
    assert_eq!(messages(&view), [""; 0]);
}

#[test]
fn later_of_two_upgrades_counts_and_the_rest_of_a_removed_one_does_not() {
    let at = |id: &str, millis| Upgrade {
        id: id.to_owned(),
        at: Timestamp::from_millis(millis),
        ..Upgrade::default()
    };
    let section = json!({"a": at("a", 2), "b": at("b", 1), "c": {"stopped": "m0: it crashed"}});
    assert_eq!(Upgrade::latest(&section).unwrap().id, "a");
}

proptest! {
    /// Members upgrade in a random order, and randomly become unreachable and return.
    #[test]
    fn first_member_goes_alone_and_all_end_up_upgraded(
        count in 1..12u64,
        size in 1..4usize,
        steps in prop::collection::vec((0..12usize, prop::bool::weighted(0.2)), 0..80),
    ) {
        let mut view = started((0..count).map(member).collect(), Some(size));
        let upgrade = view.upgrade.clone().unwrap();
        let count = view.members.len();
        let calm = (0..count * count * 3).map(|index| (index, false));
        for (index, leaves) in steps.into_iter().chain(calm) {
            let index = index % count;
            let phase = upgrade.phase_of(&view.members[index]);
            view.members[index].status = if leaves { Status::Failed } else { Status::Alive };
            if !leaves && phase.is_switching() {
                set_phase(&mut view, index, UpgradePhase::Done);
            } else if !leaves && phase == UpgradePhase::Idle && predecessor_name(&view, index).is_none() {
                let is_first_done = upgrade.phase_of(&view.members[0]) == UpgradePhase::Done;
                prop_assert!(index == 0 || is_first_done);
                set_phase(&mut view, index, UpgradePhase::Restarting);
            }
        }
        prop_assert!(view.pending().is_empty() && view.problems().is_empty());
    }
}
