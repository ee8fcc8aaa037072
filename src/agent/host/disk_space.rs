//! Measures the free space of a file system.

use std::path::{Path, PathBuf};

use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};

use crate::process::file_job::FileJob;

/// The fewest free inodes with which a change of the document can still be written.
const FREE_FILES_MIN: u64 = 16;

/// Returns the free and the total bytes of the file system that contains `path`, or `None` if the
/// agent cannot see the path. A file system that has run out of inodes counts as full.
pub(crate) async fn free_and_total_bytes(path: &Path) -> Option<(u64, u64)> {
    let path = path.to_owned();
    spawn_blocking(move || read_space(&path)).await.ok()?
}

fn read_space(path: &Path) -> Option<(u64, u64)> {
    let disk = raptor_sys::disk::space(path)?;
    if disk.total_bytes == 0 {
        return None;
    }

    let has_no_files_left = disk.free_files.is_some_and(|files| files < FREE_FILES_MIN);
    let free = if has_no_files_left { 0 } else { disk.free_bytes };
    Some((free, disk.total_bytes))
}

/// Measures the free and the total bytes of a file system that the agent's sandbox hides.
#[derive(Serialize, Deserialize)]
pub(crate) struct MeasureSpace(pub(crate) PathBuf);

impl FileJob for MeasureSpace {
    const NAME: &'static str = "measure-space";
    type Output = Option<(u64, u64)>;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(read_space(&self.0))
    }
}
