//! Lists, creates, replaces and removes the volumes of this member: directories for processes, and
//! Docker volumes.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::{AgentError, VolumeDriver, VolumeReport};
use raptor_model::host_directory::{is_valid_host_directory, storage_name};
use raptor_model::sealed::SEALED_REFERENCE;
use raptor_model::snapshot::is_plain_name;
use raptor_model::{AppName, AppRecord, AppRecords, ClusterId, NodeId};
use raptor_planner::services::forks::leftovers_on;
use raptor_planner::services::host_directories::had_original;
use raptor_planner::services::survey::DataSize;
use raptor_planner::services::volumes::{
    AppVolume, app_volumes, is_internal_volume, restore_marker_name,
};
use raptor_snapshots::space_beside_reserve;
use raptor_store::secrets::Vault;
use raptor_sys::docker::{DockerClient, DockerError};
use raptor_sys::error::SystemError;
use raptor_sys::files::create_directory;
use raptor_sys::process::boot_id;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use crate::host::Host;
use crate::host::disk_space::MeasureSpace;
use crate::process::file_job::{FileJob, LONG_TIMEOUT};
use crate::tasks::data_directories::{
    ExchangeDirectories, FindObstructingMount, RemoveDirectory, ReplaceDirectory,
};
use crate::tasks::data_guard::{DataGuard, directory_identity, docker_volume_identity};
use crate::tasks::host_directories::Original;
use crate::tasks::project_directory::has_lost_path;
use crate::tasks::project_directory::parts::PathSelection;
use crate::volumes;
use crate::volumes::VolumeContext;
use crate::volumes::measure::MeasureDirectories;

const NAME_LENGTH_MAX: usize = 128;

/// How long the Docker engine may take to respond. Other members wait longer for the list of
/// volumes, so that they learn that it is the engine which hangs.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(7);

/// How long the volumes may be measured. Afterwards they are listed without sizes, so that large
/// volumes cannot make the listing fail.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(7);

/// The volumes on this member, together with the app records at the time when this value was
/// created.
pub(crate) struct OwnVolumes {
    docker_binary: &'static str,
    /// The directory that contains the volumes of process tasks.
    pub(crate) directory: PathBuf,
    pub(crate) guard: DataGuard,
    pub(crate) me: NodeId,
    pub(crate) apps: Arc<AppRecords>,
    /// The deployed and the removed apps.
    all_apps: Arc<AppRecords>,
    pub(crate) vault: Arc<Vault>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineVolumes {
    volumes: Option<Vec<EngineVolume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineVolume {
    name: String,
    driver: String,
    mountpoint: String,
    labels: Option<BTreeMap<String, String>>,
    options: Option<BTreeMap<String, String>>,
}

impl OwnVolumes {
    pub(crate) fn of(agent: &VolumeContext) -> Self {
        Self {
            docker_binary: agent.host.docker_binary(),
            directory: agent.home.volumes_directory(),
            guard: agent.data_guard.clone(),
            me: agent.cluster.me(),
            apps: agent.cluster.apps(),
            all_apps: agent.cluster.apps_with_removed(),
            vault: Arc::clone(&agent.vault),
        }
    }

    /// Lists all directory volumes, the Docker volumes that `cluster` has created or used, and the
    /// volumes that apps expect on this member but that are missing. A report with an empty name
    /// says why a listing has failed.
    pub(crate) async fn list(&self, cluster: ClusterId) -> Vec<VolumeReport> {
        let used = app_volumes(&self.apps);
        let mut reports = Vec::new();
        let deadline = Instant::now() + MEASURE_TIMEOUT;

        let entries = fs::read_dir(&self.directory);
        if let Err(error) = &entries
            && error.kind() != ErrorKind::NotFound
        {
            reports.push(VolumeReport {
                error: Some(format!("cannot read {}: {error}", self.directory.display())),
                ..VolumeReport::named("", VolumeDriver::Directory)
            });
        }
        let mut identities = BTreeMap::new();
        let host_names = self.host_directory_names();
        for entry in entries.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let name = host_names.get(&name).cloned().unwrap_or(name);
            let identity = directory_identity(&entry.path());
            let mounted =
                used.iter().find(|volume| volume.name == name && volume.node == Some(self.me));
            let lacks_data = self.guard.is_replaced(VolumeDriver::Directory, &name, &identity)
                || has_lost_path(entry.path(), mounted).await;
            identities.insert(self.guard.volume_key(VolumeDriver::Directory, &name), identity);

            let named = VolumeReport::named(&name, VolumeDriver::Directory);
            reports.push(VolumeReport {
                path: entry.path().display().to_string(),
                lacks_data,
                ..named
            });
        }

        let listed = timeout(ENGINE_TIMEOUT, engine_volumes(self.docker_binary)).await;
        let (engine, volumes, problem) = match listed {
            Ok(Ok((engine, volumes))) => (engine, volumes, None),
            Ok(Err(DockerError::System(SystemError::ProgramMissing { .. }))) => {
                (None, Vec::new(), None)
            }
            Ok(Err(error)) => (None, Vec::new(), Some(format_error_chain(&error))),
            Err(_) => (None, Vec::new(), Some("its Docker engine is not responding".to_owned())),
        };
        for EngineVolume { name, mountpoint, labels, .. } in volumes {
            let labels = labels.unwrap_or_default();
            identities.insert(name.clone(), docker_volume_identity(&labels));
            // A volume from `raptor volume create` has no cluster label.
            let is_ours = labels.contains_key("raptor.volume")
                && labels.get("raptor.cluster").is_none_or(|owner| *owner == cluster.to_string());
            if is_ours
                || used.iter().any(|volume| volume.name == name)
                || !self.guard.note_files(&name).is_empty()
            {
                let named = VolumeReport::named(&name, VolumeDriver::Docker);
                let lacks_data =
                    self.guard.is_replaced(VolumeDriver::Docker, &name, &identities[&name]);
                reports.push(VolumeReport {
                    path: mountpoint,
                    engine: engine.clone(),
                    lacks_data,
                    ..named
                });
            }
        }

        let originals = self.list_originals(&used).await;
        let own = used.into_iter().filter(|volume| volume.node == Some(self.me));
        for volume in own.filter(|volume| !volume.is_original) {
            let driver = VolumeDriver::of(&volume);
            let found = reports
                .iter_mut()
                .find(|report| report.name == volume.name && report.driver == driver);
            if let Some(report) = found {
                let key = self.guard.volume_key(driver, &volume.name);
                let identity = Some(identities.get(&key).map_or("", String::as_str));
                if self.guard.is_lost(&key, &volume.app, &self.apps[&volume.app], identity).await {
                    report.error =
                        Some("it was replaced by another volume of the same name".to_owned());
                    report.is_missing = true;
                }
                report.apps.push(volume.app);
                continue;
            }
            let unknown = if volume.is_docker_volume { problem.clone() } else { None };
            reports.push(VolumeReport {
                apps: vec![volume.app],
                is_missing: unknown.is_none(),
                error: Some(unknown.unwrap_or_else(|| "it is missing".to_owned())),
                ..VolumeReport::named(&volume.name, driver)
            });
        }

        reports.extend(originals);
        if problem.is_some() {
            reports.push(VolumeReport {
                error: problem,
                is_empty: !self.guard.has_used_engine(),
                ..VolumeReport::named("", VolumeDriver::Docker)
            });
        }
        timeout_at(deadline, with_sizes(reports.clone())).await.unwrap_or(reports)
    }

    /// Returns the path of each host directory of an app, by its [`storage_name`].
    fn host_directory_names(&self) -> BTreeMap<String, String> {
        let keys = self.all_apps.values().flat_map(|record| record.data.histories.keys());
        let paths = keys.filter(|key| key.is_host_path());
        paths.map(|path| (storage_name(path.as_str()), path.to_string())).collect()
    }

    /// Lists the original host directories that apps use on this member, and those that may have
    /// writes which the current data lacks.
    async fn list_originals(&self, used: &[AppVolume]) -> Vec<VolumeReport> {
        let current =
            used.iter().filter(|volume| volume.is_original && volume.node == Some(self.me));
        let mut wanted: Vec<_> =
            current.map(|volume| (volume.name.clone(), &volume.app, true)).collect();
        for (app, record) in self.all_apps.iter() {
            let former =
                leftovers_on(app, record, self.me).into_iter().map(|leftover| leftover.name);
            let former = former.filter(|name| had_original(record, name, self.me));
            wanted.extend(former.map(|name| (name, app, false)));
        }

        let mut reports = BTreeMap::<String, VolumeReport>::new();
        for (name, app, is_used) in wanted {
            if !reports.contains_key(&name) {
                reports.insert(name.clone(), self.describe_original(&name, app).await);
            }
            if let Some(report) = reports.get_mut(&name).filter(|_| is_used) {
                report.apps.push(app.clone());
            }
        }
        reports.into_values().collect()
    }

    async fn describe_original(&self, name: &str, app: &AppName) -> VolumeReport {
        let report = VolumeReport {
            path: name.to_owned(),
            is_original: true,
            ..VolumeReport::named(name, VolumeDriver::Directory)
        };
        let record = self.all_apps.get(app).cloned().unwrap_or_default();
        let inspection = timeout(MEASURE_TIMEOUT, self.guard.inspect_original(name, app, &record));
        let error = match inspection.await {
            Ok(Ok((Original::Missing, _))) => "it is missing".to_owned(),
            Ok(Ok((Original::Unmounted(point), _))) => {
                format!("nothing is mounted at {}", point.display())
            }
            Ok(Ok((Original::Found(found), baseline))) if found.is_emptied(&baseline) => {
                "it is suddenly empty".to_owned()
            }
            Ok(Ok((Original::Foreign, _))) => return VolumeReport { is_foreign: true, ..report },
            // The snapshots report why a directory cannot be inspected.
            _ => return report,
        };
        VolumeReport { error: Some(error), is_missing: true, ..report }
    }

    /// Returns how much an unpacked copy may add to the disk of the volumes of `driver`, or `None` if
    /// that is unknown.
    pub(crate) async fn space_for_copies(&self, driver: VolumeDriver) -> Option<u64> {
        #[derive(Deserialize)]
        struct EngineInfo {
            #[serde(rename = "DockerRootDir")]
            root: PathBuf,
        }

        let directory = match driver {
            VolumeDriver::Directory => {
                self.directory.ancestors().find(|path| path.exists())?.into()
            }
            VolumeDriver::Docker => {
                let client = DockerClient::new(self.docker_binary);
                let info = async { client.engine().await?.get::<EngineInfo>("/info").await };
                timeout(ENGINE_TIMEOUT, info).await.ok()?.ok()??.root
            }
        };
        let (free_bytes, disk_bytes) = MeasureSpace(directory).run().await.ok()??;
        Some(space_beside_reserve(free_bytes, disk_bytes))
    }

    /// Creates a volume unless it exists, and lets the apps that use it start with it. Existing
    /// data is not changed. For a host directory, this and the methods below concern the stored copy.
    pub(crate) async fn create(&self, driver: VolumeDriver, name: &str) -> Result<(), AgentError> {
        check_name(name)?;
        let uses = self.uses(driver, name);
        if driver == VolumeDriver::Directory {
            create_directory(&self.directory.join(storage_name(name)))
                .map_err(|error| AgentError::Unavailable(format_error_chain(&error)))?;
        } else if self.locate_files(driver, name).await?.is_none() {
            let declared = uses.iter().find_map(|volume| {
                self.apps
                    .get(&volume.app)?
                    .current_specs()
                    .find(|spec| spec.volumes.contains_key(&volume.key))
                    .map(|spec| {
                        self.vault.decrypt_all_services(&Arc::new(spec.clone())).volumes
                            [&volume.key]
                            .clone()
                    })
            });
            let declared = declared.unwrap_or_default();
            if declared.driver_options.values().any(|value| value.starts_with(SEALED_REFERENCE)) {
                let reason = format!("this member cannot read the options of the volume {name}");
                return Err(AgentError::Unavailable(reason));
            }

            let mut options = vec!["--label=raptor.volume=true".to_owned()];
            options.extend(
                declared.labels.iter().map(|(key, value)| format!("--label={key}={value}")),
            );
            if let Some(driver) = declared.driver {
                options.push(format!("--driver={driver}"));
            }
            options.extend(
                declared.driver_options.iter().map(|(key, value)| format!("--opt={key}={value}")),
            );
            let options: Vec<&str> = options.iter().map(String::as_str).collect();

            self.guard.record_engine_use().await.map_err(|error| volumes::unavailable(&error))?;
            self.docker(&[&["volume", "create"], options.as_slice(), &["--", name]].concat())
                .await?;
        }
        self.accept(driver, name).await
    }

    /// Records the volume `name`, as it is now, with the [`DataGuard`]. Tasks may then start on it,
    /// even if it has replaced an earlier volume of that name.
    async fn accept(&self, driver: VolumeDriver, name: &str) -> Result<(), AgentError> {
        let key = self.guard.volume_key(driver, name);
        let uses = self.uses(driver, name);
        // The project directory of a removed app has the name of a working volume, but it has
        // notes.
        if uses.is_empty() && is_internal_volume(name) && self.guard.note_files(&key).is_empty() {
            return Ok(());
        }

        let identity = match self.locate_files(driver, name).await? {
            Some(VolumeLocation::Directory(_, identity)) => identity,
            Some(VolumeLocation::Elsewhere) | None => String::new(),
        };
        if uses.is_empty() {
            // The note keeps the machine from being destroyed while it is unreachable.
            let noted =
                self.guard.record_data(&key, &"".into(), &AppRecord::default(), identity).await;
            return noted.map_err(|error| volumes::unavailable(&error));
        }

        for volume in uses {
            let Some(record) = self.apps.get(&volume.app) else { continue };
            let noted = self.guard.record_data(&key, &volume.app, record, identity.clone()).await;
            noted.map_err(|error| volumes::unavailable(&error))?;
        }
        Ok(())
    }

    /// Removes a volume with its data. Fails while an app uses the volume on this member.
    pub(crate) async fn remove(&self, driver: VolumeDriver, name: &str) -> Result<(), AgentError> {
        check_name(name)?;
        let mut uses = self.uses(driver, name);
        uses.retain(|volume| volume.node == Some(self.me) && !volume.is_original);
        let uses = uses.into_iter();
        let apps = uses.map(|volume| volume.app).collect::<Vec<_>>().join(", ");
        if !apps.is_empty() {
            return Err(AgentError::Conflict(format!(
                "the volume {name} is used by {apps}; first deploy the app without the volume, or remove the app \
                 with `raptor service rm APP`"
            )));
        }

        match driver {
            VolumeDriver::Directory => {
                match RemoveDirectory(self.directory.join(storage_name(name))).run().await {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(AgentError::NotFound(format!("there is no volume {name}"))),
                    Err(error) => Err(volumes::unavailable(&error)),
                }
            }
            VolumeDriver::Docker => {
                let removed = self.docker(&["volume", "rm", "--", name]).await;
                if removed.is_err() && matches!(self.locate_files(driver, name).await, Ok(None)) {
                    return Err(AgentError::NotFound(format!("there is no volume {name}")));
                }
                removed.map(drop)
            }
        }?;

        for note in self.guard.note_files(&self.guard.volume_key(driver, name)) {
            // If a note cannot be removed, a later start merely asks for `volume create`.
            let _ = fs::remove_file(note);
        }
        Ok(())
    }

    /// Removes a volume whose files have been saved in a snapshot. Returns `false` if the volume
    /// stays. It stays, for example, if a file system is mounted inside it, because others may use
    /// that file system.
    pub(crate) async fn remove_saved(&self, driver: VolumeDriver, name: &str) -> bool {
        let Ok(old) = self.directory_of(driver, name).await else { return false };
        let levels_up = if driver == VolumeDriver::Docker { 2 } else { 1 };
        let new = old.ancestors().nth(levels_up).unwrap_or(&old).to_owned();
        let mount = FindObstructingMount { old, new }.run().await;
        matches!(mount, Ok(None)) && self.remove(driver, name).await.is_ok()
    }

    /// Atomically exchanges the contents of the volumes `name` and `with`, and creates `name` if it
    /// is missing.
    ///
    /// Returns `false` if an atomic exchange is not possible. No task then starts with `name` until
    /// its [`restore_marker_name`] is removed.
    async fn swap(&self, driver: VolumeDriver, name: &str, with: &str) -> Result<bool, AgentError> {
        check_name(name).and(check_name(with))?;
        if driver == VolumeDriver::Docker {
            let filter = format!("--filter=volume={name}");
            let users =
                self.docker(&["ps", "--format={{.Names}}", &filter]).await?.replace('\n', ", ");
            if !users.is_empty() {
                return Err(AgentError::Conflict(format!("the volume {name} is used by {users}")));
            }
            self.remove_empty_replacement(name).await?;
        }

        let marker = restore_marker_name(name);
        if self.locate_files(driver, name).await?.is_none() {
            // The marker comes first, so that no task starts on the empty volume.
            self.create(driver, &marker).await?;
            self.create(driver, name).await?;
        }

        let old = self.locate_files(driver, name).await?;
        let new = self.locate_files(driver, with).await?;
        let is_swapped = match (old, new) {
            (Some(VolumeLocation::Directory(old, _)), Some(VolumeLocation::Directory(new, _))) => {
                ExchangeDirectories { old, new }
                    .run()
                    .await
                    .map_err(|error| volumes::unavailable(&error))?
            }
            (_, None) => return Err(AgentError::NotFound(format!("there is no volume {with}"))),
            _ => false,
        };

        if !is_swapped {
            self.create(driver, &marker).await?;
        } else if self.locate_files(driver, &marker).await?.is_some() {
            self.remove(driver, &marker).await?;
        }
        self.accept(driver, name).await?;
        Ok(is_swapped)
    }

    /// Removes an empty Docker volume that was created by hand in the place of a lost one. It has
    /// no labels, so if it received the data, raptor could not tell it from the next replacement.
    async fn remove_empty_replacement(&self, name: &str) -> Result<(), AgentError> {
        if let Some(VolumeLocation::Directory(directory, identity)) =
            self.locate_files(VolumeDriver::Docker, name).await?
            && self.guard.is_replaced(VolumeDriver::Docker, name, &identity)
            && fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
            && let Err(error) = self.docker(&["volume", "rm", "--", name]).await
        {
            // A stopped container may still refer to the volume. That must not block a restore.
            tracing::warn!(volume = name, %error, "restoring into a volume that raptor has not created");
        }
        Ok(())
    }

    /// Gives the volume `name` the content of the volume `with`. With a `selection`, only those
    /// paths of a project directory are exchanged.
    pub(crate) async fn replace_content(
        &self,
        driver: VolumeDriver,
        name: &str,
        with: &str,
        selection: Option<PathSelection>,
    ) -> Result<(), AgentError> {
        if selection.is_none() && self.swap(driver, name, with).await? {
            return Ok(());
        }

        let old = self.directory_of(driver, name).await?;
        let new = self.directory_of(driver, with).await?;
        let Some(selection) = selection else {
            ReplaceDirectory { old, new }
                .run()
                .await
                .map_err(|error| volumes::unavailable(&error))?;
            self.accept(driver, name).await?;
            return self.remove(driver, &restore_marker_name(name)).await;
        };
        ExchangePaths { old, new, selection }
            .run()
            .await
            .map_err(|error| volumes::unavailable(&error))
    }

    /// Returns the directory with a volume's files. Fails if the volume is missing or only Docker
    /// can reach its files.
    pub(crate) async fn directory_of(
        &self,
        driver: VolumeDriver,
        name: &str,
    ) -> Result<PathBuf, AgentError> {
        match self.locate_files(driver, name).await? {
            Some(VolumeLocation::Directory(directory, _)) => Ok(directory),
            _ => Err(AgentError::Conflict(format!(
                "the volume {name} is not a directory on this member"
            ))),
        }
    }

    /// Returns where the files of a volume are, or `None` if there is no such volume.
    pub(crate) async fn locate_files(
        &self,
        driver: VolumeDriver,
        name: &str,
    ) -> Result<Option<VolumeLocation>, AgentError> {
        if driver == VolumeDriver::Directory {
            let directory = self.directory.join(storage_name(name));
            let identity = directory_identity(&directory);
            return Ok(directory
                .exists()
                .then_some(VolumeLocation::Directory(directory, identity)));
        }

        let (_, volumes) =
            engine_volumes(self.docker_binary).await.map_err(|error| unavailable(&error))?;
        Ok(volumes.into_iter().find(|volume| volume.name == name).map(|volume| {
            let is_plain =
                volume.driver == "local" && volume.options.unwrap_or_default().is_empty();
            let identity = docker_volume_identity(&volume.labels.unwrap_or_default());
            if is_plain {
                VolumeLocation::Directory(volume.mountpoint.into(), identity)
            } else {
                VolumeLocation::Elsewhere
            }
        }))
    }

    /// Returns whether a process task could enter a volume of `driver` that the task's user owns,
    /// without mounting it. That is possible for directory volumes, unless their parent directory
    /// is closed to other users.
    pub(crate) fn are_open_to_tasks(&self, driver: VolumeDriver) -> bool {
        // The mask of an ACL appears as the group's permissions.
        let is_closed = fs::metadata(&self.directory).is_ok_and(|found| found.mode() & 0o011 == 0);
        driver == VolumeDriver::Directory && !is_closed
    }

    async fn docker(&self, arguments: &[&str]) -> Result<String, AgentError> {
        DockerClient::new(self.docker_binary)
            .run_for_text(arguments)
            .await
            .map_err(|error| unavailable(&error))
    }

    /// Returns each app's use of the volume `name`, on any member.
    pub(crate) fn uses(&self, driver: VolumeDriver, name: &str) -> Vec<AppVolume> {
        let mut uses = app_volumes(&self.apps);
        uses.retain(|volume| volume.name == name && VolumeDriver::of(volume) == driver);
        uses
    }
}

/// The location of a volume's files.
pub(crate) enum VolumeLocation {
    /// The files are in a directory on this host. The string is the identity by which the
    /// [`DataGuard`] knows it.
    Directory(PathBuf, String),
    /// Only the Docker engine can reach the files, because the volume has another driver or driver
    /// options.
    Elsewhere,
}

/// Adds each volume's size to its report, if the size can be measured.
async fn with_sizes(mut reports: Vec<VolumeReport>) -> Vec<VolumeReport> {
    // A share may hang.
    let path =
        |report: &VolumeReport| if report.is_foreign { String::new() } else { report.path.clone() };
    let directories: Vec<String> = reports.iter().map(path).collect();
    let has_directories = directories.iter().any(|directory| !directory.is_empty());
    match MeasureDirectories(directories).run_with_rights(has_directories).await {
        Ok(sizes) => {
            for (report, measurement) in reports.iter_mut().zip(sizes) {
                let DataSize { bytes, is_lower_bound } = measurement.size;
                report.size_bytes = if is_lower_bound { None } else { Some(bytes) };
                report.is_empty |= measurement.is_empty;
            }
        }
        Err(error) => tracing::warn!(%error, "the sizes of the volumes are unknown"),
    }
    reports
}

/// Returns the Docker engine's own id, or `None` if the engine does not respond. The records of
/// machines that run in the engine have this id as their scope.
pub(crate) async fn engine_id(host: &dyn Host) -> Option<String> {
    let client = DockerClient::new(host.docker_binary());
    timeout(ENGINE_TIMEOUT, client.engine_id()).await.ok()?.ok()
}

/// Returns an identifier of the running Docker engine, and the engine's volumes. The identifier is
/// derived from the engine's socket, because clones of a disk share the engine's own id.
async fn engine_volumes(
    docker_binary: &str,
) -> Result<(Option<String>, Vec<EngineVolume>), DockerError> {
    let client = DockerClient::new(docker_binary);
    let engine = client.engine().await?;
    let listed = engine.get::<EngineVolumes>("/volumes").await?;
    let socket = fs::metadata(engine.docker_host().trim_start_matches("unix://")).ok();
    let id = socket.map(|socket| format!("{}-{}-{}", boot_id(), socket.dev(), socket.ino()));
    Ok((id, listed.and_then(|listed| listed.volumes).unwrap_or_default()))
}

/// Checks that `name` is a valid volume name. The rules are the same as Docker's.
pub(super) fn check_name(name: &str) -> Result<(), AgentError> {
    let is_valid = (1..=NAME_LENGTH_MAX).contains(&name.len())
        && name.as_bytes()[0].is_ascii_alphanumeric()
        && is_plain_name(name);
    let is_valid = is_valid || is_valid_host_directory(name);
    let reason = "a volume's name may contain only letters, digits, '_', '.' and '-', and must begin with \
        a letter or digit";
    if is_valid { Ok(()) } else { Err(AgentError::Invalid(reason.to_owned())) }
}

fn unavailable(error: &DockerError) -> AgentError {
    AgentError::Unavailable(match error.rejection_message() {
        Some(message) => format!("docker: {message}"),
        None => format_error_chain(error),
    })
}

/// Exchanges the selected paths of two project directories.
#[derive(Serialize, Deserialize)]
pub(crate) struct ExchangePaths {
    old: PathBuf,
    new: PathBuf,
    selection: PathSelection,
}

impl FileJob for ExchangePaths {
    const NAME: &'static str = "exchange-paths";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(self.selection.exchange(&self.old, &self.new)?)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::tasks::data_directories::mount_prevents_swap;
    use crate::tasks::data_directories::obstructing_mount;

    #[tokio::test]
    async fn swap_exchanges_the_content_and_creates_a_missing_volume() {
        let home = tempfile::tempdir().unwrap();
        let home = raptor_machines::config::Home::new(home.path());
        let directory = home.volumes_directory();
        let me = raptor_model::identity::testing::key(1).node_id();
        let own = OwnVolumes {
            docker_binary: "docker",
            directory: directory.clone(),
            guard: DataGuard::new(&home),
            me,
            apps: Arc::default(),
            all_apps: Arc::default(),
            vault: Arc::new(Vault::new(Vec::new())),
        };
        for word in ["old", "new"] {
            own.create(VolumeDriver::Directory, "next").await.unwrap();
            fs::write(directory.join("next/word"), word).unwrap();
            assert!(own.swap(VolumeDriver::Directory, "db", "next").await.unwrap());
            assert_eq!(fs::read_to_string(directory.join("db/word")).unwrap(), word);
        }
        assert_eq!(fs::read_to_string(directory.join("next/word")).unwrap(), "old");
        assert!(!directory.join(restore_marker_name("db")).exists());
        assert!(own.swap(VolumeDriver::Directory, "db", "none").await.is_err());
    }

    #[test]
    fn only_a_mount_of_or_in_the_volume_itself_obstructs_a_restore() {
        let [old, new] = ["/volumes/db/_data", "/volumes/db.next/_data"].map(Path::new);
        for point in ["/volumes/db", "/volumes/db/_data", "/volumes/db/_data/films"] {
            assert!(mount_prevents_swap(point.as_ref(), old, new), "{point}");
        }
        for point in ["/", "/volumes", "/volumes/d", "/volumes/db2"] {
            assert!(!mount_prevents_swap(point.as_ref(), old, new), "{point}");
        }
        assert_eq!(obstructing_mount("/proc/self".as_ref(), "/".as_ref()), Some("/proc".into()));
    }
}
