//! Content-addressed storage on disk for artefacts, image layers and the files of project
//! directories.
//!
//! The name of a file is the SHA-256 digest of its content. A file is written under a temporary
//! name and renamed once its content is verified, so a file with its final name is always complete.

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
use raptor_sys::files::{FileError, create_directory, sha256, sync_directory};
use ring::digest::{SHA256, digest};

use crate::config::home::Home;
use crate::config::schema::{ARTEFACT_BYTES_MAX, is_digest};

/// The name prefix of a partial download, which can be resumed.
const PART_PREFIX: &str = ".part-";

/// The name prefix of a temporary file that is being added and cannot be resumed.
const NEW_PREFIX: &str = ".new-";

/// The maximum size of an image layer, in bytes.
const LAYER_BYTES_MAX: u64 = 64 << 30;

/// A counter that makes the names of this process's temporary files unique.
static NEXT_TEMPORARY_NUMBER: AtomicU64 = AtomicU64::new(0);

/// A failure to add a file to an [`ArtefactDirectory`].
#[derive(Debug, thiserror::Error)]
pub enum ArtefactError {
    /// The given name is not a SHA-256 digest.
    #[error("{0:?} is not a SHA-256 (64 lower-case hexadecimal digits)")]
    NoDigest(String),
    /// The content does not match the announced SHA-256 digest.
    #[error("its SHA-256 is {found}, not {expected}")]
    DigestMismatch {
        /// The digest under which the file was to be stored.
        expected: String,
        /// The digest of the bytes that were written.
        found: String,
    },
    /// The file exceeds the size limit, which this variant contains in bytes.
    #[error("it is larger than {} MiB", .0 >> 20)]
    TooLong(u64),
    /// The file system reported an error.
    #[error(transparent)]
    File(#[from] FileError),
}

/// A directory of files that are named after the SHA-256 digest of their content.
///
/// The constructors do not touch the disk. The directory is created when the first file is written.
#[derive(Debug, Clone)]
pub struct ArtefactDirectory {
    directory: PathBuf,
    /// The maximum size of one file, in bytes.
    bytes_max: u64,
}

impl ArtefactDirectory {
    /// Returns the directory in `home` for the cluster's artefacts.
    pub fn new(home: &Home) -> Self {
        Self { directory: home.artefacts_directory(), bytes_max: ARTEFACT_BYTES_MAX }
    }

    /// Returns the directory in `home` for the layers of container images.
    pub fn of_images(home: &Home) -> Self {
        Self { directory: home.images_directory(), bytes_max: LAYER_BYTES_MAX }
    }

    /// Returns the directory in `home` for the manifests and packs of uploaded project directories.
    pub fn of_projects(home: &Home) -> Self {
        Self { directory: home.services_directory().join("packs"), bytes_max: PACK_BYTES_MAX }
    }

    /// Returns the size in bytes of each file, keyed by file name, including files that are still
    /// incomplete.
    pub fn file_sizes(&self) -> BTreeMap<String, u64> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| {
                Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len()))
            })
            .collect()
    }

    /// Returns the path of the directory, which may not exist yet.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the path of the complete file with this SHA-256 digest, or `None` if there is no
    /// such file.
    pub fn find(&self, digest: &str) -> Option<PathBuf> {
        let path = self.directory.join(digest);
        if is_digest(digest) && path.is_file() { Some(path) } else { None }
    }

    /// Starts a download, or continues an interrupted one. Only one caller at a time may download
    /// the same digest.
    ///
    /// # Errors
    ///
    /// Fails if `digest` is not a SHA-256 digest, or if the partial file cannot be opened.
    pub fn resume_download(&self, digest: &str) -> Result<IncomingArtefact, ArtefactError> {
        self.open(digest, PART_PREFIX.to_owned() + digest, false)
    }

    /// Starts to write the file with this digest from the beginning, under a temporary name that no
    /// other caller uses.
    ///
    /// # Errors
    ///
    /// Fails if `digest` is not a SHA-256 digest, or if the temporary file cannot be created.
    pub fn begin_write(&self, digest: &str) -> Result<IncomingArtefact, ArtefactError> {
        let number = NEXT_TEMPORARY_NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("{NEW_PREFIX}{}-{number}", std::process::id());
        self.open(digest, name, true)
    }

    /// Saves `bytes` as a file, and returns their SHA-256 digest.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` exceeds the size limit, or if the file cannot be written.
    pub fn insert(&self, bytes: &[u8]) -> Result<String, ArtefactError> {
        let digest = digest_of(bytes);
        let mut incoming = self.begin_write(&digest)?;
        incoming.write(bytes)?;
        incoming.finish()?;
        Ok(digest)
    }

    /// Opens the temporary file `name` for appending the content that has this `digest`.
    fn open(
        &self,
        digest: &str,
        name: String,
        truncate: bool,
    ) -> Result<IncomingArtefact, ArtefactError> {
        if !is_digest(digest) {
            return Err(ArtefactError::NoDigest(digest.chars().take(80).collect()));
        }

        create_directory(&self.directory)?;
        let path = self.directory.join(name);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(truncate).mode(0o600);
        let mut file = options.open(&path).map_err(FileError::new("write", &path))?;
        let length = file.seek(SeekFrom::End(0)).map_err(FileError::new("write", &path))?;

        Ok(IncomingArtefact {
            file,
            path,
            destination: self.directory.join(digest),
            digest: digest.to_owned(),
            length,
            bytes_max: self.bytes_max,
        })
    }

    /// Moves the file at `path` into this directory. The caller must have computed `digest`, which
    /// is not verified.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be renamed, for example because it is on another file system.
    pub fn move_in_unverified(&self, path: &Path, digest: &str) -> Result<(), FileError> {
        fs::rename(path, self.directory.join(digest)).map_err(FileError::new("move", path))
    }

    /// Removes the files whose digest is not in `wanted`, unless they were modified after `before`.
    ///
    /// Recent files are kept because a new file is saved before the document refers to it.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed, or if a file cannot be removed.
    pub fn prune(&self, wanted: &BTreeSet<&str>, before: Timestamp) -> Result<(), FileError> {
        let entries = match fs::read_dir(&self.directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(FileError::new("read", &self.directory)(error)),
        };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let digest = name.strip_prefix(PART_PREFIX).unwrap_or(&name);
            let is_ours = is_digest(digest) || name.starts_with(NEW_PREFIX);
            if wanted.contains(digest) || !is_ours || is_modified_after(&entry.path(), before) {
                continue;
            }
            fs::remove_file(entry.path()).map_err(FileError::new("remove", &entry.path()))?;
        }
        Ok(())
    }

    /// Removes the oldest files until the rest takes at most `bytes_max` bytes. Files that were
    /// modified after `before` are always kept. The files in `wanted` are kept, and do not count.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be removed.
    pub fn shrink_to(
        &self,
        bytes_max: u64,
        wanted: &BTreeSet<&str>,
        before: Timestamp,
    ) -> Result<(), FileError> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let entries =
            entries.filter(|entry| !wanted.contains(&*entry.file_name().to_string_lossy()));
        let mut files: Vec<_> =
            entries.filter_map(|entry| StoredFile::from_entry(&entry)).collect();
        files.sort_unstable();

        let mut total_bytes: u64 = files.iter().map(|file| file.length).sum();
        for file in files {
            if total_bytes <= bytes_max || is_modified_after(&file.path, before) {
                break;
            }
            fs::remove_file(&file.path).map_err(FileError::new("remove", &file.path))?;
            total_bytes -= file.length;
        }
        Ok(())
    }
}

/// A complete file in an [`ArtefactDirectory`]. The order of the fields makes the oldest file sort
/// first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StoredFile {
    modified: SystemTime,
    length: u64,
    path: PathBuf,
}

impl StoredFile {
    /// Reads the metadata of `entry`. Returns `None` if that fails, or if the entry is not named
    /// after a digest.
    fn from_entry(entry: &fs::DirEntry) -> Option<Self> {
        if !is_digest(&entry.file_name().to_string_lossy()) {
            return None;
        }
        let metadata = entry.metadata().ok()?;
        Some(Self {
            modified: metadata.modified().ok()?,
            length: metadata.len(),
            path: entry.path(),
        })
    }
}

/// Returns the SHA-256 digest of `bytes` as 64 lower-case hexadecimal digits.
pub fn digest_of(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

/// Returns whether the file at `path` was modified after `time`, or its modification time is
/// unknown.
fn is_modified_after(path: &Path, time: Timestamp) -> bool {
    let modified = path.metadata().and_then(|metadata| metadata.modified());
    let since_epoch = modified.ok().and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    since_epoch.is_none_or(|since_epoch| since_epoch.as_millis() > u128::from(time.as_millis()))
}

/// A file that is being written to an [`ArtefactDirectory`]. It gets its final name in
/// [`Self::finish`].
#[derive(Debug)]
pub struct IncomingArtefact {
    file: File,
    /// The temporary path of the file while it is incomplete.
    path: PathBuf,
    /// The path that the file gets once its digest is verified.
    destination: PathBuf,
    /// The SHA-256 digest that the complete content must have.
    digest: String,
    length: u64,
    bytes_max: u64,
}

impl IncomingArtefact {
    /// Returns the number of bytes written so far, including those of an earlier, interrupted
    /// download.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Appends `bytes` to the file.
    ///
    /// # Errors
    ///
    /// Fails if the write fails, or if the file would exceed the size limit. An oversized file is
    /// deleted.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ArtefactError> {
        self.length += bytes.len() as u64;
        if self.length > self.bytes_max {
            self.discard();
            return Err(ArtefactError::TooLong(self.bytes_max));
        }
        self.file.write_all(bytes).map_err(FileError::new("write", &self.path))?;
        Ok(())
    }

    /// Deletes the incomplete file.
    pub fn discard(&self) {
        // If this fails, `prune` removes the file later.
        let _ = fs::remove_file(&self.path);
    }

    /// Verifies the digest, and gives the file its final name.
    ///
    /// This reads the whole file, so do not call it on an async thread.
    ///
    /// # Errors
    ///
    /// Fails if the content has another digest, in which case the file is deleted, or if the file
    /// system fails.
    pub fn finish(mut self) -> Result<(), ArtefactError> {
        let found = self.digest_on_disk().map_err(FileError::new("read", &self.path))?;
        if found != self.digest {
            self.discard();
            return Err(ArtefactError::DigestMismatch { expected: self.digest, found });
        }
        self.file.sync_all().map_err(FileError::new("write", &self.path))?;
        fs::rename(&self.path, &self.destination).map_err(FileError::new("move", &self.path))?;
        sync_directory(self.destination.parent().unwrap_or(Path::new("/")))?;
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

    fn artefacts() -> (tempfile::TempDir, ArtefactDirectory) {
        let directory = tempfile::tempdir().unwrap();
        let artefacts = ArtefactDirectory::new(&Home::new(directory.path()));
        (directory, artefacts)
    }

    #[test]
    fn artefact_is_stored_only_if_its_checksum_matches_even_when_resumed() {
        let (_directory, artefacts) = artefacts();
        let digest = digest_of(b"one two");
        let mut incoming = artefacts.resume_download(&digest).unwrap();
        incoming.write(b"one ").unwrap();
        drop(incoming);
        let mut incoming = artefacts.resume_download(&digest).unwrap();
        assert_eq!(incoming.length(), 4);
        incoming.write(b"two").unwrap();
        assert_eq!(artefacts.find(&digest), None);
        incoming.finish().unwrap();
        assert_eq!(fs::read(artefacts.find(&digest).unwrap()).unwrap(), b"one two");
        let other = digest_of(b"x");
        let mut incoming = artefacts.begin_write(&other).unwrap();
        incoming.write(b"y").unwrap();
        assert!(matches!(incoming.finish(), Err(ArtefactError::DigestMismatch { .. })));
        assert_eq!(artefacts.find(&other), None);
        for wrong in ["", "../x", &digest.to_uppercase(), &digest[1..]] {
            assert!(artefacts.begin_write(wrong).is_err(), "{wrong}");
            assert_eq!(artefacts.find(wrong), None);
        }
    }

    #[test]
    fn only_old_and_unused_artefacts_are_deleted() {
        let (directory, artefacts) = artefacts();
        let wanted = artefacts.insert(b"a").unwrap();
        let unwanted = artefacts.insert(b"b").unwrap();
        drop(artefacts.resume_download(&digest_of(b"c")).unwrap());
        let stranger = directory.path().join("artefacts/notes");
        fs::write(&stranger, "").unwrap();
        let set = BTreeSet::from([wanted.as_str()]);
        artefacts.prune(&set, Timestamp::from_millis(1)).unwrap();
        assert!(artefacts.find(&unwanted).is_some());
        artefacts.prune(&set, Timestamp::from_millis(u64::MAX)).unwrap();
        assert!(artefacts.find(&wanted).is_some() && artefacts.find(&unwanted).is_none());
        assert_eq!(fs::read_dir(directory.path().join("artefacts")).unwrap().count(), 2);
        assert!(stranger.exists());
    }

    #[test]
    fn oldest_files_go_when_there_are_too_many_bytes() {
        let (_directory, artefacts) = artefacts();
        let old = artefacts.insert(b"old").unwrap();
        let new = artefacts.insert(b"new").unwrap();
        let file = File::open(artefacts.find(&old).unwrap()).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let found = || [&old, &new].map(|digest| artefacts.find(digest).is_some());
        let nothing = BTreeSet::new();
        artefacts.shrink_to(6, &nothing, Timestamp::from_millis(u64::MAX)).unwrap();
        artefacts.shrink_to(3, &[old.as_str()].into(), Timestamp::from_millis(u64::MAX)).unwrap();
        assert_eq!(found(), [true, true]);
        artefacts.shrink_to(5, &nothing, Timestamp::from_millis(u64::MAX)).unwrap();
        assert_eq!(found(), [false, true]);
        artefacts.shrink_to(0, &nothing, Timestamp::from_millis(1)).unwrap();
        assert_eq!(found(), [false, true]);
    }
}
