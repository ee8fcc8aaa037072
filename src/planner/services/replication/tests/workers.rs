//! Tests of the checks on snapshots that a dishonest worker uploads.

use super::*;
use crate::workers::{Grant, Worker};

fn honest_snapshot() -> Snapshot {
    let mut honest = Snapshot { id: "a".repeat(64), ..snapshot(1, 0) };
    honest.volumes.get_mut("shop_db").unwrap().content = "b".repeat(32);
    honest
}

/// Lets the worker `sender` upload a snapshot to the member `holder`.
fn upload(
    record: &AppRecord,
    sender: u64,
    holder: u64,
    snapshot: &Snapshot,
) -> Result<(), UploadError> {
    let member = member(sender, Role::Worker);
    let worker = Worker { member, grant: Grant::default(), is_local: false };
    WorkerUpload { worker: &worker, holder: node(holder), app: &"shop".into(), record }
        .check_snapshot(snapshot)
}

#[test]
fn worker_sends_only_its_own_volumes_and_only_to_members_of_the_app() {
    let mut snapshot = honest_snapshot();
    assert_eq!(upload(&shop(), 1, 2, &snapshot), Ok(()));
    assert_eq!(upload(&shop(), 1, 3, &snapshot), Err(UploadError::WrongDestination));
    assert_eq!(upload(&shop(), 4, 2, &snapshot), Err(UploadError::NotOwner));

    snapshot.volumes.insert("bank_db".to_owned(), snapshot.volumes["shop_db"].clone());
    assert_eq!(upload(&shop(), 1, 2, &snapshot), Err(UploadError::NotOwner));
}

#[test]
fn worker_sends_its_kept_volume_to_any_full_member() {
    let snapshot = honest_snapshot();
    let removed = AppRecord { intent: AppIntent::default(), ..recovered(&[]) };

    assert_eq!(upload(&removed, 1, 3, &snapshot), Ok(()));
    assert!(upload(&removed, 4, 3, &snapshot).is_err());
}

#[test]
fn worker_cannot_forge_the_metadata_by_which_a_snapshot_is_chosen() {
    let lies: [fn(&mut Snapshot); 5] = [
        |snapshot| snapshot.volumes.get_mut("shop_db").unwrap().epoch = 99,
        |snapshot| snapshot.volumes.get_mut("shop_db").unwrap().content = "same".to_owned(),
        |snapshot| snapshot.id = "latest".to_owned(),
        |snapshot| snapshot.name = "s1".to_owned(),
        |snapshot| {
            snapshot.kind = SnapshotKind::Manual;
            snapshot.name = "--all".to_owned();
        },
    ];
    for lie in lies {
        let mut snapshot = honest_snapshot();
        lie(&mut snapshot);
        assert!(upload(&shop(), 1, 2, &snapshot).is_err(), "{snapshot:?}");
    }
}

#[test]
fn former_owner_only_sets_data_aside_under_its_own_name() {
    let record = recovered(&[(1, 1, 2)]);
    let is_accepted = |kind, name: &str| {
        let snapshot = Snapshot { kind, name: name.to_owned(), ..honest_snapshot() };
        upload(&record, 1, 2, &snapshot).is_ok()
    };

    assert!(is_accepted(SnapshotKind::Fork, "fork-m1-20261229-140000"));
    assert!(is_accepted(SnapshotKind::BeforeRestore, "before-restore-m1-20261229-140000"));
    assert!(is_accepted(SnapshotKind::BeforeRestore, "replaced-m1-20261229-140000"));
    assert!(!is_accepted(SnapshotKind::Scheduled, ""));
    assert!(!is_accepted(SnapshotKind::Manual, "s1"));
    assert!(!is_accepted(SnapshotKind::Fork, "fork-m1-2-20261229-140000"));
    assert!(!is_accepted(SnapshotKind::BeforeRestore, "before-restore-20261229-140000"));
}

#[test]
fn worker_without_a_leftover_sends_no_fork() {
    let name = "fork-m1-20261229-140000".to_owned();
    let fork = Snapshot { kind: SnapshotKind::Fork, name, ..honest_snapshot() };
    assert_eq!(upload(&shop(), 1, 2, &fork), Err(UploadError::NotOwner));
}

#[test]
fn worker_sets_only_a_few_snapshots_aside() {
    let record = recovered(&[(1, 1, 2)]);
    let worker =
        Worker { member: member(1, Role::Worker), grant: Grant::default(), is_local: false };
    let upload =
        WorkerUpload { worker: &worker, holder: node(2), app: &"shop".into(), record: &record };

    for (kind, prefix) in
        [(SnapshotKind::Fork, "fork"), (SnapshotKind::BeforeRestore, "before-restore")]
    {
        let new =
            Snapshot { kind, name: format!("{prefix}-m1-20261229-140000"), ..honest_snapshot() };
        let known = vec![new.clone(); 10];
        assert_eq!(upload.check_addition(&new, &known[1..]), Ok(()));
        assert_eq!(upload.check_addition(&new, &known), Err(UploadError::TooMany));
    }
}
