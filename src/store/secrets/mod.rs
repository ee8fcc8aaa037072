//! Encryption of secrets and backups. The files have age's format (version 1, X25519), so the program `age`
//! can decrypt them; `docs/decisions/0012-sealing-with-age-files.md` says why raptor does not use a library
//! for it.
//!
//! Pure: callers provide the randomness.

pub mod age;
mod backup_mac;
pub mod envelope_encryption;
mod key;

pub use backup_mac::{BackupMacKey, PROOF_SECRET, PROOF_SIZE};
pub use envelope_encryption::{Decryptor, VALUE_SIZE_MAX};
pub use key::{AgeIdentity, AgeRecipient};

/// Why encryption or decryption failed. Contains nothing of the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    #[error("not a key: expected {0}")]
    NotAKey(&'static str),
    /// A weak key, which would give everybody or nobody access.
    #[error("the key cannot be used for encryption")]
    WeakKey,
    #[error("there is no recipient to encrypt it for")]
    NoRecipient,
    #[error("this is no file that `age` has encrypted (version 1, binary)")]
    NotSealed,
    #[error("this key does not decrypt it")]
    WrongKey,
    #[error("it was changed or is incomplete")]
    Altered,
    #[error("its content is not UTF-8 text")]
    NoText,
}

#[cfg(test)]
mod tests;
