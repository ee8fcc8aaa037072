//! The manifest of a revision: the list of all files that its services mount from the project
//! directory.
//!
//! The contents of the files are concatenated into packs. Manifests and packs are stored outside
//! the document, under their SHA-256.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::migration::FormatVersion;
use crate::service::{AppSpec, MountSource, ServiceSpec, paths_overlap};

/// The maximum size of a manifest, in bytes.
pub const MANIFEST_BYTES_MAX: u64 = 512 << 20;
/// The maximum size of a pack of file contents, in bytes.
pub const PACK_BYTES_MAX: u64 = 64 << 30;

/// The name of the mounted file or directory at the top of each tree in [`Manifest::copies`].
pub const COPY_ROOT: &str = "content";

/// A directory tree, as a map from relative path to entry. A directory sorts before everything
/// inside it.
pub type Tree = BTreeMap<String, Entry>;

/// The list of the project files that a revision mounts, with the location of their contents.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The format version. Version 1 is not written, because a manifest is named by its hash, and
    /// a new name would restart the tasks of an unchanged project.
    #[serde(default, skip_serializing)]
    pub version: FormatVersion<1>,
    /// The key that decrypts the encrypted file contents in the packs. The manifest itself is
    /// stored encrypted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The size of each pack in bytes, by the pack's SHA-256.
    pub packs: BTreeMap<String, u64>,
    /// The location of each file's content, by the content's SHA-256.
    pub pieces: BTreeMap<String, PackLocation>,
    /// The files that the user has deployed at the paths that services write to. The keys are
    /// formed by [`path_in_app_directory`].
    pub written: Tree,
    /// The trees of the paths that no service writes to, by the digest of their mount. After
    /// `deploy --service`, one path may have two trees.
    pub copies: BTreeMap<String, Tree>,
}

/// The location of one file's content within a pack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackLocation {
    /// The SHA-256 of the pack that contains the content.
    pub pack: String,
    /// The position of the content in the pack, in bytes.
    pub offset: u64,
    /// Whether the content is encrypted with [`Manifest::key`].
    #[serde(default)]
    pub is_sealed: bool,
}

/// One file, directory or symbolic link of a [`Tree`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The type of the entry, with its content hash or link target.
    pub content: EntryContent,
    /// The Unix permission bits.
    pub mode: u32,
    /// The numeric ids of the owning user and group.
    pub owner: (u32, u32),
    /// The modification time, in nanoseconds since 1970.
    pub mtime_ns: i64,
}

/// The type and the content of an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryContent {
    /// A directory.
    #[serde(alias = "folder")]
    Directory,
    /// A symbolic link with this target.
    Link(String),
    /// A regular file.
    File {
        /// The hash of the file's content, which is a key of [`Manifest::pieces`].
        sha256: String,
        /// The size of the file, in bytes.
        size: u64,
    },
}

impl Entry {
    /// Returns whether the two entries are equal, ignoring their modification times.
    pub fn is_same(&self, other: &Self) -> bool {
        self.content == other.content && self.mode == other.mode && self.owner == other.owner
    }

    /// Returns whether the entry is a directory.
    pub fn is_directory(&self) -> bool {
        self.content == EntryContent::Directory
    }

    /// Returns the SHA-256 and the size of a regular file, or `None` for a directory or a link.
    pub fn file_digest_and_size(&self) -> Option<(&str, u64)> {
        let EntryContent::File { sha256, size } = &self.content else { return None };
        Some((sha256, *size))
    }
}

/// Why a manifest is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The manifest is not valid JSON of the expected shape.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// An entry could lead out of its directory, through `..`, an absolute path or a symbolic link.
    #[error("{path:?} points outside its directory")]
    PathEscapes {
        /// The path of the rejected entry.
        path: String,
    },
    /// The manifest is encrypted with another key, or its ciphertext is damaged.
    #[error("it cannot be decrypted with the app's key")]
    WrongKey,
}

impl Manifest {
    /// Parses a manifest from JSON.
    ///
    /// # Errors
    ///
    /// Fails if the JSON is invalid, or if an entry could lead out of its directory.
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        let manifest: Self = serde_json::from_slice(bytes)?;
        for tree in manifest.trees() {
            for path in tree.keys() {
                let mut ancestors =
                    path.match_indices('/').filter_map(|(end, _)| tree.get(&path[..end]));
                if !is_normal_relative_path(path) || !ancestors.all(Entry::is_directory) {
                    return Err(ManifestError::PathEscapes { path: path.clone() });
                }
            }
        }
        Ok(manifest)
    }

    /// Returns all trees of the manifest: the read-only copies, and then the written paths.
    pub fn trees(&self) -> impl Iterator<Item = &Tree> {
        self.copies.values().chain([&self.written])
    }

    /// Returns whether the two manifests are equal, ignoring modification times and the division
    /// into packs.
    pub fn is_same(&self, other: &Self) -> bool {
        self.key == other.key
            && self.copies.keys().eq(other.copies.keys())
            && self.written.keys().eq(other.written.keys())
            && self.written.values().zip(other.written.values()).all(|(a, b)| a.is_same(b))
    }
}

/// Returns whether `path` is relative and has no empty, `.` or `..` components.
pub fn is_normal_relative_path(path: &str) -> bool {
    path.split('/').all(|name| !["", ".", ".."].contains(&name))
}

/// Resolves `path` against `directory` into an absolute path without `.` and `..`. Symbolic links
/// are not followed.
pub fn resolve_lexically(directory: &str, path: &str) -> String {
    let whole = if path.starts_with('/') { path.to_owned() } else { format!("{directory}/{path}") };
    let mut parts = Vec::new();
    for part in whole.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Returns whether `path` is `top` itself or lies below it.
pub fn is_within(path: &str, top: &str) -> bool {
    path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the entry at the path `top` and all entries below it.
pub fn subtree<'t>(tree: &'t Tree, top: &'t str) -> impl Iterator<Item = (&'t String, &'t Entry)> {
    tree.range::<str, _>((Bound::Included(top), Bound::Unbounded))
        .take_while(move |(path, _)| path.starts_with(top))
        .filter(move |(path, _)| is_within(path, top))
}

/// Returns the hash of the subtree at `top`, which identifies the content of a mount. Modification
/// times are ignored.
pub fn subtree_digest(tree: &Tree, top: &str) -> String {
    let mut hash = Sha256::new();
    for (path, entry) in subtree(tree, top) {
        let fields = (&path[top.len()..], &entry.content, entry.mode, entry.owner);
        // Serialising strings and numbers cannot fail.
        hash.update(serde_json::to_vec(&fields).unwrap_or_default());
    }
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

/// Maps a mounted project path to its place in the app's directory on a member: `./a` becomes
/// `files/a`, and `../a` becomes `parent1/a`. Check the result with [`is_normal_relative_path`]
/// before using it on disk.
pub fn path_in_app_directory(path: &str) -> String {
    let levels = path.split('/').take_while(|name| *name == "..").count();
    let top = if levels == 0 { "files".to_owned() } else { format!("parent{levels}") };
    path.split('/').skip(levels.max(1)).fold(top, |parent, name| format!("{parent}/{name}"))
}

/// A mount of a path in the project directory: a borrowed view of [`MountSource::Project`].
#[derive(Debug, Clone, Copy)]
pub struct ProjectPath<'s> {
    /// The path relative to the project directory, such as `./data`.
    pub path: &'s str,
    /// The hash of the user's files at this path.
    pub digest: &'s str,
    /// Whether a service writes to this path, or has done so. Writes to a parent directory or to a
    /// path inside it count too.
    pub is_written: bool,
    /// Whether this mount is read-only.
    pub read_only: bool,
}

impl ProjectPath<'_> {
    /// Converts the manifest key `entry`, which lies within this mount, to the path that the user
    /// would write.
    pub fn display_path(&self, entry: &str) -> String {
        format!(
            "{}{}",
            self.path,
            entry.strip_prefix(&path_in_app_directory(self.path)).unwrap_or_default()
        )
    }
}

/// Returns the mounts of `service` whose source is in the project directory.
pub fn project_paths(service: &ServiceSpec) -> impl Iterator<Item = ProjectPath<'_>> {
    service.mounts.iter().filter_map(|mount| {
        let MountSource::Project { path, digest, is_written } = &mount.source else { return None };
        Some(ProjectPath { path, digest, is_written: *is_written, read_only: mount.read_only })
    })
}

/// Returns the paths in the project directory that the services of `app` may write to.
pub fn writable_paths(app: &AppSpec) -> Vec<String> {
    let paths = app.services.values().flat_map(project_paths);
    let writable = paths.filter(|mount| mount.is_written && !mount.read_only);
    writable.map(|mount| mount.path.to_owned()).collect()
}

/// Marks each read-only mount of `service` that overlaps a path in `written`, so that the mount
/// shows the live data instead of a private copy.
pub fn mark_live_data_mounts(service: &mut ServiceSpec, written: &[String]) {
    for mount in service.mounts.iter_mut().filter(|mount| mount.read_only) {
        if let MountSource::Project { path, is_written, .. } = &mut mount.source {
            *is_written |= written.iter().any(|other| paths_overlap(other, path));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(entries: &[(&str, EntryContent)]) -> Tree {
        let entry = |content: &EntryContent| Entry {
            content: content.clone(),
            mode: 0o755,
            owner: (0, 0),
            mtime_ns: 0,
        };
        entries.iter().map(|(path, content)| ((*path).to_owned(), entry(content))).collect()
    }

    #[test]
    fn manifest_that_leads_out_of_its_directory_is_refused() {
        let parse = |path: &str| {
            let link = ("files/link", EntryContent::Link("/etc".to_owned()));
            let written = tree(&[link, (path, EntryContent::Directory)]);
            Manifest::parse(
                &serde_json::to_vec(&Manifest { written, ..Manifest::default() }).unwrap(),
            )
        };
        assert!(parse("files/link2/a").is_ok());
        for path in ["", "/etc", "files/../applied.json", "files//a", "files/.", "files/link/a/b"] {
            assert!(parse(path).is_err(), "{path}");
        }
    }

    #[test]
    fn digest_counts_only_its_subtree_and_no_times() {
        let mut entries =
            tree(&["a", "a.b", "a/b", "ab"].map(|path| (path, EntryContent::Directory)));
        let paths: Vec<&str> = subtree(&entries, "a").map(|(path, _)| path.as_str()).collect();
        assert_eq!(paths, ["a", "a/b"]);
        let before = subtree_digest(&entries, "a");
        entries.get_mut("a/b").unwrap().mtime_ns = 1;
        entries.remove("a.b");
        assert_eq!(subtree_digest(&entries, "a"), before);
        entries.get_mut("a/b").unwrap().owner = (1, 0);
        assert_ne!(subtree_digest(&entries, "a"), before);
    }

    #[test]
    fn paths_above_the_project_directory_have_directories_of_their_own() {
        let locations = [".", "./a/b", "..", "../../a"].map(path_in_app_directory);
        assert_eq!(locations, ["files", "files/a/b", "parent1", "parent2/a"]);
        assert!(!is_normal_relative_path(&path_in_app_directory("./a/../../b")));
    }
}
