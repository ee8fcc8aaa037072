//! The two ends of `raptor cp`: one writes a file or folder as a tar archive, the other unpacks it.
//!
//! The receiver trusts nothing in the archive. The person has chosen the name at the top, and whatever is
//! below must be in a folder that came before it, so that no path leads through a link.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chroot, fchown,
    symlink,
};
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use raptor_sys::untrusted_files::open_below;
use serde::{Deserialize, Serialize};
use tar::{Archive, Builder, Entry, EntryType, Header};
use walkdir::WalkDir;

/// Without setuid, setgid and the sticky bit.
const PERMISSIONS: u32 = 0o777;

/// Smaller files are read before their size is announced: those of the kernel have none, or a wrong one.
const SMALL_SIZE: u64 = 1 << 20;

const TEMPORARY_PREFIX: &str = ".raptor-cp-";

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    pub files: u64,
    pub bytes: u64,
}

struct Unpacked {
    copied: Copied,
    /// The name of the first device or pipe in the archive.
    skipped: Option<PathBuf>,
}

impl Unpacked {
    /// Call this last: its error says that everything else is at the target.
    fn complete(self) -> io::Result<Copied> {
        let Some(path) = self.skipped else { return Ok(self.copied) };
        refuse(format!("all was copied except devices and pipes, such as {}", path.display()))
    }
}

#[derive(Debug, Args)]
pub struct ReceiveArguments {
    /// Accept a folder
    #[arg(long)]
    pub recursive: bool,
    /// Keep modes and times
    #[arg(long)]
    pub preserve: bool,
    /// The container in which the target is
    #[arg(long)]
    pub container: Option<String>,
    /// The name that the copy gets if the target is a folder
    pub name: PathBuf,
    /// A folder, or the copy's path
    pub target: PathBuf,
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

fn refuse<T>(why: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(why.into()))
}

pub fn expand_home(path: &Path) -> PathBuf {
    match (path.to_str().and_then(|path| path.strip_prefix("~/")), std::env::home_dir()) {
        (Some(rest), Some(home)) => home.join(rest.trim_start_matches('/')),
        _ => path.to_owned(),
    }
}

fn unreadable(error: walkdir::Error) -> io::Error {
    match (error.path(), error.io_error()) {
        (Some(path), Some(why)) => io::Error::other(format!("{}: {why}", path.display())),
        _ => io::Error::other(error),
    }
}

/// Opens `path`, which is `source` or inside it. A task may have replaced a part of it since it was listed.
fn open_source(source: &Path, path: &Path) -> io::Result<(File, fs::Metadata)> {
    let metadata = fs::metadata(path).map_err(at(path))?;
    let mut file = None;
    if metadata.is_file() || metadata.is_dir() {
        let top = File::open(source).map_err(at(source))?;
        let inner = path.strip_prefix(source).map_err(io::Error::other)?;
        file =
            if path == source { Some(top) } else { open_below(&top, inner).map_err(at(path))? };
    }

    let Some(file) = file else {
        return refuse(format!("{} is neither a file nor a folder", path.display()));
    };
    let metadata = file.metadata().map_err(at(path))?;
    Ok((file, metadata))
}

/// Goes on after what cannot be read, and fails at the end, as scp does. But links in a folder stay links: a
/// container or member may have planted one, to get this computer's files when the folder is copied back.
pub fn pack(source: &Path, output: &mut impl Write) -> io::Result<()> {
    // A builder that is dropped appends zeros, which could pass for the rest of a file.
    let mut archive = ManuallyDrop::new(Builder::new(output));
    let mut skipped = Vec::new();
    for found in WalkDir::new(source) {
        let Ok(found) = found.map_err(|error| skipped.push(unreadable(error))) else { continue };
        let (path, mut header) = (found.path(), Header::new_gnu());
        let name = Path::new("top").join(path.strip_prefix(source).map_err(io::Error::other)?);
        let name: PathBuf = name.components().collect();
        if found.depth() > 0 && found.path_is_symlink() {
            header.set_metadata(&fs::symlink_metadata(path).map_err(at(path))?);
            archive.append_link(&mut header, name, fs::read_link(path).map_err(at(path))?)?;
            continue;
        }
        let opened = open_source(source, path);
        let Ok((file, metadata)) = opened.map_err(|error| skipped.push(error)) else {
            continue;
        };
        let mut start = Vec::new();
        header.set_metadata(&metadata);
        if metadata.is_file() {
            let length = (&file).take(SMALL_SIZE).read_to_end(&mut start).map_err(at(path))?;
            let length = length as u64;
            header.set_size(if length < SMALL_SIZE { length } else { metadata.len() });
        }
        archive.append_data(&mut header, name, io::empty())?;
        let (size, output) = (header.size()?, archive.get_mut());
        let mut content = start.as_slice().chain(file).take(size);
        if io::copy(&mut content, output).map_err(at(path))? < size {
            return refuse(format!("{} became shorter while it was read", path.display()));
        }
        io::copy(&mut io::repeat(0).take(size.next_multiple_of(512) - size), output)?;
    }
    archive.finish()?;
    archive.get_mut().flush()?;
    match skipped.as_slice() {
        [] => Ok(()),
        [only] => refuse(only.to_string()),
        [first, rest @ ..] => refuse(format!("{first}; {} more cannot be read", rest.len())),
    }
}

impl ReceiveArguments {
    /// In a container this changes the root folder of the process.
    pub fn receive(&self, input: impl Read) -> io::Result<Copied> {
        let Some(container) = &self.container else {
            return self.unpack(input, &expand_home(&self.target))?.complete();
        };
        if enter(container).is_ok() {
            return self.unpack(input, &self.target)?.complete();
        }
        // The attempt may have ended in the container, where a relative PATH would find its `docker`.
        std::env::set_current_dir("/")?;
        let target = format!("{container}:{}", self.target.display());
        self.stage(input, |source| docker(&["cp", &source.to_string_lossy(), &target]).map(drop))
    }

    /// The engine overwrites files in place, so `upload` gets only what has arrived completely.
    fn stage(
        &self,
        input: impl Read,
        upload: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<Copied> {
        let stage = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).tempdir_in("/var/tmp")?;
        let staged = stage.path().join("top");
        fs::set_permissions(stage.path(), Permissions::from_mode(0o700))?;
        fs::create_dir(&staged)?;
        let unpacked = self.unpack(input, &staged)?;
        upload(&staged.join(&self.name))?;
        unpacked.complete()
    }

    fn top(&self, target: &Path, kind: EntryType) -> io::Result<PathBuf> {
        let text = target.to_string_lossy();
        if kind.is_dir() && !self.recursive {
            refuse("the source is a folder; -r copies folders")
        } else if !kind.is_dir() && !kind.is_file() {
            refuse("the source is neither a file nor a folder")
        } else if target.is_dir() {
            Ok(target.join(&self.name))
        } else if text.ends_with("/.") || (text.ends_with('/') && kind.is_file()) {
            refuse(format!("there is no folder {}", text.trim_end_matches('.')))
        } else if target.is_symlink() {
            target.canonicalize().map_err(at(target))
        } else {
            Ok(target.to_owned())
        }
    }

    fn unpack(&self, input: impl Read, target: &Path) -> io::Result<Unpacked> {
        let (mut archive, mut copied) = (Archive::new(input), Copied::default());
        let (mut folders, mut created) = (BTreeSet::<PathBuf>::new(), Vec::new());
        let (mut tops, mut skipped): (Option<(PathBuf, PathBuf)>, _) = (None, None);
        for entry in archive.entries()? {
            let mut entry = entry?;
            let (name, header) = (entry.path()?.into_owned(), entry.header().clone());
            let kind = header.entry_type();
            let path = if let Some(tops) = &tops {
                below(tops, &folders, &name)?
            } else {
                tops.insert((name.clone(), self.top(target, kind)?)).1.clone()
            };
            let old = fs::symlink_metadata(&path).ok();
            if kind.is_dir() {
                if !old.is_some_and(|old| old.is_dir()) {
                    let mode = (header.mode()? & PERMISSIONS) | 0o700;
                    DirBuilder::new().mode(mode).create(&path).map_err(at(&path))?;
                    created.push((path.clone(), header));
                }
                folders.insert(path);
                continue;
            }
            if old.as_ref().is_some_and(|old| !old.is_file() && !old.is_symlink()) {
                return refuse(format!("{} exists, and is not a file", path.display()));
            }
            let link = entry.link_name()?.unwrap_or_default().into_owned();
            let written = match (kind, &tops) {
                (EntryType::Regular, _) => {
                    copied.bytes = copied.bytes.saturating_add(entry.size());
                    self.write(&mut entry, &path, old.filter(fs::Metadata::is_file).as_ref())
                }
                (EntryType::Symlink, _) => replace(&path, |new| symlink(&link, new), Ok),
                (EntryType::Link, Some(tops)) => {
                    let original = below(tops, &folders, &link)?;
                    replace(&path, |new| fs::hard_link(&original, new), Ok)
                }
                _ => {
                    skipped.get_or_insert(name);
                    continue;
                }
            };
            written.map_err(at(&path))?;
            copied.files += 1;
        }
        for (path, header) in created.iter().rev().filter(|_| self.preserve) {
            File::open(path).and_then(|folder| preserve(&folder, header)).map_err(at(path))?;
        }
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        let Some((_, top)) = tops else { return refuse("nothing has arrived") };
        flush(&top).map_err(at(&top))?;
        Ok(Unpacked { copied, skipped })
    }

    /// A file that is replaced keeps its owner and mode, as with scp.
    fn write(
        &self,
        entry: &mut Entry<'_, impl Read>,
        path: &Path,
        old: Option<&fs::Metadata>,
    ) -> io::Result<()> {
        let mode = old.map_or(entry.header().mode()?, fs::Metadata::mode) & PERMISSIONS;
        let create = |new: &Path| File::options().write(true).create_new(true).mode(mode).open(new);
        replace(path, create, |mut file: File| {
            if let Some(old) = old {
                rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?;
                // Only root may give a file away.
                let _ = fchown(&file, Some(old.uid()), Some(old.gid()));
                file.set_permissions(Permissions::from_mode(mode))?;
            }
            if io::copy(entry, &mut file)? < entry.size() {
                return refuse("only a part has arrived");
            }
            if self.preserve {
                preserve(&file, entry.header())?;
            }
            // Otherwise a power cut could leave an empty file in place of the old one.
            if old.is_some() { file.sync_all() } else { Ok(()) }
        })
    }
}

/// Makes the copy at `top` survive a power cut. One `syncfs` is much faster than a sync of each file.
fn flush(top: &Path) -> io::Result<()> {
    let is_directory = fs::symlink_metadata(top).is_ok_and(|metadata| metadata.is_dir());
    let directory = if is_directory { top.to_owned() } else { top.with_file_name(".") };
    match File::open(directory) {
        Ok(handle) => Ok(raptor_sys::os::syncfs(&handle)?),
        // A user may be allowed to write to a directory, but not to open it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

/// Where an entry belongs. `tops` are the first name of the archive, and the path that it has got.
fn below(
    (sent, top): &(PathBuf, PathBuf),
    folders: &BTreeSet<PathBuf>,
    name: &Path,
) -> io::Result<PathBuf> {
    let is_plain = |rest: &&Path| {
        rest.file_name().is_some() && rest.components().all(|it| matches!(it, Component::Normal(_)))
    };
    let rest = name.strip_prefix(sent).ok().filter(is_plain);
    // Collecting drops a slash at the end, with which a link would be followed.
    match rest.map(|rest| top.join(rest.components().collect::<PathBuf>())) {
        Some(path) if path.parent().is_some_and(|parent| folders.contains(parent)) => Ok(path),
        _ => refuse(format!("the source sent {}, which was not asked for", name.display())),
    }
}

/// Creates and fills something beside `path`, and renames it when it is complete.
fn replace<T>(
    path: &Path,
    create: impl FnMut(&Path) -> io::Result<T>,
    fill: impl FnOnce(T) -> io::Result<()>,
) -> io::Result<()> {
    let folder = path.parent().unwrap_or(path);
    let made = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).make_in(folder, create)?;
    let (made, temporary) = made.into_parts();
    fill(made)?;
    // A rename would fail on a mounted file. From outside its container it would even detach the mount, and
    // the old content would be back at the next start.
    if !raptor_sys::os::is_mount_point(path) {
        return Ok(temporary.persist(path)?);
    }
    if temporary.is_symlink() {
        return refuse("a link cannot replace a mounted file");
    }
    let mut mounted = File::create(path)?;
    io::copy(&mut File::open(&temporary)?, &mut mounted)?;
    mounted.sync_all()
}

fn preserve(file: &File, header: &Header) -> io::Result<()> {
    let time = UNIX_EPOCH.checked_add(Duration::from_secs(header.mtime()?));
    file.set_modified(time.unwrap_or(UNIX_EPOCH))?;
    file.set_permissions(Permissions::from_mode(header.mode()? & PERMISSIONS))
}

/// Makes the container's files the root folder. It takes root, and an engine on this machine whose
/// containers have the machine's user ids.
fn enter(container: &str) -> io::Result<()> {
    let found = docker(&["inspect", "--format={{.State.Pid}} {{.Id}}", container])?;
    let (pid, id) = found.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
    // The open folder stays that of this process, also if its number is used again.
    std::env::set_current_dir(format!("/proc/{pid}"))?;
    if !fs::read_to_string("cgroup")?.contains(id)
        || fs::read("uid_map")? != fs::read("../self/uid_map")?
    {
        return Err(io::ErrorKind::Unsupported.into());
    }
    std::env::set_current_dir("root")?;
    // With all of root's rights, a link into a mounted /proc would lead out of the container.
    raptor_sys::os::keep_only_file_capabilities()?;
    chroot(".")
}

fn docker(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("docker").args(arguments).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { refuse(text(&output.stderr)) }
}

#[cfg(test)]
mod tests;
