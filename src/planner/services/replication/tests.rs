//! Tests of replication, retention, recovery and failover, with an app `shop` that has one
//! replicated volume.

use std::sync::Arc;

use raptor_model::identity::testing::key;
use raptor_model::lease::{Grantors, Lease, LeaseReport};
use raptor_model::service::Mount;
use raptor_model::snapshot::{
    MemberReplicationReport, OmissionReason, OwnerReplicationReport, RepositoryId, SnapshotKind,
    SnapshotVolume,
};
use raptor_model::volume_history::{AppVolumeHistories, DataOrigin, RestoredFork};
use raptor_model::{
    AppIntent, DataOwnership, MemberAttributes, Name, Role, ServiceSpec, Timestamp,
};
use serde_json::json;

use super::*;
use crate::host_groups::HostGroups;
use crate::services::failover::{
    UnreachableOwner, effective_failover_ms, has_fresh_copies, keep_tasks_until_release,
    lease_terms, plan_failover, shared_volume_obstacle, tenure,
};
use crate::services::forks::is_fork_restored;

mod new_owner;
mod project_paths;
mod workers;

const MINUTE: Duration = Duration::from_secs(60);

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

/// Returns the time that is `minutes` after 2026-12-29 14:00 UTC.
fn at(minutes: u32) -> Timestamp {
    Timestamp::from_millis(1_798_552_800_000).after(MINUTE * minutes)
}

/// Returns an app whose service `db` writes `shop_db`, `shop_cache`, `photos` and `/srv`.
///
/// All data is on member 1, whose standby is member 2.
fn shop() -> AppRecord {
    let volume = |name: &str| json!({"target": name, "source": {"type": "volume", "name": name}});
    let path = json!({"target": "srv", "source": {"type": "host_path", "path": "/srv"}});
    let mounts: Vec<Mount> =
        serde_json::from_value(json!([volume("db"), volume("cache"), volume("photos"), path]))
            .unwrap();
    let spec = json!({
        "name": "shop",
        "services": {"db": ServiceSpec { mounts, ..ServiceSpec::default() }},
        "volumes": {"db": {}, "cache": {}, "photos": {"name": "photos", "external": true}},
        "copy_policies": {"cache": {"copies": 0}},
    });
    AppRecord {
        intent: AppIntent {
            desired: "a".into(),
            revisions: [("a".into(), spec.to_string().into())].into(),
            ..AppIntent::default()
        },
        ownership: DataOwnership {
            standbys: [(node(1), [node(2)].into())].into(),
            ..DataOwnership::default()
        },
        owners: ["shop_db", "shop_cache", "photos", "/srv"].map(|key| (key.into(), node(1))).into(),
        ..AppRecord::default()
    }
}

fn snapshot(minute: u32, epoch: u64) -> Snapshot {
    let volume = SnapshotVolume { epoch, ..SnapshotVolume::default() };
    Snapshot {
        id: minute.to_string(),
        at: at(minute),
        current_at: at(minute),
        volumes: [("shop_db".to_owned(), volume)].into(),
        ..Snapshot::default()
    }
}

fn repository(owner: u64, holder: u64, snapshots: Vec<Snapshot>) -> RepositoryReport {
    let id = RepositoryId { app: "shop".into(), owner: node(owner) };
    RepositoryReport { id, holder: node(holder), snapshots, notice: None }
}

fn member(number: u64, role: Role) -> MemberAttributes {
    let name = format!("m{number}").parse().unwrap();
    MemberAttributes { id: node(number), name, role, labels: [].into() }
}

/// Returns [`shop`] after `shop_db` has changed its owner. Each change is
/// `(epoch, old owner, new owner)`.
fn recovered(changes: &[(u64, u64, u64)]) -> AppRecord {
    let first = Generation {
        epoch: 0,
        owner: node(1),
        previous_owner: None,
        origin: DataOrigin::Unrelated,
        app_removed_at: None,
        stored_in: None,
    };
    let mut history = VolumeHistory::default();
    for &(epoch, from, to) in changes {
        let previous_owner = Some(node(from));
        let generation = Generation { epoch, owner: node(to), previous_owner, ..first.clone() };
        history.generations.insert(generation.id(), generation);
    }
    history.generations.insert(first.id(), first);

    let histories = [("shop_db".into(), history)].into();
    shop().with_volume_histories(AppVolumeHistories { histories, ..AppVolumeHistories::default() })
}

#[test]
fn only_own_volumes_are_copied_and_the_rest_is_named() {
    let record = shop();
    let [group] = &volume_groups(&"shop".into(), &record)[..] else { panic!() };
    let names: Vec<&str> = group.volumes.iter().map(|volume| volume.name.as_str()).collect();
    assert_eq!(
        (names, group.required_standbys(), group.interval()),
        (vec!["shop_db"], 1, 5 * MINUTE)
    );
    let data = copy_exclusions_by_name(&record, record.current_specs().next().unwrap());
    let expected = [
        ("/srv", Some(Exclusion::NeedsConsent)),
        ("photos", Some(Exclusion::External)),
        ("shop_cache", Some(Exclusion::SwitchedOff)),
        ("shop_db", None),
    ];
    assert_eq!(data, expected.map(|(name, reason)| (name.to_owned(), reason)).into());
}

#[test]
fn snapshot_of_a_deleted_volume_is_no_copy_of_its_namesake() {
    let mut record = recovered(&[(1, 1, 1), (2, 1, 1)]);
    let generations = &mut record.data.histories.get_mut("shop_db").unwrap().generations;
    let id = |epoch| Generation::id_of(epoch, node(1));
    generations.get_mut(&id(1)).unwrap().origin = DataOrigin::Ended { parent: id(0) };
    generations.get_mut(&id(2)).unwrap().origin = DataOrigin::Recreated { parent: id(1) };
    let volume = &volumes_of(&"shop".into(), &record)[0];
    let is_copy = |epoch| {
        latest_copy(&record, volume, &[repository(1, 2, vec![snapshot(5, epoch)])]).is_some()
    };
    assert_eq!([0, 2].map(is_copy), [false, true]);
}

#[test]
fn volume_that_was_deleted_since_its_snapshots_is_restored_and_not_recovered() {
    let mut record = recovered(&[(1, 1, 1), (2, 1, 1)]);
    let generations = &mut record.data.histories.get_mut("shop_db").unwrap().generations;
    let id = |epoch| Generation::id_of(epoch, node(1));
    generations.get_mut(&id(2)).unwrap().origin = DataOrigin::Recreated { parent: id(1) };
    let apps = [("shop".into(), record.into())].into();
    let repositories = [repository(1, 2, vec![snapshot(5, 0)])];
    let members = [member(1, Role::Full), member(2, Role::Full)];

    let error = |members| {
        let plan = plan_recovery(&apps, "shop_db", members, None, &repositories, true);
        plan.unwrap_err().to_string()
    };

    assert!(error(&members).contains("run `raptor volume restore shop_db --at"));
    assert!(error(&members[1..]).contains("--node NAME`, and then `raptor volume restore shop_db"));
}

#[test]
fn uncopied_volume_whose_member_has_left_has_a_remedy() {
    let mut record = shop();
    record.owners.retain(|key, _| key.as_str() == "shop_cache");

    let (_, problems) = assess_replication(&"shop".into(), &record, &BTreeMap::new(), at(1));

    let [problem] = &problems[..] else { panic!("{problems:?}") };
    assert!(
        problem.remedy.to_string().contains("`raptor volume create shop_cache --node NAME`"),
        "{problem}"
    );
}

#[test]
fn kept_volume_keeps_its_last_snapshot_until_it_is_deleted() {
    let own = repository(1, 2, vec![snapshot(5, 0)]);
    let after_a_month = |record: &AppRecord| {
        let needed = unreplaced_copies(record, &own, &[]);
        let mut snapshots = own.snapshots.clone();
        expire_snapshots(&mut snapshots, &RetentionInput { now: at(30 * 24 * 60), needed });
        snapshots.len()
    };

    let mut removed = AppRecord { intent: AppIntent::default(), ..recovered(&[]) };
    assert_eq!(after_a_month(&removed), 1);
    assert!(kept_volumes(&"shop".into(), &shop()).is_empty());

    removed.owners.remove("shop_db");
    assert_eq!(after_a_month(&removed), 0);
}

#[test]
fn snapshot_of_a_kept_volume_is_outdated_by_a_restore() {
    let state = |record: AppRecord, repositories: &[RepositoryReport]| {
        let removed = AppRecord { intent: AppIntent::default(), ..record };
        let groups =
            kept_volume_groups(&"shop".into(), &removed, |volume| volume.name == "shop_db");
        kept_copy_state(&removed, &groups[0].volumes[0], repositories)
    };
    let saved = Snapshot { kind: SnapshotKind::BeforeRestore, ..snapshot(7, 0) };
    let on_standby = |snapshots| [repository(1, 2, snapshots)];

    assert_eq!(state(recovered(&[]), &[]), KeptCopyState::Missing);
    assert_eq!(state(recovered(&[]), &on_standby(vec![snapshot(5, 0)])), KeptCopyState::Current);
    let restored = on_standby(vec![snapshot(5, 0), saved.clone()]);
    assert_eq!(state(recovered(&[]), &restored), KeptCopyState::Outdated);
    let copied_again = on_standby(vec![snapshot(5, 0), saved, snapshot(8, 0)]);
    assert_eq!(state(recovered(&[]), &copied_again), KeptCopyState::Current);
    assert_eq!(state(recovered(&[(1, 1, 3)]), &copied_again), KeptCopyState::Outdated);
}

#[test]
fn kept_volume_gets_a_new_copy_once_its_standby_is_lost() {
    let assess = |holders: &[u64], available: &[u64], awaited: &[u64]| {
        let mut removed = AppRecord { intent: AppIntent::default(), ..recovered(&[]) };
        for holder in holders {
            let kept = removed.data.kept_snapshots.entry(node(*holder)).or_default();
            kept.volumes.insert("shop_db".to_owned());
        }
        let members = StorageMembers {
            available: available.iter().copied().map(node).collect(),
            awaited: awaited.iter().copied().map(node).collect(),
            host_groups: &HostGroups::default(),
        };
        let groups =
            kept_volume_groups(&"shop".into(), &removed, |volume| volume.name == "shop_db");
        assess_kept_group(&removed, &groups[0], &members)
    };
    let snapshot_on = |holder, lost: &[u64]| KeptProtection::NeedsSnapshot {
        holder: node(holder),
        lost: lost.iter().copied().map(node).collect(),
    };

    assert_eq!(assess(&[2], &[1, 2, 3], &[]), KeptProtection::Complete);
    assert_eq!(assess(&[2], &[1, 3], &[2]), KeptProtection::AwaitsHolder);
    assert_eq!(assess(&[2], &[1, 3], &[]), snapshot_on(3, &[2]));
    assert_eq!(assess(&[2], &[1], &[]), KeptProtection::NoHolder);
    // An earlier standby may have only old snapshots.
    assert_eq!(assess(&[2, 4], &[1, 3, 4, 5], &[]), snapshot_on(4, &[2]));
    assert_eq!(assess(&[1, 2], &[1, 2, 3], &[]), snapshot_on(2, &[]));
    // A cluster of one member has grown.
    assert_eq!(assess(&[1], &[1], &[]), KeptProtection::Complete);
    assert_eq!(assess(&[1], &[1, 2], &[]), snapshot_on(2, &[]));
}

#[test]
fn only_the_latest_owner_starts_a_task_with_a_volume_that_has_changed_hands() {
    let is_refused = |record: &AppRecord, name: &str, number| {
        has_volume_moved_away(
            &"shop".into(),
            record,
            &"db".into(),
            &[name.to_owned()],
            node(number),
        )
    };
    let moved = recovered(&[(1, 1, 2)]);
    assert_eq!([1, 2].map(|number| is_refused(&moved, "shop_db", number)), [true, false]);
    assert!(!is_refused(&moved, "shop_cache", 2) && !is_refused(&shop(), "shop_db", 2));
}

#[test]
fn later_owner_counts_for_a_document_that_is_older_than_its_snapshots() {
    let record = shop();
    let apps = [("shop".into(), shop().into())].into();
    let volume = &volume_groups(&"shop".into(), &record)[0].volumes[0];
    for (minute, expected) in [(9, "9"), (1, "5")] {
        let mut repositories =
            [repository(1, 2, vec![snapshot(5, 0)]), repository(2, 3, vec![snapshot(minute, 1)])];
        reattribute_repositories(&apps, &mut repositories);
        assert_eq!(latest_copy(&record, volume, &repositories).unwrap().1.id, expected);
    }
}

#[test]
fn long_interval_of_one_volume_does_not_slow_down_the_others() {
    let interval = |every_ms: u64| {
        let mut record = shop();
        let spec = record.intent.revisions.values().next().unwrap().to_string();
        let spec = spec.replace(r#""copies":0"#, &format!(r#""every_ms":{every_ms}"#));
        record.intent.revisions = [("a".into(), spec.into())].into();
        volume_groups(&"shop".into(), &record)[0].interval()
    };
    assert_eq!([interval(60_000), interval(3_600_000)], [MINUTE, 5 * MINUTE]);
}

#[test]
fn recovery_never_goes_by_the_clock_of_a_member_that_has_lost() {
    let record = recovered(&[(1, 1, 2)]);
    let volume = &volumes_of(&"shop".into(), &record)[0];
    let fork = Snapshot { kind: SnapshotKind::Fork, ..snapshot(50, 1) };
    let damaged = Snapshot { is_damaged: true, ..snapshot(52, 1) };
    let repositories = [
        repository(1, 3, vec![snapshot(1440, 0)]),
        // The clock of the repository's member was set back between the first two snapshots.
        repository(2, 3, vec![snapshot(9, 1), snapshot(8, 1), fork, damaged]),
        repository(5, 3, vec![snapshot(60, 9)]),
    ];
    assert_eq!(latest_copy(&record, volume, &repositories).unwrap().1.id, "8");
    assert_eq!(
        latest_copy(&record, volume, [&repositories[0], &repositories[2]]).unwrap().1.id,
        "1440"
    );
}

#[test]
fn copy_of_an_owner_from_before_the_volume_came_back_is_older_than_that_of_the_owner_between() {
    let repositories =
        [repository(1, 3, vec![snapshot(1, 0)]), repository(2, 3, vec![snapshot(5, 1)])];
    // In the last case, the owner continues with its data after its lease has expired.
    for (changes, expected) in
        [(&[(1, 1, 2), (2, 2, 1)][..], "5"), (&[(1, 1, 2), (2, 2, 2)], "5"), (&[(1, 1, 1)], "1")]
    {
        let record = recovered(changes);
        let volume = &volumes_of(&"shop".into(), &record)[0];
        assert_eq!(latest_copy(&record, volume, &repositories).unwrap().1.id, expected);
    }
}

#[test]
fn recovery_takes_copies_empties_caches_and_names_what_stays_behind() {
    let apps: AppRecords = [("shop".into(), shop().into())].into();
    let members = [
        member(3, Role::Full),
        member(2, Role::Full),
        member(4, Role::Worker),
        member(1, Role::Full),
    ];
    let repositories = [repository(1, 2, vec![snapshot(4, 0)])];
    let plan =
        |count: usize, wanted: Option<u64>, repositories: &[RepositoryReport], is_missing| {
            plan_recovery(
                &apps,
                "shop_db",
                &members[..count],
                wanted.map(node),
                repositories,
                is_missing,
            )
        };
    let found = plan(3, None, &repositories, false).unwrap();
    let copies: Vec<_> =
        found.volumes.iter().map(|volume| (volume.name.as_str(), volume.copy.is_some())).collect();
    assert_eq!((found.owner, copies), (node(2), vec![("shop_db", true), ("shop_cache", false)]));
    assert_eq!(found.stranded, ["/srv".to_owned(), "photos".to_owned()].into());
    let by_name = |name| plan_recovery(&apps, name, &members[..3], None, &repositories, false);
    assert_eq!((by_name("shop_cache"), by_name("photos").is_err()), (Ok(found), true));
    assert_eq!(plan(3, Some(3), &repositories, false).unwrap().owner, node(3));
    assert!(plan(3, Some(4), &repositories, false).unwrap_err().to_string().contains("worker"));
    assert!(
        plan(3, None, &[], false)
            .unwrap_err()
            .to_string()
            .contains("no reachable member has a copy")
    );
    assert!(
        plan(4, None, &repositories, false)
            .unwrap_err()
            .to_string()
            .contains("on m1, which is reachable")
    );
    let in_place = plan(4, None, &repositories, true).unwrap();
    assert_eq!((in_place.owner, in_place.volumes.len(), in_place.stranded.len()), (node(1), 1, 0));
}

/// Returns the problems that `status` shows at `minute`. Without a report, the owner `a` is
/// unreachable since 14:07.
fn problems(
    own: Option<OwnerReplicationReport>,
    snapshots: Vec<Snapshot>,
    minute: u32,
) -> Vec<String> {
    let names: [Name; 2] = ["a", "b"].map(|name| name.parse().unwrap());
    let owner = own.map(|own| MemberReplicationReport {
        owned: [("shop".into(), own)].into(),
        ..MemberReplicationReport::default()
    });
    let standby = MemberReplicationReport {
        repositories: vec![repository(1, 2, snapshots)],
        ..MemberReplicationReport::default()
    };
    let silent_since = if owner.is_none() { Some(at(7)) } else { None };
    let members = [
        (
            node(1),
            MemberWithCopyReport {
                name: &names[0],
                report: owner.as_ref(),
                unreachable_since: silent_since,
            },
        ),
        (
            node(2),
            MemberWithCopyReport {
                name: &names[1],
                report: Some(&standby),
                unreachable_since: None,
            },
        ),
    ];
    let (_, problems) = assess_replication(&"shop".into(), &shop(), &members.into(), at(minute));
    problems.iter().map(|problem| format!("{:?}: {problem}", problem.severity)).collect()
}

#[test]
fn unreachable_standby_is_suggested_before_an_empty_volume() {
    let names: [Name; 2] = ["a", "b"].map(|name| name.parse().unwrap());
    let dead = |name| MemberWithCopyReport { name, report: None, unreachable_since: Some(at(7)) };
    let members = [(node(1), dead(&names[0])), (node(2), dead(&names[1]))];

    let (_, problems) = assess_replication(&"shop".into(), &shop(), &members.into(), at(8));
    let expected = "bring back b, which should have a copy of shop_db; as a last resort, run `raptor volume create";
    assert!(problems[0].remedy.to_string().contains(expected), "{problems:?}");
}

#[test]
fn status_says_how_old_the_copy_really_is() {
    let own = OwnerReplicationReport {
        since: [(node(2), at(0))].into(),
        copied_at: [(node(2), at(14))].into(),
        ..OwnerReplicationReport::default()
    };
    assert_eq!(problems(Some(own.clone()), vec![snapshot(4, 0)], 14), Vec::<String>::new());
    assert_eq!(problems(Some(own.clone()), Vec::new(), 10), Vec::<String>::new());
    let failing = OwnerReplicationReport {
        errors: [(node(2), "it is full; free space".into())].into(),
        ..own.clone()
    };
    let missing = OwnerReplicationReport {
        left_out: [("shop_db".into(), OmissionReason::Missing)].into(),
        ..own.clone()
    };
    let fork = Snapshot { kind: SnapshotKind::Fork, name: "fork-a".to_owned(), ..snapshot(4, 0) };
    for (own, snapshots, minute, expected) in [
        (
            None,
            vec![snapshot(4, 0)],
            8,
            "Problem: shop_db: a is unreachable. b has a copy from 14:04:00 UTC; if a will not return, \
             run `raptor volume recover shop_db` to continue from the copy of 14:04:00 UTC, without the \
             later writes",
        ),
        (
            None,
            Vec::new(),
            1500,
            "No reachable member has a copy; if a will not return, run `raptor volume create shop_db",
        ),
        (
            Some(own.clone()),
            vec![snapshot(4, 0)],
            15,
            "Problem: shop_db: the copy on b is from 14:04:00",
        ),
        (
            Some(own.clone()),
            vec![Snapshot { is_damaged: true, ..snapshot(4, 0) }],
            5,
            "Warning: shop_db: b has no copy yet: its copy is damaged",
        ),
        (Some(own.clone()), Vec::new(), 11, "Problem: shop_db: b has no copy yet"),
        (
            Some(failing),
            vec![snapshot(4, 0)],
            9,
            "Warning: shop_db: the copy on b is from 14:04:00 UTC: it is full; free",
        ),
        (
            Some(missing),
            vec![snapshot(4, 0)],
            5,
            "Problem: shop_db is missing on a. b has a copy from",
        ),
        (
            Some(own),
            vec![snapshot(4, 0), fork],
            5,
            "Problem: shop_db: a had diverging writes. They are kept as fork-a",
        ),
    ] {
        let found = problems(own, snapshots, minute);
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
}

#[test]
fn hint_for_a_fork_names_every_volume_that_forgetting_deletes() {
    let mut fork =
        Snapshot { kind: SnapshotKind::Fork, name: "fork-a".to_owned(), ..snapshot(4, 0) };
    fork.volumes.insert("shop_up".to_owned(), SnapshotVolume::default());

    let found = problems(None, vec![fork], 8).concat();

    assert!(
        found.contains("unpacks only shop_db, so repeat it with another name for shop_up"),
        "{found}"
    );
}

#[test]
fn fork_is_adopted_only_while_all_of_its_volumes_continue_from_it() {
    let mut fork = Snapshot { name: "fork-a".to_owned(), ..snapshot(4, 0) };
    let mut record = recovered(&[(1, 1, 2)]);
    assert!(!is_fork_restored(&"shop".into(), &record, &fork));

    let restored =
        RestoredFork { name: fork.name.clone(), generation: Generation::id_of(1, node(2)) };
    record.data.restored_forks.insert("shop_db".into(), restored);
    assert!(is_fork_restored(&"shop".into(), &record, &fork));

    let mut recovered_again = recovered(&[(1, 1, 2), (2, 2, 3)]);
    recovered_again.data.restored_forks.clone_from(&record.data.restored_forks);
    assert!(!is_fork_restored(&"shop".into(), &recovered_again, &fork));

    fork.volumes.insert("shop_cache".to_owned(), SnapshotVolume::default());
    assert!(!is_fork_restored(&"shop".into(), &record, &fork));
}

#[test]
fn copy_on_the_host_of_the_owner_is_no_protection() {
    let names: [Name; 2] = ["a", "b"].map(|name| name.parse().unwrap());
    let report = MemberReplicationReport {
        repositories: vec![repository(1, 2, vec![snapshot(4, 0)])],
        ..MemberReplicationReport::default()
    };
    let members = BTreeMap::from([
        (node(1), MemberWithCopyReport { name: &names[0], report: None, unreachable_since: None }),
        (
            node(2),
            MemberWithCopyReport {
                name: &names[1],
                report: Some(&report),
                unreachable_since: None,
            },
        ),
    ]);
    let (mut statuses, _) = assess_replication(&"shop".into(), &shop(), &members, at(5));
    let mut host_groups = HostGroups::default();

    assert_eq!(
        assess_protection(&"shop".into(), &shop(), &members, &host_groups, &mut statuses),
        []
    );
    assert_eq!(statuses[0].protected_at, Some(at(4)));
    assert_eq!(statuses[0].protected_by, names[1..]);

    host_groups.record_same_host(node(1), node(2));
    let alone = AppRecord {
        ownership: DataOwnership {
            standbys: [(node(1), [node(1)].into())].into(),
            ..shop().ownership
        },
        ..shop()
    };
    let mut bereft = alone.clone();
    bereft.ownership.replicating_members.insert(node(1));
    let problems =
        assess_protection(&"shop".into(), &bereft, &members, &host_groups, &mut statuses);
    assert!(!problems[0].is_warning(), "the volume had a standby");

    for record in [shop(), alone] {
        let warnings =
            assess_protection(&"shop".into(), &record, &members, &host_groups, &mut statuses);
        assert!(warnings[0].is_warning());
        assert!(warnings[0].to_string().contains("no standby on another host"));
        assert!(statuses[0].protected_at.is_none() && statuses[0].protected_by.is_empty());
    }
}

#[test]
fn worker_cannot_report_unsaved_writes_of_an_app_that_it_never_owned() {
    let name: Name = "vps".parse().unwrap();
    let lie = OwnerReplicationReport {
        fork_error: Some("forged".to_owned()),
        ..OwnerReplicationReport::default()
    };
    let report = MemberReplicationReport {
        owned: [("shop".into(), lie)].into(),
        ..MemberReplicationReport::default()
    };
    let worker =
        MemberWithCopyReport { name: &name, report: Some(&report), unreachable_since: None };

    let (_, problems) =
        assess_replication(&"shop".into(), &shop(), &[(node(9), worker)].into(), at(1));

    assert!(problems.iter().all(|problem| !problem.to_string().contains("forged")), "{problems:?}");
}

#[test]
fn restarted_owner_does_not_say_that_a_silent_standby_has_no_copy() {
    let names: [Name; 2] = ["a", "b"].map(|name| name.parse().unwrap());
    let owned = [("shop".into(), OwnerReplicationReport::default())].into();
    let report = MemberReplicationReport { owned, ..MemberReplicationReport::default() };
    let members = [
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
            MemberWithCopyReport { name: &names[1], report: None, unreachable_since: Some(at(0)) },
        ),
    ];
    let (_, problems) = assess_replication(&"shop".into(), &shop(), &members.into(), at(1));
    assert!(
        problems[0].to_string().contains("the age of the copy on b is unknown"),
        "{problems:?}"
    );
}

#[test]
fn history_thins_out_and_keeps_what_an_operator_must_decide_on() {
    let named = |minute, kind| Snapshot { kind, ..snapshot(minute, 0) };
    let mut snapshots = vec![named(0, SnapshotKind::Fork), named(1, SnapshotKind::Manual)];
    snapshots.extend((2..9).map(|minute| named(minute, SnapshotKind::BeforeDeploy)));
    let mut retention =
        RetentionInput { needed: ["shop_db".to_owned()].into(), ..RetentionInput::default() };
    for minute in (10..20 * 1440).step_by(5) {
        snapshots.push(snapshot(minute, 0));
        retention.now = at(minute);
        expire_snapshots(&mut snapshots, &retention);
    }
    let count = |snapshots: &[Snapshot], kind| {
        snapshots.iter().filter(|snapshot| snapshot.kind == kind).count()
    };
    // The newest snapshot counts for all three periods, and yesterday's last snapshot is also an
    // hourly snapshot.
    assert_eq!(count(&snapshots, SnapshotKind::Scheduled), 6 + 23 + 5);
    assert_eq!(count(&snapshots, SnapshotKind::BeforeDeploy), 5);

    let kept_ids = |retention: RetentionInput| {
        let mut snapshots = snapshots.clone();
        for _ in 0..10 {
            expire_snapshots(&mut snapshots, &retention);
        }
        snapshots.into_iter().map(|snapshot| snapshot.id).collect::<Vec<_>>()
    };
    let unneeded_at = |minute| RetentionInput { now: at(minute), needed: [].into() };
    assert_eq!(kept_ids(RetentionInput { now: at(1_000_000), ..retention }).len(), snapshots.len());
    assert_eq!(kept_ids(unneeded_at(28_795 + 7 * 1440 - 1)), ["0", "1", "28795"]);
    assert_eq!(kept_ids(unneeded_at(28_795 + 7 * 1440)), ["0", "1"]);
}

#[test]
fn last_snapshot_of_a_missing_volume_is_not_pushed_out_by_the_others() {
    let without = |minute| Snapshot {
        volumes: [("other".to_owned(), SnapshotVolume::default())].into(),
        ..snapshot(minute, 0)
    };
    let mut snapshots: Vec<_> = [snapshot(0, 0)].into_iter().chain((1..20).map(without)).collect();
    let needed = ["shop_db".to_owned(), "other".to_owned()].into();
    expire_snapshots(&mut snapshots, &RetentionInput { now: at(20), needed });
    assert_eq!((snapshots.len(), snapshots[0].id.as_str()), (7, "0"));
}

#[test]
fn last_whole_snapshot_is_not_pushed_out_by_incomplete_snapshots() {
    let mut snapshots: Vec<Snapshot> = (0..20).map(|minute| snapshot(minute, 0)).collect();
    for later in &mut snapshots[1..] {
        later.volumes.get_mut("shop_db").unwrap().is_incomplete = true;
    }
    expire_snapshots(
        &mut snapshots,
        &RetentionInput { now: at(20), needed: ["shop_db".to_owned()].into() },
    );
    assert_eq!(snapshots[0].id, "0");
}

#[test]
fn last_snapshot_before_a_volume_was_emptied_stays_for_a_week() {
    let mut snapshots = Vec::new();
    let needed = BTreeSet::from(["shop_db".to_owned()]);
    for minute in 0..8 * 1440 {
        let size_bytes = if minute == 3 || minute == 4 { 0 } else { 1000 };
        let volumes =
            [("shop_db".to_owned(), SnapshotVolume { size_bytes, ..SnapshotVolume::default() })];
        snapshots.push(Snapshot { volumes: volumes.into(), ..snapshot(minute, 0) });
        expire_snapshots(
            &mut snapshots,
            &RetentionInput { now: at(minute), needed: needed.clone() },
        );
        assert_eq!(
            snapshots.iter().any(|snapshot| snapshot.id == "2"),
            (2..2 + 7 * 1440).contains(&minute),
            "{minute}"
        );
    }
}

#[test]
fn shared_volume_is_recovered_once_and_from_its_newest_copy() {
    let mut other = shop();
    let spec = other.intent.revisions.values().next().unwrap().to_string();
    let spec = spec
        .replace(r#""name":"shop""#, r#""name":"blog""#)
        .replace(r#""db":{}"#, r#""db":{"name":"shop_db"}"#);
    other.intent.revisions = [("a".into(), spec.into())].into();
    let mut of_blog = repository(1, 3, vec![snapshot(9, 0)]);
    of_blog.id.app = "blog".into();
    let repositories = [repository(1, 2, vec![snapshot(4, 0)]), of_blog];
    let members = [member(2, Role::Full), member(3, Role::Full)];
    let plan = |own: AppRecord| {
        let apps = [("blog".into(), other.clone().into()), ("shop".into(), own.into())].into();
        let plan = plan_recovery(&apps, "shop_db", &members, None, &repositories, false).unwrap();
        (
            plan.owner,
            plan.volumes[0].copy.clone().map(|(_, _, snapshot)| snapshot.id),
            plan.volumes[0].in_use.clone(),
        )
    };
    assert_eq!(plan(shop()), (node(3), Some("9".to_owned()), None));
    assert_eq!(plan(recovered(&[(1, 1, 2)])), (node(2), None, Some(DataOrigin::Unrelated)));
}

#[test]
fn recovery_avoids_a_different_volume_of_the_same_name() {
    // The other app has moved its own volume from member 4 to the standby.
    let mut stage = recovered(&[(1, 4, 2)]);
    let history = stage.data.histories.get_mut("shop_db").unwrap();
    history.generations.remove(&Generation::id_of(0, node(1)));
    let mut apps: AppRecords =
        [("shop".into(), shop().into()), ("stage".into(), stage.into())].into();
    let repositories = [repository(1, 2, vec![snapshot(4, 0)])];
    let members = [member(2, Role::Full), member(3, Role::Full)];
    let recover = |wanted| plan_recovery(&apps, "shop_db", &members, wanted, &repositories, false);

    let plan = recover(None).unwrap();
    assert_eq!(plan.owner, node(3));
    assert!(plan.volumes[0].copy.is_some());
    assert!(
        recover(Some(node(2))).unwrap_err().to_string().contains("stage has a different volume")
    );

    apps.insert("shop".into(), shop_that_fails_over().into());
    Arc::make_mut(apps.get_mut("stage").unwrap()).owners.remove("shop_cache");
    assert!(
        shared_volume_obstacle(&apps, &"shop".into(), node(1)).unwrap().contains("on the standby")
    );
}

#[test]
fn recovery_avoids_a_former_owner_with_a_leftover() {
    let apps: AppRecords = [("shop".into(), recovered(&[(1, 1, 2)]).into())].into();
    let repositories = [repository(2, 1, vec![snapshot(4, 1)])];
    let members = [member(1, Role::Full), member(3, Role::Full)];
    let recover = |wanted| plan_recovery(&apps, "shop_db", &members, wanted, &repositories, false);

    assert_eq!(recover(None).unwrap().owner, node(3));
    assert_eq!(recover(Some(node(1))).unwrap().owner, node(1));
}

#[test]
fn standby_of_a_silent_owner_counts_as_having_data() {
    let apps: AppRecords = [("shop".into(), shop().into())].into();
    assert_eq!(last_copy_holders(&apps, |_| true), []);
    assert_eq!(last_copy_holders(&apps, |member| member != node(1))[0].0, node(2));
    let named = AppRecord {
        ownership: DataOwnership { snapshot_holders: [node(3)].into(), ..shop().ownership },
        ..shop()
    };
    assert_eq!(last_copy_holders(&[("shop".into(), named.into())].into(), |_| true)[0].0, node(3));
}

/// Returns [`shop`] with `failover: 2m`, and with member 3 as the witness.
fn shop_that_fails_over() -> AppRecord {
    let mut record = shop();
    let mut spec = record.spec(&"a".into()).unwrap().clone();
    spec.copy_policies.entry("db".to_owned()).or_default().failover_ms = Some(120_000);
    spec.services.get_mut("db").unwrap().mounts.truncate(2);
    record.owners.retain(|key, _| key.as_str().starts_with("shop_"));
    record.intent.revisions.insert("b".into(), json!(spec).to_string().into());
    record.ownership.grantors.insert(node(1), (node(2), node(3)).into());
    AppRecord {
        intent: AppIntent { desired: "b".into(), ..record.intent },
        observed: record.observed,
        last_good: Some("b".into()),
        ..record
    }
}

#[test]
fn app_fails_over_only_while_all_its_tasks_have_a_fence() {
    let fails_over = |good: Option<&str>, desired: &str, has_failed: bool| {
        let mut failed = BTreeMap::new();
        if has_failed {
            failed.insert(desired.into(), raptor_model::AttemptFailure::default());
        }
        let last_good = good.map(Into::into);
        let desired = desired.into();
        effective_failover_ms(&AppRecord {
            intent: AppIntent { desired, ..shop_that_fails_over().intent },
            observed: shop_that_fails_over().observed,
            last_good,
            failed,
            ..shop_that_fails_over()
        })
        .is_some()
    };
    assert!(fails_over(Some("b"), "b", false) && fails_over(Some("b"), "a", true));
    assert!(
        !fails_over(None, "b", false)
            && !fails_over(Some("a"), "b", false)
            && !fails_over(Some("b"), "a", false)
    );

    let record = shop_that_fails_over();
    let fingerprint = |revision: &str| {
        let spec = record.spec(&revision.into()).unwrap();
        crate::services::desired::service_targets(&record, spec, &|_| String::new())["db"]
            .fingerprint
            .clone()
    };
    assert_ne!(fingerprint("a"), fingerprint("b"));
    assert_eq!([1, 2].map(|number| tenure(&recovered(&[(1, 1, 2)]), node(number)).losses), [1, 0]);
}

#[test]
fn switching_failover_off_stops_no_task_before_the_lease_is_released() {
    use crate::services::{ServicePlan, Step};

    let drain = vec![Step::Drain { task: "shop.db.1.1".to_owned(), node: node(1) }];
    let steps = |revision: &str, replicas, lease: &LeaseReport| {
        let record = AppRecord {
            intent: AppIntent { desired: revision.into(), ..shop_that_fails_over().intent },
            ..shop_that_fails_over()
        };
        let mut plan = ServicePlan {
            revision: revision.into(),
            steps: drain.clone(),
            replicas: [("db".into(), replicas)].into(),
            ..ServicePlan::default()
        };
        keep_tasks_until_release(&record, node(1), lease, &mut plan);
        plan.steps
    };

    let released = LeaseReport::default();
    let held = LeaseReport { grantors: Some((node(2), node(3)).into()), ..released.clone() };
    let unreachable =
        LeaseReport { silent: [node(2).into(), node(3).into()].into(), ..held.clone() };
    assert_eq!(steps("a", 1, &held), []);
    assert_eq!(steps("a", 1, &released), drain);
    assert!(matches!(steps("a", 1, &unreachable)[..], [Step::Fail { .. }]));

    // Neither `service stop` nor an update that keeps `failover` has to wait.
    assert_eq!(steps("a", 0, &unreachable), drain);
    assert_eq!(steps("b", 1, &unreachable), drain);
}

#[test]
fn failover_needs_silence_and_a_fresh_copy() {
    let record = shop_that_fails_over();
    let terms = lease_terms(&"shop".into(), &record, node(1)).unwrap();
    let plan = |silent: u32, standby: u32| {
        let owner = UnreachableOwner {
            lease: Some(Lease { serial: 1, terms }),
            silence: MINUTE * silent,
            grantor_reachable_for: Some(MINUTE * standby),
        };
        plan_failover(terms, owner).map(|lease| lease.is_some()).ok()
    };
    assert_eq!([plan(2, 1), plan(1, 1), plan(2, 0)], [true, false, false].map(Some));

    let group = &volume_groups(&"shop".into(), &record)[0];
    let repositories = [repository(1, 2, vec![snapshot(4, 0)])];
    assert_eq!(
        [19, 20].map(|minute| has_fresh_copies(&record, group, &repositories, at(minute))),
        [true, false]
    );
    assert!(!has_fresh_copies(&record, group, &[], at(4)));
    let mut apps = AppRecords::from([("shop".into(), record.clone().into())]);
    assert_eq!(shared_volume_obstacle(&apps, &"shop".into(), node(1)), None);
    // The other app uses the same names for its volumes.
    apps.insert("other".into(), shop().into());
    assert!(
        shared_volume_obstacle(&apps, &"shop".into(), node(1))
            .unwrap()
            .contains("the app other also uses shop_")
    );
}

#[test]
fn status_says_whether_a_volume_would_fail_over_and_why_not() {
    let record = shop_that_fails_over();
    let names = ["a", "b", "c"].map(|name| name.parse::<Name>().unwrap());
    let look = |lease: Option<LeaseReport>, error: Option<&str>| {
        let leases = lease.map(|lease| [("shop".into(), lease)].into());
        let owner = leases
            .map(|leases| MemberReplicationReport { leases, ..MemberReplicationReport::default() });
        let repository = repository(1, 2, vec![snapshot(4, 0)]);
        let failover_errors =
            error.map(|error| (repository.id.clone(), error.to_owned())).into_iter().collect();
        let reports = [
            owner,
            Some(MemberReplicationReport {
                repositories: vec![repository],
                ..MemberReplicationReport::default()
            }),
            Some(MemberReplicationReport { failover_errors, ..MemberReplicationReport::default() }),
        ];
        let members = (1..).zip(names.iter().zip(&reports)).map(|(number, (name, report))| {
            let silent_since = if report.is_none() { Some(at(7)) } else { None };
            (
                node(number),
                MemberWithCopyReport {
                    name,
                    report: report.as_ref(),
                    unreachable_since: silent_since,
                },
            )
        });
        let (volumes, problems) =
            assess_replication(&"shop".into(), &record, &members.collect(), at(8));
        let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
        (volumes[0].failover.as_ref().unwrap().is_ready, problems.concat())
    };
    let grantors = Some(record.ownership.grantors[&node(1)]);
    let held = LeaseReport {
        grantors,
        granted_by: [node(2).into(), node(3).into()].into(),
        ..LeaseReport::default()
    };
    assert_eq!(look(Some(held.clone()), None), (true, String::new()));
    let (is_ready, problems) = look(None, None);
    assert!(is_ready && problems.contains("It fails over to b at about 14:08:55"), "{problems}");
    let half = LeaseReport {
        granted_by: [node(2).into()].into(),
        silent: [node(3).into()].into(),
        ..held.clone()
    };
    let expired = LeaseReport { granted_by: [].into(), is_expired: true, ..held.clone() };
    for (lease, error, expected) in [
        (Some(half), None, "cannot fail over: a gets no lease from c"),
        (Some(expired), None, "a has stopped its tasks with data: it gets no lease from b or c"),
        (Some(held), Some("its disk is full"), "cannot fail over: its disk is full"),
        (None, Some("its copy is old"), "It does not fail over: its copy is old"),
    ] {
        let (is_ready, problems) = look(lease, error);
        assert!(!is_ready && problems.contains(expected), "{problems}");
    }
}

fn incomplete_snapshot(minute: u32) -> Snapshot {
    let mut incomplete = snapshot(minute, 0);
    incomplete.volumes.get_mut("shop_db").unwrap().is_incomplete = true;
    incomplete
}

#[test]
fn incomplete_copy_allows_no_failover() {
    let record = shop();
    let group = &volume_groups(&"shop".into(), &record)[0];
    assert!(!has_fresh_copies(
        &record,
        group,
        &[repository(1, 2, vec![incomplete_snapshot(4)])],
        at(4)
    ));
}

#[test]
fn former_standby_keeps_its_copy_until_a_present_standby_has_a_whole_newer_copy() {
    let own = repository(1, 3, vec![snapshot(4, 0)]);
    let is_kept = |holder: u64, copy: Snapshot| {
        unreplaced_copies(&shop(), &own, &[repository(1, holder, vec![copy])]).contains("shop_db")
    };

    assert!(!is_kept(2, snapshot(5, 0)));
    assert!(is_kept(4, snapshot(5, 0)));
    assert!(is_kept(2, snapshot(3, 0)));
    assert!(is_kept(2, incomplete_snapshot(5)));
    assert!(is_kept(2, Snapshot { is_damaged: true, ..snapshot(5, 0) }));
    assert!(is_kept(2, Snapshot { volumes: BTreeMap::new(), ..snapshot(5, 0) }));
}

#[test]
fn witness_on_the_host_of_the_owner_gets_a_warning() {
    let mut record = shop();
    record
        .ownership
        .grantors
        .insert(node(1), Grantors { standby: node(2), witness: node(3).into() });
    let warnings = |host_groups: &HostGroups| {
        assess_protection(&"shop".into(), &record, &[].into(), host_groups, &mut [])
    };

    let mut host_groups = HostGroups::default();
    assert_eq!(warnings(&host_groups), []);

    host_groups.record_same_host(node(1), node(3));
    assert!(warnings(&host_groups)[0].to_string().contains("the witness runs there too"));
}
