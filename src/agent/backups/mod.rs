//! Creates backups of the cluster's document and modules, and installs the modules of one. [`restore`] has
//! the changes that restore the document.

pub mod restore;

use std::collections::BTreeMap;
use std::path::Path;

use data_encoding::BASE64;
use raptor_api::AgentStatus;
use raptor_machines::config::module::installed_files;
use raptor_machines::config::{ConfigError, Home};
use raptor_machines::recovery_key::{self, RecoveryKeyError};
use raptor_model::BUILD;
use raptor_store::backup::{
    AncestorClusters, Archive, ArchiveContent, ArchiveError, ArchiveHeader,
};
use raptor_store::document::ANCESTORS;
use raptor_store::secrets::BackupMacKey;
use raptor_sys::clock::{self, RandomError, wall_clock};
use raptor_sys::files::{FileError, create_folder, write_atomic};
use serde_json::{Map, Value};

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("the cluster has no recovery key, so nobody could open a backup")]
    NoKey,
    #[error(transparent)]
    Recovery(#[from] RecoveryKeyError),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Modules(#[from] ConfigError),
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// Creates an archive of `document` and the modules of `home`. `status` describes the agent, and `proof`
/// signs the archive.
pub fn create(
    document: &Value,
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
        build: BUILD.to_owned(),
        ancestors: ancestors(document),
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
    let bytes = archive.seal(&recipients, proof, &zeroize::Zeroizing::new(clock::random()?))?;
    Ok((head, bytes))
}

/// The earlier clusters from whose backups that of `document` was restored.
pub fn ancestors(document: &Value) -> AncestorClusters {
    let known = document.get(ANCESTORS).and_then(Value::as_object);
    let entry = |(id, at): (&String, &Value)| {
        Some((id.parse().ok()?, serde_json::from_value(at.clone()).ok()?))
    };
    known.into_iter().flatten().filter_map(entry).collect()
}

/// Installs the modules of an archive into `home` and returns their paths. Existing files are kept.
pub fn install_modules(
    modules: &BTreeMap<String, String>,
    home: &Home,
) -> Result<Vec<String>, FileError> {
    let mut installed = Vec::new();
    for (name, content) in modules {
        let is_plain = |part: &str| !part.is_empty() && part != "." && part != "..";
        let path = home.modules_folder().join(name);
        let Ok(bytes) = BASE64.decode(content.as_bytes()) else { continue };
        if Path::new(name).is_absolute() || !name.split('/').all(is_plain) || path.exists() {
            continue;
        }
        create_folder(path.parent().unwrap_or(home.root()))?;
        write_atomic(&path, &bytes)?;
        installed.push(name.clone());
    }
    Ok(installed)
}
