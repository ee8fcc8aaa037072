//! Stores the journal's events in an append-only file, which is compacted when many events have
//! been dropped.
//!
//! The file has the same record format as the document's files. Every call blocks until the disk
//! has finished.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raptor_model::{ClusterId, Timestamp};
use raptor_sys::disk::{FlushScope, flush};
use raptor_sys::files::{
    FileError, create_directory, open_or_create, read_bounded, sync_directory, write_atomic,
};

use crate::document::store::record::{RECORD_HEADER_SIZE, ScannedRecord, put, record_at};
use crate::journal::event::{SIGNED_SIZE_MAX, hash};
use crate::journal::{Entry, EventKey, Journal, SIZE_MAX, SignedEvent};

/// The kind of a record that contains an event.
const EVENT: u8 = 1;

/// The minimum number of bytes that dropped events must take before the file is compacted. They
/// must also take a quarter as much as the remaining events.
const WASTE_MIN: usize = 64 * 1024;

/// The journal's file on disk, together with its index in memory.
#[derive(Debug)]
pub struct JournalStore {
    directory: PathBuf,
    path: PathBuf,
    /// The file with the hashed ids of the user events whose hooks were started. It is separate
    /// from the events, because lost events come back from other members, and their hooks must not
    /// run again.
    handled_path: PathBuf,
    journal: Journal,
    /// The offset of the end of the last complete record.
    length: usize,
    must_rewrite: bool,
    has_found_damage: bool,
}

impl JournalStore {
    /// Opens the journal of `cluster` in `directory`, and builds its index. Damaged records are
    /// skipped.
    ///
    /// This writes nothing, so it works on a full disk.
    ///
    /// # Errors
    ///
    /// Fails if an existing file cannot be read, or is implausibly large.
    pub fn open(directory: &Path, cluster: ClusterId) -> Result<Self, FileError> {
        // A crash may have left the temporary file of a rewrite.
        for file in fs::read_dir(directory).into_iter().flatten().flatten() {
            if file.file_name().as_encoded_bytes().starts_with(b".") {
                let _ = fs::remove_file(file.path());
            }
        }

        let path = directory.join(format!("events-{cluster}"));
        let handled_path = directory.join(format!("handled-{cluster}"));
        let bytes = read_or_empty(&path)?;
        let handled = read_or_empty(&handled_path)?;
        let mut journal = Journal::default();
        journal.handled.extend(handled.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id)));

        let mut position = 0;
        let mut length = 0;
        let mut is_damaged = false;
        while position < bytes.len() {
            // Skip runs of zeros, because looking for a record at each of their bytes would take
            // very long.
            if bytes[position..].starts_with(&[0; 8]) {
                position += 1;
                continue;
            }
            match record_at(&bytes, position) {
                ScannedRecord::Record { kind, content, end } => {
                    if let (EVENT, Ok(event)) = (kind, SignedEvent::decode(content)) {
                        journal.insert(&event, offset(position));
                    }
                    is_damaged |= position > length;
                    position = end;
                    length = end;
                }
                ScannedRecord::CutOff => break,
                ScannedRecord::Damaged => {
                    position += 1;
                    is_damaged = true;
                }
            }
        }
        journal.trim();

        Ok(Self {
            directory: directory.to_owned(),
            path,
            handled_path,
            journal,
            length,
            must_rewrite: is_damaged,
            has_found_damage: is_damaged,
        })
    }

    /// Returns the index of the stored events.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns whether damaged records have been found since the last call.
    pub fn take_damage(&mut self) -> bool {
        std::mem::take(&mut self.has_found_damage)
    }

    /// Appends `events` to the file and adds them to the index. Returns those that were not
    /// immediately dropped because of the journal's size limits.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be compacted or written. None of the events is then in the journal.
    pub fn add(&mut self, mut events: Vec<SignedEvent>) -> Result<Vec<SignedEvent>, FileError> {
        if events.is_empty() {
            return Ok(events);
        }
        self.compact()?;

        let mut records = Vec::new();
        let mut offsets = Vec::new();
        for event in &events {
            offsets.push(offset(self.length + records.len()));
            put(&mut records, EVENT, event.bytes());
        }
        self.append(&records)?;

        for (event, offset) in events.iter().zip(offsets) {
            self.journal.insert(event, offset);
        }
        self.journal.trim();
        events.retain(|event| self.journal.entry(&event.key()).is_some());
        Ok(events)
    }

    /// Reads the events with the given `keys` from disk, omitting those that have been dropped in
    /// the meantime.
    ///
    /// A damaged event is omitted and dropped from the index, so that the next sync fetches it
    /// again.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or read.
    pub fn read(&mut self, keys: &[EventKey]) -> Result<Vec<SignedEvent>, FileError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let file = self.file()?;
        let mut events = Vec::new();
        let mut damaged = BTreeSet::new();
        for entry in keys.iter().filter_map(|key| self.journal.entry(key)) {
            match read_event(&file, entry).map_err(FileError::new("read", &self.path))? {
                Some(event) => events.push(event),
                None => {
                    damaged.insert(entry.hash);
                }
            }
        }
        self.drop_damaged(&damaged);
        Ok(events)
    }

    /// Records on disk that the hooks of the user event `id` were started, so that
    /// [`Journal::next_unhandled`] does not return it again.
    ///
    /// # Errors
    ///
    /// Fails if the file of handled events cannot be written. The event then remains unhandled.
    pub fn mark_handled(&mut self, id: &str) -> Result<(), FileError> {
        let id = hash(id.as_bytes());
        self.journal.forget_handled();
        let ids = self.journal.handled.iter().chain([&id]);
        let bytes: Vec<u8> = ids.flat_map(|id| id.to_le_bytes()).collect();
        write_atomic(&self.handled_path, &bytes)?;
        self.journal.handled.push(id);
        Ok(())
    }

    /// Drops the events that are older than `cutoff` from the index and from the file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be rewritten. The events are still dropped from the index.
    pub fn expire(&mut self, cutoff: Timestamp) -> Result<(), FileError> {
        self.must_rewrite |= self.journal.drop_where(|entry| entry.time < cutoff);
        self.compact()
    }

    /// Checks that the disk can store another event, by appending zeros of the maximum size of an
    /// event.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written, for example because the disk is full.
    pub fn check_writable(&mut self) -> Result<(), FileError> {
        self.append(&[0; SIGNED_SIZE_MAX])?;
        // Zeros at the end of the file are ignored, and the next append overwrites them.
        self.length -= SIGNED_SIZE_MAX;
        Ok(())
    }

    fn drop_damaged(&mut self, hashes: &BTreeSet<u64>) {
        if !hashes.is_empty() {
            self.journal.drop_where(|entry| hashes.contains(&entry.hash));
            self.must_rewrite = true;
            self.has_found_damage = true;
        }
    }

    /// Opens the journal's file, and creates it and its directory if necessary.
    fn file(&self) -> Result<File, FileError> {
        if !self.path.exists() {
            create_directory(&self.directory)?;
            sync_directory(self.directory.parent().unwrap_or(&self.directory))?;
            write_atomic(&self.path, &[])?;
        }
        open_or_create(&self.path).map_err(FileError::new("open", &self.path))
    }

    fn append(&mut self, records: &[u8]) -> Result<(), FileError> {
        let file = self.file()?;
        let end = self.length as u64;
        // Any bytes after the last complete record were never acknowledged, so they can be
        // discarded.
        let written = file.set_len(end).and_then(|()| file.write_all_at(records, end));
        if let Err(error) = written.and_then(|()| flush(&file, FlushScope::Data)) {
            let _ = file.set_len(end);
            return Err(FileError::new("write", &self.path)(error));
        }
        self.length += records.len();
        Ok(())
    }

    /// Rewrites the file without the dropped events, if they waste enough space or if a rewrite is
    /// pending.
    fn compact(&mut self) -> Result<(), FileError> {
        let needed = self.journal.size() + self.journal.count() * RECORD_HEADER_SIZE;
        if !self.must_rewrite && self.length <= needed + WASTE_MIN.max(needed / 4) {
            return Ok(());
        }

        let file = self.file()?;
        let mut bytes = Vec::with_capacity(needed);
        let mut offsets = Vec::new();
        let mut damaged = BTreeSet::new();
        for (_, entry) in self.journal.entries(None) {
            offsets.push(offset(bytes.len()));
            match read_event(&file, entry).map_err(FileError::new("read", &self.path))? {
                Some(event) => put(&mut bytes, EVENT, event.bytes()),
                None => {
                    damaged.insert(entry.hash);
                }
            }
        }

        // The write may fail after it has replaced the file. The old offsets are then treated as
        // damage.
        self.must_rewrite = true;
        write_atomic(&self.path, &bytes)?;

        let entries = self.journal.all_series_mut().flat_map(|series| &mut series.entries);
        for (entry, offset) in entries.zip(offsets) {
            entry.offset = offset;
        }
        self.drop_damaged(&damaged);
        self.length = bytes.len();
        self.must_rewrite = false;
        Ok(())
    }
}

fn read_or_empty(path: &Path) -> Result<Vec<u8>, FileError> {
    match read_bounded(path, 16 * SIZE_MAX as u64) {
        Err(error) if error.source.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

fn offset(position: usize) -> u32 {
    u32::try_from(position).unwrap_or(u32::MAX)
}

/// Reads the event of `entry` from `file`. Returns `None` if its record is damaged.
fn read_event(file: &File, entry: &Entry) -> io::Result<Option<SignedEvent>> {
    let mut record = vec![0; RECORD_HEADER_SIZE + entry.size as usize];
    match file.read_exact_at(&mut record, entry.offset.into()) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let event = SignedEvent::decode(&record[RECORD_HEADER_SIZE..]).ok();
    Ok(event.filter(|event| event.key().hash == entry.hash))
}
