//! The journal's file: records as the document has them, appended, and written anew when many are dropped.
//! Every call waits for the disk.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raptor_model::{ClusterId, Timestamp};
use raptor_sys::disk::{Flush, flush};
use raptor_sys::files::{
    FileError, create_folder, open_or_create, read_bounded, sync_folder, write_atomic,
};

use crate::document::store::record::{FRAME_LENGTH, ScannedRecord, put, record_at};
use crate::journal::event::{SIGNED_SIZE_MAX, hash};
use crate::journal::{Entry, EventKey, Journal, SIZE_MAX, SignedEvent};

const EVENT: u8 = 1;

/// The file is written anew when dropped events take this much, and a quarter of what the others take.
const WASTE_MIN: usize = 64 * 1024;

#[derive(Debug)]
pub struct JournalStore {
    folder: PathBuf,
    path: PathBuf,
    /// Names the user events whose hooks were started. It is a file of its own: lost events come back from
    /// other members, and their hooks must not run again.
    handled_path: PathBuf,
    journal: Journal,
    /// Bytes up to the end of the last complete record.
    length: usize,
    must_rewrite: bool,
    has_found_damage: bool,
}

impl JournalStore {
    /// Writes nothing, so it works on a full disk. Damage to a record costs that one.
    pub fn open(folder: &Path, cluster: ClusterId) -> Result<Self, FileError> {
        // A crash may have left the temporary file of a rewrite.
        for file in fs::read_dir(folder).into_iter().flatten().flatten() {
            if file.file_name().as_encoded_bytes().starts_with(b".") {
                let _ = fs::remove_file(file.path());
            }
        }
        let path = folder.join(format!("events-{cluster}"));
        let handled_path = folder.join(format!("handled-{cluster}"));
        let bytes = read_or_empty(&path)?;
        let (mut journal, mut place, mut length) = (Journal::default(), 0, 0);
        let handled = read_or_empty(&handled_path)?;
        journal.handled.extend(handled.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id)));
        let mut is_damaged = false;
        while place < bytes.len() {
            // Asking for a record at each byte of a hole would take very long.
            if bytes[place..].starts_with(&[0; 8]) {
                place += 1;
                continue;
            }
            match record_at(&bytes, place) {
                ScannedRecord::Record { kind, content, end } => {
                    if let (EVENT, Ok(event)) = (kind, SignedEvent::decode(content)) {
                        journal.insert(&event, offset(place));
                    }
                    is_damaged |= place > length;
                    (place, length) = (end, end);
                }
                ScannedRecord::CutOff => break,
                ScannedRecord::Damaged => (place, is_damaged) = (place + 1, true),
            }
        }
        journal.trim();
        let (folder, must_rewrite) = (folder.to_owned(), is_damaged);
        Ok(Self {
            folder,
            path,
            handled_path,
            journal,
            length,
            must_rewrite,
            has_found_damage: is_damaged,
        })
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// True if records were lost since the last call.
    pub fn take_damage(&mut self) -> bool {
        std::mem::take(&mut self.has_found_damage)
    }

    /// Returns those of the `events` that are within the bounds. After an error none is in the journal.
    pub fn add(&mut self, mut events: Vec<SignedEvent>) -> Result<Vec<SignedEvent>, FileError> {
        if events.is_empty() {
            return Ok(events);
        }
        self.compact()?;
        let (mut records, mut offsets) = (Vec::new(), Vec::new());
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

    /// Events that were dropped meanwhile are left out. Damaged ones are dropped, so that they come again.
    pub fn read(&mut self, keys: &[EventKey]) -> Result<Vec<SignedEvent>, FileError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let file = self.file()?;
        let (mut events, mut damaged) = (Vec::new(), BTreeSet::new());
        for entry in keys.iter().filter_map(|key| self.journal.entry(key)) {
            match read_event(&file, entry).map_err(FileError::new("read", &self.path))? {
                Some(event) => events.push(event),
                None => drop(damaged.insert(entry.hash)),
            }
        }
        self.drop_damaged(&damaged);
        Ok(events)
    }

    /// After this, [`Journal::next_unhandled`] never returns an event with that id again.
    pub fn mark_handled(&mut self, id: &str) -> Result<(), FileError> {
        let id = hash(id.as_bytes());
        self.journal.forget_handled();
        let ids = self.journal.handled.iter().chain([&id]);
        let bytes: Vec<u8> = ids.flat_map(|id| id.to_le_bytes()).collect();
        write_atomic(&self.handled_path, &bytes)?;
        self.journal.handled.push(id);
        Ok(())
    }

    /// Drops the events before `cutoff`, also from the disk.
    pub fn expire(&mut self, cutoff: Timestamp) -> Result<(), FileError> {
        self.must_rewrite |= self.journal.drop_where(|entry| entry.time < cutoff);
        self.compact()
    }

    /// Tries whether the disk would take an event.
    pub fn probe(&mut self) -> Result<(), FileError> {
        self.append(&[0; SIGNED_SIZE_MAX])?;
        // Zeros at the end of the file count as nothing.
        self.length -= SIGNED_SIZE_MAX;
        Ok(())
    }

    fn drop_damaged(&mut self, hashes: &BTreeSet<u64>) {
        if !hashes.is_empty() {
            self.journal.drop_where(|entry| hashes.contains(&entry.hash));
            (self.must_rewrite, self.has_found_damage) = (true, true);
        }
    }

    fn file(&self) -> Result<File, FileError> {
        if !self.path.exists() {
            create_folder(&self.folder)?;
            sync_folder(self.folder.parent().unwrap_or(&self.folder))?;
            write_atomic(&self.path, &[])?;
        }
        open_or_create(&self.path).map_err(FileError::new("open", &self.path))
    }

    fn append(&mut self, records: &[u8]) -> Result<(), FileError> {
        let (file, end) = (self.file()?, self.length as u64);
        // What follows the last complete record was never acknowledged.
        let written = file.set_len(end).and_then(|()| file.write_all_at(records, end));
        if let Err(error) = written.and_then(|()| flush(&file, Flush::Data)) {
            let _ = file.set_len(end);
            return Err(FileError::new("write", &self.path)(error));
        }
        self.length += records.len();
        Ok(())
    }

    fn compact(&mut self) -> Result<(), FileError> {
        let needed = self.journal.size() + self.journal.count() * FRAME_LENGTH;
        if !self.must_rewrite && self.length <= needed + WASTE_MIN.max(needed / 4) {
            return Ok(());
        }
        let file = self.file()?;
        let (mut bytes, mut offsets) = (Vec::with_capacity(needed), Vec::new());
        let mut damaged = BTreeSet::new();
        for (_, entry) in self.journal.entries(None) {
            offsets.push(offset(bytes.len()));
            match read_event(&file, entry).map_err(FileError::new("read", &self.path))? {
                Some(event) => put(&mut bytes, EVENT, event.bytes()),
                None => drop(damaged.insert(entry.hash)),
            }
        }
        // It may fail after the file was replaced. Then the old offsets count as damage.
        self.must_rewrite = true;
        write_atomic(&self.path, &bytes)?;
        let entries = self.journal.all_series_mut().flat_map(|series| &mut series.entries);
        for (entry, offset) in entries.zip(offsets) {
            entry.offset = offset;
        }
        self.drop_damaged(&damaged);
        (self.length, self.must_rewrite) = (bytes.len(), false);
        Ok(())
    }
}

fn read_or_empty(path: &Path) -> Result<Vec<u8>, FileError> {
    match read_bounded(path, 16 * SIZE_MAX as u64) {
        Err(error) if error.source.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

fn offset(place: usize) -> u32 {
    u32::try_from(place).unwrap_or(u32::MAX)
}

/// `None` if the record is damaged.
fn read_event(file: &File, entry: &Entry) -> io::Result<Option<SignedEvent>> {
    let mut record = vec![0; FRAME_LENGTH + entry.size as usize];
    match file.read_exact_at(&mut record, entry.offset.into()) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let event = SignedEvent::decode(&record[FRAME_LENGTH..]).ok();
    Ok(event.filter(|event| event.key().hash == entry.hash))
}
