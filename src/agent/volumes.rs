//! Snapshots, replication, restores and moves of volumes (`docs/guides/volumes.md`).
//!
//! As the `owner` of a volume, a member takes snapshots and sends them to its standbys. As a
//! standby, it keeps those snapshots in restic repositories (`repositories`). Work that reads a
//! volume's files or needs `rustic_core` runs in a separate process, the [`copier`].

pub mod copier;
pub mod failover;
mod forks;
pub mod guard;
mod holdings;
pub(crate) mod kept;
pub(crate) mod local;
pub(crate) mod measure;
mod memory_limit;
pub(crate) mod moves;
pub mod offsite;
mod omissions;
pub(crate) mod owner;
pub(crate) mod project_restore;
pub(crate) mod recovery;
pub(crate) mod rejection;
mod repositories;
pub(crate) mod restore;
mod session;
pub(crate) mod survey;
mod worker_access;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_machines::config::{ArtefactDirectory, Home};
use raptor_model::AppName;
use raptor_runtime::NamedLocks;
use raptor_store::secrets::Vault;
use raptor_sys::files::{create_directory, write_atomic};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use serde::Serialize;
use tokio::sync::{OwnedMutexGuard, Semaphore, watch};
use tokio::time::Instant;

use crate::blobs::images::Images;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::ControllerDriver;
use crate::host::Host;
use crate::journal::JournalHandle;
use crate::peers::api::MemberApi;
use crate::peers::caller::Caller;
use crate::peers::client::PeerClient;
use crate::scheduler::member_link::MemberLink;
use crate::tasks::data_guard::DataGuard;
use crate::tasks::handle::TasksHandle;
use crate::volumes::failover::{grantor, lease_holder};
use crate::volumes::repositories::Repositories;

/// The most scheduled snapshots that a member takes at the same time. A copier usually needs under
/// 100 MB of memory. With a lower limit, the first copies of two large apps would hold up all other
/// apps.
const SCHEDULED_COPIERS_MAX: usize = 3;

/// The parts of the agent that volumes use.
#[derive(Clone)]
pub(crate) struct VolumeContext {
    pub(crate) copies: Arc<VolumeState>,
    pub(crate) data_guard: DataGuard,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) home: Home,
    pub(crate) cluster: Cluster,
    pub(crate) driver: ControllerDriver,
    pub(crate) api: MemberApi,
    pub(crate) peers: PeerClient,
    pub(crate) link: Arc<dyn MemberLink>,
    pub(crate) tasks: TasksHandle,
    pub(crate) journal: JournalHandle,
    pub(crate) vault: Arc<Vault>,
    pub(crate) images: Images,
    pub(crate) project_files: ArtefactDirectory,
    /// The sender of the request that is being handled.
    pub(crate) caller: Caller,
}

/// The state that all snapshots, restores, moves and failovers on this member share.
pub(crate) struct VolumeState {
    home: Home,
    pub(crate) repositories: Repositories,
    pub(crate) granted: grantor::GrantedLeases,
    pub(crate) relays: offsite::relay::Relays,
    holders: lease_holder::LeaseHolders,
    /// One lock per app name, which allows one snapshot or restore of the app at a time. Moves and
    /// backups also take locks here, under names of their own.
    work: NamedLocks,
    /// Announces the name of an app whose volumes a restore or a move is about to use, or has
    /// changed. The app's scheduled snapshot is then cancelled and scheduled again.
    restored: watch::Sender<AppName>,
    /// When a move to this member last had a snapshot unpacked, keyed by app name.
    staged_moves: Mutex<BTreeMap<AppName, Instant>>,
    /// When the machine began to shut down.
    shutdown_began_at: Mutex<Option<Instant>>,
    /// Enforces [`SCHEDULED_COPIERS_MAX`].
    copiers: Semaphore,
    /// The earliest time at which `volumes.max_rate` allows the next byte to be sent.
    next_send_at: Mutex<Instant>,
}

impl VolumeState {
    pub(crate) fn new(home: &Home) -> Self {
        Self {
            home: home.clone(),
            repositories: Repositories::new(home.snapshots_directory()),
            granted: grantor::GrantedLeases::new(home),
            relays: offsite::relay::Relays::default(),
            holders: lease_holder::LeaseHolders::default(),
            work: NamedLocks::default(),
            restored: watch::Sender::default(),
            staged_moves: Mutex::default(),
            shutdown_began_at: Mutex::default(),
            copiers: Semaphore::new(SCHEDULED_COPIERS_MAX),
            next_send_at: Mutex::new(Instant::now()),
        }
    }

    /// Cancels the app's scheduled snapshot if one is running, and takes the app's lock.
    async fn lock_app(&self, app: &AppName) -> OwnedMutexGuard<()> {
        self.restored.send_replace(app.to_owned());
        self.work.lock(app).await
    }

    /// Reserves bandwidth for `length` bytes, and returns the time at which they may be sent. All
    /// uploads of this member share `rate`, which is in bytes per second. A rate of 0 means no
    /// limit.
    fn reserve_bandwidth(&self, length: usize, rate: u64) -> Instant {
        let mut next = lock(&self.next_send_at);
        let turn = Instant::now().max(*next);
        let micros = (length as u64 * 1_000_000).checked_div(rate).unwrap_or(0);
        *next = turn + Duration::from_micros(micros);
        turn
    }

    /// Returns the directory for an app's working files, such as the shadow copy of its volumes and
    /// restic's cache.
    fn scratch(&self, app: &AppName) -> PathBuf {
        self.home.services_directory().join("copies").join(app.as_str())
    }
}

/// Runs all background work on volumes for as long as the agent runs.
pub(crate) async fn run(agent: &VolumeContext) {
    tokio::join!(
        owner::schedule::run(agent),
        repositories::rekey::run(agent),
        agent.driver.run(repositories::upkeep::RepositoryUpkeep::new(agent)),
        agent.driver.run(repositories::handover::HistoryHandover { agent: agent.clone() }),
        agent.driver.run(kept::KeptVolumeCopier::new(agent)),
        failover::run(agent),
        agent.driver.run(offsite::VolumeBackups { agent: agent.clone() })
    );
}

fn unavailable(error: &dyn std::error::Error) -> AgentError {
    AgentError::Unavailable(raptor_api::error::format_error_chain(error))
}

/// Writes `value` to `path` as JSON, and creates the parent directory if needed. The write is
/// atomic, so a crash leaves either the old content or the new.
async fn write_json(
    path: PathBuf,
    value: impl Serialize + Send + 'static,
) -> Result<(), AgentError> {
    run_blocking_io(move || {
        let json = serde_json::to_vec(&value)?;
        if let Some(directory) = path.parent() {
            create_directory(directory).map_err(std::io::Error::other)?;
        }
        write_atomic(&path, &json).map_err(std::io::Error::other)
    })
    .await
}

/// Runs blocking I/O on another thread. A missing file becomes [`AgentError::NotFound`], and any
/// other failure becomes [`AgentError::Unavailable`].
pub(crate) async fn run_blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, AgentError> {
    match spawn_blocking(work).await.map_err(|error| unavailable(&error))? {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(AgentError::NotFound(error.to_string()))
        }
        done => done.map_err(|error| unavailable(&error)),
    }
}
