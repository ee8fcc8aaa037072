//! Reads the mounts that this process sees, in the format of `proc_pid_mountinfo(5)`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The mounts of one mount namespace.
#[derive(Debug, Clone, Default)]
pub struct MountTable {
    entries: Vec<MountEntry>,
}

#[derive(Debug, Clone)]
struct MountEntry {
    /// The device of the file system, as `MAJOR:MINOR`.
    device: String,
    /// The mounted directory, as a path within its file system.
    root: PathBuf,
    mount_point: PathBuf,
    is_writable: bool,
    file_system: String,
    /// The options of the file system, joined by commas.
    super_options: String,
}

/// Where a file system keeps its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystemKind {
    /// On a disk of this machine.
    Local,
    /// On another machine, or on the host of this virtual machine.
    Network,
    /// In memory, or in other file systems. The kernel may also generate them.
    Virtual,
}

impl MountEntry {
    fn kind(&self) -> FileSystemKind {
        match self.file_system.as_str() {
            "9p" | "afs" | "beegfs" | "ceph" | "cifs" | "glusterfs" | "lustre" | "nfs" | "nfs4"
            | "smb3" | "smbfs" | "vboxsf" | "virtiofs" | "fuse.ceph-fuse" | "fuse.gcsfuse"
            | "fuse.glusterfs" | "fuse.juicefs" | "fuse.rclone" | "fuse.s3fs"
            | "fuse.seaweedfs" | "fuse.sshfs" => FileSystemKind::Network,
            "autofs" | "cgroup" | "cgroup2" | "devpts" | "devtmpfs" | "mqueue" | "nsfs"
            | "overlay" | "proc" | "ramfs" | "squashfs" | "sysfs" | "tmpfs" => {
                FileSystemKind::Virtual
            }
            _ => FileSystemKind::Local,
        }
    }
}

/// A mounted cgroup hierarchy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CgroupMount<'a> {
    pub(crate) mount_point: &'a Path,
    pub(crate) is_v2: bool,
    /// The cgroup that appears at the mount point.
    root: &'a Path,
    /// The options of the file system. With cgroup v1, they include the hierarchy's controllers.
    super_options: &'a str,
}

impl CgroupMount<'_> {
    /// Returns whether this is the hierarchy that `/proc/PID/cgroup` describes as `controllers`.
    pub(crate) fn matches_controllers(&self, controllers: &str) -> bool {
        if self.is_v2 {
            return controllers.is_empty();
        }
        let is_mounted = |name: &str| self.super_options.split(',').any(|option| option == name);
        controllers.split(',').all(is_mounted)
    }

    /// Returns the directory of `cgroup`, or `None` if the mount shows another part of the
    /// hierarchy.
    pub(crate) fn directory_of(&self, cgroup: &Path) -> Option<PathBuf> {
        Some(self.mount_point.join(cgroup.strip_prefix(self.root).ok()?))
    }
}

impl MountTable {
    /// Reads the mounts of this process. Returns an empty table on a system without `/proc`.
    pub fn read() -> Self {
        let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&table))
    }

    /// Parses the content of a `mountinfo` file, and ignores malformed lines.
    pub fn parse(text: &str) -> Self {
        let mut entries = Vec::new();
        for line in text.lines() {
            let fields: Vec<&str> = line.split(' ').collect();
            if let [_, _, device, root, mount_point, options, ..] = fields[..] {
                // A variable number of optional fields precedes the separator.
                let mut last_fields = fields.iter().skip_while(|field| **field != "-");
                let file_system = last_fields.nth(1).copied().unwrap_or_default();
                let super_options = last_fields.nth(1).copied().unwrap_or_default();

                entries.push(MountEntry {
                    device: device.to_owned(),
                    root: unescape(root),
                    mount_point: unescape(mount_point),
                    is_writable: options.starts_with("rw"),
                    file_system: file_system.to_owned(),
                    super_options: super_options.to_owned(),
                });
            }
        }
        Self { entries }
    }

    /// Returns the path of every mount, in the order of the table.
    pub fn mount_points(self) -> impl Iterator<Item = PathBuf> {
        self.entries.into_iter().map(|entry| entry.mount_point)
    }

    /// Returns whether a file system is mounted at `path`. An automounter that has not mounted
    /// anything does not count.
    pub fn is_mount_point(&self, path: &Path) -> bool {
        self.entries.iter().any(|entry| entry.mount_point == path && entry.file_system != "autofs")
    }

    /// Returns the mount point and the kind of the file system that has the real path `path`.
    pub fn containing(&self, path: &Path) -> Option<(&Path, FileSystemKind)> {
        // Of several mounts at one point, the last is visible.
        let above = self.entries.iter().filter(|entry| path.starts_with(&entry.mount_point));
        let entry = above.max_by_key(|entry| entry.mount_point.as_os_str().len())?;
        Some((&entry.mount_point, entry.kind()))
    }

    /// Returns the mount point and the kind of each file system below the real path `directory`.
    pub fn below(&self, directory: &Path) -> BTreeMap<&Path, FileSystemKind> {
        let entries = self.entries_below(directory);
        entries.map(|entry| (entry.mount_point.as_path(), entry.kind())).collect()
    }

    pub(crate) fn cgroups(&self) -> impl Iterator<Item = CgroupMount<'_>> {
        let entries = self.entries.iter().filter(|entry| entry.file_system.starts_with("cgroup"));
        entries.map(|entry| CgroupMount {
            mount_point: &entry.mount_point,
            is_v2: entry.file_system == "cgroup2",
            root: &entry.root,
            super_options: &entry.super_options,
        })
    }

    /// Returns the mount points of the writable file systems below the real path `directory`.
    pub fn writable_below(&self, directory: &Path) -> Vec<PathBuf> {
        let writable = self.entries_below(directory).filter(|entry| entry.is_writable);
        writable.map(|entry| entry.mount_point.clone()).collect()
    }

    /// Returns every path at which a mount shows the real path `directory`, or a part of its
    /// content.
    pub fn paths_exposing(&self, directory: &Path) -> Vec<PathBuf> {
        let mut aliases = Vec::new();

        let above = self.entries.iter().filter(|entry| directory.starts_with(&entry.mount_point));
        if let Some(entry) = above.max_by_key(|entry| entry.mount_point.as_os_str().len())
            && let Ok(inner) = directory.strip_prefix(&entry.mount_point)
        {
            aliases.extend(self.paths_of(&entry.device, &entry.root.join(inner)));
        }

        // A container also gets the file systems that are mounted below its directory.
        for entry in self.entries_below(directory) {
            aliases.extend(self.paths_of(&entry.device, &entry.root));
        }
        aliases
    }

    fn entries_below(&self, directory: &Path) -> impl Iterator<Item = &MountEntry> {
        self.entries.iter().filter(move |entry| {
            entry.mount_point.starts_with(directory) && entry.mount_point != directory
        })
    }

    /// Returns every path at which `directory`, or a part of it, is mounted. `directory` is a path
    /// within the file system `device`.
    fn paths_of(&self, device: &str, directory: &Path) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for entry in self.entries.iter().filter(|entry| entry.device == device) {
            if entry.root.starts_with(directory) {
                paths.push(entry.mount_point.clone());
            } else if let Ok(inner) = directory.strip_prefix(&entry.root) {
                paths.push(entry.mount_point.join(inner));
            }
        }
        paths
    }
}

/// Decodes the octal escapes with which the kernel writes whitespace and backslashes in paths.
fn unescape(field: &str) -> PathBuf {
    let text = field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n");
    text.replace("\\134", "\\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_found_behind_each_bind_mount() {
        let table = MountTable::parse(
            "1 0 8:1 / / rw\n\
             2 1 8:2 / /mnt/my\\040disk rw\n\
             3 1 8:2 /media /srv/media rw\n\
             4 1 8:2 /media/films/new /new rw",
        );

        for (directory, expected) in [
            ("/opt", &["/opt"][..]),
            ("/srv/media/films", &["/mnt/my disk/media/films", "/srv/media/films", "/new"]),
            ("/srv", &["/srv", "/mnt/my disk/media", "/srv/media", "/new"]),
            ("/mnt/my disk/other", &["/mnt/my disk/other"]),
        ] {
            let expected: Vec<&Path> = expected.iter().map(Path::new).collect();
            assert_eq!(table.paths_exposing(Path::new(directory)), expected);
        }
    }
}
