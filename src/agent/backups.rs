//! Automatic backups. The reachable full member with the lowest ID creates them when they are due,
//! and records the result in the document.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::StreamExt as _;
use raptor_api::error::format_error_chain;
use raptor_api::{AgentError, WriteRequest};
use raptor_machines::backups::schedule::BackupState;
use raptor_machines::backups::{BackupError, create_encrypted_archive};
use raptor_machines::config::{BackupTarget, Home};
use raptor_machines::executor::create::home_for_new_machines;
use raptor_model::{NodeId, Purpose, Status, Timestamp};
use raptor_store::backup::{
    ArchiveHeader, BackupLocation, BackupReceipt, BackupTargetAccess, BackupTargetError,
    Credentials, backend, catalog,
};
use raptor_store::secrets::{BACKUP_MAC_KEY_SECRET, BackupMacKey, SecretReadError, Vault};
use raptor_sys::clock::wall_clock;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ClusterView;

/// The interval between two checks while a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

const IDLE_INTERVAL: Duration = Duration::from_secs(300);

const CONCURRENT_UPLOADS: usize = 4;

/// Returns the member that writes backups. Returns `None` if no member qualifies, or if this member
/// has not synchronised with the cluster yet.
pub(crate) fn backup_member(fleet: &FleetObservation) -> Option<NodeId> {
    if fleet.not_synced_reason.is_some() {
        return None;
    }

    let alive = fleet.members.iter().filter(|(_, member)| {
        member.role.may(Purpose::HoldClusterKeys) && member.status == Status::Alive
    });
    alive.map(|(node, _)| *node).filter(|node| fleet.accept_config_of(*node).commands).min()
}

/// An error from opening or writing to a backup target.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TargetError {
    #[error("the secret {name:?}: {error}")]
    Secret { name: String, error: SecretReadError },
    #[error(transparent)]
    Target(#[from] BackupTargetError),
}

/// An error from creating the archive of a scheduled backup.
#[derive(Debug, thiserror::Error)]
enum ArchiveError {
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error(transparent)]
    Create(#[from] BackupError),
}

/// The reason why one backup target did not receive a backup.
#[derive(Debug, thiserror::Error)]
enum BackupAttemptError {
    /// The archive could not be created. All targets share this error.
    #[error(transparent)]
    Archive(Arc<ArchiveError>),
    #[error(transparent)]
    Target(TargetError),
}

struct BackupAttempt {
    target: String,
    result: Result<BackupReceipt, BackupAttemptError>,
}

/// Prepares access to a backup target with its credentials, without connecting to it.
///
/// # Errors
///
/// Fails if the target's URL is invalid, or if this member cannot read the target's secret.
pub(crate) fn open_target(
    target: &BackupTarget,
    vault: &Vault,
    home: &Home,
) -> Result<BackupLocation, TargetError> {
    let mut credentials = None;
    if let Some(name) = &target.secret {
        let secret = vault
            .decrypt(name)
            .map_err(|error| TargetError::Secret { name: name.clone(), error })?;
        credentials = Some(Credentials::new(&secret));
    }

    let access = BackupTargetAccess {
        credentials,
        known_hosts: home.known_hosts_file(),
        identity_file: None,
    };
    Ok(backend::open(&target.url, access)?)
}

/// The controller that writes a backup to each target when it is due.
pub(crate) struct BackupScheduler {
    pub(crate) home: Home,
    pub(crate) cluster: Cluster,
    pub(crate) vault: Arc<Vault>,
}

impl Controller for BackupScheduler {
    const NAME: &'static str = "backups";
    type Input = Arc<BackupState>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.backups)
    }

    async fn reconcile(&mut self, state: &Self::Input) -> ReconcileResult {
        let now = wall_clock();
        let names = state.config.targets.keys();
        let due: Vec<(&String, Timestamp)> =
            names.filter_map(|name| Some((name, state.due_at(name)?))).collect();
        let Some(next) = due.iter().map(|(_, at)| *at).min() else {
            return Ok(Requeue::After(IDLE_INTERVAL));
        };
        if next > now {
            return Ok(Requeue::After(next.since(now).min(IDLE_INTERVAL)));
        }

        let Some(me) = self.own_id_if_responsible().await else {
            return Ok(Requeue::After(POLL_INTERVAL));
        };
        let due = due.into_iter().filter(|(_, at)| *at <= now).map(|(name, _)| name.clone());
        let due: Vec<(String, BackupTarget)> = due
            .filter_map(|name| Some((name.clone(), state.config.targets.get(&name)?.clone())))
            .collect();

        let created = self.create_archive().await.map_err(Arc::new);
        let keep = state.config.keep;
        let writing = due.into_iter().map(|(name, target)| {
            let created = &created;
            let scheduler = &*self;
            async move {
                let result = match created {
                    Ok((head, archive)) => scheduler
                        .write(&target, head, archive, keep)
                        .await
                        .map_err(BackupAttemptError::Target),
                    Err(error) => Err(BackupAttemptError::Archive(Arc::clone(error))),
                };
                BackupAttempt { target: name, result }
            }
        });
        let attempts: Vec<_> =
            futures_util::stream::iter(writing).buffered(CONCURRENT_UPLOADS).collect().await;

        // The document holds the error of each target, so that every member can report it.
        self.record_attempts(state, me, attempts)
            .await
            .context("cannot record the result of a backup")?;
        Ok(Requeue::After(POLL_INTERVAL))
    }

    fn lasting_failure(&self) -> Option<String> {
        let state = &self.cluster.document().backups;
        state
            .config
            .targets
            .keys()
            .find_map(|target| Some(format!("{target}: {}", state.last_backup(target).error?)))
    }
}

impl BackupScheduler {
    /// Returns this member's ID if this member is responsible for backups.
    async fn own_id_if_responsible(&self) -> Option<NodeId> {
        let fleet = self.cluster.observe_fleet().await.ok()?;
        backup_member(&fleet).filter(|node| *node == fleet.me)
    }

    async fn create_archive(&self) -> Result<(ArchiveHeader, Vec<u8>), ArchiveError> {
        let document = self.cluster.export_document().await?;
        let status = self.cluster.agent_status().await?;
        let home = home_for_new_machines(&self.home);
        let proof = self.vault.decrypt(BACKUP_MAC_KEY_SECRET).ok();
        let proof = proof.and_then(|text| BackupMacKey::from_text(&text));
        Ok(create_encrypted_archive(&document, &status, &home, proof.as_ref())?)
    }

    async fn write(
        &self,
        target: &BackupTarget,
        head: &ArchiveHeader,
        archive: &[u8],
        keep: u32,
    ) -> Result<BackupReceipt, TargetError> {
        let target = open_target(target, &self.vault, &self.home)?;
        Ok(catalog::upload_archive_and_prune(&target, head, archive, keep).await?)
    }

    /// Records the result for each target in the document, so that all members know when the next
    /// backup is due.
    async fn record_attempts(
        &self,
        state: &BackupState,
        me: NodeId,
        attempts: Vec<BackupAttempt>,
    ) -> Result<(), AgentError> {
        let now = wall_clock();
        let change = |BackupAttempt { target, result }| {
            let before = state.last_backup(&target);
            let mut record = before.clone();
            record.tried_at = Some(now);
            record.by = Some(me);
            match result {
                Ok(written) => {
                    record.left = written.left.map(|error| format_error_chain(&error));
                    record.at = Some(now);
                    record.name = Some(written.name);
                    record.error = None;
                }
                Err(error) => {
                    let why = format_error_chain(&error);
                    tracing::warn!(%target, %why, "the backup failed");
                    record.error = Some(why);
                }
            }
            record.changes(&target, &before)
        };
        let request = WriteRequest {
            note: "backup".to_owned(),
            changes: attempts.into_iter().flat_map(change).collect(),
        };
        self.cluster.write(request).await
    }
}
