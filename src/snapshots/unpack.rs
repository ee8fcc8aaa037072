//! Unpacks one volume of a snapshot into an empty folder, or over an earlier one that nobody has touched.
//!
//! `rustic_core`'s own restore panics on a damaged pack, only logs an owner that it cannot set, and trusts
//! the names in a snapshot, which a worker may have written.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown, symlink,
};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{io, thread};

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
use crate::listing::{Stamp, read_tree, unix_mode};
use crate::room::Room;
use crate::store::Store;
use crate::untrusted::{Privileges, drop_privileges, verify_tree};

const WARNINGS_MAX: usize = 5;

/// They decrypt and check chunks, while the services wait for their data.
const THREADS_MAX: usize = 4;

/// Files are filled in batches of about this many files and chunks, which limits the memory.
const BATCH_SIZE: usize = if cfg!(test) { 100 } else { 50_000 };

/// A chunk, and where it belongs. They are sorted so that each pack is read once.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Piece {
    pack: PackId,
    chunk: DataId,
    /// An index into [`Unpacking::created`].
    file: usize,
    offset: u64,
    /// Whether the file may have other bytes there.
    overwrites: bool,
}

/// Each folder before its content, the top folder first.
type Nodes = Vec<(PathBuf, Node)>;

/// What an earlier snapshot has left at a path.
enum Present {
    /// The very same, which is no folder.
    Same,
    Folder,
    /// A file with these chunks.
    File(Vec<DataId>),
}

struct Unpacking<'a> {
    repository: &'a Repository<IndexedFullStatus>,
    room: Room,
    present: HashMap<PathBuf, Present>,
    /// The files and links of the current batch.
    created: Nodes,
    /// These are finished last, because creating a file changes its directory.
    directories: Nodes,
    pieces: Vec<Piece>,
    /// By device and inode, the first name of each file that has several.
    linked: HashMap<(u64, u64), PathBuf>,
    warnings: Vec<String>,
}

impl Store {
    /// Fills the empty `folder`, and puts it on disk. Returns warnings about owners and attributes that this
    /// user or file system cannot set, and about devices, which are never created.
    pub fn unpack(
        &self,
        snapshot: &str,
        volume: &str,
        folder: &Path,
    ) -> Result<Vec<String>, SnapshotError> {
        self.unpack_over(None, snapshot, volume, folder, Privileges::Keep)
    }

    /// Like [`Self::unpack`], but writes only what differs from the snapshot `base`. The folder must be as
    /// the unpacking of that has left it. After an error it is neither of the two.
    pub fn unpack_over(
        &self,
        base: Option<&str>,
        snapshot: &str,
        volume: &str,
        folder: &Path,
        privileges: Privileges,
    ) -> Result<Vec<String>, SnapshotError> {
        let failed = || SnapshotError::file("fill", folder);
        // Until the end, nobody else can put a link where a file will be written.
        fs::set_permissions(folder, Permissions::from_mode(0o700)).map_err(failed())?;
        if base.is_none() && fs::read_dir(folder).map_err(failed())?.next().is_some() {
            return Err(failed()(io::ErrorKind::DirectoryNotEmpty.into()));
        }
        let opened = File::open(folder).map_err(failed())?;
        let warnings = self.with(|repository| {
            let repository = repository.to_indexed()?;
            let mut unpacking = Unpacking {
                repository: &repository,
                room: Room::for_restore(folder),
                present: [(folder.to_owned(), Present::Folder)].into(),
                created: Vec::new(),
                directories: Vec::new(),
                pieces: Vec::new(),
                linked: HashMap::new(),
                warnings: Vec::new(),
            };
            if let Some(base) = base {
                let new = list(&repository, snapshot, volume, folder)?;
                unpacking.reuse(list(&repository, base, volume, folder)?, &new)?;
            }
            visit_nodes(&repository, snapshot, volume, folder, |path, node| {
                if unpacking.created.len() + unpacking.pieces.len() >= BATCH_SIZE {
                    unpacking.write_content()?;
                    unpacking.finish(privileges);
                }
                unpacking.create(path, node)
            })?;
            unpacking.write_content()?;
            unpacking.finish(privileges);

            unpacking.created = std::mem::take(&mut unpacking.directories);
            unpacking.finish(privileges);
            Ok(unpacking.warnings)
        })?;
        syncfs(&opened).map_err(|errno| failed()(errno.into()))?;
        Ok(warnings)
    }
}

/// What a volume of a snapshot is in `folder`.
fn list(
    repository: &Repository<IndexedFullStatus>,
    snapshot: &str,
    volume: &str,
    folder: &Path,
) -> Result<Nodes, SnapshotError> {
    let mut nodes = Nodes::new();
    visit_nodes(repository, snapshot, volume, folder, |path, node| {
        nodes.push((path, node));
        Ok(())
    })?;
    Ok(nodes)
}

/// Calls `visit` with each node of a volume and its path in `folder`, each directory before its content.
fn visit_nodes(
    repository: &Repository<IndexedFullStatus>,
    snapshot: &str,
    volume: &str,
    folder: &Path,
    mut visit: impl FnMut(PathBuf, Node) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    let root = repository.get_snapshot_from_str(snapshot, |_| true)?.tree;
    verify_tree(repository, root)?;
    let top = repository.node_from_path(root, Path::new(volume))?;
    let tree = top.subtree.filter(|_| top.is_dir());
    let tree = tree.ok_or_else(|| SnapshotError::Damaged(format!("{volume} is no folder")))?;
    verify_tree(repository, tree)?;
    visit(folder.to_owned(), top)?;
    let mut firsts = HashMap::new();
    read_tree(repository, (tree, Path::new(volume)), &mut |path, node| {
        if node.is_dir()
            && let Some(subtree) = node.subtree
        {
            verify_tree(repository, subtree)?;
        }
        // In a draft, the names of one file may differ in content. They all get that of the first.
        let node = match link_identity(&node) {
            Some(identity) => firsts.entry(identity).or_insert(node).clone(),
            None => node,
        };
        visit(folder.join(path.strip_prefix(volume).unwrap_or(&path)), node)
    })
}

/// Writes `zeros` at `offset`, but only where the file has data, so that its holes stay holes.
fn clear(file: &File, zeros: &[u8], offset: u64) -> io::Result<()> {
    let mut rest = offset..offset + zeros.len() as u64;
    while !rest.is_empty() {
        let extent = next_extent(file, rest.clone());
        let length = usize::try_from(extent.end - extent.start).map_err(io::Error::other)?;
        file.write_all_at(&zeros[..length], extent.start)?;
        rest.start = extent.end;
    }
    Ok(())
}

/// The device and the inode of a file that has several names.
fn link_identity(node: &Node) -> Option<(u64, u64)> {
    (node.is_file() && node.meta.links > 1).then_some((node.meta.device_id, node.meta.inode))
}

fn is_same(old: &Node, new: &Node) -> bool {
    let meta = |node: &Node| Metadata { ctime: None, ..node.meta.clone() };
    (&old.node_type, &old.content, meta(old)) == (&new.node_type, &new.content, meta(new))
}

/// Makes a file or a folder as it was before [`Unpacking::finish`]. New files would inherit a folder's ACL.
fn unfinish(path: &Path, node: &Node) -> Result<(), SnapshotError> {
    let mode = Permissions::from_mode(if node.is_dir() { 0o700 } else { 0o600 });
    fs::set_permissions(path, mode).map_err(SnapshotError::file("change", path))?;
    for attribute in &node.meta.extended_attributes {
        // It may not have been set.
        let _ = lremovexattr(path, &attribute.name);
    }
    Ok(())
}

impl Unpacking<'_> {
    /// Notes what of `old` can stay, and removes the rest.
    fn reuse(&mut self, old: Nodes, new: &Nodes) -> Result<(), SnapshotError> {
        let wanted: HashMap<&PathBuf, &Node> = new.iter().map(|it| (&it.0, &it.1)).collect();
        // A link that stays could pass for a folder of the same name.
        if wanted.len() < new.len() {
            return Err(SnapshotError::Damaged("a folder has a name twice".to_owned()));
        }
        let (is_plain_file, mut unwanted) =
            (|it: &Node| it.is_file() && link_identity(it).is_none(), Vec::new());
        for (path, node) in old {
            if node.is_dir() {
                unfinish(&path, &node)?;
            }
            let present = match wanted.get(&path) {
                Some(new) if node.is_dir() && new.is_dir() => Present::Folder,
                Some(new) if is_same(&node, new) => {
                    self.linked.extend(link_identity(&node).map(|it| (it, path.clone())));
                    Present::Same
                }
                Some(new) if is_plain_file(&node) && is_plain_file(new) => {
                    unfinish(&path, &node)?;
                    Present::File(node.content.unwrap_or_default())
                }
                _ => {
                    unwanted.push((path, node.is_dir()));
                    continue;
                }
            };
            self.present.insert(path, present);
        }
        for (path, is_folder) in unwanted.into_iter().rev() {
            match if is_folder { fs::remove_dir(&path) } else { fs::remove_file(&path) } {
                // Sockets are never created.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(SnapshotError::file("remove", &path))?,
            }
        }
        Ok(())
    }

    /// It fails on a name that exists and is not [`Present`], so no call follows a link.
    fn create(&mut self, path: PathBuf, mut node: Node) -> Result<(), SnapshotError> {
        self.room.take(0)?;
        let old_chunks = match self.present.remove(&path) {
            Some(Present::Same) => return Ok(()),
            Some(Present::Folder) => {
                self.directories.push((path, node));
                return Ok(());
            }
            Some(Present::File(chunks)) => Some(chunks),
            None => None,
        };
        let created = match node.node_type {
            NodeType::Dir => DirBuilder::new().mode(0o700).create(&path),
            NodeType::Symlink { .. } => symlink(node.node_type.to_link(), &path),
            NodeType::File => {
                let identity = link_identity(&node);
                if let Some(first) = identity.and_then(|it| self.linked.get(&it)) {
                    return fs::hard_link(first, &path).map_err(SnapshotError::file("link", &path));
                }
                self.linked.extend(identity.map(|it| (it, path.clone())));
                let (is_new, chunks) = (old_chunks.is_none(), node.content.take());
                let size =
                    self.add_pieces(chunks.unwrap_or_default(), old_chunks.unwrap_or_default())?;
                let file =
                    OpenOptions::new().write(true).create_new(is_new).mode(0o600).open(&path);
                file.and_then(|file| file.set_len(size))
            }
            NodeType::Fifo => mknod(&path, Stamp::from(&node).kind, 0),
            // This is overlayfs's mark for a deleted file, which gives access to nothing.
            NodeType::Chardev { device: 0 } => {
                if let Err(error) = mknod(&path, Stamp::from(&node).kind, 0) {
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

    /// Adds those that the file does not have among its `old` chunks. Returns its size.
    fn add_pieces(&mut self, chunks: Vec<DataId>, old: Vec<DataId>) -> Result<u64, SnapshotError> {
        let (mut present, mut old_size, mut offset) = (HashSet::new(), 0, 0);
        for chunk in old {
            present.insert((old_size, chunk));
            old_size += u64::from(self.repository.get_index_entry(&chunk)?.data_length());
        }
        for chunk in chunks {
            let entry = self.repository.get_index_entry(&chunk)?;
            if !present.contains(&(offset, chunk)) {
                let (file, overwrites) = (self.created.len(), offset < old_size);
                self.pieces.push(Piece { pack: entry.pack, chunk, file, offset, overwrites });
            }
            offset += u64::from(entry.data_length());
        }
        Ok(offset)
    }

    fn write_content(&mut self) -> Result<(), SnapshotError> {
        self.pieces.sort_unstable();
        let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let (repository, created, room) =
            (self.repository, &self.created, Mutex::new(&mut self.room));
        let write = |same: &&[Piece]| {
            let id = same[0].chunk.to_hex();
            let bytes = repository.cat_blob(BlobType::Data, &id).ok();
            let Some(bytes) = bytes.filter(|bytes| id_of(bytes) == *id) else {
                let why = "some data cannot be read; `raptor volume check` finds what is left";
                return Err(SnapshotError::Damaged(why.to_owned()));
            };
            // Zeros stay holes.
            let is_hole = is_zero(&bytes);
            for Piece { file, offset, .. } in same.iter().filter(|it| it.overwrites || !is_hole) {
                lock(&room).take(if is_hole { 0 } else { bytes.len() })?;
                let path = &created[*file].0;
                let opened = OpenOptions::new().write(true).open(path);
                let written = opened.and_then(|file| {
                    if is_hole {
                        clear(&file, &bytes, *offset)
                    } else {
                        file.write_all_at(&bytes, *offset)
                    }
                });
                written.map_err(SnapshotError::file("write", path))?;
            }
            Ok(())
        };
        // All threads work on one pack, because the store keeps only the last one.
        for pack in self.pieces.chunk_by(|one, other| one.pack == other.pack) {
            let chunks: Vec<&[Piece]> =
                pack.chunk_by(|one, other| one.chunk == other.chunk).collect();
            thread::scope(|scope| {
                let shares = chunks.chunks(chunks.len().div_ceil(threads));
                let running: Vec<_> =
                    shares.map(|share| scope.spawn(|| share.iter().try_for_each(write))).collect();
                running
                    .into_iter()
                    .try_for_each(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic)))
            })?;
        }
        self.pieces.clear();
        Ok(())
    }

    /// The owner comes first: setting it clears setuid bits and capabilities.
    fn finish(&mut self, privileges: Privileges) {
        while let Some((path, mut node)) = self.created.pop() {
            if privileges == Privileges::Drop && drop_privileges(&mut node) {
                let why = io::Error::other("the snapshot is not from a trusted full member");
                self.warn("keep the setuid bits or security attributes of", &path, why);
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
            let modified = Stamp::from(&node).modified;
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
