//! A secret key as an in-memory file that `ssh` can read: it is never written to a disk.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use rustix::fs::{MemfdFlags, Mode};

/// The file, which exists as long as this value.
#[derive(Debug)]
pub struct SecretFile {
    file: File,
}

impl SecretFile {
    /// Stores `text`, readable only for this user.
    ///
    /// # Errors
    /// The system cannot create the file.
    pub fn new(text: &str) -> io::Result<Self> {
        let mut file = File::from(rustix::fs::memfd_create("raptor-key", MemfdFlags::CLOEXEC)?);
        // ssh refuses a key that other users can read.
        rustix::fs::fchmod(&file, Mode::RUSR | Mode::WUSR)?;
        file.write_all(text.as_bytes())?;
        Ok(Self { file })
    }

    /// The path for other programs of this user, as long as this process runs.
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()).into()
    }
}
