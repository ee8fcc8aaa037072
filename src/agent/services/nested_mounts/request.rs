//! Resolves the mounts of a task on its host, chooses the mounts to pin, and claims the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::manifest::location;
use raptor_model::nested_mounts::{is_system_directory, source_path, writable_paths};
use raptor_model::service::{Mount, MountSource, Runtime};
use raptor_model::{AppSpec, TaskId};
use raptor_planner::services::volumes::project_volume;
use raptor_sys::file_lock::wait_for_folder;
use raptor_sys::files::outermost_home;
use raptor_sys::mount_table::MountTable;
use raptor_sys::untrusted_files::{ResolvedPath, resolve};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::services::file_work::FileWork;
use crate::services::nested_mounts::claims::{
    MountClaim, MountClaims, MountConflict, PathDependency, PinObstacle,
};
use crate::services::task_directories::{TaskDirectories, is_made_for_tasks, with_aliases};

/// The paths that a task may share with other tasks. All paths are written as in the Compose file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ClaimRequest {
    home: PathBuf,
    task: TaskId,
    is_container: bool,
    pub(super) is_root: bool,
    /// See [`raptor_runtime::TaskRuntime::is_read_only_recursive`].
    pub(crate) is_read_only_recursive: bool,
    /// This is empty for a process, which follows links with its own rights.
    mounts: Vec<SharedMount>,
    written: Vec<String>,
    /// The paths that any service of the task's revision writes. Those services may start later.
    written_by_app: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SharedMount {
    source: String,
    spec: Mount,
}

impl SharedMount {
    fn is_volume_device(&self) -> bool {
        matches!(self.spec.source, MountSource::Volume { .. })
    }
}

impl ClaimRequest {
    /// Returns `None` if the task shares no path.
    pub(crate) fn new(home: &Home, task: &TaskId, app: &AppSpec) -> Option<Self> {
        let service = app.services.get(task.service())?;
        let is_container = service.runtime != Runtime::Process;

        let mut mounts = Vec::new();
        for mount in &service.mounts {
            if is_container && let Some(source) = source_path(app, mount) {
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
            is_read_only_recursive: false,
            mounts,
            written,
            written_by_app: app
                .services
                .values()
                .flat_map(|other| writable_paths(app, other))
                .collect(),
        })
    }

    /// Whether the task needs a claim, whatever the engine says about its volumes.
    pub(crate) fn has_bind_mounts(&self) -> bool {
        self.mounts.iter().any(|mount| !mount.is_volume_device())
    }

    /// Stores the task's claim, or returns the conflict that prevents it. The error is for people.
    pub(crate) async fn submit(&self) -> Result<Option<MountConflict>, String> {
        let mut sources = self.mounts.iter().map(|mount| &mount.source).chain(&self.written_by_app);
        let leaves_home = sources.any(|source| is_host_path(source));
        FileWork::ClaimMounts(self.clone()).run_with_rights(leaves_home).await
    }

    /// The blocking part of [`Self::submit`].
    pub(crate) fn perform(&self, table: &MountTable) -> io::Result<Option<MountConflict>> {
        // A network file system can hang, so paths are not resolved under the lock.
        let known = TaskDirectories::load(&self.home)?;
        let mut written = self.real_directories(&self.written, &known)?;
        let mut paths = Vec::new();
        for mount in &self.mounts {
            let path = self.resolve(&mount.source, &known)?;
            reject_path_into_volume(&mount.source, &path)?;
            written.extend(self.written_despite_read_only(&mount.spec, &path.real, table));
            paths.push(path);
        }

        // A writer of the same app may start later, or on another host of a network file system.
        let mut untrusted =
            with_aliases(&self.real_directories(&self.written_by_app, &known)?, table);
        untrusted.retain(|directory| paths.iter().any(|path| path.traversed.contains(directory)));
        untrusted.extend(written.clone());

        let outermost = Home::new(outermost_home(&self.home));
        let lock =
            wait_for_folder(&MountClaims::of(&outermost).directory).map_err(io::Error::other)?;
        let pinned_below = &TaskDirectories::load(&self.home)?.written | &untrusted;
        let claim = self.claim(with_aliases(&written, table), paths, &pinned_below)?;
        let conflict = claim.conflict(&claims_on_host(&outermost, table)?);

        // After a conflict, the list makes a restart of the endangered task pin its mount.
        if conflict.as_ref().is_none_or(MountConflict::ends_with_restart) {
            TaskDirectories::remember(&self.home, untrusted)?;
        }
        if conflict.is_some() {
            return Ok(conflict);
        }
        MountClaims::of(&Home::new(&self.home)).insert(&claim)?;
        drop(lock);

        // No task can redirect these mounts from now on, but an earlier task may have left a link. The merge of
        // the project directory makes the same check for relative paths.
        let known = TaskDirectories::load(&self.home)?;
        for mount in self.mounts.iter().filter(|mount| is_host_path(&mount.source)) {
            known.reject_planted_link(Path::new(&mount.source))?;
        }
        Ok(None)
    }

    /// Builds the task's claim. `paths` has the resolved source of each mount.
    fn claim(
        &self,
        written: BTreeSet<PathBuf>,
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
            if obstacle.is_none() && !path.traversed.is_disjoint(pinned_below) {
                pinned.insert(mount.spec.target.clone(), self.path_on_host(&source)?);
            } else {
                dependencies.push(PathDependency { source, traversed: path.traversed, obstacle });
            }
        }
        Ok(MountClaim {
            task: self.task.clone(),
            is_container: self.is_container,
            written,
            pinned,
            dependencies,
        })
    }

    fn obstacle(&self, mount: &SharedMount) -> Option<PinObstacle> {
        if !self.is_root {
            Some(PinObstacle::AgentIsNotRoot)
        } else if mount.is_volume_device() {
            Some(PinObstacle::VolumeDevice)
        } else {
            None
        }
    }

    /// Finds the file systems that stay writable below a read-only mount of the real path `source`.
    fn written_despite_read_only(
        &self,
        mount: &Mount,
        source: &Path,
        table: &MountTable,
    ) -> Vec<PathBuf> {
        let is_protected =
            match mount.options.iter().find_map(|option| option.strip_prefix("bind-recursive=")) {
                Some(mode) => mode != "writable",
                None => self.is_read_only_recursive,
            };
        if !mount.read_only || is_protected || is_system_directory(&source.to_string_lossy()) {
            return Vec::new();
        }

        let mut mount_points = table.writable_below(source);
        mount_points.retain(|mount_point| !is_made_for_tasks(mount_point));
        mount_points
    }

    fn resolve(&self, source: &str, known: &TaskDirectories) -> io::Result<ResolvedPath> {
        if is_host_path(source) {
            return known.resolve(Path::new(source));
        }

        let project = self.project_directory()?;
        let mut path = resolve(&project.join(location(source)), |directory| directory == project)?;
        // A task that can replace the member's home controls the member anyway.
        path.traversed.retain(|directory| directory.starts_with(&project));
        Ok(path)
    }

    fn real_directories(
        &self,
        sources: &[String],
        known: &TaskDirectories,
    ) -> io::Result<BTreeSet<PathBuf>> {
        let mut directories = BTreeSet::new();
        for source in sources {
            let real = self.resolve(source, known)?.real;
            if !is_system_directory(&real.to_string_lossy()) {
                directories.insert(real);
            }
        }
        Ok(directories)
    }

    fn path_on_host(&self, source: &str) -> io::Result<PathBuf> {
        if is_host_path(source) {
            return Ok(source.into());
        }
        Ok(self.project_directory()?.join(location(source)))
    }

    /// The real path of the directory that has the app's relative paths. It may not exist yet.
    fn project_directory(&self) -> io::Result<PathBuf> {
        let path = Home::new(&self.home).volumes_folder().join(project_volume(self.task.app()));
        Ok(resolve(&path, |_| false)?.real)
    }
}

/// Reads the claims of the member in the home `outermost`, and of all `local` members inside that home.
fn claims_on_host(outermost: &Home, table: &MountTable) -> io::Result<Vec<MountClaim>> {
    let mut claims = Vec::new();
    for home in outermost.with_local_machines()? {
        for claim in MountClaims::of(&home).list()? {
            // The host may have gained bind mounts since the claim was made.
            claims.push(MountClaim { written: with_aliases(&claim.written, table), ..claim });
        }
    }
    Ok(claims)
}

/// The writers of volumes have no claims, so an absolute path must not lead through a volume.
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

fn is_host_path(source: &str) -> bool {
    source.starts_with('/')
}
