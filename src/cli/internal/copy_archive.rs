//! The sender and the receiver of `raptor cp`. The sender packs a file or directory as a tar
//! archive, and the receiver unpacks it.
//!
//! The receiver trusts nothing in the archive. The operator chooses the name of the top entry, and
//! every other entry must be inside a directory that came earlier in the archive. Neither side
//! follows a symbolic link that a task may have planted.

mod destination;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{PermissionsExt as _, chroot, fchown};
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use raptor_agent::tasks::task_directories::TaskDirectories;
use raptor_client::copy::CopyTotals;
use raptor_sys::os::O_PATH;
use raptor_sys::untrusted_files::{UntrustedPath, locate_below, open_below, open_located};
use rustix::fs::{FileType, Mode, OFlags, Stat, fchmod, readlinkat};
use tar::{Archive, Builder, Entry, EntryType, Header};
use walkdir::WalkDir;

use crate::cli::internal::copy_archive::destination::{Destination, TEMPORARY_PREFIX};

/// The mask of the mode bits that are copied. It excludes setuid, setgid and the sticky bit.
const PERMISSIONS: u32 = 0o777;

/// Files below this size, in bytes, are read before their tar header is written, because the
/// kernel's virtual files report a size that is zero or wrong.
const SMALL_SIZE: u64 = 1 << 20;

/// The result of unpacking an archive.
struct Unpacked {
    copied: CopyTotals,
    /// The name of the first device or pipe in the archive. Such entries are not copied.
    skipped: Option<PathBuf>,
}

impl Unpacked {
    /// Returns the totals, or an error if an entry was skipped. Call this last, because the error
    /// tells the user that everything else has been copied.
    fn complete(self) -> io::Result<CopyTotals> {
        let Some(path) = self.skipped else { return Ok(self.copied) };
        fail(format!("everything was copied except devices and pipes, such as {}", path.display()))
    }
}

/// The policy for following symbolic links in the path that the operator has named.
#[derive(Debug, Clone, Default, Args)]
pub struct SymlinkPolicy {
    /// Do not follow links that a task of the member with this home directory may have planted
    /// [default: follow all]
    #[arg(long, value_name = "DIR")]
    pub member_home: Option<PathBuf>,
}

impl SymlinkPolicy {
    /// Splits `path` where it enters a directory that tasks can write to. Returns `None` if the
    /// whole path is trusted.
    fn split(&self, path: &Path) -> io::Result<Option<UntrustedPath>> {
        match &self.member_home {
            Some(home) => Ok(TaskDirectories::load(home)?.resolve(path)?.untrusted),
            None => Ok(None),
        }
    }
}

#[derive(Debug, Args)]
pub struct ReceiveArguments {
    /// Accept a directory
    #[arg(long)]
    pub recursive: bool,
    /// Preserve file modes and modification times
    #[arg(long)]
    pub preserve: bool,
    /// Container that the target path is in
    #[arg(long)]
    pub container: Option<String>,
    #[command(flatten)]
    pub links: SymlinkPolicy,
    /// Name of the copy if the target is an existing directory
    pub name: PathBuf,
    /// Existing directory, or the path of the copy
    pub target: PathBuf,
}

/// The destination of an archive's first entry. All other entries go below it.
struct CopyRoot {
    /// The name of the first entry in the archive.
    sent: PathBuf,
    directory: File,
    /// The path of `directory`, for messages.
    shown: PathBuf,
    /// The name of the copy inside `directory`, or `.` for the directory itself.
    name: PathBuf,
}

impl CopyRoot {
    /// Maps the archive entry `name` to a path relative to [`Self::directory`].
    ///
    /// Fails unless the path's parent is in `directories`, the directories that the archive has
    /// contained so far.
    fn path_of(&self, name: &Path, directories: &BTreeSet<PathBuf>) -> io::Result<PathBuf> {
        let is_plain = |rest: &&Path| {
            rest.file_name().is_some()
                && rest.components().all(|component| matches!(component, Component::Normal(_)))
        };
        match name.strip_prefix(&self.sent).ok().filter(is_plain).map(|rest| self.name.join(rest)) {
            Some(path) if path.parent().is_some_and(|parent| directories.contains(parent)) => {
                Ok(path)
            }
            _ => fail(format!("the source sent {}, which was not requested", name.display())),
        }
    }

    /// Calls `work` with the destination for `path`, which is relative to [`Self::directory`]. Adds
    /// the path to any error.
    fn work_at<T>(
        &self,
        path: &Path,
        work: impl FnOnce(&Destination) -> io::Result<T>,
    ) -> io::Result<T> {
        let destination = Destination::open_parent_of(&self.directory, path);
        destination
            .and_then(|destination| work(&destination))
            .map_err(with_path(&self.shown.join(path)))
    }
}

/// Returns a function that prefixes an error's message with `path`.
fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

fn fail<T>(reason: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(reason.into()))
}

/// Replaces a leading `~/` with the user's home directory.
pub fn expand_home(path: &Path) -> PathBuf {
    match (path.to_str().and_then(|path| path.strip_prefix("~/")), std::env::home_dir()) {
        (Some(rest), Some(home)) => home.join(rest.trim_start_matches('/')),
        _ => path.to_owned(),
    }
}

fn walk_error(error: walkdir::Error) -> io::Error {
    match (error.path(), error.io_error()) {
        (Some(path), Some(reason)) => io::Error::other(format!("{}: {reason}", path.display())),
        _ => io::Error::other(error),
    }
}

/// Opens the file or directory that the operator has named. Returns `None` for other file types,
/// such as a pipe.
fn open_source(source: &Path, links: &SymlinkPolicy) -> io::Result<Option<File>> {
    if let Some(UntrustedPath { directory, rest }) = links.split(source)? {
        return open_located(&locate_below(File::open(directory)?, &rest)?);
    }

    let metadata = fs::metadata(source)?;
    if metadata.is_file() || metadata.is_dir() { File::open(source).map(Some) } else { Ok(None) }
}

fn require_file(opened: io::Result<Option<File>>, path: &Path) -> io::Result<File> {
    match opened.map_err(with_path(path))? {
        Some(file) => Ok(file),
        None => fail(format!("{} is neither a file nor a directory", path.display())),
    }
}

fn read_link_below(top: &File, path: &Path) -> io::Result<PathBuf> {
    let directory = locate_below(top, path.parent().unwrap_or(path))?;
    let destination = readlinkat(directory, path.file_name().unwrap_or_default(), Vec::new())?;
    Ok(OsString::from_vec(destination.into_bytes()).into())
}

/// Writes `source` to `output` as a tar archive.
///
/// Like scp, skips entries that cannot be read, and fails at the end. Unlike scp, sends the
/// symbolic links inside a directory as links. A container or member may have planted a link, to
/// obtain this host's files when the directory is copied back.
pub fn pack(source: &Path, links: &SymlinkPolicy, output: &mut impl Write) -> io::Result<()> {
    // Everything is read through this handle, because a task may replace a path after it was
    // listed.
    let top = require_file(open_source(source, links), source)?;

    // Dropping a builder appends zeros. After an error, the receiver could mistake those for the
    // rest of a file.
    let mut archive = ManuallyDrop::new(Builder::new(output));
    let mut skipped = Vec::new();
    for found in WalkDir::new(source) {
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                skipped.push(walk_error(error));
                continue;
            }
        };
        let path = found.path();
        let mut header = Header::new_gnu();
        let inner = path.strip_prefix(source).map_err(io::Error::other)?;
        let name: PathBuf = Path::new("top").join(inner).components().collect();
        if found.depth() > 0 && found.path_is_symlink() {
            header.set_metadata(&fs::symlink_metadata(path).map_err(with_path(path))?);
            archive.append_link(
                &mut header,
                name,
                read_link_below(&top, inner).map_err(with_path(path))?,
            )?;
            continue;
        }

        let opened =
            if found.depth() == 0 { top.try_clone().map(Some) } else { open_below(&top, inner) };
        let file = match require_file(opened, path) {
            Ok(file) => file,
            Err(error) => {
                skipped.push(error);
                continue;
            }
        };
        let metadata = file.metadata().map_err(with_path(path))?;
        let mut start = Vec::new();
        header.set_metadata(&metadata);
        if metadata.is_file() {
            let length =
                (&file).take(SMALL_SIZE).read_to_end(&mut start).map_err(with_path(path))?;
            let length = length as u64;
            header.set_size(if length < SMALL_SIZE { length } else { metadata.len() });
        }
        archive.append_data(&mut header, name, io::empty())?;

        let size = header.size()?;
        let output = archive.get_mut();
        let mut content = start.as_slice().chain(file).take(size);
        if io::copy(&mut content, output).map_err(with_path(path))? < size {
            return fail(format!("{} became shorter while it was read", path.display()));
        }
        io::copy(&mut io::repeat(0).take(size.next_multiple_of(512) - size), output)?;
    }

    archive.finish()?;
    archive.get_mut().flush()?;
    match skipped.as_slice() {
        [] => Ok(()),
        [only] => fail(only.to_string()),
        [first, rest @ ..] => fail(format!("{first}; {} more cannot be read", rest.len())),
    }
}

impl ReceiveArguments {
    /// Unpacks the archive from `input` at the target. For a target in a container, this may
    /// `chroot` the process.
    pub fn receive(&self, input: impl Read) -> io::Result<CopyTotals> {
        let Some(container) = &self.container else {
            return self.unpack(input, &expand_home(&self.target))?.complete();
        };
        if enter_container(container).is_ok() {
            return self.unpack(input, &self.target)?.complete();
        }

        // The failed attempt may have left the working directory inside the container, where a
        // relative `PATH` entry would find the container's own `docker`.
        std::env::set_current_dir("/")?;
        let target = format!("{container}:{}", self.target.display());
        self.stage(input, |source| docker(&["cp", &source.to_string_lossy(), &target]).map(drop))
    }

    /// Unpacks the archive into a temporary directory, and then calls `upload` with the path of the
    /// copy.
    ///
    /// Docker overwrites files in place, so it must only get files that have arrived completely.
    fn stage(
        &self,
        input: impl Read,
        upload: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<CopyTotals> {
        let stage = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).tempdir_in("/var/tmp")?;
        let staged = stage.path().join("top");
        fs::set_permissions(stage.path(), Permissions::from_mode(0o700))?;
        fs::create_dir(&staged)?;
        let unpacked = self.unpack(input, &staged)?;
        upload(&staged.join(&self.name))?;
        unpacked.complete()
    }

    /// Decides where the archive's first entry goes. `sent` is the entry's name in the archive.
    fn copy_root(&self, target: &Path, sent: &Path, kind: EntryType) -> io::Result<CopyRoot> {
        if kind.is_dir() && !self.recursive {
            return fail("the source is a directory; use -r to copy directories");
        }
        if !kind.is_dir() && !kind.is_file() {
            return fail("the source is neither a file nor a directory");
        }

        // `start` is trusted. `rest` leads from there to the target, and no link in `rest` may be
        // followed.
        let (start, rest) = match self.links.split(target).map_err(with_path(target))? {
            Some(UntrustedPath { directory, rest }) => (directory, rest),
            None if target.is_dir() => (target.to_owned(), PathBuf::new()),
            None if target.is_symlink() => {
                split_name(&target.canonicalize().map_err(with_path(target))?)
            }
            None => split_name(target),
        };
        let flags = O_PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(&start, flags, Mode::empty()).map_err(io::Error::from);
        let handle = File::from(opened.map_err(with_path(&start))?);

        let sent = sent.to_owned();
        match locate_below(&handle, &rest).map_err(io::Error::from) {
            Ok(directory) if directory.metadata()?.is_dir() => {
                return Ok(CopyRoot {
                    sent,
                    directory,
                    shown: target.to_owned(),
                    name: self.name.clone(),
                });
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(with_path(target)(error));
            }
            _ => {}
        }

        let text = target.to_string_lossy();
        if text.ends_with("/.") || (text.ends_with('/') && kind.is_file()) {
            return fail(format!("there is no directory {}", text.trim_end_matches('.')));
        }
        let (parent, name) = split_name(&rest);
        let directory =
            locate_below(&handle, &parent).map_err(io::Error::from).map_err(with_path(target))?;
        Ok(CopyRoot { sent, directory, shown: start.join(parent).components().collect(), name })
    }

    fn unpack(&self, input: impl Read, target: &Path) -> io::Result<Unpacked> {
        let mut archive = Archive::new(input);
        let mut entries = archive.entries()?;
        let Some(first) = entries.next().transpose()? else { return fail("no data was received") };
        let top = self.copy_root(target, &first.path()?, first.header().entry_type())?;

        let mut unpacked = Unpacked { copied: CopyTotals::default(), skipped: None };
        let mut directories = BTreeSet::new();
        let mut created = Vec::new();
        for (index, entry) in [Ok(first)].into_iter().chain(entries).enumerate() {
            let mut entry = entry?;
            let name = entry.path()?.into_owned();
            let header = entry.header().clone();
            let path =
                if index == 0 { top.name.clone() } else { top.path_of(&name, &directories)? };
            let link = entry.link_name()?.unwrap_or_default().into_owned();

            match header.entry_type() {
                EntryType::Directory => {
                    if top.work_at(&path, |destination| create_directory(destination, &header))? {
                        created.push((path.clone(), header));
                    }
                    directories.insert(path);
                    continue;
                }
                EntryType::Regular => {
                    unpacked.copied.bytes = unpacked.copied.bytes.saturating_add(entry.size());
                    top.work_at(&path, |destination| self.write(&mut entry, destination))?;
                }
                EntryType::Symlink => top.work_at(&path, |destination| {
                    replaced_file(destination)?;
                    destination.replace_with_symlink(&link)
                })?,
                EntryType::Link => {
                    let original = top.path_of(&link, &directories)?;
                    top.work_at(&path, |destination| {
                        replaced_file(destination)?;
                        let original = Destination::open_parent_of(&top.directory, &original)?;
                        destination.replace_with_hard_link(&original)
                    })?;
                }
                _ => {
                    unpacked.skipped.get_or_insert(name);
                    continue;
                }
            }
            unpacked.copied.files += 1;
        }

        if self.preserve {
            for (path, header) in created.iter().rev() {
                top.work_at(path, |destination| preserve(&destination.open_directory()?, header))?;
            }
        }
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        top.work_at(&top.name, Destination::sync_file_system)?;
        Ok(unpacked)
    }

    /// Writes a regular file to `destination`. As with scp, a replaced file keeps its owner and
    /// mode.
    fn write(&self, entry: &mut Entry<'_, impl Read>, destination: &Destination) -> io::Result<()> {
        let old = replaced_file(destination)?;
        let mode = match &old {
            Some(old) => Mode::from_raw_mode(old.st_mode) & mode_of(PERMISSIONS),
            None => mode_of(entry.header().mode()?),
        };

        destination.replace_with_file(mode, |file| {
            if let Some(old) = &old {
                destination.check_writable()?;
                // This fails unless the process is root, because only root may change a file's
                // owner.
                let _ = fchown(&file, Some(old.st_uid), Some(old.st_gid));
                fchmod(&file, mode)?;
            }
            if io::copy(entry, file)? < entry.size() {
                return fail("only part of the file was received");
            }
            if self.preserve {
                preserve(file, entry.header())?;
            }
            // Otherwise a power cut could leave an empty file in place of the old one.
            if old.is_some() { file.sync_all() } else { Ok(()) }
        })
    }
}

/// Splits a path into its parent directory and its last component.
fn split_name(path: &Path) -> (PathBuf, PathBuf) {
    let mut components = path.components();
    let name = components.next_back().unwrap_or(Component::CurDir);
    (Path::new(".").join(components.as_path()), name.as_os_str().into())
}

fn mode_of(bits: u32) -> Mode {
    Mode::from_raw_mode(u16::try_from(bits & PERMISSIONS).unwrap_or(0).into())
}

/// Creates the directory for an archive entry. Returns `false` if the directory already exists.
fn create_directory(destination: &Destination, header: &Header) -> io::Result<bool> {
    if destination
        .existing_metadata()
        .is_some_and(|old| FileType::from_raw_mode(old.st_mode).is_dir())
    {
        return Ok(false);
    }
    destination.create_directory(mode_of(header.mode()?) | Mode::RWXU)?;
    Ok(true)
}

/// Returns the metadata of the regular file at `destination`, or `None` if there is nothing or a
/// symbolic link. Fails for any other file type.
fn replaced_file(destination: &Destination) -> io::Result<Option<Stat>> {
    let Some(old) = destination.existing_metadata() else { return Ok(None) };
    match FileType::from_raw_mode(old.st_mode) {
        FileType::RegularFile => Ok(Some(old)),
        FileType::Symlink => Ok(None),
        _ => fail("it exists, and is not a file"),
    }
}

fn preserve(file: &File, header: &Header) -> io::Result<()> {
    let time = UNIX_EPOCH.checked_add(Duration::from_secs(header.mtime()?));
    file.set_modified(time.unwrap_or(UNIX_EPOCH))?;
    file.set_permissions(Permissions::from_mode(header.mode()? & PERMISSIONS))
}

/// Changes this process's root directory to the file system of `container`.
///
/// This needs root, and a Docker engine on this machine whose containers use the machine's user
/// IDs.
fn enter_container(container: &str) -> io::Result<()> {
    let found = docker(&["inspect", "--format={{.State.Pid}} {{.Id}}", container])?;
    let (pid, id) = found.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
    // The working directory keeps referring to the same process, even if its PID is reused.
    std::env::set_current_dir(format!("/proc/{pid}"))?;
    if !fs::read_to_string("cgroup")?.contains(id)
        || fs::read("uid_map")? != fs::read("../self/uid_map")?
    {
        return Err(io::ErrorKind::Unsupported.into());
    }
    std::env::set_current_dir("root")?;
    // With all of root's capabilities, a link into a mounted `/proc` would lead out of the
    // container.
    raptor_sys::os::keep_only_file_capabilities()?;
    chroot(".")
}

fn docker(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("docker").args(arguments).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { fail(text(&output.stderr)) }
}

#[cfg(test)]
mod tests;
