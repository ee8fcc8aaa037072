//! Resolves the mounts of a task on its host, chooses the mounts to pin, and claims the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::manifest::path_in_app_directory;
use raptor_model::nested_mounts::{
    is_system_directory, source_path, writable_paths, writable_paths_of_app,
};
use raptor_model::service::{Mount, MountSource, Runtime};
use raptor_model::{AppSpec, TaskId};
use raptor_planner::services::volumes::project_volume_name;
use raptor_sys::file_lock::wait_for_directory;
use raptor_sys::files::outermost_home;
use raptor_sys::mount_table::MountTable;
use raptor_sys::untrusted_files::{ResolvedPath, resolve_trusted_links};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, FileJobError};
use crate::tasks::nested_mounts::claims::{
    MountClaim, MountClaims, MountConflict, PathDependency, PinObstacle,
};
use crate::tasks::task_directories::{
    TaskDirectories, WriteAccess, is_made_for_tasks, remember_access, remembered_access,
};

/// The paths that a task may share with other tasks. All paths are written as in the Compose file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub(crate) struct ClaimRequest {
    home: PathBuf,
    task: TaskId,
    is_container: bool,
    pub(crate) is_root: bool,
    /// Whether mounts may be pinned. This is `false` if the container already exists, so that its
    /// mounts cannot change.
    pub(crate) may_pin: bool,
    /// Whether read-only mounts include their submounts; see
    /// [`raptor_runtime::TaskRuntime::is_read_only_recursive`].
    pub(crate) is_read_only_recursive: bool,
    /// The mounts that another task could redirect. This is empty for a process without a runtime
    /// plug-in, which follows links with its own privileges.
    mounts: Vec<SharedMount>,
    /// The paths that the task may write.
    written: Vec<String>,
    /// The paths that any service of the task's revision writes. Those services may start later.
    written_by_app: Vec<String>,
    /// The sources that raptor has chosen itself, because it stores their host directory.
    pub(crate) stored_sources: BTreeSet<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SharedMount {
    source: String,
    spec: Mount,
}

impl ClaimRequest {
    /// Collects the paths that `task` mounts or writes. Returns `None` if the task shares no path
    /// with other tasks.
    pub(crate) fn new(home: &Home, task: &TaskId, app: &AppSpec) -> Option<Self> {
        let service = app.services.get(task.service())?;
        let is_container = service.runtime != Runtime::Process;

        let mut mounts = Vec::new();
        for mount in &service.mounts {
            // The volume of a process is a directory in the member's home, whatever its `device`
            // says.
            let is_mounted_by_plugin = service.plugin.is_some() && mount.volume().is_none();
            if !is_container && !is_mounted_by_plugin {
                continue;
            }
            for source in source_path(app, mount).into_iter().chain(overlay_layers(app, mount)) {
                mounts.push(SharedMount { source: source.to_owned(), spec: mount.clone() });
            }
        }
        let written = writable_paths(app, service);
        if mounts.is_empty() && written.is_empty() {
            return None;
        }

        Some(Self {
            home: home.root().to_owned(),
            task: task.clone(),
            is_container,
            is_root: geteuid().is_root(),
            may_pin: true,
            is_read_only_recursive: false,
            mounts,
            written,
            written_by_app: writable_paths_of_app(app),
            stored_sources: BTreeSet::new(),
        })
    }

    /// Stores the task's claim, or returns the conflict that prevents it.
    pub(crate) async fn submit(&self) -> Result<Option<MountConflict>, FileJobError> {
        let mut sources = self.mounts.iter().map(|mount| &mount.source).chain(&self.written_by_app);
        let leaves_home = sources.any(|source| is_host_path(source));
        self.clone().run_with_rights(leaves_home).await
    }

    /// Resolves the paths and stores the task's claim, or returns the conflict that prevents it.
    /// This method blocks.
    pub(crate) fn submit_blocking(&self, table: &MountTable) -> io::Result<Option<MountConflict>> {
        // A network file system can hang, so paths are not resolved under the lock.
        let known = TaskDirectories::load(&self.home)?;
        let mut access = self.write_access(&self.written, &known)?;
        let mut paths = Vec::new();
        for mount in &self.mounts {
            let path = self.resolve(&mount.source, &known)?;
            if !self.stored_sources.contains(&mount.source) {
                reject_path_into_volume(&mount.source, &path)?;
            }
            if self.leaves_submounts_writable(&mount.spec)
                && is_host_path(&mount.source)
                && !is_system_directory(&path.real.to_string_lossy())
            {
                access.read_only_sources.insert(path.real.clone());
            }
            paths.push(path);
        }

        // A writer of the same app may start later, or on another host of a network file system.
        let mut app_writes = self.write_access(&self.written_by_app, &known)?.paths(table);
        app_writes.retain(|directory| paths.iter().any(|path| path.traversed.contains(directory)));

        let outermost = Home::new(outermost_home(&self.home));
        let lock =
            wait_for_directory(&MountClaims::of(&outermost).directory).map_err(io::Error::other)?;
        let remembered = remembered_access(&self.home)?;
        let mut untrusted = remembered.clone();
        untrusted.add(access.clone());
        untrusted.directories.extend(app_writes);

        let claim = self.claim(access, paths, &untrusted.paths(table))?;
        let conflict = claim.conflict(&claims_on_host(&outermost)?, table);

        // After a conflict, the list makes a restart of the endangered task pin its mount.
        if untrusted != remembered
            && conflict.as_ref().is_none_or(MountConflict::is_resolved_by_restart)
        {
            remember_access(&self.home, &untrusted)?;
        }
        if conflict.is_some() {
            return Ok(conflict);
        }
        MountClaims::of(&Home::new(&self.home)).insert(&claim)?;
        drop(lock);

        // No task can redirect these mounts from now on, but an earlier task may have left a link.
        // The merge of the project directory makes the same check for relative paths.
        let known = TaskDirectories::load(&self.home)?;
        for mount in self.mounts.iter().filter(|mount| is_host_path(&mount.source)) {
            known.reject_planted_link(Path::new(&mount.source))?;
        }
        Ok(None)
    }

    /// Builds the task's [`MountClaim`], which lists the directories that it writes, the mounts to
    /// pin, and the directories that its other mounts depend on. `paths` has the resolved source of
    /// each mount.
    fn claim(
        &self,
        access: WriteAccess,
        paths: Vec<ResolvedPath>,
        pinned_below: &BTreeSet<PathBuf>,
    ) -> io::Result<MountClaim> {
        let mut pinned = BTreeMap::new();
        let mut dependencies = Vec::new();
        for (mount, path) in self.mounts.iter().zip(paths) {
            let source = mount.source.clone();
            if !path.links.is_empty() {
                let above = path.links.iter().flat_map(|link| link.ancestors().skip(1));
                dependencies.push(PathDependency {
                    source: source.clone(),
                    traversed: above.map(Path::to_owned).collect(),
                    obstacle: Some(PinObstacle::Link { real_path: path.real }),
                });
            }

            let obstacle = self.obstacle(mount);
            if self.may_pin && obstacle.is_none() && !path.traversed.is_disjoint(pinned_below) {
                pinned.insert(mount.spec.target.clone(), self.path_on_host(&source)?);
            } else {
                dependencies.push(PathDependency { source, traversed: path.traversed, obstacle });
            }
        }
        Ok(MountClaim {
            task: self.task.clone(),
            is_container: self.is_container,
            access,
            pinned,
            dependencies,
        })
    }

    fn obstacle(&self, mount: &SharedMount) -> Option<PinObstacle> {
        if !self.is_container {
            Some(PinObstacle::RuntimePlugin)
        } else if !self.is_root {
            Some(PinObstacle::AgentIsNotRoot)
        } else if matches!(mount.spec.source, MountSource::Volume { .. }) {
            Some(PinObstacle::VolumeDevice)
        } else {
            None
        }
    }

    /// Returns whether `mount` is read-only, but the file systems below its source are writable.
    fn leaves_submounts_writable(&self, mount: &Mount) -> bool {
        let mode = mount.options.iter().find_map(|option| option.strip_prefix("bind-recursive="));
        // `docs/guides/runtime-plugins.md` requires the read-only mounts of a plug-in to be
        // recursive.
        self.is_container
            && mount.read_only
            && mode.map_or(!self.is_read_only_recursive, |mode| mode == "writable")
    }

    fn resolve(&self, source: &str, known: &TaskDirectories) -> io::Result<ResolvedPath> {
        if is_host_path(source) {
            return known.resolve(Path::new(source));
        }

        let project = self.project_directory()?;
        let mut path =
            resolve_trusted_links(&project.join(path_in_app_directory(source)), |directory| {
                directory == project
            })?;
        // A task that can replace the member's home controls the member anyway.
        path.traversed.retain(|directory| directory.starts_with(&project));
        Ok(path)
    }

    fn write_access(&self, sources: &[String], known: &TaskDirectories) -> io::Result<WriteAccess> {
        let mut directories = BTreeSet::new();
        for source in sources {
            let real = self.resolve(source, known)?.real;
            if !is_system_directory(&real.to_string_lossy()) {
                directories.insert(real);
            }
        }
        Ok(WriteAccess { directories, ..WriteAccess::default() })
    }

    fn path_on_host(&self, source: &str) -> io::Result<PathBuf> {
        if is_host_path(source) {
            return Ok(source.into());
        }
        Ok(self.project_directory()?.join(path_in_app_directory(source)))
    }

    /// Returns the real path of the directory that holds the app's relative paths. The directory
    /// may not exist yet.
    fn project_directory(&self) -> io::Result<PathBuf> {
        let path =
            Home::new(&self.home).volumes_directory().join(project_volume_name(self.task.app()));
        Ok(resolve_trusted_links(&path, |_| false)?.real)
    }
}

/// Reads the claims of the member in the home `outermost`, and of all `local` members inside that
/// home.
fn claims_on_host(outermost: &Home) -> io::Result<Vec<MountClaim>> {
    let mut claims = Vec::new();
    for home in outermost.with_local_machines()? {
        claims.extend(MountClaims::of(&home).list()?);
    }
    Ok(claims)
}

/// Fails if the absolute path `source` leads through a volume. The writers of volumes have no
/// claims, so a link that they plant would go unnoticed.
fn reject_path_into_volume(source: &str, path: &ResolvedPath) -> io::Result<()> {
    if is_host_path(source)
        && let Some(volume) = path.traversed.iter().find(|directory| is_made_for_tasks(directory))
    {
        return Err(io::Error::other(format!(
            "{source} leads into {}, where a service could plant a link; mount a part of a volume with `subpath`",
            volume.display()
        )));
    }
    Ok(())
}

/// Returns the host directories that an `overlay` volume combines. The list is empty for any other
/// mount.
fn overlay_layers<'a>(app: &'a AppSpec, mount: &Mount) -> Vec<&'a str> {
    let volume = mount.volume().and_then(|key| app.volumes.get(key));
    let Some(options) = volume.and_then(|volume| volume.driver_options.get("o")) else {
        return Vec::new();
    };

    let mut layers = Vec::new();
    for option in options.split(',') {
        if let Some(("lowerdir" | "upperdir" | "workdir", paths)) = option.split_once('=') {
            layers.extend(paths.split(':').filter(|path| is_host_path(path)));
        }
    }
    layers
}

fn is_host_path(source: &str) -> bool {
    source.starts_with('/')
}

impl FileJob for ClaimRequest {
    const NAME: &'static str = "claim-request";
    type Output = Option<MountConflict>;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(self.submit_blocking(&MountTable::read())?)
    }
}
