//! What a task has in its file system: volumes, folders, files and secrets.

use serde::{Deserialize, Serialize};

use crate::service::is_default;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Where. For a process, a relative path is below its working folder.
    pub target: String,
    pub source: MountSource,
    /// Whether the task may not write to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// The engine's options for this mount, such as `z`, `rslave` or `nocopy`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum MountSource {
    /// A volume of the app.
    Volume {
        /// Its key in `AppSpec::volumes`; empty: a new one for each task, which goes with the task.
        name: String,
        /// A folder inside it.
        #[serde(default, skip_serializing_if = "is_default")]
        subpath: Option<String>,
    },
    /// A file or folder that every machine has by itself, such as `/etc/localtime`.
    HostPath {
        /// An absolute path.
        path: String,
    },
    /// One file that travels with the revision.
    File {
        /// Its content. Its path is empty.
        file: CarriedFile,
    },
    /// A folder that travels with the revision.
    Folder {
        /// All files in it.
        files: Vec<CarriedFile>,
    },
    Tmpfs {
        /// Its size; 0: the engine's default.
        #[serde(default, skip_serializing_if = "is_default")]
        size_bytes: u64,
        /// Its permissions; 0: the engine's default.
        #[serde(default, skip_serializing_if = "is_default")]
        mode: u32,
    },
}

/// A file from the computer of the person who deployed, stored by its SHA-256.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CarriedFile {
    /// Its path below the mounted folder, with `/`; empty for a single file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub path: String,
    /// SHA-256 of its bytes, in hexadecimal.
    pub sha256: String,
    pub size_bytes: u64,
    pub mode: u32,
}

/// A secret of the cluster as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretMount {
    /// The secret's name in the cluster.
    pub secret: String,
    /// The file: an absolute path.
    pub target: String,
    /// Its owner; none: the user that the task runs as, who could not read it otherwise.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uid: Option<u32>,
    /// Its group; none: that of this user.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gid: Option<u32>,
    pub mode: u32,
}

impl Mount {
    /// The key of the app's volume, if it is one that lasts.
    pub fn volume(&self) -> Option<&str> {
        match &self.source {
            MountSource::Volume { name, .. } if !name.is_empty() => Some(name),
            _ => None,
        }
    }

    /// Whether a task writes data here that must not get lost.
    pub fn is_local_data(&self) -> bool {
        !self.read_only
            && match &self.source {
                MountSource::Volume { name, .. } => !name.is_empty(),
                // Sockets and devices hold no data.
                MountSource::HostPath { path } => {
                    !["/var/run/", "/run/", "/dev/", "/proc/", "/sys/"]
                        .iter()
                        .any(|prefix| path.starts_with(prefix))
                }
                MountSource::File { .. }
                | MountSource::Folder { .. }
                | MountSource::Tmpfs { .. } => false,
            }
    }
}

impl MountSource {
    /// The files that travel with the revision.
    pub fn files(&self) -> &[CarriedFile] {
        match self {
            Self::File { file } => std::slice::from_ref(file),
            Self::Folder { files } => files,
            Self::Volume { .. } | Self::HostPath { .. } | Self::Tmpfs { .. } => &[],
        }
    }
}
