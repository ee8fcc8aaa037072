//! Reads the mounts that this process sees, in the format of `proc_pid_mountinfo(5)`.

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
