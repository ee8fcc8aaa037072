//! The list of the snapshots in one repository, as it is stored beside them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::SessionOutcome;
use raptor_model::migration::FormatVersion;
use raptor_model::snapshot::{Snapshot, SnapshotKind, is_plain_name};
use raptor_model::time::{DAY, millis};
use raptor_model::{NodeId, Timestamp};
use raptor_planner::services::forks::ForkedUntil;
use raptor_planner::services::replication::{RetentionInput, expire_snapshots};
use serde::{Deserialize, Serialize};

const SNAPSHOTS_MAX: usize = 500;

/// The limit in bytes for the JSON description of one snapshot.
const SNAPSHOT_SIZE_MAX: usize = 64 * 1024;

/// The number of expired snapshots at which a repository is pruned at once. A prune reads all
/// trees, so it is not worth running for every snapshot.
pub(super) const EXPIRED_MIN: usize = 6;

/// A shorter period would multiply one large write into a huge estimate of the daily traffic.
const TRAFFIC_PERIOD_MIN: Duration = Duration::from_secs(3600);

/// The list of a repository's valid snapshots, and the state of its upkeep. It is saved as
/// `catalog.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Catalog {
    pub(super) version: FormatVersion<1>,
    pub(super) snapshots: Vec<Snapshot>,
    pub(super) forked_until: ForkedUntil,
    /// The current id of each snapshot, keyed by the id that it had before the repository got a new
    /// key. See [`RepositorySession::new_ids`].
    pub(super) new_ids: BTreeMap<String, String>,
    /// How many snapshots have left the catalog since the last prune. Damaged and forgotten
    /// snapshots count several times, so that a prune follows at once.
    pub(super) expired: usize,
    pub(super) pruned_at: Timestamp,
    pub(super) checked_at: Timestamp,
    pub(super) is_check_wanted: bool,
    /// The latest message for the operator about this repository. It is shown for a day.
    pub(super) notice: Option<Notice>,
    /// The time and the size in bytes of each upload during the last day.
    pub(super) traffic: Vec<(Timestamp, u64)>,
    /// The ids of the snapshots that each other member has received from this repository.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) handed_over: BTreeMap<NodeId, BTreeSet<String>>,
}

/// A message for the operator about a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Notice {
    pub(super) at: Timestamp,
    pub(super) text: String,
    /// Whether a successful change of the repository's key removes this notice.
    #[serde(default)]
    pub(super) is_rekey_failure: bool,
}

impl Notice {
    pub(super) fn new(at: Timestamp, text: String) -> Self {
        Self { at, text, is_rekey_failure: false }
    }
}

/// Selects the snapshots that this member reports to the coordinator: the latest copy of each
/// volume, the newest snapshot that never expires, and all forks and damaged snapshots. Input and
/// result are ordered oldest first.
pub(super) fn snapshots_to_report(snapshots: Vec<Snapshot>) -> Vec<Snapshot> {
    let mut covered_volumes = BTreeSet::new();
    let mut has_kept = false;
    let mut reported = Vec::new();

    for snapshot in snapshots.into_iter().rev() {
        let is_live = snapshot.kind.is_of_live_data();
        let is_latest =
            is_live && snapshot.volumes.keys().any(|name| !covered_volumes.contains(name));
        if is_live && !snapshot.is_damaged {
            covered_volumes.extend(snapshot.volumes.keys().cloned());
        }

        let is_kept = !snapshot.kind.expires();
        let is_newest_kept = is_kept && !has_kept;
        has_kept |= is_kept;

        let is_problem = snapshot.is_damaged || snapshot.kind == SnapshotKind::Fork;
        if is_latest || is_newest_kept || is_problem {
            reported.push(snapshot);
        }
    }

    reported.reverse();
    reported
}

impl Catalog {
    pub(super) fn ids(&self) -> BTreeSet<String> {
        self.snapshots.iter().map(|snapshot| snapshot.id.clone()).collect()
    }

    /// Gives each snapshot the id that it has in a re-encrypted copy of the repository. The old ids
    /// are remembered, because requests in progress still use them.
    pub(super) fn change_ids(
        &mut self,
        new_ids: &BTreeMap<String, String>,
    ) -> Result<(), AgentError> {
        for snapshot in &mut self.snapshots {
            let missing =
                || AgentError::Bug(format!("the snapshot {} was not copied", snapshot.id));
            snapshot.id = new_ids.get(&snapshot.id).cloned().ok_or_else(missing)?;
        }

        for (first, previous) in replace(&mut self.new_ids, new_ids.clone()) {
            if let Some(present) = new_ids.get(&previous) {
                self.new_ids.insert(first, present.clone());
            }
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, id: &str) -> Result<(), AgentError> {
        let id = self.new_ids.get(id).map_or(id, String::as_str);
        let count = self.snapshots.len();
        self.snapshots.retain(|snapshot| snapshot.id != id);
        if self.snapshots.len() == count {
            return Err(AgentError::Conflict(format!(
                "the repository has no snapshot {id:.8}; run `raptor volume history` to list the snapshots"
            )));
        }

        // This triggers a prune, because whoever deletes a snapshot wants its data gone, or its
        // space back.
        self.expired += EXPIRED_MIN;
        Ok(())
    }

    /// Records the outcome of a session, and returns the result of [`Self::update_daily_traffic`].
    pub(super) fn close(
        &mut self,
        outcome: SessionOutcome,
        now: Timestamp,
    ) -> Result<Option<u64>, AgentError> {
        match outcome {
            SessionOutcome::Nothing => {}
            SessionOutcome::FoundDamage if self.is_check_wanted => {}
            SessionOutcome::FoundDamage => {
                self.is_check_wanted = true;
                self.checked_at = now.before(DAY);
                self.notice = Some(Notice::new(
                    now,
                    "some data cannot be read, so a check follows".to_owned(),
                ));
            }
            SessionOutcome::Unchanged { id, age } => {
                let same = self
                    .snapshots
                    .iter_mut()
                    .find(|snapshot| snapshot.id == id && !snapshot.is_damaged);
                let same =
                    same.ok_or_else(|| AgentError::Conflict("its snapshot is gone".to_owned()))?;
                same.current_at = now.before(age);
                self.traffic.push((now, 0));
            }
            SessionOutcome::Copied { snapshots, forked_until } => {
                self.add_copies(snapshots, forked_until, now)?;
            }
            SessionOutcome::Added { snapshot, age } => {
                self.check_addition(&snapshot, 1)?;

                let at = now.before(age);
                self.traffic.push((now, snapshot.sent_bytes));
                self.snapshots.push(Snapshot {
                    at,
                    current_at: at,
                    is_damaged: false,
                    ..*snapshot
                });
            }
        }
        Ok(self.update_daily_traffic(now))
    }

    /// Fails if `snapshot` is malformed, or if the catalog has no space for `count` more snapshots.
    pub(super) fn check_addition(
        &self,
        snapshot: &Snapshot,
        count: usize,
    ) -> Result<(), AgentError> {
        let is_valid = is_plain_name(&snapshot.id)
            && is_plain_name(&snapshot.name)
            && serde_json::to_vec(snapshot).is_ok_and(|json| json.len() < SNAPSHOT_SIZE_MAX);
        if !is_valid {
            return Err(AgentError::Invalid("the snapshot is malformed".to_owned()));
        }
        if self.snapshots.len() + count > SNAPSHOTS_MAX {
            let reason = "the repository has reached its limit of snapshots; run `raptor volume forget` to \
                 delete one";
            return Err(AgentError::Invalid(reason.to_owned()));
        }
        Ok(())
    }

    /// Forgets uploads that are older than a day, and estimates from the others how many bytes
    /// arrive per day. Returns `None` if they are too few for that.
    fn update_daily_traffic(&mut self, now: Timestamp) -> Option<u64> {
        let excess = self.traffic.len().saturating_sub(SNAPSHOTS_MAX);
        self.traffic.drain(..excess);
        self.traffic.retain(|(at, _)| now.since(*at) < DAY);

        // The bytes of the first upload do not count, because they were sent before the period that
        // is measured.
        let ((first_at, _), later) = self.traffic.split_first()?;
        if now.since(*first_at) < TRAFFIC_PERIOD_MIN && self.traffic.len() < SNAPSHOTS_MAX {
            return None;
        }

        let bytes: u128 = later.iter().map(|(_, bytes)| u128::from(*bytes)).sum();
        let per_day = (bytes * DAY.as_millis()).checked_div(millis(now.since(*first_at)).into())?;
        per_day.try_into().ok()
    }

    pub(super) fn expire(&mut self, retention: &RetentionInput) -> &Self {
        let count = self.snapshots.len();
        expire_snapshots(&mut self.snapshots, retention);
        self.expired += count - self.snapshots.len();

        let ids = self.ids();
        self.new_ids.retain(|_, id| ids.contains(id.as_str()));
        for sent in self.handed_over.values_mut() {
            sent.retain(|id| ids.contains(id));
        }
        self.handed_over.retain(|_, sent| !sent.is_empty());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daily_traffic_is_estimated_only_after_an_hour() {
        let at = |seconds: u64| Timestamp::from_millis(seconds * 1000);
        let mut catalog =
            Catalog { traffic: vec![(at(0), 9), (at(10), 100)], ..Catalog::default() };
        assert_eq!(catalog.update_daily_traffic(at(30)), None);
        assert_eq!(catalog.update_daily_traffic(at(3600)), Some(2400));
    }

    #[test]
    fn snapshot_is_found_by_its_id_from_before_two_key_changes() {
        let snapshot = Snapshot { id: "a".to_owned(), ..Snapshot::default() };
        let mut catalog = Catalog { snapshots: vec![snapshot], ..Catalog::default() };
        for (old, new) in [("a", "b"), ("b", "c")] {
            catalog.change_ids(&[(old.to_owned(), new.to_owned())].into()).unwrap();
        }

        assert!(catalog.forget("unknown").is_err());
        catalog.forget("a").unwrap();
        assert!(catalog.snapshots.is_empty());
    }
}
