//! Plans the copies that keep the snapshots of leaving members in the cluster.

use std::time::Duration;

use raptor_model::snapshot::{RepositoryId, RepositoryReport, Snapshot, SnapshotKind};
use raptor_model::{AppName, Name, NodeId};
use serde::{Deserialize, Serialize};

use crate::services::evacuation::{Departure, LeavingMember, LossReason};
use crate::services::replication::{RetentionInput, kept_copies, unique_snapshots};

/// The age up to which only the final plan waits for a scheduled snapshot. A standby receives such
/// snapshots until that plan is made, so an earlier wait for the newest would never finish.
const FRESH_AGE_MAX: Duration = Duration::from_secs(600);

/// What a [`super::Loss`] calls the scheduled snapshots and those from before a deploy.
const HISTORY: &str = "the snapshot history";

/// A copy of a repository's snapshots from a leaving member to a member that stays.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryCopy {
    /// The repository whose snapshots are copied.
    pub repository: RepositoryId,
    /// The leaving member that has the repository.
    pub source: NodeId,
    /// The name of that member.
    pub source_name: Name,
    /// The members that may receive the snapshots, best first. There is at least one.
    pub targets: Vec<NodeId>,
    /// Whether the removal must wait for the copy. Before the final plan, this is false if only the
    /// scheduled snapshots of the last minutes are missing.
    pub is_required: bool,
}

impl HistoryCopy {
    /// Names the snapshots and their place, such as `the snapshot history of shop on web-1`.
    pub fn describe_data(&self) -> String {
        format!("{HISTORY} of {} on {}", self.repository.app, self.source_name)
    }

    /// Describes the copy as a line of a plan.
    pub fn describe(&self) -> String {
        format!("copy {} to a remaining member", self.describe_data())
    }
}

/// A member that stays, and that can store snapshots.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotHolder {
    /// The id of the member.
    pub node: NodeId,
    /// An id that is equal for all members on one host.
    pub host: NodeId,
    /// Whether the member is drained, and may therefore be removed next.
    pub is_drained: bool,
}

impl Departure {
    /// Plans a copy of each leaving repository that has snapshots which no remaining member has.
    pub(super) fn history_copies(&self) -> Vec<HistoryCopy> {
        let is_fresh = |snapshot: &Snapshot| {
            snapshot.kind == SnapshotKind::Scheduled && self.now.since(snapshot.at) < FRESH_AGE_MAX
        };

        let mut copies = Vec::new();
        for repository in &self.repositories {
            let Some(source_name) = self.leaving.get(&repository.holder) else { continue };
            let unique = self.unique_snapshots(repository);
            let targets = self.history_targets(repository);
            if !unique.is_empty() && !targets.is_empty() {
                copies.push(HistoryCopy {
                    repository: repository.id.clone(),
                    source: repository.holder,
                    source_name: source_name.clone(),
                    targets,
                    is_required: self.is_final || !unique.iter().all(is_fresh),
                });
            }
        }
        copies
    }

    fn unique_snapshots(&self, repository: &RepositoryReport) -> Vec<Snapshot> {
        let app = &repository.id.app;
        let mut retention = RetentionInput { now: self.now, ..RetentionInput::default() };
        if let Some(record) = self.apps.get(app) {
            retention.needed.extend(kept_copies(app, record, [repository]).map(|kept| kept.name));
        }
        unique_snapshots(repository, self.staying_repositories(), &retention)
    }

    /// Returns the members that may receive the snapshots in `repository`, best first.
    pub(super) fn history_targets(&self, repository: &RepositoryReport) -> Vec<NodeId> {
        let mut owners = Vec::new();
        let mut standbys = Vec::new();
        if let Some(record) = self.apps.get(&repository.id.app) {
            owners.extend(record.owners.values().copied());
            standbys.extend(record.ownership.standbys.values().flatten().copied());
        }
        let is_beside_data = |holder: &SnapshotHolder| {
            self.holders
                .iter()
                .any(|other| other.host == holder.host && owners.contains(&other.node))
        };

        let mut holders = self.holders.clone();
        holders.retain(|holder| {
            self.stays(holder.node) && self.outlasts(holder.node, repository.holder)
        });
        holders.sort_by_key(|holder| {
            (
                is_beside_data(holder),
                owners.contains(&holder.node),
                holder.is_drained,
                !standbys.contains(&holder.node),
                // This is the order in which the owner gets its next standby.
                holder.node < repository.id.owner,
                holder.node,
            )
        });
        holders.into_iter().map(|holder| holder.node).collect()
    }
}

impl LeavingMember<'_> {
    /// Records a loss for each app whose expiring snapshots cannot be copied off the member. Call
    /// this last, because an app that loses more important data there needs no further line.
    pub(super) fn check_history(&mut self) {
        let departure = self.departure;
        let node = self.node;

        for repository in
            departure.repositories.iter().filter(|repository| repository.holder == node)
        {
            let unique = departure.unique_snapshots(repository);
            if unique.iter().any(|snapshot| snapshot.kind.expires())
                && departure.history_targets(repository).is_empty()
            {
                self.record_history_loss(&repository.id.app, LossReason::NoHolder);
            }
        }

        if !departure.with_unreachable_history.contains(&node) {
            return;
        }
        for (app, record) in &departure.apps {
            for (owner, standbys) in &record.ownership.standbys {
                let is_on_other_standby = departure.staying_repositories().any(|other| {
                    other.id.app == *app
                        && other.id.owner == *owner
                        && standbys.contains(&other.holder)
                        && !other.snapshots.is_empty()
                });
                if standbys.contains(&node) && !is_on_other_standby {
                    self.record_history_loss(app, LossReason::UnreachableStandby);
                }
            }
        }
    }

    fn record_history_loss(&mut self, app: &AppName, reason: LossReason) {
        let is_listed = self
            .losses
            .iter()
            .any(|loss| loss.member == *self.name && loss.app.as_deref() == Some(app));
        if !is_listed {
            self.record_loss(Some(app), HISTORY, reason);
        }
    }
}
