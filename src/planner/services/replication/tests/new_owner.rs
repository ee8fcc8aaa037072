//! Tests of how a volume is protected after `shop_db` has moved from member 1 to its standby,
//! member 2.

use super::*;
use crate::services::volumes::{UnusedData, classify_unused_volume};

fn moved() -> AppRecord {
    let mut record = recovered(&[(1, 1, 2)]);
    let generations = &mut record.data.histories.get_mut("shop_db").unwrap().generations;
    generations.get_mut(&Generation::id_of(1, node(2))).unwrap().origin =
        DataOrigin::Move { parent: Generation::id_of(0, node(1)), content: "moved".to_owned() };
    record.ownership.standbys = [(node(2), [node(1)].into())].into();
    record
}

fn snapshot_of_the_move() -> Snapshot {
    let mut last = snapshot(4, 0);
    last.volumes.get_mut("shop_db").unwrap().content = "moved".to_owned();
    last
}

#[test]
fn moved_volume_needs_a_copy_on_a_member_that_stays() {
    let apps: AppRecords = [("shop".into(), moved().into())].into();
    let leaving = BTreeSet::from([node(1)]);
    let holders = BTreeSet::from([1, 2, 3].map(node));
    let missing = |repository: RepositoryReport| {
        missing_copies(&apps, &[repository], &leaving, &holders, &HostGroups::default())
    };

    for useless in [
        repository(2, 1, vec![snapshot(5, 1)]),
        repository(1, 2, vec![snapshot_of_the_move()]),
        repository(1, 3, vec![snapshot(1, 0)]),
    ] {
        assert_eq!(missing(useless)[0].candidates, [node(3)]);
    }
    assert!(missing(repository(1, 3, vec![snapshot_of_the_move()])).is_empty());
    assert!(missing(repository(2, 3, vec![snapshot(5, 1)])).is_empty());
}

#[test]
fn status_warns_until_another_host_has_the_moved_data() {
    let names: [Name; 2] = ["a", "b"].map(|name| name.parse().unwrap());
    let warnings = |snapshots: Vec<Snapshot>| {
        let report = MemberReplicationReport {
            repositories: vec![repository(1, 1, snapshots)],
            ..MemberReplicationReport::default()
        };
        let members = BTreeMap::from([
            (
                node(1),
                MemberWithCopyReport {
                    name: &names[0],
                    report: Some(&report),
                    unreachable_since: None,
                },
            ),
            (
                node(2),
                MemberWithCopyReport { name: &names[1], report: None, unreachable_since: None },
            ),
        ]);
        let (mut statuses, _) = assess_replication(&"shop".into(), &moved(), &members, at(5));
        assess_protection(&"shop".into(), &moved(), &members, &HostGroups::default(), &mut statuses)
    };

    assert!(warnings(Vec::new())[0].to_string().contains("no other host has"));
    assert_eq!(warnings(vec![snapshot(1, 0)]).len(), 1);
    assert!(warnings(vec![snapshot_of_the_move()]).is_empty());
}

#[test]
fn named_snapshot_that_only_the_new_owner_has_is_unprotected() {
    let named = |name: &str| Snapshot { name: name.to_owned(), ..snapshot(1, 0) };
    let repositories = [
        repository(1, 2, vec![named("once"), named("twice"), snapshot(2, 0)]),
        repository(1, 3, vec![named("twice")]),
    ];
    let volumes = volumes_of(&"shop".into(), &moved());

    let found = unprotected_snapshots(&volumes[0], &repositories, &HostGroups::default());

    assert_eq!(found, BTreeSet::from(["once".to_owned()]));
}

#[test]
fn kept_volume_differs_from_the_files_of_its_former_owner() {
    let apps: AppRecords = [("shop".into(), moved().into())].into();

    let found = [1, 2, 3].map(|number| classify_unused_volume(&apps, "shop_db", node(number)));

    assert_eq!(found, [Some(UnusedData::Outdated), Some(UnusedData::Kept), None]);
}
