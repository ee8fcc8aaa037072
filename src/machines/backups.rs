//! Creates encrypted archives of the cluster's document and modules.

pub mod schedule;

use data_encoding::BASE64;
use raptor_api::AgentStatus;
use raptor_model::sections::{ANCESTOR_CLUSTERS_SECTION, BACKUPS_SECTION};
use raptor_model::{ClusterRecords, FieldChange, RELEASE_VERSION};
use raptor_store::backup::{
    AncestorClusters, Archive, ArchiveContent, ArchiveError, ArchiveHeader,
};
use raptor_store::secrets::BackupMacKey;
use raptor_sys::clock::{self, RandomError, wall_clock};
use serde::Deserialize as _;
use serde_json::{Map, Value};

use crate::backups::schedule::LastBackup;
use crate::config::module::installed_files;
use crate::config::{ConfigError, Home};
use crate::recovery_key::{self, RecoveryKeyError};

/// An error from creating a backup archive.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The document lists no recovery key to encrypt the archive for.
    #[error("the cluster has no recovery key, so a backup could not be decrypted")]
    NoKey,
    /// The recovery keys in the document cannot be read.
    #[error(transparent)]
    Recovery(#[from] RecoveryKeyError),
    /// The archive cannot be encoded or encrypted.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The files of the installed modules cannot be read.
    #[error(transparent)]
    Modules(#[from] ConfigError),
    /// The operating system's random number generator failed.
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// Creates an encrypted archive of `document` and the modules in `home`, and returns its header and
/// its bytes.
///
/// `status` identifies the cluster and the member that writes the archive. If `proof` is given, the
/// archive is authenticated with that key.
///
/// # Errors
///
/// Fails if the cluster has no valid recovery key, if the modules cannot be read, or if encryption
/// fails.
pub fn create_encrypted_archive(
    document: &ClusterRecords,
    status: &AgentStatus,
    home: &Home,
    proof: Option<&BackupMacKey>,
) -> Result<(ArchiveHeader, Vec<u8>), BackupError> {
    let recipients = recovery_key::recipients(document)?;
    if recipients.is_empty() {
        return Err(BackupError::NoKey);
    }

    let head = ArchiveHeader {
        cluster: status.cluster.clone(),
        cluster_id: status.cluster_id,
        created_at: wall_clock(),
        build: RELEASE_VERSION.to_owned(),
        ancestors: ancestor_clusters(document),
        rest: Map::new(),
    };
    let modules = installed_files(home)?;
    let content = ArchiveContent {
        genesis: status.genesis.clone(),
        document: document.clone(),
        document_updates: status.document_updates,
        modules: modules.iter().map(|(path, bytes)| (path.clone(), BASE64.encode(bytes))).collect(),
        written_by: status.node,
        rest: Map::new(),
    };

    let archive = Archive { head: head.clone(), content };
    let bytes =
        archive.seal(&recipients, proof, &zeroize::Zeroizing::new(clock::random_bytes()?))?;
    Ok((head, bytes))
}

/// Returns the earlier clusters from whose backups this cluster was restored. Skips invalid
/// entries.
pub fn ancestor_clusters(document: &ClusterRecords) -> AncestorClusters {
    let mut ancestors = AncestorClusters::new();
    for (id, value) in document
        .raw()
        .get(ANCESTOR_CLUSTERS_SECTION)
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        if let Ok(id) = id.parse()
            && let Ok(value) = serde_json::from_value(value.clone())
        {
            ancestors.insert(id, value);
        }
    }
    ancestors
}

/// Returns the changes that make the members retry their failed backups at once.
pub fn backup_retry_changes(document: &ClusterRecords) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for target in document.config()["backup"]["targets"].as_object().into_iter().flat_map(Map::keys)
    {
        // Without a readable record, the backup is due anyway.
        let Ok(record) = LastBackup::deserialize(&document.raw()[BACKUPS_SECTION][target]) else {
            continue;
        };
        changes.extend(record.retry_change(target));
    }
    changes
}
