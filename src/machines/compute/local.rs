//! Driver `local`: a machine is a folder and a process group on this computer.
//!
//! `MACHINES/<cluster id>/<name>/machine.json` is written first, atomically; the folder is the home of the
//! machine's agent. This driver starts no process: the agent is installed as on any other machine.

use std::fs::{self, OpenOptions};
use std::future::ready;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::data_note::DataNote;
use raptor_model::{ClusterId, Labels, Machine, MachineAccess, MachineSpec, Name, RequestId};
use raptor_sys::error::SystemError;
use raptor_sys::file_lock::FileLock;
use raptor_sys::files::{create_folder, subdirectories, sync_folder, write_atomic};
use raptor_sys::process::{self, KILL_TIMEOUT, ProcessGroup, ProcessStat};
use raptor_sys::retry::retry_until;
use raptor_sys::task::spawn_blocking;
use raptor_sys::wait::announced;
use rustix::fs::OFlags;
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::compute::docker::remove_service_containers;
use crate::compute::{Availability, ComputeCause, ComputeError, Driver};
use crate::config::Home;
use crate::data_notes;

/// Prefix of a folder that is being created. Names of machines contain no dots.
pub(super) const STAGING_PREFIX: &str = ".new-";
/// Prefix of a folder that is being removed.
pub(super) const REMOVING_PREFIX: &str = ".gone-";

/// How long an agent may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

const RECORD_FILE: &str = "machine.json";
const RECORD_VERSION: u32 = 1;
/// Far larger than any record.
const RECORD_SIZE_MAX: u64 = 256 * 1024;

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LocalSettings {}

#[derive(Debug)]
pub struct LocalDriver {
    compute_type: String,
    machines: PathBuf,
}

impl LocalDriver {
    /// Opens `compute_type` with the folder `machines`, which is created when first needed.
    pub fn new(compute_type: &str, machines: &Path) -> Self {
        Self { compute_type: compute_type.to_owned(), machines: machines.to_owned() }
    }

    fn cluster_folder(&self, cluster: ClusterId) -> PathBuf {
        self.machines.join(cluster.to_string())
    }

    /// Every machine in the folder of `cluster`, by name; other folders are skipped.
    fn read_cluster(&self, cluster: ClusterId) -> Result<Vec<LocalMachine>, ComputeCause> {
        let folder = self.cluster_folder(cluster);
        let mut found = Vec::new();
        for entry in folders_in(&folder)? {
            let Some(name) = entry.file_name().and_then(|name| name.to_str()?.parse().ok()) else {
                continue;
            };
            match Record::read(&entry) {
                Ok(record) if record.cluster == cluster && record.name == name => {
                    found.push(LocalMachine { record, folder: entry });
                }
                Ok(_) => {
                    tracing::warn!(?entry, "skipped: its machine.json names another place");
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

    /// The machine of request `request_id`, in any cluster.
    fn read_request_id(&self, request_id: RequestId) -> Result<Option<LocalMachine>, ComputeCause> {
        for folder in folders_in(&self.machines)? {
            let cluster = folder.file_name().and_then(|name| name.to_str()?.parse().ok());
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

    /// Creates the machine's folder. It has no await point, so it cannot be interrupted: the machine exists
    /// completely or not at all.
    fn make(&self, spec: &MachineSpec, _lock: &FileLock) -> Result<Machine, ComputeCause> {
        let taken =
            |folder: &Path| ComputeCause::NameTaken { holder: folder.display().to_string() };
        if let Some(found) = self.read_request_id(spec.request_id)? {
            let same = found.record.cluster == spec.cluster;
            return if same { Ok(found.machine()) } else { Err(taken(&found.folder)) };
        }
        let cluster_folder = self.cluster_folder(spec.cluster);
        create_folder(&cluster_folder)?;
        sweep(&cluster_folder)?;
        let folder = cluster_folder.join(spec.name.as_str());
        if fs::symlink_metadata(&folder).is_ok() {
            return Err(taken(&folder));
        }
        let staging = cluster_folder.join(format!("{STAGING_PREFIX}{}", spec.request_id));
        create_folder(&staging)?;
        let record = Record::of(spec);
        record.write(&staging)?;
        fs::rename(&staging, &folder)
            .map_err(|source| ComputeCause::io("create", &folder, source))?;
        sync_folder(&cluster_folder)?;
        Ok(LocalMachine { record, folder }.machine())
    }

    /// Renames the folder atomically, then removes it.
    fn remove(&self, machine: &Machine, _lock: &FileLock) -> Result<(), ComputeCause> {
        let Some(found) = self.read_exactly(machine)? else { return Ok(()) };
        let cluster_folder = self.cluster_folder(machine.cluster);
        sweep(&cluster_folder)?;
        let removing = cluster_folder.join(format!("{REMOVING_PREFIX}{}", machine.request_id));
        fs::rename(&found.folder, &removing)
            .map_err(|source| ComputeCause::io("remove", &found.folder, source))?;
        sweep(&cluster_folder)?;
        // The system refuses this while the folder contains another machine.
        let _ = fs::remove_dir(&cluster_folder);
        Ok(())
    }

    /// The folder with both this machine's request id and its cluster.
    fn read_exactly(&self, machine: &Machine) -> Result<Option<LocalMachine>, ComputeCause> {
        let found = self.read_cluster(machine.cluster)?;
        Ok(found.into_iter().find(|found| found.record.request_id == machine.request_id))
    }

    async fn take_down(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(found) = self.read_exactly(machine)? else { return Ok(()) };
        stop(&found.folder, STOP_TIMEOUT).await?;
        remove_service_containers(&found.folder).await?;
        let lock = lock_machines(&self.machines).await?;
        let (this, machine) = (Self::new(&self.compute_type, &self.machines), machine.clone());
        // A machine's folder may be large. The task keeps the lock until it is done.
        let removal = spawn_blocking(move || this.remove(&machine, &lock));
        removal.await.unwrap_or_else(|error| {
            Err(ComputeCause::io("remove", &found.folder, io::Error::other(error)))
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
            raptor_model::Platform::OWN,
            &self.compute_type,
            super::LOCAL_DRIVER,
        )?;
        create_folder(&self.machines)
            .map_err(|error| self.error(None, "use its folder", error.into()))?;
        Ok(Availability { summary: format!("processes under {}", self.machines.display()) })
    }

    async fn scope(&self) -> Result<String, ComputeError> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Ok(format!("{host}:{}", self.machines.display()))
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        let step = "create its folder";
        let fail = |cause| self.error(Some(&spec.name), step, cause);
        let lock = lock_machines(&self.machines).await.map_err(fail)?;
        self.make(spec, &lock).map_err(fail)
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let found = self.read_request_id(request_id);
        let found = found.map_err(|cause| self.error(None, "find a machine", cause))?;
        Ok(found.as_ref().map(LocalMachine::machine))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let found = self.read_cluster(cluster);
        let found = found.map_err(|cause| self.error(None, "list the machines", cause))?;
        Ok(found.iter().map(LocalMachine::machine).collect())
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.take_down(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause))
    }

    async fn data_notes(&self, machine: &Machine) -> Result<Option<Vec<DataNote>>, ComputeError> {
        let found = read_data_notes(&Home::new(&machine.id)).map(Some);
        found.map_err(|cause| self.error(Some(&machine.name), "look for its data", cause))
    }
}

/// Reads the notes of the member in `home`, and of the members whose homes are inside it.
fn read_data_notes(home: &Home) -> Result<Vec<DataNote>, ComputeCause> {
    let unreadable = |error| ComputeCause::io("read", home.root(), error);
    let mut notes = Vec::new();
    for home in home.with_local_machines().map_err(unreadable)? {
        notes.extend(data_notes::list(&home).map_err(|error| unreadable(error.source))?);
    }
    Ok(notes)
}

struct LocalMachine {
    record: Record,
    folder: PathBuf,
}

impl LocalMachine {
    fn machine(&self) -> Machine {
        Machine {
            id: self.folder.display().to_string(),
            request_id: self.record.request_id,
            cluster: self.record.cluster,
            name: self.record.name.clone(),
            running: is_running(&self.folder),
            access: Some(MachineAccess::Local { home: self.folder.clone() }),
        }
    }
}

/// The folders in `folder`, without symbolic links; none if it does not exist.
pub(super) fn folders_in(folder: &Path) -> Result<Vec<PathBuf>, ComputeCause> {
    subdirectories(folder).map_err(|source| ComputeCause::io("read", folder, source))
}

/// Removes what a crash left half-created or half-removed. Call it only with the lock: then nobody else uses
/// these folders.
pub(super) fn sweep(cluster_folder: &Path) -> Result<(), ComputeCause> {
    for folder in folders_in(cluster_folder)? {
        let name = folder.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with(STAGING_PREFIX) || name.starts_with(REMOVING_PREFIX) {
            raptor_sys::memory_folder::remove(&Home::new(&folder).memory_link());
            match fs::remove_dir_all(&folder) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(ComputeCause::io("remove", &folder, error));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Waits for the lock that guards changes to the folder `machines`, which is created if needed.
pub(super) async fn lock_machines(machines: &Path) -> Result<FileLock, ComputeCause> {
    const TIMEOUT: Duration = Duration::from_secs(30);
    // The time limit is for other commands. The hundredth machine of this one waits for all before it.
    static QUEUE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = QUEUE.lock().await;
    create_folder(machines)?;
    let path = machines.join(".lock");
    let locked = announced("another raptor command that changes machines", FileLock::wait(&path));
    let lock = tokio::time::timeout(TIMEOUT, locked).await;
    let what = format!("waiting for the lock {}", path.display());
    Ok(lock.map_err(|_| ComputeCause::timed_out(what, TIMEOUT))??)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::compute) struct Record {
    version: u32,
    pub(in crate::compute) request_id: RequestId,
    pub(in crate::compute) cluster: ClusterId,
    pub(in crate::compute) name: Name,
    #[serde(default)]
    pub(in crate::compute) labels: Labels,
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

    /// Reads the record of `folder`; refuses a symbolic link.
    pub(in crate::compute) fn read(folder: &Path) -> io::Result<Self> {
        let no_follow = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0);
        let file =
            OpenOptions::new().read(true).custom_flags(no_follow).open(folder.join(RECORD_FILE))?;
        let mut text = Vec::new();
        file.take(RECORD_SIZE_MAX).read_to_end(&mut text)?;
        let record: Self = serde_json::from_slice(&text)?;
        if record.version != RECORD_VERSION {
            let message = format!("version {} is not {RECORD_VERSION}", record.version);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(record)
    }

    /// Writes the record into the new folder `staging` and waits until it is on disk.
    pub(in crate::compute) fn write(&self, staging: &Path) -> Result<(), ComputeCause> {
        let path = staging.join(RECORD_FILE);
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| ComputeCause::io("write", &path, error.into()))?;
        Ok(write_atomic(&path, &text)?)
    }
}

pub const FILE: &str = "agent/supervisor.json";
const VERSION: u32 = 1;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The leader of a machine's process group. The supervisor writes this record when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupervisorRecord {
    #[serde(default)]
    pub version: u32,
    /// The leader's process id, which is also the group's.
    pub pid: i32,
    /// When it started (field 22 of `/proc/PID/stat`), to recognise a reused id.
    pub start_ticks: u64,
}

impl SupervisorRecord {
    /// The record of the calling process; none without `/proc`.
    pub fn of_this_process() -> Option<Self> {
        let process = ProcessStat::read(rustix::process::getpid().as_raw_nonzero().get())?;
        let ProcessStat { pid, start_ticks, .. } = process;
        Some(Self { version: VERSION, pid, start_ticks })
    }

    /// Writes the record into the machine's home, atomically, with mode 0600.
    pub fn write(&self, home: &Path) -> io::Result<()> {
        let path = home.join(FILE);
        let staging = path.with_extension("json.new");
        let mut options = fs::OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&staging)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        fs::rename(&staging, &path)
    }

    /// The record in this home, if there is a valid one.
    pub fn read(home: &Path) -> Option<Self> {
        let record: Self = serde_json::from_slice(&fs::read(home.join(FILE)).ok()?).ok()?;
        // For kill(2), 0 and negative ids mean whole groups, and 1 is the system's first process.
        (record.pid > 1).then_some(record)
    }

    /// The process with the leader's id, if it is the leader, running or ended.
    fn leader(&self) -> Option<ProcessStat> {
        ProcessStat::read(self.pid).filter(|process| process.start_ticks == self.start_ticks)
    }

    /// The machine's running processes. If the leader exists, the group belongs to the machine. Otherwise it
    /// does if a process of the group has the machine's home as an argument. (A process never gets an id that
    /// is still in use by a group.)
    fn alive(&self, home: &Path) -> Vec<ProcessStat> {
        self.processes(|member| member.start_ticks >= self.start_ticks && member.has_argument(home))
    }

    /// What still runs of a group that was [`Self::alive`] a moment ago. The process by which it was
    /// recognised may be the first to end.
    fn remaining(&self) -> Vec<ProcessStat> {
        self.processes(|_| true)
    }

    fn processes(&self, is_ours: impl Fn(&ProcessStat) -> bool) -> Vec<ProcessStat> {
        match self.leader() {
            Some(leader) if leader.group != self.pid => {
                Some(leader).filter(|leader| !leader.ended).into_iter().collect()
            }
            Some(_) => process::group_members(self.pid),
            None if ProcessStat::read(self.pid).is_some() => Vec::new(),
            None => {
                let members = process::group_members(self.pid);
                if members.iter().any(is_ours) { members } else { Vec::new() }
            }
        }
    }

    pub fn is_alive(&self, home: &Path) -> bool {
        // Frequent callers usually only read one process, not all.
        self.leader().is_some_and(|leader| !leader.ended) || !self.alive(home).is_empty()
    }

    fn signal(&self, alive: &[ProcessStat], signal: Signal) {
        if !alive.iter().any(|process| process.group == self.pid) {
            // It may end in between, which is fine. The caller checks whether any is left.
            let _ = Pid::from_raw(self.pid).map(|pid| rustix::process::kill_process(pid, signal));
        } else if let Some(group) = ProcessGroup::led_by(self.pid) {
            group.signal(signal);
        }
    }
}

pub fn is_running(home: &Path) -> bool {
    SupervisorRecord::read(home).is_some_and(|record| record.is_alive(home))
}

/// Stops the machine's process group: asks it to end, waits for `term_timeout`, then kills it. Fails if a
/// process is still running at the end.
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
