//! A log of bounded size, stored in the numbered files `log/1`, `log/2`, ... of a directory. Files
//! are never renamed and the oldest file is deleted first, so a reader can follow the log while it
//! grows.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

const FILES_MAX: u64 = 3;

/// Returns the numbers of the log files in `directory`, oldest first. A missing log gives an empty
/// list.
pub fn file_numbers(directory: &Path) -> Vec<u64> {
    let entries = fs::read_dir(directory.join("log")).into_iter().flatten().flatten();
    let mut numbers: Vec<u64> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the path of the log file with this `number`.
pub fn file_path(directory: &Path, number: u64) -> PathBuf {
    directory.join("log").join(number.to_string())
}

/// A writer that appends to the log, and starts a new file when the current file is full. It keeps
/// the last three files.
#[derive(Debug)]
pub struct LogWriter {
    directory: PathBuf,
    file: File,
    number: u64,
    size: u64,
    file_size_max: u64,
}

impl LogWriter {
    /// Opens the newest log file for appending. A file counts as full at `file_size_max` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened, for example because the subdirectory `log` does not
    /// exist.
    pub fn open(directory: &Path, file_size_max: u64) -> io::Result<Self> {
        let number = file_numbers(directory).last().copied().unwrap_or(1);
        let (file, size) = open_file(directory, number)?;
        Ok(Self { directory: directory.to_owned(), file, number, size, file_size_max })
    }

    /// Appends `lines`, which must be complete lines so that no line is split between two files.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written, for example because the disk is full.
    pub fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.size >= self.file_size_max {
            self.rotate();
        }
        self.file.write_all(lines)?;
        self.size += lines.len() as u64;
        Ok(())
    }

    /// Starts the next file and deletes the oldest files. If the next file cannot be opened, the
    /// current file stays in use.
    fn rotate(&mut self) {
        let Ok((file, size)) = open_file(&self.directory, self.number + 1) else { return };
        self.file = file;
        self.size = size;
        self.number += 1;
        for number in file_numbers(&self.directory) {
            if number + FILES_MAX <= self.number {
                let _ = fs::remove_file(file_path(&self.directory, number));
            }
        }
    }
}

/// Opens or creates a log file for appending, and returns it with its current size.
fn open_file(directory: &Path, number: u64) -> io::Result<(File, u64)> {
    let mut options = OpenOptions::new();
    let options = options.append(true).create(true).mode(0o600);
    let file = options.open(file_path(directory, number))?;
    let size = file.metadata()?.len();
    Ok((file, size))
}
