//! Cluster-wide bans of IP addresses: this member's copy of the ban list, its file and its packet
//! filter.
//!
//! [`raptor_store::bans`] makes the decisions. All loops in this module sleep while the list is not
//! in use.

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
use raptor_api::error::format_error_chain;
use raptor_machines::config::Home;
use raptor_machines::initialise::{self, HomeError};
use raptor_mesh::interfaces;
use raptor_model::{ClusterId, Name, NodeId, Timestamp};
use raptor_planner::problems::faults::{BanFault, Fault, abridged_names};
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
use crate::cluster::faults::Subsystem;
use crate::cluster::handle::Command;
use crate::cluster::observations::BanView;
use crate::cluster::view::ClusterView;
use crate::peers::api::MemberApi;

/// How often the rules are checked, and the list is compared with another member's.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum pause after an enforcement round, during which changes are batched.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// The pause after an enforcement round for each entry of the list, because a round writes the
/// whole list.
const PAUSE_PER_ENTRY: Duration = Duration::from_micros(200);

/// How often SSH logins are read while the ban list does not change.
const LOGINS_INTERVAL: Duration = Duration::from_secs(60);
/// How long a caller waits for the SSH logins to be read.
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

/// Requests a run of a background loop. Requests that arrive together are served by a single run.
#[derive(Default)]
struct Trigger {
    /// Wakes the loop when a run is requested.
    wanted: Notify,
    /// When the last finished run began.
    done: watch::Sender<Option<Instant>>,
}

impl Trigger {
    /// Requests a run and waits for it.
    /// Returns `false` unless a run that began after this call finishes within `limit`.
    async fn run(&self, limit: Duration) -> bool {
        let requested_at = Some(Instant::now());
        let mut done = self.done.subscribe();
        self.wanted.notify_one();
        timeout(limit, done.wait_for(|began| *began >= requested_at)).await.is_ok()
    }
}

/// This member's ban list and packet filter, shared by the background loops and the request
/// handlers.
pub(crate) struct Bans {
    home: Home,
    list: Mutex<BanList>,
    /// The packet filter, or `None` after this member has been evicted.
    filter: Mutex<Option<BanFilter>>,
    /// The faults that the last enforcement round found.
    faults: Mutex<Vec<BanFault>>,
    /// Triggers an enforcement round, which updates the packet filter and the file.
    rounds: Trigger,
    /// Triggers a read of the SSH logins.
    logins: Trigger,
    /// Wakes the loop that sends changes to the other members.
    has_unsent: Notify,
}

/// The revisions of the ban list that earlier enforcement rounds have already handled.
#[derive(Default)]
struct EnforcementProgress {
    /// The revision that was last saved to the file.
    saved: Option<u64>,
    /// The revision for which the SSH logins were last read, and the time of that read.
    logins_read: Option<(u64, Instant)>,
}

impl Bans {
    pub(crate) fn new(home: &Home, me: NodeId) -> Self {
        let (list, faults) = match load(home) {
            Ok(list) => (list, Vec::new()),
            Err(error) => {
                (BanList::default(), vec![BanFault::ListLost { cause: format_error_chain(&error) }])
            }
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

    /// Removes the packet filter permanently, which unblocks all addresses on this machine.
    pub(crate) fn remove_filter_permanently(&self) {
        lock(&self.filter).take();
        remove_rules(&self.home);
    }

    /// Updates the packet filter and the file to match the ban list. Returns the faults that
    /// occurred.
    fn apply(&self, view: &BanView, progress: &mut EnforcementProgress) -> Vec<BanFault> {
        let mut filter = lock(&self.filter);
        let Some(filter) = filter.as_mut() else { return Vec::new() };

        let mut list = self.list();
        let now = wall_clock();
        list.expire(now);
        let wanted = list.addresses_to_block(&view.own, now);
        let revision = list.revision();
        let is_in_use = list.is_in_use();
        let is_full = list.entries().len() >= ENTRIES_MAX;
        let needs_saving = is_in_use && progress.saved != Some(revision);
        let unsaved = if needs_saving { Some(list.entries().cloned().collect()) } else { None };
        drop(list);

        // The file is written before the rules and removed after them, because it tells the next
        // agent to look for rules.
        let mut problems = Vec::new();
        if let Some(entries) = unsaved {
            match save(&self.home, view.cluster, entries) {
                Ok(()) => progress.saved = Some(revision),
                Err(error) => {
                    problems.push(BanFault::NotSaved { cause: format_error_chain(&error) });
                }
            }
        }
        if let Some(fault) = update_filter(filter, view, wanted, now) {
            problems.push(fault);
        }
        if !is_in_use && problems.is_empty() {
            // If this fails, the next agent tries again when it starts.
            let _ = std::fs::remove_file(file_path(&self.home));
        }

        if is_full {
            problems.push(BanFault::ListFull { entries: ENTRIES_MAX });
        }
        problems
    }
}

/// Runs the loops that enforce bans, exchange them with other members and read SSH logins. Never
/// returns.
pub(crate) async fn run(agent: BanContext, driver: ControllerDriver) {
    let enforcer = BanEnforcer {
        agent: &agent,
        progress: EnforcementProgress::default(),
        load_problem: lock(&agent.bans.faults).first().cloned(),
        // Even without a ban, a file means that the last agent may have left rules.
        is_active: file_path(&agent.bans.home).exists(),
    };
    tokio::join!(driver.run(enforcer), exchange::run(&agent), logins::run(&agent));
}

/// The controller that updates the packet filter and the file to match the ban list.
struct BanEnforcer<'a> {
    agent: &'a BanContext,
    progress: EnforcementProgress,
    /// The error from loading the stored list. It is reported until the list is in use again.
    load_problem: Option<BanFault>,
    /// Whether enforcement rounds must run: the ban list is in use, or the packet filter may still
    /// have rules to remove.
    is_active: bool,
}

impl BanEnforcer<'_> {
    async fn enforce(&mut self) -> Result<(), AgentError> {
        let bans = &self.agent.bans;
        let mut faults = Box::pin(run_round(self.agent, &mut self.progress)).await?;
        if faults.is_empty() {
            faults.extend(self.load_problem.clone());
        }

        lock(&bans.faults).clone_from(&faults);
        let faults = faults.into_iter().map(Fault::Bans).collect();
        self.agent.cluster.announce_fact(Fact::Faults(Subsystem::Bans, faults)).await;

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
        PAUSE_PER_ENTRY.saturating_mul(entries).max(PAUSE_MIN)
    }

    fn lasting_failure(&self) -> Option<String> {
        describe(&lock(&self.agent.bans.faults))
    }
}

/// Runs one enforcement round: refreshes the SSH logins if they are stale, then applies the ban
/// list.
async fn run_round(
    agent: &BanContext,
    progress: &mut EnforcementProgress,
) -> Result<Vec<BanFault>, AgentError> {
    let bans = Arc::clone(&agent.bans);
    let revision = bans.list().revision();
    let is_fresh = |(read, at): (u64, Instant)| read == revision && at.elapsed() < LOGINS_INTERVAL;
    let mut login_fault = None;
    if !progress.logins_read.is_some_and(is_fresh) {
        login_fault = logins::refresh_logins(&bans).await;
        progress.logins_read =
            if login_fault.is_none() { Some((revision, Instant::now())) } else { None };
    }

    let mut view = agent.cluster.event_loop().ask(Command::BanView).await?;
    if let Err(error) = add_networks(&mut view) {
        return Ok(vec![BanFault::NetworksUnknown { cause: error.to_string() }]);
    }

    let mut moved = std::mem::take(progress);
    let applied = spawn_blocking(move || (bans.apply(&view, &mut moved), moved)).await;
    let (mut problems, moved) = applied.map_err(|_| AgentError::stopping())?;
    *progress = moved;
    problems.extend(login_fault);
    Ok(problems)
}

async fn view(agent: &BanContext) -> Result<BanView, AgentError> {
    let mut view = agent.cluster.event_loop().ask(Command::BanView).await?;
    add_networks(&mut view)?;
    Ok(view)
}

fn add_networks(view: &mut BanView) -> Result<(), AgentError> {
    let networks = interfaces::own_networks();
    view.own.networks =
        networks.map_err(|error| AgentError::Unavailable(format_error_chain(&error)))?;
    Ok(())
}

/// Makes the packet filter block exactly the `wanted` addresses. Returns a fault if an address
/// could not be blocked or unblocked.
fn update_filter(
    filter: &mut BanFilter,
    view: &BanView,
    wanted: BTreeMap<IpAddr, Timestamp>,
    now: Timestamp,
) -> Option<BanFault> {
    let is_needed = !wanted.is_empty();
    if view.shares_host {
        return is_needed.then_some(BanFault::SharesComputer);
    }

    let error = filter.set_blocked_addresses(wanted, view.mesh_port, now).err()?;
    if is_needed {
        return Some(not_enforced(&error));
    }

    if filter.is_installed().unwrap_or(false) {
        return Some(BanFault::NotLifted { cause: error.to_string() });
    }
    None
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
    if parts.is_empty() { None } else { Some(parts.join("; ")) }
}

/// Returns one warning for each distinct problem, which names the members that have the problem.
fn warnings(problems: impl IntoIterator<Item = (Name, String)>) -> Vec<String> {
    let mut members = BTreeMap::<String, Vec<Name>>::new();
    for (name, problem) in problems {
        members.entry(problem).or_default().push(name);
    }
    let sentences = members.into_iter();
    sentences
        .map(|(problem, names)| format!("bans on {}: {problem}", abridged_names(&names)))
        .collect()
}

/// Removes the nftables rules for the bans of the member in `home`, and logs a warning if that
/// fails.
///
/// The caller must ensure that the member's agent does not install the rules again.
pub fn remove_rules(home: &Home) {
    let Ok((key, file)) = initialise::load_key_and_machine_file(home) else { return };
    let filter = BanFilter::new(key.node_id().address());
    if !file.description.is_local()
        && let Err(error) = filter.remove()
        && filter.is_installed().unwrap_or(false)
    {
        tracing::warn!(%error, "the banned addresses stay blocked until their bans expire");
    }
}

fn file_path(home: &Home) -> PathBuf {
    home.agent_directory().join("bans.json")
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
    let mut list = BanList::default();
    let path = file_path(home);
    if !path.exists() {
        return Ok(list);
    }

    let text = read_bounded(&path, FILE_SIZE_MAX)?;
    let invalid = |source| LoadError::Invalid { path, source };
    let file: BanFile = serde_json::from_slice(&text).map_err(invalid)?;
    let genesis = initialise::load_key_and_machine_file(home)?.1.genesis;
    // The machine may have moved to another cluster.
    if genesis.is_some_and(|genesis| genesis.cluster_id() == file.cluster) {
        let now = wall_clock();
        list.merge(file.entries, now, now);
        list.take_unsent();
    }
    Ok(list)
}

fn save(home: &Home, cluster: ClusterId, entries: Vec<BanEntry>) -> Result<(), FileError> {
    let path = file_path(home);
    let file = BanFile { version: FILE_VERSION, cluster, entries };
    let text = serde_json::to_vec(&file).map_err(io::Error::from);
    write_atomic(&path, &text.map_err(FileError::new("write", &path))?)
}
