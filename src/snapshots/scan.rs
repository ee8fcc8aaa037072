//! Scans a volume, and tracks the state of each of its files while a snapshot is taken.
//!
//! A volume can have millions of files, so an entry holds only what is needed to notice a change:
//! about 100 bytes with its name. The other metadata of an unchanged file stays in the repository.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::mem::take;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use raptor_model::host_directory::{FILE_ENTRY, storage_name};
use raptor_sys::os::mmap_writes_update_mtime;
use rustic_core::Id;
use rustic_core::repofile::Node;
use rustix::fs::{AtFlags, Dir, FileType, Mode, Stat, fstat, openat, statat};
use sha2::{Digest as _, Sha256};

use crate::chunks::FILE_LENGTH_MAX;
use crate::error::SnapshotError;
use crate::listing::{DIRECTORY_FLAGS, FileStamp, PATH_LENGTH_MAX, VolumeRoot, is_file_gone_error};
use crate::room::size_without_holes;
use crate::shadow::{ShadowDirectory, ShadowLocations};
use crate::upload::SourceVolume;
use crate::watch::Changes;

/// The maximum directory depth in a snapshot. Each level costs a file descriptor and some stack.
const DEPTH_MAX: usize = 128;

pub(crate) struct ScannedVolume {
    pub(crate) name: String,
    pub(crate) root: VolumeRoot,
    pub(crate) shadow: ShadowDirectory,
    /// The volume's part of the snapshot's root directory. Its only entry is the volume's top
    /// directory.
    pub(crate) tree: Directory,
    /// Whether every write updates a file's timestamps. On some file systems, memory-mapped writes
    /// do not.
    pub(crate) trusts_times: bool,
    /// Whether another file system is mounted inside the volume. A fanotify watch covers only one
    /// file system, so it cannot be used then.
    has_mounts: bool,
    /// The paths that are not part of the volume. Like all paths, they begin with the name of its
    /// top directory.
    excluded: Vec<PathBuf>,
    /// The first path that was skipped because it is too long, too deep or too large for a
    /// snapshot.
    pub(crate) skipped: Option<PathBuf>,
}

#[derive(Default)]
pub(crate) struct Directory {
    /// The directory's entries, sorted by name.
    pub(crate) entries: Vec<Entry>,
    /// The ID of the restic tree that holds the nodes of the [`EntryState::Stored`] entries.
    pub(crate) stored: Option<Id>,
    /// Whether the `stored` tree may contain nodes of entries that no longer exist.
    pub(crate) has_removals: bool,
    /// A hash of the nodes in the `stored` tree, excluding their timestamps and subtrees.
    pub(crate) content_hash: [u8; 32],
}

pub(crate) struct Entry {
    pub(crate) name: Box<OsStr>,
    /// The file type. It is `Unknown` from when the name is listed until the file is first
    /// examined.
    pub(crate) kind: FileType,
    inode: u64,
    /// A hash of the metadata by which changes are detected, from [`FileStamp::fingerprint`].
    pub(crate) fingerprint: u64,
    /// The file's size without its holes, from [`size_without_holes`].
    pub(crate) data_bytes: u64,
    has_hard_links: bool,
    /// Whether the current scan still has to examine this entry.
    is_marked: bool,
    pub(crate) state: EntryState,
    pub(crate) directory: Option<Box<Directory>>,
}

/// Where a snapshot in progress gets the contents of a file from.
pub(crate) enum EntryState {
    /// The file is new or has changed, and must be read from the volume.
    Changed,
    /// The repository has the file's node and contents, and any write will change the file's
    /// fingerprint.
    Stored,
    /// The file's contents have been copied to the shadow directory.
    Captured(Box<CapturedNode>),
}

pub(crate) struct CapturedNode {
    pub(crate) node: Node,
    /// Whether any later write will change the file's fingerprint.
    pub(crate) is_settled: bool,
}

/// The differences that one scan of a volume found.
#[derive(Default)]
pub(crate) struct Differences {
    /// The first path that was added, removed or modified since the previous scan.
    pub(crate) first: Option<PathBuf>,
    /// The number of entries that are [`EntryState::Changed`] after the scan.
    pub(crate) unread: usize,
}

impl Entry {
    fn new(name: &OsStr) -> Self {
        Self {
            name: name.into(),
            kind: FileType::Unknown,
            inode: 0,
            fingerprint: 0,
            data_bytes: 0,
            has_hard_links: false,
            is_marked: true,
            state: EntryState::Changed,
            directory: None,
        }
    }

    /// Returns whether the contents that were read stay valid for as long as the file's fingerprint
    /// is unchanged.
    pub(crate) fn is_settled(&self) -> bool {
        match &self.state {
            EntryState::Changed => false,
            EntryState::Stored => true,
            EntryState::Captured(read) => read.is_settled,
        }
    }
}

impl Directory {
    /// Calls `visit` with each entry at any depth, and the path of the directory that contains the
    /// entry.
    pub(crate) fn for_each(&self, path: &Path, visit: &mut impl FnMut(&Path, &Entry)) {
        for entry in &self.entries {
            visit(path, entry);
            if let Some(directory) = &entry.directory {
                directory.for_each(&path.join(&*entry.name), visit);
            }
        }
    }

    /// Marks the entries that may have changed, and the directories above them. Returns whether
    /// there are any.
    fn mark(&mut self, inodes: &[u64]) -> bool {
        let mut has_marks = false;
        for entry in &mut self.entries {
            entry.is_marked = !entry.is_settled() || inodes.binary_search(&entry.inode).is_ok();
            if let Some(directory) = &mut entry.directory {
                entry.is_marked |= directory.mark(inodes);
            }
            has_marks |= entry.is_marked;
        }
        has_marks
    }

    /// Marks the entries of this directory that the scan must examine, and creates entries for new
    /// names. With `changes`, only the names reported there are marked. Otherwise all names in the
    /// directory are.
    fn mark_names(
        &mut self,
        handle: &OwnedFd,
        inode: u64,
        changes: Option<&Changes>,
    ) -> io::Result<()> {
        let known = self.entries.len();
        let mut mark = |name: &OsStr| match self.entries[..known]
            .binary_search_by(|entry| (*entry.name).cmp(name))
        {
            Ok(index) => self.entries[index].is_marked = true,
            Err(_) if name == "." || name == ".." => {}
            Err(_) => self.entries.push(Entry::new(name)),
        };
        if let Some(changes) = changes {
            for name in changes.names.get(&inode).into_iter().flatten() {
                mark(name);
            }
        } else {
            for listed in Dir::read_from(handle)? {
                mark(OsStr::from_bytes(listed?.file_name().to_bytes()));
            }
        }

        if self.entries.len() > known {
            // The first sort needs no memory, and the second only merges two sorted runs.
            self.entries[known..].sort_unstable_by(|left, right| left.name.cmp(&right.name));
            self.entries.sort_by(|left, right| left.name.cmp(&right.name));
            // A name that is replaced during the listing can appear twice.
            self.entries.dedup_by(|left, right| left.name == right.name);
            self.entries.shrink_to_fit();
        }
        Ok(())
    }
}

impl ScannedVolume {
    /// Lists all files of a volume. They all start as [`EntryState::Changed`].
    pub(crate) fn open(source: &SourceVolume, scratch: &Path) -> Result<Self, SnapshotError> {
        let root = VolumeRoot::new(source)?;
        let top = PathBuf::from(storage_name(&source.name));
        let excluded = source.host.iter().flat_map(|host| &host.excluded);
        let mut volume = Self {
            name: source.name.clone(),
            trusts_times: mmap_writes_update_mtime(&root.handle),
            root,
            shadow: ShadowLocations::new(scratch, &source.name, &source.directory)
                .create_shadow()?,
            tree: Directory { entries: vec![Entry::new(top.as_ref())], ..Directory::default() },
            has_mounts: false,
            excluded: excluded.map(|path| top.join(path)).collect(),
            skipped: None,
        };
        volume.rescan(None)?;
        Ok(volume)
    }

    /// Rescans the volume and updates its entries. With `changes`, an entry is skipped if it is not
    /// listed there and is known to be up to date.
    pub(crate) fn rescan(
        &mut self,
        changes: Option<&Changes>,
    ) -> Result<Differences, SnapshotError> {
        let changes = if self.has_mounts { None } else { changes };
        if let Some(changes) = changes {
            self.tree.mark(&changes.inodes.iter().copied().collect::<Vec<_>>());
        } else {
            self.skipped = None;
        }

        let path = PathBuf::from(storage_name(&self.name));
        let mut scan = Scan {
            top: fstat(&self.root.handle).map_err(SnapshotError::file("read", &path))?,
            path,
            depth: 0,
            differences: Differences::default(),
            has_mounts: &mut self.has_mounts,
            skipped: &mut self.skipped,
            excluded: &self.excluded,
            file: self.root.file.as_deref(),
        };
        for top in &mut self.tree.entries {
            match scan.update(&self.root.handle, top, changes) {
                Ok(_) => {}
                Err(error) if is_file_gone_error(&error) => {
                    return Err(SnapshotError::Deleted(self.name.clone()));
                }
                Err(error) => return Err(SnapshotError::file("read", &scan.path)(error)),
            }
        }
        Ok(scan.differences)
    }

    pub(crate) fn count_entries(&self, is_counted: impl Fn(&Entry) -> bool) -> usize {
        let mut count = 0;
        self.tree.for_each(Path::new(""), &mut |_, entry| count += usize::from(is_counted(entry)));
        count
    }

    /// Returns the total size of all files. As with `du`, holes do not count, and hard links count
    /// once.
    pub(crate) fn size_bytes(&self) -> u64 {
        let mut linked = BTreeSet::new();
        let mut size = 0_u64;
        self.tree.for_each(Path::new(""), &mut |_, entry| {
            if !entry.has_hard_links || linked.insert(entry.inode) {
                size = size.saturating_add(entry.data_bytes);
            }
        });
        size
    }

    /// Returns the hash of the volume's contents, for
    /// [`raptor_model::snapshot::SnapshotVolume::content`]. The result is valid only after the
    /// volume has been archived.
    pub(crate) fn content_hash(&self) -> String {
        let mut hash = Sha256::new_with_prefix(self.tree.content_hash);
        self.tree.for_each(Path::new(""), &mut |_, entry| {
            if let Some(directory) = &entry.directory {
                hash.update(directory.content_hash);
            }
        });
        HEXLOWER.encode(&hash.finalize()[..16])
    }
}

/// Returns a hash of all paths and fingerprints, for [`raptor_model::snapshot::Snapshot::listing`].
/// Returns `None` if a volume's timestamps do not reliably show changes.
pub(crate) fn listing_hash(volumes: &[ScannedVolume]) -> Option<String> {
    let mut hash = Sha256::new();
    for volume in volumes {
        if !volume.trusts_times {
            return None;
        }
        volume.tree.for_each(Path::new(""), &mut |directory, entry| {
            for part in [directory.as_os_str().as_bytes(), b"/", entry.name.as_bytes(), b"\0"] {
                hash.update(part);
            }
            hash.update(entry.fingerprint.to_le_bytes());
        });
    }
    Some(HEXLOWER.encode(&hash.finalize()))
}

struct Scan<'a> {
    top: Stat,
    /// The path of the current entry. After an error, it is the path that caused the error.
    path: PathBuf,
    depth: usize,
    differences: Differences,
    has_mounts: &'a mut bool,
    skipped: &'a mut Option<PathBuf>,
    excluded: &'a [PathBuf],
    /// The real name of the volume's only file, if the volume is a single file.
    file: Option<&'a Path>,
}

impl Scan<'_> {
    fn note_difference(&mut self) {
        self.differences.first.get_or_insert_with(|| self.path.clone());
    }

    /// Rescans one entry of the directory `parent`. Returns `false` if the entry cannot be part of
    /// a snapshot.
    fn update(
        &mut self,
        parent: &OwnedFd,
        entry: &mut Entry,
        mut changes: Option<&Changes>,
    ) -> io::Result<bool> {
        if self.excluded.iter().any(|path| path.as_os_str() == self.path.as_os_str()) {
            return Ok(false);
        }
        let name = match self.file {
            _ if self.depth == 0 => OsStr::new("."),
            Some(file) => file.as_os_str(),
            None => &*entry.name,
        };
        let mut stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let mut handle = None;
        if FileType::from_raw_mode(stat.st_mode).is_dir() {
            // Stat the open handle, because another directory may have taken the name in the
            // meantime.
            stat = fstat(handle.insert(openat(parent, name, DIRECTORY_FLAGS, Mode::empty())?))?;
        }

        let stamp = FileStamp::from(&stat);
        // Skip sockets, which are useless without the process that listens on them.
        if stamp.kind.is_socket()
            || (self.file.is_some() && self.depth > 0 && !stamp.kind.is_file())
        {
            return Ok(false);
        }
        if self.depth > DEPTH_MAX
            || self.path.as_os_str().len() > PATH_LENGTH_MAX
            || stamp.size > FILE_LENGTH_MAX
        {
            self.skipped.get_or_insert_with(|| self.path.clone());
            return Ok(false);
        }
        *self.has_mounts |= stat.st_dev != self.top.st_dev;

        // Scan a replaced directory completely, because no event describes the contents of a
        // directory that was moved here.
        if entry.inode != stamp.inode || entry.kind != stamp.kind {
            changes = None;
        }
        self.record(entry, &stat);

        if let Some(handle) = handle {
            let directory = entry.directory.get_or_insert_default();
            if self.file.is_none() {
                directory.mark_names(&handle, stamp.inode, changes)?;
            } else if let Some(file) = directory.entries.first_mut() {
                file.is_marked = true;
            } else {
                directory.entries.push(Entry::new(FILE_ENTRY.as_ref()));
            }
            self.update_marked(&handle, directory, changes)?;
        } else {
            entry.directory = None;
        }
        Ok(true)
    }

    fn record(&mut self, entry: &mut Entry, stat: &Stat) {
        let stamp = FileStamp::from(stat);
        let fingerprint = stamp.fingerprint();
        if entry.fingerprint != fingerprint {
            self.note_difference();
        }
        if entry.fingerprint != fingerprint || !entry.is_settled() {
            entry.state = EntryState::Changed;
            self.differences.unread += 1;
        }

        entry.kind = stamp.kind;
        entry.inode = stamp.inode;
        entry.fingerprint = fingerprint;
        entry.data_bytes =
            size_without_holes(stamp.size, u64::try_from(i128::from(stat.st_blocks)).unwrap_or(0));
        entry.has_hard_links = stamp.kind.is_file() && stat.st_nlink > 1;
    }

    fn update_marked(
        &mut self,
        handle: &OwnedFd,
        directory: &mut Directory,
        changes: Option<&Changes>,
    ) -> io::Result<()> {
        self.depth += 1;
        for entry in &mut directory.entries {
            let is_marked = take(&mut entry.is_marked);
            if !is_marked && changes.is_some() {
                continue;
            }

            // After a complete listing, an entry without a mark no longer exists.
            self.path.push(&*entry.name);
            let is_kept = is_marked
                && match self.update(handle, entry, changes) {
                    Err(error) if is_file_gone_error(&error) => false,
                    updated => updated?,
                };
            if !is_kept && entry.kind != FileType::Unknown {
                entry.kind = FileType::Unknown;
                directory.has_removals = true;
                self.note_difference();
            }
            self.path.pop();
        }
        self.depth -= 1;

        directory.entries.retain(|entry| entry.kind != FileType::Unknown);
        Ok(())
    }
}
