//! Stores the recovery keys of clusters in raptor's home directory.
//!
//! A recovery key is created with its cluster, and only the operator has it. It decrypts secrets
//! and backups when no member is left. The file has the format of `age-keygen`, so
//! `age --decrypt --identity` accepts it too.

use std::path::{Path, PathBuf};

use raptor_model::{ClusterId, ClusterRecords, Name};
use raptor_planner::fields;
use raptor_store::secrets::{AgeIdentity, AgeRecipient, SealError};
use raptor_sys::clock::{self, RandomError, wall_clock};
use raptor_sys::files::{FileError, create_directory, write_atomic};
use raptor_sys::text_file;
use zeroize::Zeroizing;

use crate::config::{Home, IdentityFileError, identity_file};

/// The maximum number of key files that [`load_all`] reads.
const KEY_FILES_MAX: usize = 1000;

/// The reason why a recovery key could not be read, created or stored.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryKeyError {
    /// The key file cannot be read, or other users can read it.
    #[error(transparent)]
    Private(#[from] IdentityFileError),
    /// The key file or its directory cannot be written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file does not contain an age identity.
    #[error("{path} is not a recovery key")]
    Malformed {
        /// The path of the file.
        path: String,
        /// The error of the parser.
        #[source]
        source: SealError,
    },
    /// The public half of a recovery key in the document is not valid.
    #[error("the recovery key {key:?} in the document is not valid")]
    Public {
        /// The invalid text in the document.
        key: String,
        /// The error of the parser.
        #[source]
        source: SealError,
    },
    /// The system provided no random numbers for a new key.
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// Returns the public halves of the recovery keys in `document`.
///
/// # Errors
///
/// Returns [`RecoveryKeyError::Public`] if one of them is malformed.
pub fn recipients(document: &ClusterRecords) -> Result<Vec<AgeRecipient>, RecoveryKeyError> {
    let parse = |key: &String| {
        key.parse().map_err(|source| RecoveryKeyError::Public { key: key.clone(), source })
    };
    fields::recovery_keys().keys(document).iter().map(parse).collect()
}

/// Reads a recovery key from a file. Returns `None` if the file does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable, can be read by other users, or contains no key.
pub fn load(path: &Path) -> Result<Option<AgeIdentity>, RecoveryKeyError> {
    let Some(content) = identity_file::read_raw(path)? else { return Ok(None) };
    let malformed =
        |source| RecoveryKeyError::Malformed { path: path.display().to_string(), source };
    let text = text_file::read_from(content.as_slice(), text_file::SIZE_MAX);
    let text = Zeroizing::new(text.map_err(FileError::new("read", path))?);
    AgeIdentity::parse_key_file(&text).map(Some).map_err(malformed)
}

/// Returns the public half of a cluster's recovery key, and creates the key if `home` has none.
///
/// # Errors
///
/// Fails if an existing key file is unusable, or if a new key cannot be created.
pub fn ensure(
    home: &Home,
    cluster: ClusterId,
    name: &Name,
) -> Result<AgeRecipient, RecoveryKeyError> {
    match load(&home.recovery_key_file(cluster))? {
        Some(known) => Ok(known.recipient()),
        None => create(home, cluster, name),
    }
}

/// Creates a new recovery key for a cluster, and returns its public half. An old key is kept under
/// another name, because it decrypts older backups.
///
/// # Errors
///
/// Fails if the system provides no random numbers, or if the key file cannot be written.
pub fn create(
    home: &Home,
    cluster: ClusterId,
    name: &Name,
) -> Result<AgeRecipient, RecoveryKeyError> {
    let identity = AgeIdentity::from_seed(&Zeroizing::new(clock::random_bytes()?));
    write(home, cluster, name, &identity)?;
    Ok(identity.recipient())
}

/// Stores `identity` as the cluster's recovery key in `home`, unless it is already there. A
/// different key is kept under another name.
///
/// # Errors
///
/// Fails if an existing key file is unusable, or if the new one cannot be written.
pub fn save_as_current(
    home: &Home,
    cluster: ClusterId,
    name: &Name,
    identity: &AgeIdentity,
) -> Result<(), RecoveryKeyError> {
    let known = load(&home.recovery_key_file(cluster))?.map(|known| known.recipient());
    if known == Some(identity.recipient()) {
        return Ok(());
    }
    write(home, cluster, name, identity)
}

fn write(
    home: &Home,
    cluster: ClusterId,
    name: &Name,
    identity: &AgeIdentity,
) -> Result<(), RecoveryKeyError> {
    let path = home.recovery_key_file(cluster);
    create_directory(path.parent().unwrap_or(home.root()))?;
    let recipient = identity.recipient();
    let now = wall_clock();
    if path.exists() {
        let kept = path.with_extension(format!("until-{}.key", now.as_millis()));
        std::fs::rename(&path, &kept).map_err(FileError::new("keep", &path))?;
    }
    let text = Zeroizing::new(format!(
        "# recovery key of the raptor cluster {name} ({cluster})\n# created: {now}\n\
         # public key: {recipient}\n{}\n",
        identity.to_text().as_str()
    ));
    Ok(write_atomic(&path, text.as_bytes())?)
}

/// Deletes the recovery key of a cluster that was never created, or that was destroyed without a
/// backup.
pub fn forget(home: &Home, cluster: ClusterId) {
    // A leftover file is harmless, because the key decrypts nothing.
    let path = home.recovery_key_file(cluster);
    let _ = std::fs::remove_file(&path);
    // This fails harmlessly if the directory has keys of other clusters.
    let _ = path.parent().map(std::fs::remove_dir);
}

/// A recovery key that was found in raptor's home directory.
#[derive(Debug, Clone)]
pub struct StoredRecoveryKey {
    /// The file that holds the key.
    pub path: PathBuf,
    /// The private key.
    pub key: AgeIdentity,
}

/// Returns all recovery keys in `home`, including replaced ones, which decrypt older backups.
/// Invalid files are skipped.
pub fn load_all(home: &Home) -> Vec<StoredRecoveryKey> {
    let entries = std::fs::read_dir(home.recovery_keys_directory()).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    let keys = paths.into_iter().take(KEY_FILES_MAX);
    keys.filter_map(|path| Some(StoredRecoveryKey { key: load(&path).ok()??, path })).collect()
}

/// Deletes the key file of a deleted cluster if another cluster in `home` has the same key.
pub fn forget_if_duplicate(home: &Home, cluster: ClusterId) {
    let path = home.recovery_key_file(cluster);
    let (ours, others): (Vec<_>, Vec<_>) =
        load_all(home).into_iter().partition(|kept| kept.path == path);
    let is_same = |other: &StoredRecoveryKey| {
        ours.iter().any(|own| own.key.recipient() == other.key.recipient())
    };
    if others.iter().any(is_same) {
        // A leftover file is harmless.
        let _ = std::fs::remove_file(&path);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn recovery_key_is_created_once_and_kept_after_its_replacement() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        let name: Name = "default".parse().unwrap();
        let cluster = ClusterId::derive(1, &name);
        let path = home.recovery_key_file(cluster);
        assert!(load(&path).unwrap().is_none());
        let first = ensure(&home, cluster, &name).unwrap();
        assert_eq!(ensure(&home, cluster, &name).unwrap(), first);
        assert_eq!(load(&path).unwrap().unwrap().recipient(), first);
        let mode = std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600);

        let second = create(&home, cluster, &name).unwrap();
        assert_ne!(second, first);
        let files: Vec<_> = std::fs::read_dir(path.parent().unwrap()).unwrap().collect();
        let keys = files.into_iter().map(|file| load(&file.unwrap().path()).unwrap().unwrap());
        let mut keys: Vec<AgeRecipient> = keys.map(|key| key.recipient()).collect();
        keys.sort();
        let mut expected = vec![first, second];
        expected.sort();
        assert_eq!(keys, expected);

        assert_eq!(load_all(&home).len(), 2);
        // A restored cluster has the same key as the original.
        let copy = ClusterId::derive(2, &name);
        save_as_current(&home, copy, &name, &load(&path).unwrap().unwrap()).unwrap();
        forget_if_duplicate(&home, copy);
        forget_if_duplicate(&home, cluster);
        assert!(path.exists() && !home.recovery_key_file(copy).exists(), "the only one stays");

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(load(&path), Err(RecoveryKeyError::Private(_))));
        forget(&home, cluster);
        assert!(!path.exists());
    }

    #[test]
    fn malformed_key_file_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("k");
        write_atomic(&path, b"# nothing\n").unwrap();
        let error = load(&path).unwrap_err();
        assert!(error.to_string().ends_with("k is not a recovery key"), "{error}");
    }
}
