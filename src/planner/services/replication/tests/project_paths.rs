//! Tests with a project directory whose paths have been on different members.

use raptor_model::AppIntent;

use super::*;

/// Returns an app whose path `./a` starts on member 1, and `./b` on member 2. If `has_moved`,
/// member 2 now has both.
fn project(has_moved: bool) -> AppRecords {
    let mounts = ["./a", "./b"].map(|path| {
        json!({"target": path, "source": {"type": "project", "path": path, "is_written": true}})
    });
    let spec = json!({"name": "shop", "services": {"db": {"mounts": mounts}}});
    let record = AppRecord {
        intent: AppIntent {
            desired: "a".into(),
            revisions: [("a".into(), spec.to_string().into())].into(),
            ..AppIntent::default()
        },
        ..AppRecord::default()
    };

    let mut data = AppVolumeHistories::default();
    let mut add = |path: &str, epoch: u64, owner: u64| {
        let generation = Generation {
            epoch,
            owner: node(owner),
            previous_owner: None,
            origin: DataOrigin::Unrelated,
            app_removed_at: None,
            stored_in: None,
        };
        let history = data.histories.entry(path.into()).or_default();
        history.generations.insert(generation.id(), generation);
    };
    add("./a", 0, 1);
    add("./b", 1, 2);
    if has_moved {
        add("./a", 2, 2);
    }
    [("shop".into(), record.with_volume_histories(data).into())].into()
}

fn copy_by(author: u64, minute: u32, epoch: u64) -> RepositoryReport {
    let taken = SnapshotVolume { epoch, ..SnapshotVolume::default() };
    let volumes = [("shop.project".to_owned(), taken)].into();
    repository(author, 3, vec![Snapshot { volumes, ..snapshot(minute, epoch) }])
}

#[test]
fn snapshot_provides_only_the_paths_that_its_author_owned() {
    let apps = project(true);
    let paths = |copy: RepositoryReport| {
        json!(paths_owned_by_author(&apps["shop"], &copy.id, &copy.snapshots[0]))
    };

    assert_eq!(paths(copy_by(1, 5, 0)), json!(["./a"]));
    assert_eq!(paths(copy_by(2, 5, 1)), json!(["./b"]));
    assert_eq!(paths(copy_by(2, 5, 2)), json!(["./a", "./b"]));
    assert_eq!(paths(copy_by(1, 5, 2)), json!([]));

    let mut fork = copy_by(1, 5, 2);
    fork.snapshots[0].kind = SnapshotKind::Fork;
    assert_eq!(paths(fork), json!(["./a"]));
}

#[test]
fn recovery_takes_each_path_from_its_own_latest_copy() {
    let apps = project(true);
    let members = [member(3, Role::Full)];
    let recover = |repositories: &[RepositoryReport]| {
        let plan = plan_recovery(&apps, "shop.project", &members[..], None, repositories, false);
        let plan = plan.unwrap();
        let parts = plan.volumes.iter().map(|part| (&part.copy.as_ref().unwrap().2.id, &part.keys));
        let parts: BTreeMap<_, _> = parts.collect();
        json!([parts, plan.stranded])
    };
    let repositories = [copy_by(1, 6, 0), copy_by(2, 5, 1), copy_by(2, 7, 2)];

    assert_eq!(recover(&repositories[..1]), json!([{"6": ["./a"]}, ["./b"]]));
    assert_eq!(recover(&repositories[1..2]), json!([{"5": ["./b"]}, ["./a"]]));
    assert_eq!(recover(&repositories[..2]), json!([{"6": ["./a"], "5": ["./b"]}, []]));
    assert_eq!(recover(&repositories), json!([{"7": ["./a", "./b"]}, []]));
}

#[test]
fn owner_of_another_path_does_not_pass_for_a_later_owner() {
    let mut repositories = [copy_by(1, 5, 0), copy_by(2, 6, 1)];
    reattribute_repositories(&project(false), &mut repositories);
    assert_eq!(repositories.map(|copy| copy.id.owner), [node(1), node(2)]);
}
