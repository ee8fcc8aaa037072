//! Merges deployed files into a directory that containers also write. This is a three-way merge of
//! the files that were applied before, the new manifest, and the files on disk.
//!
//! A container may plant a symbolic link anywhere at any time. Each name is therefore opened
//! relative to the descriptor of its directory, without following links, and all changes go through
//! such descriptors.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};

use raptor_machines::config::ArtefactDirectory;
use raptor_model::manifest::{
    Entry, EntryContent, Manifest, Tree, is_normal_relative_path, subtree,
};
use raptor_store::secrets::AppKey;
use raptor_sys::files::{FileError, copy_with_sha256, sha256};
use raptor_sys::os::{O_PATH, syncfs};
use raptor_sys::untrusted_files::{proc_fd_path, remove_tree};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, openat, readlinkat, utimensat};
use rustix::io::Errno;

/// The mode and owner that Docker gives to a directory that it creates for a mount.
const NEW_DIRECTORY_MODE: u32 = 0o755;
const NEW_DIRECTORY_OWNER: (u32, u32) = (0, 0);

/// The most changes that are synced to disk individually. For more, it is faster to sync the whole
/// file system.
const FEW_CHANGES: usize = 64;

/// The deepest level of directories in which [`has_service_writes`] looks for files.
const COMPARED_DEPTH_MAX: usize = 64;

/// The new entry for each changed path. `None` means that the path is deleted.
pub(crate) type Changes = BTreeMap<String, Option<Entry>>;

/// Returns the changes within the path `top` that turn the tree `applied` into `new`.
pub(super) fn diff_trees(applied: &Tree, new: &Tree, top: &str) -> Changes {
    let gone = subtree(applied, top).filter(|(path, _)| !new.contains_key(*path));
    subtree(new, top)
        .filter(|(path, entry)| !applied.get(*path).is_some_and(|old| old.is_same(entry)))
        .map(|(path, entry)| (path.clone(), Some(entry.clone())))
        .chain(gone.map(|(path, _)| (path.clone(), None)))
        .collect()
}

/// Applies changes to the directory `root`, and reads the new files from the packs of a manifest.
pub(crate) struct Merge<'m> {
    root: &'m Path,
    manifest: &'m Manifest,
    artefacts: &'m ArtefactDirectory,
}

/// The action that a merge takes for one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The content is already correct, but the owner or mode may need to change.
    Keep,
    Replace,
    /// A service has changed the file too, so the service's version stays.
    Conflict,
}

impl<'m> Merge<'m> {
    /// Creates a merge into `root`. Containers may write below `root`, but must not have access to
    /// `root` itself.
    pub(crate) fn new(
        root: &'m Path,
        manifest: &'m Manifest,
        artefacts: &'m ArtefactDirectory,
    ) -> Self {
        Self { root, manifest, artefacts }
    }

    /// Records in `applied` which of the `pending` changes an interrupted merge had completed.
    pub(crate) fn recover(&self, pending: Changes, applied: &mut Tree) -> io::Result<()> {
        for (path, new) in pending {
            let old = applied.get(&path).map(|old| &old.content);
            match (new, self.find(&path)?) {
                (None, None) => drop(applied.remove(&path)),
                (Some(new), Some(found))
                    if old != Some(&new.content) && found.has_content(&new.content)? =>
                {
                    applied.insert(path, new);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Applies `changes` to the disk and records them in `applied`. Returns the paths that a
    /// service has changed too, and that keep the service's version.
    ///
    /// All new files are staged on disk before the first is moved into place. A full disk therefore
    /// changes nothing, and a crash leaves no partial file.
    pub(crate) fn run(&self, changes: &Changes, applied: &mut Tree) -> io::Result<Vec<String>> {
        let staging = self.root.join(".new");
        // An agent that crashed may have left a staging directory.
        let _ = remove_tree(&staging);
        fs::DirBuilder::new().mode(0o700).create(&staging)?;
        let kept = self.run_in(&staging, changes, applied);
        // If this fails, the next merge removes the directory.
        let _ = remove_tree(&staging);
        kept
    }

    fn run_in(
        &self,
        staging: &Path,
        changes: &Changes,
        applied: &mut Tree,
    ) -> io::Result<Vec<String>> {
        let sync_each = changes.len() <= FEW_CHANGES;
        let sync_batch = || -> io::Result<()> {
            if sync_each { Ok(()) } else { Ok(syncfs(File::open(staging)?)?) }
        };
        let error_at = |path: &str| {
            let path = self.root.join(path);
            move |source: io::Error| io::Error::other(FileError { action: "update", path, source })
        };

        let mut new = Vec::new();
        for (index, (path, change)) in changes.iter().enumerate() {
            if let Some(entry) = change {
                new.push((path, entry, staging.join(index.to_string())));
            }
        }
        for (path, entry, staged) in &new {
            self.stage(path, applied.get(*path), entry, staged, sync_each)
                .map_err(error_at(path))?;
        }
        sync_batch()?;

        let mut kept = Vec::new();
        let mut new_directories = Vec::new();
        for (path, _) in changes.iter().rev().filter(|(_, new)| new.is_none()) {
            let Some(old) = applied.remove(path) else { continue };
            if !self.delete(path, &old, sync_each).map_err(error_at(path))? {
                kept.push(path.clone());
            }
        }

        for (path, entry, staged) in new {
            match self
                .install(path, applied.get(path), entry, &staged, sync_each)
                .map_err(error_at(path))?
            {
                // The change stays unapplied, so every start reports it until the two versions
                // agree.
                Step::Conflict => kept.push(path.clone()),
                step => {
                    if step == Step::Replace && entry.is_directory() {
                        new_directories.push((path, entry));
                    }
                    applied.insert(path.clone(), entry.clone());
                }
            }
        }

        // Adding files to a directory has changed its modification time.
        for (path, entry) in new_directories {
            if let Some(found) = self.find(path)?.filter(|found| found.metadata.is_dir()) {
                set_time(&found.path(), entry, AtFlags::empty())?;
            }
        }
        sync_batch()?;
        Ok(kept)
    }

    /// Writes the new version of `path` to `staged`, if it is going to replace the version on disk.
    fn stage(
        &self,
        path: &str,
        old: Option<&Entry>,
        new: &Entry,
        staged: &Path,
        sync: bool,
    ) -> io::Result<()> {
        if decide(old, new, self.find(path)?.as_ref())? != Step::Replace {
            return Ok(());
        }
        match &new.content {
            EntryContent::Directory => fs::create_dir(staged)?,
            EntryContent::Link(target) => symlink(target, staged)?,
            EntryContent::File { sha256, size } => {
                let missing = || io::Error::other("its content is not on this member");
                let piece = self.manifest.pieces.get(sha256).ok_or_else(missing)?;
                let mut pack = File::open(self.artefacts.find(&piece.pack).ok_or_else(missing)?)?;
                pack.seek(SeekFrom::Start(piece.offset))?;
                let mut file = File::create_new(staged)?;
                let write = |bytes: &[u8]| file.write_all(bytes);
                if piece.is_sealed
                    && let Some(key) = AppKey::from_text(&self.manifest.key)
                {
                    let mut opener = key.file_decryptor(sha256, write);
                    copy_with_sha256(pack.take(AppKey::sealed_size(*size)), |bytes| {
                        opener.push(bytes)
                    })?;
                    opener.finish()?;
                } else if copy_with_sha256(pack.take(*size), write)? != *sha256 {
                    return Err(io::Error::other(format!("the pack {} is damaged", piece.pack)));
                }
                if sync {
                    file.sync_all()?;
                }
            }
        }
        set_time(staged, new, AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Moves the staged version of `path` into place, unless that conflicts with a service's
    /// change. The file on disk is checked again, because staging may have taken minutes.
    fn install(
        &self,
        path: &str,
        old: Option<&Entry>,
        new: &Entry,
        staged: &Path,
        sync: bool,
    ) -> io::Result<Step> {
        let Some((directory, name)) = self.open_parent(path)? else { return Ok(Step::Conflict) };
        let found = directory.child(name)?;
        let step = decide(old, new, found.as_ref())?;
        let same_kind = found.as_ref().filter(|found| found.is_kind_of(&new.content));

        // Many services change the owner or mode of their files when they start. Keep those changes
        // too.
        let mut mode = new.mode;
        let mut owner = new.owner;
        if let Some((found_mode, found_owner)) = same_kind.map(EntryHandle::attributes) {
            if found_mode != old.map_or(NEW_DIRECTORY_MODE, |old| old.mode) {
                mode = found_mode;
            }
            if found_owner != old.map_or(NEW_DIRECTORY_OWNER, |old| old.owner) {
                owner = found_owner;
            }
        }

        // A container must not obtain a setuid executable of another user.
        let safe_mode = mode & (new.mode | 0o1777);
        let is_link = matches!(new.content, EntryContent::Link(_));
        if step == Step::Keep
            && let Some(found) =
                same_kind.filter(|found| !is_link && found.attributes() != (mode, owner))
        {
            set_attributes(&found.path(), safe_mode, owner)?;
        }

        if step != Step::Replace {
            return Ok(step);
        }
        if staged.symlink_metadata().is_err() {
            return Ok(Step::Conflict);
        }
        if is_link {
            // Only root can change the owner of a link, and nothing depends on that owner.
            let _ = lchown(staged, Some(owner.0), Some(owner.1));
        } else {
            set_attributes(staged, safe_mode, owner)?;
        }

        // A directory and a file cannot replace each other with a single rename.
        if let Some(found) = found.filter(|found| found.metadata.is_dir() || new.is_directory())
            && !directory.remove(name, &found)?
        {
            return Ok(Step::Conflict);
        }
        fs::rename(staged, directory.path().join(name))?;
        directory.sync_if(sync)?;
        Ok(Step::Replace)
    }

    /// Deletes `path`, unless a service has changed it. Returns `false` in that case. A directory
    /// that still contains files of a service also stays, but does not count as a conflict.
    fn delete(&self, path: &str, old: &Entry, sync: bool) -> io::Result<bool> {
        let Some((directory, name)) = self.open_parent(path)? else { return Ok(true) };
        let Some(found) = directory.child(name)? else { return Ok(true) };
        let is_unchanged = found.has_content(&old.content)?;
        if is_unchanged {
            directory.remove(name, &found)?;
            directory.sync_if(sync)?;
        }
        Ok(is_unchanged)
    }

    /// Creates the missing directories of `path`, as Docker would. Fails if the path leads through
    /// a symbolic link, which Docker would follow to anywhere on the host.
    pub(crate) fn create_directories(&self, path: &str) -> io::Result<()> {
        let mut directory = EntryHandle::open(CWD, self.root, OFlags::DIRECTORY)?;
        for name in path.split('/') {
            let is_new = directory.child(name)?.is_none();
            if is_new {
                fs::create_dir(directory.path().join(name))?;
            }
            directory = EntryHandle::open(&directory.file, Path::new(name), OFlags::NOFOLLOW)?;
            if directory.metadata.is_symlink() {
                let path = self.root.join(path);
                let reason = format!("{name} in {} is a link; remove it there", path.display());
                return Err(io::Error::other(reason));
            }
            if is_new && directory.metadata.is_dir() {
                fs::set_permissions(directory.path(), Permissions::from_mode(NEW_DIRECTORY_MODE))?;
            }
        }
        Ok(())
    }

    /// Opens the parent directory of `path`, and returns it with the last name in `path`. Returns
    /// `None` if any parent is missing or is not a directory.
    fn open_parent<'p>(&self, path: &'p str) -> io::Result<Option<(EntryHandle, &'p str)>> {
        // The list of applied paths is part of snapshots, so an untrusted worker may have written
        // it.
        if !is_normal_relative_path(path) {
            return Ok(None);
        }

        let mut directory = EntryHandle::open(CWD, self.root, OFlags::DIRECTORY)?;
        let mut names = path.split('/');
        let last = names.next_back().unwrap_or(path);
        for name in names {
            match directory.child(name)? {
                Some(next) if next.metadata.is_dir() => directory = next,
                _ => return Ok(None),
            }
        }
        Ok(Some((directory, last)))
    }

    fn find(&self, path: &str) -> io::Result<Option<EntryHandle>> {
        self.open_parent(path)?.map_or(Ok(None), |(directory, name)| directory.child(name))
    }
}

/// Returns whether a service has added, changed or deleted a file in the directory `top` below
/// `root`, compared with the `applied` files. Returns `false` if `top` is no directory.
///
/// Directories do not count, because Docker creates them for nested mounts.
pub(super) fn has_service_writes(root: &Path, top: &str, applied: &Tree) -> io::Result<bool> {
    let mut directory = EntryHandle::open(CWD, root, OFlags::DIRECTORY)?;
    for name in top.split('/') {
        match directory.child(name)? {
            Some(child) if child.metadata.is_dir() => directory = child,
            _ => return Ok(false),
        }
    }

    let deployed = subtree(applied, top).filter(|(_, entry)| !entry.is_directory()).count();
    Ok(count_unchanged_files(&directory, top, applied, 0)? != Some(deployed))
}

/// Counts the files and links in `directory`, whose key in `applied` is `path`. Returns `None` as
/// soon as one of them differs from `applied`.
fn count_unchanged_files(
    directory: &EntryHandle,
    path: &str,
    applied: &Tree,
    depth: usize,
) -> io::Result<Option<usize>> {
    if depth > COMPARED_DEPTH_MAX {
        return Ok(None);
    }

    let mut count = 0;
    for listed in fs::read_dir(directory.path())? {
        let Ok(name) = listed?.file_name().into_string() else { return Ok(None) };
        let Some(found) = directory.child(&name)? else { return Ok(None) };
        let path = format!("{path}/{name}");
        if found.metadata.is_dir() {
            let inner = count_unchanged_files(&found, &path, applied, depth + 1)?;
            let Some(inner) = inner else { return Ok(None) };
            count += inner;
            continue;
        }

        let Some(entry) = applied.get(&path) else { return Ok(None) };
        if !found.has_size_and_time_of(entry) && !found.has_content(&entry.content)? {
            return Ok(None);
        }
        count += 1;
    }
    Ok(Some(count))
}

/// Chooses the action for one path from its last applied version, its new version, and the entry on
/// disk.
fn decide(old: Option<&Entry>, new: &Entry, found: Option<&EntryHandle>) -> io::Result<Step> {
    if old.is_some_and(|old| old.content == new.content) {
        return Ok(Step::Keep);
    }
    let is_as_applied = match found {
        Some(found) if found.has_content(&new.content)? => return Ok(Step::Keep),
        // A directory that no deploy has created was created for a mount. It is replaced only if it
        // is empty.
        Some(found) => {
            found.has_content(old.map_or(&EntryContent::Directory, |old| &old.content))?
        }
        // A crash may have happened between the two steps in which a directory and a file replace
        // each other.
        None => old.is_none_or(|old| old.is_directory() != new.is_directory()),
    };
    Ok(if is_as_applied { Step::Replace } else { Step::Conflict })
}

/// Sets the owner and mode of `path`. If the agent is not root and cannot change the owner, the
/// setuid and setgid bits are dropped. Such an agent also keeps full access to directories, because
/// it must fill them.
pub(super) fn set_attributes(path: &Path, mode: u32, owner: (u32, u32)) -> io::Result<()> {
    let (uid, gid) = owner;
    let has_owner = chown(path, Some(uid), Some(gid)).is_ok();
    let mut mode = mode & if has_owner { 0o7777 } else { 0o1777 };
    if !rustix::process::geteuid().is_root() && path.is_dir() {
        mode |= 0o700;
    }
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn set_time(path: &Path, entry: &Entry, flags: AtFlags) -> io::Result<()> {
    const SECOND: i64 = 1_000_000_000;
    let time = Timespec {
        tv_sec: entry.mtime_ns.div_euclid(SECOND),
        tv_nsec: entry.mtime_ns.rem_euclid(SECOND),
    };
    Ok(utimensat(CWD, path, &Timestamps { last_access: time, last_modification: time }, flags)?)
}

/// An open file, directory or symbolic link. The handle refers to the same inode even if its path
/// is replaced.
struct EntryHandle {
    file: File,
    metadata: Metadata,
}

impl EntryHandle {
    fn open(directory: impl AsFd, name: &Path, flags: OFlags) -> io::Result<Self> {
        let flags = flags | O_PATH | OFlags::CLOEXEC;
        let file = File::from(openat(directory, name, flags, Mode::empty())?);
        Ok(Self { metadata: file.metadata()?, file })
    }

    fn child(&self, name: &str) -> io::Result<Option<Self>> {
        match Self::open(&self.file, Path::new(name), OFlags::NOFOLLOW) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn path(&self) -> PathBuf {
        proc_fd_path(&self.file)
    }

    /// Returns the mode, and the user and group ids of the owner.
    fn attributes(&self) -> (u32, (u32, u32)) {
        (self.metadata.mode() & 0o7777, (self.metadata.uid(), self.metadata.gid()))
    }

    fn is_kind_of(&self, content: &EntryContent) -> bool {
        match content {
            EntryContent::Directory => self.metadata.is_dir(),
            EntryContent::Link(_) => self.metadata.is_symlink(),
            EntryContent::File { .. } => self.metadata.is_file(),
        }
    }

    /// Returns whether this is a file that seems untouched since `entry` was applied.
    fn has_size_and_time_of(&self, entry: &Entry) -> bool {
        let seconds_ns = i128::from(self.metadata.mtime()) * 1_000_000_000;
        let mtime_ns = seconds_ns + i128::from(self.metadata.mtime_nsec());
        self.metadata.is_file()
            && entry.file_digest_and_size().is_some_and(|(_, size)| size == self.metadata.len())
            && mtime_ns == i128::from(entry.mtime_ns)
    }

    fn has_content(&self, content: &EntryContent) -> io::Result<bool> {
        Ok(self.is_kind_of(content)
            && match content {
                EntryContent::Directory => true,
                EntryContent::Link(target) => {
                    readlinkat(&self.file, "", Vec::new())?.as_bytes() == target.as_bytes()
                }
                EntryContent::File { sha256: digest, size } => {
                    self.metadata.len() == *size && sha256(File::open(self.path())?)? == *digest
                }
            })
    }

    /// Removes the entry `name` from this directory. Returns `false` if the entry is a directory
    /// that is not empty.
    fn remove(&self, name: &str, found: &Self) -> io::Result<bool> {
        let flags = if found.metadata.is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        match rustix::fs::unlinkat(&self.file, name, flags) {
            Ok(()) => Ok(true),
            Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn sync_if(&self, is_wanted: bool) -> io::Result<()> {
        if is_wanted { File::open(self.path())?.sync_all() } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_added_changed_or_deleted_file_is_a_write_of_a_service() {
        type Action = fn(&Path) -> io::Result<()>;
        let actions: [(&str, Action, bool); 7] = [
            ("nothing", |_| Ok(()), false),
            ("a mount point", |data| fs::create_dir(data.join("mounted")), false),
            ("a file beside it", |data| fs::write(data.with_file_name("other"), ""), false),
            ("a new file", |data| fs::write(data.join("inner/log"), ""), true),
            ("a changed file", |data| fs::write(data.join("inner/table"), "two"), true),
            ("a deleted file", |data| fs::remove_file(data.join("inner/table")), true),
            ("a link", |data| symlink("/", data.join("link")), true),
        ];

        for (what, act, expected) in actions {
            let root = tempfile::tempdir().unwrap();
            let data = root.path().join("files/data");
            fs::create_dir_all(data.join("inner")).unwrap();
            fs::write(data.join("inner/table"), "one").unwrap();
            let sha256 = sha256(File::open(data.join("inner/table")).unwrap()).unwrap();
            let content = EntryContent::File { sha256, size: 3 };
            let entry = Entry { content, mode: 0o644, owner: (0, 0), mtime_ns: 1 };
            let applied = Tree::from([("files/data/inner/table".to_owned(), entry)]);

            act(&data).unwrap();
            let found = has_service_writes(root.path(), "files/data", &applied).unwrap();
            assert_eq!(found, expected, "{what}");
        }
    }
}
