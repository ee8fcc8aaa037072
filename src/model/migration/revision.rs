//! Reads the revisions of builds that had no project directory. A revision cannot be rewritten,
//! because a changed mount would restart its tasks.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::app::AppRecords;
use crate::service::{MountSource, ServiceSpec, is_default};

/// A key that has no effect any more. It accepts any value, and always equals its default, so it is
/// never written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RemovedKey;

impl Serialize for RemovedKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit()
    }
}

impl<'de> Deserialize<'de> for RemovedKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Self)
    }
}

/// The source of a mount whose files the revision lists itself. Their contents are artefacts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum ListedFiles {
    /// A single file.
    File {
        /// The file, whose path is empty.
        file: ListedFile,
    },
    /// A directory.
    Folder {
        /// All files below the directory.
        files: Vec<ListedFile>,
    },
}

impl ListedFiles {
    /// Returns all files of the mount.
    pub fn files(&self) -> &[ListedFile] {
        match self {
            Self::File { file } => std::slice::from_ref(file),
            Self::Folder { files } => files,
        }
    }
}

/// One of the [`ListedFiles`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedFile {
    /// The path below the mounted directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub path: String,
    /// The SHA-256 of the content, in hexadecimal.
    pub sha256: String,
    /// The size of the content.
    pub size_bytes: u64,
    /// The Unix permission bits.
    pub mode: u32,
}

/// Returns the mounts of `service` that list their files.
pub fn listed_mounts(service: &ServiceSpec) -> impl Iterator<Item = &ListedFiles> {
    service.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Listed(listed) => Some(listed),
        _ => None,
    })
}

/// Returns the files that any revision of `apps` lists. Every full member keeps them as artefacts.
pub fn listed_files(apps: &AppRecords) -> impl Iterator<Item = &ListedFile> {
    let specs = apps.values().flat_map(|record| record.all_specs());
    let services = specs.flat_map(|spec| spec.services.values());
    services.flat_map(listed_mounts).flat_map(ListedFiles::files)
}
