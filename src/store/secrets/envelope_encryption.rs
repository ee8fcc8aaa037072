//! Secrets in the document: each value is encrypted with its own key, and that key for each reader.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use raptor_model::{EncryptedValue, NodeId, SecretKey, Timestamp};
use zeroize::Zeroizing;

use crate::secrets::SealError;
use crate::secrets::age::{self, SeededBytes};
use crate::secrets::key::{AgeIdentity, AgeRecipient};

/// Longest value in bytes; longer ones are files, not secrets.
pub const VALUE_SIZE_MAX: usize = 64 * 1024;

/// A key that may be able to decrypt a value.
#[derive(Debug, Clone)]
pub enum Decryptor {
    Member(NodeId, AgeIdentity),
    Recovery(AgeIdentity),
}

impl Decryptor {
    pub fn member(key: &SecretKey) -> Self {
        Self::Member(key.node_id(), AgeIdentity::of(key))
    }

    /// Decrypts the key of `value`.
    ///
    /// # Errors
    /// [`SealError::WrongKey`] when it is not encrypted for this one.
    pub fn value_key(&self, value: &EncryptedValue) -> Result<AgeIdentity, SealError> {
        let (sealed, identity) = match self {
            Self::Member(node, identity) => (value.keys.get(node), identity),
            Self::Recovery(identity) => {
                (value.recovery.get(&identity.recipient().to_string()), identity)
            }
        };
        let text = open_text(sealed.ok_or(SealError::WrongKey)?, identity)?;
        AgeIdentity::from_file(&text)
    }

    pub fn open(&self, value: &EncryptedValue) -> Result<Zeroizing<String>, SealError> {
        open_text(&value.sealed, &self.value_key(value)?)
    }
}

/// Encrypts a new value for `members` and the `recovery` keys. Use a new `seed` for each call.
pub fn seal(
    text: &str,
    members: impl IntoIterator<Item = NodeId>,
    recovery: &[AgeRecipient],
    now: Timestamp,
    seed: &[u8; 32],
) -> Result<EncryptedValue, SealError> {
    let mut draw = SeededBytes::new(seed);
    let key = AgeIdentity::from_seed(&draw.next());
    let sealed = age::seal(text.as_bytes(), &[key.recipient()], &draw.next())?;
    let mut keys = BTreeMap::new();
    for node in members {
        keys.insert(node, seal_key(&key, AgeRecipient::of(node), &draw.next())?);
    }
    let mut recoverable = BTreeMap::new();
    for recipient in recovery {
        let sealed = seal_key(&key, *recipient, &draw.next())?;
        recoverable.insert(recipient.to_string(), sealed);
    }
    if keys.is_empty() && recoverable.is_empty() {
        return Err(SealError::NoRecipient);
    }
    Ok(EncryptedValue {
        set_at: now,
        public: None,
        sealed: BASE64.encode(&sealed),
        keys,
        recovery: recoverable,
        exposed: BTreeMap::new(),
        rest: serde_json::Map::new(),
    })
}

/// Encrypts a value's key for one more reader. Use a new `seed` for each call.
pub fn seal_key(key: &AgeIdentity, to: AgeRecipient, seed: &[u8; 32]) -> Result<String, SealError> {
    Ok(BASE64.encode(&age::seal(key.to_text().as_bytes(), &[to], seed)?))
}

fn open_text(sealed: &str, identity: &AgeIdentity) -> Result<Zeroizing<String>, SealError> {
    let file = BASE64.decode(sealed.as_bytes()).map_err(|_| SealError::NotSealed)?;
    let bytes = age::open(&file, std::slice::from_ref(identity))?;
    let text = std::str::from_utf8(&bytes).map_err(|_| SealError::NoText)?;
    Ok(Zeroizing::new(text.to_owned()))
}
