//! The directory of a process task. The agent and the supervisor communicate only through it, so
//! either may crash.
//!
//! | file | content | written by |
//! |---|---|---|
//! | `task.json` | the [`TaskSpec`] | the agent, before anything starts |
//! | `stop.json` | the request to stop the task | the agent |
//! | `state.json` | the [`ProcessState`] | the supervisor |
//! | `*.spare` | reserved space, so that a task that has filled the disk can be stopped | the agent |
//! | `supervisor.lock` | locked while a supervisor runs | |
//! | `stdout`, `stderr` | named pipes for the task's output, which survive the supervisor | the task |
//! | `log/N` | the output with timestamps | the supervisor |
//! | `work/` | the task's working directory | the task |
//!
//! After each change, the supervisor sends a datagram to `changes.sock` in the parent directory.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::UnixDatagram as StdDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::service::{Mount, MountSource};
use raptor_model::{Health, TaskId, TaskPhase, TaskSpec, TaskStatus, Timestamp};
use raptor_sys::error::SystemError;
use raptor_sys::files::{FileError, SocketPath, create_directory, read_bounded, write_atomic};
use raptor_sys::memory_directory;
use raptor_sys::untrusted_files::remove_tree;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Flock, FlockType, Pid, Signal, fcntl_getlk, geteuid};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixDatagram;

use crate::{TaskErrorCause, volume_name};

/// The maximum size in bytes of a JSON file in a task's directory. A revision has at most a few
/// hundred kilobytes.
const FILE_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// The size in bytes of a preallocated spare file, which lets a JSON file be replaced on a full
/// disk. This is one block on most file systems.
const SPARE_SIZE: usize = 4096;

/// The name prefix of a task directory that is being created. No task ID begins with a dot.
const STAGING_PREFIX: &str = ".new-";
/// The name prefix of a task directory that is being deleted.
const REMOVED_PREFIX: &str = ".gone-";

/// The directory that holds a process task's specification, state, log and working directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskDirectory {
    path: PathBuf,
}

/// The state of a process task, which its supervisor writes to `state.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ProcessState {
    pub(super) phase: TaskPhase,
    /// Whether a supervisor has attempted to start the task. It may have been killed before it
    /// recorded the PID.
    pub(super) has_started: bool,
    pub(super) health: Health,
    pub(super) restarts: u32,
    pub(super) started_at: Option<Timestamp>,
    /// The free port assigned to the task for each port that the service declares.
    pub(super) ports: BTreeMap<u16, u16>,
    pub(super) addresses: BTreeMap<u16, SocketAddr>,
    pub(super) program: Option<ProcessIdentity>,
}

impl Default for ProcessState {
    fn default() -> Self {
        Self {
            phase: TaskPhase::Starting,
            has_started: false,
            health: Health::default(),
            restarts: 0,
            started_at: None,
            ports: BTreeMap::new(),
            addresses: BTreeMap::new(),
            program: None,
        }
    }
}

impl ProcessState {
    /// Returns whether the task has exited and will not be restarted.
    pub(super) fn is_final(&self) -> bool {
        matches!(self.phase, TaskPhase::Exited { .. })
    }
}

/// A PID together with the process's start time, which identifies the process even if the PID is
/// reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProcessIdentity {
    pub(super) pid: i32,
    /// The process's start time in clock ticks since boot: field 22 of `/proc/PID/stat`.
    pub(super) start_ticks: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StopRequest {
    /// How long the task may take to exit before it is killed.
    pub(super) grace_ms: u64,
}

/// A task that has not exited for good, and that has been handed to another user than the agent's.
pub(super) struct LiveTask {
    pub(super) spec: TaskSpec,
    pub(super) user_id: u32,
}

/// The lock that marks this process as a task's supervisor. The kernel releases it when the process
/// exits.
#[derive(Debug)]
pub(super) struct SupervisorLock {
    _file: File,
}

impl TaskDirectory {
    /// Refers to the task directory at `path`, which need not exist.
    pub(super) fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Refers to the directory of the task `id` inside the tasks directory `tasks`.
    pub fn of(tasks: &Path, id: &TaskId) -> Self {
        Self::new(tasks.join(id.to_string()))
    }

    /// Creates a task's directory atomically. `prepare` is called to populate the working directory
    /// in it.
    pub(super) fn create<E: From<FileError>>(
        tasks: &Path,
        spec: &TaskSpec,
        prepare: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<Self, E> {
        let directory = Self::of(tasks, &spec.id);
        let staging = Self::new(tasks.join(format!("{STAGING_PREFIX}{}", spec.id)));
        // A crashed agent may have left an incomplete staging directory.
        let _ = fs::remove_dir_all(&staging.path);
        create_directory(&staging.path.join("log"))?;
        create_directory(&staging.working_directory())?;
        for pipe in ["stdout", "stderr"] {
            let path = staging.path.join(pipe);
            raptor_sys::os::mkfifo(&path)
                .map_err(|error| FileError::new("create", &path)(error.into()))?;
        }
        for name in ["stop.json", "state.json"] {
            // JSON allows trailing spaces, so a shorter value can overwrite these in place.
            let path = staging.spare(name);
            write_new(&path, &[b' '; SPARE_SIZE]).map_err(FileError::new("write", &path))?;
        }
        staging.write("task.json", spec)?;
        prepare(&staging.working_directory())?;
        fs::rename(&staging.path, &directory.path)
            .map_err(FileError::new("create", &directory.path))?;
        Ok(directory)
    }

    pub(super) fn all(tasks: &Path) -> io::Result<BTreeMap<TaskId, Self>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(tasks)? {
            let entry = entry?;
            let name = entry.file_name();
            if let Some(id) = name.to_str().and_then(|name| name.parse().ok()) {
                found.insert(id, Self::new(entry.path()));
            }
        }
        Ok(found)
    }

    /// Lists the live tasks in the directory `tasks`. A task that is being removed is skipped.
    pub(super) fn live(tasks: &Path) -> Vec<LiveTask> {
        let mut live = Vec::new();
        for directory in Self::all(tasks).into_iter().flat_map(BTreeMap::into_values) {
            if let Some(user_id) = directory.user_id()
                && !directory.state().is_final()
                && let Ok(spec) = directory.spec()
            {
                live.push(LiveTask { spec, user_id });
            }
        }
        live
    }

    /// Returns the directory that contains the directories of all tasks.
    pub(super) fn parent(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Returns the id of the user to whom the working directory has been handed, if any.
    pub(super) fn user_id(&self) -> Option<u32> {
        let owner = self.working_directory().metadata().ok()?.uid();
        if owner == geteuid().as_raw() { None } else { Some(owner) }
    }

    /// Deletes the directories of tasks that were being created or removed when an agent crashed.
    pub(super) fn remove_crash_leftovers(tasks: &Path) -> io::Result<()> {
        for entry in fs::read_dir(tasks)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if (name.starts_with(STAGING_PREFIX) || name.starts_with(REMOVED_PREFIX))
                && let Err(error) = remove_tree(&entry.path())
            {
                tracing::warn!(%error, directory = %entry.path().display(), "cannot delete the files of a removed task");
            }
        }
        Ok(())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn working_directory(&self) -> PathBuf {
        self.path.join("work")
    }

    pub(super) fn exists(&self) -> bool {
        // A disk error may be transient, so it must not count as the task's removal.
        self.path.join("task.json").try_exists().unwrap_or(true)
    }

    pub(super) fn spec(&self) -> io::Result<TaskSpec> {
        self.read("task.json")
    }

    /// Returns whether the task must wait for the agent to rewrite its secrets, which a reboot has
    /// erased.
    pub(super) fn awaits_secrets(&self) -> bool {
        let Ok(spec) = self.spec() else { return false };
        let mut paths = spec.secrets.iter().chain(&spec.secret_variables);
        paths.any(|path| is_lost(path)) && self.stop_request().is_none()
    }

    /// Replaces each symlink to a single project file in the working directory with a copy, unless
    /// a service writes that file.
    ///
    /// Interpreters such as Python look for sibling files next to a symlink's target, and the
    /// task's user may be unable to read the original. The supervisor does the copying, because a
    /// sandboxed agent may be unable to read it too.
    pub(super) fn replace_links_with_copies(&self, spec: &TaskSpec) -> io::Result<()> {
        let work_lock = File::open(self.working_directory())?;
        if work_lock.metadata()?.uid() == geteuid().as_raw() {
            work_lock.lock()?;
        }
        // Once the task's user owns the directory, that user could redirect root's writes with
        // symlinks.
        if work_lock.metadata()?.uid() != geteuid().as_raw() {
            return Ok(());
        }
        for mount in &spec.service.mounts {
            let place = self.working_directory().join(&mount.target);
            if let Some(source) = spec.carried.get(&mount.target)
                && is_copied(spec, mount)
                && fs::read_link(&place).is_ok_and(|found| found == *source)
                && let Ok(found) = source.symlink_metadata()
            {
                let staging = self.path.join("copy.new");
                let _ = fs::remove_file(&staging);
                let mut copy = File::create_new(&staging)?;
                io::copy(&mut File::open(source)?, &mut copy)?;
                copy.set_permissions(Permissions::from_mode(found.mode() & 0o777))?;
                copy.sync_all()?;
                fs::rename(staging, place)?;
            }
        }
        Ok(())
    }

    /// Returns the home directory of the task's member. A task's directory is
    /// `HOME/services/tasks/ID`.
    pub(super) fn member_home(&self) -> &Path {
        self.path.ancestors().nth(3).unwrap_or(&self.path)
    }

    /// Fails if the directory of one of the task's volumes has disappeared since the task was
    /// created.
    pub(super) fn check_volumes(&self, spec: &TaskSpec) -> io::Result<()> {
        for mount in &spec.service.mounts {
            if let MountSource::Volume { name, subpath: None } = &mount.source
                && fs::read_link(self.working_directory().join(&mount.target))
                    .is_ok_and(|volume| !volume.exists())
            {
                let name = volume_name(spec, name);
                return Err(io::Error::other(format!(
                    "its volume is missing; run `raptor volume recover {name}` to restore it from a copy"
                )));
            }
        }
        Ok(())
    }

    /// Returns the state that the supervisor last wrote, or the state of a new task if there is
    /// none.
    pub(super) fn state(&self) -> ProcessState {
        self.read("state.json").unwrap_or_default()
    }

    pub(super) fn write_state(&self, state: &ProcessState) -> Result<(), FileError> {
        if state.is_final() {
            // A job that is done must stay done after a power failure.
            let written = write_atomic(&self.path.join("state.json"), &to_json(state));
            if written.is_err() && self.write_with_spare("state.json", state).is_ok() {
                return Ok(());
            }
            return written;
        }
        self.write("state.json", state)
    }

    pub(super) fn stop_request(&self) -> Option<StopRequest> {
        self.read("stop.json").ok()
    }

    pub(super) fn request_stop(&self, grace: Duration) -> Result<(), FileError> {
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        let request = StopRequest { grace_ms };
        if let Err(error) = self.write("stop.json", &request)
            && self.write_with_spare("stop.json", &request).is_err()
        {
            return Err(error);
        }

        // The PID comes from the kernel's record of the lock, so the signal cannot reach an
        // unrelated process.
        if let Some(pid) = self.supervisor_pid() {
            let _ = rustix::process::kill_process(pid, Signal::TERM);
        }
        Ok(())
    }

    pub(super) fn status(&self) -> io::Result<TaskStatus> {
        let TaskSpec { id, revision, fingerprint, unnamed_volumes, .. } = self.spec()?;
        let ProcessState { phase, health, restarts, started_at, addresses, .. } = self.state();
        Ok(TaskStatus {
            namespace: None,
            is_listening: false,
            id,
            revision,
            fingerprint,
            phase,
            health,
            addresses,
            restarts,
            started_at,
            unnamed_volumes,
        })
    }

    /// Takes the supervisor lock of this task. Returns `None` if another process holds it.
    pub(super) fn try_lock_supervisor(&self) -> io::Result<Option<SupervisorLock>> {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(self.path.join("supervisor.lock"))?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(SupervisorLock { _file: file })),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Returns the PID of the process that holds the supervisor lock. The supervisor itself must
    /// not call this, because closing the file would release its lock.
    pub(super) fn supervisor_pid(&self) -> Option<Pid> {
        let file = OpenOptions::new().write(true).open(self.path.join("supervisor.lock")).ok()?;
        fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok()??.pid
    }

    /// Returns the path to which this directory is renamed for deletion. Files that a sandboxed
    /// agent may not delete, such as those of other users, are left there.
    pub fn removal_path(&self) -> PathBuf {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        self.path.with_file_name(format!("{REMOVED_PREFIX}{name}"))
    }

    pub(super) fn remove(&self) -> Result<(), FileError> {
        let removed = self.removal_path();
        let _ = remove_tree(&removed);
        match fs::rename(&self.path, &removed) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed.map_err(FileError::new("remove", &self.path))?,
        }
        match remove_tree(&removed) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            deleted => deleted.map_err(FileError::new("remove", &removed)),
        }
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        let bytes =
            read_bounded(&self.path.join(name), FILE_SIZE_MAX).map_err(|error| error.source)?;
        Ok(serde_json::from_slice(&bytes)?)
    }

    /// Replaces a JSON file atomically, but without `fsync`: after a power failure, no task is
    /// running anyway.
    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), FileError> {
        let path = self.path.join(name);
        let staging = self.path.join(format!("{name}.new"));
        let _ = fs::remove_file(&staging);
        let written = write_new(&staging, &to_json(value));
        written.and_then(|()| fs::rename(&staging, &path)).map_err(FileError::new("write", &path))
    }

    fn spare(&self, name: &str) -> PathBuf {
        self.path.join(format!("{name}.spare"))
    }

    /// Replaces a JSON file on a full disk, by overwriting and renaming its preallocated spare.
    /// This works once per file.
    fn write_with_spare(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let mut spare = OpenOptions::new().write(true).open(self.spare(name))?;
        spare.write_all(&to_json(value))?;
        spare.sync_all()?;
        fs::rename(self.spare(name), self.path.join(name))
    }
}

/// Creates a file that only its owner can read.
fn write_new(path: &Path, content: &[u8]) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(content)
}

/// Returns whether a reboot has erased a path on a memory file system, even if another user has
/// since recreated it.
fn is_lost(path: &Path) -> bool {
    let is_foreign = |link: &Path| link.is_symlink() && memory_directory::find(link).is_none();
    !path.exists() || path.parent().is_some_and(is_foreign)
}

/// Reads the task's secret environment variables from the file at [`TaskSpec::secret_variables`].
pub(super) fn read_secret_variables(spec: &TaskSpec) -> io::Result<BTreeMap<String, String>> {
    let Some(path) = &spec.secret_variables else { return Ok(BTreeMap::new()) };
    if is_lost(path) {
        return Err(io::Error::other("the agent has not restored the task's secrets yet"));
    }

    let bytes = read_bounded(path, FILE_SIZE_MAX).map_err(|error| error.source)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Serialises `value` to JSON. This cannot fail for the types in this module, whose map keys are
/// valid JSON keys.
fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

const CHANGES_SOCKET: &str = "changes.sock";

/// Notifies the agent that a task's state has changed. Errors are ignored, because there may be no
/// agent running.
pub(super) fn notify_agent(directory: &TaskDirectory) {
    let Some(tasks) = directory.path().parent() else { return };
    let send = || {
        let path = SocketPath::new(&tasks.join(CHANGES_SOCKET))?;
        let socket = StdDatagram::unbound()?;
        // Do not block: if the queue is full, the agent will wake up anyway.
        socket.set_nonblocking(true)?;
        socket.send_to(&[0], path.as_path())
    };
    let _: io::Result<usize> = send();
}

/// Binds the socket on which supervisors announce changes, replacing the socket of an earlier
/// agent.
pub(super) fn listen_for_changes(tasks: &Path) -> io::Result<UnixDatagram> {
    let path = tasks.join(CHANGES_SOCKET);
    let _ = std::fs::remove_file(&path);
    UnixDatagram::bind(SocketPath::new(&path)?.as_path())
}

/// Populates the working directory `work` with a symlink or directory for each mount. Named volumes
/// are directories inside `volumes`.
pub(super) fn populate_working_directory(
    work: &Path,
    volumes: &Path,
    spec: &TaskSpec,
) -> Result<(), TaskErrorCause> {
    if let Some((mount, message)) = spec.service.misplaced_process_mount() {
        return Err(TaskErrorCause::Settings { path: mount.target.clone(), message });
    }
    for mount in &spec.service.mounts {
        let target = Path::new(&mount.target);
        if let MountSource::Volume { name, .. } = &mount.source
            && !name.is_empty()
        {
            create_directory(&volumes.join(volume_name(spec, name)))?;
        }
        let source = mount_source(volumes, spec, mount)?;
        if source.as_deref() == Some(target) {
            continue;
        }
        let place = work.join(target);
        match source {
            Some(source) => {
                create_directory(place.parent().unwrap_or(work))?;
                let linked = symlink(&source, &place);
                linked.map_err(|error| SystemError::io("create", place, error))?;
            }
            None => create_directory(&place)?,
        }
    }
    Ok(())
}

/// Returns whether [`TaskDirectory::replace_links_with_copies`] gives the task its own copy of this
/// mount.
pub(super) fn is_copied(spec: &TaskSpec, mount: &Mount) -> bool {
    let source = spec.carried.get(&mount.target);
    !matches!(mount.source, MountSource::Project { is_written: true, .. })
        && source.is_some_and(|source| source.symlink_metadata().is_ok_and(|found| found.is_file()))
}

/// Returns the host path behind a mount, or `None` if the mount is a new, empty directory (tmpfs or
/// unnamed volume).
pub(super) fn mount_source(
    volumes: &Path,
    spec: &TaskSpec,
    mount: &Mount,
) -> Result<Option<PathBuf>, TaskErrorCause> {
    Ok(match &mount.source {
        MountSource::Volume { name, .. } if name.is_empty() => None,
        MountSource::Volume { name, subpath } => {
            let directory = volumes.join(volume_name(spec, name));
            Some(subpath.as_ref().map_or(directory.clone(), |subpath| directory.join(subpath)))
        }
        MountSource::HostPath { path } => Some(PathBuf::from(path)),
        MountSource::Project { .. } | MountSource::Inline { .. } | MountSource::Listed(_) => {
            let path = spec.carried.get(&mount.target);
            Some(path.cloned().ok_or_else(|| missing_content_error(&mount.target))?)
        }
        MountSource::Tmpfs { .. } => None,
    })
}

/// Returns the error for a mount at `target` whose contents the agent has not provided.
pub(crate) fn missing_content_error(target: &str) -> TaskErrorCause {
    let message = "its content is not on this machine".to_owned();
    TaskErrorCause::Settings { path: target.to_owned(), message }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::spec;

    fn mount(target: &str, source: MountSource) -> Mount {
        Mount { target: target.to_owned(), source, read_only: false, options: Vec::new() }
    }

    fn volume(target: &str) -> Mount {
        mount(target, MountSource::Volume { name: "db".to_owned(), subpath: None })
    }

    #[test]
    fn volumes_outlive_tasks() {
        let directory = tempfile::tempdir().unwrap();
        let work = directory.path().join("work");
        let volumes = directory.path().join("volumes");
        let mut spec = spec("shop.db.1.1", &["true"]);
        spec.service.mounts = vec![volume("var/data")];
        for is_there in [false, true] {
            fs::create_dir(&work).unwrap();
            populate_working_directory(&work, &volumes, &spec).unwrap();
            let file = work.join("var/data/a");
            assert_eq!(file.exists(), is_there);
            fs::write(&file, "written").unwrap();
            fs::remove_dir_all(&work).unwrap();
        }
        assert!(volumes.join("shop_db/a").exists());
        let task = TaskDirectory::create(directory.path(), &spec, |work| {
            populate_working_directory(work, &volumes, &spec)
        })
        .unwrap();
        task.check_volumes(&spec).unwrap();
        fs::remove_dir_all(volumes).unwrap();
        task.check_volumes(&spec).unwrap_err();
    }

    #[test]
    fn single_files_are_copies_beside_each_other() {
        let home = tempfile::tempdir().unwrap();
        let mut spec = spec("shop.db.1.1", &["true"]);
        for (name, is_written) in [("main.py", false), ("state.db", true)] {
            fs::write(home.path().join(name), name).unwrap();
            let source =
                MountSource::Project { path: name.to_owned(), digest: String::new(), is_written };
            spec.service.mounts.push(mount(name, source));
            spec.carried.insert(name.to_owned(), home.path().join(name));
        }
        let task = TaskDirectory::create(home.path(), &spec, |work| {
            populate_working_directory(work, home.path(), &spec)
        })
        .unwrap();
        task.replace_links_with_copies(&spec).unwrap();
        let copy = task.working_directory().join("main.py");
        let written = task.working_directory().join("state.db");
        assert!(!copy.is_symlink() && written.is_symlink());
        assert_eq!(fs::read_to_string(copy).unwrap(), "main.py");
    }

    #[test]
    fn mount_outside_the_working_directory_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let mut spec = spec("shop.db.1.1", &["true"]);
        for target in ["/data", "../data", "a/../../b", ""] {
            spec.service.mounts = vec![volume(target)];
            let error =
                populate_working_directory(directory.path(), &directory.path().join("v"), &spec)
                    .unwrap_err();
            assert!(matches!(error, TaskErrorCause::Settings { .. }), "{target}: {error}");
        }
        // The task could turn `data/sub` into a symlink, which root would then follow.
        spec.service.mounts = vec![volume("data"), volume("data/sub/cache")];
        populate_working_directory(directory.path(), &directory.path().join("v"), &spec)
            .unwrap_err();
        assert!(!directory.path().join("v/shop_db/sub").exists());
        let source = MountSource::HostPath { path: "/etc/hosts".to_owned() };
        spec.service.mounts = vec![mount("/etc/hosts", source)];
        populate_working_directory(directory.path(), directory.path(), &spec).unwrap();
    }
}
