//! Automatic backups. The living full member with the lowest key creates them when they are due and records
//! the result in the document.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use raptor_api::error::chain;
use raptor_api::{AgentError, DocumentChange, WriteRequest};
use raptor_machines::config::{BackupConfig, BackupTarget, Home};
use raptor_machines::executor::create::sibling_home;
use raptor_model::{FieldPath, NodeId, Problem, ProblemKind, Role, Status, Timestamp};
use raptor_store::backup::{
    ArchiveHeader, BackupReceipt, Credentials, StoreAccess, catalog, store,
};
use raptor_store::document::BACKUPS;
use raptor_store::secrets::{BackupMacKey, PROOF_SECRET};
use raptor_sys::clock::wall_clock;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::backups;
use crate::handle::{AgentHandle, Command};
use crate::secrets::Vault;

/// Time between two checks while a backup is due, and minimum time between two attempts.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

const IDLE_INTERVAL: Duration = Duration::from_secs(300);

const CONCURRENT: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackupState {
    /// `config.backup`.
    pub config: BackupConfig,
    /// `backups`, by target.
    pub records: BTreeMap<String, LastBackup>,
}

/// `backups.<target>`: the results of the last backups.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LastBackup {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tried_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<NodeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Why an old backup could not be deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left: Option<String>,
}

impl BackupState {
    /// When the target `name` is due. `None` if it has no automatic backups.
    fn due_at(&self, name: &str) -> Option<Timestamp> {
        let every = Duration::from_millis(self.config.every_ms);
        if every.is_zero() {
            return None;
        }
        let none = LastBackup::default();
        let record = self.records.get(name).unwrap_or(&none);
        let next = record.at.map_or_else(Timestamp::default, |at| at.after(every));
        match (&record.error, record.tried_at) {
            (Some(_), Some(tried)) => Some(next.max(tried.after(every.min(RETRY_INTERVAL)))),
            _ => Some(next),
        }
    }

    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        let mut problems = Vec::new();
        for (name, record) in &self.records {
            if !self.config.targets.contains_key(name) {
                continue;
            }
            if let Some(why) = &record.error {
                let message = format!("the backup to {name} failed: {why}");
                let effect = "tries again; check that target first";
                problems.push(Problem::with_command(
                    ProblemKind::Backup,
                    message,
                    "backup",
                    effect,
                ));
            }
            if let Some(why) = &record.left {
                let message = format!("old backups in {name} could not be deleted: {why}");
                let remedy = "allow raptor to delete files in that target";
                problems.push(Problem::new(ProblemKind::Backup, message, remedy).warning());
            }
        }
        problems.into_iter()
    }
}

pub(super) struct BackupScheduler<'a> {
    pub(super) home: Home,
    pub(super) handle: AgentHandle,
    pub(super) vault: &'a Vault,
    pub(super) spec: watch::Receiver<BackupState>,
}

impl BackupScheduler<'_> {
    pub(super) async fn run(mut self) {
        loop {
            let spec = self.spec.borrow_and_update().clone();
            let wait = self.round(&spec).await;
            tokio::select! {
                changed = self.spec.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Creates the backups that are due and assigned to this member. Returns the time until the next check.
    async fn round(&self, spec: &BackupState) -> Duration {
        let now = wall_clock();
        let names = spec.config.targets.keys();
        let due: Vec<(&String, Timestamp)> =
            names.filter_map(|name| Some((name, spec.due_at(name)?))).collect();
        let Some(next) = due.iter().map(|(_, at)| *at).min() else { return IDLE_INTERVAL };
        if next > now {
            return next.since(now).min(IDLE_INTERVAL);
        }
        let Some(me) = self.chosen().await else { return POLL_INTERVAL };
        let due = due.into_iter().filter(|(_, at)| *at <= now).map(|(name, _)| name.clone());
        let due: Vec<(String, BackupTarget)> = due
            .filter_map(|name| Some((name.clone(), spec.config.targets.get(&name)?.clone())))
            .collect();
        let made = self.make().await;
        let keep = spec.config.keep;
        let writing = due.into_iter().map(|(name, target)| {
            let made = &made;
            async move {
                let outcome = match made {
                    Ok((head, archive)) => self.write(&target, head, archive, keep).await,
                    Err(why) => Err(why.clone()),
                };
                (name, outcome)
            }
        });
        let outcomes: Vec<_> =
            futures_util::stream::iter(writing).buffered(CONCURRENT).collect().await;
        self.note(spec, me, outcomes).await;
        POLL_INTERVAL
    }

    /// This machine's node id, if this member is responsible for backups.
    async fn chosen(&self) -> Option<NodeId> {
        let fleet = self.handle.ask(Command::Fleet).await.ok()?;
        let living = fleet
            .members
            .iter()
            .filter(|(_, member)| member.role == Role::Full && member.status == Status::Alive);
        let lowest =
            living.map(|(node, _)| *node).filter(|node| fleet.accept(*node).commands).min()?;
        (lowest == fleet.me && fleet.not_synced.is_none()).then_some(lowest)
    }

    async fn make(&self) -> Result<(ArchiveHeader, Vec<u8>), String> {
        let unavailable = |error: AgentError| error.to_string();
        let document = self.handle.ask(Command::Document).await.map_err(unavailable)?;
        let status = self.handle.ask(Command::Status).await.map_err(unavailable)?;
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
        let secret = target.secret.as_ref().map(|name| -> Result<Zeroizing<String>, String> {
            self.vault.open(name).map_err(|error| format!("the secret {name:?}: {error}"))
        });
        let access = StoreAccess {
            credentials: secret.transpose()?.map(|text| Credentials::new(&text)),
            known_hosts: self.home.known_hosts_file(),
            identity_file: None,
        };
        let target = store::open(&target.url, access).map_err(|error| chain(&error))?;
        catalog::write(&target, head, archive, keep).await.map_err(|error| chain(&error))
    }

    /// Records the result, so that all members know when the next backup is due.
    async fn note(
        &self,
        spec: &BackupState,
        me: NodeId,
        outcomes: Vec<(String, Result<BackupReceipt, String>)>,
    ) {
        let now = wall_clock();
        let change = |(target, outcome): (String, Result<BackupReceipt, String>)| {
            let mut record = spec.records.get(&target).cloned().unwrap_or_default();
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
            let path = FieldPath::root().join(BACKUPS).join(target).to_string();
            DocumentChange::Set { path, value: json!(record) }
        };
        let request = WriteRequest {
            note: "backup".to_owned(),
            changes: outcomes.into_iter().map(change).collect(),
        };
        if let Err(error) = self.handle.ask(|reply| Command::Write(request, reply)).await {
            tracing::warn!(%error, "the result of a backup could not be recorded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_after_its_interval_and_sooner_after_a_failure() {
        let at = |ms| Some(Timestamp::from_millis(ms));
        let spec = |every_ms, record: Option<LastBackup>| BackupState {
            config: BackupConfig { every_ms, ..BackupConfig::default() },
            records: record.map(|record| ("a".to_owned(), record)).into_iter().collect(),
        };
        let good = LastBackup { at: at(1_000), tried_at: at(1_000), ..LastBackup::default() };
        let bad = LastBackup { tried_at: at(900_000), error: Some("x".to_owned()), ..good.clone() };
        assert_eq!(spec(0, Some(good.clone())).due_at("a"), None);
        assert_eq!(spec(500, None).due_at("a"), at(0));
        assert_eq!(spec(500, Some(good)).due_at("a"), at(1_500));
        assert_eq!(spec(500_000, Some(bad.clone())).due_at("a"), at(960_000));
        assert_eq!(spec(2_000_000, Some(bad)).due_at("a"), at(2_001_000));
    }
}
