//! Stores the document's change history in rotating files, with one line for each write, oldest
//! first.
//!
//! A line consists of a CRC-32 in hexadecimal, a space, and the [`HistoryEntry`] as JSON that the
//! checksum covers. Nothing waits for these files to reach the disk, and the document never depends
//! on them.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::Timestamp;
use raptor_sys::files::{FileError, create_directory, open_or_create};

use crate::document::history::HistoryEntry;

/// The number of files over which the size limit is divided. The oldest file is removed as a whole.
const FILE_COUNT: u64 = 8;

/// The limits on how much of the document's history is kept on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The approximate maximum size of all history files together.
    pub bytes: u64,
    /// The time since its last write after which a history file is removed.
    pub age: Duration,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { bytes: 4 * 1024 * 1024, age: Duration::from_secs(30 * 24 * 60 * 60) }
    }
}

/// Appends entries to the document's history files, and rotates those files.
#[derive(Debug)]
pub struct HistoryWriter {
    directory: PathBuf,
    limits: HistoryLimits,
    /// The number in the name of the current file.
    number: u64,
    file: Option<File>,
    length: u64,
}

impl HistoryWriter {
    /// Creates a writer that continues the history in `directory`. The directory need not exist
    /// yet.
    pub fn new(directory: &Path, limits: HistoryLimits) -> Self {
        let number = numbers(directory).last().copied().unwrap_or(1);
        Self { directory: directory.to_owned(), limits, number, file: None, length: 0 }
    }

    /// Appends `entries` to the history, and removes the files that exceed the limits.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be created or written. Some of the entries may then be missing.
    pub fn append(&mut self, entries: &[HistoryEntry], now: Timestamp) -> Result<(), FileError> {
        for entry in entries {
            let json = serde_json::to_string(entry).unwrap_or_default();
            let line = format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()));
            let mut file = match self.file.take() {
                Some(file) if self.length < self.limits.bytes / FILE_COUNT => file,
                _ => self.open(now)?,
            };
            let path = path_of(&self.directory, self.number);
            file.write_all(line.as_bytes()).map_err(FileError::new("write", &path))?;
            self.length += line.len() as u64;
            self.file = Some(file);
        }
        Ok(())
    }

    /// Opens the newest file for appending, or starts the next file if the newest is full. Also
    /// removes outdated files.
    fn open(&mut self, now: Timestamp) -> Result<File, FileError> {
        create_directory(&self.directory)?;
        let length = |path: &Path| fs::metadata(path).map_or(0, |found| found.len());
        if length(&path_of(&self.directory, self.number)) >= self.limits.bytes / FILE_COUNT {
            self.number += 1;
        }
        let path = path_of(&self.directory, self.number);
        let mut file = open_or_create(&path).map_err(FileError::new("open", &path))?;
        self.length = length(&path);

        file.seek(SeekFrom::End(0)).map_err(FileError::new("write", &path))?;
        if self.length > 0 {
            // The last line may be incomplete, so start a new line.
            file.write_all(b"\n").map_err(FileError::new("write", &path))?;
        }

        for number in numbers(&self.directory).into_iter().filter(|number| *number < self.number) {
            let path = path_of(&self.directory, number);
            let written = fs::metadata(&path).and_then(|found| found.modified());
            let is_old = written.is_ok_and(|at| now.since(at.into()) > self.limits.age);
            if number + FILE_COUNT <= self.number || is_old {
                // A file that cannot be removed only takes space.
                let _ = fs::remove_file(path);
            }
        }
        Ok(file)
    }
}

/// Returns the newest `limit` entries for which `is_wanted` holds, newest first.
pub fn read_history(
    directory: &Path,
    limit: usize,
    is_wanted: impl Fn(&HistoryEntry) -> bool,
) -> Vec<HistoryEntry> {
    let mut entries = Vec::new();
    for number in numbers(directory).into_iter().rev() {
        if entries.len() >= limit {
            break;
        }
        let text = fs::read(path_of(directory, number)).unwrap_or_default();
        let lines = text.split(|byte| *byte == b'\n').rev();
        entries.extend(lines.filter_map(parse).filter(&is_wanted).take(limit - entries.len()));
    }
    entries
}

/// Returns the history entry whose id starts with `id`. Returns `None` if `id` is empty, or if no
/// write or several writes match.
pub fn find_entry(directory: &Path, id: &str) -> Option<HistoryEntry> {
    if id.is_empty() {
        return None;
    }

    let mut found =
        read_history(directory, usize::MAX, |entry| entry.id.starts_with(id)).into_iter();
    let first = found.next()?;
    if found.all(|other| other.id == first.id) { Some(first) } else { None }
}

/// Parses one line of a history file. Returns `None` if the line is damaged.
fn parse(line: &[u8]) -> Option<HistoryEntry> {
    let (checksum, json) = line.split_at_checked(9)?;
    let checksum = std::str::from_utf8(checksum.strip_suffix(b" ")?).ok()?;
    if u32::from_str_radix(checksum, 16).ok()? != crc32fast::hash(json) {
        return None;
    }
    serde_json::from_slice(json).ok()
}

fn path_of(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("history-{number}"))
}

/// Returns the numbers of the history files in `directory`, oldest first.
fn numbers(directory: &Path) -> Vec<u64> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let number =
        |entry: fs::DirEntry| entry.file_name().to_str()?.strip_prefix("history-")?.parse().ok();
    let mut numbers: Vec<u64> = entries.filter_map(number).collect();
    numbers.sort_unstable();
    numbers
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::document::history::{RecordedChange, RecordedValue};

    fn entry(number: u64) -> HistoryEntry {
        HistoryEntry {
            id: format!("{number:032x}"),
            author: key(1).node_id(),
            time: Timestamp::from_millis(number),
            note: "why".to_owned(),
            changes: vec![RecordedChange {
                path: "config.a".to_owned(),
                before: RecordedValue::Nothing,
                after: RecordedValue::Json("1".to_owned()),
            }],
        }
    }

    #[test]
    fn the_newest_entries_stay_in_bounded_space() {
        let directory = tempfile::tempdir().unwrap();
        let limits = HistoryLimits { bytes: 16 * 1024, ..HistoryLimits::default() };
        let now = Timestamp::from(std::time::SystemTime::now());
        for number in 0..500 {
            // Use a new writer each time, as after a restart of the agent.
            let mut writer = HistoryWriter::new(directory.path(), limits);
            writer.append(&[entry(number)], now).unwrap();
        }
        let size: u64 = fs::read_dir(directory.path())
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len())
            .sum();
        assert!(size < 18 * 1024, "{size}");
        let newest = read_history(directory.path(), 3, |_| true);
        assert_eq!(newest, [entry(499), entry(498), entry(497)]);
        assert_eq!(find_entry(directory.path(), &entry(490).id), Some(entry(490)));
        assert_eq!(find_entry(directory.path(), "00"), None);
        // Opening a file removes the outdated files.
        let later = now.after(limits.age * 2);
        let mut writer = HistoryWriter::new(directory.path(), limits);
        writer.append(&[entry(500)], later).unwrap();
        assert!(read_history(directory.path(), usize::MAX, |_| true).len() < 10);
    }

    #[test]
    fn a_damaged_line_costs_that_line() {
        let directory = tempfile::tempdir().unwrap();
        let mut writer = HistoryWriter::new(directory.path(), HistoryLimits::default());
        writer.append(&[entry(1), entry(2), entry(3)], Timestamp::default()).unwrap();
        let path = path_of(directory.path(), 1);
        let content = fs::read(&path).unwrap();
        for index in 0..content.len() {
            let mut flipped = content.clone();
            flipped[index] ^= 1;
            fs::write(&path, &flipped).unwrap();
            assert!(!read_history(directory.path(), 9, |_| true).is_empty(), "byte {index}");
        }
    }
}
