//! Driver `local`: a machine is a folder and a process group on this computer.
//!
//! `MACHINES/<cluster id>/<name>/machine.json` is written first, atomically; the folder is the home of the
//! machine's agent. This driver starts no process: the agent is installed as on any other machine.

pub mod supervisor;

use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::{ClusterId, Labels, Machine, MachineAccess, MachineSpec, Name, RequestId};
use raptor_sys::file_lock::FileLock;
use raptor_sys::files::{create_folder, sync_folder, write_atomic};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::compute::docker::remove_service_containers;
use crate::compute::error::{ComputeCause, ComputeError};
use crate::compute::{Availability, Driver};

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

/// `local` has no settings.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalSettings {}

/// A compute type with the driver `local`.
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
        supervisor::stop(&found.folder, STOP_TIMEOUT).await?;
        remove_service_containers(&found.folder).await?;
        let lock = lock_machines(&self.machines).await?;
        let (this, machine) = (Self::new(&self.compute_type, &self.machines), machine.clone());
        // A machine's folder may be large. The task keeps the lock until it is done.
        let removal = tokio::task::spawn_blocking(move || this.remove(&machine, &lock));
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
}

/// A machine's folder and its `machine.json`.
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
            running: supervisor::is_running(&self.folder),
            access: Some(MachineAccess::Local { home: self.folder.clone() }),
        }
    }
}

/// The folders in `folder`, without symbolic links; none if it does not exist.
pub(super) fn folders_in(folder: &Path) -> Result<Vec<PathBuf>, ComputeCause> {
    let fail = |source| ComputeCause::io("read", folder, source);
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(fail)?,
    };
    let mut folders = Vec::new();
    for entry in entries {
        let entry = entry.map_err(fail)?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            folders.push(entry.path());
        }
    }
    Ok(folders)
}

/// Removes what a crash left half-created or half-removed. Call it only with the lock: then nobody else uses
/// these folders.
pub(super) fn sweep(cluster_folder: &Path) -> Result<(), ComputeCause> {
    for folder in folders_in(cluster_folder)? {
        let name = folder.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with(STAGING_PREFIX) || name.starts_with(REMOVING_PREFIX) {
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
    create_folder(machines)?;
    let path = machines.join(".lock");
    let lock = tokio::time::timeout(TIMEOUT, FileLock::wait(&path)).await;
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

#[cfg(test)]
mod tests;
