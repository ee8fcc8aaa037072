//! The two ends of `raptor cp`: one writes a file or folder as a tar archive, the other unpacks it.
//!
//! The receiver trusts nothing in the archive. The operator has chosen the name at the top, and whatever is
//! below must be in a directory that came before it. Neither end follows a link that a task may have planted.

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

/// Without setuid, setgid and the sticky bit.
const PERMISSIONS: u32 = 0o777;

/// Smaller files are read before their size is announced: those of the kernel have none, or a wrong one.
const SMALL_SIZE: u64 = 1 << 20;

struct Unpacked {
    copied: CopyTotals,
    /// The name of the first device or pipe in the archive.
    skipped: Option<PathBuf>,
}

impl Unpacked {
    /// Call this last: its error says that everything else is at the target.
    fn complete(self) -> io::Result<CopyTotals> {
        let Some(path) = self.skipped else { return Ok(self.copied) };
        refuse(format!("all was copied except devices and pipes, such as {}", path.display()))
    }
}

/// Which links are followed in the path that the operator has named.
#[derive(Debug, Clone, Default, Args)]
pub struct LinkPolicy {
    /// Follow no link that a task of the member in this home may have planted [default: follow all, as in a task]
    #[arg(long, value_name = "DIR")]
    pub member_home: Option<PathBuf>,
}

impl LinkPolicy {
    fn split(&self, path: &Path) -> io::Result<Option<UntrustedPath>> {
        match &self.member_home {
            Some(home) => Ok(TaskDirectories::load(home)?.resolve(path)?.untrusted),
            None => Ok(None),
        }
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
    #[command(flatten)]
    pub links: LinkPolicy,
    /// The name that the copy gets if the target is a folder
    pub name: PathBuf,
    /// A folder, or the copy's path
    pub target: PathBuf,
}

/// Where the first entry of an archive goes. All other entries go below it.
struct CopyRoot {
    /// The name of that entry in the archive.
    sent: PathBuf,
    directory: File,
    /// The path of `directory`, for messages.
    shown: PathBuf,
    /// The name of the copy in `directory`; `.` is the directory itself.
    name: PathBuf,
}

impl CopyRoot {
    /// The path of the archive's entry `name` below [`Self::directory`]. Its parent must be one of `directories`.
    fn path_of(&self, name: &Path, directories: &BTreeSet<PathBuf>) -> io::Result<PathBuf> {
        let is_plain = |rest: &&Path| {
            rest.file_name().is_some()
                && rest.components().all(|component| matches!(component, Component::Normal(_)))
        };
        match name.strip_prefix(&self.sent).ok().filter(is_plain).map(|rest| self.name.join(rest)) {
            Some(path) if path.parent().is_some_and(|parent| directories.contains(parent)) => {
                Ok(path)
            }
            _ => refuse(format!("the source sent {}, which was not asked for", name.display())),
        }
    }

    /// Calls `work` with the destination for `path`, which is relative to [`Self::directory`]. Adds the path to
    /// any error.
    fn work_at<T>(
        &self,
        path: &Path,
        work: impl FnOnce(&Destination) -> io::Result<T>,
    ) -> io::Result<T> {
        let destination = Destination::below(&self.directory, path);
        destination.and_then(|destination| work(&destination)).map_err(at(&self.shown.join(path)))
    }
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

/// Opens the file or directory that the operator has named.
fn open_source(source: &Path, links: &LinkPolicy) -> io::Result<Option<File>> {
    if let Some(UntrustedPath { directory, rest }) = links.split(source)? {
        return open_located(&locate_below(File::open(directory)?, &rest)?);
    }

    let metadata = fs::metadata(source)?;
    if metadata.is_file() || metadata.is_dir() { File::open(source).map(Some) } else { Ok(None) }
}

fn require_file(opened: io::Result<Option<File>>, path: &Path) -> io::Result<File> {
    match opened.map_err(at(path))? {
        Some(file) => Ok(file),
        None => refuse(format!("{} is neither a file nor a folder", path.display())),
    }
}

fn read_link_below(top: &File, path: &Path) -> io::Result<PathBuf> {
    let directory = locate_below(top, path.parent().unwrap_or(path))?;
    let destination = readlinkat(directory, path.file_name().unwrap_or_default(), Vec::new())?;
    Ok(OsString::from_vec(destination.into_bytes()).into())
}

/// Goes on after what cannot be read, and fails at the end, as scp does. But links in a folder stay links: a
/// container or member may have planted one, to get this computer's files when the folder is copied back.
pub fn pack(source: &Path, links: &LinkPolicy, output: &mut impl Write) -> io::Result<()> {
    // Everything is read through this handle, because a task may replace a path after it was listed.
    let top = require_file(open_source(source, links), source)?;

    // A builder that is dropped appends zeros, which could pass for the rest of a file.
    let mut archive = ManuallyDrop::new(Builder::new(output));
    let mut skipped = Vec::new();
    for found in WalkDir::new(source) {
        let Ok(found) = found.map_err(|error| skipped.push(unreadable(error))) else { continue };
        let (path, mut header) = (found.path(), Header::new_gnu());
        let inner = path.strip_prefix(source).map_err(io::Error::other)?;
        let name: PathBuf = Path::new("top").join(inner).components().collect();
        if found.depth() > 0 && found.path_is_symlink() {
            header.set_metadata(&fs::symlink_metadata(path).map_err(at(path))?);
            archive.append_link(
                &mut header,
                name,
                read_link_below(&top, inner).map_err(at(path))?,
            )?;
            continue;
        }

        let opened =
            if found.depth() == 0 { top.try_clone().map(Some) } else { open_below(&top, inner) };
        let Ok(file) = require_file(opened, path).map_err(|error| skipped.push(error)) else {
            continue;
        };
        let metadata = file.metadata().map_err(at(path))?;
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
    pub fn receive(&self, input: impl Read) -> io::Result<CopyTotals> {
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
    ) -> io::Result<CopyTotals> {
        let stage = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).tempdir_in("/var/tmp")?;
        let staged = stage.path().join("top");
        fs::set_permissions(stage.path(), Permissions::from_mode(0o700))?;
        fs::create_dir(&staged)?;
        let unpacked = self.unpack(input, &staged)?;
        upload(&staged.join(&self.name))?;
        unpacked.complete()
    }

    /// Decides where the first entry goes, which is called `sent` in the archive.
    fn copy_root(&self, target: &Path, sent: &Path, kind: EntryType) -> io::Result<CopyRoot> {
        if kind.is_dir() && !self.recursive {
            return refuse("the source is a folder; -r copies folders");
        }
        if !kind.is_dir() && !kind.is_file() {
            return refuse("the source is neither a file nor a folder");
        }

        // After this, `rest` leads from `start` to the target without any link that may be followed.
        let (start, rest) = match self.links.split(target).map_err(at(target))? {
            Some(UntrustedPath { directory, rest }) => (directory, rest),
            None if target.is_dir() => (target.to_owned(), PathBuf::new()),
            None if target.is_symlink() => split_name(&target.canonicalize().map_err(at(target))?),
            None => split_name(target),
        };
        let flags = O_PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(&start, flags, Mode::empty()).map_err(io::Error::from);
        let handle = File::from(opened.map_err(at(&start))?);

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
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(at(target)(error)),
            _ => {}
        }

        let text = target.to_string_lossy();
        if text.ends_with("/.") || (text.ends_with('/') && kind.is_file()) {
            return refuse(format!("there is no folder {}", text.trim_end_matches('.')));
        }
        let (parent, name) = split_name(&rest);
        let directory =
            locate_below(&handle, &parent).map_err(io::Error::from).map_err(at(target))?;
        Ok(CopyRoot { sent, directory, shown: start.join(parent).components().collect(), name })
    }

    fn unpack(&self, input: impl Read, target: &Path) -> io::Result<Unpacked> {
        let mut archive = Archive::new(input);
        let mut entries = archive.entries()?;
        let Some(first) = entries.next().transpose()? else { return refuse("nothing has arrived") };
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
                        let original = Destination::below(&top.directory, &original)?;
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
        top.work_at(&top.name, Destination::flush)?;
        Ok(unpacked)
    }

    /// A file that is replaced keeps its owner and mode, as with scp.
    fn write(&self, entry: &mut Entry<'_, impl Read>, destination: &Destination) -> io::Result<()> {
        let old = replaced_file(destination)?;
        let mode = match &old {
            Some(old) => Mode::from_raw_mode(old.st_mode) & mode_of(PERMISSIONS),
            None => mode_of(entry.header().mode()?),
        };

        destination.replace_with_file(mode, |file| {
            if let Some(old) = &old {
                destination.check_writable()?;
                // Only root may give a file away.
                let _ = fchown(&file, Some(old.st_uid), Some(old.st_gid));
                fchmod(&file, mode)?;
            }
            if io::copy(entry, file)? < entry.size() {
                return refuse("only a part has arrived");
            }
            if self.preserve {
                preserve(file, entry.header())?;
            }
            // Otherwise a power cut could leave an empty file in place of the old one.
            if old.is_some() { file.sync_all() } else { Ok(()) }
        })
    }
}

/// Splits a path into its directory and its last name.
fn split_name(path: &Path) -> (PathBuf, PathBuf) {
    let mut components = path.components();
    let name = components.next_back().unwrap_or(Component::CurDir);
    (Path::new(".").join(components.as_path()), name.as_os_str().into())
}

fn mode_of(bits: u32) -> Mode {
    Mode::from_raw_mode(u16::try_from(bits & PERMISSIONS).unwrap_or(0).into())
}

/// Returns false if the directory exists already.
fn create_directory(destination: &Destination, header: &Header) -> io::Result<bool> {
    if destination.existing().is_some_and(|old| FileType::from_raw_mode(old.st_mode).is_dir()) {
        return Ok(false);
    }
    destination.create_directory(mode_of(header.mode()?) | Mode::RWXU)?;
    Ok(true)
}

/// Describes the regular file that a new entry replaces. Fails if anything but a file or a link is there.
fn replaced_file(destination: &Destination) -> io::Result<Option<Stat>> {
    let Some(old) = destination.existing() else { return Ok(None) };
    match FileType::from_raw_mode(old.st_mode) {
        FileType::RegularFile => Ok(Some(old)),
        FileType::Symlink => Ok(None),
        _ => refuse("it exists, and is not a file"),
    }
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
