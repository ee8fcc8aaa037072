//! Which snapshots of a store stay.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::snapshot::{Snapshot, SnapshotKind, StoreReport};
use raptor_model::{AppRecord, Timestamp};

use crate::services::copies::{latest_copy, split_by_path, volume_groups};

const HOUR_MS: u64 = 3_600_000;

/// The length of a period in milliseconds, and of how many periods the last snapshot stays. Like restic, it
/// counts only periods that have one, so that neither an outage nor a wrong clock empties a store.
const PERIODS: [(u64, usize); 3] = [(1, 6), (HOUR_MS, 24), (24 * HOUR_MS, 7)];

const BEFORE_DEPLOY_MAX: usize = 5;
const SHRUNK_MAX: usize = 3;

/// How long snapshots stay after their volume was deleted, or has got another owner or standby.
const GRACE: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Debug, Clone, Default)]
pub struct Retention {
    pub now: Timestamp,
    /// The volumes for which this store has or may have the latest copy.
    pub needed: BTreeSet<String>,
}

/// Whether a snapshot is so old that it expires unless one of its volumes is [`Retention::needed`].
pub fn is_past_grace(snapshot: &Snapshot, now: Timestamp) -> bool {
    now.since(snapshot.current_at) >= GRACE
}

/// Returns the volumes in use that have a copy in `own`, and no whole newer copy on a present standby.
/// `known` are the stores of the members that have answered.
pub fn unreplaced_copies(
    record: &AppRecord,
    own: &StoreReport,
    known: &[StoreReport],
) -> BTreeSet<String> {
    let mut unreplaced = BTreeSet::new();
    for group in volume_groups(&own.id.app, record) {
        let standbys = record.ownership.standbys.get(&group.owner).cloned().unwrap_or_default();
        let may_replace = |store: &&StoreReport| {
            // A copy beside the data does not replace a copy on another member.
            let is_as_safe = store.holder != group.owner || own.holder == group.owner;
            store.id.owner == group.owner && standbys.contains(&store.holder) && is_as_safe
        };

        let parts: Vec<_> = group.volumes.iter().flat_map(split_by_path).collect();
        for volume in &parts {
            let is_replaced = known.iter().filter(may_replace).any(|other| {
                latest_copy(record, volume, [other, own])
                    .is_some_and(|(store, copy)| store != own && copy.has_all_of(&volume.name))
            });
            if !is_replaced && latest_copy(record, volume, [own]).is_some() {
                unreplaced.insert(volume.name.clone());
            }
        }
    }
    unreplaced
}

/// Removes the snapshots that expire. Only a person deletes forks, manual snapshots and what a restore saved.
pub fn retain(snapshots: &mut Vec<Snapshot>, retention: &Retention) {
    let is_recent = |snapshot: &Snapshot| !is_past_grace(snapshot, retention.now);
    let is_needed = |name: &String| retention.needed.contains(name);
    let newest_first = || snapshots.iter().enumerate().rev();
    let of_kind = |kind| {
        newest_first().filter(move |(_, it)| {
            it.kind == kind && !it.is_damaged && (is_recent(it) || it.volumes.keys().any(is_needed))
        })
    };
    let mut kept: BTreeSet<usize> =
        of_kind(SnapshotKind::BeforeDeploy).take(BEFORE_DEPLOY_MAX).map(|it| it.0).collect();
    for (length, count) in PERIODS {
        let mut periods = BTreeSet::new();
        let last = of_kind(SnapshotKind::Scheduled)
            .filter(|(_, snapshot)| periods.insert(snapshot.at.as_millis() / length));
        kept.extend(last.take(count).map(|(index, _)| index));
    }
    // Somebody may have deleted files by mistake, and notice it days later.
    let live: Vec<_> = newest_first().filter(|(_, it)| it.kind.is_of_live_data()).collect();
    let shrunk =
        live.windows(2).filter(|pair| is_recent(pair[1].1) && has_shrunk(pair[1].1, pair[0].1));
    kept.extend(shrunk.take(SHRUNK_MAX).flatten().map(|(index, _)| *index));
    // The latest of each volume, also if it is missing from later ones. A damaged one does not count.
    let mut covered = BTreeSet::new();
    for (index, snapshot) in newest_first().filter(|(_, it)| it.kind.is_of_live_data()) {
        let mut names = snapshot.volumes.keys().filter(|name| !covered.contains(name));
        if names.any(|name| is_needed(name) || is_recent(snapshot)) {
            kept.insert(index);
        }
        covered.extend(snapshot.volumes.keys().filter(|_| !snapshot.is_damaged));
    }
    // Snapshots that lack some paths must not push out the last snapshot that has them all.
    for name in &retention.needed {
        let whole = live.iter().find(|(_, snapshot)| snapshot.has_all_of(name));
        kept.extend(whole.map(|(index, _)| *index));
    }
    let mut indexes = 0..;
    snapshots.retain(|snapshot| {
        indexes.next().is_some_and(|index| kept.contains(&index)) || !snapshot.kind.expires()
    });
}

/// Whether a volume has lost more than half of its bytes.
fn has_shrunk(before: &Snapshot, after: &Snapshot) -> bool {
    after.volumes.iter().any(|(name, now)| {
        before.volumes.get(name).is_some_and(|earlier| now.size_bytes < earlier.size_bytes / 2)
    })
}
