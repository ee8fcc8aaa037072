//! Encryption of secrets and backups. The files have age's format (version 1, X25519), so the program `age`
//! can decrypt them; `docs/decisions/0012-sealing-with-age-files.md` says why raptor does not use a library
//! for it.
//!
//! Pure: callers provide the randomness.
//!
//! Keys are X25519; a member uses its node key. In the document each value is encrypted with its own key, and
//! that key for each reader.

pub mod age;
mod app_key;
mod backup_mac;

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
pub use backup_mac::{BackupMacKey, PROOF_SECRET, PROOF_SIZE};

/// Why a secret of the cluster cannot be read by its name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VaultError {
    #[error("there is no secret with this name")]
    Unknown,
    /// It is encrypted for others.
    #[error("this machine has no key to decrypt it")]
    NotForUs,
    #[error("it cannot be decrypted: {0}")]
    Broken(SealError),
}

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

const RECIPIENT_PREFIX: Hrp = Hrp::parse_unchecked("age");
const IDENTITY_PREFIX: Hrp = Hrp::parse_unchecked("age-secret-key-");

/// Length of the longest text: a prefix, `1`, 52 characters of content and 6 of checksum.
const TEXT_LENGTH_MAX: usize = 15 + 1 + 52 + 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AgeRecipient([u8; 32]);

impl AgeRecipient {
    /// A member's key: the X25519 form of its node key.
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

/// The secret key, which decrypts. Wiped when dropped; `Debug` does not show it.
#[derive(Clone)]
pub struct AgeIdentity(Zeroizing<[u8; 32]>);

impl AgeIdentity {
    /// A member's own key.
    pub fn of(key: &SecretKey) -> Self {
        Self(key.to_x25519())
    }

    /// A new key. Use each seed only once.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(SeededBytes::new(seed).next())
    }

    pub fn recipient(&self) -> AgeRecipient {
        AgeRecipient(MontgomeryPoint::mul_base_clamped(*self.0).to_bytes())
    }

    /// `AGE-SECRET-KEY-1...`
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(encode(IDENTITY_PREFIX, &self.0).to_ascii_uppercase())
    }

    /// Reads a key file as `age-keygen` writes it: one key, and comment lines that begin with `#`.
    pub fn from_file(text: &str) -> Result<Self, SealError> {
        let lines = text.lines().map(|line| line.trim_matches(is_invisible));
        let mut keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let wrong = SealError::NotAKey("AGE-SECRET-KEY-1...");
        let key = keys.next().ok_or(wrong)?;
        if keys.next().is_some() {
            return Err(wrong);
        }
        decode(IDENTITY_PREFIX, key).map(Self).ok_or(wrong)
    }

    fn secret(&self) -> &[u8] {
        self.0.as_slice()
    }

    /// The shared secret of two keys (RFC 7748). An error for weak points, which give everybody the same one.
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
    // It never grows, so no copy of its content stays in memory.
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

/// Longest value in bytes; longer ones are files, not secrets.
pub const VALUE_SIZE_MAX: usize = 64 * 1024;

#[derive(Debug, Clone)]
pub enum Decryptor {
    Member(NodeId, AgeIdentity),
    Recovery(AgeIdentity),
}

impl Decryptor {
    pub fn member(key: &SecretKey) -> Self {
        Self::Member(key.node_id(), AgeIdentity::of(key))
    }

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

#[cfg(test)]
mod tests;
