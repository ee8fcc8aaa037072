//! Provides the files that tasks mount from their Compose project directory.
//!
//! A path that no service writes is an immutable copy, so an old task keeps its files during an
//! update. The paths that services write are in the volume `APP.project`. Each start of a task
//! merges the deployed files into it.

pub(crate) mod parts;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read as _, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::artefact_directory::digest_of;
use raptor_machines::config::{ArtefactDirectory, Home};
use raptor_model::manifest::{
    COPY_ROOT, Entry, MANIFEST_BYTES_MAX, Manifest, ProjectPath, Tree, is_normal_relative_path,
    is_within, path_in_app_directory, project_paths, subtree, subtree_digest,
};
use raptor_model::migration::listed_mounts;
use raptor_model::service::{Mount, MountSource};
use raptor_model::{
    AppIntent, AppName, AppRecord, AppRecords, AppSpec, DataKey, ServiceName, TaskSpec,
};
use raptor_planner::services::volumes::{AppVolume, project_volume_name};
use raptor_runtime::NamedLocks;
use raptor_store::secrets::{AppKey, AppSecretError, Vault};
use raptor_sys::file_lock::wait_for_directory;
use raptor_sys::files::{FileError, create_directory, read_bounded, sync_directory, write_atomic};
use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::process::file_job::{FileJob, FileJobError, LONG_TIMEOUT};
use crate::tasks::handle::TasksHandle;
use crate::tasks::known_task::OwnTasks;
use crate::tasks::migration;
use crate::tasks::project_merge::{Changes, Merge, diff_trees, has_service_writes, set_attributes};

/// How long a task waits for its files while the download makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The most conflicting files that a task's notices list for one mount.
const NOTICES_MAX: usize = 10;

/// The file that stores [`MergeBase`]. It is next to the directory `files`, where no mount can
/// reach it.
const STATE_FILE: &str = "applied.json";

/// The reason why the project files of a task are not available on this member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilesUnavailableError {
    #[error(
        "its files have not arrived: this member's disk is full, or no reachable member has them; run \
         `raptor deploy` to send them again"
    )]
    Stalled,
    /// The vault does not provide the key of the app's files.
    #[error(transparent)]
    Key(AppSecretError),
    #[error("the list of its files was rejected")]
    Manifest(#[source] Box<dyn Error + Send + Sync>),
}

/// A failure to prepare the project files for the mount at `target`.
#[derive(Debug, thiserror::Error)]
#[error("files for {target}")]
pub(crate) struct ApplyError {
    target: String,
    source: io::Error,
}

/// The project files of all apps on this member.
#[derive(Clone)]
pub(crate) struct ProjectDirectories {
    home: PathBuf,
    artefacts: ArtefactDirectory,
    /// The directory of the immutable copies, each at `APP/DIGEST/content`.
    copies: PathBuf,
    volumes: PathBuf,
    locks: Arc<NamedLocks>,
}

/// The prepared project files of one task.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TaskFiles {
    /// The host path to mount, keyed by the mount's target.
    pub(crate) sources: BTreeMap<String, PathBuf>,
    /// Messages for the user about files that a deploy did not overwrite.
    pub(crate) notices: Vec<String>,
}

/// The files that deploys have merged into the written paths of an app. This is the base of the
/// next three-way merge.
#[derive(Default, Serialize, Deserialize)]
struct MergeBase {
    entries: Tree,
    /// The digest with which each path was last mounted, keyed by the path's location in the
    /// volume.
    digests: BTreeMap<String, String>,
    /// The changes of a merge that is in progress. After a crash, the files on disk show which of
    /// them were applied.
    pending: Changes,
    /// The paths that a task has mounted without `:ro`. This list outlives the app's record in the
    /// document.
    #[serde(default)]
    written: BTreeSet<String>,
}

impl ProjectDirectories {
    pub(crate) fn new(home: &Home) -> Self {
        Self {
            home: home.root().to_owned(),
            artefacts: ArtefactDirectory::of_projects(home),
            copies: home.services_directory().join("files"),
            volumes: home.volumes_directory(),
            locks: Arc::default(),
        }
    }

    /// Waits until this member has all project files that `service` mounts, and returns the app's
    /// manifest. `stage` receives progress messages.
    pub(crate) async fn wait_for_files(
        &self,
        app: &AppSpec,
        service: &ServiceName,
        vault: &Vault,
        stage: &(dyn Fn(&str) + Sync),
    ) -> Result<Manifest, FilesUnavailableError> {
        let mounts: Vec<ProjectPath<'_>> =
            app.services.get(service).into_iter().flat_map(project_paths).collect();
        let Some(digest) = app.manifest.as_deref() else { return Ok(Manifest::default()) };
        if mounts.is_empty() {
            return Ok(Manifest::default());
        }

        let path = self.wait_for_blob(digest, "waiting for the project files", stage).await?;
        let key = app.files_key.as_deref().map(|name| vault.decrypt_for_app(&app.name, name));
        let key = key.transpose().map_err(FilesUnavailableError::Key)?;

        let read = spawn_blocking(move || -> Result<Manifest, Box<dyn Error + Send + Sync>> {
            let bytes = read_bounded(&path, MANIFEST_BYTES_MAX)?;
            match key.and_then(|text| AppKey::from_text(&text)) {
                Some(key) => Ok(key.open_manifest(&bytes)?),
                None => Ok(Manifest::parse(&bytes)?),
            }
        });
        let read = read.await.unwrap_or_else(|error| Err(error.into()));
        let manifest = read.map_err(FilesUnavailableError::Manifest)?;

        let packs = packs_of(&manifest, &mounts);
        for (index, pack) in packs.iter().enumerate() {
            let text =
                format!("waiting for the project files, part {} of {}", index + 1, packs.len());
            self.wait_for_blob(pack, &text, stage).await?;
        }
        Ok(manifest)
    }

    /// Waits until the blob `digest` is on this member, and returns its path. Shows `text` as the
    /// stage meanwhile.
    async fn wait_for_blob(
        &self,
        digest: &str,
        text: &str,
        stage: &(dyn Fn(&str) + Sync),
    ) -> Result<PathBuf, FilesUnavailableError> {
        if let Some(path) = self.artefacts.find(digest) {
            return Ok(path);
        }

        stage(text);
        let mut sizes = self.artefacts.file_sizes();
        let mut checked_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(path) = self.artefacts.find(digest) {
                stage("");
                return Ok(path);
            }
            if checked_at.elapsed() < STALL_TIMEOUT {
                continue;
            }
            let previous_sizes = std::mem::replace(&mut sizes, self.artefacts.file_sizes());
            if previous_sizes == sizes {
                return Err(FilesUnavailableError::Stalled);
            }
            checked_at = Instant::now();
        }
    }

    pub(crate) async fn lock(&self, app: &AppName) -> OwnedMutexGuard<()> {
        self.locks.lock(app).await
    }

    /// Copies or merges the project files that a task mounts. The caller must hold [`Self::lock`].
    pub(crate) async fn put_in_place(
        &self,
        spec: &TaskSpec,
        manifest: Manifest,
        record: AppRecord,
    ) -> Result<TaskFiles, FileJobError> {
        let app = spec.id.app().to_owned();
        let mounts = spec.service.mounts.clone();
        let writes = project_paths(&spec.service).any(|mount| mount.is_written)
            || mounts
                .iter()
                .filter_map(|mount| copy_name(&mount.source))
                .any(|name| !self.copies.join(app.as_str()).join(name).exists());
        let home = self.home.clone();
        let intent = Box::new(record.intent);
        ApplyProject { home, app, mounts, manifest, intent }.run_with_rights(writes).await
    }

    /// Prepares the source of each project mount in `mounts`. This method blocks.
    ///
    /// Each directory is locked, because the file job of an earlier agent may still be running.
    pub(crate) fn prepare_mount_sources(
        &self,
        app: &AppName,
        mounts: &[Mount],
        manifest: &Manifest,
        intent: &AppIntent,
    ) -> Result<TaskFiles, ApplyError> {
        let mut files = TaskFiles::default();
        for mount in mounts {
            let source =
                if let MountSource::Project { path, digest, is_written: true } = &mount.source {
                    let mount =
                        ProjectPath { path, digest, is_written: true, read_only: mount.read_only };
                    self.merge(app, mount, manifest, intent, &mut files.notices)
                } else if let Some(name) = copy_name(&mount.source) {
                    self.copy(app, &name, &mount.source, manifest)
                } else if let MountSource::Listed(listed) = &mount.source {
                    let artefacts = ArtefactDirectory::new(&Home::new(self.home.clone()));
                    migration::unpack(listed, &artefacts, &self.copies)
                } else {
                    continue;
                };
            let source =
                source.map_err(|source| ApplyError { target: mount.target.clone(), source })?;
            files.sources.insert(mount.target.clone(), source);
        }
        Ok(files)
    }

    /// Creates the immutable copy `name` of a mount's files unless it exists, and returns the path
    /// to mount.
    fn copy(
        &self,
        app: &AppName,
        name: &str,
        source: &MountSource,
        manifest: &Manifest,
    ) -> io::Result<PathBuf> {
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(io::Error::other(format!("{name:?} is not a digest")));
        }

        let directory = self.copies.join(app.as_str());
        let staging = directory.join(".new");
        let destination = directory.join(name);
        let _lock = wait_for_directory(&directory).map_err(io::Error::other)?;
        if destination.exists() {
            return Ok(destination.join(COPY_ROOT));
        }

        // An agent that crashed may have left a staging directory.
        let _ = fs::remove_dir_all(&staging);
        create_directory(&staging).map_err(io::Error::other)?;
        if let MountSource::Inline { text, mode, uid, gid } = source {
            let mut file = File::create_new(staging.join(COPY_ROOT))?;
            file.write_all(text.as_bytes())?;
            set_attributes(&staging.join(COPY_ROOT), *mode, (uid.unwrap_or(0), gid.unwrap_or(0)))?;
            file.sync_all()?;
        } else {
            let tree = manifest.copies.get(name);
            let tree = tree.ok_or_else(|| io::Error::other("the revision does not list them"))?;
            let merge = Merge::new(&staging, manifest, &self.artefacts);
            let mut applied = Tree::new();
            merge.run(&diff_trees(&applied, tree, COPY_ROOT), &mut applied)?;
            merge.create_directories(COPY_ROOT)?;
        }

        sync_directory(&staging).map_err(io::Error::other)?;
        fs::rename(&staging, &destination)?;
        sync_directory(&directory).map_err(io::Error::other)?;
        Ok(destination.join(COPY_ROOT))
    }

    /// Merges the deployed files of a written path into the app's project volume, and returns the
    /// path to mount. Conflicts are reported in `notices`.
    fn merge(
        &self,
        app: &AppName,
        mount: ProjectPath<'_>,
        manifest: &Manifest,
        intent: &AppIntent,
        notices: &mut Vec<String>,
    ) -> io::Result<PathBuf> {
        let root = self.volumes.join(project_volume_name(app));
        let top = path_in_app_directory(mount.path);
        if !is_normal_relative_path(&top) {
            return Err(io::Error::other(format!("{} points outside its directory", mount.path)));
        }
        let _lock = wait_for_directory(&root).map_err(io::Error::other)?;
        self.protect_root(&root)?;
        let merge = Merge::new(&root, manifest, &self.artefacts);

        let mut applied = MergeBase::read(&root)?;
        let is_lost = |place: &PathBuf| {
            place.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        let mounted = applied.digests.keys().filter(|place| is_within(&top, place));
        if let Some(lost) = mounted.map(|place| root.join(place)).find(is_lost) {
            return Err(io::Error::other(format!(
                "{} is missing on its member: run `raptor volume restore {} --at TIME` to restore it; to \
                 start without its data, create it there with `mkdir -p` or `touch`",
                lost.display(),
                project_volume_name(app)
            )));
        }

        let is_interrupted = !applied.pending.is_empty();
        merge.recover(std::mem::take(&mut applied.pending), &mut applied.entries)?;
        let has_forgotten = applied.forget_unconfirmed(&top, &manifest.written, intent);
        let mut is_changed = is_interrupted || has_forgotten;
        if let Some((above, _)) = top.rsplit_once('/') {
            merge.create_directories(above)?;
        }

        applied.pending = diff_trees(&applied.entries, &manifest.written, &top);
        if !applied.pending.is_empty() {
            applied.write(&root)?;
            let kept = merge.run(&std::mem::take(&mut applied.pending), &mut applied.entries)?;
            notices.extend(kept.iter().take(NOTICES_MAX).map(|entry| {
                format!(
                    "{} was also changed on the member; that version is kept",
                    mount.display_path(entry)
                )
            }));
            if kept.len() > NOTICES_MAX {
                let path = mount.path;
                let more = kept.len() - NOTICES_MAX;
                notices.push(format!(
                    "{path} has {more} more files whose version on the member is kept"
                ));
            }
            is_changed = true;
        }

        merge.create_directories(&top)?;
        is_changed |= !mount.read_only && applied.written.insert(mount.path.to_owned());
        // Record the digest only now that the path exists. A recorded path that is missing counts
        // as lost.
        let digest = applied.digests.insert(top.clone(), mount.digest.to_owned());
        if is_changed || digest.as_deref() != Some(mount.digest) {
            applied.write(&root)?;
        }
        Ok(root.join(top))
    }

    /// Makes the project volume's `root` directory writable only by the agent's user, because a
    /// merge stages its files there. A restored snapshot may have given the directory any owner and
    /// mode.
    fn protect_root(&self, root: &Path) -> io::Result<()> {
        let found = root.metadata()?;
        let agent_user = self.volumes.metadata()?.uid();
        if found.uid() != agent_user {
            chown(root, Some(agent_user), None)?;
        }
        if found.mode() & 0o022 != 0 {
            fs::set_permissions(root, fs::Permissions::from_mode(found.mode() & 0o755))?;
        }
        Ok(())
    }

    /// Deletes the copies in the directory of one app that no kept revision and no task needs.
    async fn remove_unused(
        &self,
        directory: &fs::DirEntry,
        apps: &TasksHandle,
    ) -> Result<(), FileJobError> {
        let app = directory.file_name().to_string_lossy().into_owned();
        let _guard = self.lock(&app.as_str().into()).await;
        // Check again, because a task may have received a new copy while this future waited for the
        // lock.
        let Some(mut needed) = needed_copies(apps) else { return Ok(()) };
        let kept = match needed.remove(&app) {
            Some(Some(names)) => names,
            // The mounts of one of the app's tasks are unknown.
            Some(None) => return Ok(()),
            None => BTreeSet::new(),
        };

        let app_path = directory.path();
        let mut found = fs::read_dir(&app_path).into_iter().flatten().flatten();
        let has_unused = found.any(|copy| !is_kept(&copy, &kept));
        RemoveCopies { directory: app_path, kept }.run_with_rights(has_unused).await
    }
}

impl MergeBase {
    /// Reads the state file of the project volume `root`. If the state is lost, an empty state is
    /// returned, so that all existing files count as written by the services.
    ///
    /// The file is part of snapshots, so it is untrusted. Anything but a regular file counts as
    /// lost.
    fn read(root: &Path) -> io::Result<Self> {
        let path = root.join(STATE_FILE);
        let failed = |error: io::Error| io::Error::other(FileError::new("read", &path)(error));
        match path.symlink_metadata() {
            Ok(found) if found.is_file() => {}
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
            _ => return Ok(Self::default()),
        }

        let file = File::open(&path).map_err(failed)?.take(MANIFEST_BYTES_MAX);
        let mut applied: Self = match serde_json::from_reader(BufReader::new(file)) {
            Ok(applied) => applied,
            Err(error) if error.is_io() => return Err(failed(error.into())),
            Err(_) => Self::default(),
        };
        applied.written.retain(|path| {
            DataKey::from(path.as_str()).is_project_path()
                && is_normal_relative_path(&path_in_app_directory(path))
        });
        Ok(applied)
    }

    fn write(&self, root: &Path) -> io::Result<()> {
        write_atomic(&root.join(STATE_FILE), &serde_json::to_vec(self)?).map_err(io::Error::other)
    }

    /// Prevents a merge from deleting files without the user's confirmation. A file within `top`
    /// that `new` lacks is no longer tracked, unless the deploy could have asked about its
    /// deletion. Returns `true` if any file was dropped.
    ///
    /// A deploy asks for confirmation only if the user has the path locally, and only for files of
    /// revisions that the document still has. It therefore does not ask after `service rm`.
    fn forget_unconfirmed(&mut self, top: &str, new: &Tree, intent: &AppIntent) -> bool {
        let services = intent.all_specs().flat_map(|spec| spec.services.values());
        let known: Vec<String> = services
            .flat_map(project_paths)
            .filter(|mount| mount.is_written && new.contains_key(top))
            .map(|mount| (path_in_app_directory(mount.path), mount.digest))
            .filter(|(place, digest)| self.digests.get(place).map(String::as_str) == Some(*digest))
            .map(|(place, _)| place)
            .collect();
        let count = self.entries.len();
        self.entries.retain(|path, _| {
            !is_within(path, top)
                || new.contains_key(path)
                || known.iter().any(|place| is_within(path, place))
        });
        self.entries.len() < count
    }
}

/// Returns the project paths that services have mounted writable in the project volume `root`.
pub(crate) async fn written_paths(root: PathBuf) -> io::Result<BTreeSet<String>> {
    Ok(spawn_blocking(move || MergeBase::read(&root)).await.map_err(io::Error::other)??.written)
}

/// Returns those of the project directories `paths` in the project volume `root` in which a service
/// has written, each with the digest of the files that deploys have put there.
pub(crate) async fn written_directories(
    root: PathBuf,
    paths: BTreeSet<String>,
) -> io::Result<BTreeMap<String, String>> {
    if paths.is_empty() || !root.try_exists()? {
        return Ok(BTreeMap::new());
    }

    let compare = move || {
        let applied = MergeBase::read(&root)?.entries;
        let mut written = BTreeMap::new();
        for path in paths {
            let top = path_in_app_directory(&path);
            // Only a service can have made a directory unreadable.
            if is_normal_relative_path(&top)
                && has_service_writes(&root, &top, &applied).unwrap_or(true)
            {
                written.insert(path, subtree_digest(&applied, &top));
            }
        }
        Ok(written)
    };
    spawn_blocking(compare).await.map_err(io::Error::other)?
}

/// Returns whether the volume at `root` is an app's project volume, and a path that services write
/// has disappeared from it. If `mounted` is given, only the paths that it mounts are checked,
/// because an operator may delete the others to free space.
pub(crate) async fn has_lost_path(root: PathBuf, mounted: Option<&AppVolume>) -> bool {
    if root.extension().is_none_or(|suffix| suffix != "project") {
        return false;
    }

    let mounted_paths: Option<BTreeSet<String>> =
        mounted.map(|volume| volume.ownership_keys.iter().map(ToString::to_string).collect());
    let check = spawn_blocking(move || {
        let is_absent = |path: &String| {
            let found = root.join(path_in_app_directory(path)).symlink_metadata();
            found.is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        // This runs before every snapshot, and the state file can be large.
        if mounted_paths.as_ref().is_some_and(|paths| !paths.iter().any(is_absent)) {
            return false;
        }

        let Ok(MergeBase { written, .. }) = MergeBase::read(&root) else { return true };
        let paths = mounted_paths.map_or_else(|| written.clone(), |paths| &paths & &written);
        paths.iter().filter(|path| is_absent(path)).any(|path| {
            // A service may delete whatever is inside its own path.
            !Path::new(path)
                .ancestors()
                .skip(1)
                .any(|outer| paths.contains(&*outer.to_string_lossy()))
        })
    });
    check.await.unwrap_or(true)
}

/// Returns the digests of the packs that contain the files of `mounts`.
fn packs_of(manifest: &Manifest, mounts: &[ProjectPath<'_>]) -> BTreeSet<String> {
    let mut packs = BTreeSet::new();
    for mount in mounts {
        let (tree, top) = if mount.is_written {
            (Some(&manifest.written), path_in_app_directory(mount.path))
        } else {
            (manifest.copies.get(mount.digest), COPY_ROOT.to_owned())
        };
        let Some(tree) = tree else { continue };
        let files =
            subtree(tree, &top).map(|(_, entry)| entry).filter_map(Entry::file_digest_and_size);
        let pieces = files.filter_map(|(sha256, _)| manifest.pieces.get(sha256));
        packs.extend(pieces.map(|piece| piece.pack.clone()));
    }
    packs
}

/// Returns the directory name of the immutable copy that `source` mounts, or `None` if it mounts no
/// copy.
fn copy_name(source: &MountSource) -> Option<String> {
    match source {
        MountSource::Project { digest, is_written: false, .. } => Some(digest.clone()),
        MountSource::Inline { .. } => Some(digest_of(&serde_json::to_vec(source).ok()?)),
        _ => None,
    }
}

/// Deletes the copies of project files that are no longer needed.
pub(crate) struct ProjectCleaner {
    projects: ProjectDirectories,
    apps: TasksHandle,
    tasks: watch::Receiver<OwnTasks>,
    /// The copies that were needed at the last cleanup.
    cleaned_for: Option<NeededCopies>,
    failure: Option<String>,
}

impl ProjectCleaner {
    pub(crate) fn new(projects: ProjectDirectories, apps: TasksHandle) -> Self {
        Self { projects, tasks: apps.own.subscribe(), apps, cleaned_for: None, failure: None }
    }
}

impl Controller for ProjectCleaner {
    const NAME: &'static str = "project-cleanup";
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let needed = needed_copies(&self.apps);
        if needed == self.cleaned_for {
            return Ok(Requeue::OnChange);
        }

        self.failure = None;
        for directory in fs::read_dir(&self.projects.copies).into_iter().flatten().flatten() {
            if let Err(error) = self.projects.remove_unused(&directory, &self.apps).await {
                self.failure =
                    Some(format!("cannot clean up {}: {error}", directory.path().display()));
            }
        }
        self.cleaned_for = needed;
        Ok(Requeue::OnChange)
    }

    async fn next_event(&mut self) {
        // This cannot fail, because `self.apps` keeps the sender alive.
        let _ = self.tasks.changed().await;
    }

    /// Spaces the cleanups out, because tasks change often during a deploy and a cleanup is never
    /// urgent.
    fn cooldown(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn lasting_failure(&self) -> Option<String> {
        self.failure.clone()
    }
}

/// The names of the copies that are still needed, keyed by their directory, which is named after the
/// app. `None` keeps the whole directory, as for an app with a task whose mounts are unknown.
type NeededCopies = BTreeMap<String, Option<BTreeSet<String>>>;

/// Returns the copies that any stored revision or task needs, or `None` until this member's tasks
/// are known.
fn needed_copies(apps: &TasksHandle) -> Option<NeededCopies> {
    let records = apps.view.apps();
    let own = apps.own.borrow();

    let kept = records.iter().flat_map(|(app, record)| {
        let services = record.all_specs().flat_map(|spec| spec.services.values());
        services.map(move |service| (app.as_str(), Some(service)))
    });
    let running = own.tasks.iter().map(|(id, task)| (id.app().as_str(), task.service()));

    let mut needed = BTreeMap::new();
    for (app, service) in kept.chain(running) {
        for listed in service.into_iter().flat_map(listed_mounts) {
            needed.insert(migration::directory_name(listed), None);
        }

        let names = needed.entry(app.to_owned()).or_insert_with(|| Some(BTreeSet::new()));
        let Some(service) = service else {
            *names = None;
            continue;
        };
        if let Some(names) = names {
            names.extend(service.mounts.iter().filter_map(|mount| copy_name(&mount.source)));
        }
    }
    if own.version > 0 { Some(needed) } else { None }
}

fn is_kept(copy: &fs::DirEntry, kept: &BTreeSet<String>) -> bool {
    copy.file_name().to_str().is_some_and(|name| kept.contains(name))
}

fn remove_copies(directory: &Path, kept: &BTreeSet<String>) -> io::Result<()> {
    let _lock = wait_for_directory(directory).map_err(io::Error::other)?;
    let old = directory.join(".old");
    // An agent that crashed may have left this directory.
    let _ = fs::remove_dir_all(&old);
    for entry in fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
        if !is_kept(&entry, kept) {
            // Rename first, so that a half-deleted copy never has the name of a complete copy.
            fs::rename(entry.path(), &old)?;
            fs::remove_dir_all(&old)?;
        }
    }
    if kept.is_empty() { fs::remove_dir(directory) } else { Ok(()) }
}

/// Prepares the project files that a task mounts.
#[derive(Serialize, Deserialize)]
pub(crate) struct ApplyProject {
    home: PathBuf,
    app: AppName,
    mounts: Vec<Mount>,
    manifest: Manifest,
    intent: Box<AppIntent>,
}

impl FileJob for ApplyProject {
    const NAME: &'static str = "apply-project";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = TaskFiles;

    fn perform(self) -> anyhow::Result<Self::Output> {
        let projects = ProjectDirectories::new(&Home::new(self.home));
        Ok(projects.prepare_mount_sources(&self.app, &self.mounts, &self.manifest, &self.intent)?)
    }
}

/// Removes the copies of project files that are not in `kept`.
#[derive(Serialize, Deserialize)]
pub(crate) struct RemoveCopies {
    directory: PathBuf,
    kept: BTreeSet<String>,
}

impl FileJob for RemoveCopies {
    const NAME: &'static str = "remove-copies";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(remove_copies(&self.directory, &self.kept)?)
    }
}

#[cfg(test)]
mod tests;
