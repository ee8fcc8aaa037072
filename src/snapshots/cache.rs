//! Keeps local copies of a repository's index files and tree packs, which every snapshot reads.
//!
//! The files are not synced, so a power cut can truncate them. Each is therefore checked against
//! the hash in its name before a process uses it for the first time. Any failure here is only a
//! cache miss.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use bytes::Bytes;
use raptor_sys::files::{create_directory, sha256};
use raptor_sys::sync::lock;
use rustic_core::Id;

use crate::room::SpaceGuard;

pub(crate) struct Cache {
    directory: PathBuf,
    verified: Mutex<HashSet<Id>>,
}

impl Cache {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), verified: Mutex::default() }
    }

    /// Reads `length` bytes at `offset`, or the rest of the file if `length` is `None`.
    pub(crate) fn read(&self, id: &Id, offset: u32, length: Option<u32>) -> Option<Bytes> {
        let mut verified = lock(&self.verified);
        let file = File::open(self.directory.join(id.to_hex())).ok()?;
        if !verified.contains(id) && sha256(&file).ok()? != *id.to_hex() {
            return None;
        }
        verified.insert(*id);

        let rest = file.metadata().ok()?.len().checked_sub(offset.into())?;
        let length = length.map_or(rest, u64::from);
        if length > rest {
            return None;
        }
        let mut content = vec![0; usize::try_from(length).ok()?];
        file.read_exact_at(&mut content, offset.into()).ok()?;
        Some(content.into())
    }

    pub(crate) fn insert(&self, id: &Id, content: &[u8]) {
        let mut verified = lock(&self.verified);
        verified.remove(id);
        if create_directory(&self.directory).is_ok()
            && SpaceGuard::for_path(&self.directory).account_for_write(content.len()).is_ok()
        {
            let _ = fs::write(self.directory.join(id.to_hex()), content);
        }
    }
}
