//! Inspects the original [host directories](raptor_model::host_directory) on this member, and finds
//! the stored copies that replace them.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raptor_machines::config::Home;
use raptor_model::host_directory::{FILE_ENTRY, path_below, storage_name};
use raptor_model::service::MountSource;
use raptor_model::{AppRecord, NodeId, ServiceSpec};
use raptor_planner::services::host_directories::stored_directory_for;
use raptor_snapshots::HostSource;
use raptor_sys::files::outermost_home;
use raptor_sys::mount_table::{FileSystemKind, MountTable};
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, FileJobError};
use crate::tasks::task_directories::TaskDirectories;

/// What a host directory looked like when it was last in order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Baseline {
    /// The mount points of the file systems that hold its files.
    pub(crate) mounts: BTreeSet<PathBuf>,
    pub(crate) has_files: bool,
}

/// The state of an original host directory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Original {
    Missing,
    /// A file system that had some of its files is no longer mounted here.
    Unmounted(PathBuf),
    /// It is on a network file system, or is neither a directory nor a regular file.
    Foreign,
    /// This member's user may not open it.
    Unreadable,
    Found(FoundOriginal),
}

/// An original host directory that can be read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FoundOriginal {
    /// The real path of the directory, or of the parent of a single file.
    pub(crate) directory: PathBuf,
    pub(crate) source: HostSource,
    pub(crate) state: Baseline,
    /// A mount point or a directory of raptor that is inside it, and that no restore may replace.
    pub(crate) obstacle: Option<PathBuf>,
}

impl FoundOriginal {
    /// Returns whether all files have disappeared since `baseline`.
    pub(crate) fn is_emptied(&self, baseline: &Baseline) -> bool {
        baseline.has_files && !self.state.has_files
    }
}

/// The two directories that a restore creates in or beside an original.
pub(crate) struct RestoreDirectories {
    /// The name of the directory into which the snapshot is unpacked.
    pub(crate) unpacked: String,
    /// The name of the directory into which the replaced files are moved.
    pub(crate) replaced: String,
}

impl RestoreDirectories {
    pub(crate) fn of(path: &str) -> Self {
        let name = storage_name(path);
        Self {
            unpacked: format!(".raptor-unpacking.{name}"),
            replaced: format!(".raptor-replaced.{name}"),
        }
    }
}

/// Finds out the state of the original host directory at `path`.
#[derive(Serialize, Deserialize)]
pub(crate) struct InspectOriginal {
    pub(crate) home: PathBuf,
    pub(crate) path: String,
    /// The [`Baseline::mounts`] that must still exist.
    pub(crate) mounts: BTreeSet<PathBuf>,
}

impl FileJob for InspectOriginal {
    const NAME: &'static str = "inspect-original";
    type Output = Original;

    fn perform(self) -> anyhow::Result<Self::Output> {
        match self.inspect(MountTable::read) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Ok(Original::Unreadable)
            }
            inspected => Ok(inspected?),
        }
    }
}

impl InspectOriginal {
    fn inspect(&self, read_mounts: impl Fn() -> MountTable) -> io::Result<Original> {
        let path = Path::new(&self.path);
        // A network file system can hang, so the table is asked before the path is touched.
        if is_on_network(&read_mounts(), path) {
            return Ok(Original::Foreign);
        }

        // The table is read again, because resolving the path may trigger an automount.
        let real = path.canonicalize();
        let table = read_mounts();
        if let Some(lost) = self.mounts.iter().find(|point| !table.is_mount_point(point)) {
            return Ok(Original::Unmounted(lost.clone()));
        }
        let real = match real {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Original::Missing),
            real => real?,
        };
        if is_on_network(&table, &real) {
            return Ok(Original::Foreign);
        }

        let metadata = fs::symlink_metadata(&real)?;
        let mounts =
            table.containing(&real).map(|(point, _)| point.to_owned()).into_iter().collect();
        let found = if metadata.is_dir() {
            self.describe_directory(real.clone(), &metadata, mounts, &table)?
        } else if metadata.is_file() {
            describe_file(&real, &metadata, mounts)?
        } else {
            return Ok(Original::Foreign);
        };

        // Root reads the files, so no service may choose them by planting a link.
        TaskDirectories::load(&self.home)?.reject_planted_link(path)?;
        let again = fs::metadata(path)?;
        if (again.dev(), again.ino()) != (metadata.dev(), metadata.ino()) {
            return Err(io::Error::other(format!("{} has just been replaced", self.path)));
        }
        Ok(Original::Found(found))
    }

    fn describe_directory(
        &self,
        directory: PathBuf,
        metadata: &fs::Metadata,
        mut mounts: BTreeSet<PathBuf>,
        table: &MountTable,
    ) -> io::Result<FoundOriginal> {
        let mut skipped = Vec::new();
        let mut obstacle = None;
        for (point, kind) in table.below(&directory) {
            obstacle = Some(point.to_owned());
            if kind == FileSystemKind::Local {
                mounts.insert(point.to_owned());
            } else {
                skipped.push(point.to_owned());
            }
        }

        // A snapshot must contain neither the member's keys, nor the snapshots themselves.
        let private =
            [outermost_home(&self.home).to_owned(), Home::new(&self.home).snapshots_directory()];
        for path in private.iter().filter_map(|path| path.canonicalize().ok()) {
            if path == directory {
                return Err(io::Error::other(format!("{} belongs to raptor", self.path)));
            }
            if path.starts_with(&directory) {
                obstacle = Some(path.clone());
                skipped.push(path);
            }
        }

        let RestoreDirectories { unpacked, replaced } = RestoreDirectories::of(&self.path);
        let relative = skipped.iter().filter_map(|path| path.strip_prefix(&directory).ok());
        let mut excluded: Vec<PathBuf> = relative.map(Path::to_owned).collect();
        excluded.extend([unpacked.into(), replaced.into()]);

        let has_files = has_files(&directory, &excluded)?;
        let source =
            HostSource { device: metadata.dev(), inode: metadata.ino(), file: None, excluded };
        Ok(FoundOriginal { directory, source, state: Baseline { mounts, has_files }, obstacle })
    }
}

fn describe_file(
    file: &Path,
    metadata: &fs::Metadata,
    mounts: BTreeSet<PathBuf>,
) -> io::Result<FoundOriginal> {
    fs::File::open(file)?;
    let directory = file.parent().unwrap_or(file).to_owned();
    let parent = fs::metadata(&directory)?;
    let source = HostSource {
        device: parent.dev(),
        inode: parent.ino(),
        file: file.file_name().map(PathBuf::from),
        excluded: Vec::new(),
    };
    let state = Baseline { mounts, has_files: metadata.len() > 0 };
    Ok(FoundOriginal { directory, source, state, obstacle: None })
}

/// Returns whether `directory` contains anything but directories, apart from the `excluded` paths.
/// Many apps create their subdirectories again when they find them missing.
fn has_files(directory: &Path, excluded: &[PathBuf]) -> io::Result<bool> {
    fs::read_dir(directory)?;
    let is_included = |entry: &walkdir::DirEntry| {
        let relative = entry.path().strip_prefix(directory).unwrap_or(entry.path());
        !excluded.iter().any(|path| path == relative)
    };
    let mut entries = walkdir::WalkDir::new(directory).into_iter().filter_entry(is_included);
    // A directory that cannot be read may have files.
    Ok(entries.any(|entry| !entry.is_ok_and(|entry| entry.file_type().is_dir())))
}

/// Returns those of its paths that are on a network file system, or are neither a directory nor a
/// regular file.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindForeignPaths(pub(crate) BTreeSet<String>);

impl FileJob for FindForeignPaths {
    const NAME: &'static str = "find-foreign-paths";
    type Output = BTreeSet<String>;

    fn perform(mut self) -> anyhow::Result<Self::Output> {
        let table = MountTable::read();
        self.0.retain(|path| {
            let path = Path::new(path);
            is_on_network(&table, path)
                || path.canonicalize().is_ok_and(|real| {
                    is_on_network(&table, &real) || !(real.is_dir() || real.is_file())
                })
        });
        Ok(self.0)
    }
}

fn is_on_network(table: &MountTable, path: &Path) -> bool {
    table.containing(path).is_some_and(|(_, kind)| kind == FileSystemKind::Network)
}

/// Returns whether the unpacked volume in `directory` stands for a single file.
pub(crate) fn holds_single_file(directory: &Path) -> bool {
    fs::symlink_metadata(directory.join(FILE_ENTRY)).is_ok_and(|found| found.is_file())
        && fs::read_dir(directory).is_ok_and(|entries| entries.take(2).count() == 1)
}

/// Returns those of its stored directories that stand for a single file.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindSingleFiles(BTreeSet<PathBuf>);

impl FileJob for FindSingleFiles {
    const NAME: &'static str = "find-single-files";
    type Output = BTreeSet<PathBuf>;

    fn perform(mut self) -> anyhow::Result<Self::Output> {
        self.0.retain(|directory| holds_single_file(directory));
        Ok(self.0)
    }
}

/// The place in raptor's storage that a task mounts instead of a host path.
#[derive(Debug, Clone)]
pub(crate) struct StoredPath {
    /// The name of the host directory that contains the path.
    pub(crate) volume: String,
    /// The path within that directory, which is empty for the directory itself.
    pub(crate) subpath: String,
    pub(crate) is_file: bool,
    /// The absolute path on this member.
    pub(crate) location: String,
}

/// The stored places of the host paths of an app, by host path.
pub(crate) type StoredPaths = BTreeMap<String, StoredPath>;

/// Finds the host paths of `services` whose files are stored in `volumes`, the directory of this
/// member's volumes.
pub(crate) async fn find_stored_paths<'a>(
    volumes: &Path,
    record: &AppRecord,
    me: NodeId,
    services: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<StoredPaths, FileJobError> {
    let mut names = BTreeMap::new();
    for mount in services.flat_map(|service| &service.mounts) {
        if let MountSource::HostPath { path } = &mount.source
            && let Some(name) = stored_directory_for(record, me, path)
        {
            names.insert(path, name);
        }
    }
    if names.is_empty() {
        return Ok(StoredPaths::new());
    }

    let directory_of = |name: &str| volumes.join(storage_name(name));
    let files = FindSingleFiles(names.values().copied().map(directory_of).collect()).run().await?;

    let mut stored = StoredPaths::new();
    for (path, name) in names {
        let directory = directory_of(name);
        let subpath = path_below(name, path).unwrap_or_default();
        let is_file = subpath.is_empty() && files.contains(&directory);
        let location = match subpath {
            "" if is_file => directory.join(FILE_ENTRY),
            "" => directory,
            _ => directory.join(subpath),
        };
        let place = StoredPath {
            volume: name.to_owned(),
            subpath: subpath.to_owned(),
            is_file,
            location: location.display().to_string(),
        };
        stored.insert(path.clone(), place);
    }
    Ok(stored)
}

/// Makes `service` mount the `stored` places instead of their host paths.
pub(crate) fn redirect_mounts(service: &mut ServiceSpec, stored: &StoredPaths) {
    for mount in &mut service.mounts {
        if let MountSource::HostPath { path } = &mut mount.source
            && let Some(place) = stored.get(path)
        {
            path.clone_from(&place.location);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture(tempfile::TempDir);

    impl Fixture {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join("photos/2026")).unwrap();
            fs::create_dir(root.path().join("home")).unwrap();
            Self(root)
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().canonicalize().unwrap().join(name)
        }

        /// Inspects `name` with the file systems `mounted` as pairs of a path and a type.
        fn inspect(&self, name: &str, expected: &[&str], mounted: &[(&str, &str)]) -> Original {
            let line = |(name, kind): &(&str, &str)| {
                format!("2 1 8:1 / {} rw - {kind} disk rw\n", self.path(name).display())
            };
            let table: String = mounted.iter().map(line).collect();
            let job = InspectOriginal {
                home: self.path("home"),
                path: self.path(name).components().collect::<PathBuf>().display().to_string(),
                mounts: expected.iter().map(|name| self.path(name)).collect(),
            };
            job.inspect(|| MountTable::parse(&format!("1 0 8:0 / / rw - ext4 a rw\n{table}")))
                .unwrap()
        }

        fn found(&self, name: &str, mounted: &[(&str, &str)]) -> FoundOriginal {
            match self.inspect(name, &[], mounted) {
                Original::Found(found) => found,
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn directory_with_only_subdirectories_counts_as_emptied() {
        let fixture = Fixture::new();
        fs::write(fixture.path("photos/2026/a.jpg"), "").unwrap();
        let baseline = fixture.found("photos", &[]).state;
        assert!(!fixture.found("photos", &[]).is_emptied(&baseline));

        fs::remove_file(fixture.path("photos/2026/a.jpg")).unwrap();
        assert!(fixture.found("photos", &[]).is_emptied(&baseline));
    }

    #[test]
    fn disk_below_the_directory_must_stay_mounted() {
        let fixture = Fixture::new();
        let disk = [("photos/2026", "xfs")];
        assert!(fixture.found("photos", &disk).state.mounts.contains(&fixture.path("photos/2026")));

        for mounted in [&[][..], &[("photos/2026", "autofs")]] {
            let state = fixture.inspect("photos", &["photos/2026"], mounted);
            assert!(matches!(state, Original::Unmounted(_)), "{state:?}");
        }
    }

    #[test]
    fn shares_sockets_and_the_home_of_raptor_are_not_data() {
        let fixture = Fixture::new();
        std::os::unix::fs::symlink("photos/2026", fixture.path("link")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(fixture.path("control")).unwrap();
        for name in ["photos", "photos/2026", "link", "control"] {
            let state = fixture.inspect(name, &[], &[("photos", "nfs4")]);
            assert!(matches!(state, Original::Foreign), "{name}: {state:?}");
        }

        let excluded = fixture.found("", &[("photos/2026", "cifs")]).source.excluded;
        assert_eq!(excluded[..2], ["photos/2026", "home"].map(PathBuf::from));
    }
}
