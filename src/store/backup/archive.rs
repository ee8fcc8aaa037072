//! The backup archive: everything that is needed to restore a cluster, in one encrypted file.
//!
//! The file consists of `raptBKUP`, the format version (u32), the length of the header (u32), the
//! header as unencrypted JSON, and an age file that is encrypted for the recovery keys. Numbers are
//! little-endian.
//!
//! The age file contains, in this order:
//!
//! 1. the SHA-256 of everything before the age file, which protects the header;
//! 2. a MAC of that hash and the content (see `secrets/backup_mac.rs`), or zeros;
//! 3. the content, as JSON.

use std::collections::BTreeMap;

use raptor_model::migration::OldFormat;
use raptor_model::{ClusterId, ClusterRecords, Genesis, Name, NodeId, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::backup::ArchiveError;
use crate::secrets::{AgeIdentity, AgeRecipient, BackupMacKey, MAC_SIZE, SealError, age};

const MAGIC: &[u8; 8] = b"raptBKUP";
const VERSION: u32 = 4;
const HEADER_SIZE_MAX: usize = 64 * 1024;
const HASH_SIZE: usize = 32;

/// The clusters from whose backups a cluster was restored, each with the time of that restore.
pub type AncestorClusters = BTreeMap<ClusterId, Timestamp>;

/// The unencrypted part of a backup archive, which identifies the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveHeader {
    /// The name of the cluster that was backed up.
    pub cluster: Name,
    /// The id of the cluster that was backed up.
    pub cluster_id: ClusterId,
    /// When the backup was made.
    pub created_at: Timestamp,
    /// The version of raptor that made the backup.
    pub build: String,
    /// The clusters from whose backups this cluster was restored.
    #[serde(default, skip_serializing_if = "AncestorClusters::is_empty")]
    pub ancestors: AncestorClusters,
    /// The fields that newer versions of raptor have added, which this version preserves.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The encrypted part of a backup archive.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ArchiveContent {
    /// The record of the cluster's founding, from which the cluster's id is derived.
    pub genesis: Genesis,
    /// The cluster's document. The secrets in it stay encrypted with their own keys.
    pub document: ClusterRecords,
    /// The number of signed updates that the document had.
    pub document_updates: u64,
    /// The files of the installed modules as base64, by their path below `modules/`.
    pub modules: BTreeMap<String, String>,
    /// The member that made the backup.
    pub written_by: NodeId,
    /// The fields that newer versions of raptor have added, which this version preserves.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// A decrypted backup of a cluster's document and modules.
#[derive(Debug, Clone, PartialEq)]
pub struct Archive {
    /// The metadata that can be read without a key.
    pub head: ArchiveHeader,
    /// The data that is encrypted in the archive's file.
    pub content: ArchiveContent,
}

impl Archive {
    /// Encodes the archive, and encrypts its content for `recipients`. Use a new random `seed` for
    /// each call.
    ///
    /// With `proof`, the file also gets a MAC which proves that a trusted member wrote it.
    ///
    /// # Errors
    ///
    /// Fails if `recipients` is empty or contains a weak key, or if the archive cannot be
    /// serialised.
    pub fn seal(
        &self,
        recipients: &[AgeRecipient],
        proof: Option<&BackupMacKey>,
        seed: &[u8; 32],
    ) -> Result<Vec<u8>, ArchiveError> {
        let unreadable = |error: serde_json::Error| ArchiveError::Content(error.to_string());
        let head = serde_json::to_vec(&self.head).map_err(unreadable)?;
        let length = u32::try_from(head.len()).map_err(|_| ArchiveError::NotAnArchive)?;

        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&head);

        let hash = Sha256::digest(&bytes);
        let content = serde_json::to_vec(&self.content).map_err(unreadable)?;
        let proven = [hash.as_slice(), &content].concat();
        let proof = proof.map_or([0; MAC_SIZE], |key| key.compute_mac(&proven));
        let text = [hash.as_slice(), &proof, &content].concat();

        bytes.extend(age::seal(&text, recipients, seed).map_err(ArchiveError::Seal)?);
        Ok(bytes)
    }

    /// Decrypts an archive with a recovery key. Also returns whether a valid MAC proves that a
    /// trusted member wrote it. The document of an earlier version is converted.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is not an archive of a supported version, was not encrypted for `key`, or
    /// has been modified.
    pub fn open(bytes: &[u8], key: &AgeIdentity) -> Result<(Self, bool), ArchiveError> {
        let ArchiveParts { old_format, head, before, sealed } = split(bytes)?;
        let text = age::open(sealed, std::slice::from_ref(key)).map_err(|error| match error {
            SealError::WrongKey => ArchiveError::WrongKey,
            _ => ArchiveError::Altered,
        })?;

        let (hash, content) = text.split_at_checked(HASH_SIZE).ok_or(ArchiveError::Altered)?;
        if hash != Sha256::digest(before).as_slice() {
            return Err(ArchiveError::Altered);
        }

        let (proof, content) = content.split_at_checked(MAC_SIZE).ok_or(ArchiveError::Altered)?;
        let is_proven = BackupMacKey::of(key).verify_mac(&[hash, content].concat(), proof);

        let mut content: ArchiveContent = serde_json::from_slice(content)
            .map_err(|error| ArchiveError::Content(error.to_string()))?;
        if content.genesis.cluster_id() != head.cluster_id {
            return Err(ArchiveError::Content("its header names another cluster".to_owned()));
        }
        if let Some(format) = old_format {
            format.convert(content.document.raw_mut());
        }
        Ok((Self { head, content }, is_proven))
    }
}

impl ArchiveHeader {
    /// Reads the header of an archive without verifying it, for example to find out which recovery
    /// key to try.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` does not begin with the header of an archive of a supported version.
    pub fn read(bytes: &[u8]) -> Result<Self, ArchiveError> {
        split(bytes).map(|split| split.head)
    }
}

/// An archive file, split into its unencrypted and its encrypted part.
struct ArchiveParts<'a> {
    old_format: Option<OldFormat>,
    head: ArchiveHeader,
    /// All bytes before the encrypted part.
    before: &'a [u8],
    /// The encrypted part, which is an age file.
    sealed: &'a [u8],
}

fn split(bytes: &[u8]) -> Result<ArchiveParts<'_>, ArchiveError> {
    let prefix_length = MAGIC.len() + 8;
    let rest = bytes.strip_prefix(MAGIC).ok_or(ArchiveError::NotAnArchive)?;
    let (version, rest) = read_u32(rest)?;
    let old_format = OldFormat::of_backup(version);
    if version != VERSION && old_format.is_none() {
        return Err(ArchiveError::Version(version));
    }

    let (length, rest) = read_u32(rest)?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if length > HEADER_SIZE_MAX {
        return Err(ArchiveError::NotAnArchive);
    }

    let (head, sealed) = rest.split_at_checked(length).ok_or(ArchiveError::NotAnArchive)?;
    let head = serde_json::from_slice(head).map_err(|_| ArchiveError::NotAnArchive)?;
    let before = bytes.get(..prefix_length + length).ok_or(ArchiveError::NotAnArchive)?;
    Ok(ArchiveParts { old_format, head, before, sealed })
}

/// Reads a little-endian `u32`, and returns it with the remaining bytes.
fn read_u32(bytes: &[u8]) -> Result<(u32, &[u8]), ArchiveError> {
    let (number, rest) = bytes.split_first_chunk::<4>().ok_or(ArchiveError::NotAnArchive)?;
    Ok((u32::from_le_bytes(*number), rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;

    fn archive() -> Archive {
        let name: Name = "default".parse().unwrap();
        let genesis = Genesis { founder: key(1).node_id(), nonce: 7, name: name.clone() };
        Archive {
            head: ArchiveHeader {
                cluster: name,
                cluster_id: genesis.cluster_id(),
                created_at: Timestamp::from_millis(5),
                build: "1".to_owned(),
                ancestors: AncestorClusters::new(),
                rest: Map::new(),
            },
            content: ArchiveContent {
                genesis,
                document: json!({"config": {"user": {"motto": "kept"}}, "later": [1, 2]}).into(),
                document_updates: 3,
                modules: [("provisioning/x/module.toml".to_owned(), "eA==".to_owned())].into(),
                written_by: key(1).node_id(),
                rest: Map::new(),
            },
        }
    }

    fn sealed() -> (AgeIdentity, Vec<u8>) {
        let identity = AgeIdentity::from_seed(&[1; 32]);
        let proof = BackupMacKey::of(&identity);
        let bytes = archive().seal(&[identity.recipient()], Some(&proof), &[2; 32]).unwrap();
        (identity, bytes)
    }

    #[test]
    fn backup_opens_only_with_the_recovery_key() {
        let (identity, bytes) = sealed();
        assert_eq!(Archive::open(&bytes, &identity).unwrap(), (archive(), true));
        assert_eq!(ArchiveHeader::read(&bytes).unwrap(), archive().head);
        let other = AgeIdentity::from_seed(&[9; 32]);
        assert_eq!(Archive::open(&bytes, &other), Err(ArchiveError::WrongKey));
        assert!(!bytes.windows(4).any(|window| window == b"kept"));
    }

    #[test]
    fn unsupported_backup_version_and_other_files_are_refused() {
        let (identity, mut bytes) = sealed();
        bytes[8] = 5;
        let newer = Archive::open(&bytes, &identity).unwrap_err();
        assert_eq!(newer, ArchiveError::Version(5));
        let message = newer.to_string();
        assert!(message.starts_with("it has format version 5; this build reads versions 2 to 4"));
        for nonsense in [b"".as_slice(), b"raptBKUP", b"PK\x03\x04", &[0xff; 100]] {
            assert_eq!(Archive::open(nonsense, &identity), Err(ArchiveError::NotAnArchive));
        }
    }

    #[test]
    fn backup_made_with_only_the_public_key_is_unverified() {
        let identity = AgeIdentity::from_seed(&[1; 32]);
        let stranger = BackupMacKey::of(&AgeIdentity::from_seed(&[8; 32]));
        for proof in [None, Some(&stranger)] {
            let forged = archive().seal(&[identity.recipient()], proof, &[2; 32]).unwrap();
            assert_eq!(Archive::open(&forged, &identity).unwrap(), (archive(), false));
        }
    }

    #[test]
    fn header_of_another_backup_is_detected() {
        let (identity, bytes) = sealed();
        let mut other = archive();
        other.head.created_at = Timestamp::from_millis(6_000_000_000_000);
        let proof = BackupMacKey::of(&identity);
        let foreign = other.seal(&[identity.recipient()], Some(&proof), &[3; 32]).unwrap();
        let length = |bytes: &[u8]| split(bytes).unwrap().before.len();
        let mixed = [&foreign[..length(&foreign)], &bytes[length(&bytes)..]].concat();
        assert_eq!(Archive::open(&mixed, &identity), Err(ArchiveError::Altered));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// Corrupts each byte in turn, and truncates the archive at a varying position.
        #[test]
        fn any_altered_byte_of_a_backup_is_detected(flip in 1u8..=255) {
            let (identity, bytes) = sealed();
            for position in 0..bytes.len() {
                let mut altered = bytes.clone();
                altered[position] ^= flip;
                prop_assert!(Archive::open(&altered, &identity).is_err(), "byte {}", position);
            }
            let cut = usize::from(flip) * bytes.len() / 256;
            prop_assert!(Archive::open(&bytes[..cut], &identity).is_err());
        }
    }
}
