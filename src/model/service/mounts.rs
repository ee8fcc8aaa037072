//! The volumes, paths and secrets that a service mounts.

use serde::{Deserialize, Serialize};

use crate::host_directory::is_system_path;
use crate::migration::ListedFiles;
use crate::service::is_default;

/// A volume, directory or file that is mounted into each task of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// The path at which the task sees the mount. For a process service, a relative path is below
    /// its working directory.
    pub target: String,
    /// The volume, path or content that is mounted.
    pub source: MountSource,
    /// Whether the task is prevented from writing to the mount.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// Docker's options for this mount, such as `z`, `rslave`, `nocopy` or `exec`, and fields of
    /// `--mount`, such as `bind-recursive=disabled`. With `nocreate`, a missing source is an error.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: Vec<String>,
}

/// The origin of the content of a [`Mount`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum MountSource {
    /// A named or anonymous volume.
    Volume {
        /// The volume's key in [`AppSpec::volumes`]. Empty for an anonymous volume, of which each
        /// replica has its own.
        name: String,
        /// The directory inside the volume to mount. `None` means the whole volume.
        #[serde(default, skip_serializing_if = "is_default")]
        subpath: Option<String>,
    },
    /// A file or directory that each machine provides itself, such as `/etc/localtime`.
    HostPath {
        /// The absolute path on the machine.
        path: String,
    },
    /// A file or directory from the app's project directory.
    Project {
        /// The normalised relative path, such as `.`, `./data` or `../shared`. It has `.` or `..`
        /// only at its start, and no trailing `/`.
        path: String,
        /// The hash of the user's files at this path. A change of the hash replaces the tasks.
        #[serde(default, skip_serializing_if = "is_default")]
        digest: String,
        /// Whether a service writes to this path, or has done so. Writes to a parent directory or
        /// to a path inside it count too. Such a path is data that one member owns.
        #[serde(default, skip_serializing_if = "is_default")]
        is_written: bool,
    },
    /// A config file whose content is in the Compose file or in an environment variable.
    Inline {
        /// The content of the file.
        text: String,
        /// The Unix permission bits of the file.
        mode: u32,
        /// The numeric id of the file's owner, if the Compose file sets it.
        #[serde(default, skip_serializing_if = "is_default")]
        uid: Option<u32>,
        /// The numeric id of the file's group, if the Compose file sets it.
        #[serde(default, skip_serializing_if = "is_default")]
        gid: Option<u32>,
    },
    /// A temporary file system in memory.
    Tmpfs {
        /// The maximum size in bytes. 0 means Docker's default.
        #[serde(default, skip_serializing_if = "is_default")]
        size_bytes: u64,
        /// The Unix permission bits. 0 means Docker's default.
        #[serde(default, skip_serializing_if = "is_default")]
        mode: u32,
    },
    /// Project files in a stored revision that has no manifest. No deploy writes this source.
    #[serde(untagged)]
    Listed(ListedFiles),
}

/// A secret of the cluster that is mounted into a task as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretMount {
    /// The name of the secret.
    pub secret: String,
    /// The absolute path of the file in the task.
    pub target: String,
    /// The numeric id of the file's owner. `None` means the user that the task runs as, who could
    /// not read the file otherwise.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uid: Option<u32>,
    /// The numeric id of the file's group. `None` means the group of the user that the task runs
    /// as.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gid: Option<u32>,
    /// The Unix permission bits of the file.
    pub mode: u32,
    /// Whether the secret holds a binary file in base64.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_base64: bool,
}

impl Mount {
    /// Returns whether the mount's source is in the project directory.
    pub fn is_of_project(&self) -> bool {
        matches!(self.source, MountSource::Project { .. })
    }

    /// Returns the key of the named volume that is mounted, or `None` for an anonymous volume or
    /// any other source.
    pub fn volume(&self) -> Option<&str> {
        match &self.source {
            MountSource::Volume { name, .. } if !name.is_empty() => Some(name),
            _ => None,
        }
    }

    /// Returns whether a task writes data to this mount that must not be lost.
    pub fn is_local_data(&self) -> bool {
        !self.read_only
            && match &self.source {
                MountSource::Volume { .. } => true,
                MountSource::Project { is_written, .. } => *is_written,
                MountSource::HostPath { path } => !is_system_path(path),
                MountSource::Inline { .. } | MountSource::Tmpfs { .. } | MountSource::Listed(_) => {
                    false
                }
            }
    }
}

/// Returns whether two paths are equal, or one is inside the other. Both paths must be absolute, or
/// both must be normalised as in [`MountSource::Project`].
pub fn paths_overlap(path: &str, other: &str) -> bool {
    let is_inside = |inner: &str, outer: &str| {
        let rest = inner.strip_prefix(outer.trim_end_matches('/'));
        rest.is_some_and(|rest| {
            rest.is_empty() || (rest.starts_with('/') && !rest.starts_with("/../"))
        })
    };
    is_inside(path, other) || is_inside(other, path)
}
