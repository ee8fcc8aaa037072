//! Modules inside the configuration. So every member gets them, also after an absence, and any member that is
//! left has them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::config::module::Files;

/// Most bytes of all files of one module: with base64 it fits into one update of the document.
pub const INLINE_BYTES_MAX: usize = 512 * 1024;

/// Most files of one module.
pub const INLINE_FILES_MAX: usize = 500;

/// A module inside the configuration; `raptor install` writes it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schemars(rename = "CarriedModule"))]
pub struct InlineModule {
    /// `provisioning` or `compute_type`.
    pub kind: String,
    /// Where it was installed from.
    pub source: String,
    /// The commit, if it came from a git repository.
    pub revision: Option<String>,
    /// SHA-256 over the names and contents of its files.
    pub sha256: String,
    /// Its files in base64, by path in the module's folder.
    pub files: BTreeMap<String, String>,
}

/// Why a module cannot be stored in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InlineModuleError {
    /// Too many files or bytes.
    #[error(
        "{files} files of {bytes} bytes in total; the limit is {INLINE_FILES_MAX} files of {INLINE_BYTES_MAX} bytes in total"
    )]
    TooLarge {
        /// Number of files.
        files: usize,
        /// Number of bytes.
        bytes: usize,
    },
    /// A file is not base64, or its path leads out of the folder.
    #[error("the file {0:?} is damaged")]
    Damaged(String),
    /// The files differ from those that were installed.
    #[error("the SHA-256 of its files is {found}, not {expected}")]
    OtherContent {
        /// The recorded digest.
        expected: String,
        /// The digest of the files.
        found: String,
    },
}

impl InlineModule {
    /// Packs `files` of a module.
    pub fn pack(
        kind: &str,
        source: &str,
        revision: Option<String>,
        files: &Files,
    ) -> Result<Self, InlineModuleError> {
        bounded(files.len(), files.values().map(|content| content.len()).sum())?;
        let encoded = files
            .iter()
            .map(|(name, content)| (name.clone(), data_encoding::BASE64.encode(content)));
        Ok(Self {
            kind: kind.to_owned(),
            source: source.to_owned(),
            revision,
            sha256: digest(files),
            files: encoded.collect(),
        })
    }

    /// Unpacks and verifies its files.
    pub fn unpack(&self) -> Result<Files, InlineModuleError> {
        let encoded: usize = self.files.values().map(String::len).sum();
        bounded(self.files.len(), encoded / 4 * 3)?;
        let mut files = Files::new();
        for (name, text) in &self.files {
            let plain = !name.contains('\0')
                && name.split('/').all(|part| !matches!(part, "" | "." | ".."));
            let content = data_encoding::BASE64.decode(text.as_bytes());
            let content = content.ok().filter(|_| plain);
            let content = content.ok_or_else(|| InlineModuleError::Damaged(name.clone()))?;
            files.insert(name.clone(), Cow::Owned(content));
        }
        let found = digest(&files);
        if found == self.sha256 {
            return Ok(files);
        }
        Err(InlineModuleError::OtherContent { expected: self.sha256.clone(), found })
    }
}

fn bounded(files: usize, bytes: usize) -> Result<(), InlineModuleError> {
    if files <= INLINE_FILES_MAX && bytes <= INLINE_BYTES_MAX {
        return Ok(());
    }
    Err(InlineModuleError::TooLarge { files, bytes })
}

/// A length precedes every part, so that two different modules never give the same bytes.
fn digest(files: &Files) -> String {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 module files");
    for part in files.iter().flat_map(|(name, content)| [name.as_bytes(), content.as_ref()]) {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(content: Vec<u8>) -> Files {
        Files::from([
            ("module.toml".to_owned(), Cow::Borrowed(b"kind".as_slice())),
            ("inner/script.sh".to_owned(), Cow::Owned(content)),
        ])
    }

    #[test]
    fn packed_module_unpacks_to_the_same_files() {
        let files = files(vec![0, 255, b'\n']);
        let packed = InlineModule::pack("provisioning", "./m", None, &files).unwrap();
        let text = serde_json::to_string(&packed).unwrap();
        let read: InlineModule = serde_json::from_str(&text).unwrap();
        assert_eq!(read.unpack().unwrap(), files);
    }

    #[test]
    fn packed_module_that_was_altered_is_refused() {
        let packed = InlineModule::pack("provisioning", "./m", None, &files(vec![1])).unwrap();
        let mut other = packed.clone();
        other.files.insert("inner/script.sh".to_owned(), "AA==".to_owned());
        assert!(matches!(other.unpack(), Err(InlineModuleError::OtherContent { .. })));
        let mut climbing = packed.clone();
        climbing.files.insert("../x".to_owned(), "AA==".to_owned());
        assert_eq!(climbing.unpack(), Err(InlineModuleError::Damaged("../x".to_owned())));
        let mut garbled = packed;
        garbled.files.insert("x".to_owned(), "?".to_owned());
        assert_eq!(garbled.unpack(), Err(InlineModuleError::Damaged("x".to_owned())));
        let large = files(vec![0; INLINE_BYTES_MAX]);
        assert!(InlineModule::pack("provisioning", "./m", None, &large).is_err());
    }
}
