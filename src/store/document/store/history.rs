//! The history on disk: a ring of files with one line for each write, oldest first.
//!
//! A line is the crc32 of the rest in hexadecimal, a space, and a [`HistoryEntry`] as JSON. Nobody waits for
//! these files, and the document never needs them.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::Timestamp;
use raptor_sys::files::{FileError, create_folder, open_or_create};

use crate::document::history::HistoryEntry;

/// The limit is spread over this many files; the oldest is removed as a whole.
const FILES: u64 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    pub bytes: u64,
    pub age: Duration,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { bytes: 4 * 1024 * 1024, age: Duration::from_secs(30 * 24 * 60 * 60) }
    }
}

#[derive(Debug)]
pub struct HistoryWriter {
    folder: PathBuf,
    limits: HistoryLimits,
    number: u64,
    file: Option<File>,
    length: u64,
}

impl HistoryWriter {
    /// Continues the history in `folder`; it may be missing.
    pub fn new(folder: &Path, limits: HistoryLimits) -> Self {
        let number = numbers(folder).last().copied().unwrap_or(1);
        Self { folder: folder.to_owned(), limits, number, file: None, length: 0 }
    }

    /// Appends entries. Removes files that exceed the limits. After an error some entries may be missing.
    pub fn append(&mut self, entries: &[HistoryEntry], now: Timestamp) -> Result<(), FileError> {
        for entry in entries {
            let json = serde_json::to_string(entry).unwrap_or_default();
            let line = format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()));
            let mut file = match self.file.take() {
                Some(file) if self.length < self.limits.bytes / FILES => file,
                _ => self.open(now)?,
            };
            let path = path_of(&self.folder, self.number);
            file.write_all(line.as_bytes()).map_err(FileError::new("write", &path))?;
            self.length += line.len() as u64;
            self.file = Some(file);
        }
        Ok(())
    }

    /// Opens the newest file, or the next one when that is full.
    fn open(&mut self, now: Timestamp) -> Result<File, FileError> {
        create_folder(&self.folder)?;
        let length = |path: &Path| fs::metadata(path).map_or(0, |found| found.len());
        if length(&path_of(&self.folder, self.number)) >= self.limits.bytes / FILES {
            self.number += 1;
        }
        let path = path_of(&self.folder, self.number);
        let mut file = open_or_create(&path).map_err(FileError::new("open", &path))?;
        self.length = length(&path);
        let end = file.seek(SeekFrom::End(0)).map(drop);
        // The last line may be incomplete.
        let end = end.and_then(|()| if self.length > 0 { file.write_all(b"\n") } else { Ok(()) });
        end.map_err(FileError::new("write", &path))?;
        for number in numbers(&self.folder).into_iter().filter(|number| *number < self.number) {
            let path = path_of(&self.folder, number);
            let written = fs::metadata(&path).and_then(|found| found.modified());
            let is_old = written.is_ok_and(|at| now.since(at.into()) > self.limits.age);
            if number + FILES <= self.number || is_old {
                // A file that stays only takes space.
                let _ = fs::remove_file(path);
            }
        }
        Ok(file)
    }
}

/// Returns the newest `limit` entries for which `is_wanted` holds, newest first.
pub fn read_history(
    folder: &Path,
    limit: usize,
    is_wanted: impl Fn(&HistoryEntry) -> bool,
) -> Vec<HistoryEntry> {
    let mut entries = Vec::new();
    for number in numbers(folder).into_iter().rev() {
        if entries.len() >= limit {
            break;
        }
        let text = fs::read(path_of(folder, number)).unwrap_or_default();
        let lines = text.split(|byte| *byte == b'\n').rev();
        entries.extend(lines.filter_map(parse).filter(&is_wanted).take(limit - entries.len()));
    }
    entries
}

/// The entry whose id starts with `id`; none if there are several, or none.
pub fn find_entry(folder: &Path, id: &str) -> Option<HistoryEntry> {
    let mut found = read_history(folder, usize::MAX, |entry| entry.id.starts_with(id)).into_iter();
    let first = found.next().filter(|_| !id.is_empty())?;
    found.all(|other| other.id == first.id).then_some(first)
}

fn parse(line: &[u8]) -> Option<HistoryEntry> {
    let (checksum, json) = line.split_at_checked(9)?;
    let checksum = std::str::from_utf8(checksum.strip_suffix(b" ")?).ok()?;
    let is_sound = u32::from_str_radix(checksum, 16).ok()? == crc32fast::hash(json);
    is_sound.then(|| serde_json::from_slice(json).ok()).flatten()
}

fn path_of(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("history-{number}"))
}

fn numbers(folder: &Path) -> Vec<u64> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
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
        let folder = tempfile::tempdir().unwrap();
        let limits = HistoryLimits { bytes: 16 * 1024, ..HistoryLimits::default() };
        let now = Timestamp::from(std::time::SystemTime::now());
        for number in 0..500 {
            // A new writer each time: agents restart.
            let mut writer = HistoryWriter::new(folder.path(), limits);
            writer.append(&[entry(number)], now).unwrap();
        }
        let size: u64 = fs::read_dir(folder.path())
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len())
            .sum();
        assert!(size < 18 * 1024, "{size}");
        let newest = read_history(folder.path(), 3, |_| true);
        assert_eq!(newest, [entry(499), entry(498), entry(497)]);
        assert_eq!(find_entry(folder.path(), &entry(490).id), Some(entry(490)));
        assert_eq!(find_entry(folder.path(), "00"), None);
        // Old files go when a new one starts.
        let later = now.after(limits.age * 2);
        let mut writer = HistoryWriter::new(folder.path(), limits);
        writer.append(&[entry(500)], later).unwrap();
        assert!(read_history(folder.path(), usize::MAX, |_| true).len() < 10);
    }

    #[test]
    fn a_damaged_line_costs_that_line() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = HistoryWriter::new(folder.path(), HistoryLimits::default());
        writer.append(&[entry(1), entry(2), entry(3)], Timestamp::default()).unwrap();
        let path = path_of(folder.path(), 1);
        let content = fs::read(&path).unwrap();
        for index in 0..content.len() {
            let mut flipped = content.clone();
            flipped[index] ^= 1;
            fs::write(&path, &flipped).unwrap();
            assert!(!read_history(folder.path(), 9, |_| true).is_empty(), "byte {index}");
        }
    }
}
