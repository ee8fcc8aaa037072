//! Opens the files of volumes safely, and converts between file metadata and restic's nodes.
//!
//! Root reads a volume while a container changes it. Paths are therefore opened one component at a
//! time, because a directory that was replaced by a symlink would lead to the host's files.
//! `rustic_core`'s own walker resolves whole paths, and its lookup of user names crashes a
//! statically linked binary.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{DefaultHasher, Hasher as _};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use raptor_model::host_directory::FILE_ENTRY;
use raptor_sys::untrusted_files::open_below;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{IndexedTree, Repository, TreeId};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, Stat, fgetxattr, flistxattr, flistxattr_query, fstat,
    openat, readlinkat, statat,
};
use rustix::io::Errno;
use serde_json::json;

use crate::error::{SnapshotError, display_path};
use crate::upload::SourceVolume;

/// The maximum length of a path in a snapshot. It leaves space for the target directory within the
/// kernel's limit.
pub(crate) const PATH_LENGTH_MAX: usize = 3500;

/// The kernel's limit for the names of a file's extended attributes, and for each value.
const ATTRIBUTE_SIZE_MAX: usize = 64 * 1024;

/// The setuid, setgid and sticky bits, each as a pair of the Unix bit and the bit in Go's
/// `FileMode`, which restic uses.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

pub(crate) const DIRECTORY_FLAGS: OFlags =
    OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The metadata by which a change to a file is detected. Times are in nanoseconds since the Unix
/// epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileStamp {
    pub(crate) kind: FileType,
    /// The length in bytes of a regular file, or 0 for other file types.
    pub(crate) size: u64,
    pub(crate) modified: i128,
    pub(crate) changed: i128,
    pub(crate) inode: u64,
    /// The device number of a file with several hard links, or 0 for other files. A restore links
    /// the names with equal device and inode. A reboot can renumber devices, so nodes from before
    /// and after it must not be mixed.
    pub(crate) device: u64,
}

// The types of the fields of `Stat` differ between architectures.
#[allow(clippy::useless_conversion, clippy::unnecessary_fallible_conversions)]
impl From<&Stat> for FileStamp {
    fn from(stat: &Stat) -> Self {
        let kind = FileType::from_raw_mode(stat.st_mode);
        let time = |seconds: i128, nanoseconds: i128| seconds * 1_000_000_000 + nanoseconds;
        let has_hard_links = !kind.is_dir() && stat.st_nlink > 1;
        Self {
            kind,
            size: if kind.is_file() { u64::try_from(stat.st_size).unwrap_or(0) } else { 0 },
            modified: time(stat.st_mtime.into(), stat.st_mtime_nsec.into()),
            changed: time(stat.st_ctime.into(), stat.st_ctime_nsec.into()),
            inode: stat.st_ino.into(),
            device: if has_hard_links { u64::try_from(stat.st_dev).unwrap_or(0) } else { 0 },
        }
    }
}

impl From<&Node> for FileStamp {
    fn from(Node { node_type, meta, .. }: &Node) -> Self {
        let kind = match node_type {
            NodeType::File => FileType::RegularFile,
            NodeType::Dir => FileType::Directory,
            NodeType::Symlink { .. } => FileType::Symlink,
            NodeType::Dev { .. } => FileType::BlockDevice,
            NodeType::Chardev { .. } => FileType::CharacterDevice,
            NodeType::Fifo => FileType::Fifo,
            NodeType::Socket => FileType::Socket,
        };
        let time = |time: Option<Timestamp>| time.map_or(0, Timestamp::as_nanosecond);
        let modified = time(meta.mtime);
        let changed = time(meta.ctime);
        Self { kind, size: meta.size, modified, changed, inode: meta.inode, device: meta.device_id }
    }
}

impl FileStamp {
    /// Returns a hash of this metadata, which takes an eighth of the memory.
    pub(crate) fn fingerprint(self) -> u64 {
        // A node cannot hold a time after the year 9999, but must have the same fingerprint as its
        // file.
        let modified =
            Timestamp::from_nanosecond(self.modified).map_or(0, Timestamp::as_nanosecond);

        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.kind.as_raw_mode().into());
        hasher.write_u64(self.size);
        hasher.write_u64(self.inode);
        hasher.write_u64(self.device);
        hasher.write_i128(modified);
        hasher.write_i128(self.changed);
        hasher.finish()
    }
}

/// The open top directory of a volume. The paths of its files begin with the volume's name.
pub(crate) struct VolumeRoot {
    pub(crate) handle: OwnedFd,
    path: PathBuf,
    /// See [`crate::HostSource::file`].
    pub(crate) file: Option<PathBuf>,
}

/// Returns whether `error` means that a file was removed or replaced after its directory was
/// listed.
pub(crate) fn is_file_gone_error(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

impl VolumeRoot {
    pub(crate) fn new(source: &SourceVolume) -> Result<Self, SnapshotError> {
        let path = &source.directory;
        let opened = openat(CWD, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let handle = File::from(opened.map_err(SnapshotError::file("read", path))?);

        let found = handle.metadata().map_err(SnapshotError::file("read", path))?;
        if let Some(host) = &source.host
            && (host.device, host.inode) != (found.dev(), found.ino())
        {
            return Err(SnapshotError::Deleted(source.name.clone()));
        }
        let file = source.host.as_ref().and_then(|host| host.file.clone());
        Ok(Self { handle: handle.into(), path: path.clone(), file })
    }

    /// Returns whether the volume is still at its path, and has not been deleted or moved since it
    /// was opened.
    pub(crate) fn is_in_place(&self) -> bool {
        match (fstat(&self.handle), rustix::fs::stat(&self.path)) {
            (Ok(open), Ok(named)) => open.st_dev == named.st_dev && open.st_ino == named.st_ino,
            _ => false,
        }
    }

    /// Opens the parent directory of `path` without following symlinks, and returns it with the
    /// path's last component.
    fn locate<'a>(&self, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
        let mut names = path.iter();
        let _volume = names.next();
        let last = names.next_back().unwrap_or(OsStr::new("."));
        let mut directory = self.handle.try_clone()?;
        for name in names {
            directory = openat(&directory, name, DIRECTORY_FLAGS, Mode::empty())?;
        }
        Ok((directory, last))
    }

    /// Opens a regular file or directory in the volume. Other types are rejected, because opening a
    /// device has side effects.
    pub(crate) fn open(&self, path: &Path) -> io::Result<File> {
        let mut names = path.iter();
        let _volume = names.next();
        let path = match &self.file {
            Some(file) if names.as_path() == Path::new(FILE_ENTRY) => file,
            _ => names.as_path(),
        };
        open_below(&self.handle, path)?.ok_or_else(|| Errno::NOENT.into())
    }

    /// Returns the restic node for a symlink, named pipe or device, without opening it.
    pub(crate) fn special_node(&self, path: &Path) -> io::Result<Node> {
        let (directory, name) = self.locate(path)?;
        let stat = statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
        #[allow(clippy::useless_conversion, clippy::unnecessary_fallible_conversions)]
        let device = u64::try_from(stat.st_rdev).unwrap_or_default();
        let kind = match FileStamp::from(&stat).kind {
            FileType::Symlink => {
                let target = readlinkat(&directory, name, Vec::new()).map_err(|_| Errno::NOENT)?;
                NodeType::from_link(Path::new(&OsString::from_vec(target.into_bytes())))
            }
            FileType::Fifo => NodeType::Fifo,
            FileType::BlockDevice => NodeType::Dev { device },
            FileType::CharacterDevice => NodeType::Chardev { device },
            _ => return Err(Errno::NOENT.into()),
        };
        Ok(node(path, kind, &stat))
    }
}

/// Returns the restic node for an open regular file or directory, including its extended
/// attributes.
pub(crate) fn file_or_directory_node(path: &Path, file: &File) -> io::Result<Node> {
    let stat = fstat(file)?;
    let kind = if FileStamp::from(&stat).kind.is_dir() { NodeType::Dir } else { NodeType::File };
    let mut node = node(path, kind, &stat);
    // `rustic_core` does not export the type of an attribute.
    node.meta.extended_attributes = serde_json::from_value(attributes(file)?.into())?;
    Ok(node)
}

fn attributes(file: impl AsFd) -> io::Result<Vec<serde_json::Value>> {
    if matches!(flistxattr_query(&file), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Vec::new());
    }

    let mut names = vec![0; ATTRIBUTE_SIZE_MAX];
    let mut value = vec![0; ATTRIBUTE_SIZE_MAX];
    let length = flistxattr(&file, &mut names[..])?;
    let mut names: Vec<&[u8]> = names[..length].split(|byte| *byte == 0).collect();
    // Skip SELinux labels, because each host's policy assigns its own.
    names.retain(|name| !name.is_empty() && *name != b"security.selinux");
    names.sort_unstable();
    let mut found = Vec::new();
    for name in names {
        let length = match fgetxattr(&file, name, &mut value[..]) {
            // A writer has just removed the attribute. That changes the file's ctime, so the file
            // is read again.
            Err(Errno::NODATA) => continue,
            length => length?,
        };
        let name = String::from_utf8_lossy(name);
        let value = BASE64.encode(&value[..length]);
        found.push(json!({"name": name, "value": value}));
    }
    Ok(found)
}

#[allow(clippy::useless_conversion, clippy::unnecessary_fallible_conversions)]
fn node(path: &Path, kind: NodeType, stat: &Stat) -> Node {
    let stamp = FileStamp::from(stat);
    let unix = u32::from(stat.st_mode);
    let type_bits: u32 = match kind {
        NodeType::File => 0,
        NodeType::Dir => 1 << 31,
        NodeType::Symlink { .. } => 1 << 27,
        NodeType::Dev { .. } => 1 << 26,
        NodeType::Chardev { .. } => 1 << 26 | 1 << 21,
        NodeType::Fifo => 1 << 25,
        NodeType::Socket => 1 << 24,
    };
    let special = SPECIAL_BITS.iter().filter(|(bit, _)| unix & bit != 0).map(|(_, go)| go);
    let links = if stamp.kind.is_dir() { 0 } else { u64::from(stat.st_nlink) };
    let modified = Timestamp::from_nanosecond(stamp.modified).ok();
    let meta = Metadata {
        mode: Some(unix & 0o777 | type_bits | special.sum::<u32>()),
        mtime: modified,
        // Do not store the real access time: reading changes it, so every snapshot would get a new
        // tree.
        atime: modified,
        ctime: Timestamp::from_nanosecond(stamp.changed).ok(),
        uid: Some(stat.st_uid),
        gid: Some(stat.st_gid),
        inode: stamp.inode,
        device_id: stamp.device,
        size: stamp.size,
        links,
        ..Metadata::default()
    };
    Node::new_node(path.file_name().unwrap_or_default(), kind, meta)
}

/// Converts a node's mode from Go's format to the permission bits that `chmod` takes.
pub(crate) fn unix_mode(node: &Node) -> u32 {
    let go = node.meta.mode.unwrap_or(0o600);
    let special: u32 =
        SPECIAL_BITS.iter().filter(|(_, bit)| go & bit != 0).map(|(unix, _)| unix).sum();
    go & 0o777 | special
}

/// Calls `visit` with each node below `tree` and its path, in restic's order. Every path starts
/// with `path` and stays inside it, even if the snapshot is forged.
pub(crate) fn walk_tree(
    repository: &Repository<impl IndexedTree>,
    tree: TreeId,
    path: &Path,
    visit: &mut impl FnMut(PathBuf, Node) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    for node in repository.get_tree(&tree)?.nodes {
        let name = node.name();
        let inner = path.join(&name);
        let subtree = if node.is_dir() { node.subtree } else { None };
        if inner.file_name() != Some(&name) || inner.as_os_str().len() > PATH_LENGTH_MAX {
            return Err(SnapshotError::Damaged(format!(
                "{} has an invalid name",
                display_path(&inner)
            )));
        }
        visit(inner.clone(), node)?;
        if let Some(subtree) = subtree {
            walk_tree(repository, subtree, &inner, visit)?;
        }
    }
    Ok(())
}
