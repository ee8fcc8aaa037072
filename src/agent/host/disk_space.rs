//! Measures the free space of a file system.

use std::path::{Path, PathBuf};

use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};

use crate::process::file_job::FileJob;

/// The free bytes and the size of the disk with `path`. None if this user cannot see it.
pub(crate) async fn space(path: &Path) -> Option<(u64, u64)> {
    let path = path.to_owned();
    spawn_blocking(move || read_space(&path)).await.ok()?
}

fn read_space(path: &Path) -> Option<(u64, u64)> {
    let disk = raptor_sys::disk::space(path)?;
    let has_no_files_left = disk.free_files.is_some_and(|files| files < FREE_FILES_MIN);
    let free = if has_no_files_left { 0 } else { disk.free_bytes };
    (disk.total_bytes > 0).then_some((free, disk.total_bytes))
}

/// Like [`space`], for a path that the sandbox hides.
#[derive(Serialize, Deserialize)]
pub(crate) struct MeasureSpace(pub(crate) PathBuf);

impl FileJob for MeasureSpace {
    const NAME: &'static str = "measure-space";
    type Output = Option<(u64, u64)>;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(read_space(&self.0))
    }
}

/// With fewer, a change of the document cannot be written.
const FREE_FILES_MIN: u64 = 16;
