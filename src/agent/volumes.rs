//! Copies of volumes (`docs/guides/volumes.md`). As an owner, a member takes snapshots ([`owner`]) and sends them to
//! its standbys; as a standby, it keeps their [`stores`]. All that touches a volume's files or needs
//! `rustic_core` runs in the [`copier`], a process of its own.

pub mod copier;
pub mod failover;
mod forks;
pub mod guard;
mod holdings;
pub(crate) mod local;
mod memory_limit;
pub(crate) mod moves;
pub(crate) mod offsite;
mod omissions;
pub(crate) mod owner;
pub(crate) mod project_restore;
pub(crate) mod recovery;
pub(crate) mod refusal;
pub(crate) mod restore;
mod session;
mod stores;
pub(crate) mod survey;
mod worker_access;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_machines::config::{ArtefactStore, Home};
use raptor_runtime::NamedLocks;
use raptor_sys::files::{create_folder, write_atomic};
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
use crate::secrets::Vault;
use crate::tasks::data_guard::DataGuard;
use crate::tasks::handle::TasksHandle;
use crate::volumes::failover::{grantor, holder};
use crate::volumes::stores::Stores;

/// Most take under 100 MB. With fewer, two first copies of large apps would hold up all others.
const SCHEDULED_COPIERS_MAX: usize = 3;

/// The parts of the agent that volumes use.
#[derive(Clone)]
pub(crate) struct VolumeContext {
    pub(crate) copies: Arc<Copies>,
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
    pub(crate) project_files: ArtefactStore,
    /// The sender of the request that is being handled.
    pub(crate) caller: Caller,
}

pub(crate) struct Copies {
    home: Home,
    pub(crate) stores: Stores,
    pub(crate) granted: grantor::GrantedLeases,
    holders: holder::Holders,
    /// By app: one snapshot or restore at a time.
    work: NamedLocks,
    /// The app whose volumes a restore wants, or has changed. Its scheduled snapshot begins anew.
    restored: watch::Sender<String>,
    /// By app, what is unpacked for a move to this member.
    staged: Mutex<BTreeMap<String, restore::Staged>>,
    copiers: Semaphore,
    /// When `volumes.max_rate` allows the next byte.
    next_byte: Mutex<Instant>,
}

impl Copies {
    pub(crate) fn new(home: &Home) -> Self {
        Self {
            home: home.clone(),
            stores: Stores::new(home.snapshots_folder()),
            granted: grantor::GrantedLeases::new(home),
            holders: holder::Holders::default(),
            work: NamedLocks::default(),
            restored: watch::Sender::default(),
            staged: Mutex::default(),
            copiers: Semaphore::new(SCHEDULED_COPIERS_MAX),
            next_byte: Mutex::new(Instant::now()),
        }
    }

    /// Takes the app's lock. A scheduled snapshot gives way.
    async fn lock_app(&self, app: &str) -> OwnedMutexGuard<()> {
        self.restored.send_replace(app.to_owned());
        self.work.lock(app).await
    }

    /// When so many bytes may go, at `rate` bytes per second for all uploads of this member together.
    fn turn_to_send(&self, length: usize, rate: u64) -> Instant {
        let mut next = lock(&self.next_byte);
        let turn = Instant::now().max(*next);
        *next = turn
            + Duration::from_micros((length as u64 * 1_000_000).checked_div(rate).unwrap_or(0));
        turn
    }

    /// The folder for an app's shadow and cache.
    fn scratch(&self, app: &str) -> PathBuf {
        self.home.services_folder().join("copies").join(app)
    }
}

/// Runs as long as the agent.
pub(crate) async fn run(agent: &VolumeContext) {
    tokio::join!(
        owner::run(agent),
        stores::rekey::run(agent),
        agent.driver.run(stores::StoreUpkeep::new(agent)),
        failover::run(agent),
        agent.driver.run(offsite::VolumeBackups { agent: agent.clone() })
    );
}

fn unavailable(error: &dyn std::error::Error) -> AgentError {
    AgentError::Unavailable(raptor_api::error::chain(error))
}

/// Creates the folder, too. A crash leaves the old content or the new.
async fn write_json(
    path: PathBuf,
    value: impl Serialize + Send + 'static,
) -> Result<(), AgentError> {
    blocking(move || {
        let json = serde_json::to_vec(&value)?;
        let folder = path.parent().map_or(Ok(()), create_folder);
        folder.and_then(|()| write_atomic(&path, &json)).map_err(std::io::Error::other)
    })
    .await
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, AgentError> {
    match spawn_blocking(work).await.map_err(|error| unavailable(&error))? {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(AgentError::NotFound(error.to_string()))
        }
        done => done.map_err(|error| unavailable(&error)),
    }
}
