//! Creates and opens a repository, and connects `rustic_core` to its files.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex};

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use bytes::Bytes;
use raptor_sys::clock::random_bytes;
use raptor_sys::sync::lock;
use rustic_core::repofile::{Chunker, ConfigFile, KeyFile, MasterKey};
use rustic_core::{
    BytesList, Credentials, FileType, Id, KeyOptions, OpenStatus, ReadBackend, Repository,
    RepositoryBackends, RepositoryOptions, RusticError, RusticResult, WriteBackend,
};

use crate::cache::Cache;
use crate::error::SnapshotError;
use crate::files::{FileKind, RepositoryFiles, id_of};

/// The size of a chunk in bytes. Databases change single pages, so small chunks at fixed offsets
/// upload a sixth of what restic's content-defined chunks do.
pub(crate) const CHUNK_SIZE: usize = 64 * 1024;
pub(crate) const PACK_SIZE: u32 = 4 << 20;

/// An irreducible polynomial for restic's chunker, which the format requires and fixed chunks do
/// not use.
const POLYNOMIAL: u64 = 0x003D_A335_8B4D_C173;

/// The scrypt cost, which is low because the password is random. `rustic_core`'s default needs
/// 128 MB for each open.
const SCRYPT_LOG_N: u8 = 10;
const SCRYPT_R: u32 = 8;

/// An encrypted restic repository that holds snapshots of volumes, on this member or elsewhere.
pub struct SnapshotRepository {
    backend: Arc<Backend>,
    password: String,
    options: RepositoryOptions,
}

impl SnapshotRepository {
    /// Creates a handle without accessing the repository. `cache` is a local directory for indexes
    /// and trees; without it, each directory in a snapshot costs a request.
    pub fn new(files: impl RepositoryFiles, password: &str, cache: Option<&Path>) -> Self {
        let mut options = RepositoryOptions::default();
        // Disable the cache of `rustic_core`, which trusts files that a power cut has truncated.
        options.no_cache = true;
        let backend = Backend {
            files: Box::new(files),
            cache: cache.map(Cache::new),
            last_pack: Mutex::default(),
            failure: Mutex::default(),
        };
        Self { backend: Arc::new(backend), password: password.to_owned(), options }
    }

    /// Opens the repository and calls `work` with it.
    ///
    /// If the backend failed in the meantime, its first error replaces the result. `rustic_core`
    /// ignores some backend errors, and reports the others as damage.
    pub(crate) fn with_open<T>(
        &self,
        work: impl FnOnce(Repository<OpenStatus>) -> Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        let credentials = Credentials::password(&self.password);
        let result = self.unopened().and_then(|repository| work(repository.open(&credentials)?));
        match lock(&self.backend.failure).take() {
            Some(message) => Err(SnapshotError::Unavailable(message)),
            None => result,
        }
    }

    pub(crate) fn backend(&self) -> Arc<Backend> {
        Arc::clone(&self.backend)
    }

    fn unopened(&self) -> Result<Repository<()>, SnapshotError> {
        let backend: Arc<dyn WriteBackend> = self.backend.clone();
        Ok(Repository::new(&self.options, &RepositoryBackends::new(backend, None))?)
    }

    /// Initialises a new, empty repository with a fresh master key.
    ///
    /// # Errors
    ///
    /// Fails if the key or configuration cannot be written, or if the location already has a
    /// repository.
    pub fn create(&self) -> Result<(), SnapshotError> {
        let key = MasterKey::new();
        let written = key_file(&key, &self.password)
            .and_then(|file| self.backend.files.write(FileKind::Key, &id_of(&file), file.into()));
        written.map_err(|error| SnapshotError::Unavailable(error.to_string()))?;

        let config = ConfigFile {
            chunker: Some(Chunker::FixedSize),
            chunk_size: Some(CHUNK_SIZE),
            datapack_size: Some(PACK_SIZE),
            datapack_growfactor: Some(0),
            treepack_size: Some(PACK_SIZE),
            treepack_growfactor: Some(0),
            ..ConfigFile::new(2, Id::random().into(), POLYNOMIAL)
        };
        let credentials = Credentials::Masterkey(key);
        let options = KeyOptions::default();
        let created = self.unopened()?.init_with_config(&credentials, &options, config);
        if let Some(message) = lock(&self.backend.failure).take() {
            return Err(SnapshotError::Unavailable(message));
        }
        created?;
        Ok(())
    }
}

/// Returns a restic key file with `key` encrypted by `password`, as specified in "Keys, Encryption
/// and MAC" of restic's design document.
fn key_file(key: &MasterKey, password: &str) -> io::Result<Vec<u8>> {
    let failed = |error: &dyn std::fmt::Display| io::Error::other(error.to_string());
    let salt = random_bytes::<64>().map_err(|error| failed(&error))?;
    let nonce = random_bytes::<16>().map_err(|error| failed(&error))?;
    let cost = scrypt::Params::new(SCRYPT_LOG_N, SCRYPT_R, 1).map_err(|error| failed(&error))?;
    let mut derived = [0; 64];
    scrypt::scrypt(password.as_bytes(), &salt, &cost, &mut derived)
        .map_err(|error| failed(&error))?;
    let cipher = Aes256CtrPoly1305Aes::new(derived.as_slice().into());
    let sealed = cipher.encrypt(&nonce.into(), serde_json::to_vec(key)?.as_slice());
    Ok(serde_json::to_vec(&KeyFile {
        hostname: None,
        username: None,
        created: None,
        kdf: "scrypt".to_owned(),
        n: 1 << SCRYPT_LOG_N,
        r: SCRYPT_R,
        p: 1,
        data: [nonce.to_vec(), sealed.map_err(|error| failed(&error))?].concat(),
        salt: salt.to_vec(),
    })?)
}

/// Adapts [`RepositoryFiles`] to the backend interface of `rustic_core`, and adds caching.
pub(crate) struct Backend {
    files: Box<dyn RepositoryFiles>,
    cache: Option<Cache>,
    /// The most recently read pack. Packs are fetched whole, because a request for each 64 KiB
    /// chunk would be too slow.
    last_pack: Mutex<Option<(Id, Bytes)>>,
    failure: Mutex<Option<String>>,
}

impl Backend {
    pub(crate) fn write(
        &self,
        kind: FileType,
        id: &Id,
        is_cached: bool,
        content: Bytes,
    ) -> RusticResult<()> {
        if is_cached && let Some(cache) = &self.cache {
            cache.insert(id, &content);
        }
        self.record_failure(self.files.write(kind.into(), &id.to_hex(), content))
    }

    /// Reads a file from the repository itself, and adds it to `cache`.
    fn fetch(&self, kind: FileType, id: &Id, cache: Option<&Cache>) -> RusticResult<Bytes> {
        let content = self.record_failure(self.files.read(kind.into(), &id.to_hex()))?;
        if let Some(cache) = cache {
            cache.insert(id, &content);
        }
        Ok(content)
    }

    /// Converts an I/O result for `rustic_core`, and remembers the first error other than a missing
    /// file.
    fn record_failure<T>(&self, result: io::Result<T>) -> RusticResult<T> {
        result.map_err(|error| {
            if error.kind() != ErrorKind::NotFound {
                lock(&self.failure).get_or_insert_with(|| error.to_string());
            }
            damaged("a file is missing")
        })
    }
}

fn damaged(what: &'static str) -> Box<RusticError> {
    RusticError::new(rustic_core::ErrorKind::Backend, what)
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        "the store".to_owned()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let files = self.record_failure(self.files.list(kind.into()))?;
        Ok(files.into_iter().filter_map(|(id, size)| Some((id.parse().ok()?, size))).collect())
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let cache = if kind == FileType::Index { self.cache.as_ref() } else { None };
        match cache.and_then(|cache| cache.read(id, 0, None)) {
            Some(content) => Ok(content),
            None => self.fetch(kind, id, cache),
        }
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        is_cacheable: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        let cache = if is_cacheable { self.cache.as_ref() } else { None };
        if let Some(content) = cache.and_then(|cache| cache.read(id, offset, Some(length))) {
            return Ok(content);
        }

        let mut last = lock(&self.last_pack);
        let pack = match last.take().filter(|(known, _)| known == id) {
            Some((_, pack)) => pack,
            None => self.fetch(kind, id, cache)?,
        };
        *last = Some((*id, pack.clone()));
        let start = offset as usize;
        let end = start.saturating_add(length as usize);
        if end > pack.len() {
            Err(damaged("a pack is truncated"))
        } else {
            Ok(pack.slice(start..end))
        }
    }

    fn warmup_path(&self, _kind: FileType, id: &Id) -> String {
        id.to_hex().to_string()
    }
}

impl WriteBackend for Backend {
    fn write_bytes(
        &self,
        kind: FileType,
        id: &Id,
        is_cacheable: bool,
        content: BytesList,
    ) -> RusticResult<()> {
        self.write(kind, id, is_cacheable, content.into_vec().concat().into())
    }

    fn remove(&self, kind: FileType, id: &Id, _is_cacheable: bool) -> RusticResult<()> {
        self.record_failure(self.files.remove(kind.into(), &id.to_hex()))
    }
}
