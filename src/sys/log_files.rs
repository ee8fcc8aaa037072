//! A log of bounded size in a folder: `log/1`, `log/2`, ... The oldest file is deleted first, so that a
//! reader can follow it while it grows.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

const FILES_MAX: u64 = 3;

/// The numbers of the log's files, oldest first.
pub fn file_numbers(folder: &Path) -> Vec<u64> {
    let entries = fs::read_dir(folder.join("log")).into_iter().flatten().flatten();
    let mut numbers: Vec<u64> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

pub fn file_path(folder: &Path, number: u64) -> PathBuf {
    folder.join("log").join(number.to_string())
}

#[derive(Debug)]
pub struct LogWriter {
    folder: PathBuf,
    file: File,
    number: u64,
    size: u64,
    file_size_max: u64,
}

impl LogWriter {
    /// Continues the last file.
    pub fn open(folder: &Path, file_size_max: u64) -> io::Result<Self> {
        let number = file_numbers(folder).last().copied().unwrap_or(1);
        let (file, size) = open_file(folder, number)?;
        Ok(Self { folder: folder.to_owned(), file, number, size, file_size_max })
    }

    /// Adds whole lines.
    pub fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.size >= self.file_size_max {
            self.rotate();
        }
        self.file.write_all(lines)?;
        self.size += lines.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) {
        let Ok((file, size)) = open_file(&self.folder, self.number + 1) else { return };
        (self.file, self.size) = (file, size);
        self.number += 1;
        for number in file_numbers(&self.folder) {
            if number + FILES_MAX <= self.number {
                let _ = fs::remove_file(file_path(&self.folder, number));
            }
        }
    }
}

fn open_file(folder: &Path, number: u64) -> io::Result<(File, u64)> {
    let mut options = OpenOptions::new();
    let options = options.append(true).create(true).mode(0o600);
    let file = options.open(file_path(folder, number))?;
    let size = file.metadata()?.len();
    Ok((file, size))
}
