//! Unpacks one volume of a snapshot into an empty folder.
//!
//! `rustic_core`'s own restore panics on a damaged pack, only logs an owner that it cannot set, and trusts
//! the names in a snapshot, which a worker may have written.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown, symlink,
};
use std::path::{Path, PathBuf};

use raptor_sys::os::{mknod, syncfs};
use rustic_core::repofile::{BlobType, Node, NodeType, PackId};
use rustic_core::{DataId, IndexedFullStatus, Repository};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags, lsetxattr, utimensat};

use crate::error::SnapshotError;
use crate::files::id_of;
use crate::listing::{Stamp, read_tree, unix_mode};
use crate::room::Room;
use crate::store::Store;

const WARNINGS_MAX: usize = 5;

/// A chunk, and where it belongs. They are sorted so that each pack is read once.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Piece {
    pack: PackId,
    chunk: DataId,
    /// An index into [`Unpacking::created`].
    file: usize,
    offset: u64,
}

struct Unpacking<'a> {
    repository: &'a Repository<IndexedFullStatus>,
    room: Room,
    /// Each folder before its content.
    created: Vec<(PathBuf, Node)>,
    pieces: Vec<Piece>,
    /// By device and inode, the first name of each file that has several.
    linked: HashMap<(u64, u64), PathBuf>,
    warnings: Vec<String>,
}

impl Store {
    /// Fills the empty `folder`, and puts it on disk. Returns warnings about owners, attributes and devices
    /// that this user or file system cannot set: the bytes are worth having without them.
    pub fn unpack(
        &self,
        snapshot: &str,
        volume: &str,
        folder: &Path,
    ) -> Result<Vec<String>, SnapshotError> {
        let failed = || SnapshotError::file("fill", folder);
        // Until the end, nobody else can put a link where a file will be written.
        fs::set_permissions(folder, Permissions::from_mode(0o700)).map_err(failed())?;
        if fs::read_dir(folder).map_err(failed())?.next().is_some() {
            return Err(failed()(io::ErrorKind::DirectoryNotEmpty.into()));
        }
        let opened = File::open(folder).map_err(failed())?;
        let warnings = self.with(|repository| {
            let repository = repository.to_indexed()?;
            let root = repository.get_snapshot_from_str(snapshot, |_| true)?.tree;
            let top = repository.node_from_path(root, Path::new(volume))?;
            let tree = top.subtree.filter(|_| top.is_dir());
            let tree =
                tree.ok_or_else(|| SnapshotError::Damaged(format!("{volume} is no folder")))?;
            let mut unpacking = Unpacking {
                repository: &repository,
                room: Room::on(folder),
                created: vec![(folder.to_owned(), top)],
                pieces: Vec::new(),
                linked: HashMap::new(),
                warnings: Vec::new(),
            };
            read_tree(&repository, (tree, Path::new(volume)), &mut |path, node| {
                unpacking.create(folder.join(path.strip_prefix(volume).unwrap_or(&path)), node)
            })?;
            unpacking.write_content()?;
            Ok(unpacking.finish())
        })?;
        syncfs(&opened).map_err(|errno| failed()(errno.into()))?;
        Ok(warnings)
    }
}

impl Unpacking<'_> {
    /// Each call fails on a name that exists, so none follows a link.
    fn create(&mut self, path: PathBuf, mut node: Node) -> Result<(), SnapshotError> {
        self.room.take(0)?;
        let created = match node.node_type {
            NodeType::Dir => DirBuilder::new().mode(0o700).create(&path),
            NodeType::Symlink { .. } => symlink(node.node_type.to_link(), &path),
            NodeType::File => {
                let identity = (node.meta.device_id, node.meta.inode);
                if let Some(first) = self.linked.get(&identity).filter(|_| node.meta.links > 1) {
                    return fs::hard_link(first, &path).map_err(SnapshotError::file("link", &path));
                }
                if node.meta.links > 1 {
                    self.linked.insert(identity, path.clone());
                }
                let size = self.add_pieces(node.content.take().unwrap_or_default())?;
                let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
                file.and_then(|file| file.set_len(size))
            }
            NodeType::Fifo => mknod(&path, Stamp::from(&node).kind, 0),
            NodeType::Dev { device } | NodeType::Chardev { device } => {
                if let Err(error) = mknod(&path, Stamp::from(&node).kind, device) {
                    self.warn("create", &path, error);
                    return Ok(());
                }
                Ok(())
            }
            NodeType::Socket => return Ok(()),
        };
        created.map_err(SnapshotError::file("create", &path))?;
        self.created.push((path, node));
        Ok(())
    }

    /// Returns the size of the file.
    fn add_pieces(&mut self, chunks: Vec<DataId>) -> Result<u64, SnapshotError> {
        let mut offset = 0;
        for chunk in chunks {
            let entry = self.repository.get_index_entry(&chunk)?;
            self.pieces.push(Piece { pack: entry.pack, chunk, file: self.created.len(), offset });
            offset += u64::from(entry.data_length());
        }
        Ok(offset)
    }

    fn write_content(&mut self) -> Result<(), SnapshotError> {
        self.pieces.sort_unstable();
        for same in self.pieces.chunk_by(|one, other| one.chunk == other.chunk) {
            let id = same[0].chunk.to_hex();
            let bytes = self.repository.cat_blob(BlobType::Data, &id).ok();
            let Some(bytes) = bytes.filter(|bytes| id_of(bytes) == *id) else {
                let why = "some data cannot be read; `raptor volume check` finds what is left";
                return Err(SnapshotError::Damaged(why.to_owned()));
            };
            // Zeros stay holes.
            if bytes.iter().all(|byte| *byte == 0) {
                continue;
            }
            for Piece { file, offset, .. } in same {
                self.room.take(bytes.len())?;
                let path = &self.created[*file].0;
                let opened = OpenOptions::new().write(true).open(path);
                let written = opened.and_then(|file| file.write_all_at(&bytes, *offset));
                written.map_err(SnapshotError::file("write", path))?;
            }
        }
        Ok(())
    }

    /// The owner comes first: setting it clears setuid bits and capabilities.
    fn finish(mut self) -> Vec<String> {
        while let Some((path, node)) = self.created.pop() {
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
        self.warnings
    }

    fn warn(&mut self, step: &str, path: &Path, error: io::Error) {
        if self.warnings.len() < WARNINGS_MAX {
            self.warnings.push(SnapshotError::file(step, path)(error).to_string());
        }
    }
}
