//! Stores artefacts: files that every member keeps, and the layers of images. The name of a file is the
//! SHA-256 of its content. A file is written to a temporary name and renamed once its content is verified, so
//! it is always complete.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use data_encoding::HEXLOWER;
use raptor_model::Timestamp;
use raptor_model::manifest::PACK_BYTES_MAX;
use raptor_sys::files::{FileError, create_folder, sha256, sync_folder};
use ring::digest::{SHA256, digest};

use crate::config::home::Home;
use crate::config::schema::{ARTEFACT_BYTES_MAX, is_digest};

/// Prefixes of a file being downloaded, and of one being added.
const PART_PREFIX: &str = ".part-";
const NEW_PREFIX: &str = ".new-";

/// Largest layer of an image, in bytes.
const LAYER_BYTES_MAX: u64 = 64 << 30;

static NEXT_NEW: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, thiserror::Error)]
pub enum ArtefactError {
    /// Its name is not a SHA-256.
    #[error("{0:?} is not a SHA-256 (64 lower-case hexadecimal digits)")]
    NoDigest(String),
    /// The content has another SHA-256.
    #[error("its SHA-256 is {found}, not {expected}")]
    OtherBytes { expected: String, found: String },
    /// Larger than a file of the store may be.
    #[error("it is larger than {} MiB", .0 >> 20)]
    TooLong(u64),
    #[error(transparent)]
    File(#[from] FileError),
}

#[derive(Debug, Clone)]
pub struct ArtefactStore {
    folder: PathBuf,
    bytes_max: u64,
}

impl ArtefactStore {
    /// The artefacts in `home`; creates nothing.
    pub fn new(home: &Home) -> Self {
        Self { folder: home.artefacts_folder(), bytes_max: ARTEFACT_BYTES_MAX }
    }

    /// The layers of images in `home`; creates nothing.
    pub fn of_images(home: &Home) -> Self {
        Self { folder: home.images_folder(), bytes_max: LAYER_BYTES_MAX }
    }

    /// The manifests and packs of project folders in `home`; creates nothing.
    pub fn of_projects(home: &Home) -> Self {
        Self { folder: home.services_folder().join("packs"), bytes_max: PACK_BYTES_MAX }
    }

    /// The size of each file by its name, also of those that are still arriving.
    pub fn sizes(&self) -> BTreeMap<String, u64> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| {
                Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len()))
            })
            .collect()
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn find(&self, digest: &str) -> Option<PathBuf> {
        let path = self.folder.join(digest);
        (is_digest(digest) && path.is_file()).then_some(path)
    }

    /// Continues an interrupted download. Only one caller at a time.
    pub fn resume(&self, digest: &str) -> Result<IncomingArtefact, ArtefactError> {
        self.open(digest, PART_PREFIX.to_owned() + digest, false)
    }

    pub fn begin(&self, digest: &str) -> Result<IncomingArtefact, ArtefactError> {
        let number = NEXT_NEW.fetch_add(1, Ordering::Relaxed);
        let name = format!("{NEW_PREFIX}{}-{number}", std::process::id());
        self.open(digest, name, true)
    }

    pub fn keep(&self, bytes: &[u8]) -> Result<String, ArtefactError> {
        let digest = digest_of(bytes);
        let mut incoming = self.begin(&digest)?;
        incoming.write(bytes)?;
        incoming.finish()?;
        Ok(digest)
    }

    fn open(
        &self,
        digest: &str,
        name: String,
        anew: bool,
    ) -> Result<IncomingArtefact, ArtefactError> {
        if !is_digest(digest) {
            return Err(ArtefactError::NoDigest(digest.chars().take(80).collect()));
        }
        create_folder(&self.folder)?;
        let path = self.folder.join(name);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(anew).mode(0o600);
        let mut file = options.open(&path).map_err(FileError::new("write", &path))?;
        let length = file.seek(SeekFrom::End(0)).map_err(FileError::new("write", &path))?;
        let place = self.folder.join(digest);
        let (digest, bytes_max) = (digest.to_owned(), self.bytes_max);
        Ok(IncomingArtefact { file, path, place, digest, length, bytes_max })
    }

    /// Moves a file here whose digest the caller has computed. It must be on the same disk.
    pub fn adopt(&self, path: &Path, digest: &str) -> Result<(), FileError> {
        fs::rename(path, self.folder.join(digest)).map_err(FileError::new("move", path))
    }

    /// Removes files that are not in `wanted` and older than `before`. A new file is stored before the
    /// document names it.
    pub fn prune(&self, wanted: &BTreeSet<&str>, before: Timestamp) -> Result<(), FileError> {
        let entries = match fs::read_dir(&self.folder) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(FileError::new("read", &self.folder)(error)),
        };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let digest = name.strip_prefix(PART_PREFIX).unwrap_or(&name);
            let is_ours = is_digest(digest) || name.starts_with(NEW_PREFIX);
            if wanted.contains(digest) || !is_ours || is_younger(&entry.path(), before) {
                continue;
            }
            fs::remove_file(entry.path()).map_err(FileError::new("remove", &entry.path()))?;
        }
        Ok(())
    }

    /// Removes the oldest files until at most `bytes_max` are left. Files younger than `before` stay.
    pub fn shrink(&self, bytes_max: u64, before: Timestamp) -> Result<(), FileError> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let files = entries.filter(|entry| is_digest(&entry.file_name().to_string_lossy()));
        let mut files: Vec<_> = files
            .filter_map(|entry| {
                let metadata = entry.metadata().ok()?;
                Some((metadata.modified().ok()?, metadata.len(), entry.path()))
            })
            .collect();
        files.sort_unstable();
        let mut bytes: u64 = files.iter().map(|(_, length, _)| length).sum();
        for (_, length, path) in files {
            if bytes <= bytes_max || is_younger(&path, before) {
                break;
            }
            fs::remove_file(&path).map_err(FileError::new("remove", &path))?;
            bytes -= length;
        }
        Ok(())
    }
}

pub fn digest_of(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

fn is_younger(path: &Path, than: Timestamp) -> bool {
    let changed = path.metadata().and_then(|metadata| metadata.modified());
    let age = changed.ok().and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    age.is_none_or(|age| age.as_millis() > u128::from(than.as_millis()))
}

#[derive(Debug)]
pub struct IncomingArtefact {
    file: File,
    path: PathBuf,
    place: PathBuf,
    digest: String,
    length: u64,
    bytes_max: u64,
}

impl IncomingArtefact {
    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ArtefactError> {
        self.length += bytes.len() as u64;
        if self.length > self.bytes_max {
            self.discard();
            return Err(ArtefactError::TooLong(self.bytes_max));
        }
        self.file.write_all(bytes).map_err(FileError::new("write", &self.path))?;
        Ok(())
    }

    pub fn discard(&self) {
        // A file that stays is removed later by `prune`.
        let _ = fs::remove_file(&self.path);
    }

    /// Verifies the digest and moves the file to its place, or deletes it if the digest is wrong. It reads
    /// the whole file, so do not call it on an async thread.
    pub fn finish(mut self) -> Result<(), ArtefactError> {
        let found = self.digest_on_disk().map_err(FileError::new("read", &self.path))?;
        if found != self.digest {
            self.discard();
            return Err(ArtefactError::OtherBytes { expected: self.digest, found });
        }
        self.file.sync_all().map_err(FileError::new("write", &self.path))?;
        fs::rename(&self.path, &self.place).map_err(FileError::new("move", &self.path))?;
        sync_folder(self.place.parent().unwrap_or(Path::new("/")))?;
        Ok(())
    }

    fn digest_on_disk(&mut self) -> io::Result<String> {
        self.file.seek(SeekFrom::Start(0))?;
        sha256(&self.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn artefacts() -> (tempfile::TempDir, ArtefactStore) {
        let folder = tempfile::tempdir().unwrap();
        let artefacts = ArtefactStore::new(&Home::new(folder.path()));
        (folder, artefacts)
    }

    #[test]
    fn artefact_is_stored_only_if_its_checksum_matches_even_when_resumed() {
        let (_folder, artefacts) = artefacts();
        let digest = digest_of(b"one two");
        let mut incoming = artefacts.resume(&digest).unwrap();
        incoming.write(b"one ").unwrap();
        drop(incoming);
        let mut incoming = artefacts.resume(&digest).unwrap();
        assert_eq!(incoming.length(), 4);
        incoming.write(b"two").unwrap();
        assert_eq!(artefacts.find(&digest), None);
        incoming.finish().unwrap();
        assert_eq!(fs::read(artefacts.find(&digest).unwrap()).unwrap(), b"one two");
        let other = digest_of(b"x");
        let mut incoming = artefacts.begin(&other).unwrap();
        incoming.write(b"y").unwrap();
        assert!(matches!(incoming.finish(), Err(ArtefactError::OtherBytes { .. })));
        assert_eq!(artefacts.find(&other), None);
        for wrong in ["", "../x", &digest.to_uppercase(), &digest[1..]] {
            assert!(artefacts.begin(wrong).is_err(), "{wrong}");
            assert_eq!(artefacts.find(wrong), None);
        }
    }

    #[test]
    fn only_old_and_unused_artefacts_are_deleted() {
        let (folder, artefacts) = artefacts();
        let (wanted, unwanted) = (artefacts.keep(b"a").unwrap(), artefacts.keep(b"b").unwrap());
        drop(artefacts.resume(&digest_of(b"c")).unwrap());
        let stranger = folder.path().join("artefacts/notes");
        fs::write(&stranger, "").unwrap();
        let set = BTreeSet::from([wanted.as_str()]);
        artefacts.prune(&set, Timestamp::from_millis(1)).unwrap();
        assert!(artefacts.find(&unwanted).is_some());
        artefacts.prune(&set, Timestamp::from_millis(u64::MAX)).unwrap();
        assert!(artefacts.find(&wanted).is_some() && artefacts.find(&unwanted).is_none());
        assert_eq!(fs::read_dir(folder.path().join("artefacts")).unwrap().count(), 2);
        assert!(stranger.exists());
    }

    #[test]
    fn oldest_files_go_when_there_are_too_many_bytes() {
        let (_folder, artefacts) = artefacts();
        let (old, new) = (artefacts.keep(b"old").unwrap(), artefacts.keep(b"new").unwrap());
        let file = File::open(artefacts.find(&old).unwrap()).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let found = || [&old, &new].map(|digest| artefacts.find(digest).is_some());
        artefacts.shrink(6, Timestamp::from_millis(u64::MAX)).unwrap();
        assert_eq!(found(), [true, true]);
        artefacts.shrink(5, Timestamp::from_millis(u64::MAX)).unwrap();
        assert_eq!(found(), [false, true]);
        artefacts.shrink(0, Timestamp::from_millis(1)).unwrap();
        assert_eq!(found(), [false, true]);
    }
}
