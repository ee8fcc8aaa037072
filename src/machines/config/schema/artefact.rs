//! Artefacts: files that all members keep.

use serde::{Deserialize, Serialize};

/// The largest artefact, in bytes.
pub const ARTEFACT_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Most artefacts of one cluster.
pub const ARTEFACTS_MAX: usize = 64;

/// A file that all members keep; `raptor artefact add` writes it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Artefact {
    /// SHA-256 of its bytes, in hexadecimal.
    pub sha256: String,
    /// Size in bytes.
    pub bytes: u64,
    /// For a raptor program: its architecture, as `uname -m` prints it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The secret that decrypts it; absent when it is not encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealed_with: Option<String>,
}

/// Whether `text` is a SHA-256 of 64 lower-case hexadecimal digits.
pub fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
