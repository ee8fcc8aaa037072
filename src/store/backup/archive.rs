//! The archive: everything needed to restore a cluster, in one encrypted file.
//!
//! `raptBKUP`, version u32, length of the header u32 (little-endian), header (unencrypted JSON), then an age
//! file for the recovery keys. The age file contains: the SHA-256 of everything before it, which protects the
//! header; a proof (`secrets/backup_mac.rs`) of that hash and the content, or zeros; and the content (JSON).

use std::collections::BTreeMap;

use raptor_model::{ClusterId, Genesis, Name, NodeId, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::backup::ArchiveError;
use crate::secrets::{AgeIdentity, AgeRecipient, BackupMacKey, PROOF_SIZE, SealError, age};

const MAGIC: &[u8; 8] = b"raptBKUP";
const VERSION: u32 = 3;
const HEAD_SIZE_MAX: usize = 64 * 1024;
const HASH: usize = 32;

/// The clusters from whose backups a cluster was restored, and when.
pub type AncestorClusters = BTreeMap<ClusterId, Timestamp>;

/// The unencrypted part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveHeader {
    pub cluster: Name,
    pub cluster_id: ClusterId,
    pub created_at: Timestamp,
    pub build: String,
    #[serde(default, skip_serializing_if = "AncestorClusters::is_empty")]
    pub ancestors: AncestorClusters,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The encrypted part.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ArchiveContent {
    pub genesis: Genesis,
    /// The document; its secrets are encrypted once more.
    pub document: Value,
    pub document_updates: u64,
    /// Files of installed modules in base64, by path below `modules/`.
    pub modules: BTreeMap<String, String>,
    pub written_by: NodeId,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Archive {
    pub head: ArchiveHeader,
    pub content: ArchiveContent,
}

impl Archive {
    /// Encrypts it for `recipients`, with a proof that the author is a trusted member. Use a new `seed` for
    /// each call.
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
        let proof = proof.map_or([0; PROOF_SIZE], |key| key.prove(&proven));
        let text = [hash.as_slice(), &proof, &content].concat();
        bytes.extend(age::seal(&text, recipients, seed).map_err(ArchiveError::Seal)?);
        Ok(bytes)
    }

    /// Decrypts an archive. Also returns whether it has a valid proof of a trusted member.
    pub fn open(bytes: &[u8], key: &AgeIdentity) -> Result<(Self, bool), ArchiveError> {
        let ArchiveParts { head, before, sealed } = split(bytes)?;
        let text = age::open(sealed, std::slice::from_ref(key)).map_err(|error| match error {
            SealError::WrongKey => ArchiveError::WrongKey,
            _ => ArchiveError::Altered,
        })?;
        let (hash, content) = text.split_at_checked(HASH).ok_or(ArchiveError::Altered)?;
        if hash != Sha256::digest(before).as_slice() {
            return Err(ArchiveError::Altered);
        }
        let (proof, content) = content.split_at_checked(PROOF_SIZE).ok_or(ArchiveError::Altered)?;
        let is_proven = BackupMacKey::of(key).proves(&[hash, content].concat(), proof);
        let content: ArchiveContent = serde_json::from_slice(content)
            .map_err(|error| ArchiveError::Content(error.to_string()))?;
        if content.genesis.cluster_id() != head.cluster_id {
            return Err(ArchiveError::Content("its header names another cluster".to_owned()));
        }
        Ok((Self { head, content }, is_proven))
    }
}

impl ArchiveHeader {
    /// Reads the header without verifying it: it says which key to try.
    pub fn read(bytes: &[u8]) -> Result<Self, ArchiveError> {
        split(bytes).map(|split| split.head)
    }
}

/// The parts of an archive; `before` is everything before the `sealed` one.
struct ArchiveParts<'a> {
    head: ArchiveHeader,
    before: &'a [u8],
    sealed: &'a [u8],
}

fn split(bytes: &[u8]) -> Result<ArchiveParts<'_>, ArchiveError> {
    let fixed = MAGIC.len() + 8;
    let rest = bytes.strip_prefix(MAGIC).ok_or(ArchiveError::NotAnArchive)?;
    let (version, rest) = number(rest)?;
    if version != VERSION {
        return Err(ArchiveError::Version(version));
    }
    let (length, rest) = number(rest)?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if length > HEAD_SIZE_MAX {
        return Err(ArchiveError::NotAnArchive);
    }
    let (head, sealed) = rest.split_at_checked(length).ok_or(ArchiveError::NotAnArchive)?;
    let head = serde_json::from_slice(head).map_err(|_| ArchiveError::NotAnArchive)?;
    let before = bytes.get(..fixed + length).ok_or(ArchiveError::NotAnArchive)?;
    Ok(ArchiveParts { head, before, sealed })
}

fn number(bytes: &[u8]) -> Result<(u32, &[u8]), ArchiveError> {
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
                document: json!({"config": {"user": {"motto": "kept"}}, "later": [1, 2]}),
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
        bytes[8] = 2;
        let older = Archive::open(&bytes, &identity).unwrap_err();
        assert_eq!(older, ArchiveError::Version(2));
        assert!(
            older.to_string().starts_with("it has format version 2; this build reads version 3")
        );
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
        /// Changes each byte in several ways, and cuts the archive at each byte.
        #[test]
        fn any_altered_byte_of_a_backup_is_detected(flip in 1u8..=255) {
            let (identity, bytes) = sealed();
            for place in 0..bytes.len() {
                let mut altered = bytes.clone();
                altered[place] ^= flip;
                prop_assert!(Archive::open(&altered, &identity).is_err(), "byte {}", place);
            }
            let cut = usize::from(flip) * bytes.len() / 256;
            prop_assert!(Archive::open(&bytes[..cut], &identity).is_err());
        }
    }
}
