//! Creates one machine, from the machine request until the members see it, and rolls back if that fails.
//!
//! Machines of the `local` driver are groups of processes on this computer, and are started here.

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
use raptor_api::{AdmitRequest, ApiClient, BootstrapInfo, fields};
use raptor_model::data_note::DataNote;
use raptor_model::pool::POOL;
use raptor_model::{Machine, MachineAccess, MachineSpec, Name, NodeId};
use raptor_planner::computers::Site;
use raptor_sys::files::{OWN_PROGRAM, rotate_log};
use raptor_sys::task::spawn_blocking;
use tokio::sync::OwnedMutexGuard;

use crate::compute::{ComputeError, LOOK_FIRST};
use crate::config::Home;
use crate::data_notes;
use crate::executor::batch::{
    BatchContext, INTERRUPTED, InFlightGuard, JoinMode, MachineFailure, MachineOutcome,
    MachineSource, MachineToAdd, request_changes, write, write_joined,
};
use crate::executor::batching_client::batching;
use crate::executor::destroy::{DestroyResult, destroy_instance};
use crate::executor::existing_host::Membership;
use crate::executor::failed_requests::{LOG_TIMEOUT, last_lines};
use crate::executor::pending_cluster::PendingCluster;
use crate::executor::wait_until_alive::{LocalProcessWatch, open_agent, wait_while_others_come};
use crate::executor::{self, AgentLocation, Interrupted, WithHint, is_interrupted};
use crate::initialise::{self, InitResponse};
use crate::machine_file::{InitRequest, MachineDescription, NewCluster};
use crate::provision::{Leftover, Rollback};
use crate::ssh::{InstallPaths, KnownHosts};

/// How long the machine that has bootstrapped the cluster may go on after an interruption.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an expired machine waits to be destroyed in order, before it ends by itself.
const EXPIRY_GRACE: Duration = Duration::from_secs(15);

/// How far the work on a machine got, for a rollback.
#[derive(Default)]
pub(super) struct RollbackState {
    pub(super) machine: Option<Machine>,
    pub(super) node: Option<NodeId>,
    pub(super) name: Option<Name>,
    pub(super) access: Option<MachineAccess>,
    /// True if something may have changed on an existing machine.
    pub(super) has_begun: bool,
    /// True if this machine bootstraps the cluster, either as the first choice or after another one failed.
    pub(super) founds: bool,
    /// True once the others may join the cluster that it has bootstrapped.
    has_founded: Arc<AtomicBool>,
    /// Its membership, if it joined through SSH.
    pub(super) entry: Option<Membership>,
    /// Locked while a blocking thread writes into the machine's home.
    pub(super) at_work: Arc<tokio::sync::Mutex<()>>,
    /// Warnings about a machine that succeeded.
    pub(super) notes: Vec<String>,
    /// What was changed on a machine that was a member before.
    pub(super) repair: Option<String>,
    pub(super) rollback: Rollback,
    /// Counts the machine as in progress. `None` once it only waits for the members.
    pub(super) slot: Option<InFlightGuard>,
}

impl RollbackState {
    /// Records under which name and key the machine joins.
    pub(super) fn joins_as(&mut self, name: &Name, entry: Membership) {
        self.node = Some(entry.node);
        self.name = Some(name.clone());
        self.entry = Some(entry);
    }

    /// Waits until no thread writes into the machine's home, and locks it.
    async fn at_work(&self) -> HomeLockGuard {
        Arc::clone(&self.at_work).lock_owned().await
    }
}

impl BatchContext {
    /// Handles one machine and rolls back on failure. Waits for a permit unless `first` is given.
    pub(super) async fn run(
        &self,
        job: MachineToAdd,
        is_founder: bool,
        mut slot: InFlightGuard,
    ) -> MachineOutcome {
        let title = job.title();
        let mut reached = RollbackState { founds: is_founder, ..RollbackState::default() };
        let has_founded = Arc::clone(&reached.has_founded);
        let interrupted = async {
            self.executor.interrupted().await;
            if has_founded.load(Ordering::Relaxed) {
                tokio::time::sleep(FINISH_TIMEOUT).await;
            }
        };
        let made = tokio::select! {
            // Checked first, so that nothing starts after an interruption.
            biased;
            () = interrupted => {
                Err(anyhow!(Interrupted).context(INTERRUPTED))
            }
            made = async {
                if slot.permit.is_none() {
                    // The semaphore is never closed. If it were, only the limit would be lost.
                    slot.permit = Arc::clone(&self.permits).acquire_owned().await.ok();
                }
                reached.slot = Some(slot);
                self.make(&job, &mut reached).await
            } => made,
        };
        reached.slot = None;
        let progress = self.executor.progress();
        let failure = match made {
            Ok(()) => None,
            // The others need its agent to roll themselves back.
            Err(error) if has_founded.load(Ordering::Relaxed) && is_interrupted(&error) => {
                reached
                    .notes
                    .push("its last steps were interrupted; see `raptor status`".to_owned());
                None
            }
            Err(mut error) => {
                self.undo(&job, &error, &mut reached).await;
                if is_interrupted(&error)
                    && job.origin != MachineSource::Created
                    && reached.has_begun
                {
                    self.cancel(&mut reached).await;
                    error = error.with_hint("run `raptor slave` on it again to continue");
                }
                if reached.founds {
                    self.gate.resign();
                }
                progress.failed(&title, "not set up");
                Some(MachineFailure { error, rollback: reached.rollback })
            }
        };
        let summary = match (&failure, job.join) {
            (Some(_), _) => "failed",
            (None, true) => reached.repair.as_deref().unwrap_or("joined"),
            (None, false) => "created",
        };
        if failure.is_none() {
            progress.done(&title, summary);
        }
        MachineOutcome {
            machine: reached.name.map_or(title, |name| name.to_string()),
            request_id: Some(job.request_id),
            node: reached.node,
            role: job.record.role,
            is_adopted: job.origin != MachineSource::Created,
            access: reached.access,
            summary: summary.to_owned(),
            notes: reached.notes,
            failure,
        }
    }

    async fn make(&self, job: &MachineToAdd, reached: &mut RollbackState) -> Result<()> {
        if let MachineSource::ExistingHost { destination, via } = &job.origin {
            let mut login = self.executor.adopted_login(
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
            reached.access = Some(MachineAccess::Ssh {
                destination: destination.clone(),
                via: via.clone(),
                identity_file,
                host_keys: login.host_keys.clone(),
            });
            let known = KnownHosts::new(self.executor.home().known_hosts_file());
            let name = login.key_name();
            let is_stranger = known.keys(&name).is_ok_and(|keys| keys.is_empty());
            let placed = self.place_remote(job, login, reached).await;
            // Its host key would keep out a new installation at this address.
            if placed.is_err() && is_stranger && job.host_keys().is_empty() {
                let _ = known.forget(&name);
            }
            return placed;
        }
        let machine = self.create(job).await?;
        reached.machine = Some(machine.clone());
        reached.access.clone_from(&machine.access);
        if job.record.compute_type == POOL {
            let login = self.executor.pool().login(job.request_id).context("log in")?;
            return self.place_remote(job, login, reached).await;
        }
        match machine.access {
            Some(MachineAccess::Local { home }) => {
                self.place_local(job, Home::new(home), reached).await
            }
            Some(MachineAccess::Ssh { destination, identity_file, host_keys, .. }) => {
                let login = self.executor.spawned_login(
                    job.title(),
                    job.request_id,
                    destination,
                    identity_file,
                    host_keys,
                );
                self.place_remote(job, login, reached).await
            }
            None => Err(anyhow!("the driver returned no address").context("create the machine")),
        }
    }

    async fn authorized_keys(&self, compute_type: &str) -> Result<Vec<String>> {
        let client = self.gate.client();
        self.executor.authorized_keys(compute_type, client.as_ref()).await
    }

    async fn create(&self, job: &MachineToAdd) -> Result<Machine> {
        let name = &job.record.name;
        let compute = &self.computes[&job.record.compute_type];
        let stage = format!("creating machine ({})", compute.title().await);
        self.executor.progress().stage(name.as_str(), &stage);
        let expires_at = job.record.lifecycle.expires_at.filter(|_| !job.is_recorded);
        let spec = MachineSpec {
            request_id: job.request_id,
            cluster: self.cluster_id,
            name: name.clone(),
            labels: job.record.labels.clone(),
            authorized_keys: self.authorized_keys(&job.record.compute_type).await?,
            ends_at: expires_at.map(|at| at.after(EXPIRY_GRACE).as_millis() / 1000),
            needs: self.executor.grant_to(compute.as_ref(), &job.record, self.cluster_id).await?,
        };
        self.note_guest(job).context("record that the machine runs on this host")?;
        compute.create(&spec).await.context("create the machine")
    }

    /// Destroying the machine on which this program runs would also destroy a machine that is created inside it.
    /// The note keeps the other side of a network partition from doing that (decision 45).
    fn note_guest(&self, job: &MachineToAdd) -> Result<()> {
        let home = self.executor.home();
        let is_installed_member =
            *home == Home::new(InstallPaths::default().home()) && home.machine_file().exists();
        let compute_type = self.executor.config().compute_types.get(&job.record.compute_type);
        if is_installed_member
            && compute_type.is_some_and(|compute_type| Site::is_used_by(&compute_type.driver))
        {
            data_notes::add(home, &DataNote::Guest(job.request_id))?;
        }
        Ok(())
    }

    async fn place_local(
        &self,
        job: &MachineToAdd,
        home: Home,
        reached: &mut RollbackState,
    ) -> Result<()> {
        if !job.join {
            return Ok(());
        }
        let name = job.record.name.as_str();
        let progress = self.executor.progress();
        progress.stage(name, "generating its key");
        let request = self.init_request(job, self.claim_founding(job, reached)?);
        let reply = initialise(home.clone(), request, reached.at_work().await);
        let reply = reply.await?;
        reached.node = Some(reply.node_id);
        // A running agent does not read its file again, so it gets the endpoints through its API.
        let mut undelivered = None;
        if !reached.founds {
            progress.stage(name, "joining the cluster");
            match self.gate.enter().await? {
                JoinMode::Found => {
                    self.begin_founding_by(job, reached)?;
                    let request = self.init_request(job, true);
                    let at_work = reached.at_work().await;
                    initialise(home.clone(), request, at_work).await?;
                }
                JoinMode::Existing(client) => {
                    let request = admission(job, &job.record.name, reply.node_id, Vec::new());
                    let bootstrap = admit(&client, request).await?;
                    undelivered = reply.genesis.is_some().then(|| bootstrap.clone());
                    let at_work = reached.at_work().await;
                    adopt(home.clone(), bootstrap, at_work).await?;
                }
            }
        }
        progress.stage(name, "starting its agent");
        let infrastructure = Arc::clone(self.executor.infrastructure());
        let processes = LocalProcessWatch::start(&*infrastructure, &home)?;
        let entered = async {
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
            self.joined(job, reply.node_id, reached.founds.then_some(client), reached).await
        };
        tokio::select! {
            entered = entered => entered,
            failure = processes.ended() => Err(failure),
        }
    }

    /// The agent answers: update the document and wait until the members see the machine.
    pub(super) async fn joined(
        &self,
        job: &MachineToAdd,
        node: NodeId,
        founder_client: Option<ApiClient>,
        reached: &mut RollbackState,
    ) -> Result<()> {
        let mut record = job.record.clone();
        record.node = Some(node);
        record.machine = reached.machine.as_ref().map(|machine| machine.id.clone());
        record.access.clone_from(&reached.access);
        if let Some(name) = &reached.name {
            record.name = name.clone();
        }
        let news = format!("machine {} joined", record.name);
        if let Some(founder) = founder_client {
            if let Some(founding) = &self.founding {
                let requests = founding.machines.iter();
                let mut changes: Vec<_> = requests
                    .map(|(request_id, record)| request_changes(*request_id, record))
                    .collect();
                let mut all = founding.machines.values().chain([&job.record]);
                if all.all(|it| it.lifecycle.expires_at.is_some()) {
                    changes.push(fields::throwaway().set(&true));
                }
                if !changes.is_empty() {
                    write(&founder, "request the first machines", changes).await?;
                }
            }
            // Before the others may join: from then on an interruption leaves this machine as it is.
            write_joined(&batching(founder.clone()), &news, job, &record).await?;
            self.gate.open(founder);
            reached.has_founded.store(true, Ordering::Relaxed);
        }
        let Some(cluster) = self.gate.client() else {
            return Err(anyhow!("there is no cluster").context("join the cluster"));
        };
        self.executor.progress().stage(&job.title(), "waiting for the members to see it");
        reached.slot = None;
        let written = async {
            if reached.has_founded.load(Ordering::Relaxed) {
                Ok(())
            } else {
                write_joined(&cluster, &news, job, &record).await
            }
        };
        let seen = async {
            let are_coming = || self.in_flight.is_working();
            match wait_while_others_come(&cluster, node, are_coming).await {
                Err(failure) => Err(self.explained(job, failure).await),
                seen => seen,
            }
        };
        tokio::try_join!(written, seen).map(drop)
    }

    fn init_request(&self, job: &MachineToAdd, is_founder: bool) -> InitRequest {
        InitRequest {
            description: MachineDescription {
                name: job.record.name.clone(),
                compute_type: job.record.compute_type.clone(),
                server_type: job.record.server_type.clone(),
                labels: job.record.labels.clone(),
                listen: self.executor.listen(&job.record.compute_type),
                ssh_port: None,
                ssh_user: None,
            },
            force: false,
            // The key was generated here, so it needs no proof.
            challenge: None,
            found: self.found_request(is_founder),
        }
    }

    /// Returns true if the machine of `job`, which is ready, must bootstrap the cluster.
    pub(super) fn claim_founding(
        &self,
        job: &MachineToAdd,
        reached: &mut RollbackState,
    ) -> Result<bool> {
        if !reached.founds && self.founding.is_some() && self.gate.try_lead() {
            self.begin_founding_by(job, reached)?;
        }
        Ok(reached.founds)
    }

    /// Records which machine bootstraps the cluster. A resumed attempt must use the same one.
    pub(super) fn begin_founding_by(
        &self,
        job: &MachineToAdd,
        reached: &mut RollbackState,
    ) -> Result<()> {
        // Set first, so that another machine takes over if this fails.
        reached.founds = true;
        let Some(founding) = &self.founding else { return Ok(()) };
        let founding = PendingCluster { founder: Some(job.request_id), ..founding.clone() };
        let kept = founding.save(self.executor.home());
        kept.context("record which machine bootstraps the cluster")
    }

    pub(super) fn found_request(&self, is_founder: bool) -> Option<NewCluster> {
        let founding = self.founding.as_ref().filter(|_| is_founder)?;
        Some(NewCluster {
            cluster: founding.cluster.clone(),
            nonce: founding.nonce,
            recovery: founding.recovery.clone(),
        })
    }

    async fn undo(&self, job: &MachineToAdd, error: &anyhow::Error, reached: &mut RollbackState) {
        // A resumed request may have a machine from the last attempt.
        let is_fresh = self.founding.is_none() && !job.is_recorded;
        let step = executor::find::<ComputeError>(error).map(|error| error.step);
        if job.origin != MachineSource::Created || (is_fresh && step == Some(LOOK_FIRST)) {
            return;
        }
        let _at_work = reached.at_work().await;
        self.executor.progress().stage(&job.title(), "rolling back");
        let is_explained = is_interrupted(error) || !executor::error_output(error).1.is_empty();
        if is_explained {
            reached.rollback.log_end.clear();
        } else if let (Some(machine), true) =
            (&reached.machine, reached.rollback.log_end.is_empty())
        {
            reached.rollback.log_end = self.log_end(job, machine).await;
        }
        // The machine may be older than this job, and have data. The rule removes it after checking its disk.
        if job.is_recorded {
            return;
        }

        if let (Some(client), Some(node)) = (self.gate.client(), reached.node)
            && client.force_evict(&node.to_string()).await.is_ok()
        {
            reached.rollback.undone.push("its key was removed from the cluster".to_owned());
        }
        match self.destroy_created(job, reached).await {
            Ok(true) => reached.rollback.undone.push("the machine was destroyed".to_owned()),
            Ok(false) => {}
            Err(error) => reached.rollback.left.push(Leftover::Machine {
                name: job.record.name.clone(),
                cause: executor::error_cause(&anyhow::Error::from(error)),
            }),
        }
    }

    /// The end of the log of a local machine's agent, or of another machine's console.
    async fn log_end(&self, job: &MachineToAdd, machine: &Machine) -> Vec<String> {
        let log = if let Some(MachineAccess::Local { home }) = &machine.access {
            std::fs::read_to_string(Home::new(home).log_file()).ok()
        } else {
            let console = self.computes[&job.record.compute_type].console(machine);
            tokio::time::timeout(LOG_TIMEOUT, console).await.ok()
        };
        last_lines(&log.unwrap_or_default())
    }

    /// After an interruption, names what is left on an existing machine.
    async fn cancel(&self, reached: &mut RollbackState) {
        if let Some(entry) = &reached.entry
            && self.withdraw(entry, reached.founds).await
        {
            reached.rollback.undone.push("its key was removed from the cluster".to_owned());
        }
        reached.rollback.left.push(Leftover::PartialChanges);
    }

    /// Destroys the instance that the driver created. Returns false if there was none.
    async fn destroy_created(
        &self,
        job: &MachineToAdd,
        reached: &RollbackState,
    ) -> Result<bool, ComputeError> {
        let compute = &self.computes[&job.record.compute_type];
        if let Some(machine) = &reached.machine {
            return compute.destroy(machine).await.map(|()| true);
        }
        // The driver may have created the machine although its answer was lost.
        let destroyed = destroy_instance(compute.as_ref(), job.request_id, None).await?;
        Ok(destroyed == DestroyResult::Destroyed)
    }
}

/// The request that adds a machine's key to the cluster.
pub(super) fn admission(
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

pub(super) async fn admit(client: &ApiClient, request: AdmitRequest) -> Result<BootstrapInfo> {
    let admitted = client.call(&request).await;
    admitted.context("join the cluster")
}

/// Limit for reading an agent's log, in bytes.
const FAULT_LENGTH_MAX: u64 = 64 * 1024;

/// Locked while a thread writes into a machine's home. The thread continues when its task is cancelled, so a
/// rollback must wait for this lock.
pub type HomeLockGuard = OwnedMutexGuard<()>;

/// Writes the machine's key and name on a blocking thread.
pub async fn initialise(
    home: Home,
    request: InitRequest,
    at_work: HomeLockGuard,
) -> Result<InitResponse> {
    let work = move || {
        let _at_work = at_work;
        initialise::initialise(&home, &request)
    };
    let step = "generate its key";
    spawn_blocking(work).await.context(step)?.context(step)
}

/// Writes the cluster's data into the machine's home on a blocking thread.
pub async fn adopt(home: Home, bootstrap: BootstrapInfo, at_work: HomeLockGuard) -> Result<()> {
    let step = "write its cluster data";
    let work = move || {
        let _at_work = at_work;
        initialise::adopt(&home, &bootstrap, false)
    };
    spawn_blocking(work).await.context(step)?.map(drop).context(step)
}

/// Starts the supervisor of the agent in `home` in its own session. The supervisor writes
/// `agent/supervisor.json` before it starts the agent. Returns the offset in the log, in bytes, at which this
/// start begins.
pub fn start_local(home: &Home) -> Result<u64> {
    let step = "start its agent";
    let mut command = own_program(home, home, step)?;
    let log_start = std::fs::metadata(home.log_file()).map_or(0, |metadata| metadata.len());
    command.args(["agent", "supervise"]);
    run_apart(command, step)?;
    Ok(log_start)
}

/// The error in an agent's log after offset `start`, if the agent could not start.
pub fn startup_error_in(log: &Path, start: u64) -> Option<String> {
    let mut file = File::open(log).ok()?;
    file.seek(SeekFrom::Start(start)).ok()?;
    let mut text = String::new();
    file.take(FAULT_LENGTH_MAX).read_to_string(&mut text).ok()?;
    let fault = text.lines().find_map(|line| line.strip_prefix("error: "))?;
    Some(format!("its agent does not start: {fault}"))
}

/// Starts a separate process that destroys the machine `name`. Destroying it also ends the calling agent,
/// which runs in `own`. `operator` is the home that created the machine.
pub fn destroy_from_outside(operator: &Home, own: &Home, name: &Name) -> Result<()> {
    let step = "start its removal";
    let mut command = own_program(operator, own, step)?;
    let socket = format!("unix:{}", own.socket_file().display());
    command.args(["--connect", &socket, "destroy", name.as_str(), "--yes"]);
    // Its own process group, so that it survives the end of the agent's group.
    command.process_group(0);
    run_apart(command, step)
}

/// This program with `--home home`, logging to the log of the agent in `own`.
fn own_program(home: &Home, own: &Home, step: &'static str) -> Result<Command> {
    let log_path = own.log_file();
    rotate_log(&log_path).context(step)?;
    let log =
        OpenOptions::new().create(true).append(true).mode(0o600).open(&log_path).context(step)?;
    let errors = log.try_clone().context(step)?;
    let mut command = Command::new(OWN_PROGRAM);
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

/// The home for creating more machines. A local machine's home is inside the folder of all machines of its
/// computer, and the new homes must be there, too.
pub fn sibling_home(home: &Home) -> Home {
    let above = home.root().parent().and_then(Path::parent);
    let root = above.and_then(Path::parent);
    match root {
        Some(root) if above == Some(Home::new(root).machines_folder().as_path()) => Home::new(root),
        _ => home.clone(),
    }
}

fn run_apart(command: Command, step: &'static str) -> Result<()> {
    // tokio reaps the child if it ends before this program.
    let started = tokio::process::Command::from(command).spawn();
    started.map(drop).context(step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_of_a_local_machine_leads_to_the_home_that_contains_it() {
        assert_eq!(sibling_home(&Home::new("/h/machines/abc/local-1")), Home::new("/h"));
        assert_eq!(sibling_home(&Home::new("/var/lib/raptor")), Home::new("/var/lib/raptor"));
        assert_eq!(sibling_home(&Home::new("/")), Home::new("/"));
    }
}
