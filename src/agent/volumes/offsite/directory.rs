//! Reads and writes the directory that holds one cluster's volume backups at a backup target.

use data_encoding::HEXLOWER;
use raptor_api::AgentError;
use raptor_api::relayed_target::{FileOperation, RelayedTarget, VOLUMES_DIRECTORY};
use raptor_model::ClusterId;
use raptor_store::backup::BackupLocation;
use raptor_store::secrets::{BACKUP_MAC_KEY_SECRET, BackupMacKey};
use raptor_sys::clock::random_bytes;
use zeroize::Zeroizing;

use crate::backups::open_target;
use crate::volumes::offsite::catalog::Catalog;
use crate::volumes::offsite::relay;
use crate::volumes::repositories::rekey::password_prefix;
use crate::volumes::{VolumeContext, unavailable};

const CATALOG: &str = "catalog";

/// The size in bytes of the pieces in which images and project directories are stored, so that no
/// whole file has to fit into memory.
pub(super) const PIECE_SIZE: u64 = 4 << 20;

/// The way in which this member reaches a backup target.
enum Target {
    /// The member opens a target from `backup.targets` itself.
    Configured(BackupLocation),
    /// A command relays the target. Only the member to which it is connected can write.
    Relayed { agent: Box<VolumeContext>, relayed: RelayedTarget },
}

impl Target {
    fn open(agent: &VolumeContext, name: &str) -> Result<Self, AgentError> {
        if let Ok(relayed) = name.parse() {
            return Ok(Self::Relayed { agent: Box::new(agent.clone()), relayed });
        }

        let found = agent.cluster.document().backups.config.targets.get(name).cloned();
        let unknown = || AgentError::Invalid(format!("`backup.targets` has no target {name:?}"));
        let location = open_target(&found.ok_or_else(unknown)?, &agent.vault, &agent.copies.home);
        location.map(Self::Configured).map_err(|error| unavailable(&error))
    }

    fn title(&self) -> &str {
        match self {
            Self::Configured(location) => &location.title,
            Self::Relayed { .. } => "the backup target",
        }
    }
}

/// The directory with one cluster's volume backups at a backup target, and the key that encrypts
/// its files.
pub(crate) struct BackupDirectory {
    target: Target,
    key: BackupMacKey,
    path: String,
}

impl BackupDirectory {
    /// Opens the directory of `cluster` at `target`, which is a name in `backup.targets` or that of
    /// a [`RelayedTarget`]. The directory's name depends on the recovery key, so a new recovery key
    /// starts a new directory.
    pub(crate) fn open(
        agent: &VolumeContext,
        target: &str,
        cluster: ClusterId,
    ) -> Result<Self, AgentError> {
        let target = Target::open(agent, target)?;

        let key = agent
            .vault
            .decrypt(BACKUP_MAC_KEY_SECRET)
            .ok()
            .and_then(|secret| BackupMacKey::from_text(&secret));
        let key = key.ok_or_else(|| {
            AgentError::Unavailable(format!(
                "this member lacks the secret {BACKUP_MAC_KEY_SECRET}; run `raptor secret recovery --new` to create it"
            ))
        })?;

        let mut directory = Self { target, key, path: String::new() };
        let name = directory.name_for(&format!("cluster {cluster}"));
        directory.path = format!("{VOLUMES_DIRECTORY}/{name}");
        Ok(directory)
    }

    pub(crate) fn is_relayed(&self) -> bool {
        matches!(self.target, Target::Relayed { .. })
    }

    /// Returns whether a repository with this password was created under the same recovery key as
    /// this directory.
    pub(crate) fn accepts_password(&self, password: &str) -> bool {
        password.starts_with(&password_prefix(&self.key))
    }

    /// Derives a file name from `subject` with a keyed hash, so that the name reveals nothing about
    /// the subject.
    pub(crate) fn name_for(&self, subject: &str) -> String {
        HEXLOWER.encode(&self.key.compute_mac(format!("name of {subject}").as_bytes())[..12])
    }

    /// Returns the names of the pieces in which a file with this SHA-256 and size in bytes is
    /// stored.
    pub(crate) fn piece_names(&self, digest: &str, size: u64) -> Vec<String> {
        let name = self.name_for(digest);
        (0..size.div_ceil(PIECE_SIZE)).map(|number| format!("files/{name}.{number}")).collect()
    }

    fn full_path(&self, name: &str) -> String {
        format!("{}/{name}", self.path)
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, AgentError> {
        let path = self.full_path(name);
        match &self.target {
            Target::Configured(location) => {
                location.backend.get(&path).await.map_err(|error| unavailable(&error))
            }
            Target::Relayed { agent, relayed } => relay::read(agent, *relayed, path).await,
        }
    }

    pub(crate) async fn put(&self, name: &str, content: &[u8]) -> Result<(), AgentError> {
        let path = self.full_path(name);
        match &self.target {
            Target::Configured(location) => {
                location.backend.put(&path, content).await.map_err(|error| unavailable(&error))
            }
            Target::Relayed { agent, relayed } => {
                let relays = &agent.copies.relays;
                relays
                    .perform(relayed.token, FileOperation::Write, path, content.to_vec())
                    .await
                    .map(drop)
            }
        }
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), AgentError> {
        let path = self.full_path(name);
        match &self.target {
            Target::Configured(location) => {
                location.backend.delete(&path).await.map_err(|error| unavailable(&error))
            }
            Target::Relayed { agent, relayed } => {
                let relays = &agent.copies.relays;
                relays
                    .perform(relayed.token, FileOperation::Delete, path, Vec::new())
                    .await
                    .map(drop)
            }
        }
    }

    /// Encrypts `text` for the file `name`. The result cannot be decrypted under another name.
    pub(crate) fn seal(&self, name: &str, text: &[u8]) -> Result<Vec<u8>, AgentError> {
        let salt = random_bytes().map_err(|error| unavailable(&error))?;
        self.key.seal(&self.full_path(name), text, &salt).map_err(|error| unavailable(&error))
    }

    /// Downloads and decrypts the file `name`.
    ///
    /// # Errors
    ///
    /// Fails with [`AgentError::NotFound`] if the file is missing, and with [`AgentError::Refused`]
    /// if it was changed.
    pub(crate) async fn get_sealed(&self, name: &str) -> Result<Zeroizing<Vec<u8>>, AgentError> {
        let title = self.target.title();
        let full_path = self.full_path(name);
        let missing = || AgentError::NotFound(format!("{title} has no file {full_path}"));
        let opened = self.key.open(&full_path, &self.get(name).await?.ok_or_else(missing)?);
        opened.map_err(|_| {
            AgentError::Refused(format!("{title}: {full_path} was changed or is incomplete"))
        })
    }

    /// Returns whether the encrypted file `name` exists and is intact.
    pub(crate) async fn has_sealed(&self, name: &str) -> Result<bool, AgentError> {
        match self.get_sealed(name).await {
            Err(AgentError::NotFound(_) | AgentError::Refused(_)) => Ok(false),
            read => read.map(|_| true),
        }
    }

    /// Reads the catalog, or returns `None` if the cluster has never written to this target. The
    /// catalog has two copies, because not every target replaces a file atomically.
    pub(crate) async fn read_catalog(&self) -> Result<Option<Catalog>, AgentError> {
        let mut read = self.get_sealed(CATALOG).await;
        if let Err(first @ (AgentError::NotFound(_) | AgentError::Refused(_))) = &read {
            read = match self.get_sealed(&format!("{CATALOG}.copy")).await {
                Err(AgentError::NotFound(_)) => Err(first.clone()),
                second => second,
            };
        }

        match read {
            Err(AgentError::NotFound(_)) => Ok(None),
            Err(AgentError::Refused(reason)) => Err(AgentError::Refused(format!(
                "{reason}; move the directory {} away, so that everything is uploaded again",
                self.path
            ))),
            read => Catalog::parse(&read?).map(Some).map_err(|error| unavailable(&error)),
        }
    }

    /// Writes both copies of the catalog, and reads each back before continuing.
    pub(crate) async fn write_catalog(&self, catalog: &Catalog) -> Result<(), AgentError> {
        let json =
            Zeroizing::new(serde_json::to_vec(catalog).map_err(|error| unavailable(&error))?);
        for name in [format!("{CATALOG}.copy"), CATALOG.to_owned()] {
            self.put(&name, &self.seal(&name, &json)?).await?;
            self.get_sealed(&name).await?;
        }
        Ok(())
    }
}
