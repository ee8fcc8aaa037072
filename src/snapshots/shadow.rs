//! The shadow is a local directory with copies of the files that are being written. It is kept
//! between snapshots, so that only the blocks that differ have to be written again.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use raptor_sys::files::{create_directory, open_or_create};

use crate::chunks::{chunk_length, next_extent};
use crate::error::SnapshotError;
use crate::files::id_of;
use crate::repository::CHUNK_SIZE;
use crate::room::{SpaceGuard, free_bytes};

pub(crate) struct ShadowDirectory {
    directory: PathBuf,
    space_guard: SpaceGuard,
    new_block: Vec<u8>,
    old_block: Vec<u8>,
}

/// The two possible locations of a volume's shadow directory: in the scratch directory, or beside
/// the volume.
pub(crate) struct ShadowLocations {
    in_scratch: PathBuf,
    beside_volume: Option<PathBuf>,
}

impl ShadowLocations {
    pub(crate) fn new(scratch: &Path, name: &str, volume: &Path) -> Self {
        // Docker and Podman keep a volume in `NAME/_data`, and delete all of `NAME` with it. Two
        // apps can share a volume, so each scratch directory has its own shadow there.
        let mut beside_volume = None;
        if volume.ends_with(Path::new(name).join("_data")) {
            let user = id_of(scratch.as_os_str().as_bytes());
            beside_volume = Some(volume.with_file_name(format!("raptor-shadow-{user:.16}")));
        }
        Self { in_scratch: scratch.join("shadow"), beside_volume }
    }

    /// Creates the shadow directory: beside the volume if that is on another disk with more free
    /// space, and otherwise in the scratch directory.
    pub(crate) fn create_shadow(&self) -> Result<ShadowDirectory, SnapshotError> {
        let mut directory = &self.in_scratch;
        create_directory(directory)
            .map_err(|error| SnapshotError::file("create", directory)(error.source))?;

        let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
        let space =
            |disk: &Path, shadow: &Path| free_bytes(disk).saturating_add(used_bytes(shadow));
        if let Some(beside) = &self.beside_volume
            && let Some(disk) = beside.parent()
            && device(disk) != device(directory)
            && space(disk, beside) > space(directory, directory)
            && create_directory(beside).is_ok()
        {
            directory = beside;
        }

        Ok(ShadowDirectory {
            directory: directory.clone(),
            space_guard: SpaceGuard::for_path(directory),
            new_block: vec![0; CHUNK_SIZE],
            old_block: vec![0; CHUNK_SIZE],
        })
    }

    pub(crate) fn remove_older(&self, age: Duration) {
        remove_older(&self.in_scratch, age);
        if let Some(directory) = &self.beside_volume {
            remove_older(directory, age);
        }
    }
}

/// Returns the disk usage of a shadow directory, in bytes. It counts as free space when the
/// directory's disk is chosen, because the choice would otherwise alternate between similar disks.
fn used_bytes(shadow: &Path) -> u64 {
    let files = fs::read_dir(shadow).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|found| found.blocks() * 512).sum()
}

impl ShadowDirectory {
    /// Returns the path of the shadow's copy of the volume file `path`.
    pub(crate) fn path_of_copy(&self, path: &Path) -> PathBuf {
        self.directory.join(id_of(path.as_os_str().as_bytes()))
    }

    /// Makes the shadow's copy equal to the first `length` bytes of `source`. Ranges that are holes
    /// in both files are not read.
    pub(crate) fn update_copy(
        &mut self,
        path: &Path,
        source: &File,
        length: u64,
    ) -> Result<(), SnapshotError> {
        let copy_path = self.path_of_copy(path);
        let failed = || SnapshotError::file("write", &copy_path);
        let copy = open_or_create(&copy_path).map_err(failed())?;
        copy.set_len(length).map_err(failed())?;
        copy.set_modified(SystemTime::now()).map_err(failed())?;

        // The copy may still have data where the source now has a hole.
        let mut extents = [0..0, 0..0];
        let mut offset = 0;
        while offset < length {
            for (extent, file) in extents.iter_mut().zip([source, &copy]) {
                if extent.end <= offset {
                    *extent = next_extent(file, offset..length);
                }
            }
            let [in_source, in_copy] = &extents;
            let next = if in_source.start <= in_copy.start { in_source } else { in_copy };
            self.copy_range(path, source, &copy, next.start.max(offset)..next.end)?;
            offset = next.end;
        }
        Ok(())
    }

    fn copy_range(
        &mut self,
        path: &Path,
        source: &File,
        copy: &File,
        range: Range<u64>,
    ) -> Result<(), SnapshotError> {
        let failed = || SnapshotError::file("write to", &self.directory);
        for offset in range.clone().step_by(CHUNK_SIZE) {
            let length = chunk_length(offset..range.end);
            let new = &mut self.new_block[..length];
            match source.read_exact_at(new, offset) {
                // The file was truncated. That has changed its stamp, so this copy will not be
                // used.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                read => read.map_err(SnapshotError::file("read", path))?,
            }

            let old = &mut self.old_block[..length];
            copy.read_exact_at(old, offset).map_err(failed())?;
            if new != old {
                self.space_guard.account_for_write(length)?;
                copy.write_all_at(new, offset).map_err(failed())?;
            }
        }
        Ok(())
    }
}

/// Recursively deletes the files that have not been modified for `age`. Errors are ignored, as all
/// are only caches.
pub(crate) fn remove_older(directory: &Path, age: Duration) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(found) = entry.metadata() else { continue };
        if found.is_dir() {
            remove_older(&entry.path(), age);
        } else if found.modified().is_ok_and(|at| !at.elapsed().is_ok_and(|since| since < age)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
