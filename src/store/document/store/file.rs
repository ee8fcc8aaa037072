//! The file operations of the store; tests make them fail.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};

/// A file that is appended to.
pub trait DiskFile {
    /// Appends all bytes.
    ///
    /// # Errors
    /// Some of the bytes may be in the file.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Waits until all bytes are on disk.
    ///
    /// # Errors
    /// It is unknown what is on disk.
    fn flush_to_disk(&mut self) -> io::Result<()>;

    /// Removes all bytes from `length` on; the next ones are appended there.
    ///
    /// # Errors
    /// The file may be longer.
    fn cut(&mut self, length: u64) -> io::Result<()>;
}

impl DiskFile for File {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn flush_to_disk(&mut self) -> io::Result<()> {
        self.sync_data()
    }

    fn cut(&mut self, length: u64) -> io::Result<()> {
        if self.metadata()?.len() != length {
            self.set_len(length)?;
            self.sync_all()?;
        }
        self.seek(SeekFrom::Start(length)).map(drop)
    }
}
