//! The MAC which proves that a trusted member wrote a backup.
//!
//! The MAC's key is derived from the secret recovery key, and members have it as a secret. Anybody
//! who has the public recovery key can encrypt a backup, but cannot compute this MAC. The same key
//! also encrypts the files that members must be able to read back from a backup target.

use data_encoding::BASE64;
use ring::hmac;
use zeroize::Zeroizing;

use crate::secrets::age::{Cipher, hkdf, open_payload, seal_payload};
use crate::secrets::{AgeIdentity, SealError};

pub use raptor_model::secret::BACKUP_MAC_KEY_SECRET;

/// The size of a backup's MAC, in bytes.
pub const MAC_SIZE: usize = 32;

/// The key that authenticates backups, and encrypts files at a backup target. It is wiped from
/// memory when dropped.
#[derive(Clone)]
pub struct BackupMacKey(Zeroizing<[u8; 32]>);

impl BackupMacKey {
    /// Derives the key from the secret part of a `recovery` key with HKDF.
    pub fn of(recovery: &AgeIdentity) -> Self {
        Self(hkdf(recovery.secret(), b"raptor/1", b"backup proof"))
    }

    /// Encodes this key as base64, so that it can be stored as a secret.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(BASE64.encode(self.0.as_slice()))
    }

    /// Parses the result of [`BackupMacKey::to_text`]. Returns `None` for any other text.
    pub fn from_text(text: &str) -> Option<Self> {
        let bytes = Zeroizing::new(BASE64.decode(text.trim().as_bytes()).ok()?);
        let mut key = Zeroizing::new([0; 32]);
        if bytes.len() != key.len() {
            return None;
        }
        key.copy_from_slice(&bytes);
        Some(Self(key))
    }

    /// Returns the HMAC-SHA-256 of `message`.
    pub fn compute_mac(&self, message: &[u8]) -> [u8; MAC_SIZE] {
        let tag = hmac::sign(&self.key(), message);
        let mut proof = [0; MAC_SIZE];
        proof.copy_from_slice(tag.as_ref());
        proof
    }

    /// Returns whether `proof` is the MAC of `message`. The comparison takes constant time.
    pub fn verify_mac(&self, message: &[u8], proof: &[u8]) -> bool {
        hmac::verify(&self.key(), message, proof).is_ok()
    }

    /// Encrypts `text` as a file that can only be decrypted under the same `name`. Use a new random
    /// `salt` for each call.
    ///
    /// # Errors
    ///
    /// Fails only if the cipher rejects the derived key or the data.
    pub fn seal(&self, name: &str, text: &[u8], salt: &[u8; 32]) -> Result<Vec<u8>, SealError> {
        let payload = seal_payload(&self.cipher(name, salt)?, text).ok_or(SealError::WeakKey)?;
        Ok([salt.as_slice(), &payload].concat())
    }

    /// Decrypts a file that [`Self::seal`] has encrypted under `name`.
    ///
    /// # Errors
    ///
    /// Fails if the file was encrypted with another key or name, or has been modified or truncated.
    pub fn open(&self, name: &str, file: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        let (salt, payload) = file.split_first_chunk().ok_or(SealError::Altered)?;
        open_payload(&self.cipher(name, salt)?, payload)
    }

    fn cipher(&self, name: &str, salt: &[u8; 32]) -> Result<Cipher, SealError> {
        let purpose = format!("backup file {name}");
        Cipher::new(&hkdf(self.0.as_slice(), salt, purpose.as_bytes())).ok_or(SealError::WeakKey)
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.0.as_slice())
    }
}

impl std::fmt::Debug for BackupMacKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("BackupMacKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_key_is_derived_from_the_secret_key_and_proves_one_message() {
        let ours = AgeIdentity::from_seed(&[1; 32]);
        let other = AgeIdentity::from_seed(&[2; 32]);
        let key = BackupMacKey::of(&ours);
        let again = BackupMacKey::from_text(&key.to_text()).unwrap();
        let proof = again.compute_mac(b"message");
        assert!(key.verify_mac(b"message", &proof));
        assert!(!key.verify_mac(b"massage", &proof) && !key.verify_mac(b"message", &[0; MAC_SIZE]));
        assert!(!BackupMacKey::of(&other).verify_mac(b"message", &proof));
        assert!(
            BackupMacKey::from_text("eA==").is_none() && BackupMacKey::from_text("?").is_none()
        );
    }

    #[test]
    fn file_at_a_backup_target_opens_only_whole_and_under_its_own_name() {
        let [key, other] =
            [1, 2].map(|byte| BackupMacKey::of(&AgeIdentity::from_seed(&[byte; 32])));
        let file = key.seal("shop", b"rows", &[7; 32]).unwrap();
        assert_eq!(key.open("shop", &file).unwrap().as_slice(), b"rows");
        assert!(key.open("blog", &file).is_err() && other.open("shop", &file).is_err());
        assert!((0..file.len()).all(|length| key.open("shop", &file[..length]).is_err()));
    }
}
