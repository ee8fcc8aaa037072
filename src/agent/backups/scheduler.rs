//! Automatic backups. The living full member with the lowest key creates them when they are due and records
//! the result in the document.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::StreamExt;
use raptor_api::error::chain;
use raptor_api::{AgentError, WriteRequest};
use raptor_machines::config::{BackupTarget, Home};
use raptor_machines::executor::create::sibling_home;
use raptor_model::{NodeId, Role, Status, Timestamp};
use raptor_store::backup::{
    ArchiveHeader, BackupLocation, BackupReceipt, Credentials, StoreAccess, catalog, store,
};
use raptor_store::secrets::{BackupMacKey, PROOF_SECRET};
use raptor_sys::clock::wall_clock;
use zeroize::Zeroizing;

use crate::backups;
use crate::cluster::Cluster;
use crate::cluster::backups::BackupState;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ClusterView;
use crate::secrets::Vault;

/// Time between two checks while a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

const IDLE_INTERVAL: Duration = Duration::from_secs(300);

const CONCURRENT: usize = 4;

/// The member that writes backups; none while this one does not know its cluster.
pub(crate) fn backup_member(fleet: &FleetObservation) -> Option<NodeId> {
    let living = fleet
        .members
        .iter()
        .filter(|(_, member)| member.role == Role::Full && member.status == Status::Alive);
    let lowest = living.map(|(node, _)| *node).filter(|node| fleet.accept(*node).commands).min();
    lowest.filter(|_| fleet.not_synced.is_none())
}

/// Connects to nothing yet. The error is for people.
pub(crate) fn open_target(
    target: &BackupTarget,
    vault: &Vault,
    home: &Home,
) -> Result<BackupLocation, String> {
    let secret = target.secret.as_ref().map(|name| -> Result<Zeroizing<String>, String> {
        vault.open(name).map_err(|error| format!("the secret {name:?}: {error}"))
    });
    let access = StoreAccess {
        credentials: secret.transpose()?.map(|text| Credentials::new(&text)),
        known_hosts: home.known_hosts_file(),
        identity_file: None,
    };
    store::open(&target.url, access).map_err(|error| chain(&error))
}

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

    async fn reconcile(&mut self, spec: &Self::Input) -> ReconcileResult {
        let now = wall_clock();
        let names = spec.config.targets.keys();
        let due: Vec<(&String, Timestamp)> =
            names.filter_map(|name| Some((name, spec.due_at(name)?))).collect();
        let Some(next) = due.iter().map(|(_, at)| *at).min() else {
            return Ok(Requeue::After(IDLE_INTERVAL));
        };
        if next > now {
            return Ok(Requeue::After(next.since(now).min(IDLE_INTERVAL)));
        }

        let Some(me) = self.chosen().await else { return Ok(Requeue::After(POLL_INTERVAL)) };
        let due = due.into_iter().filter(|(_, at)| *at <= now).map(|(name, _)| name.clone());
        let due: Vec<(String, BackupTarget)> = due
            .filter_map(|name| Some((name.clone(), spec.config.targets.get(&name)?.clone())))
            .collect();
        let made = self.make().await;
        let keep = spec.config.keep;
        let writing = due.into_iter().map(|(name, target)| {
            let made = &made;
            let scheduler = &*self;
            async move {
                let outcome = match made {
                    Ok((head, archive)) => scheduler.write(&target, head, archive, keep).await,
                    Err(why) => Err(why.clone()),
                };
                (name, outcome)
            }
        });
        let outcomes: Vec<_> =
            futures_util::stream::iter(writing).buffered(CONCURRENT).collect().await;

        // The document holds the error of each target, so that every member can report it.
        self.note(spec, me, outcomes).await.context("cannot record the result of a backup")?;
        Ok(Requeue::After(POLL_INTERVAL))
    }

    fn lasting_failure(&self) -> Option<String> {
        let state = &self.cluster.document().backups;
        state
            .config
            .targets
            .keys()
            .find_map(|target| Some(format!("{target}: {}", state.record(target).error?)))
    }
}

impl BackupScheduler {
    /// This machine's node id, if this member is responsible for backups.
    async fn chosen(&self) -> Option<NodeId> {
        let fleet = self.cluster.observe().await.ok()?;
        backup_member(&fleet).filter(|node| *node == fleet.me)
    }

    async fn make(&self) -> Result<(ArchiveHeader, Vec<u8>), String> {
        let unavailable = |error: AgentError| error.to_string();
        let document = self.cluster.export_document().await.map_err(unavailable)?;
        let status = self.cluster.agent_status().await.map_err(unavailable)?;
        let home = sibling_home(&self.home);
        let proof = self.vault.open(PROOF_SECRET).ok();
        let proof = proof.and_then(|text| BackupMacKey::from_text(&text));
        backups::create(&document, &status, &home, proof.as_ref()).map_err(|error| chain(&error))
    }

    async fn write(
        &self,
        target: &BackupTarget,
        head: &ArchiveHeader,
        archive: &[u8],
        keep: u32,
    ) -> Result<BackupReceipt, String> {
        let target = open_target(target, &self.vault, &self.home)?;
        catalog::write(&target, head, archive, keep).await.map_err(|error| chain(&error))
    }

    /// Records the result, so that all members know when the next backup is due.
    async fn note(
        &self,
        spec: &BackupState,
        me: NodeId,
        outcomes: Vec<(String, Result<BackupReceipt, String>)>,
    ) -> Result<(), AgentError> {
        let now = wall_clock();
        let change = |(target, outcome): (String, Result<BackupReceipt, String>)| {
            let before = spec.record(&target);
            let mut record = before.clone();
            record.tried_at = Some(now);
            record.by = Some(me);
            match outcome {
                Ok(written) => {
                    record.left = written.left.map(|error| chain(&error));
                    (record.at, record.name, record.error) = (Some(now), Some(written.name), None);
                }
                Err(why) => {
                    tracing::warn!(%target, %why, "the backup failed");
                    record.error = Some(why);
                }
            }
            record.changes(&target, &before)
        };
        let request = WriteRequest {
            note: "backup".to_owned(),
            changes: outcomes.into_iter().flat_map(change).collect(),
        };
        self.cluster.write(request).await
    }
}
