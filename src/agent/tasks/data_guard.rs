//! Keeps a task from starting on empty data where it had data before.
//!
//! The member writes a *note* for each volume and writable host path that an app has used. A note
//! is a file called `HASH.APP.CREATED`, so it does not apply to a later app of the same name. The
//! note contains the volume's *identity*, which changes if the volume is deleted and recreated. The
//! identity of a Docker volume is a hash of its labels, and that of a directory is its inode and
//! creation time.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use raptor_api::VolumeDriver;
use raptor_machines::config::Home;
use raptor_machines::config::artefact_directory::digest_of;
use raptor_model::host_directory::storage_name;
use raptor_model::manifest::project_paths;
use raptor_model::service::{Mount, MountSource, Replicas, Runtime, VolumeSpec};
use raptor_model::shell::quote_for_hint;
use raptor_model::{AppName, AppRecord, DataKey, Labels, NodeId, TaskSpec, Timestamp};
use raptor_planner::services::volumes::{
    driver_change_error, mounted_host_directories, name_unnamed_volumes, project_volume_name,
    restore_marker_name,
};
use raptor_runtime::{TaskError, TaskRuntime};
use raptor_sys::async_fs;
use raptor_sys::files::{FileError, create_directory, sync_directory, write_atomic};
use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use crate::process::file_job::{FileJob, FileJobError};
use crate::tasks::host_directories::{
    Baseline, InspectOriginal, Original, StoredPath, StoredPaths, find_stored_paths,
    redirect_mounts,
};
use crate::tasks::runtime_watch::format_runtime_error;
use crate::tasks::task_directories::TaskDirectories;

/// The file that [`DataGuard::record_engine_use`] creates.
const ENGINE_MARKER: &str = "has-docker-volumes";

/// The mode that Docker gives to the missing source directory of a bind mount.
const PATH_MODE: u32 = 0o755;

/// The reason why a task must not start on its data, or the failure that prevented the check.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataError {
    #[error(
        "a restore of the volume {volume} has not finished: run `raptor volume restore` again, or accept \
         the current data with `raptor volume rm {}`",
        restore_marker_name(volume)
    )]
    UnfinishedRestore { volume: String },
    #[error(
        "the volume {volume} {state}: run `raptor volume recover {quoted}` to restore its copy, or \
         `raptor volume create {quoted}` to start again without it",
        state = if *is_replaced { "was replaced by another" } else { "is missing" },
        quoted = quote_for_hint(volume)
    )]
    VolumeLost { volume: String, is_replaced: bool },
    #[error("{}", driver_change_error(volume, *wants_docker))]
    DriverChanged { volume: String, wants_docker: bool },
    #[error(
        "{path} is missing on its member: restore it, or start with an empty directory by running `mkdir \
         -p {}` there",
        quote_for_hint(path)
    )]
    PathLost { path: String },
    #[error("{path} does not exist on its member: mount or create it there")]
    PathNotCreated { path: String },
    #[error(
        "{path} lacks the file system that was mounted at {}: mount it, or run `raptor volume create {}` \
         to go on without it",
        point.display(),
        quote_for_hint(path)
    )]
    Unmounted { path: String, point: PathBuf },
    #[error("{}", format_runtime_error(.0))]
    Runtime(TaskError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Job(#[from] FileJobError),
    #[error(transparent)]
    Interrupted(#[from] JoinError),
}

/// Records which volumes and host paths each app has used on this member, and detects when they are
/// lost.
#[derive(Debug, Clone)]
pub(crate) struct DataGuard {
    home: PathBuf,
    /// The directory that contains the volumes that are plain directories.
    volumes: PathBuf,
    /// The directory that contains the notes.
    notes: PathBuf,
}

impl DataGuard {
    pub(crate) fn new(home: &Home) -> Self {
        Self {
            home: home.root().to_owned(),
            volumes: home.volumes_directory(),
            notes: home.data_markers_directory(),
        }
    }

    /// Checks that the volumes and host paths of a task still hold its data, and creates new host
    /// paths.
    ///
    /// This also names the unnamed volumes in `spec`, so the task's image must already be on this
    /// member. The host directories that the member `me` has in its own storage replace their paths.
    pub(crate) async fn verify_task_data(
        &self,
        runtime: &dyn TaskRuntime,
        record: &AppRecord,
        me: NodeId,
        spec: &mut TaskSpec,
    ) -> Result<(), DataError> {
        let image_volumes = runtime.image_volumes(spec).await.map_err(DataError::Runtime)?;
        name_unnamed_volumes(spec, record, &image_volumes);

        for (driver, key, name) in mounted_volumes(spec) {
            let marker = restore_marker_name(&name);
            if self.identity(runtime, driver, &marker).await?.is_some() {
                return Err(DataError::UnfinishedRestore { volume: name });
            }
            self.check_driver(driver, &name, spec.id.app(), record).await?;

            // A volume with a `device` only points to its data, for example on an NFS server. A
            // recreated volume points to the same data.
            let has_device = |volume: &VolumeSpec| volume.driver_options.contains_key("device");
            if driver == VolumeDriver::Docker && spec.volumes.get(&key).is_some_and(has_device) {
                continue;
            }

            // The document learns of an unnamed volume only when it exists. The notes do not cover
            // a volume that an earlier app of this name has left.
            let is_inherited = predates_removal(record, spec, &name);
            let is_recorded = is_inherited
                || (record.ownership.unnamed_volumes.contains_key(&name)
                    && record.owners.contains_key(name.as_str()));
            let found = self.identity(runtime, driver, &name).await?;
            let key = self.volume_key(driver, &name);
            if (is_recorded && found.is_none())
                || self.is_lost(&key, spec.id.app(), record, found.as_deref()).await
            {
                return Err(DataError::VolumeLost { volume: name, is_replaced: found.is_some() });
            }
        }

        let services = std::iter::once(&spec.service);
        let stored = find_stored_paths(&self.volumes, record, me, services).await?;
        self.check_host_directories(record, me, spec, &stored).await?;
        mount_stored_paths(spec, &stored);

        let mut absent = missing_paths(spec).await?;
        for mount in &spec.service.mounts {
            if let MountSource::HostPath { path } = &mount.source
                && absent.remove(path)
            {
                self.create_path(record, spec, mount, path).await?;
            }
        }
        Ok(())
    }

    /// Fails if a host directory that the task mounts is incomplete.
    async fn check_host_directories(
        &self,
        record: &AppRecord,
        me: NodeId,
        spec: &TaskSpec,
        stored: &StoredPaths,
    ) -> Result<(), DataError> {
        let app = spec.id.app();
        for volume in mounted_host_directories(app, record, &spec.service) {
            let name = volume.name;
            if volume.node == Some(me)
                && exists(&self.volumes.join(restore_marker_name(&name))).await
            {
                return Err(DataError::UnfinishedRestore { volume: name });
            }

            // The root file system cannot be missing.
            let mounts = self.baseline(&name, app, record).await.mounts;
            if volume.is_original
                && mounts.iter().any(|point| point.parent().is_some())
                && let (Original::Unmounted(point), _) =
                    self.inspect_original(&name, app, record).await?
            {
                return Err(DataError::Unmounted { path: name, point });
            }
        }

        for StoredPath { volume, .. } in stored.values() {
            let key = self.volume_key(VolumeDriver::Directory, volume);
            let is_present = exists(key.as_ref()).await;
            let identity = directory_identity(key.as_ref());
            if !is_present || self.is_lost(&key, app, record, Some(&identity)).await {
                return Err(DataError::VolumeLost {
                    volume: volume.clone(),
                    is_replaced: is_present,
                });
            }
        }
        Ok(())
    }

    /// Returns the state of the original host directory `path`, and what it was when `app` last
    /// found it in order.
    pub(crate) async fn inspect_original(
        &self,
        path: &str,
        app: &AppName,
        record: &AppRecord,
    ) -> Result<(Original, Baseline), DataError> {
        let baseline = self.baseline(path, app, record).await;
        let mounts = baseline.mounts.clone();
        let job = InspectOriginal { home: self.home.clone(), path: path.to_owned(), mounts };
        Ok((job.run().await?, baseline))
    }

    async fn baseline(&self, path: &str, app: &AppName, record: &AppRecord) -> Baseline {
        let note = self.note_path(&baseline_key(path), app, record);
        let json = async_fs::read(note).await.unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// Remembers that the original host directory `path` is in order with this `baseline`.
    pub(crate) async fn record_baseline(
        &self,
        path: &str,
        app: &AppName,
        record: &AppRecord,
        baseline: &Baseline,
    ) -> Result<(), DataError> {
        let json = serde_json::to_string(baseline).unwrap_or_default();
        self.record_data(&baseline_key(path), app, record, json).await
    }

    /// Accepts the original host directory `path` as it is now, for all apps.
    pub(crate) async fn forget_baselines(&self, path: &str) -> Result<(), DataError> {
        for note in self.note_files(&baseline_key(path)) {
            async_fs::remove_file(&note).await.map_err(FileError::new("remove", &note))?;
        }
        Ok(())
    }

    /// Accepts the original host directory `path` as it is now, and creates it if it is missing.
    pub(crate) async fn accept_original(&self, path: &str) -> Result<(), DataError> {
        if !FindMissingPaths([path.to_owned()].into()).run().await?.is_empty() {
            CreateBindSource { home: self.home.clone(), path: path.into() }.run().await?;
        }
        self.forget_baselines(path).await
    }

    /// Fails if the app has used the volume `name` only with the other driver (Docker volume
    /// instead of directory, or the reverse). A deploy checks this in advance, but a rollback or a
    /// merge can change the runtime too.
    async fn check_driver(
        &self,
        driver: VolumeDriver,
        name: &str,
        app: &AppName,
        record: &AppRecord,
    ) -> Result<(), DataError> {
        let wants_docker = driver == VolumeDriver::Docker;
        let own_note = self.note_path(&self.volume_key(driver, name), app, record);
        let other_note = self.note_path(&self.volume_key(other_driver(driver), name), app, record);

        if exists(&other_note).await && !exists(&own_note).await {
            return Err(DataError::DriverChanged { volume: name.to_owned(), wants_docker });
        }
        Ok(())
    }

    /// Creates the missing source `path` of a bind mount. Fails if the app has had data there, or
    /// if the mount forbids creating the path.
    async fn create_path(
        &self,
        record: &AppRecord,
        spec: &TaskSpec,
        mount: &Mount,
        path: &str,
    ) -> Result<(), DataError> {
        // A path in raptor's storage is a new part of a stored host directory.
        let is_new = spec.service.replicas == Replicas::Global
            || Path::new(path).starts_with(&self.volumes)
            || record.ownership.host_paths.get(path).is_some_and(|known| known.is_new);
        if exists(&self.note_path(path, spec.id.app(), record)).await {
            return Err(DataError::PathLost { path: path.to_owned() });
        }
        if !is_new || mount.options.iter().any(|option| option == "nocreate") {
            return Err(DataError::PathNotCreated { path: path.to_owned() });
        }
        CreateBindSource { home: self.home.clone(), path: path.into() }.run().await?;
        self.record_host_path(path, spec.id.app(), record).await
    }

    /// Records that `app` has data at the host path `path`, unless that is in raptor's storage.
    async fn record_host_path(
        &self,
        path: &str,
        app: &AppName,
        record: &AppRecord,
    ) -> Result<(), DataError> {
        if Path::new(path).starts_with(&self.volumes) {
            return Ok(());
        }
        self.record_data(path, app, record, String::new()).await
    }

    /// Records the volumes and host paths of a task that has been created, but has not started yet.
    pub(crate) async fn record_task_data(
        &self,
        runtime: &dyn TaskRuntime,
        record: &AppRecord,
        spec: &TaskSpec,
    ) -> Result<(), DataError> {
        for (driver, _, name) in mounted_volumes(spec) {
            if driver == VolumeDriver::Directory {
                // The process runtime would create the directory only when it starts the process.
                create_directory(&self.volumes.join(&name))?;
            }
            if let Some(identity) = self.identity(runtime, driver, &name).await? {
                self.record_data(&self.volume_key(driver, &name), spec.id.app(), record, identity)
                    .await?;
            }
        }
        for mount in &spec.service.mounts {
            if let MountSource::HostPath { path } = &mount.source
                && mount.is_local_data()
            {
                self.record_host_path(path, spec.id.app(), record).await?;
            }
        }
        Ok(())
    }

    /// Returns the key under which a volume is recorded: the name of a Docker volume, or the path
    /// of a directory.
    pub(crate) fn volume_key(&self, driver: VolumeDriver, name: &str) -> String {
        match driver {
            VolumeDriver::Docker => name.to_owned(),
            VolumeDriver::Directory => self.volumes.join(storage_name(name)).display().to_string(),
        }
    }

    /// Records that `app` has data in the volume or host path `key`. An empty `identity` matches
    /// any volume, until the next task records the real identity.
    pub(crate) async fn record_data(
        &self,
        key: &str,
        app: &AppName,
        record: &AppRecord,
        identity: String,
    ) -> Result<(), DataError> {
        let directory = self.notes.clone();
        let note = self.note_path(key, app, record);
        blocking(move || {
            if fs::read_to_string(&note).is_ok_and(|noted| noted == identity) {
                return Ok(());
            }
            create_directory(&directory)?;
            write_atomic(&note, identity.as_bytes())
        })
        .await
    }

    /// Returns whether `app` has used the volume `key` on this member, and the volume is now
    /// missing or replaced. `found` is the volume's current identity, or `None` if the volume does
    /// not exist.
    pub(crate) async fn is_lost(
        &self,
        key: &str,
        app: &AppName,
        record: &AppRecord,
        found: Option<&str>,
    ) -> bool {
        match async_fs::read_to_string(self.note_path(key, app, record)).await {
            Ok(noted) => found.is_none_or(|found| self.differs(key, &noted, found)),
            Err(error) => found.is_none() && error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Returns whether apps have used a volume called `name` on this member, and the volume with
    /// the identity `found` is a different volume. Unlike [`Self::is_lost`], this also covers
    /// removed apps.
    pub(crate) fn is_replaced(&self, driver: VolumeDriver, name: &str, found: &str) -> bool {
        let key = self.volume_key(driver, name);
        let notes = self.note_files(&key);
        if notes.is_empty() {
            return !self.note_files(&self.volume_key(other_driver(driver), name)).is_empty();
        }
        notes.iter().all(|note| {
            fs::read_to_string(note).is_ok_and(|noted| self.differs(&key, &noted, found))
        })
    }

    /// Returns whether the volume with the identity `found` is not the volume that was recorded as
    /// `noted`.
    ///
    /// A new directory that contains files counts as the same volume, because an operator may have
    /// copied the home directory to another disk.
    fn differs(&self, key: &str, noted: &str, found: &str) -> bool {
        if noted.is_empty() || noted == found {
            return false;
        }
        let is_directory = Path::new(key).starts_with(&self.volumes);
        !is_directory || is_blank(Path::new(key))
    }

    /// Returns the note files that any app has for the volume `key`, including removed apps.
    pub(crate) fn note_files(&self, key: &str) -> Vec<PathBuf> {
        let hash = digest_of(key.as_bytes());
        let entries = fs::read_dir(&self.notes).into_iter().flatten().flatten();
        let notes = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&hash));
        notes.map(|entry| entry.path()).collect()
    }

    /// Remembers that the Docker engine may have volumes of this member that no app uses.
    pub(crate) async fn record_engine_use(&self) -> Result<(), DataError> {
        if self.has_used_engine() {
            return Ok(());
        }

        let directory = self.notes.clone();
        blocking(move || {
            create_directory(&directory)?;
            write_atomic(&directory.with_file_name(ENGINE_MARKER), b"")
        })
        .await
    }

    /// Returns whether [`Self::record_engine_use`] has ever been called on this member.
    pub(crate) fn has_used_engine(&self) -> bool {
        self.notes.with_file_name(ENGINE_MARKER).exists()
    }

    fn note_path(&self, key: &str, app: &AppName, record: &AppRecord) -> PathBuf {
        let created = record.intent.created_at.map_or(0, Timestamp::as_millis);
        self.notes.join(format!("{}.{app}.{created}", digest_of(key.as_bytes())))
    }

    /// Returns a value that changes when the volume `name` is recreated, or `None` if the volume
    /// does not exist.
    async fn identity(
        &self,
        runtime: &dyn TaskRuntime,
        driver: VolumeDriver,
        name: &str,
    ) -> Result<Option<String>, DataError> {
        if driver == VolumeDriver::Directory {
            let directory = self.volumes.join(name);
            if !exists(&directory).await {
                return Ok(None);
            }
            return Ok(Some(directory_identity(&directory)));
        }
        let labels = runtime.volume_labels(name).await.map_err(DataError::Runtime)?;
        Ok(labels.as_ref().map(docker_volume_identity))
    }
}

/// Returns the key of the note that holds the [`Baseline`] of the host directory `path`.
fn baseline_key(path: &str) -> String {
    format!("baseline of {path}")
}

/// Makes a task mount the `stored` places instead of their host paths. A process gets a directory as
/// a volume, because its user may not enter raptor's storage otherwise.
fn mount_stored_paths(spec: &mut TaskSpec, stored: &StoredPaths) {
    if spec.service.runtime == Runtime::Process {
        for mount in &mut spec.service.mounts {
            if let MountSource::HostPath { path } = &mount.source
                && let Some(place) = stored.get(path).filter(|place| !place.is_file)
            {
                let name = storage_name(&place.volume);
                let volume = VolumeSpec { name: Some(name.clone()), ..VolumeSpec::default() };
                spec.volumes.insert(name.clone(), volume);
                let subpath = Some(place.subpath.clone()).filter(|subpath| !subpath.is_empty());
                mount.source = MountSource::Volume { name, subpath };
            }
        }
    }
    redirect_mounts(&mut spec.service, stored);
}

fn other_driver(driver: VolumeDriver) -> VolumeDriver {
    match driver {
        VolumeDriver::Docker => VolumeDriver::Directory,
        VolumeDriver::Directory => VolumeDriver::Docker,
    }
}

/// Returns whether `directory` is empty, apart from the `lost+found` of a new file system.
fn is_blank(directory: &Path) -> bool {
    let Ok(mut entries) = fs::read_dir(directory) else { return false };
    entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
}

/// Returns the inode and creation time of `directory`, or an empty string if it cannot be read.
///
/// Both are needed, because file systems reuse inodes, and some do not record creation times.
pub(crate) fn directory_identity(directory: &Path) -> String {
    let Ok(metadata) = fs::metadata(directory) else { return String::new() };
    let created = metadata.created().unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH);
    format!("{}-{}", metadata.ino(), created.unwrap_or_default().as_nanos())
}

/// Returns the identity of a Docker volume, which is a hash of its labels.
pub(crate) fn docker_volume_identity(labels: &Labels) -> String {
    digest_of(&serde_json::to_vec(labels).unwrap_or_default())
}

/// Returns the driver, the key in the Compose file, and the name of each volume that a task mounts.
/// The key of the volume that holds the project directory is empty.
pub(crate) fn mounted_volumes(spec: &TaskSpec) -> Vec<(VolumeDriver, String, String)> {
    let is_process = spec.service.runtime == Runtime::Process;
    let driver = if is_process { VolumeDriver::Directory } else { VolumeDriver::Docker };

    let mut volumes = Vec::new();
    for mount in &spec.service.mounts {
        if let MountSource::Project { is_written: true, .. } = mount.source {
            volumes.push((
                VolumeDriver::Directory,
                String::new(),
                project_volume_name(spec.id.app()),
            ));
        } else if let Some(key) = mount.volume() {
            let declared_name = spec.volumes.get(key).and_then(|declared| declared.name.clone());
            let name = declared_name.unwrap_or_else(|| format!("{}_{key}", spec.id.app()));
            volumes.push((driver, key.to_owned(), name));
        }
    }
    volumes
}

/// Returns whether a task uses data in the volume `name` that existed when its app was last removed.
fn predates_removal(record: &AppRecord, spec: &TaskSpec, name: &str) -> bool {
    if spec.service.replicas == Replicas::Global {
        return false;
    }

    let data = &record.data;
    if name != project_volume_name(spec.id.app()) {
        return data.predates_app_removal(&DataKey::Volume(name.to_owned()));
    }
    project_paths(&spec.service).any(|mount| {
        mount.is_written && data.predates_app_removal(&DataKey::ProjectPath(mount.path.to_owned()))
    })
}

/// Returns the host paths that a task mounts and that do not exist. A path that the agent cannot
/// see is checked again outside the agent's sandbox, which may hide it.
async fn missing_paths(spec: &TaskSpec) -> Result<BTreeSet<String>, DataError> {
    let mut unseen = BTreeSet::new();
    for mount in &spec.service.mounts {
        if let MountSource::HostPath { path } = &mount.source
            && async_fs::metadata(path).await.is_err()
        {
            unseen.insert(path.clone());
        }
    }
    if unseen.is_empty() { Ok(unseen) } else { Ok(FindMissingPaths(unseen).run().await?) }
}

/// Returns those of `paths` that do not exist. A path that this user cannot access counts as
/// existing, because Docker may have more privileges.
fn filter_missing(mut paths: BTreeSet<String>) -> BTreeSet<String> {
    paths.retain(|path| {
        fs::metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    });
    paths
}

/// Creates `directory` and its missing parents, with the mode that Docker would use.
fn create_as_docker(directory: &Path) -> Result<(), FileError> {
    let new: Vec<&Path> = directory.ancestors().take_while(|path| !path.exists()).collect();
    fs::create_dir_all(directory).map_err(FileError::new("create", directory))?;
    for path in new {
        let changed = fs::set_permissions(path, Permissions::from_mode(PATH_MODE));
        changed.map_err(FileError::new("create", path))?;
        // After a power failure, a note without its directory would make the path look lost.
        sync_directory(path.parent().unwrap_or(path))?;
    }
    Ok(())
}

/// Returns `false` only if `path` is known not to exist. Any other error counts as existing.
async fn exists(path: &Path) -> bool {
    !async_fs::metadata(path).await.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FileError> + Send + 'static,
) -> Result<T, DataError> {
    Ok(spawn_blocking(work).await??)
}

/// A file job that returns those of its paths that do not exist.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindMissingPaths(BTreeSet<String>);

impl FileJob for FindMissingPaths {
    const NAME: &'static str = "find-missing";
    type Output = BTreeSet<String>;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(filter_missing(self.0))
    }
}

/// Creates the source of a bind mount, as Docker would.
#[derive(Serialize, Deserialize)]
pub(crate) struct CreateBindSource {
    home: PathBuf,
    path: PathBuf,
}

impl FileJob for CreateBindSource {
    const NAME: &'static str = "create-path";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        TaskDirectories::load(&self.home)?.reject_planted_link(&self.path)?;
        Ok(create_as_docker(&self.path)?)
    }
}

#[cfg(test)]
mod tests {
    use raptor_api::error::format_error_chain;
    use raptor_model::{AppIntent, ClusterId, HostPathRecord, ServiceSpec};
    use serde_json::json;

    use super::*;
    use crate::scheduler::testing::FakeRuntime;

    /// Runs the checks that a runner performs before it starts a process task that mounts `source`.
    async fn start(
        guard: &DataGuard,
        record: &AppRecord,
        source: &MountSource,
        option: &str,
    ) -> Result<(), String> {
        let target = "data".to_owned();
        let options = vec![option.to_owned()];
        let mounts = vec![Mount { target, source: source.clone(), read_only: false, options }];
        let service = ServiceSpec { runtime: Runtime::Process, mounts, ..ServiceSpec::default() };
        let cluster = ClusterId::derive(7, &"test".parse().unwrap());
        let spec =
            json!({"id": "shop.db.1.1", "cluster": cluster, "revision": "a", "service": service});
        let mut spec: TaskSpec = serde_json::from_value(spec).unwrap();
        let runtime = FakeRuntime::default();
        guard
            .verify_task_data(
                &runtime,
                record,
                raptor_model::identity::testing::key(1).node_id(),
                &mut spec,
            )
            .await
            .map_err(|error| format_error_chain(&error))?;
        guard
            .record_task_data(&runtime, record, &spec)
            .await
            .map_err(|error| format_error_chain(&error))
    }

    #[tokio::test]
    async fn volume_that_has_existed_is_not_replaced_by_an_empty_one() {
        let volume = |name: &str| MountSource::Volume { name: name.to_owned(), subpath: None };
        let path = "./data".to_owned();
        let project = MountSource::Project { path, digest: String::new(), is_written: true };
        for source in [volume("db"), volume(""), project] {
            let home = tempfile::tempdir().unwrap();
            let guard = DataGuard::new(&Home::new(home.path()));
            let record = AppRecord::default();
            start(&guard, &record, &source, "").await.unwrap();
            start(&guard, &record, &source, "").await.unwrap();
            fs::remove_dir_all(&guard.volumes).unwrap();
            let error = start(&guard, &record, &source, "").await.unwrap_err();
            assert!(error.contains("is missing") && !guard.volumes.exists(), "{error}");
            let next = AppRecord {
                intent: AppIntent { created_at: Some(Timestamp::from_millis(1)), ..record.intent },
                ..record
            };
            start(&guard, &next, &source, "").await.unwrap();
        }
    }

    #[tokio::test]
    async fn new_directory_replaces_a_volume_only_if_it_has_files() {
        let home = tempfile::tempdir().unwrap();
        let guard = DataGuard::new(&Home::new(home.path()));
        let record = AppRecord::default();
        let source = MountSource::Volume { name: "db".to_owned(), subpath: None };
        let volume = guard.volumes.join("shop_db");
        let is_replaced =
            |driver| guard.is_replaced(driver, "shop_db", &directory_identity(&volume));
        start(&guard, &record, &source, "").await.unwrap();
        assert!(!is_replaced(VolumeDriver::Directory));
        assert!(is_replaced(VolumeDriver::Docker));

        fs::rename(&volume, home.path().join("old")).unwrap();
        fs::create_dir(&volume).unwrap();
        assert!(is_replaced(VolumeDriver::Directory));
        let error = start(&guard, &record, &source, "").await.unwrap_err();
        assert!(error.contains("was replaced"), "{error}");

        fs::write(volume.join("file"), "copied by hand").unwrap();
        start(&guard, &record, &source, "").await.unwrap();
    }

    #[tokio::test]
    async fn process_does_not_start_on_the_volume_of_a_container() {
        let home = tempfile::tempdir().unwrap();
        let guard = DataGuard::new(&Home::new(home.path()));
        let record = AppRecord::default();
        let key = guard.volume_key(VolumeDriver::Docker, "shop_db");
        guard.record_data(&key, &"shop".into(), &record, String::new()).await.unwrap();

        let source = MountSource::Volume { name: "db".to_owned(), subpath: None };
        let error = start(&guard, &record, &source, "").await.unwrap_err();

        assert!(error.contains("was created for containers"), "{error}");
    }

    #[tokio::test]
    async fn volume_that_is_half_restored_stops_the_start() {
        let home = tempfile::tempdir().unwrap();
        let guard = DataGuard::new(&Home::new(home.path()));
        fs::create_dir_all(guard.volumes.join(restore_marker_name("shop_db"))).unwrap();
        let source = MountSource::Volume { name: "db".to_owned(), subpath: None };
        let error = start(&guard, &AppRecord::default(), &source, "").await.unwrap_err();
        assert!(error.contains("has not finished"), "{error}");
    }

    #[tokio::test]
    async fn path_is_created_once_and_only_if_no_member_had_it() {
        let home = tempfile::tempdir().unwrap();
        let guard = DataGuard::new(&Home::new(home.path()));
        let directory = home.path().join("opt/data");
        let path = directory.display().to_string();
        let source = MountSource::HostPath { path: path.clone() };
        let mut record = AppRecord::default();
        assert!(start(&guard, &record, &source, "").await.is_err());
        record
            .ownership
            .host_paths
            .insert(path, HostPathRecord { is_new: true, ..HostPathRecord::default() });
        assert!(start(&guard, &record, &source, "nocreate").await.is_err());
        assert!(!directory.exists());
        start(&guard, &record, &source, "").await.unwrap();
        assert_eq!(directory.metadata().unwrap().permissions().mode() & 0o777, PATH_MODE);
        fs::remove_dir(&directory).unwrap();
        let error = start(&guard, &record, &source, "").await.unwrap_err();
        assert!(error.contains("mkdir -p") && !directory.exists(), "{error}");
    }
}
