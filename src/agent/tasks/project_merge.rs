//! Brings the person's changes into a folder in which containers write: a three-way merge of what was
//! applied before, the new manifest, and the disk.
//!
//! A container may plant a link anywhere at any time. So each name is opened from the descriptor of its
//! folder, without following a link, and all work goes through such descriptors.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};

use raptor_machines::config::ArtefactStore;
use raptor_model::manifest::{Content, Entry, Manifest, Tree, is_plain, subtree};
use raptor_store::secrets::AppKey;
use raptor_sys::files::{FileError, sha256, sha256_of_copy};
use raptor_sys::os::{O_PATH, syncfs};
use raptor_sys::untrusted_files::{path_of, remove_tree};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, openat, readlinkat, utimensat};
use rustix::io::Errno;

/// What Docker gives a folder that it makes for a mount.
const NEW_FOLDER_MODE: u32 = 0o755;
const NEW_FOLDER_OWNER: (u32, u32) = (0, 0);

/// Up to so many changes are synced one by one. For more it is quicker to sync the whole file system.
const FEW_CHANGES: usize = 64;

/// The new entry for each path; none to delete it.
pub(crate) type Changes = BTreeMap<String, Option<Entry>>;

/// What the person has changed within `top`.
pub(super) fn changes(applied: &Tree, new: &Tree, top: &str) -> Changes {
    let gone = subtree(applied, top).filter(|(path, _)| !new.contains_key(*path));
    subtree(new, top)
        .filter(|(path, entry)| !applied.get(*path).is_some_and(|old| old.is_same(entry)))
        .map(|(path, entry)| (path.clone(), Some(entry.clone())))
        .chain(gone.map(|(path, _)| (path.clone(), None)))
        .collect()
}

pub(crate) struct Merge<'m> {
    root: &'m Path,
    manifest: &'m Manifest,
    store: &'m ArtefactStore,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The content needs no change; its owner or mode may.
    Keep,
    Replace,
    Conflict,
}

impl<'m> Merge<'m> {
    /// No container may reach `root` itself.
    pub(crate) fn new(root: &'m Path, manifest: &'m Manifest, store: &'m ArtefactStore) -> Self {
        Self { root, manifest, store }
    }

    /// Notes in `applied` what a merge had done when it was interrupted.
    pub(crate) fn recover(&self, pending: Changes, applied: &mut Tree) -> io::Result<()> {
        for (path, new) in pending {
            let old = applied.get(&path).map(|old| &old.content);
            match (new, self.find(&path)?) {
                (None, None) => drop(applied.remove(&path)),
                (Some(new), Some(found))
                    if old != Some(&new.content) && found.has(&new.content)? =>
                {
                    applied.insert(path, new);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the paths at which the services' version stays. All new files are on the disk before the first
    /// takes its place, so a full disk changes nothing, and a crash leaves no half file.
    pub(crate) fn run(&self, changes: &Changes, applied: &mut Tree) -> io::Result<Vec<String>> {
        let staging = self.root.join(".new");
        // An agent that died may have left one.
        let _ = remove_tree(&staging);
        fs::DirBuilder::new().mode(0o700).create(&staging)?;
        let kept = self.run_in(&staging, changes, applied);
        // The next merge tries again.
        let _ = remove_tree(&staging);
        kept
    }

    fn run_in(
        &self,
        staging: &Path,
        changes: &Changes,
        applied: &mut Tree,
    ) -> io::Result<Vec<String>> {
        let is_few = changes.len() <= FEW_CHANGES;
        let sync_many = || -> io::Result<()> {
            if is_few { Ok(()) } else { Ok(syncfs(File::open(staging)?)?) }
        };
        let at = |path: &str| {
            let path = self.root.join(path);
            move |source: io::Error| io::Error::other(FileError { action: "update", path, source })
        };
        let new: Vec<(&String, &Entry, PathBuf)> = changes
            .iter()
            .enumerate()
            .filter_map(|(index, (path, new))| {
                Some((path, new.as_ref()?, staging.join(index.to_string())))
            })
            .collect();
        for (path, entry, staged) in &new {
            self.stage(path, applied.get(*path), entry, staged, is_few).map_err(at(path))?;
        }
        sync_many()?;
        let (mut kept, mut folders) = (Vec::new(), Vec::new());
        for (path, _) in changes.iter().rev().filter(|(_, new)| new.is_none()) {
            let Some(old) = applied.remove(path) else { continue };
            if !self.delete(path, &old, is_few).map_err(at(path))? {
                kept.push(path.clone());
            }
        }
        for (path, entry, staged) in new {
            match self.put(path, applied.get(path), entry, &staged, is_few).map_err(at(path))? {
                // It stays a change, which each start reports until the two versions agree.
                Step::Conflict => kept.push(path.clone()),
                step => {
                    folders.extend(
                        (step == Step::Replace && entry.is_folder()).then_some((path, entry)),
                    );
                    applied.insert(path.clone(), entry.clone());
                }
            }
        }
        // Filling a folder has changed its time.
        for (path, entry) in folders {
            if let Some(found) = self.find(path)?.filter(|found| found.metadata.is_dir()) {
                set_time(&found.path(), entry, AtFlags::empty())?;
            }
        }
        sync_many()?;
        Ok(kept)
    }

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
            Content::Folder => fs::create_dir(staged)?,
            Content::Link(target) => symlink(target, staged)?,
            Content::File { sha256, size } => {
                let missing = || io::Error::other("its content is not on this member");
                let piece = self.manifest.pieces.get(sha256).ok_or_else(missing)?;
                let mut pack = File::open(self.store.find(&piece.pack).ok_or_else(missing)?)?;
                pack.seek(SeekFrom::Start(piece.offset))?;
                let mut file = File::create_new(staged)?;
                let write = |bytes: &[u8]| file.write_all(bytes);
                if let Some(key) = AppKey::from_text(&self.manifest.key).filter(|_| piece.is_sealed)
                {
                    let mut opener = key.opener(sha256, write);
                    sha256_of_copy(pack.take(AppKey::sealed_size(*size)), |bytes| {
                        opener.push(bytes)
                    })?;
                    opener.finish()?;
                } else if sha256_of_copy(pack.take(*size), write)? != *sha256 {
                    return Err(io::Error::other(format!("the pack {} is damaged", piece.pack)));
                }
                if sync {
                    file.sync_all()?;
                }
            }
        }
        set_time(staged, new, AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Looks at the disk again: staging may have taken minutes.
    fn put(
        &self,
        path: &str,
        old: Option<&Entry>,
        new: &Entry,
        staged: &Path,
        sync: bool,
    ) -> io::Result<Step> {
        let Some((folder, name)) = self.folder_of(path)? else { return Ok(Step::Conflict) };
        let found = folder.child(name)?;
        let step = decide(old, new, found.as_ref())?;
        let alike = found.as_ref().filter(|found| found.is_kind_of(&new.content));
        // Many services give their files to their own user when they start. That stays, too.
        let (mut mode, mut owner) = (new.mode, new.owner);
        if let Some((found_mode, found_owner)) = alike.map(Handle::attributes) {
            if found_mode != old.map_or(NEW_FOLDER_MODE, |old| old.mode) {
                mode = found_mode;
            }
            if found_owner != old.map_or(NEW_FOLDER_OWNER, |old| old.owner) {
                owner = found_owner;
            }
        }
        // A container must not get a setuid program of another user.
        let safe_mode = mode & (new.mode | 0o1777);
        let is_link = matches!(new.content, Content::Link(_));
        if step == Step::Keep
            && let Some(found) =
                alike.filter(|found| !is_link && found.attributes() != (mode, owner))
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
            // Only root can give a link away, and nothing depends on its owner.
            let _ = lchown(staged, Some(owner.0), Some(owner.1));
        } else {
            set_attributes(staged, safe_mode, owner)?;
        }
        // A folder and a file cannot replace each other in one step.
        if let Some(found) = found.filter(|found| found.metadata.is_dir() || new.is_folder())
            && !folder.remove(name, &found)?
        {
            return Ok(Step::Conflict);
        }
        fs::rename(staged, folder.path().join(name))?;
        folder.sync_if(sync)?;
        Ok(Step::Replace)
    }

    /// False if a service has changed it. A folder with the services' files stays, which is no conflict.
    fn delete(&self, path: &str, old: &Entry, sync: bool) -> io::Result<bool> {
        let Some((folder, name)) = self.folder_of(path)? else { return Ok(true) };
        let Some(found) = folder.child(name)? else { return Ok(true) };
        let is_unchanged = found.has(&old.content)?;
        if is_unchanged {
            folder.remove(name, &found)?;
            folder.sync_if(sync)?;
        }
        Ok(is_unchanged)
    }

    /// Creates the folders that `path` lacks, as Docker would. Refuses a link, which Docker would follow to
    /// anywhere on the machine.
    pub(crate) fn make_path(&self, path: &str) -> io::Result<()> {
        let mut folder = Handle::open(CWD, self.root, OFlags::DIRECTORY)?;
        for name in path.split('/') {
            let is_new = folder.child(name)?.is_none();
            if is_new {
                fs::create_dir(folder.path().join(name))?;
            }
            folder = Handle::open(&folder.file, Path::new(name), OFlags::NOFOLLOW)?;
            if folder.metadata.is_symlink() {
                let path = self.root.join(path);
                let reason = format!("{name} in {} is a link; remove it there", path.display());
                return Err(io::Error::other(reason));
            }
            if is_new && folder.metadata.is_dir() {
                fs::set_permissions(folder.path(), Permissions::from_mode(NEW_FOLDER_MODE))?;
            }
        }
        Ok(())
    }

    /// The folder that has `path`, and its name there. None unless only folders lead there.
    fn folder_of<'p>(&self, path: &'p str) -> io::Result<Option<(Handle, &'p str)>> {
        // The list of applied paths travels in snapshots, so a worker may have written it.
        if !is_plain(path) {
            return Ok(None);
        }

        let mut folder = Handle::open(CWD, self.root, OFlags::DIRECTORY)?;
        let mut names = path.split('/');
        let last = names.next_back().unwrap_or(path);
        for name in names {
            match folder.child(name)? {
                Some(next) if next.metadata.is_dir() => folder = next,
                _ => return Ok(None),
            }
        }
        Ok(Some((folder, last)))
    }

    fn find(&self, path: &str) -> io::Result<Option<Handle>> {
        self.folder_of(path)?.map_or(Ok(None), |(folder, name)| folder.child(name))
    }
}

fn decide(old: Option<&Entry>, new: &Entry, found: Option<&Handle>) -> io::Result<Step> {
    if old.is_some_and(|old| old.content == new.content) {
        return Ok(Step::Keep);
    }
    let is_as_applied = match found {
        Some(found) if found.has(&new.content)? => return Ok(Step::Keep),
        // A folder that no deploy has brought was made for a mount. It gives way only if it is empty.
        Some(found) => found.has(old.map_or(&Content::Folder, |old| &old.content))?,
        // A crash may have come between the two steps in which a folder and a file replace each other.
        None => old.is_none_or(|old| old.is_folder() != new.is_folder()),
    };
    Ok(if is_as_applied { Step::Replace } else { Step::Conflict })
}

/// Only root can give files away. Without that they are the agent's, which must be able to fill its folders.
pub(super) fn set_attributes(path: &Path, mode: u32, (uid, gid): (u32, u32)) -> io::Result<()> {
    let mut mode = mode & if chown(path, Some(uid), Some(gid)).is_ok() { 0o7777 } else { 0o1777 };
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

/// A file, folder or link. It stays the same one whatever happens to its name.
struct Handle {
    file: File,
    metadata: Metadata,
}

impl Handle {
    fn open(folder: impl AsFd, name: &Path, flags: OFlags) -> io::Result<Self> {
        let flags = flags | O_PATH | OFlags::CLOEXEC;
        let file = File::from(openat(folder, name, flags, Mode::empty())?);
        Ok(Self { metadata: file.metadata()?, file })
    }

    fn child(&self, name: &str) -> io::Result<Option<Self>> {
        match Self::open(&self.file, Path::new(name), OFlags::NOFOLLOW) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn path(&self) -> PathBuf {
        path_of(&self.file)
    }

    fn attributes(&self) -> (u32, (u32, u32)) {
        (self.metadata.mode() & 0o7777, (self.metadata.uid(), self.metadata.gid()))
    }

    fn is_kind_of(&self, content: &Content) -> bool {
        match content {
            Content::Folder => self.metadata.is_dir(),
            Content::Link(_) => self.metadata.is_symlink(),
            Content::File { .. } => self.metadata.is_file(),
        }
    }

    fn has(&self, content: &Content) -> io::Result<bool> {
        Ok(self.is_kind_of(content)
            && match content {
                Content::Folder => true,
                Content::Link(target) => {
                    readlinkat(&self.file, "", Vec::new())?.as_bytes() == target.as_bytes()
                }
                Content::File { sha256: digest, size } => {
                    self.metadata.len() == *size && sha256(File::open(self.path())?)? == *digest
                }
            })
    }

    /// False for a folder that is not empty.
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
