//! Creates one machine, from the machine request until the members see it, and rolls back if that
//! fails.
//!
//! Machines of the `local` driver are groups of processes on this host, and this module starts
//! them. Machines that are reached through SSH continue in `existing_host`.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::{AdmitRequest, ApiClient, BootstrapInfo};
use raptor_model::data_marker::DataMarker;
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{Machine, MachineAccess, MachineSpec, Name, NodeId};
use raptor_planner::fields;
use raptor_planner::host_groups::DriverSite;
use raptor_sys::files::{OWN_BINARY, rotate_log};
use raptor_sys::task::spawn_blocking;
use tokio::sync::OwnedMutexGuard;

use crate::compute::{ComputeError, FIND_EXISTING_STEP};
use crate::config::Home;
use crate::data_markers;
use crate::executor::batch::job::{
    INTERRUPTED, MachineFailure, MachineOutcome, MachineSource, MachineToAdd,
};
use crate::executor::batch::{
    BatchContext, InFlightGuard, JoinMode, record_change, write_document_changes, write_joined,
};
use crate::executor::batching_client::with_batching;
use crate::executor::destroy::instance::{DestroyResult, destroy_instance};
use crate::executor::existing_host::Membership;
use crate::executor::failed_requests::{LOG_TIMEOUT, last_lines};
use crate::executor::pending_cluster::PendingCluster;
use crate::executor::wait_until_alive::{LocalProcessWatch, open_agent, wait_until_alive_in_batch};
use crate::executor::{self, AgentLocation, Interrupted, WithHint, is_interrupted};
use crate::initialise::{self, AgentInitResponse};
use crate::machine_file::{AgentInitRequest, MachineDescription, NewCluster};
use crate::provision::{Leftover, Rollback};
use crate::ssh::{InstallPaths, KnownHosts};

/// How long the machine that has bootstrapped the cluster may continue its setup after Ctrl-C.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an expired machine waits for the cluster to destroy it, before it shuts itself down.
const EXPIRY_GRACE: Duration = Duration::from_secs(15);

/// How far the setup of one machine has got, so that a failure can be rolled back.
#[derive(Default)]
pub(super) struct RollbackState {
    /// The machine as its driver returned it. `None` until then, and for an existing machine.
    pub(super) machine: Option<Machine>,
    pub(super) node: Option<NodeId>,
    /// The name under which the machine joins, once that is known.
    pub(super) name: Option<Name>,
    pub(super) access: Option<MachineAccess>,
    /// Whether provisioning has started, so that something may have changed on the machine.
    pub(super) has_started_provisioning: bool,
    /// Whether this machine bootstraps the cluster, either as the first choice or after another
    /// machine failed.
    pub(super) is_founder: bool,
    /// Whether this machine has bootstrapped the cluster, so that the other machines may join.
    has_founded: Arc<AtomicBool>,
    /// The machine's member id and whether it was a member before. Only set if the machine joins
    /// through SSH.
    pub(super) membership: Option<Membership>,
    /// The lock that is held while a blocking thread writes to the machine's home directory.
    pub(super) home_lock: Arc<tokio::sync::Mutex<()>>,
    /// Warnings for the user that did not make the work on the machine fail.
    pub(super) notes: Vec<String>,
    /// A summary of the changes to a machine that was already a member. `None` for a new member.
    pub(super) repair_summary: Option<String>,
    pub(super) rollback: Rollback,
    /// The guard that counts the machine as in progress. `None` once the machine only waits for the
    /// members.
    pub(super) guard: Option<InFlightGuard>,
}

impl RollbackState {
    /// Records under which name and key the machine joins.
    pub(super) fn record_join_identity(&mut self, name: &Name, membership: Membership) {
        self.node = Some(membership.node);
        self.name = Some(name.clone());
        self.membership = Some(membership);
    }

    /// Waits until no thread writes to the machine's home directory, and locks it.
    async fn home_lock(&self) -> HomeLockGuard {
        Arc::clone(&self.home_lock).lock_owned().await
    }
}

impl BatchContext {
    /// Sets up one machine, and rolls back if that fails or is interrupted. First waits for a
    /// permit, unless `guard` already has one.
    pub(super) async fn set_up_or_roll_back(
        &self,
        job: MachineToAdd,
        is_founder: bool,
        mut guard: InFlightGuard,
    ) -> MachineOutcome {
        let title = job.title();
        let mut state = RollbackState { is_founder, ..RollbackState::default() };
        let has_founded = Arc::clone(&state.has_founded);
        let interrupted = async {
            self.executor.interrupted().await;
            if has_founded.load(Ordering::Relaxed) {
                tokio::time::sleep(FINISH_TIMEOUT).await;
            }
        };

        let result = tokio::select! {
            // Checked first, so that nothing starts after an interruption.
            biased;
            () = interrupted => {
                Err(anyhow!(Interrupted).context(INTERRUPTED))
            }
            result = async {
                if guard.permit.is_none() {
                    // The semaphore is never closed. If it were, only the limit would be lost.
                    guard.permit = Arc::clone(&self.permits).acquire_owned().await.ok();
                }
                state.guard = Some(guard);
                self.set_up(&job, &mut state).await
            } => result,
        };

        state.guard = None;
        let progress = self.executor.progress();
        let failure = match result {
            Ok(()) => None,
            // Keep the founder, because the other machines need its agent to roll themselves back.
            Err(error) if has_founded.load(Ordering::Relaxed) && is_interrupted(&error) => {
                state.notes.push("its last steps were interrupted; see `raptor status`".to_owned());
                None
            }
            Err(mut error) => {
                self.roll_back_created(&job, &error, &mut state).await;
                if is_interrupted(&error)
                    && job.origin != MachineSource::Created
                    && state.has_started_provisioning
                {
                    self.roll_back_interrupted(&mut state).await;
                    error = error.with_hint("run `raptor slave` on it again to continue");
                }
                if state.is_founder {
                    self.gate.resign_as_founder();
                }
                progress.failed(&title, "not set up");
                Some(MachineFailure { error, rollback: state.rollback })
            }
        };

        let summary = match (&failure, job.join) {
            (Some(_), _) => "failed",
            (None, true) => state.repair_summary.as_deref().unwrap_or("joined"),
            (None, false) => "created",
        };
        if failure.is_none() {
            progress.done(&title, summary);
        }
        MachineOutcome {
            machine: state.name.map_or(title, |name| name.to_string()),
            request_id: Some(job.request_id),
            node: state.node,
            role: job.record.role,
            is_adopted: job.origin != MachineSource::Created,
            access: state.access,
            summary: summary.to_owned(),
            notes: state.notes,
            failure,
        }
    }

    /// Creates the machine unless it already exists, then provisions it and lets it join.
    async fn set_up(&self, job: &MachineToAdd, state: &mut RollbackState) -> Result<()> {
        if let MachineSource::ExistingHost { destination, via } = &job.origin {
            let mut login = self.executor.existing_machine_target(
                job.title(),
                job.request_id,
                destination,
                via.as_ref(),
                job.host_keys(),
            );
            let mut identity_file = self.executor.settings().identity_file.clone();
            if let Some(MachineAccess::Ssh { identity_file: Some(used), .. }) = &job.record.access
                && identity_file.is_none()
                && used.exists()
            {
                identity_file = Some(used.clone());
                login.identity_file.clone_from(&identity_file);
            }

            state.access = Some(MachineAccess::Ssh {
                destination: destination.clone(),
                via: via.clone(),
                identity_file,
                host_keys: login.host_keys.clone(),
            });

            let known = KnownHosts::new(self.executor.home().known_hosts_file());
            let name = login.known_hosts_name();
            let is_first_contact = known.keys(&name).is_ok_and(|keys| keys.is_empty());
            let result = self.set_up_remote(job, login, state).await;
            // A host key that only this failed attempt has recorded would block a reinstalled
            // machine at the same address.
            if result.is_err() && is_first_contact && job.host_keys().is_empty() {
                let _ = known.forget(&name);
            }
            return result;
        }

        let machine = self.create(job).await?;
        state.machine = Some(machine.clone());
        state.access.clone_from(&machine.access);
        if job.record.compute_type == POOL_COMPUTE_TYPE {
            let login =
                self.executor.pool_driver().ssh_target_for(job.request_id).context("log in")?;
            return self.set_up_remote(job, login, state).await;
        }

        match machine.access {
            Some(MachineAccess::Local { home }) => {
                self.set_up_local(job, Home::new(home), state).await
            }
            Some(MachineAccess::Ssh { destination, identity_file, host_keys, .. }) => {
                let login = self.executor.created_machine_target(
                    job.title(),
                    job.request_id,
                    destination,
                    identity_file,
                    host_keys,
                );
                self.set_up_remote(job, login, state).await
            }
            None => Err(anyhow!("the driver returned no address").context("create the machine")),
        }
    }

    async fn authorized_keys(&self, compute_type: &str) -> Result<Vec<String>> {
        let client = self.gate.client();
        self.executor.authorized_keys(compute_type, client.as_ref()).await
    }

    /// Asks the driver to create the machine of `job`.
    async fn create(&self, job: &MachineToAdd) -> Result<Machine> {
        let name = &job.record.name;
        let driver = &self.drivers[&job.record.compute_type];
        let stage = format!("creating machine ({})", driver.title().await);
        self.executor.progress().stage(name.as_str(), &stage);
        let expires_at = if job.is_recorded { None } else { job.record.lifecycle.expires_at };
        let spec = MachineSpec {
            request_id: job.request_id,
            cluster: self.cluster_id,
            name: name.clone(),
            labels: job.record.labels.clone(),
            authorized_keys: self.authorized_keys(&job.record.compute_type).await?,
            ends_at: expires_at.map(|at| at.after(EXPIRY_GRACE).as_millis() / 1000),
            needs: self
                .executor
                .rights_to_grant(driver.as_ref(), &job.record, self.cluster_id)
                .await?,
        };
        self.record_guest(job).context("record that the machine runs on this host")?;
        driver.create(&spec).await.context("create the machine")
    }

    /// If the new machine will run inside this member's machine, writes a marker file that says so.
    ///
    /// Destroying this member's machine would also destroy the new machine. The marker keeps the
    /// other side of a network partition from doing that.
    fn record_guest(&self, job: &MachineToAdd) -> Result<()> {
        let home = self.executor.home();
        let is_installed_member =
            *home == Home::new(InstallPaths::default().home()) && home.machine_file().exists();
        let compute_type = self.executor.config().compute_types.get(&job.record.compute_type);
        if is_installed_member
            && compute_type.is_some_and(|compute_type| DriverSite::is_used_by(&compute_type.driver))
        {
            data_markers::add(home, &DataMarker::Guest(job.request_id))?;
        }
        Ok(())
    }

    /// Initialises the `home` of a local machine, starts its agent and waits until it has joined.
    /// Does nothing if the job is not meant to join.
    async fn set_up_local(
        &self,
        job: &MachineToAdd,
        home: Home,
        state: &mut RollbackState,
    ) -> Result<()> {
        if !job.join {
            return Ok(());
        }

        let name = job.record.name.as_str();
        let progress = self.executor.progress();
        progress.stage(name, "generating its key");
        let request = self.init_request(job, self.claim_founder_role(job, state)?);
        let response = initialise(home.clone(), request, state.home_lock().await);
        let response = response.await?;
        state.node = Some(response.node_id);

        // An agent that is already running does not reread its file, so it gets the endpoints
        // through its API.
        let mut undelivered = None;
        if !state.is_founder {
            progress.stage(name, "joining the cluster");
            match self.gate.enter().await? {
                JoinMode::Bootstrap => {
                    self.record_founder(job, state)?;
                    let request = self.init_request(job, true);
                    let home_lock = state.home_lock().await;
                    initialise(home.clone(), request, home_lock).await?;
                }
                JoinMode::Existing(client) => {
                    let request =
                        admit_request(job, &job.record.name, response.node_id, Vec::new());
                    let bootstrap = request_admission(&client, request).await?;
                    if response.genesis.is_some() {
                        undelivered = Some(bootstrap.clone());
                    }
                    let home_lock = state.home_lock().await;
                    adopt(home.clone(), bootstrap, home_lock).await?;
                }
            }
        }

        progress.stage(name, "starting its agent");
        let infrastructure = Arc::clone(self.executor.infrastructure());
        let processes = LocalProcessWatch::start(&*infrastructure, &home)?;
        let join_result = async {
            let location = AgentLocation::Local {
                infrastructure,
                home: home.clone(),
                log_start: processes.log_start,
            };
            let opened = open_agent(location).await;
            let client = opened.context("reach its agent")?;
            if let Some(bootstrap) = undelivered {
                let introduced = client.call(&bootstrap).await;
                introduced.context("send it the members' endpoints")?;
            }
            let founder_client = if state.is_founder { Some(client) } else { None };
            self.finish_join(job, response.node_id, founder_client, state).await
        };
        tokio::select! {
            join_result = join_result => join_result,
            failure = processes.wait_for_exit() => Err(failure),
        }
    }

    /// Records a machine whose agent has started in the document, and waits until the members see
    /// it.
    ///
    /// `founder_client` is a client for the machine's own agent if this machine bootstraps the
    /// cluster.
    pub(super) async fn finish_join(
        &self,
        job: &MachineToAdd,
        node: NodeId,
        founder_client: Option<ApiClient>,
        state: &mut RollbackState,
    ) -> Result<()> {
        let mut record = job.record.clone();
        record.node = Some(node);
        record.machine = state.machine.as_ref().map(|machine| machine.id.clone());
        record.access.clone_from(&state.access);
        if let Some(name) = &state.name {
            record.name = name.clone();
        }

        let history_note = format!("machine {} joined", record.name);
        if let Some(founder) = founder_client {
            if let Some(pending_cluster) = &self.pending_cluster {
                let requests = pending_cluster.machines.iter();
                let mut changes: Vec<_> = requests
                    .map(|(request_id, record)| record_change(*request_id, record))
                    .collect();
                let mut all = pending_cluster.machines.values().chain([&job.record]);
                if all.all(|record| record.lifecycle.expires_at.is_some()) {
                    changes.push(fields::throwaway_cluster_flag().set(&true));
                }
                if !changes.is_empty() {
                    write_document_changes(&founder, "request the first machines", changes).await?;
                }
            }
            // Write the record before the gate opens, because from then on an interruption leaves
            // this machine as it is.
            write_joined(&with_batching(founder.clone()), &history_note, job, &record).await?;
            self.gate.open(founder);
            state.has_founded.store(true, Ordering::Relaxed);
        }

        let Some(cluster) = self.gate.client() else {
            return Err(anyhow!("there is no cluster").context("join the cluster"));
        };
        self.executor.progress().stage(&job.title(), "waiting for the members to see it");
        state.guard = None;

        let written = async {
            if state.has_founded.load(Ordering::Relaxed) {
                Ok(())
            } else {
                write_joined(&cluster, &history_note, job, &record).await
            }
        };
        let seen = async {
            let are_others_joining = || self.in_flight.is_working();
            match wait_until_alive_in_batch(&cluster, node, are_others_joining).await {
                Err(failure) => Err(self.add_driver_hint(job, failure).await),
                seen => seen,
            }
        };
        tokio::try_join!(written, seen).map(drop)
    }

    fn init_request(&self, job: &MachineToAdd, is_founder: bool) -> AgentInitRequest {
        AgentInitRequest {
            description: MachineDescription {
                name: job.record.name.clone(),
                compute_type: job.record.compute_type.clone(),
                server_type: job.record.server_type.clone(),
                labels: job.record.labels.clone(),
                listen: self.executor.listen_address(&job.record.compute_type),
                ssh_port: None,
                ssh_user: None,
            },
            force: false,
            // The key is generated on this host, so the machine need not prove that it has it.
            challenge: None,
            found: self.cluster_to_create(is_founder),
        }
    }

    /// Tries to make the machine of `job` the founder, which is the first member of a new cluster.
    /// Returns whether this machine must bootstrap the cluster.
    pub(super) fn claim_founder_role(
        &self,
        job: &MachineToAdd,
        state: &mut RollbackState,
    ) -> Result<bool> {
        if !state.is_founder && self.pending_cluster.is_some() && self.gate.try_become_founder() {
            self.record_founder(job, state)?;
        }
        Ok(state.is_founder)
    }

    /// Records which machine bootstraps the cluster. A resumed attempt must use the same one.
    pub(super) fn record_founder(
        &self,
        job: &MachineToAdd,
        state: &mut RollbackState,
    ) -> Result<()> {
        // Set first, so that another machine takes over if this fails.
        state.is_founder = true;
        let Some(pending_cluster) = &self.pending_cluster else { return Ok(()) };
        let pending_cluster =
            PendingCluster { founder: Some(job.request_id), ..pending_cluster.clone() };
        let saved = pending_cluster.save(self.executor.home());
        saved.context("record which machine bootstraps the cluster")
    }

    /// Returns the cluster that this machine must create if it `is_founder`, the first member of a
    /// new cluster. Returns `None` for other machines, and if the cluster already exists.
    pub(super) fn cluster_to_create(&self, is_founder: bool) -> Option<NewCluster> {
        if !is_founder {
            return None;
        }

        let pending_cluster = self.pending_cluster.as_ref()?;
        Some(NewCluster {
            cluster: pending_cluster.cluster.clone(),
            nonce: pending_cluster.nonce,
            recovery: pending_cluster.recovery.clone(),
        })
    }

    /// Evicts and destroys a created machine whose setup has failed, after saving the end of its
    /// log. Leaves existing machines alone.
    async fn roll_back_created(
        &self,
        job: &MachineToAdd,
        error: &anyhow::Error,
        state: &mut RollbackState,
    ) {
        // A resumed request may have a machine from the last attempt.
        let is_fresh = self.pending_cluster.is_none() && !job.is_recorded;
        let step = executor::find_cause::<ComputeError>(error).map(|error| error.step);
        if job.origin != MachineSource::Created || (is_fresh && step == Some(FIND_EXISTING_STEP)) {
            return;
        }

        let _home_lock = state.home_lock().await;
        self.executor.progress().stage(&job.title(), "rolling back");
        let (_, failed_output) = executor::error_output(error);
        let is_explained = is_interrupted(error) || !failed_output.is_empty();
        if is_explained {
            state.rollback.log_end.clear();
        } else if let Some(machine) = &state.machine
            && state.rollback.log_end.is_empty()
        {
            state.rollback.log_end = self.log_end(job, machine).await;
        }

        // A recorded machine may be older than this job, and hold data. Its rule removes it after
        // checking its disk.
        if job.is_recorded {
            return;
        }

        if let (Some(client), Some(node)) = (self.gate.client(), state.node)
            && client.force_evict(&node.to_string()).await.is_ok()
        {
            state.rollback.undone.push("its key was removed from the cluster".to_owned());
        }
        match self.destroy_created(job, state).await {
            Ok(true) => state.rollback.undone.push("the machine was destroyed".to_owned()),
            Ok(false) => {}
            Err(error) => state.rollback.left.push(Leftover::Machine {
                name: job.record.name.clone(),
                cause: executor::error_cause(&anyhow::Error::from(error)),
            }),
        }
    }

    /// Returns the last lines of a local machine's agent log, or of another machine's console.
    async fn log_end(&self, job: &MachineToAdd, machine: &Machine) -> Vec<String> {
        let log = if let Some(MachineAccess::Local { home }) = &machine.access {
            std::fs::read_to_string(Home::new(home).log_file()).ok()
        } else {
            let console = self.drivers[&job.record.compute_type].console(machine);
            tokio::time::timeout(LOG_TIMEOUT, console).await.ok()
        };
        last_lines(&log.unwrap_or_default())
    }

    /// Rolls back an existing machine whose setup was interrupted. The machine is evicted, unless
    /// it is the founder or was a member before. The rollback report says that partial changes
    /// remain on the machine.
    async fn roll_back_interrupted(&self, state: &mut RollbackState) {
        if let Some(membership) = &state.membership
            && self.evict_failed_machine(membership, state.is_founder).await
        {
            state.rollback.undone.push("its key was removed from the cluster".to_owned());
        }
        state.rollback.left.push(Leftover::PartialChanges);
    }

    /// Destroys the machine that the driver has created for `job`. Returns `false` if there was
    /// none.
    async fn destroy_created(
        &self,
        job: &MachineToAdd,
        state: &RollbackState,
    ) -> Result<bool, ComputeError> {
        let driver = &self.drivers[&job.record.compute_type];
        if let Some(machine) = &state.machine {
            return driver.destroy(machine).await.map(|()| true);
        }
        // The driver may have created the machine even though its response was lost.
        let destroyed = destroy_instance(driver.as_ref(), job.request_id, None).await?;
        Ok(destroyed == DestroyResult::Destroyed)
    }
}

/// Returns the request that adds a machine's key to the cluster.
pub(super) fn admit_request(
    job: &MachineToAdd,
    name: &Name,
    node: NodeId,
    endpoints: Vec<SocketAddr>,
) -> AdmitRequest {
    AdmitRequest {
        node,
        name: name.clone(),
        role: job.record.role,
        endpoints,
        request_id: (job.origin == MachineSource::Created).then_some(job.request_id),
    }
}

/// Sends a join request, and returns what the new member needs to connect to the cluster.
pub(super) async fn request_admission(
    client: &ApiClient,
    request: AdmitRequest,
) -> Result<BootstrapInfo> {
    let admitted = client.call(&request).await;
    admitted.context("join the cluster")
}

/// The maximum number of bytes of an agent's log that are searched for a startup error.
const LOG_SEARCH_BYTES_MAX: u64 = 64 * 1024;

/// A guard that is held while a thread writes to a machine's home directory. The thread continues
/// even if its task is cancelled, so a rollback must wait for the lock.
pub type HomeLockGuard = OwnedMutexGuard<()>;

/// Runs [`initialise::initialise`] on a blocking thread, and holds `home_lock` until that thread
/// has finished.
///
/// # Errors
///
/// Fails if the home directory cannot be locked or written, or if it belongs to another cluster.
pub async fn initialise(
    home: Home,
    request: AgentInitRequest,
    home_lock: HomeLockGuard,
) -> Result<AgentInitResponse> {
    let work = move || {
        let _home_lock = home_lock;
        initialise::initialise(&home, &request)
    };
    let step = "generate its key";
    spawn_blocking(work).await.context(step)?.context(step)
}

/// Runs [`initialise::adopt`] on a blocking thread, and holds `home_lock` until that thread has
/// finished.
///
/// # Errors
///
/// Fails if the home directory is not initialised, cannot be locked or written, or belongs to
/// another cluster.
pub async fn adopt(home: Home, bootstrap: BootstrapInfo, home_lock: HomeLockGuard) -> Result<()> {
    let step = "write its cluster data";
    let work = move || {
        let _home_lock = home_lock;
        initialise::adopt(&home, &bootstrap, false)
    };
    spawn_blocking(work).await.context(step)?.map(drop).context(step)
}

/// Starts the supervisor of the agent in `home` as a detached process. Returns the offset in the
/// agent's log, in bytes, at which the output of this start begins.
///
/// The supervisor runs in its own session, and writes `agent/supervisor.json` before it starts the
/// agent.
///
/// # Errors
///
/// Fails if the log cannot be opened, or if the process cannot be started.
pub fn start_local_supervisor(home: &Home) -> Result<u64> {
    let step = "start its agent";
    let mut command = raptor_command(home, home, step)?;
    let log_start = std::fs::metadata(home.log_file()).map_or(0, |metadata| metadata.len());
    command.args(["agent", "supervise"]);
    spawn_detached(command, step)?;
    Ok(log_start)
}

/// Returns the first error in an agent's log after the byte offset `start`, as a message for the
/// user. Returns `None` if there is none, or if the log is unreadable.
pub fn startup_error_in(log: &Path, start: u64) -> Option<String> {
    let mut file = File::open(log).ok()?;
    file.seek(SeekFrom::Start(start)).ok()?;
    let mut text = String::new();
    file.take(LOG_SEARCH_BYTES_MAX).read_to_string(&mut text).ok()?;
    let message = text.lines().find_map(|line| line.strip_prefix("error: "))?;
    Some(format!("its agent failed to start: {message}"))
}

/// Starts `raptor destroy` for the local machine `name` as a detached process. The caller is that
/// machine's own agent, which the command will terminate.
///
/// `own` is the home directory of that agent, and `operator` is the home directory from which the
/// machine was created.
///
/// # Errors
///
/// Fails if the log cannot be opened, or if the process cannot be started.
pub fn spawn_detached_destroy(operator: &Home, own: &Home, name: &Name) -> Result<()> {
    let step = "start its removal";
    let mut command = raptor_command(operator, own, step)?;
    let socket = format!("unix:{}", own.socket_file().display());
    command.args(["--connect", &socket, "destroy", name.as_str(), "--yes"]);
    // A separate process group survives when the agent's group is terminated.
    command.process_group(0);
    spawn_detached(command, step)
}

/// Returns a command that runs the current binary with `--home home`, and appends its output to the
/// log of the agent in `own`.
fn raptor_command(home: &Home, own: &Home, step: &'static str) -> Result<Command> {
    let log_path = own.log_file();
    rotate_log(&log_path).context(step)?;
    let log =
        OpenOptions::new().create(true).append(true).mode(0o600).open(&log_path).context(step)?;
    let errors = log.try_clone().context(step)?;
    let mut command = Command::new(OWN_BINARY);
    command
        .arg0("raptor")
        .arg("--home")
        .arg(home.root())
        .env_remove("RAPTOR_HOME")
        .env_remove("RAPTOR_CLUSTER")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors);
    Ok(command)
}

/// Returns the home directory from which the agent in `home` creates further machines.
///
/// For a local machine this is the home directory that contains it, because all local machines of a
/// host must be in one directory. For other machines it is `home` itself.
pub fn home_for_new_machines(home: &Home) -> Home {
    let above = home.root().parent().and_then(Path::parent);
    let root = above.and_then(Path::parent);
    match root {
        Some(root) if above == Some(Home::new(root).machines_directory().as_path()) => {
            Home::new(root)
        }
        _ => home.clone(),
    }
}

fn spawn_detached(command: Command, step: &'static str) -> Result<()> {
    // tokio reaps the child if it exits before this process.
    let started = tokio::process::Command::from(command).spawn();
    started.map(drop).context(step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_of_a_local_machine_leads_to_the_home_that_contains_it() {
        assert_eq!(home_for_new_machines(&Home::new("/h/machines/abc/local-1")), Home::new("/h"));
        assert_eq!(
            home_for_new_machines(&Home::new("/var/lib/raptor")),
            Home::new("/var/lib/raptor")
        );
        assert_eq!(home_for_new_machines(&Home::new("/")), Home::new("/"));
    }
}
