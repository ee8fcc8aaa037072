//! The `local` driver. A machine is a directory and a process group on this host.
//!
//! Creating a machine atomically creates `MACHINES/<cluster id>/<name>/` with a `machine.json` in
//! it. That directory is the home directory of the machine's agent. This driver starts no process,
//! because the agent is installed as on any other machine.

use std::fs::{self, OpenOptions};
use std::future::ready;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::data_marker::DataMarker;
use raptor_model::{ClusterId, Labels, Machine, MachineAccess, MachineSpec, Name, RequestId};
use raptor_sys::error::SystemError;
use raptor_sys::file_lock::FileLock;
use raptor_sys::files::{create_directory, subdirectories, sync_directory, write_atomic};
use raptor_sys::process::{self, KILL_TIMEOUT, ProcessGroup, ProcessStat};
use raptor_sys::retry::retry_until;
use raptor_sys::task::spawn_blocking;
use raptor_sys::wait::announce_if_slow;
use rustix::fs::OFlags;
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::compute::docker::remove_service_containers;
use crate::compute::{Availability, ComputeCause, ComputeError, Driver};
use crate::config::Home;
use crate::data_markers;

/// The name prefix of a directory that is being created. It cannot collide, because machine names have no dots.
pub(super) const STAGING_PREFIX: &str = ".new-";

/// The name prefix of a directory that is being removed.
pub(super) const REMOVING_PREFIX: &str = ".gone-";

/// How long an agent may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

const RECORD_FILE: &str = "machine.json";
const RECORD_VERSION: u32 = 1;
/// The maximum number of bytes to read from `machine.json`. Real records are much smaller.
const RECORD_SIZE_MAX: u64 = 256 * 1024;

/// The `local` driver, which runs each machine as processes on this host, has no settings.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct LocalSettings {}

/// The driver that keeps each machine in a directory on this host.
#[derive(Debug)]
pub(crate) struct LocalDriver {
    compute_type: String,
    /// The directory that has one subdirectory per cluster, which in turn has one per machine.
    machines: PathBuf,
}

impl LocalDriver {
    /// Creates the driver for `compute_type`. The directory `machines` is created when it is first needed.
    pub fn new(compute_type: &str, machines: &Path) -> Self {
        Self { compute_type: compute_type.to_owned(), machines: machines.to_owned() }
    }

    fn cluster_directory(&self, cluster: ClusterId) -> PathBuf {
        self.machines.join(cluster.to_string())
    }

    /// Returns the machines of `cluster`, sorted by name. Directories without a matching record are skipped.
    fn read_cluster(&self, cluster: ClusterId) -> Result<Vec<LocalMachine>, ComputeCause> {
        let directory = self.cluster_directory(cluster);
        let mut found = Vec::new();
        for entry in list_subdirectories(&directory)? {
            let Some(name) = entry.file_name().and_then(|name| name.to_str()?.parse().ok()) else {
                continue;
            };
            match Record::read(&entry) {
                Ok(record) if record.cluster == cluster && record.name == name => {
                    found.push(LocalMachine { record, directory: entry });
                }
                Ok(_) => {
                    tracing::warn!(?entry, "skipped: its machine.json names another location");
                }
                // Another process has just removed it.
                Err(error) if error.kind() == io::ErrorKind::NotFound && !entry.exists() => {}
                Err(error) => {
                    tracing::warn!(?entry, %error, "skipped: no readable machine.json");
                }
            }
        }
        found.sort_by(|left, right| left.record.name.cmp(&right.record.name));
        Ok(found)
    }

    /// Returns the machine that was created for `request_id`, in any cluster.
    fn find_by_request(&self, request_id: RequestId) -> Result<Option<LocalMachine>, ComputeCause> {
        for directory in list_subdirectories(&self.machines)? {
            let cluster = directory.file_name().and_then(|name| name.to_str()?.parse().ok());
            let Some(cluster) = cluster else { continue };
            let found = self.read_cluster(cluster)?;
            if let Some(found) =
                found.into_iter().find(|found| found.record.request_id == request_id)
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Creates the directory of a machine. This function has no await point and cannot be cancelled, so the machine
    /// exists either completely or not at all.
    fn create_machine(
        &self,
        spec: &MachineSpec,
        _lock: &FileLock,
    ) -> Result<Machine, ComputeCause> {
        let taken =
            |directory: &Path| ComputeCause::NameTaken { holder: directory.display().to_string() };
        if let Some(found) = self.find_by_request(spec.request_id)? {
            let same = found.record.cluster == spec.cluster;
            return if same { Ok(found.machine()) } else { Err(taken(&found.directory)) };
        }

        let cluster_directory = self.cluster_directory(spec.cluster);
        create_directory(&cluster_directory)?;
        remove_leftovers(&cluster_directory)?;
        let directory = cluster_directory.join(spec.name.as_str());
        if fs::symlink_metadata(&directory).is_ok() {
            return Err(taken(&directory));
        }

        let staging = cluster_directory.join(format!("{STAGING_PREFIX}{}", spec.request_id));
        create_directory(&staging)?;
        let record = Record::of(spec);
        record.write(&staging)?;
        fs::rename(&staging, &directory)
            .map_err(|source| ComputeCause::io("create", &directory, source))?;
        sync_directory(&cluster_directory)?;
        Ok(LocalMachine { record, directory }.machine())
    }

    /// Removes the directory of `machine`. It is renamed first, so that the machine disappears atomically.
    fn remove(&self, machine: &Machine, _lock: &FileLock) -> Result<(), ComputeCause> {
        let Some(found) = self.find_machine(machine)? else { return Ok(()) };
        let cluster_directory = self.cluster_directory(machine.cluster);
        remove_leftovers(&cluster_directory)?;
        let removing = cluster_directory.join(format!("{REMOVING_PREFIX}{}", machine.request_id));
        fs::rename(&found.directory, &removing)
            .map_err(|source| ComputeCause::io("remove", &found.directory, source))?;
        remove_leftovers(&cluster_directory)?;
        // This fails harmlessly if the directory still contains another machine.
        let _ = fs::remove_dir(&cluster_directory);
        Ok(())
    }

    /// Returns the local machine that has both the request id and the cluster of `machine`.
    fn find_machine(&self, machine: &Machine) -> Result<Option<LocalMachine>, ComputeCause> {
        let found = self.read_cluster(machine.cluster)?;
        Ok(found.into_iter().find(|found| found.record.request_id == machine.request_id))
    }

    /// Stops the processes and service containers of `machine`, and then removes its directory.
    async fn stop_and_remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(found) = self.find_machine(machine)? else { return Ok(()) };
        stop(&found.directory, STOP_TIMEOUT).await?;
        remove_service_containers(&found.directory).await?;
        let lock = lock_machines(&self.machines).await?;
        let driver = Self::new(&self.compute_type, &self.machines);
        let machine = machine.clone();
        // A machine's directory may be large. The blocking task holds the lock until it has
        // finished.
        let removal = spawn_blocking(move || driver.remove(&machine, &lock));
        removal.await.unwrap_or_else(|error| {
            Err(ComputeCause::io("remove", &found.directory, io::Error::other(error)))
        })
    }
}

#[async_trait]
impl Driver for LocalDriver {
    fn name(&self) -> &str {
        &self.compute_type
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        super::check_platform(
            raptor_model::Platform::CURRENT,
            &self.compute_type,
            super::LOCAL_DRIVER,
        )?;
        create_directory(&self.machines)
            .map_err(|error| self.error(None, "use its directory", error.into()))?;
        Ok(Availability { summary: format!("processes under {}", self.machines.display()) })
    }

    async fn scope(&self) -> Result<String, ComputeError> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Ok(format!("{host}:{}", self.machines.display()))
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        let step = "create its directory";
        let fail = |cause| self.error(Some(&spec.name), step, cause);
        let lock = lock_machines(&self.machines).await.map_err(fail)?;
        self.create_machine(spec, &lock).map_err(fail)
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let found = self.find_by_request(request_id);
        let found = found.map_err(|cause| self.error(None, "find a machine", cause))?;
        Ok(found.as_ref().map(LocalMachine::machine))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let found = self.read_cluster(cluster);
        let found = found.map_err(|cause| self.error(None, "list the machines", cause))?;
        Ok(found.iter().map(LocalMachine::machine).collect())
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.stop_and_remove(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause))
    }

    async fn data_markers(
        &self,
        machine: &Machine,
    ) -> Result<Option<Vec<DataMarker>>, ComputeError> {
        let found = read_data_markers(&Home::new(&machine.id)).map(Some);
        found.map_err(|cause| self.error(Some(&machine.name), "look for its data", cause))
    }
}

/// Reads the marker files that say which data the member in `home` holds. This includes the markers
/// of the `local` members whose home directories are inside `home`.
fn read_data_markers(home: &Home) -> Result<Vec<DataMarker>, ComputeCause> {
    let unreadable = |error| ComputeCause::io("read", home.root(), error);
    let mut notes = Vec::new();
    for home in home.with_local_machines().map_err(unreadable)? {
        notes.extend(data_markers::list(&home).map_err(|error| unreadable(error.source))?);
    }
    Ok(notes)
}

/// The directory of a `local` machine, together with the record in it.
struct LocalMachine {
    record: Record,
    directory: PathBuf,
}

impl LocalMachine {
    fn machine(&self) -> Machine {
        Machine {
            id: self.directory.display().to_string(),
            request_id: self.record.request_id,
            cluster: self.record.cluster,
            name: self.record.name.clone(),
            running: is_running(&self.directory),
            access: Some(MachineAccess::Local { home: self.directory.clone() }),
        }
    }
}

/// Returns the subdirectories of `directory`, excluding symbolic links. A missing directory counts as empty.
pub(super) fn list_subdirectories(directory: &Path) -> Result<Vec<PathBuf>, ComputeCause> {
    subdirectories(directory).map_err(|source| ComputeCause::io("read", directory, source))
}

/// Removes the half-created and half-removed machine directories in `cluster_directory`.
///
/// The caller must hold the lock from [`lock_machines`], which ensures that nobody else is using them.
pub(super) fn remove_leftovers(cluster_directory: &Path) -> Result<(), ComputeCause> {
    for directory in list_subdirectories(cluster_directory)? {
        let name = directory.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with(STAGING_PREFIX) || name.starts_with(REMOVING_PREFIX) {
            raptor_sys::memory_directory::remove(&Home::new(&directory).secrets_directory_link());
            match fs::remove_dir_all(&directory) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(ComputeCause::io("remove", &directory, error));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Waits for the file lock that guards changes to the directory `machines`, which is created if necessary.
pub(super) async fn lock_machines(machines: &Path) -> Result<FileLock, ComputeCause> {
    const TIMEOUT: Duration = Duration::from_secs(30);
    // The timeout is meant for waiting on other commands. Callers in this process queue up without
    // a timeout, because the hundredth machine has to wait for all machines before it.
    static QUEUE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = QUEUE.lock().await;
    create_directory(machines)?;
    let path = machines.join(".lock");
    let locked =
        announce_if_slow("another raptor command that changes machines", FileLock::wait(&path));
    let lock = tokio::time::timeout(TIMEOUT, locked).await;
    let what = format!("waiting for the lock {}", path.display());
    Ok(lock.map_err(|_| ComputeCause::timed_out(what, TIMEOUT))??)
}

/// The content of `machine.json`, which identifies the machine that a directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::compute) struct Record {
    version: u32,
    pub(in crate::compute) request_id: RequestId,
    pub(in crate::compute) cluster: ClusterId,
    pub(in crate::compute) name: Name,
    #[serde(default)]
    pub(in crate::compute) labels: Labels,
    /// The fields that this version of raptor does not know.
    #[serde(flatten)]
    rest: Map<String, Value>,
}

impl Record {
    pub(in crate::compute) fn of(spec: &MachineSpec) -> Self {
        Self {
            version: RECORD_VERSION,
            request_id: spec.request_id,
            cluster: spec.cluster,
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            rest: Map::new(),
        }
    }

    /// Reads `machine.json` in `directory`. Fails if the file is a symbolic link or has another format version.
    pub(in crate::compute) fn read(directory: &Path) -> io::Result<Self> {
        let no_follow = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0);
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(no_follow)
            .open(directory.join(RECORD_FILE))?;
        let mut text = Vec::new();
        file.take(RECORD_SIZE_MAX).read_to_end(&mut text)?;
        let record: Self = serde_json::from_slice(&text)?;
        if record.version != RECORD_VERSION {
            let message = format!("version {} is not {RECORD_VERSION}", record.version);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(record)
    }

    /// Writes the record into the new directory `staging`, and waits until it is on disk.
    pub(in crate::compute) fn write(&self, staging: &Path) -> Result<(), ComputeCause> {
        let path = staging.join(RECORD_FILE);
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| ComputeCause::io("write", &path, error.into()))?;
        Ok(write_atomic(&path, &text)?)
    }
}

/// The path of the [`SupervisorRecord`], relative to a machine's home directory.
const SUPERVISOR_FILE: &str = "agent/supervisor.json";
const SUPERVISOR_RECORD_VERSION: u32 = 1;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Identifies the leader of a machine's process group. The supervisor writes this record when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupervisorRecord {
    /// The version of the record's format, or 0 if the file does not state it.
    #[serde(default)]
    pub version: u32,
    /// The process id of the leader, which is also the id of its group.
    pub pid: i32,
    /// The leader's start time in clock ticks (field 22 of `/proc/PID/stat`), which detects a reused process id.
    pub start_ticks: u64,
}

impl SupervisorRecord {
    /// Returns the record for the calling process, or `None` if `/proc` is not available.
    pub fn of_this_process() -> Option<Self> {
        let process = ProcessStat::read(rustix::process::getpid().as_raw_nonzero().get())?;
        let ProcessStat { pid, start_ticks, .. } = process;
        Some(Self { version: SUPERVISOR_RECORD_VERSION, pid, start_ticks })
    }

    /// Atomically writes the record into the machine's home directory, with mode 0600. If the disk
    /// has no space for a new file, overwrites the previous record in place instead.
    ///
    /// # Errors
    ///
    /// Fails if the `agent` directory in `home` is missing or not writable, or if the disk is full
    /// and the previous record cannot be overwritten.
    pub fn write(&self, home: &Path) -> io::Result<()> {
        let path = home.join(SUPERVISOR_FILE);
        let staging = path.with_extension("json.new");
        let json = serde_json::to_vec(self)?;

        let mut options = fs::OpenOptions::new();
        let staged = options.write(true).create(true).truncate(true).mode(0o600).open(&staging);
        match staged.and_then(|mut file| file.write_all(&json)) {
            Ok(()) => fs::rename(&staging, &path),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                ) =>
            {
                let mut file = fs::OpenOptions::new().write(true).open(&path).map_err(|_| error)?;
                file.write_all(&json)?;
                file.set_len(json.len() as u64)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the record in the home directory `home`. Returns `None` if it is missing or invalid.
    pub fn read(home: &Path) -> Option<Self> {
        let record: Self =
            serde_json::from_slice(&fs::read(home.join(SUPERVISOR_FILE)).ok()?).ok()?;
        // For kill(2), 0 and negative ids mean whole groups, and 1 is the system's first process.
        if record.pid > 1 { Some(record) } else { None }
    }

    /// Returns the state of the process that leads the recorded group, even if it is a zombie.
    /// Returns `None` if that process is gone or its id was reused.
    fn leader(&self) -> Option<ProcessStat> {
        ProcessStat::read(self.pid).filter(|process| process.start_ticks == self.start_ticks)
    }

    /// Returns the running processes of the machine whose home directory is `home`.
    ///
    /// If the recorded group leader still exists, its whole process group belongs to the machine.
    /// Otherwise the group only counts if one of its processes has `home` as an argument. (The
    /// kernel never gives a new process an id that a group still uses.)
    fn alive(&self, home: &Path) -> Vec<ProcessStat> {
        self.processes(|member| member.start_ticks >= self.start_ticks && member.has_argument(home))
    }

    /// Returns the processes that still run in a group that [`Self::alive`] has just recognised. The group is not
    /// checked again, because the process that identified it may be the first to exit.
    fn remaining(&self) -> Vec<ProcessStat> {
        self.processes(|_| true)
    }

    /// Returns the running processes of the recorded group. If the leader is gone, the group only counts if `is_ours`
    /// accepts one of its processes.
    fn processes(&self, is_ours: impl Fn(&ProcessStat) -> bool) -> Vec<ProcessStat> {
        match self.leader() {
            Some(leader) if leader.group != self.pid => {
                if leader.ended {
                    Vec::new()
                } else {
                    vec![leader]
                }
            }
            Some(_) => process::group_members(self.pid),
            None if ProcessStat::read(self.pid).is_some() => Vec::new(),
            None => {
                let members = process::group_members(self.pid);
                if members.iter().any(is_ours) { members } else { Vec::new() }
            }
        }
    }

    /// Returns whether any process of the machine in `home` is still running.
    pub fn is_alive(&self, home: &Path) -> bool {
        // Check the leader first, so that frequent callers usually read one process instead of all.
        self.leader().is_some_and(|leader| !leader.ended) || !self.alive(home).is_empty()
    }

    /// Sends `signal` to the recorded group, or only to the recorded process if none of `alive` is in that group.
    fn signal(&self, alive: &[ProcessStat], signal: Signal) {
        if !alive.iter().any(|process| process.group == self.pid) {
            // The process may have exited in the meantime. The caller checks whether any process is
            // left.
            let _ = Pid::from_raw(self.pid).map(|pid| rustix::process::kill_process(pid, signal));
        } else if let Some(group) = ProcessGroup::led_by(self.pid) {
            group.signal(signal);
        }
    }
}

/// Returns whether the machine whose home directory is `home` has a running process.
pub fn is_running(home: &Path) -> bool {
    SupervisorRecord::read(home).is_some_and(|record| record.is_alive(home))
}

/// Stops the process group of the machine in `home` with `SIGTERM`, and with `SIGKILL` after `term_timeout`.
///
/// # Errors
///
/// Fails if a process is still running even after `SIGKILL`.
pub async fn stop(home: &Path, term_timeout: Duration) -> Result<(), ComputeCause> {
    let Some(record) = SupervisorRecord::read(home) else { return Ok(()) };
    let mut alive = record.alive(home);
    for (signal, timeout) in [(Signal::TERM, term_timeout), (Signal::KILL, KILL_TIMEOUT)] {
        if alive.is_empty() {
            return Ok(());
        }
        record.signal(&alive, signal);
        let has_ended = || ready(record.remaining().is_empty().then_some(()));
        if retry_until(timeout, POLL_INTERVAL, has_ended).await.is_some() {
            return Ok(());
        }
        alive = record.remaining();
    }
    match alive.first() {
        Some(process) => Err(ComputeCause::System(SystemError::DoesNotEnd { pid: process.pid })),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
