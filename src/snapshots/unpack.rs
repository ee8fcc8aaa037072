//! Restores one volume of a snapshot into an empty directory, or incrementally over an unmodified
//! earlier restore.
//!
//! `rustic_core`'s own restore panics on a damaged pack, only logs an owner that it cannot set, and
//! trusts the names in a snapshot, which a worker may have written.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown, symlink,
};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{io, thread};

use raptor_model::host_directory::storage_name;
use raptor_sys::os::{mknod, syncfs};
use raptor_sys::sync::lock;
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType, PackId};
use rustic_core::{DataId, IndexedFullStatus, Repository};
use rustix::fs::{
    AtFlags, CWD, Timespec, Timestamps, XattrFlags, lremovexattr, lsetxattr, utimensat,
};

use crate::chunks::{is_zero, next_extent};
use crate::error::SnapshotError;
use crate::files::id_of;
use crate::listing::{FileStamp, unix_mode, walk_tree};
use crate::repository::SnapshotRepository;
use crate::room::SpaceGuard;
use crate::untrusted::{PrivilegePolicy, drop_privileges, verify_tree};

const WARNINGS_MAX: usize = 5;

/// The maximum number of threads that decrypt and verify chunks. Services are down until the
/// restore has finished.
const THREADS_MAX: usize = 4;

/// The approximate number of files and chunks that are restored in one batch, which limits memory
/// use.
const BATCH_SIZE: usize = if cfg!(test) { 100 } else { 50_000 };

/// A chunk to write, with its destination. The sort order groups pieces by pack, so that each pack
/// is read once.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChunkToWrite {
    pack: PackId,
    chunk: DataId,
    /// The destination file, as an index into [`Unpacker::created`].
    file: usize,
    offset: u64,
    /// Whether the file may already have other data at this offset.
    overwrites: bool,
}

/// Nodes with their target paths, ordered so that each directory precedes its contents.
type Nodes = Vec<(PathBuf, Node)>;

/// The reusable file or directory that the restore of an earlier snapshot has left at a path.
enum ReusableEntry {
    /// A non-directory that is identical in both snapshots, and needs no work.
    Same,
    Directory,
    /// A regular file that has changed, and currently consists of these chunks.
    File(Vec<DataId>),
}

struct Unpacker<'a> {
    repository: &'a Repository<IndexedFullStatus>,
    space_guard: SpaceGuard,
    present: HashMap<PathBuf, ReusableEntry>,
    /// The files and links of the current batch.
    created: Nodes,
    /// The restored directories. Their metadata is applied last, because creating a file changes
    /// its directory.
    directories: Nodes,
    pieces: Vec<ChunkToWrite>,
    /// The first restored path of each hard-linked file, keyed by device and inode.
    linked: HashMap<(u64, u64), PathBuf>,
    warnings: Vec<String>,
}

/// The options of [`SnapshotRepository::unpack_over`].
#[derive(Debug, Clone, Copy)]
pub struct UnpackOptions {
    /// Whether the files keep their privileges.
    pub privileges: PrivilegePolicy,
    /// Whether the disk's reserve must stay free, because no app needs the files yet.
    pub spares_reserve: bool,
}

impl From<PrivilegePolicy> for UnpackOptions {
    fn from(privileges: PrivilegePolicy) -> Self {
        Self { privileges, spares_reserve: false }
    }
}

impl SnapshotRepository {
    /// Restores `volume` from the snapshot with the ID `snapshot` into an empty directory, and
    /// syncs it to disk.
    ///
    /// Returns warnings about owners and attributes that this user or file system cannot set, and
    /// about devices, which are never created.
    ///
    /// # Errors
    ///
    /// Fails if the directory is not empty or cannot be written, if the disk is too full, or if the
    /// repository is unavailable or damaged.
    pub fn unpack(
        &self,
        snapshot: &str,
        volume: &str,
        directory: &Path,
    ) -> Result<Vec<String>, SnapshotError> {
        self.unpack_over(None, snapshot, volume, directory, PrivilegePolicy::Keep.into())
    }

    /// Restores a volume like [`Self::unpack`], but writes only what differs from the snapshot
    /// `base`. The directory must be exactly as the restore of `base` left it, or empty if `base`
    /// is `None`.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Self::unpack`]. The directory then matches neither snapshot.
    pub fn unpack_over(
        &self,
        base: Option<&str>,
        snapshot: &str,
        volume: &str,
        directory: &Path,
        UnpackOptions { privileges, spares_reserve }: UnpackOptions,
    ) -> Result<Vec<String>, SnapshotError> {
        let volume = &storage_name(volume);
        let failed = || SnapshotError::file("fill", directory);
        // Lock out other users until the end, so that nobody can plant a symlink where a file will
        // be written.
        fs::set_permissions(directory, Permissions::from_mode(0o700)).map_err(failed())?;
        if base.is_none() && fs::read_dir(directory).map_err(failed())?.next().is_some() {
            return Err(failed()(io::ErrorKind::DirectoryNotEmpty.into()));
        }
        let opened = File::open(directory).map_err(failed())?;
        let warnings = self.with_open(|repository| {
            let repository = repository.to_indexed()?;
            let mut unpacking = Unpacker {
                repository: &repository,
                space_guard: if spares_reserve {
                    SpaceGuard::for_spare_copy(directory)
                } else {
                    SpaceGuard::for_restore(directory)
                },
                present: [(directory.to_owned(), ReusableEntry::Directory)].into(),
                created: Vec::new(),
                directories: Vec::new(),
                pieces: Vec::new(),
                linked: HashMap::new(),
                warnings: Vec::new(),
            };
            if let Some(base) = base {
                let new = list_nodes(&repository, snapshot, volume, directory)?;
                unpacking.reuse(list_nodes(&repository, base, volume, directory)?, &new)?;
            }
            visit_nodes(&repository, snapshot, volume, directory, |path, node| {
                if unpacking.created.len() + unpacking.pieces.len() >= BATCH_SIZE {
                    unpacking.write_content()?;
                    unpacking.apply_metadata(privileges);
                }
                unpacking.create(path, node)
            })?;
            unpacking.write_content()?;
            unpacking.apply_metadata(privileges);

            unpacking.created = std::mem::take(&mut unpacking.directories);
            unpacking.apply_metadata(privileges);
            Ok(unpacking.warnings)
        })?;
        syncfs(&opened).map_err(|errno| failed()(errno.into()))?;
        Ok(warnings)
    }
}

/// Returns all nodes of a volume in a snapshot, each with the path at which it would be restored.
fn list_nodes(
    repository: &Repository<IndexedFullStatus>,
    snapshot: &str,
    volume: &str,
    directory: &Path,
) -> Result<Nodes, SnapshotError> {
    let mut nodes = Nodes::new();
    visit_nodes(repository, snapshot, volume, directory, |path, node| {
        nodes.push((path, node));
        Ok(())
    })?;
    Ok(nodes)
}

/// Calls `visit` with each node of a volume and its target path, visiting each directory before its
/// contents.
fn visit_nodes(
    repository: &Repository<IndexedFullStatus>,
    snapshot: &str,
    volume: &str,
    directory: &Path,
    mut visit: impl FnMut(PathBuf, Node) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    let root = repository.get_snapshot_from_str(snapshot, |_| true)?.tree;
    verify_tree(repository, root)?;
    let top = repository.node_from_path(root, Path::new(volume))?;
    let tree = if top.is_dir() { top.subtree } else { None };
    let tree =
        tree.ok_or_else(|| SnapshotError::Damaged(format!("{volume} is not a directory")))?;
    verify_tree(repository, tree)?;
    visit(directory.to_owned(), top)?;

    let mut firsts = HashMap::new();
    walk_tree(repository, tree, Path::new(volume), &mut |path, node| {
        if node.is_dir()
            && let Some(subtree) = node.subtree
        {
            verify_tree(repository, subtree)?;
        }
        // In a draft, the hard links of one file may differ in content. Give them all the content
        // of the first.
        let node = match link_identity(&node) {
            Some(identity) => firsts.entry(identity).or_insert(node).clone(),
            None => node,
        };
        visit(directory.join(path.strip_prefix(volume).unwrap_or(&path)), node)
    })
}

/// Writes `zeros` at `offset`, but only where the file has data, so that its holes stay holes.
fn zero_existing_data(file: &File, zeros: &[u8], offset: u64) -> io::Result<()> {
    let mut rest = offset..offset + zeros.len() as u64;
    while !rest.is_empty() {
        let extent = next_extent(file, rest.clone());
        let length = usize::try_from(extent.end - extent.start).map_err(io::Error::other)?;
        file.write_all_at(&zeros[..length], extent.start)?;
        rest.start = extent.end;
    }
    Ok(())
}

/// Returns the device and inode of a file that has several hard links, or `None` for any other
/// node.
fn link_identity(node: &Node) -> Option<(u64, u64)> {
    if node.is_file() && node.meta.links > 1 {
        Some((node.meta.device_id, node.meta.inode))
    } else {
        None
    }
}

fn is_same(old: &Node, new: &Node) -> bool {
    let meta = |node: &Node| Metadata { ctime: None, ..node.meta.clone() };
    (&old.node_type, &old.content, meta(old)) == (&new.node_type, &new.content, meta(new))
}

/// Undoes the mode and extended attributes that [`Unpacker::apply_metadata`] applied to a file or
/// directory. Otherwise new files would inherit a directory's ACL.
fn reset_metadata(path: &Path, node: &Node) -> Result<(), SnapshotError> {
    let mode = Permissions::from_mode(if node.is_dir() { 0o700 } else { 0o600 });
    fs::set_permissions(path, mode).map_err(SnapshotError::file("change", path))?;
    for attribute in &node.meta.extended_attributes {
        // Ignore errors, because the earlier restore may have been unable to set the attribute.
        let _ = lremovexattr(path, &attribute.name);
    }
    Ok(())
}

/// Fetches and verifies one chunk, and writes it to each of `pieces`, which must all refer to that
/// chunk.
fn write_chunk(
    repository: &Repository<IndexedFullStatus>,
    pieces: &[ChunkToWrite],
    files: &Nodes,
    space_guard: &Mutex<&mut SpaceGuard>,
) -> Result<(), SnapshotError> {
    let id = pieces[0].chunk.to_hex();
    let bytes = repository.cat_blob(BlobType::Data, &id).ok();
    let Some(bytes) = bytes.filter(|bytes| id_of(bytes) == *id) else {
        let message =
            "some data cannot be read; run `raptor volume check` to find out what is still intact";
        return Err(SnapshotError::Damaged(message.to_owned()));
    };

    let is_hole = is_zero(&bytes);
    for piece in pieces {
        // Leave zeros as holes, unless they replace old data.
        if is_hole && !piece.overwrites {
            continue;
        }
        lock(space_guard).account_for_write(if is_hole { 0 } else { bytes.len() })?;

        let (path, _) = &files[piece.file];
        let opened = OpenOptions::new().write(true).open(path);
        let written = opened.and_then(|file| {
            if is_hole {
                zero_existing_data(&file, &bytes, piece.offset)
            } else {
                file.write_all_at(&bytes, piece.offset)
            }
        });
        written.map_err(SnapshotError::file("write", path))?;
    }
    Ok(())
}

impl Unpacker<'_> {
    /// Records which files of the earlier restore `old` can be reused for `new`, and deletes the
    /// others.
    fn reuse(&mut self, old: Nodes, new: &Nodes) -> Result<(), SnapshotError> {
        let wanted: HashMap<&PathBuf, &Node> =
            new.iter().map(|(path, node)| (path, node)).collect();
        // With a duplicate name, a symlink that is kept could be mistaken for a directory of the
        // same name.
        if wanted.len() < new.len() {
            return Err(SnapshotError::Damaged(
                "a directory contains the same name twice".to_owned(),
            ));
        }

        let is_plain_file = |node: &Node| node.is_file() && link_identity(node).is_none();
        let mut unwanted = Vec::new();
        for (path, node) in old {
            if node.is_dir() {
                reset_metadata(&path, &node)?;
            }
            let present = match wanted.get(&path) {
                Some(new) if node.is_dir() && new.is_dir() => ReusableEntry::Directory,
                Some(new) if is_same(&node, new) => {
                    if let Some(identity) = link_identity(&node) {
                        self.linked.insert(identity, path.clone());
                    }
                    ReusableEntry::Same
                }
                Some(new) if is_plain_file(&node) && is_plain_file(new) => {
                    reset_metadata(&path, &node)?;
                    ReusableEntry::File(node.content.unwrap_or_default())
                }
                _ => {
                    unwanted.push((path, node.is_dir()));
                    continue;
                }
            };
            self.present.insert(path, present);
        }

        for (path, is_directory) in unwanted.into_iter().rev() {
            let removed = if is_directory { fs::remove_dir(&path) } else { fs::remove_file(&path) };
            match removed {
                // The earlier restore may have skipped this node, as it does for sockets.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(SnapshotError::file("remove", &path))?,
            }
        }
        Ok(())
    }

    /// Creates the file, directory or link for `node`, and queues its contents. Fails if the path
    /// exists and is not recorded as [`ReusableEntry`], so that no operation follows a symlink.
    fn create(&mut self, path: PathBuf, mut node: Node) -> Result<(), SnapshotError> {
        self.space_guard.account_for_write(0)?;
        let old_chunks = match self.present.remove(&path) {
            Some(ReusableEntry::Same) => return Ok(()),
            Some(ReusableEntry::Directory) => {
                self.directories.push((path, node));
                return Ok(());
            }
            Some(ReusableEntry::File(chunks)) => Some(chunks),
            None => None,
        };
        let created = match node.node_type {
            NodeType::Dir => DirBuilder::new().mode(0o700).create(&path),
            NodeType::Symlink { .. } => symlink(node.node_type.to_link(), &path),
            NodeType::File => {
                if let Some(identity) = link_identity(&node) {
                    if let Some(first) = self.linked.get(&identity) {
                        return fs::hard_link(first, &path)
                            .map_err(SnapshotError::file("link", &path));
                    }
                    self.linked.insert(identity, path.clone());
                }

                let is_new = old_chunks.is_none();
                let chunks = node.content.take();
                let size =
                    self.add_pieces(chunks.unwrap_or_default(), old_chunks.unwrap_or_default())?;
                let file =
                    OpenOptions::new().write(true).create_new(is_new).mode(0o600).open(&path);
                file.and_then(|file| file.set_len(size))
            }
            NodeType::Fifo => mknod(&path, FileStamp::from(&node).kind, 0),
            // This is overlayfs's mark for a deleted file, which gives access to nothing.
            NodeType::Chardev { device: 0 } => {
                if let Err(error) = mknod(&path, FileStamp::from(&node).kind, 0) {
                    self.warn("create", &path, error);
                    return Ok(());
                }
                Ok(())
            }
            NodeType::Dev { .. } | NodeType::Chardev { .. } => {
                self.warn("create", &path, io::Error::other("devices are not restored"));
                return Ok(());
            }
            NodeType::Socket => return Ok(()),
        };
        created.map_err(SnapshotError::file("create", &path))?;
        if node.is_dir() {
            self.directories.push((path, node));
        } else {
            self.created.push((path, node));
        }
        Ok(())
    }

    /// Queues the `chunks` of the next file, except those that its `old` contents have at the same
    /// offset. Returns the file's new size in bytes.
    fn add_pieces(&mut self, chunks: Vec<DataId>, old: Vec<DataId>) -> Result<u64, SnapshotError> {
        let mut present = HashSet::new();
        let mut old_size = 0;
        for chunk in old {
            present.insert((old_size, chunk));
            old_size += u64::from(self.repository.get_index_entry(&chunk)?.data_length());
        }

        let mut offset = 0;
        for chunk in chunks {
            let entry = self.repository.get_index_entry(&chunk)?;
            if !present.contains(&(offset, chunk)) {
                let file = self.created.len();
                let overwrites = offset < old_size;
                self.pieces.push(ChunkToWrite {
                    pack: entry.pack,
                    chunk,
                    file,
                    offset,
                    overwrites,
                });
            }
            offset += u64::from(entry.data_length());
        }
        Ok(offset)
    }

    /// Fetches all queued chunks and writes them into their files.
    fn write_content(&mut self) -> Result<(), SnapshotError> {
        self.pieces.sort_unstable();
        let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let repository = self.repository;
        let created = &self.created;
        let space_guard = Mutex::new(&mut self.space_guard);
        let write =
            |pieces: &&[ChunkToWrite]| write_chunk(repository, pieces, created, &space_guard);

        // All threads work on the same pack, because the backend caches only the last pack that it
        // read.
        for pack in self.pieces.chunk_by(|left, right| left.pack == right.pack) {
            let chunks: Vec<&[ChunkToWrite]> =
                pack.chunk_by(|left, right| left.chunk == right.chunk).collect();
            thread::scope(|scope| {
                let shares = chunks.chunks(chunks.len().div_ceil(threads));
                let running: Vec<_> =
                    shares.map(|share| scope.spawn(|| share.iter().try_for_each(write))).collect();
                running.into_iter().try_for_each(|thread| {
                    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
                })
            })?;
        }
        self.pieces.clear();
        Ok(())
    }

    /// Applies the owner, extended attributes, mode and times to the nodes of the current batch.
    /// The owner comes first, because changing it clears setuid bits and capabilities.
    fn apply_metadata(&mut self, privileges: PrivilegePolicy) {
        while let Some((path, mut node)) = self.created.pop() {
            if privileges == PrivilegePolicy::Drop && drop_privileges(&mut node) {
                let error = io::Error::other("the snapshot is not from a trusted full member");
                self.warn("keep the setuid bits or security attributes of", &path, error);
            }
            if let Err(error) = lchown(&path, node.meta.uid, node.meta.gid) {
                self.warn("set the owner of", &path, error);
            }
            for attribute in &node.meta.extended_attributes {
                let value = attribute.value.as_deref().unwrap_or_default();
                if let Err(errno) = lsetxattr(&path, &attribute.name, value, XattrFlags::empty()) {
                    self.warn("set an attribute of", &path, errno.into());
                }
            }
            if !node.is_symlink()
                && let Err(error) =
                    fs::set_permissions(&path, Permissions::from_mode(unix_mode(&node)))
            {
                self.warn("set the mode of", &path, error);
            }
            let modified = FileStamp::from(&node).modified;
            let time = Timespec {
                tv_sec: modified.div_euclid(1_000_000_000).try_into().unwrap_or_default(),
                tv_nsec: modified.rem_euclid(1_000_000_000).try_into().unwrap_or_default(),
            };
            let times = Timestamps { last_access: time, last_modification: time };
            if let Err(errno) = utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW) {
                self.warn("set the time of", &path, errno.into());
            }
        }
    }

    fn warn(&mut self, step: &str, path: &Path, error: io::Error) {
        if self.warnings.len() < WARNINGS_MAX {
            self.warnings.push(SnapshotError::file(step, path)(error).to_string());
        }
    }
}
