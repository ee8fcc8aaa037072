//! Creates and replaces files through the handle of their directory. A task that replaces a
//! directory with a link during a copy therefore cannot redirect a write.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Seek as _};
use std::path::Path;

use raptor_sys::untrusted_files::locate_below;
use raptor_sys::{clock, os};
use rustix::fs::{
    Access, AtFlags, Mode, OFlags, Stat, accessat, linkat, mkdirat, openat, renameat, statat,
    symlinkat, unlinkat,
};

pub(super) const TEMPORARY_PREFIX: &str = ".raptor-cp-";

const NO_LINK: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

/// A file name inside an open directory. No method follows a symbolic link with that name.
pub(super) struct Destination {
    directory: File,
    name: OsString,
}

impl Destination {
    /// Opens the directory that contains the relative `path`.
    pub(super) fn open_parent_of(top: &File, path: &Path) -> io::Result<Self> {
        let (parent, name) = crate::cli::internal::copy_archive::split_name(path);
        Ok(Self { directory: locate_below(top, &parent)?, name: name.into() })
    }

    /// Returns the metadata of the file that has this name, or `None` if there is no such file.
    pub(super) fn existing_metadata(&self) -> Option<Stat> {
        statat(&self.directory, &self.name, AtFlags::SYMLINK_NOFOLLOW).ok()
    }

    pub(super) fn check_writable(&self) -> io::Result<()> {
        Ok(accessat(&self.directory, &self.name, Access::WRITE_OK, AtFlags::empty())?)
    }

    pub(super) fn create_directory(&self, mode: Mode) -> io::Result<()> {
        Ok(mkdirat(&self.directory, &self.name, mode)?)
    }

    pub(super) fn open_directory(&self) -> io::Result<File> {
        Ok(openat(&self.directory, &self.name, OFlags::DIRECTORY | NO_LINK, Mode::empty())?.into())
    }

    pub(super) fn replace_with_symlink(&self, target: &Path) -> io::Result<()> {
        self.replace(|temporary| {
            symlinkat(target, &self.directory, temporary)?;
            self.rename_from(temporary)
        })
    }

    pub(super) fn replace_with_hard_link(&self, original: &Self) -> io::Result<()> {
        self.replace(|temporary| {
            let Self { directory, name } = original;
            linkat(directory, name, &self.directory, temporary, AtFlags::empty())?;
            self.rename_from(temporary)
        })
    }

    /// Creates or replaces the destination file. `write` fills a temporary file, which is renamed
    /// to the destination if `write` succeeds. A mounted file is overwritten in place instead.
    pub(super) fn replace_with_file(
        &self,
        mode: Mode,
        write: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> io::Result<()> {
        self.replace(|temporary| {
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | NO_LINK;
            let mut file = File::from(openat(&self.directory, temporary, flags, mode)?);
            write(&mut file)?;
            if !self.is_mount_point() {
                return self.rename_from(temporary);
            }

            let flags = OFlags::WRONLY | OFlags::TRUNC | OFlags::NONBLOCK | NO_LINK;
            let mut mounted =
                File::from(openat(&self.directory, &self.name, flags, Mode::empty())?);
            file.rewind()?;
            io::copy(&mut file, &mut mounted)?;
            mounted.sync_all()
        })
    }

    /// Flushes the destination's file system, so that the copy survives a power cut. One `syncfs`
    /// is much faster than a sync of each file.
    pub(super) fn sync_file_system(&self) -> io::Result<()> {
        let parent = Self { directory: self.directory.try_clone()?, name: ".".into() };
        match self.open_directory().or_else(|_| parent.open_directory()) {
            Ok(directory) => Ok(os::syncfs(&directory)?),
            // A user may be allowed to write to a directory, but not to open it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Calls `work` with an unused temporary file name in the directory. Afterwards, removes the
    /// file with that name if it still exists.
    fn replace(&self, work: impl FnOnce(&OsStr) -> io::Result<()>) -> io::Result<()> {
        let number = u64::from_le_bytes(clock::random_bytes().map_err(io::Error::other)?);
        let temporary = OsString::from(format!("{TEMPORARY_PREFIX}{number:016x}"));

        let result = work(&temporary);
        let _ = unlinkat(&self.directory, &temporary, AtFlags::empty());
        result
    }

    fn rename_from(&self, temporary: &OsStr) -> io::Result<()> {
        if self.is_mount_point() {
            return Err(io::Error::other("a link cannot replace a mounted file"));
        }
        Ok(renameat(&self.directory, temporary, &self.directory, &self.name)?)
    }

    /// Returns whether the destination is a mounted file, which must be overwritten in place.
    ///
    /// A rename would fail on a mounted file. From outside its container, a rename would even
    /// detach the mount, and the old content would be back at the next start.
    fn is_mount_point(&self) -> bool {
        os::is_mount_point(&self.directory, &self.name)
    }
}
