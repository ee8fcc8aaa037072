//! Decides which snapshots a repository keeps, and which expire.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::snapshot::{RepositoryReport, Snapshot, SnapshotKind};
use raptor_model::{AppRecord, Timestamp};

use crate::services::replication::{kept_copies, latest_copy, split_by_path, volume_groups};

const HOUR_MS: u64 = 3_600_000;

/// The retention schedule, as pairs of a period's length in milliseconds and a number of periods.
/// The last snapshot of each of these periods is kept.
///
/// As in restic, only periods with a snapshot count, so neither an outage nor a wrong clock empties
/// a repository.
const PERIODS: [(u64, usize); 3] = [(1, 6), (HOUR_MS, 24), (24 * HOUR_MS, 7)];

/// The number of snapshots from before a deploy that are kept.
const BEFORE_DEPLOY_MAX: usize = 5;

/// How many sudden drops in a volume's size are protected from expiry. For each drop, the snapshots
/// before and after it are kept.
const SIZE_DROPS_KEPT: usize = 3;

/// How long snapshots are kept after their volume was deleted, or got another owner or standby.
const GRACE: Duration = Duration::from_secs(7 * 24 * 3600);

/// The circumstances under which [`expire_snapshots`] decides about the snapshots of one
/// repository.
#[derive(Debug, Clone, Default)]
pub struct RetentionInput {
    /// The current time, against which the age of snapshots is measured.
    pub now: Timestamp,
    /// The names of the volumes whose latest copy is, or may be, in this repository.
    pub needed: BTreeSet<String>,
}

/// Returns whether a snapshot is so old that it expires unless one of its volumes is
/// [`RetentionInput::needed`].
pub fn is_past_grace(snapshot: &Snapshot, now: Timestamp) -> bool {
    now.since(snapshot.current_at) >= GRACE
}

/// Returns the names of the volumes whose copy in the repository `own` is still needed, because no
/// current standby has a complete newer copy, or because the volume is kept and gets no new copy.
///
/// `known` are the repositories of the members that have responded.
pub fn unreplaced_copies(
    record: &AppRecord,
    own: &RepositoryReport,
    known: &[RepositoryReport],
) -> BTreeSet<String> {
    let mut unreplaced: BTreeSet<String> =
        kept_copies(&own.id.app, record, [own]).map(|kept| kept.name).collect();
    for group in volume_groups(&own.id.app, record) {
        let standbys = record.ownership.standbys.get(&group.owner).cloned().unwrap_or_default();
        let may_replace = |repository: &&RepositoryReport| {
            // A copy beside the data does not replace a copy on another member.
            let is_as_safe = repository.holder != group.owner || own.holder == group.owner;
            repository.id.owner == group.owner
                && standbys.contains(&repository.holder)
                && is_as_safe
        };

        let parts: Vec<_> = group.volumes.iter().flat_map(split_by_path).collect();
        for volume in &parts {
            let is_replaced = known.iter().filter(may_replace).any(|other| {
                latest_copy(record, volume, [other, own]).is_some_and(|(repository, copy)| {
                    repository != own && copy.has_complete_volume(&volume.name)
                })
            });
            if !is_replaced && latest_copy(record, volume, [own]).is_some() {
                unreplaced.insert(volume.name.clone());
            }
        }
    }
    unreplaced
}

/// Removes the expired entries from `snapshots`, which are ordered oldest first.
///
/// Forks, manual snapshots and the data that a restore has saved never expire. Only a user deletes
/// those.
pub fn expire_snapshots(snapshots: &mut Vec<Snapshot>, retention: &RetentionInput) {
    let is_recent = |snapshot: &Snapshot| !is_past_grace(snapshot, retention.now);
    let is_needed = |name: &String| retention.needed.contains(name);
    let newest_first = || snapshots.iter().enumerate().rev();
    let of_kind = |kind| {
        newest_first().filter(move |(_, snapshot)| {
            snapshot.kind == kind
                && !snapshot.is_damaged
                && (is_recent(snapshot) || snapshot.volumes.keys().any(is_needed))
        })
    };

    let mut kept: BTreeSet<usize> = of_kind(SnapshotKind::BeforeDeploy)
        .take(BEFORE_DEPLOY_MAX)
        .map(|(index, _)| index)
        .collect();
    for (length, count) in PERIODS {
        let mut periods = BTreeSet::new();
        let last = of_kind(SnapshotKind::Scheduled)
            .filter(|(_, snapshot)| periods.insert(snapshot.at.as_millis() / length));
        kept.extend(last.take(count).map(|(index, _)| index));
    }

    // Somebody may have deleted files by mistake, and notice it days later.
    let live: Vec<_> =
        newest_first().filter(|(_, snapshot)| snapshot.kind.is_of_live_data()).collect();
    let shrunk = live.windows(2).filter(|pair| {
        let (_, after) = pair[0];
        let (_, before) = pair[1];
        is_recent(before) && has_shrunk(before, after)
    });
    kept.extend(shrunk.take(SIZE_DROPS_KEPT).flatten().map(|(index, _)| *index));

    // Keep the latest snapshot of each volume, even if later snapshots lack that volume. A damaged
    // snapshot does not replace an older snapshot.
    let mut covered = BTreeSet::new();
    for &(index, snapshot) in &live {
        let mut names = snapshot.volumes.keys().filter(|name| !covered.contains(name));
        if names.any(|name| is_needed(name) || is_recent(snapshot)) {
            kept.insert(index);
        }
        if !snapshot.is_damaged {
            covered.extend(snapshot.volumes.keys());
        }
    }

    // Snapshots that lack some paths must not push out the last snapshot that has them all.
    for name in &retention.needed {
        if let Some((index, _)) =
            live.iter().find(|(_, snapshot)| snapshot.has_complete_volume(name))
        {
            kept.insert(*index);
        }
    }

    let mut index = 0;
    snapshots.retain(|snapshot| {
        let is_kept = kept.contains(&index) || !snapshot.kind.expires();
        index += 1;
        is_kept
    });
}

/// Returns whether any volume has lost more than half of its bytes between two snapshots.
fn has_shrunk(before: &Snapshot, after: &Snapshot) -> bool {
    after.volumes.iter().any(|(name, now)| {
        before.volumes.get(name).is_some_and(|earlier| now.size_bytes < earlier.size_bytes / 2)
    })
}
