//! The encryption of secrets and backups.
//!
//! Encrypted files have the format of age (version 1, X25519), so the `age` tool can decrypt them.
//! `docs/internals/design.md` says why raptor does not use a library for it. In names, "seal" means
//! encrypt and "open" means decrypt. This module does no I/O, and callers provide the randomness.
//!
//! A member's X25519 key is derived from its node key. In the document, each secret value is
//! encrypted with its own key, and that key is encrypted for each recipient.

pub mod age;
mod app_key;
mod backup_mac;
pub mod names;
mod vault;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32, ByteIterExt, Fe32IterExt, Hrp};
use curve25519_dalek::montgomery::MontgomeryPoint;
use data_encoding::BASE64;
use raptor_model::text_decoding::is_invisible;
use raptor_model::{EncryptedValue, NodeId, SecretKey, Timestamp};
use zeroize::Zeroizing;

use crate::secrets::age::SeededBytes;

pub use app_key::{AppKey, FileCipher};
pub use backup_mac::{BACKUP_MAC_KEY_SECRET, BackupMacKey, MAC_SIZE};
pub use vault::{AppSecretError, Vault};

/// Why a named secret of the cluster cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretReadError {
    /// The cluster has no secret with this name.
    #[error("there is no secret with this name")]
    Unknown,
    /// This machine is not one of the secret's recipients.
    #[error("this machine has no key to decrypt it")]
    NotForUs,
    /// This machine is a recipient, but the decryption has failed.
    #[error("it cannot be decrypted: {0}")]
    Broken(SealError),
    /// The value is binary, but is used where only text is possible.
    #[error("it is binary data, which can only be mounted as a file")]
    Binary,
}

/// Why encryption or decryption has failed. The error never reveals anything about the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// A text is not a key in the expected format, which the string shows.
    #[error("not a key: expected {0}")]
    NotAKey(&'static str),
    /// The key is weak, and would give access to everybody or to nobody.
    #[error("the key cannot be used for encryption")]
    WeakKey,
    /// The list of recipients is empty.
    #[error("there is no recipient to encrypt it for")]
    NoRecipient,
    /// The data is not an age file.
    #[error("this file was not encrypted with `age` (version 1, binary)")]
    NotSealed,
    /// The data was not encrypted for this key.
    #[error("this key does not decrypt it")]
    WrongKey,
    /// The encrypted data has been modified or truncated.
    #[error("it was changed or is incomplete")]
    Altered,
    /// The decrypted data is not UTF-8 text.
    #[error("its content is not UTF-8 text")]
    NoText,
}

const RECIPIENT_PREFIX: Hrp = Hrp::parse_unchecked("age");
const IDENTITY_PREFIX: Hrp = Hrp::parse_unchecked("age-secret-key-");

/// The length of the longest encoded key: the prefix, the separator `1`, 52 characters of content
/// and 6 of checksum.
const TEXT_LENGTH_MAX: usize = 15 + 1 + 52 + 6;

/// A public X25519 key for which data can be encrypted. Its text form is `age1...`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AgeRecipient([u8; 32]);

impl AgeRecipient {
    /// Returns the key for encrypting data for the member `node`, which is the X25519 form of its
    /// node id.
    pub fn of(node: NodeId) -> Self {
        Self(node.to_x25519())
    }

    fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for AgeRecipient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&encode(RECIPIENT_PREFIX, &self.0))
    }
}

impl FromStr for AgeRecipient {
    type Err = SealError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = decode(RECIPIENT_PREFIX, text);
        bytes.map(|bytes| Self(*bytes)).ok_or(SealError::NotAKey("age1..."))
    }
}

/// A secret X25519 key that decrypts age files. It is wiped from memory when dropped, and `Debug`
/// does not show it.
#[derive(Clone)]
pub struct AgeIdentity(Zeroizing<[u8; 32]>);

impl AgeIdentity {
    /// Returns a member's decryption key, which is the X25519 form of its secret node key.
    pub fn of(key: &SecretKey) -> Self {
        Self(key.to_x25519())
    }

    /// Derives a new key from a random `seed`. Use each seed only once.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(SeededBytes::new(seed).next())
    }

    /// Returns the public key that belongs to this secret key.
    pub fn recipient(&self) -> AgeRecipient {
        AgeRecipient(MontgomeryPoint::mul_base_clamped(*self.0).to_bytes())
    }

    /// Encodes this key in age's text form, `AGE-SECRET-KEY-1...`.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(encode(IDENTITY_PREFIX, &self.0).to_ascii_uppercase())
    }

    /// Parses the text of a key file as `age-keygen` writes it: one key, and comment lines that
    /// begin with `#`.
    ///
    /// # Errors
    ///
    /// Fails unless `text` contains exactly one valid secret key.
    pub fn parse_key_file(text: &str) -> Result<Self, SealError> {
        let lines = text.lines().map(|line| line.trim_matches(is_invisible));
        let mut keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let not_a_key = SealError::NotAKey("AGE-SECRET-KEY-1...");
        let key = keys.next().ok_or(not_a_key)?;
        if keys.next().is_some() {
            return Err(not_a_key);
        }
        decode(IDENTITY_PREFIX, key).map(Self).ok_or(not_a_key)
    }

    fn secret(&self) -> &[u8] {
        self.0.as_slice()
    }

    /// Computes the X25519 shared secret with the public key `theirs` (RFC 7748). Fails for a weak
    /// point, which gives everybody the same secret.
    fn agree(&self, theirs: &[u8; 32]) -> Result<Zeroizing<[u8; 32]>, SealError> {
        let shared = MontgomeryPoint(*theirs).mul_clamped(*self.0).to_bytes();
        if shared == [0; 32] { Err(SealError::WeakKey) } else { Ok(Zeroizing::new(shared)) }
    }
}

impl fmt::Debug for AgeIdentity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "AgeIdentity({})", self.recipient())
    }
}

/// Encodes a key as Bech32 (BIP 173), in lower case.
fn encode(prefix: Hrp, bytes: &[u8; 32]) -> Zeroizing<String> {
    // Reserve the full length, because growing the string would leave a copy of the key in memory.
    let mut text = Zeroizing::new(String::with_capacity(TEXT_LENGTH_MAX));
    text.extend(bytes.iter().copied().bytes_to_fes().with_checksum::<Bech32>(&prefix).chars());
    text
}

/// Decodes the result of [`encode`], in lower case or in upper case, but not mixed.
fn decode(prefix: Hrp, text: &str) -> Option<Zeroizing<[u8; 32]>> {
    let checked = CheckedHrpstring::new::<Bech32>(text).ok()?;
    checked.validate_segwit_padding().ok()?;
    let mut bytes = checked.byte_iter();
    if checked.hrp() != prefix || bytes.len() != 32 {
        return None;
    }
    let mut key = Zeroizing::new([0; 32]);
    key.fill_with(|| bytes.next().unwrap_or_default());
    Some(key)
}

/// The maximum size of a secret's value, in bytes.
pub const VALUE_SIZE_MAX: usize = 64 * 1024;

/// A key with which the secret values in the document can be decrypted.
#[derive(Debug, Clone)]
pub enum Decryptor {
    /// A member's id and its decryption key.
    Member(NodeId, AgeIdentity),
    /// The secret part of a recovery key.
    Recovery(AgeIdentity),
}

impl Decryptor {
    /// Returns the decryptor of the member that has the secret node key `key`.
    pub fn member(key: &SecretKey) -> Self {
        Self::Member(key.node_id(), AgeIdentity::of(key))
    }

    /// Decrypts the key with which `value` is encrypted. Pass the result to [`seal_key`] to add a
    /// recipient.
    ///
    /// # Errors
    ///
    /// Fails with [`SealError::WrongKey`] if this decryptor is not a recipient of `value`, and with
    /// other errors if the encrypted key is damaged.
    pub fn decrypt_value_key(&self, value: &EncryptedValue) -> Result<AgeIdentity, SealError> {
        let (sealed, identity) = match self {
            Self::Member(node, identity) => (value.keys.get(node), identity),
            Self::Recovery(identity) => {
                (value.recovery.get(&identity.recipient().to_string()), identity)
            }
        };
        let text = open_text(sealed.ok_or(SealError::WrongKey)?, identity)?;
        AgeIdentity::parse_key_file(&text)
    }

    /// Decrypts a secret value.
    ///
    /// # Errors
    ///
    /// Fails if this decryptor is not a recipient of `value`, or if the value is damaged or is not
    /// UTF-8 text.
    pub fn open(&self, value: &EncryptedValue) -> Result<Zeroizing<String>, SealError> {
        open_text(&value.sealed, &self.decrypt_value_key(value)?)
    }

    /// Decrypts a secret value that may be binary.
    ///
    /// # Errors
    ///
    /// Fails if this decryptor is not a recipient of `value`, or if the value is damaged.
    pub fn open_bytes(&self, value: &EncryptedValue) -> Result<Zeroizing<Vec<u8>>, SealError> {
        open_bytes(&value.sealed, &self.decrypt_value_key(value)?)
    }
}

/// Returns the value of a secret as text, or `None` if it is binary. Text is UTF-8 without zero
/// bytes, so that it fits into an environment variable.
pub fn as_text(value: &[u8]) -> Option<&str> {
    str::from_utf8(value).ok().filter(|text| !text.contains('\0'))
}

/// Encrypts `content` as a secret value that `members` and the `recovery` keys can decrypt. Use a new
/// random `seed` for each call.
///
/// # Errors
///
/// Fails if there is no recipient, or if a recipient's key is weak.
pub fn seal(
    content: impl AsRef<[u8]>,
    members: impl IntoIterator<Item = NodeId>,
    recovery: &[AgeRecipient],
    now: Timestamp,
    seed: &[u8; 32],
) -> Result<EncryptedValue, SealError> {
    let mut random = SeededBytes::new(seed);
    let key = AgeIdentity::from_seed(&random.next());
    let sealed = age::seal(content.as_ref(), &[key.recipient()], &random.next())?;

    let mut keys = BTreeMap::new();
    for node in members {
        keys.insert(node, seal_key(&key, AgeRecipient::of(node), &random.next())?);
    }

    let mut recoverable = BTreeMap::new();
    for recipient in recovery {
        let sealed = seal_key(&key, *recipient, &random.next())?;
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

/// Encrypts a secret value's `key` for the additional recipient `to`, and returns it as base64. Use
/// a new random `seed` for each call.
///
/// # Errors
///
/// Fails if the recipient's key is weak.
pub fn seal_key(key: &AgeIdentity, to: AgeRecipient, seed: &[u8; 32]) -> Result<String, SealError> {
    Ok(BASE64.encode(&age::seal(key.to_text().as_bytes(), &[to], seed)?))
}

/// Decrypts an age file that is encoded as base64.
fn open_bytes(sealed: &str, identity: &AgeIdentity) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let file = BASE64.decode(sealed.as_bytes()).map_err(|_| SealError::NotSealed)?;
    age::open(&file, std::slice::from_ref(identity))
}

/// Decrypts an age file that is encoded as base64 and contains UTF-8 text.
fn open_text(sealed: &str, identity: &AgeIdentity) -> Result<Zeroizing<String>, SealError> {
    let bytes = open_bytes(sealed, identity)?;
    let text = std::str::from_utf8(&bytes).map_err(|_| SealError::NoText)?;
    Ok(Zeroizing::new(text.to_owned()))
}

#[cfg(test)]
mod tests;
