//! Addresses that all members shut out: this member's list, its file and its packet filter.
//!
//! [`raptor_store::bans`] makes the decisions. While the list is not in use, everything here sleeps.

mod exchange;
mod filter;
pub mod logins;
pub(crate) mod requests;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::bans::BanFault;
use raptor_api::error::chain;
use raptor_machines::config::Home;
use raptor_machines::initialise::{self, HomeError};
use raptor_mesh::interfaces;
use raptor_model::{ClusterId, Name, NodeId, Timestamp};
use raptor_store::bans::{BanEntry, BanList, ENTRIES_MAX};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{FileError, read_bounded, write_atomic};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::bans::filter::BanFilter;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{
    Backoff, Controller, ControllerDriver, ReconcileResult, Requeue,
};
use crate::cluster::facts::Fact;
use crate::cluster::faults::{Fault, Subsystem, some_names};
use crate::cluster::handle::Command;
use crate::cluster::observations::BanView;
use crate::cluster::view::ClusterView;
use crate::peers::api::MemberApi;

/// How often the rules are checked, and the list is compared with another member's.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a round, in which changes collect. It grows with the list, which a round writes whole.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_OF_ENTRY: Duration = Duration::from_micros(200);

/// How often logins are read while the list does not change, and how long anybody waits for that.
const LOGINS_INTERVAL: Duration = Duration::from_secs(60);
const LOGINS_WAIT: Duration = Duration::from_secs(5);

const FILE_VERSION: u32 = 1;
const FILE_SIZE_MAX: u64 = 256 * 1024 * 1024;

/// The parts of the agent that bans use.
#[derive(Clone)]
pub(crate) struct BanContext {
    pub(crate) bans: Arc<Bans>,
    pub(crate) cluster: Cluster,
    pub(crate) api: MemberApi,
}

#[derive(Serialize, Deserialize)]
struct BanFile {
    version: u32,
    cluster: ClusterId,
    entries: Vec<BanEntry>,
}

/// Work that one loop does for all who ask for it meanwhile.
#[derive(Default)]
struct Trigger {
    wanted: Notify,
    /// When the last finished run began.
    done: watch::Sender<Option<Instant>>,
}

impl Trigger {
    /// Whether a run that began after this call ends within `limit`.
    async fn run(&self, limit: Duration) -> bool {
        let (asked, mut done) = (Some(Instant::now()), self.done.subscribe());
        self.wanted.notify_one();
        timeout(limit, done.wait_for(|began| *began >= asked)).await.is_ok()
    }
}

pub struct Bans {
    home: Home,
    list: Mutex<BanList>,
    /// None after an eviction.
    filter: Mutex<Option<BanFilter>>,
    /// What the last round found.
    faults: Mutex<Vec<BanFault>>,
    rounds: Trigger,
    logins: Trigger,
    has_unsent: Notify,
}

/// What the rounds remember: the revisions of the list that they have handled.
#[derive(Default)]
struct Progress {
    saved: Option<u64>,
    logins_read: Option<(u64, Instant)>,
}

impl Bans {
    pub(crate) fn new(home: &Home, me: NodeId) -> Self {
        let (list, faults) = match load(home) {
            Ok(list) => (list, Vec::new()),
            Err(error) => (BanList::default(), vec![BanFault::ListLost { cause: chain(&error) }]),
        };
        Self {
            home: home.clone(),
            list: Mutex::new(list),
            filter: Mutex::new(Some(BanFilter::new(me.address()))),
            faults: Mutex::new(faults),
            rounds: Trigger::default(),
            logins: Trigger::default(),
            has_unsent: Notify::new(),
        }
    }

    fn list(&self) -> MutexGuard<'_, BanList> {
        lock(&self.list)
    }

    /// Lets everybody in again, for good.
    pub(crate) fn retire(&self) {
        lock(&self.filter).take();
        release(&self.home);
    }

    /// Brings the packet filter and the file in line with the list. Returns the problems.
    fn apply(&self, view: &BanView, progress: &mut Progress) -> Vec<BanFault> {
        let mut filter = lock(&self.filter);
        let Some(filter) = filter.as_mut() else { return Vec::new() };
        let (mut list, now) = (self.list(), wall_clock());
        list.expire(now);
        let (wanted, revision) = (list.enforced(&view.own, now), list.revision());
        let (is_in_use, is_full) = (list.is_in_use(), list.entries().len() >= ENTRIES_MAX);
        let unsaved = (progress.saved != Some(revision)).then(|| list.entries().cloned().collect());
        drop(list);
        // The file comes before the rules and goes after them: it tells the next agent to look for rules.
        let mut problems = Vec::new();
        if let Some(entries) = unsaved.filter(|_| is_in_use) {
            match save(&self.home, view.cluster, entries) {
                Ok(()) => progress.saved = Some(revision),
                Err(error) => problems.push(BanFault::NotSaved { cause: chain(&error) }),
            }
        }
        problems.extend(enforce(filter, view, wanted, now));
        if !is_in_use && problems.is_empty() {
            // A file that stays is tried again at the next start.
            let _ = std::fs::remove_file(file_of(&self.home));
        }
        if is_full {
            problems.push(BanFault::ListFull { entries: ENTRIES_MAX });
        }
        problems
    }
}

/// Runs until it is dropped.
pub(crate) async fn run(agent: BanContext, driver: ControllerDriver) {
    let enforcer = BanEnforcer {
        agent: &agent,
        progress: Progress::default(),
        load_problem: lock(&agent.bans.faults).first().cloned(),
        // Even without a ban, a file means that the last agent may have left rules.
        is_active: file_of(&agent.bans.home).exists(),
    };
    tokio::join!(driver.run(enforcer), exchange::run(&agent), logins::run(&agent));
}

/// Brings the packet filter and the file in line with the list.
struct BanEnforcer<'a> {
    agent: &'a BanContext,
    progress: Progress,
    /// Why the stored list was lost. This is reported until the list is in use again.
    load_problem: Option<BanFault>,
    /// Whether the list is in use, or there may be rules to remove.
    is_active: bool,
}

impl BanEnforcer<'_> {
    async fn enforce(&mut self) -> Result<(), AgentError> {
        let bans = &self.agent.bans;
        let mut faults = Box::pin(round(self.agent, &mut self.progress)).await?;
        if faults.is_empty() {
            faults.extend(self.load_problem.clone());
        }

        lock(&bans.faults).clone_from(&faults);
        let faults = faults.into_iter().map(Fault::Bans).collect();
        self.agent.cluster.announce(Fact::Faults(Subsystem::Bans, faults)).await;

        self.is_active = bans.list().is_in_use();
        bans.has_unsent.notify_one();
        Ok(())
    }
}

impl Controller for BanEnforcer<'_> {
    const NAME: &'static str = "bans";
    const NEEDS_DOCUMENT: bool = false;
    const BACKOFF: Backoff = Backoff::constant(CHECK_INTERVAL);
    type Input = u64;

    fn input(view: &ClusterView) -> Self::Input {
        view.membership_version
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let began = Instant::now();
        if self.agent.bans.list().is_in_use() {
            self.load_problem = None;
            self.is_active = true;
        }

        let result = if self.is_active { self.enforce().await } else { Ok(()) };
        self.agent.bans.rounds.done.send_replace(Some(began));
        result?;
        Ok(if self.is_active { Requeue::After(CHECK_INTERVAL) } else { Requeue::OnChange })
    }

    async fn next_event(&mut self) {
        self.agent.bans.rounds.wanted.notified().await;
    }

    fn cooldown(&self) -> Duration {
        if !self.is_active {
            return Duration::ZERO;
        }
        let entries = u32::try_from(self.agent.bans.list().entries().len()).unwrap_or(u32::MAX);
        PAUSE_OF_ENTRY.saturating_mul(entries).max(PAUSE_MIN)
    }

    fn lasting_failure(&self) -> Option<String> {
        describe(&lock(&self.agent.bans.faults))
    }
}

async fn round(agent: &BanContext, progress: &mut Progress) -> Result<Vec<BanFault>, AgentError> {
    let bans = Arc::clone(&agent.bans);
    let revision = bans.list().revision();
    let is_fresh = |(read, at): (u64, Instant)| read == revision && at.elapsed() < LOGINS_INTERVAL;
    let mut unread = None;
    if !progress.logins_read.is_some_and(is_fresh) {
        unread = logins::refresh(&bans).await;
        progress.logins_read = unread.is_none().then(|| (revision, Instant::now()));
    }
    let mut view = agent.cluster.event_loop().ask(Command::BanView).await?;
    if let Err(error) = add_networks(&mut view) {
        return Ok(vec![BanFault::NetworksUnknown { cause: error.to_string() }]);
    }
    let mut moved = std::mem::take(progress);
    let applied = spawn_blocking(move || (bans.apply(&view, &mut moved), moved)).await;
    let (mut problems, moved) = applied.map_err(|_| AgentError::stopping())?;
    *progress = moved;
    problems.extend(unread);
    Ok(problems)
}

async fn view(agent: &BanContext) -> Result<BanView, AgentError> {
    let mut view = agent.cluster.event_loop().ask(Command::BanView).await?;
    add_networks(&mut view)?;
    Ok(view)
}

fn add_networks(view: &mut BanView) -> Result<(), AgentError> {
    let networks = interfaces::own_networks();
    view.own.networks = networks.map_err(|error| AgentError::Unavailable(chain(&error)))?;
    Ok(())
}

/// Returns why some address is not shut out, or not let in again.
fn enforce(
    filter: &mut BanFilter,
    view: &BanView,
    wanted: BTreeMap<IpAddr, Timestamp>,
    now: Timestamp,
) -> Option<BanFault> {
    let is_needed = !wanted.is_empty();
    if view.shares_computer {
        return is_needed.then_some(BanFault::SharesComputer);
    }
    let error = filter.set(wanted, view.mesh_port, now).err()?;
    if is_needed {
        return Some(not_enforced(&error));
    }
    let has_rules = filter.is_installed().unwrap_or(false);
    has_rules.then(|| BanFault::NotLifted { cause: error.to_string() })
}

fn not_enforced(error: &io::Error) -> BanFault {
    if error.kind() == io::ErrorKind::PermissionDenied {
        BanFault::Forbidden
    } else {
        BanFault::RulesRefused { cause: error.to_string() }
    }
}

/// Describes the faults of one member with their remedies. Returns `None` if there are no faults.
fn describe(faults: &[BanFault]) -> Option<String> {
    let mut parts = Vec::new();
    for fault in faults {
        parts.push(fault.to_string());
        parts.extend(fault.remedy().map(str::to_owned));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// One sentence for each problem, with the members that have it.
fn warnings(problems: impl IntoIterator<Item = (Name, String)>) -> Vec<String> {
    let mut members = BTreeMap::<String, Vec<Name>>::new();
    for (name, problem) in problems {
        members.entry(problem).or_default().push(name);
    }
    let sentences = members.into_iter();
    sentences.map(|(problem, names)| format!("bans on {}: {problem}", some_names(&names))).collect()
}

/// Removes the rules of the member in `home`, whose agent must not make new ones.
pub fn release(home: &Home) {
    let Ok((key, file)) = initialise::load(home) else { return };
    let filter = BanFilter::new(key.node_id().address());
    if !file.description.is_local()
        && let Err(error) = filter.remove()
        && filter.is_installed().unwrap_or(false)
    {
        tracing::warn!(%error, "the banned addresses stay shut out until their bans expire");
    }
}

fn file_of(home: &Home) -> PathBuf {
    home.agent_folder().join("bans.json")
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Read(#[from] FileError),
    #[error("{} is not valid", path.display())]
    Invalid { path: PathBuf, source: serde_json::Error },
    #[error(transparent)]
    Home(#[from] HomeError),
}

fn load(home: &Home) -> Result<BanList, LoadError> {
    let (mut list, path) = (BanList::default(), file_of(home));
    if !path.exists() {
        return Ok(list);
    }
    let text = read_bounded(&path, FILE_SIZE_MAX)?;
    let invalid = |source| LoadError::Invalid { path, source };
    let file: BanFile = serde_json::from_slice(&text).map_err(invalid)?;
    let genesis = initialise::load(home)?.1.genesis;
    // The machine may have moved to another cluster.
    if genesis.is_some_and(|genesis| genesis.cluster_id() == file.cluster) {
        let now = wall_clock();
        list.merge(file.entries, now, now);
        list.take_unsent();
    }
    Ok(list)
}

fn save(home: &Home, cluster: ClusterId, entries: Vec<BanEntry>) -> Result<(), FileError> {
    let (path, file) = (file_of(home), BanFile { version: FILE_VERSION, cluster, entries });
    let text = serde_json::to_vec(&file).map_err(io::Error::from);
    write_atomic(&path, &text.map_err(FileError::new("write", &path))?)
}
