//! Resolves the mounts of a task on its host, chooses the mounts to pin, and claims the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::manifest::location;
use raptor_model::nested_mounts::{is_system_directory, source_path, writable_paths};
use raptor_model::service::{MountSource, Runtime};
use raptor_model::{AppSpec, TaskId};
use raptor_planner::services::volumes::project_volume;
use raptor_sys::file_lock::wait_for_folder;
use raptor_sys::files::outermost_home;
use raptor_sys::mount_table::MountTable;
use raptor_sys::untrusted_files::resolve;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::services::file_work::FileWork;
use crate::services::nested_mounts::claims::{
    MountClaim, MountClaims, MountConflict, PinObstacle, UnpinnedMount,
};
use crate::services::task_directories::{TaskDirectories, is_made_for_tasks, with_aliases};

/// The paths that a task may share with other tasks. All paths are written as in the Compose file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ClaimRequest {
    home: PathBuf,
    task: TaskId,
    is_container: bool,
    pub(super) is_root: bool,
    /// This is empty for a process, which follows links with its own rights.
    mounts: Vec<SharedMount>,
    written: Vec<String>,
    /// The paths that any service of the task's revision writes. Those services may start later.
    written_by_app: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SharedMount {
    source: String,
    target: String,
    is_volume_device: bool,
}

impl ClaimRequest {
    /// Returns `None` if the task shares no path.
    pub(crate) fn new(home: &Home, task: &TaskId, app: &AppSpec) -> Option<Self> {
        let service = app.services.get(task.service())?;
        let is_container = service.runtime != Runtime::Process;

        let mut mounts = Vec::new();
        for mount in &service.mounts {
            if is_container && let Some(source) = source_path(app, mount) {
                mounts.push(SharedMount {
                    source: source.to_owned(),
                    target: mount.target.clone(),
                    is_volume_device: matches!(mount.source, MountSource::Volume { .. }),
                });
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
            mounts,
            written,
            written_by_app: app
                .services
                .values()
                .flat_map(|other| writable_paths(app, other))
                .collect(),
        })
    }

    /// Stores the task's claim, or returns the conflict that prevents it. The error is for people.
    pub(crate) async fn submit(&self) -> Result<Option<MountConflict>, String> {
        let mut sources = self.mounts.iter().map(|mount| &mount.source).chain(&self.written_by_app);
        let leaves_home = sources.any(|source| is_host_path(source));
        FileWork::ClaimMounts(self.clone()).run_with_rights(leaves_home).await
    }

    /// The blocking part of [`Self::submit`].
    pub(crate) fn perform(&self) -> io::Result<Option<MountConflict>> {
        // This outlasts a conflict, so that a restart of the endangered task pins its mount.
        let known = TaskDirectories::load(&self.home)?;
        TaskDirectories::remember(
            &self.home,
            self.real_directories(&self.written_by_app, &known)?,
        )?;

        // A network file system can hang, so paths are not resolved under the lock.
        let known = TaskDirectories::load(&self.home)?;
        let written = self.real_directories(&self.written, &known)?;
        let mut mounts = BTreeMap::new();
        for mount in &self.mounts {
            mounts.insert(mount.target.clone(), self.resolve_mount(mount, &known)?);
        }
        if let Some(conflict) = self.claim(&written, mounts)? {
            return Ok(Some(conflict));
        }

        // No task can redirect these mounts from now on, but an earlier task may have left a link. The merge of
        // the project directory makes the same check for relative paths.
        let known = TaskDirectories::load(&self.home)?;
        for mount in self.mounts.iter().filter(|mount| is_host_path(&mount.source)) {
            known.reject_planted_link(Path::new(&mount.source))?;
        }
        Ok(None)
    }

    /// `mounts` has the task's mounts by their target.
    fn claim(
        &self,
        written: &BTreeSet<PathBuf>,
        mounts: BTreeMap<String, UnpinnedMount>,
    ) -> io::Result<Option<MountConflict>> {
        let outermost = Home::new(outermost_home(&self.home));
        let _alone =
            wait_for_folder(&MountClaims::of(&outermost).directory).map_err(io::Error::other)?;

        let table = MountTable::read();
        let mut claim = MountClaim {
            task: self.task.clone(),
            is_container: self.is_container,
            written: with_aliases(written, &table),
            pinned: BTreeMap::new(),
            unpinned: Vec::new(),
        };
        let known = TaskDirectories::load(&self.home)?;
        for (target, mount) in mounts {
            if mount.obstacle.is_none() && !mount.traversed.is_disjoint(&known.written) {
                claim.pinned.insert(target, self.path_on_host(&mount.source)?);
            } else {
                claim.unpinned.push(mount);
            }
        }

        let mut others = Vec::new();
        for home in outermost.with_local_machines()? {
            for other in MountClaims::of(&home).list()? {
                others.push(MountClaim { written: with_aliases(&other.written, &table), ..other });
            }
        }

        let conflict = claim.conflict(&others);
        if conflict.is_none() {
            MountClaims::of(&Home::new(&self.home)).insert(&claim)?;
        }
        Ok(conflict)
    }

    fn resolve_mount(
        &self,
        mount: &SharedMount,
        known: &TaskDirectories,
    ) -> io::Result<UnpinnedMount> {
        let path = self.path_on_host(&mount.source)?;
        let mut traversed = known.resolve(&path)?.traversed;

        if !is_host_path(&mount.source) {
            // A task that can replace the member's home controls the member anyway.
            let project = self.project_directory()?;
            traversed.retain(|directory| directory.starts_with(&project));
        } else if let Some(volume) = traversed.iter().find(|directory| is_made_for_tasks(directory))
        {
            // The writers of volumes have no claims.
            return Err(io::Error::other(format!(
                "{} leads into {}, where a service could plant a link; mount a part of a volume with `subpath`",
                mount.source,
                volume.display()
            )));
        }

        let obstacle = if !self.is_root {
            Some(PinObstacle::AgentIsNotRoot)
        } else if mount.is_volume_device {
            Some(PinObstacle::VolumeDevice)
        } else {
            None
        };
        Ok(UnpinnedMount { source: mount.source.clone(), traversed, obstacle })
    }

    fn real_directories(
        &self,
        sources: &[String],
        known: &TaskDirectories,
    ) -> io::Result<BTreeSet<PathBuf>> {
        let mut directories = BTreeSet::new();
        for source in sources {
            let real = known.resolve(&self.path_on_host(source)?)?.real;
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

fn is_host_path(source: &str) -> bool {
    source.starts_with('/')
}
