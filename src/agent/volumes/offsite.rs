//! Backups of volumes at backup targets (`docs/internals/data.md`).
//!
//! The member that writes backups [`upload`]s the files of the standbys' repositories unchanged, so
//! each copy at the target is a restic repository too. A [`catalog`] lists the files, because some
//! targets cannot list them. A restore [`download`]s only the files that it needs.

mod catalog;
mod directory;
pub mod download;
pub(crate) mod relay;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use raptor_api::relayed_target::RelayedTarget;
use raptor_api::snapshots::{BackUpVolumes, VolumeBackupResult};
use raptor_api::{AgentError, WriteRequest};
use raptor_machines::backups::schedule::{BackupState, LastBackup, volumes_record_key};
use raptor_model::display::abridged_list;
use raptor_sys::clock::wall_clock;
use raptor_sys::retry::retry_until;

use crate::backups::backup_member;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::observations::INITIAL_SYNC_MAX;
use crate::cluster::view::ClusterView;
use crate::volumes::VolumeContext;

/// How often a member checks whether it must write a due backup, which it may have to take over
/// from another member. This is also the shortest time between two attempts.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The most errors that the record of a backup lists.
const ERRORS_MAX: usize = 3;

/// Backs up the volumes when they are due.
pub(crate) struct VolumeBackups {
    pub(crate) agent: VolumeContext,
}

impl Controller for VolumeBackups {
    const NAME: &'static str = "volume-backups";
    type Input = Arc<BackupState>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.backups)
    }

    async fn reconcile(&mut self, state: &Self::Input) -> ReconcileResult {
        let due = state
            .volume_targets()
            .filter_map(|target| Some((state.volumes_due_at(target)?, target)));
        let Some((due_at, target)) = due.min() else { return Ok(Requeue::OnChange) };

        let wait = due_at.since(wall_clock());
        if wait.is_zero() && check_responsible(&self.agent).await.is_ok() {
            back_up(&self.agent, target).await?;
        }
        Ok(Requeue::After(wait))
    }

    fn cooldown(&self) -> Duration {
        POLL_INTERVAL
    }

    fn lasting_failure(&self) -> Option<String> {
        let state = &self.agent.cluster.document().backups;
        state.volume_targets().find_map(|target| {
            Some(format!("{target}: {}", state.last_volume_backup(target).error?))
        })
    }
}

/// Fails unless this member is the one that writes the cluster's backups.
async fn check_responsible(agent: &VolumeContext) -> Result<(), AgentError> {
    let fleet = agent.cluster.observe_fleet().await?;
    if backup_member(&fleet) != Some(fleet.me) {
        return Err(AgentError::Unavailable("another member writes the backups now".to_owned()));
    }
    Ok(())
}

/// Backs up the volumes at once, or forwards the request to the member that writes backups.
pub(crate) async fn back_up_now(
    agent: &VolumeContext,
    request: &BackUpVolumes,
) -> Result<VolumeBackupResult, AgentError> {
    // The document has no record of a one-off target, so any full member can write to it.
    if request.target.parse::<RelayedTarget>().is_ok() {
        return upload::upload_all_apps(agent, &request.target).await;
    }

    // A member that has just started does not know its cluster yet.
    let find = || async {
        agent.cluster.observe_fleet().await.map(|fleet| backup_member(&fleet)).transpose()
    };
    let member = retry_until(INITIAL_SYNC_MAX, POLL_INTERVAL / 20, find).await.transpose()?;
    match member {
        Some(node) if node == agent.cluster.me() => back_up(agent, &request.target).await,
        Some(node) => agent.api.call_member(node, request).await,
        None => Err(AgentError::Unavailable("no member can write backups now".to_owned())),
    }
}

/// Backs up all volumes to `target`, and records the result in the document.
async fn back_up(agent: &VolumeContext, target: &str) -> Result<VolumeBackupResult, AgentError> {
    let name = volumes_record_key(target);
    let _target_lock = agent.copies.work.lock(&name).await;
    let started = wall_clock();
    let state = Arc::clone(&agent.cluster.document().backups);
    if state.volume_targets().all(|name| name != target) {
        return Err(AgentError::Invalid(format!(
            "the backup target {target} does not store volumes"
        )));
    }

    let result = upload::upload_all_apps(agent, target).await;
    // If another member has taken over the backups meanwhile, that member has the newer result.
    check_responsible(agent).await?;

    let before = state.last_volume_backup(target);
    // The clock of the member that wrote the archive may be ahead.
    let tried_at = Some(started).max(state.last_backup(target).at);
    let mut record = LastBackup {
        tried_at,
        by: Some(agent.cluster.me()),
        name: state.volumes_location_digest(target),
        ..before.clone()
    };
    match &result {
        Ok(VolumeBackupResult { volumes, errors, left, .. }) => {
            record.volumes.clone_from(volumes);
            record.left.clone_from(left);
            record.error = Some(abridged_list(errors, ERRORS_MAX)).filter(|text| !text.is_empty());
            record.at = if errors.is_empty() { tried_at } else { before.at };
        }
        Err(error) => record.error = Some(error.to_string()),
    }

    let request = WriteRequest {
        note: "backup".to_owned(),
        changes: record.changes(&name, &agent.cluster.document().backups.last_backup(&name)),
    };
    if let Err(error) = agent.cluster.write(request).await {
        tracing::warn!(%error, "the result of a backup could not be recorded");
    }
    result
}

/// Names `image` in a message, without its digest.
fn image_subject(image: &str) -> String {
    format!("the image {}", image.split('@').next().unwrap_or_default())
}
