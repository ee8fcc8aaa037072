//! Finds the files that may have changed, so that the other files need not be scanned while the
//! writers are paused.
//!
//! fanotify reports changes by inode, whichever name or mount was used. It does not report writes
//! through a memory mapping or asynchronous I/O. Those need an open file, though. If the file has
//! been closed and unmapped, fanotify has reported that. Otherwise [`open_inodes`] finds it among
//! the paused writers' files.
//!
//! Whenever the result could be incomplete it is `None`, and the caller looks at every file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raptor_sys::sync::lock;

/// How often to drain the event queue. The kernel queues 16,384 events, and merges repeated events
/// while they wait.
const READ_INTERVAL: Duration = Duration::from_millis(10);
const BUFFER_SIZE: usize = 256 << 10;
const EVENT_SIZE_MAX: usize = 1024;
const READS_MAX: usize = 100;

/// The maximum number of changes to remember. Events come from the whole file system, including
/// other volumes.
const CHANGES_MAX: usize = 100_000;

// From linux/fanotify.h.
const FAN_Q_OVERFLOW: u64 = 0x4000;
/// The mask of events that add or remove a name: `FAN_MOVED_FROM`, `FAN_MOVED_TO`, `FAN_CREATE` and
/// `FAN_DELETE`.
const NAME_EVENTS: u64 = 0x3C0;
const INFO_TYPE_DFID_NAME: u8 = 2;

// The types of file handles that start with the inode number, from linux/exportfs.h.
const FILEID_INO32_GEN: u32 = 1;
const FILEID_BTRFS_WITHOUT_PARENT: u32 = 0x4D;
const FILEID_INO64_GEN: u32 = 0x81;

/// The inodes and names that may have changed. It can include files that are unchanged or outside
/// the volume.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) inodes: BTreeSet<u64>,
    /// The names that were added or removed, keyed by the inode of their directory.
    pub(crate) names: BTreeMap<u64, BTreeSet<OsString>>,
    name_count: usize,
}

pub(crate) struct Watch(Arc<Mutex<EventQueue>>);

struct EventQueue {
    events: File,
    buffer: Vec<u8>,
    /// The changes since they were last taken, or `None` if events were lost.
    changes: Option<Changes>,
}

impl Watch {
    /// Watches the file system of `directory`. That needs root, Linux 5.9, and a suitable file
    /// system.
    pub(crate) fn start(directory: &OwnedFd) -> io::Result<Self> {
        // Nothing is known about the time before now, so the first result is `None`.
        let queue = EventQueue {
            events: subscribe(directory)?,
            buffer: vec![0; BUFFER_SIZE],
            changes: None,
        };
        let queue = Arc::new(Mutex::new(queue));

        let shared = Arc::downgrade(&queue);
        thread::Builder::new().spawn(move || {
            loop {
                thread::sleep(READ_INTERVAL);
                let Some(queue) = shared.upgrade() else { return };
                lock(&queue).drain();
            }
        })?;
        Ok(Self(queue))
    }

    /// Returns the changes since the previous call, or `None` if they are unknown, as on the first
    /// call.
    pub(crate) fn take_changes(&self) -> Option<Changes> {
        let mut queue = lock(&self.0);
        queue.drain();
        queue.changes.replace(Changes::default())
    }
}

#[cfg(target_os = "linux")]
fn subscribe(directory: &OwnedFd) -> io::Result<File> {
    use nix::libc::{FAN_REPORT_DFID_NAME, FAN_REPORT_FID, OVERLAYFS_SUPER_MAGIC};
    use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};

    // A mapping of a file in an overlay belongs to the file below it, whose events do not arrive
    // here.
    if i128::from(rustix::fs::fstatfs(directory)?.f_type) == i128::from(OVERLAYFS_SUPER_MAGIC) {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let reports = InitFlags::from_bits_retain(FAN_REPORT_FID | FAN_REPORT_DFID_NAME);
    let flags = InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | reports;
    let group = Fanotify::init(flags, EventFFlags::O_RDONLY)?;

    let events = MaskFlags::from_bits_retain(NAME_EVENTS)
        | MaskFlags::FAN_MODIFY
        | MaskFlags::FAN_ATTRIB
        | MaskFlags::FAN_CLOSE_WRITE
        | MaskFlags::FAN_DELETE_SELF
        | MaskFlags::FAN_MOVE_SELF
        | MaskFlags::FAN_ONDIR;
    let mark = MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_FILESYSTEM;
    group.mark(mark, events, directory, None::<&Path>)?;
    Ok(OwnedFd::from(group).into())
}

#[cfg(not(target_os = "linux"))]
fn subscribe(_directory: &OwnedFd) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

impl EventQueue {
    /// Reads all events that were queued before this call.
    fn drain(&mut self) {
        for _ in 0..READS_MAX {
            let length = match self.events.read(&mut self.buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => break,
            };
            if let Some(changes) = self.changes.take() {
                self.changes = changes.with_events(&self.buffer[..length]);
            }
            // Another event would have fitted, so the queue was empty.
            if length + EVENT_SIZE_MAX <= BUFFER_SIZE {
                return;
            }
        }
        self.changes = None;
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

impl Changes {
    /// Adds events, each a `struct fanotify_event_metadata` followed by records. See fanotify(7).
    fn with_events(mut self, mut events: &[u8]) -> Option<Self> {
        while !events.is_empty() {
            let length = u32::from_ne_bytes(field(events, 0)?);
            let event = events.split_off(..length as usize)?;
            let header_length = u16::from_ne_bytes(field(event, 6)?);
            let mask = u64::from_ne_bytes(field(event, 8)?);

            let mut records = event.get(header_length.into()..)?;
            if mask & FAN_Q_OVERFLOW != 0 || records.is_empty() {
                return None;
            }
            while !records.is_empty() {
                let length = u16::from_ne_bytes(field(records, 2)?);
                self.add_record(mask, records.split_off(..usize::from(length))?)?;
            }
        }

        if self.inodes.len() + self.name_count > CHANGES_MAX {
            return None;
        }
        Some(self)
    }

    /// Adds the inode and name from a `struct fanotify_event_info_fid`. Returns `None` if the
    /// record cannot be parsed.
    fn add_record(&mut self, mask: u64, record: &[u8]) -> Option<()> {
        let handle_length = u32::from_ne_bytes(field(record, 12)?);
        let handle_type = u32::from_ne_bytes(field(record, 16)?);
        let (handle, name) = record.get(20..)?.split_at_checked(handle_length as usize)?;
        let inode = match handle_type {
            FILEID_INO32_GEN => u32::from_ne_bytes(field(handle, 0)?).into(),
            FILEID_INO64_GEN | FILEID_BTRFS_WITHOUT_PARENT => u64::from_ne_bytes(field(handle, 0)?),
            _ => return None,
        };
        self.inodes.insert(inode);

        if record[0] == INFO_TYPE_DFID_NAME && mask & NAME_EVENTS != 0 {
            let name = OsStr::from_bytes(CStr::from_bytes_until_nul(name).ok()?.to_bytes());
            if self.names.entry(inode).or_default().insert(name.to_owned()) {
                self.name_count += 1;
            }
        }
        Some(())
    }
}

/// Returns the inodes of all files that these paused processes have open or mapped, on any file
/// system. Returns `None` if the list could be incomplete.
pub(crate) fn open_inodes(processes: &BTreeSet<i32>) -> Option<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    for pid in processes {
        let process = Path::new("/proc").join(pid.to_string());
        let maps = fs::read(process.join("maps")).ok()?;
        // If the main thread has exited, the files of the other threads are not listed here.
        if maps.is_empty() && fs::read_dir(process.join("task")).ok()?.count() > 1 {
            return None;
        }
        for line in String::from_utf8_lossy(&maps).lines() {
            inodes.insert(line.split_ascii_whitespace().nth(4)?.parse().ok()?);
        }

        for descriptor in fs::read_dir(process.join("fd")).ok()? {
            let descriptor = descriptor.ok()?;
            let target = fs::read_link(descriptor.path()).ok()?;
            if target.is_absolute() {
                inodes.insert(fs::metadata(descriptor.path()).ok()?.ino());
            } else if target == Path::new("anon_inode:[io_uring]") {
                // A file that is registered with a ring stays open without a descriptor.
                let ring =
                    fs::read_to_string(process.join("fdinfo").join(descriptor.file_name())).ok()?;
                if !ring.lines().any(|line| line == "UserFiles:\t0") {
                    return None;
                }
            }
        }
    }
    Some(inodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(mask: u64, handle_type: u32) -> Vec<u8> {
        let mut event = vec![0; 56];
        event[..4].copy_from_slice(&56_u32.to_ne_bytes());
        event[6..8].copy_from_slice(&24_u16.to_ne_bytes());
        event[8..16].copy_from_slice(&mask.to_ne_bytes());
        event[26..28].copy_from_slice(&32_u16.to_ne_bytes());
        event[36..40].copy_from_slice(&12_u32.to_ne_bytes());
        event[40..44].copy_from_slice(&handle_type.to_ne_bytes());
        event[44..52].copy_from_slice(&(7_u64 << 32).to_ne_bytes());
        event
    }

    #[test]
    fn lost_or_unknown_events_make_the_changes_unknown() {
        let parse = |events: &[u8]| Changes::default().with_events(events);
        let known = event(2, FILEID_INO64_GEN);
        assert_eq!(parse(&known).unwrap().inodes, [7 << 32].into());

        assert!(parse(&event(FAN_Q_OVERFLOW, FILEID_INO64_GEN)).is_none());
        assert!(parse(&event(2, 0xFB)).is_none());
        assert!(parse(&known[..50]).is_none());
        assert!(parse(&[0; 56]).is_none());
    }
}
