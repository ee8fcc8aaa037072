//! Re-encrypts every repository when the recovery key changes.
//!
//! A backup target gets the files of a repository unchanged, and every full member can read a
//! repository's password. Without a new key, a stolen member could read all later backups.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use data_encoding::HEXLOWER;
use raptor_api::AgentError;
use raptor_model::snapshot::RepositoryId;
use raptor_model::{Purpose, SecretRecords};
use raptor_snapshots::SnapshotError;
use raptor_store::secrets::{BACKUP_MAC_KEY_SECRET, BackupMacKey};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_directory, sync_directory, write_atomic};
use tokio::time::{Instant, timeout};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::host::copier::RekeyJob;
use crate::volumes::repositories::catalog::{Catalog, Notice};
use crate::volumes::repositories::isolation::{TURN_TIMEOUT, author_role};
use crate::volumes::repositories::upkeep::UPKEEP_INTERVAL;
use crate::volumes::repositories::{Repositories, SESSION_POLL_INTERVAL, random_text};
use crate::volumes::{VolumeContext, run_blocking_io, unavailable};

/// The name of the directory, beside the repositories, in which a re-encrypted repository is built.
const STAGING: &str = ".rekeyed";

/// The prefix that an old repository's name gets while the re-encrypted repository takes its place.
const REPLACED_PREFIX: &str = ".replaced-";

const RETRY_INTERVAL: Duration = Duration::from_secs(600);

const FAILURE_NOTICE: &str = "the repository cannot get a new key, so it is left out of backups";

/// Returns the prefix of all repository passwords that are created under the recovery key from
/// which `key` is derived.
pub(crate) fn password_prefix(key: &BackupMacKey) -> String {
    HEXLOWER.encode(&key.compute_mac(b"prefix of store passwords")[..8])
}

/// Returns the password prefix for the current recovery key, or `None` if the cluster has no
/// recovery key, or this member has not received the secret yet.
pub(super) fn current_prefix(agent: &VolumeContext) -> Option<String> {
    let secret = agent.vault.decrypt(BACKUP_MAC_KEY_SECRET).ok()?;
    Some(password_prefix(&BackupMacKey::from_text(&secret)?))
}

/// Returns a random password. If the prefix is not known yet, [`run`] replaces the key later.
pub(super) fn new_password(agent: &VolumeContext) -> Result<String, AgentError> {
    Ok(current_prefix(agent).unwrap_or_default() + &random_text()?)
}

/// Replaces outdated keys for as long as the agent runs.
pub(crate) async fn run(agent: &VolumeContext) {
    agent.copies.repositories.remove_leftovers().await;
    agent.driver.run(KeyRotation { agent: agent.clone(), failed_at: BTreeMap::new() }).await;
}

/// The controller that re-encrypts each repository whose password predates the recovery key.
struct KeyRotation {
    agent: VolumeContext,
    failed_at: BTreeMap<RepositoryId, Instant>,
}

impl Controller for KeyRotation {
    const NAME: &'static str = "snapshot-keys";
    type Input = Arc<SecretRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.secrets)
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let repositories = &agent.copies.repositories;
        let mut pause = UPKEEP_INTERVAL;
        self.failed_at.retain(|_, at| at.elapsed() < RETRY_INTERVAL);

        // The repositories of workers go last, because a forged repository can use up its whole
        // timeout.
        let mut ids = Vec::from_iter(
            repositories.own_ids(agent).await.context("cannot list the snapshot repositories")?,
        );
        ids.sort_by_cached_key(|repository| {
            !author_role(agent, repository).may(Purpose::SendUnlimitedSnapshots)
        });
        for repository in ids {
            if self.failed_at.contains_key(&repository)
                || !repositories.has_outdated_key(agent, &repository).await
            {
                continue;
            }
            let Ok(Some(_exclusive_lock)) =
                timeout(TURN_TIMEOUT, repositories.exclusive(&repository)).await
            else {
                pause = SESSION_POLL_INTERVAL;
                continue;
            };

            let result = repositories.rekey(agent, &repository).await;
            repositories.remove_leftovers().await;
            if let Err(error) = result {
                repositories.note_rekey_failure(&repository, &error).await;
                self.failed_at.insert(repository, Instant::now());
            }
            repositories.publish(agent).await;
        }
        Ok(Requeue::After(pause))
    }

    fn lasting_failure(&self) -> Option<String> {
        self.failed_at.keys().next().map(|repository| format!("{repository}: {FAILURE_NOTICE}"))
    }
}

#[derive(Debug, thiserror::Error)]
enum RekeyError {
    #[error(transparent)]
    Copy(#[from] SnapshotError),
    #[error(transparent)]
    Repository(#[from] AgentError),
}

impl Repositories {
    async fn has_outdated_key(&self, agent: &VolumeContext, repository: &RepositoryId) -> bool {
        let Some(prefix) = current_prefix(agent) else { return false };
        self.password(repository).await.is_ok_and(|password| !password.starts_with(&prefix))
    }

    /// Replaces a repository with a copy under a new key. The caller must have exclusive use of the
    /// repository.
    async fn rekey(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<(), RekeyError> {
        let staging = self.directory.join(STAGING);
        create_directory(&staging).map_err(|error| unavailable(&error))?;
        let password = new_password(agent)?;
        let job = RekeyJob {
            password: self.password(repository).await?,
            directory: self.path(repository, "repository"),
            kept: self.catalog(repository).await?.ids(),
            new_password: password.clone(),
            new_directory: staging.join("repository"),
        };
        let new_ids = self.run_job(agent, repository, job).await?;

        // Read the catalog again, because a snapshot may have been forgotten during the copy.
        let _no_change = self.catalog_locks.lock(&repository.to_string()).await;
        let mut catalog = self.catalog(repository).await?;
        catalog.notice.take_if(|notice| notice.is_rekey_failure);
        catalog.change_ids(&new_ids)?;

        // No report may list the repositories between the two renames.
        let _no_report = self.catalog_locks.lock("").await;
        let repositories = self.directory.clone();
        let name = repository.to_string();
        let commit = move || {
            write_atomic(&staging.join("password"), password.as_bytes())
                .map_err(io::Error::other)?;
            write_atomic(&staging.join("catalog.json"), &serde_json::to_vec(&catalog)?)
                .map_err(io::Error::other)?;
            fs::rename(
                repositories.join(&name),
                repositories.join(format!("{REPLACED_PREFIX}{name}")),
            )?;
            fs::rename(staging, repositories.join(name))
                .inspect_err(|_| undo_interrupted_swaps(&repositories))?;
            sync_directory(&repositories).map_err(io::Error::other)
        };
        Ok(run_blocking_io(commit).await?)
    }

    async fn note_rekey_failure(&self, repository: &RepositoryId, error: &RekeyError) {
        tracing::warn!(store = %repository, %error, "{FAILURE_NOTICE}");
        let note = |catalog: &mut Catalog| {
            let text = format!("{FAILURE_NOTICE}: {error}");
            catalog.notice = Some(Notice { at: wall_clock(), text, is_rekey_failure: true });
            catalog.is_check_wanted |= matches!(error, RekeyError::Copy(SnapshotError::Damaged(_)));
            Ok(())
        };
        // Even without the notice, the next backup reports the old key.
        let _ = self.change(repository, note).await;
    }

    /// Deletes an unfinished re-encrypted copy, and the old repositories whose successors are in
    /// place.
    async fn remove_leftovers(&self) {
        let mut leftovers = vec![self.directory.join(STAGING)];
        leftovers.extend(
            self.ids()
                .unwrap_or_default()
                .iter()
                .map(|repository| self.directory.join(format!("{REPLACED_PREFIX}{repository}"))),
        );
        let remove =
            move || leftovers.iter().filter(|path| path.exists()).try_for_each(fs::remove_dir_all);
        if let Err(error) = run_blocking_io(remove).await {
            tracing::warn!(%error, "an unused copy of a repository could not be deleted");
        }
    }
}

/// Puts back each old repository whose successor never took its place. Call this before any
/// repository is opened.
pub(super) fn undo_interrupted_swaps(repositories: &Path) {
    for entry in fs::read_dir(repositories).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if let Some(repository) = name.to_string_lossy().strip_prefix(REPLACED_PREFIX)
            && !repositories.join(repository).exists()
            && let Err(error) = fs::rename(entry.path(), repositories.join(repository))
        {
            tracing::error!(store = repository, %error, "a snapshot repository could not be restored");
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[tokio::test]
    async fn crash_at_any_step_of_a_key_change_leaves_exactly_one_store() {
        let repository = RepositoryId { app: "shop".into(), owner: key(1).node_id() };
        let live = repository.to_string();
        let replaced = format!("{REPLACED_PREFIX}{repository}");

        for (old, new, expected) in
            [(&live, STAGING, "old"), (&replaced, STAGING, "old"), (&replaced, &live, "new")]
        {
            let root = tempfile::tempdir().unwrap();
            for (name, password) in [(old.as_str(), "old"), (new, "new")] {
                fs::create_dir(root.path().join(name)).unwrap();
                fs::write(root.path().join(name).join("password"), password).unwrap();
            }

            let repositories = Repositories::new(root.path().to_owned());
            repositories.remove_leftovers().await;
            assert_eq!(repositories.password(&repository).await.unwrap(), expected);
            assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
        }
    }
}
