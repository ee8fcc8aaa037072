//! Measures the sizes of volumes and host directories, within a time limit.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use raptor_planner::services::survey::DataSize;
use raptor_snapshots::size_without_holes;
use serde::{Deserialize, Serialize};

use crate::process::file_job::FileJob;

/// How long one job counts files. A command is waiting for the result.
const TIME_LIMIT: Duration = Duration::from_secs(4);

/// The size of a directory.
#[derive(Serialize, Deserialize)]
pub(crate) struct VolumeMeasurement {
    /// The total size of the files, without holes and with hard links counted once.
    pub(crate) size: DataSize,
    /// Whether the directory is known to contain only directories.
    pub(crate) is_empty: bool,
}

/// A job that measures the size of each directory, and returns the results in the same order.
#[derive(Serialize, Deserialize)]
pub(crate) struct MeasureDirectories(pub(crate) Vec<String>);

impl FileJob for MeasureDirectories {
    const NAME: &'static str = "measure-directories";
    type Output = Vec<VolumeMeasurement>;

    fn perform(self) -> anyhow::Result<Self::Output> {
        let deadline = Instant::now() + TIME_LIMIT;
        let mut measurements = Vec::new();
        for (index, directory) in self.0.iter().enumerate() {
            // A large directory must leave time for the others.
            let remaining = u32::try_from(self.0.len() - index)?;
            let limit = deadline.saturating_duration_since(Instant::now()) / remaining.min(2);
            measurements.push(measure_within(Path::new(directory), limit));
        }
        Ok(measurements)
    }
}

fn measure_within(directory: &Path, limit: Duration) -> VolumeMeasurement {
    let started = Instant::now();
    let mut size = DataSize::default();
    let mut has_files = false;
    let mut inodes = BTreeSet::new();

    for (count, entry) in walkdir::WalkDir::new(directory).into_iter().enumerate() {
        if count % 1000 == 999 && started.elapsed() > limit {
            size.is_lower_bound = true;
            break;
        }
        let Ok(metadata) = entry.and_then(|entry| entry.metadata()) else {
            size.is_lower_bound = true;
            continue;
        };

        // Links, empty files and files that are stored in their inodes have no size, but they are
        // data.
        has_files |= !metadata.is_dir();
        if metadata.is_file() && (metadata.nlink() == 1 || inodes.insert(metadata.ino())) {
            size.bytes += size_without_holes(metadata.len(), metadata.blocks());
        }
    }
    VolumeMeasurement { size, is_empty: !has_files && !size.is_lower_bound }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    fn measure(directory: &Path) -> VolumeMeasurement {
        measure_within(directory, Duration::MAX)
    }

    #[test]
    fn size_counts_the_bytes_of_all_files() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("a")).unwrap();
        fs::write(directory.path().join("a/b"), "four").unwrap();
        fs::write(directory.path().join("c"), "five!").unwrap();
        fs::hard_link(directory.path().join("c"), directory.path().join("link")).unwrap();
        File::create(directory.path().join("hole")).unwrap().set_len(1 << 30).unwrap();
        assert_eq!(measure(directory.path()).size, DataSize { bytes: 9, is_lower_bound: false });
        assert!(measure(&directory.path().join("none")).size.is_lower_bound);
    }

    #[test]
    fn volume_with_a_file_of_no_size_is_not_empty() {
        let directory = tempfile::tempdir().unwrap();
        assert!(measure(directory.path()).is_empty);

        fs::write(directory.path().join("flag"), "").unwrap();
        assert!(!measure(directory.path()).is_empty);
    }
}
