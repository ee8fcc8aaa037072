//! Encryption keys: X25519, in age's format. A member uses its node key.

use std::fmt;
use std::str::FromStr;

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32, ByteIterExt, Fe32IterExt, Hrp};
use curve25519_dalek::montgomery::MontgomeryPoint;
use raptor_model::text_decoding::is_invisible;
use raptor_model::{NodeId, SecretKey};
use zeroize::Zeroizing;

use crate::secrets::SealError;
use crate::secrets::age::SeededBytes;

const RECIPIENT_PREFIX: Hrp = Hrp::parse_unchecked("age");
const IDENTITY_PREFIX: Hrp = Hrp::parse_unchecked("age-secret-key-");

/// Length of the longest text: a prefix, `1`, 52 characters of content and 6 of checksum.
const TEXT_LENGTH_MAX: usize = 15 + 1 + 52 + 6;

/// The public key, `age1...`: the recipient of encrypted data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AgeRecipient([u8; 32]);

impl AgeRecipient {
    /// A member's key: the X25519 form of its node key.
    pub fn of(node: NodeId) -> Self {
        Self(node.to_x25519())
    }

    pub(super) fn as_bytes(&self) -> &[u8; 32] {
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

    pub(super) fn secret(&self) -> &[u8] {
        self.0.as_slice()
    }

    /// The shared secret of two keys (RFC 7748). An error for weak points, which give everybody the same one.
    pub(super) fn agree(&self, theirs: &[u8; 32]) -> Result<Zeroizing<[u8; 32]>, SealError> {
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
