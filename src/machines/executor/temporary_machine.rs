//! Temporary machines, such as the one that an image is created from. Each has a record file in the home,
//! written before the machine is requested. The command keeps the file locked, so an unlocked file belongs to
//! a killed command.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use raptor_model::RequestId;
use raptor_sys::files::{create_folder, read_bounded};
use serde::{Deserialize, Serialize};

use crate::config::Home;
use crate::executor::MachineExecutor;
use crate::executor::destroy::{DestroyResult, destroy_instance};

const SIZE_MAX: u64 = 64 * 1024;

/// Limit of record files that are read at once.
const NOTES_MAX: usize = 256;

const DESTROY_STEP: &str = "destroy what a killed command left";

#[derive(Debug, Clone, Serialize, Deserialize)]
struct CleanupRecord {
    /// Version of the file format.
    version: u32,
    compute_type: String,
    request_id: RequestId,
}

/// A locked record file. If it is dropped without [`TemporaryMachine::forget`], the next command cleans up.
#[derive(Debug)]
pub(super) struct TemporaryMachine {
    path: PathBuf,
    _lock: File,
}

impl TemporaryMachine {
    /// Records a machine before it is requested. The file is locked before it gets its final name.
    pub(super) fn note(home: &Home, compute_type: &str, request_id: RequestId) -> Result<Self> {
        const STEP: &str = "record the machine request";
        let note = CleanupRecord { version: 1, compute_type: compute_type.to_owned(), request_id };
        let path = home.temporary_machine_file(request_id);
        let text = serde_json::to_vec_pretty(&note).context(STEP)?;
        create_folder(&home.temporary_machines_folder()).context(STEP)?;
        let begun = path.with_extension("new");
        let kept = || -> io::Result<File> {
            let mut file = OpenOptions::new()
                .create(true)
                .write(true)
                .truncate(true)
                .mode(0o600)
                .open(&begun)?;
            file.lock()?;
            file.write_all(&text)?;
            file.sync_all()?;
            fs::rename(&begun, &path)?;
            Ok(file)
        };
        let lock = kept().context(STEP)?;
        Ok(Self { path, _lock: lock })
    }

    /// The machine is destroyed, so its file is deleted.
    pub(super) fn forget(self) {
        // A leftover file is harmless: it leads to no machine.
        let _left = fs::remove_file(&self.path);
    }
}

/// The records of killed commands.
fn left(folder: &Path) -> Vec<(CleanupRecord, TemporaryMachine)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let paths = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.take(NOTES_MAX).filter_map(held).collect()
}

/// Locks and reads a record. `None` if another command has the lock or the file is not valid.
fn held(path: PathBuf) -> Option<(CleanupRecord, TemporaryMachine)> {
    let lock = File::open(&path).ok()?;
    lock.try_lock().ok()?;
    let note = serde_json::from_slice(&read_bounded(&path, SIZE_MAX).ok()?).ok()?;
    Some((note, TemporaryMachine { path, _lock: lock }))
}

impl MachineExecutor {
    /// Counts the temporary machines of killed commands that may still exist.
    pub fn count_leftovers(&self) -> usize {
        left(&self.home().temporary_machines_folder()).len()
    }

    /// Destroys the temporary machines of killed commands and returns their number.
    ///
    /// # Errors
    /// The first failure, after all were tried. Records of machines that could not be destroyed stay.
    pub async fn destroy_leftovers(&self) -> Result<usize> {
        let (mut count, mut first) = (0, None);
        for (note, temporary) in left(&self.home().temporary_machines_folder()) {
            match self.destroy_temporary(&note.compute_type, note.request_id).await {
                Ok(was_there) => {
                    count += usize::from(was_there);
                    temporary.forget();
                }
                Err(failure) => _ = first.get_or_insert(failure),
            }
        }
        first.map_or(Ok(count), Err)
    }

    /// Destroys the machine of a request. Returns false if there was none.
    pub(super) async fn destroy_temporary(
        &self,
        compute_type: &str,
        request_id: RequestId,
    ) -> Result<bool> {
        let compute = self.compute(compute_type)?;
        let gone = destroy_instance(compute.as_ref(), request_id, None).await;
        Ok(gone.context(DESTROY_STEP)? == DestroyResult::Destroyed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_record_in_use_is_not_reported_as_left_over() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::new(folder.path());
        assert!(left(&home.temporary_machines_folder()).is_empty());
        let (one, two) = (RequestId::from_bytes([1; 10]), RequestId::from_bytes([2; 10]));
        let held = TemporaryMachine::note(&home, "docker", one).unwrap();
        drop(TemporaryMachine::note(&home, "docker", two).unwrap());
        fs::write(home.temporary_machines_folder().join("torn.json"), "{").unwrap();
        let found = left(&home.temporary_machines_folder());
        assert_eq!(found.iter().map(|(note, _)| note.request_id).collect::<Vec<_>>(), [two]);
        for (_, temporary) in found {
            temporary.forget();
        }
        assert!(left(&home.temporary_machines_folder()).is_empty());
        drop(held);
        assert_eq!(left(&home.temporary_machines_folder()).len(), 1);
    }
}
