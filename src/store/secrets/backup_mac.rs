//! Proves that a trusted member wrote a backup: a MAC with a key derived from the secret recovery key.
//! Members have that key as a secret. Anybody with only the public recovery key can encrypt a backup, but
//! cannot create this proof. The same key encrypts what members must read again from a backup target.

use data_encoding::BASE64;
use ring::hmac;
use zeroize::Zeroizing;

use crate::secrets::age::{Cipher, hkdf, open_payload, seal_payload};
use crate::secrets::{AgeIdentity, SealError};

pub use raptor_model::secret::PROOF_SECRET;

/// Length of a proof in bytes.
pub const PROOF_SIZE: usize = 32;

/// The key of the MAC. Wiped when dropped.
#[derive(Clone)]
pub struct BackupMacKey(Zeroizing<[u8; 32]>);

impl BackupMacKey {
    pub fn of(recovery: &AgeIdentity) -> Self {
        Self(hkdf(recovery.secret(), b"raptor/1", b"backup proof"))
    }

    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(BASE64.encode(self.0.as_slice()))
    }

    /// Reads the result of [`BackupMacKey::to_text`]; none for anything else.
    pub fn from_text(text: &str) -> Option<Self> {
        let bytes = Zeroizing::new(BASE64.decode(text.trim().as_bytes()).ok()?);
        let mut key = Zeroizing::new([0; 32]);
        (bytes.len() == key.len()).then(|| key.copy_from_slice(&bytes))?;
        Some(Self(key))
    }

    /// HMAC-SHA-256 of `message`.
    pub fn prove(&self, message: &[u8]) -> [u8; PROOF_SIZE] {
        let tag = hmac::sign(&self.key(), message);
        let mut proof = [0; PROOF_SIZE];
        proof.copy_from_slice(tag.as_ref());
        proof
    }

    /// Whether `proof` is valid for `message`. Takes constant time.
    pub fn proves(&self, message: &[u8], proof: &[u8]) -> bool {
        hmac::verify(&self.key(), message, proof).is_ok()
    }

    /// Encrypts a file so that it opens only under this `name`. Use a new `salt` for each call.
    pub fn seal(&self, name: &str, text: &[u8], salt: &[u8; 32]) -> Result<Vec<u8>, SealError> {
        let payload = seal_payload(&self.cipher(name, salt)?, text).ok_or(SealError::WeakKey)?;
        Ok([salt.as_slice(), &payload].concat())
    }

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
        let (ours, other) = (AgeIdentity::from_seed(&[1; 32]), AgeIdentity::from_seed(&[2; 32]));
        let key = BackupMacKey::of(&ours);
        let again = BackupMacKey::from_text(&key.to_text()).unwrap();
        let proof = again.prove(b"message");
        assert!(key.proves(b"message", &proof));
        assert!(!key.proves(b"massage", &proof) && !key.proves(b"message", &[0; PROOF_SIZE]));
        assert!(!BackupMacKey::of(&other).proves(b"message", &proof));
        assert!(
            BackupMacKey::from_text("eA==").is_none() && BackupMacKey::from_text("?").is_none()
        );
    }

    #[test]
    fn file_at_a_backup_target_opens_only_whole_and_under_its_own_name() {
        let [key, other] = [1, 2].map(|it| BackupMacKey::of(&AgeIdentity::from_seed(&[it; 32])));
        let file = key.seal("shop", b"rows", &[7; 32]).unwrap();
        assert_eq!(key.open("shop", &file).unwrap().as_slice(), b"rows");
        assert!(key.open("blog", &file).is_err() && other.open("shop", &file).is_err());
        assert!((0..file.len()).all(|length| key.open("shop", &file[..length]).is_err()));
    }
}
