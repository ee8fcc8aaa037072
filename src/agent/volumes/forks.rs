//! Saves the writes that this member made to a volume which another member owns now.
//! [`raptor_planner::services::forks`] has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_model::snapshot::{OmissionReason, RepositoryReport, SnapshotKind};
use raptor_model::volume_history::ForkCheck;
use raptor_model::{AppName, AppRecord, AppRecords, DataKey, EventKind, Name, NodeId};
use raptor_planner::problems::faults::Fault;
use raptor_planner::services::forks::{Leftover, leftovers_on};
use raptor_planner::services::host_directories::had_original;
use raptor_planner::services::volumes::AppVolume;
use raptor_sys::async_fs;
use raptor_sys::clock::wall_clock;
use raptor_sys::retry::retry_until;
use serde::{Deserialize, Serialize};

use crate::scheduler::membership::ClusterMember;
use crate::volumes::guard::check_no_writers;
use crate::volumes::owner::SnapshotPlan;
use crate::volumes::restore::stopping::tasks_using_volumes;
use crate::volumes::{VolumeContext, write_json};

/// How long one attempt waits for the coordinator to stop the old tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the old volumes of `app` on the member `me` that must be compared with the current data.
pub(super) fn own_leftovers<'a>(
    app: &'a AppName,
    record: &'a AppRecord,
    me: NodeId,
) -> Vec<Leftover<'a>> {
    let mut own = leftovers_on(app, record, me);
    own.retain(|leftover| leftover.current_replicated_volume().is_some());
    own
}

/// The saved result of comparing one old volume (a [`Leftover`]) with the current data.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct StoredLeftoverCheck {
    check: ForkCheck,
    /// The id of the generation that wrote the files.
    generation: String,
}

impl StoredLeftoverCheck {
    /// Returns the stored result if it still applies, or `None` if the old files must be compared
    /// with the current data again. `generation` and `current` identify the ownership periods of
    /// the old files and of the current data.
    ///
    /// After a later recovery has changed `current`, the result is reused only if the member that
    /// keeps the fork is reachable.
    fn reuse(
        &self,
        generation: &str,
        current: &str,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Option<ForkCheck> {
        if self.generation != generation {
            return None;
        }

        let is_fork_available = self.check.fork_holder.is_some_and(is_reachable);
        if self.check.compared_with != current && !is_fork_available {
            return None;
        }
        Some(ForkCheck { compared_with: current.to_owned(), ..self.check.clone() })
    }
}

/// The result of saving old volumes as a fork.
struct SavedFork {
    /// The member that keeps the fork, or `None` if the files had no writes that the current data
    /// lacks.
    holder: Option<NodeId>,
    /// The volumes that are absent or were saved only in part, keyed by name, each with the reason.
    left_out: BTreeMap<String, OmissionReason>,
}

/// Compares the volumes that this member used to own with their current data, and saves a fork if
/// they differ. Returns the results for the coordinator. They are also kept on disk, so that a
/// restart saves no second fork.
pub(super) async fn check_leftovers(
    agent: &VolumeContext,
    app: &AppName,
    record: &AppRecord,
) -> Result<BTreeMap<DataKey, ForkCheck>, AgentError> {
    // If the file is missing or damaged, the leftovers are merely checked again.
    let path = agent.copies.scratch(app).join("fork-checks.json");
    let json = async_fs::read(&path).await.unwrap_or_default();
    let on_disk: BTreeMap<DataKey, StoredLeftoverCheck> =
        serde_json::from_slice(&json).unwrap_or_default();
    let mut checks = on_disk.clone();

    let members = agent.link.membership().await?.members;
    let is_reachable = |node: NodeId| members.get(&node).is_some_and(ClusterMember::is_reachable);
    let mut unchecked = Vec::new();
    for leftover in own_leftovers(app, record, agent.cluster.me()) {
        if let Some(stored) = checks.get_mut(leftover.key.as_str())
            && let Some(check) =
                stored.reuse(&leftover.generation.id(), &leftover.current.id(), is_reachable)
        {
            stored.check = check;
        } else {
            unchecked.push(leftover);
        }
    }

    if !unchecked.is_empty() {
        let fork = save_fork(agent, app, record, &unchecked).await?;
        for leftover in unchecked {
            let reason = fork.left_out.get(&leftover.name);
            let check = ForkCheck {
                compared_with: leftover.current.id(),
                had_files: reason != Some(&OmissionReason::NotCreated),
                is_partial: matches!(reason, Some(OmissionReason::Incomplete { .. })),
                fork_holder: fork.holder,
            };
            let stored = StoredLeftoverCheck { check, generation: leftover.generation.id() };
            checks.insert(leftover.key.clone(), stored);
        }
    }

    if checks != on_disk {
        write_json(path, checks.clone()).await?;
    }
    Ok(checks.into_iter().map(|(key, stored)| (key, stored.check)).collect())
}

/// Returns the name of a fork that `member` saves now.
pub(super) fn fork_name(member: &Name) -> String {
    format!("fork-{member}-{}", wall_clock().format_compact())
}

/// Takes one snapshot of `leftovers`. The files stay, so a fork has two copies.
async fn save_fork(
    agent: &VolumeContext,
    app: &AppName,
    record: &AppRecord,
    leftovers: &[Leftover<'_>],
) -> Result<SavedFork, AgentError> {
    let mut volumes = Vec::<AppVolume>::new();
    let mut known_contents = BTreeSet::new();
    for leftover in leftovers {
        known_contents.extend(leftover.history.earlier_content_hashes().cloned());
        if volumes.iter().all(|volume| volume.name != leftover.name) {
            let is_original = had_original(record, &leftover.name, leftover.generation.owner);
            let current = leftover.current_replicated_volume();
            volumes.extend(current.map(|volume| AppVolume { is_original, ..volume }));
        }
    }

    let me = agent.cluster.own_name();
    let name = fork_name(&me);
    let plan = SnapshotPlan {
        kind: SnapshotKind::Fork,
        name: &name,
        known_contents: &known_contents,
        ..SnapshotPlan::new(app, record, &volumes)
    };

    // The old tasks may write until they are gone, and may even start again.
    let (sources, _) = plan.partition_copyable_volumes(agent).await?;
    let have_stopped = || async {
        if !tasks_using_volumes(agent, &volumes).is_empty() {
            return None;
        }
        check_no_writers(agent, &sources).await.ok()
    };
    retry_until(STOP_TIMEOUT, STOP_POLL_INTERVAL, have_stopped).await;

    // The fork goes to the new owner first, whose repository usually has most of the data.
    let _app_lock = agent.copies.work.lock(app).await;
    let owners: BTreeSet<NodeId> = volumes.iter().filter_map(|volume| volume.node).collect();
    check_complete(&plan.partition_copyable_volumes(agent).await?.1)?;
    let (holder, outcome) = plan.take_anywhere(agent, owners).await?;
    if outcome.is_added {
        let text = format!("kept the newer writes of {app} on {me} as {name}");
        agent.journal.record_agent_action(EventKind::Volume, app, text, None);
    }

    check_complete(&outcome.left_out)?;
    Ok(SavedFork { holder: outcome.is_added.then_some(holder), left_out: outcome.left_out })
}

/// Fails if a fork has left out a volume that exists. A volume that lacks only some paths passes,
/// because another attempt would lack them too. The check of such a volume is marked as partial,
/// which protects the old volume.
pub(super) fn check_complete(
    left_out: &BTreeMap<String, OmissionReason>,
) -> Result<(), AgentError> {
    let is_final = |reason: &OmissionReason| {
        matches!(reason, OmissionReason::NotCreated | OmissionReason::Incomplete { .. })
    };
    match left_out.iter().find(|(_, reason)| !is_final(reason)) {
        Some((name, reason)) => Err(AgentError::Unavailable(format!("{name}: {reason}"))),
        None => Ok(()),
    }
}

/// Returns a fault for the first fork in `repositories` whose app is not among `deployed`.
pub(super) fn removed_app_fork_fault(
    repositories: &[RepositoryReport],
    deployed: &AppRecords,
) -> Option<Fault> {
    let repositories =
        repositories.iter().filter(|repository| !deployed.contains_key(&repository.id.app));
    let mut snapshots = repositories.flat_map(|repository| &repository.snapshots);
    let fork = snapshots.find(|snapshot| snapshot.kind == SnapshotKind::Fork)?;
    if fork.volumes.is_empty() {
        return None;
    }

    let volumes = fork.volumes.keys().cloned().collect();
    Some(Fault::ForkOfRemovedApp { fork: fork.name.clone(), volumes })
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    fn check(compared_with: &str) -> ForkCheck {
        ForkCheck {
            compared_with: compared_with.to_owned(),
            had_files: true,
            is_partial: true,
            fork_holder: Some(key(2).node_id()),
        }
    }

    #[test]
    fn path_that_no_snapshot_can_hold_does_not_block_the_check() {
        let deep = OmissionReason::Incomplete { path: "deep".to_owned() };
        assert!(check_complete(&[("db".to_owned(), deep)].into()).is_ok());
        assert!(check_complete(&[("db".to_owned(), OmissionReason::Unreadable)].into()).is_err());
    }

    #[test]
    fn second_recovery_reuses_a_check_only_if_its_fork_is_reachable() {
        let forked = StoredLeftoverCheck { check: check("1-b"), generation: "0-a".to_owned() };
        assert_eq!(forked.reuse("0-a", "1-b", |_| false), Some(check("1-b")));
        assert_eq!(forked.reuse("0-a", "2-c", |_| true), Some(check("2-c")));
        assert_eq!(forked.reuse("0-a", "2-c", |_| false), None);

        // The member has owned the volume again, so its files have changed.
        assert_eq!(forked.reuse("2-a", "3-c", |_| true), None);

        // The second recovery may have discarded the state to which the files were identical.
        let mut identical = forked;
        identical.check.fork_holder = None;
        assert_eq!(identical.reuse("0-a", "2-c", |_| true), None);
    }
}
