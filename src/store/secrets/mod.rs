//! Encryption of secrets and backups. The files have age's format (version 1, X25519), so the program `age`
//! can decrypt them; `docs/decisions/0012-sealing-with-age-files.md` says why raptor does not use a library
//! for it.
//!
//! Pure: callers provide the randomness.

pub mod age;
pub mod backup_mac;
pub mod envelope_encryption;
pub mod error;
pub mod key;
pub(crate) mod seeded_rng;
mod stream;

pub use backup_mac::{BackupMacKey, PROOF_SECRET, PROOF_SIZE};
pub use envelope_encryption::{Decryptor, VALUE_SIZE_MAX};
pub use error::SealError;
pub use key::{AgeIdentity, AgeRecipient};

#[cfg(test)]
mod tests;
