//! The manifest of a revision: all that its services mount from the project folder. The contents of the
//! files are in packs. Manifests and packs are stored by their SHA-256, outside the document.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::service::{AppSpec, MountSource, ServiceSpec, paths_overlap};

pub const MANIFEST_BYTES_MAX: u64 = 512 << 20;
pub const PACK_BYTES_MAX: u64 = 64 << 30;

/// The name of the mounted file or folder in a tree of [`Manifest::copies`].
pub const COPY_ROOT: &str = "content";

/// Entries by their path. A folder comes before all that is in it.
pub type Tree = BTreeMap<String, Entry>;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The key of the sealed pieces. The manifest is stored encrypted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The size of each pack.
    pub packs: BTreeMap<String, u64>,
    /// Where the content of each file is, by its SHA-256.
    pub pieces: BTreeMap<String, Piece>,
    /// What the person has in the paths that services write, by [`location`].
    pub written: Tree,
    /// The other paths, by the digest of their mount. After `deploy --service`, one path may have two.
    pub copies: BTreeMap<String, Tree>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    pub pack: String,
    pub offset: u64,
    #[serde(default)]
    pub is_sealed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub content: Content,
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    pub mtime_ns: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    Folder,
    Link(String),
    File { sha256: String, size: u64 },
}

impl Entry {
    /// Equal but for the time.
    pub fn is_same(&self, other: &Self) -> bool {
        self.content == other.content && self.mode == other.mode && self.owner == other.owner
    }

    pub fn is_folder(&self) -> bool {
        self.content == Content::Folder
    }

    /// The SHA-256 and the size of a file.
    pub fn file(&self) -> Option<(&str, u64)> {
        let Content::File { sha256, size } = &self.content else { return None };
        Some((sha256, *size))
    }
}

/// Why a manifest is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{path:?} leads out of its folder")]
    PathEscapes { path: String },
    /// The manifest is encrypted with another key, or its ciphertext is damaged.
    #[error("the app's key does not open it")]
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
                let mut above =
                    path.match_indices('/').filter_map(|(end, _)| tree.get(&path[..end]));
                if !is_plain(path) || !above.all(Entry::is_folder) {
                    return Err(ManifestError::PathEscapes { path: path.clone() });
                }
            }
        }
        Ok(manifest)
    }

    pub fn trees(&self) -> impl Iterator<Item = &Tree> {
        self.copies.values().chain([&self.written])
    }

    /// Equal but for times and packs.
    pub fn is_same(&self, other: &Self) -> bool {
        self.key == other.key
            && self.copies.keys().eq(other.copies.keys())
            && self.written.keys().eq(other.written.keys())
            && self.written.values().zip(other.written.values()).all(|(a, b)| a.is_same(b))
    }
}

/// Whether a path is relative, and has only names.
pub fn is_plain(path: &str) -> bool {
    path.split('/').all(|name| !["", ".", ".."].contains(&name))
}

/// Joins a path to a folder, and removes `.` and `..`. The result is absolute.
pub fn join(folder: &str, path: &str) -> String {
    let whole = if path.starts_with('/') { path.to_owned() } else { format!("{folder}/{path}") };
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

pub fn is_within(path: &str, top: &str) -> bool {
    path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The entry `top`, and all below it.
pub fn subtree<'t>(tree: &'t Tree, top: &'t str) -> impl Iterator<Item = (&'t String, &'t Entry)> {
    tree.range::<str, _>((Bound::Included(top), Bound::Unbounded))
        .take_while(move |(path, _)| path.starts_with(top))
        .filter(move |(path, _)| is_within(path, top))
}

/// The digest of a mount of `top`. Times do not count.
pub fn subtree_digest(tree: &Tree, top: &str) -> String {
    let mut hash = Sha256::new();
    for (path, entry) in subtree(tree, top) {
        let fields = (&path[top.len()..], &entry.content, entry.mode, entry.owner);
        // Text and numbers cannot fail.
        hash.update(serde_json::to_vec(&fields).unwrap_or_default());
    }
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

/// Where the path of a mount is in the app's folder on a member: `./a` is `files/a`, and `../a` is
/// `parent1/a`. See [`is_plain`] before using it on a disk.
pub fn location(path: &str) -> String {
    let levels = path.split('/').take_while(|name| *name == "..").count();
    let top = if levels == 0 { "files".to_owned() } else { format!("parent{levels}") };
    path.split('/').skip(levels.max(1)).fold(top, |above, name| format!("{above}/{name}"))
}

/// A [`MountSource::Project`].
#[derive(Debug, Clone, Copy)]
pub struct ProjectPath<'s> {
    pub path: &'s str,
    pub digest: &'s str,
    pub is_written: bool,
    pub read_only: bool,
}

impl ProjectPath<'_> {
    /// An entry within this path, as the person would write it.
    pub fn show(&self, entry: &str) -> String {
        format!("{}{}", self.path, entry.strip_prefix(&location(self.path)).unwrap_or_default())
    }
}

pub fn project_paths(service: &ServiceSpec) -> impl Iterator<Item = ProjectPath<'_>> {
    service.mounts.iter().filter_map(|mount| {
        let MountSource::Project { path, digest, is_written } = &mount.source else { return None };
        Some(ProjectPath { path, digest, is_written: *is_written, read_only: mount.read_only })
    })
}

/// The paths of the project folder that the services of `app` may write.
pub fn writable_paths(app: &AppSpec) -> Vec<String> {
    let paths = app.services.values().flat_map(project_paths);
    let writable = paths.filter(|mount| mount.is_written && !mount.read_only);
    writable.map(|mount| mount.path.to_owned()).collect()
}

/// Lets the read-only mounts of a service see what is written at the paths `written`.
pub fn mark_written(service: &mut ServiceSpec, written: &[String]) {
    for mount in service.mounts.iter_mut().filter(|mount| mount.read_only) {
        if let MountSource::Project { path, is_written, .. } = &mut mount.source {
            *is_written |= written.iter().any(|other| paths_overlap(other, path));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(entries: &[(&str, Content)]) -> Tree {
        let entry = |content: &Content| Entry {
            content: content.clone(),
            mode: 0o755,
            owner: (0, 0),
            mtime_ns: 0,
        };
        entries.iter().map(|(path, content)| ((*path).to_owned(), entry(content))).collect()
    }

    #[test]
    fn manifest_that_leads_out_of_its_folder_is_refused() {
        let parse = |path: &str| {
            let link = ("files/link", Content::Link("/etc".to_owned()));
            let written = tree(&[link, (path, Content::Folder)]);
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
        let mut entries = tree(&["a", "a.b", "a/b", "ab"].map(|path| (path, Content::Folder)));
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
    fn paths_above_the_project_folder_have_folders_of_their_own() {
        let locations = [".", "./a/b", "..", "../../a"].map(location);
        assert_eq!(locations, ["files", "files/a/b", "parent1", "parent2/a"]);
        assert!(!is_plain(&location("./a/../../b")));
    }
}
