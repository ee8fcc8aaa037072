//! Decides which snapshots one member hands over to another, so that the history of a volume does
//! not depend on a member that leaves, or on the disk that has the volume.

use std::collections::BTreeSet;

use raptor_model::snapshot::{RepositoryReport, Snapshot};
use raptor_model::{AppRecord, NodeId};

use crate::services::replication::{RetentionInput, expire_snapshots, volume_groups};

/// Returns the standbys that must get the snapshots in `repository`, because its holder is drained
/// or owns the volumes itself.
pub fn history_destinations(
    record: &AppRecord,
    repository: &RepositoryReport,
    is_holder_drained: bool,
) -> BTreeSet<NodeId> {
    let stored: BTreeSet<&String> =
        repository.snapshots.iter().flat_map(|snapshot| snapshot.volumes.keys()).collect();

    let mut destinations = BTreeSet::new();
    for group in volume_groups(&repository.id.app, record) {
        let Some(standbys) = record.ownership.standbys.get(&group.owner) else { continue };
        let is_concerned = group.volumes.iter().any(|volume| stored.contains(&volume.name));
        let is_misplaced = is_holder_drained || group.owner == repository.holder;
        if is_concerned && is_misplaced && !standbys.contains(&repository.holder) {
            destinations.extend(standbys);
        }
    }
    destinations
}

/// Returns the undamaged snapshots in `own` of which `present` has no undamaged copy. Both lists
/// must be from repositories with the same id.
pub fn missing_snapshots<'a>(own: &'a [Snapshot], present: &[Snapshot]) -> Vec<&'a Snapshot> {
    let is_present = |snapshot: &Snapshot| {
        present.iter().any(|other| !other.is_damaged && is_same_snapshot(snapshot, other))
    };
    own.iter().filter(|snapshot| !snapshot.is_damaged && !is_present(snapshot)).collect()
}

/// Compares two snapshots without their ids, which differ between members.
fn is_same_snapshot(snapshot: &Snapshot, other: &Snapshot) -> bool {
    // A volume can return to an earlier state, so only its time identifies a scheduled snapshot.
    let is_same_occasion = !snapshot.name.is_empty() || snapshot.taken_at == other.taken_at;
    is_same_occasion && snapshot.volumes.keys().all(|volume| other.is_copy_of(snapshot, volume))
}

/// Adds the `copies` that `snapshots` lacks. Both lists are ordered oldest first.
///
/// The last snapshot counts as the latest data. A copy therefore follows a snapshot only if the
/// clocks of both the owner and the holders say that it is not older.
pub fn merge_history(snapshots: &mut Vec<Snapshot>, copies: &[Snapshot]) {
    let mut position = 0;
    for copy in missing_snapshots(copies, snapshots) {
        let is_earlier = |other: &Snapshot| other.taken_at <= copy.taken_at && other.at <= copy.at;
        while snapshots.get(position).is_some_and(is_earlier) {
            position += 1;
        }
        snapshots.insert(position, copy.clone());
        position += 1;
    }
}

/// Returns the snapshots that only `repository` has, and that would not expire at once if they were
/// added to the `others` with the same id.
pub(crate) fn unique_snapshots<'a>(
    repository: &RepositoryReport,
    others: impl Iterator<Item = &'a RepositoryReport>,
    retention: &RetentionInput,
) -> Vec<Snapshot> {
    let mut present = Vec::new();
    for other in others.filter(|other| other.id == repository.id) {
        merge_history(&mut present, &other.snapshots);
    }

    let mut merged = present.clone();
    merge_history(&mut merged, &repository.snapshots);
    expire_snapshots(&mut merged, retention);
    missing_snapshots(&merged, &present).into_iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::Timestamp;
    use raptor_model::identity::testing::key;
    use raptor_model::snapshot::{RepositoryId, SnapshotVolume};
    use serde_json::json;

    use super::*;

    fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    fn snapshot(minute: u64) -> Snapshot {
        let at = Timestamp::from_millis(minute * 60_000);
        let volumes = [("shop_db".to_owned(), SnapshotVolume::default())].into();
        Snapshot { at, current_at: at, taken_at: at, volumes, ..Snapshot::default() }
    }

    fn repository(holder: u64, minutes: &[u64]) -> RepositoryReport {
        let id = RepositoryId { app: "shop".into(), owner: node(9) };
        let snapshots = minutes.iter().copied().map(snapshot).collect();
        RepositoryReport { id, holder: node(holder), snapshots, notice: None }
    }

    #[test]
    fn history_leaves_the_owner_and_drained_members_for_the_standby() {
        let mount = json!({"target": "/db", "source": {"type": "volume", "name": "db"}});
        let spec =
            json!({"name": "shop", "services": {"db": {"mounts": [mount]}}, "volumes": {"db": {}}});
        let record = json!({
            "desired": "a", "revisions": {"a": spec.to_string()}, "volumes": {"shop_db": node(1)},
        });
        let mut record = AppRecord::read(&record.to_string());
        record.ownership.standbys.insert(node(1), [node(2)].into());
        let destinations = |holder, is_drained| {
            history_destinations(&record, &repository(holder, &[1]), is_drained)
        };

        assert_eq!(destinations(1, false), [node(2)].into());
        assert_eq!(destinations(3, true), [node(2)].into());
        assert!(destinations(3, false).is_empty());
        assert!(destinations(2, true).is_empty());
    }

    #[test]
    fn merged_history_has_each_snapshot_once_and_ends_with_the_latest_data() {
        let mut snapshots = repository(1, &[2, 5]).snapshots;
        merge_history(&mut snapshots, &repository(2, &[1, 2, 3, 6]).snapshots);
        assert_eq!(snapshots, repository(1, &[1, 2, 3, 5, 6]).snapshots);

        // The owner's clock was ahead when it took this snapshot.
        let misdated = Snapshot { taken_at: snapshot(99).at, ..snapshot(4) };
        merge_history(&mut snapshots, &[misdated]);
        assert_eq!(snapshots.last(), Some(&snapshot(6)));
    }

    #[test]
    fn snapshot_that_would_expire_on_arrival_is_not_unique() {
        let staying = repository(2, &[70, 71, 72, 73, 74, 75]);

        let retention = RetentionInput { now: snapshot(80).at, ..RetentionInput::default() };
        let unique =
            unique_snapshots(&repository(1, &[10, 61]), [&staying].into_iter(), &retention);

        assert_eq!(unique, [snapshot(10)]);
    }
}
