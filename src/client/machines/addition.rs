//! Adds machines to a cluster, or founds a new one, for `spawn`, `slave` and the first machine of
//! `restore`. Afterwards it saves how to reach the machines, and runs their hooks on this host.
//!
//! A router may reassign the address of one member to another, and a member can have several
//! addresses. `slave ADDRESS` therefore means whichever member responds at that address.
//!
//! If no member is running and the user adds their machines again, their agents are restarted.

mod endpoints;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raptor_api::error::format_error_chain;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::compute::check_platform;
use raptor_machines::config::Home;
use raptor_machines::executor::batch;
use raptor_machines::executor::batch::job::{MachineToAdd, machine_jobs};
use raptor_machines::executor::{
    ExecutorSettings, MachineExecutor, MachineOutcome, PendingCluster,
};
use raptor_machines::hooks;
use raptor_machines::hooks::HookOutcome;
use raptor_machines::provision::NOT_INSTALLED_MESSAGE;
use raptor_machines::provision::repair::{RepairOutcome, repair_agent};
use raptor_model::{
    HookEvent, Hooks, Labels, MachineAccess, MachineRecord, MachineRecords, Member, Name, Plan,
    Platform, Purpose, RequestId, Role,
};
use raptor_planner::machines::is_existing_host;
use raptor_planner::machines::spawn::{self, SlaveRequest, SlaveTarget, SpawnRequest};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::file_lock::FileLock;
use raptor_sys::wait::announce_if_slow;
use serde_json::json;

use crate::configuration::pending_edits::effective_config;
use crate::configuration::{initial_settings, trust};
use crate::connect::agent::{self, Connection};
use crate::connect::contexts::read_contexts;
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::connect::reconnect_members::avoid_evicted;
use crate::connect::ssh_login;
use crate::error::{CommandError, check_known, to_user_error};
use crate::interrupt::Interrupt;
use crate::machines::addition::endpoints::{save_endpoints, with_current_addresses};
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::machines::expiry::{self, Expiry};
use crate::machines::pool::reject_as_workers;
use crate::machines::{
    self, MachineResult, OutcomeVerbs, RunReport, first_remote, needs, sudo, throwaway,
};
use crate::session::Session;

const SPAWN_COUNT_MAX: usize = 1000;

/// The state of a command that adds machines. The cluster is read once, and used for both planning
/// and performing.
pub struct Addition {
    pub snapshot: ClusterSnapshot,
    pub settings: ExecutorSettings,
    /// The first write to a new cluster's document. `None` writes this host's settings instead.
    pub first_write: Option<WriteRequest>,
    /// The lock that serialises the founding of clusters. It is taken before the cluster is read,
    /// and held until the new cluster is in the contexts, so that a concurrent command finds that
    /// cluster instead of founding another.
    founding: Option<FileLock>,
}

impl Addition {
    /// Reads the cluster for `spawn`, after destroying any of its machines that have expired.
    pub async fn for_spawn(session: &Session) -> Result<Self, CommandError> {
        // An expired cluster of this name must not be continued.
        let name = match session.cluster.clone().or(read_contexts(session)?.current) {
            Some(name) => name,
            None => ClusterSnapshot::for_new_cluster(session)?.cluster,
        };
        if let Err(error) = expiry::destroy_expired(session, &name, wall_clock()).await {
            session.note(&format!("expired machines are left: {}", error.on_one_line()));
        }

        let founding = founding_lock(session).await?;
        let mut addition =
            Self::read(session, agent::open_if_known(session).await?, founding).await?;

        // An edit that the operator has not applied must not rent a machine.
        if let Some(document) = &addition.snapshot.document
            && addition.snapshot.connection.is_some()
            && document.config().get("default_compute_type").is_none()
            && let Some(name) =
                effective_config(session, document)?["default_compute_type"].as_str()
        {
            name.clone_into(&mut addition.snapshot.config.default_compute_type);
        }
        Ok(addition)
    }

    /// Reads the cluster for `raptor slave`. If no member is reachable, first restarts the agents
    /// of those `targets` that are members.
    pub async fn for_slave(
        session: &Session,
        targets: &[SlaveTarget],
        identity_file: Option<PathBuf>,
    ) -> Result<Self, CommandError> {
        let founding = founding_lock(session).await?;
        let connection = match agent::open_if_known(session).await {
            Err(error) if !session.dry_run => {
                restart_agents(session, targets, identity_file.as_deref(), error).await?
            }
            opened => opened?,
        };
        let connection = match connection {
            Some(connection) => Some(Box::pin(avoid_evicted(session, connection)).await),
            None => None,
        };
        let mut addition = Self::read(session, connection, founding).await?;
        addition.settings.identity_file = identity_file;
        Ok(addition)
    }

    async fn read(
        session: &Session,
        connection: Option<Connection>,
        founding: Option<FileLock>,
    ) -> Result<Self, CommandError> {
        let known = match connection {
            Some(connection) => {
                ClusterSnapshot::fetch(session, connection, |_, setting| {
                    trust::is_for_adding_machines(setting)
                })
                .await?
            }
            None => ClusterSnapshot::for_new_cluster(session)?,
        };
        Ok(Self {
            settings: machines::default_executor_settings(session, &known),
            snapshot: known,
            first_write: None,
            founding,
        })
    }

    /// Returns a request for a single machine. A type that is `None` defaults to the one in the
    /// configuration.
    pub fn spawn_request(
        &self,
        compute_type: Option<String>,
        server_type: Option<String>,
    ) -> SpawnRequest {
        let config = &self.snapshot.config;
        SpawnRequest {
            compute_type: compute_type.unwrap_or_else(|| config.default_compute_type.clone()),
            server_type: server_type.unwrap_or_else(|| config.default_server_type.clone()),
            count: 1,
            count_max: SPAWN_COUNT_MAX,
            name: None,
            labels: Labels::new(),
            role: Role::Full,
            ttl_ms: None,
            provision: true,
            join: true,
            cluster: self.snapshot.cluster.clone(),
        }
    }

    pub fn plan_spawn(
        &self,
        session: &Session,
        request: &SpawnRequest,
    ) -> Result<Plan, CommandError> {
        let known = &self.snapshot;
        let unfulfilled = self.unfulfilled_requests(&session.home, &request.compute_type)?;
        check_known("compute type", &request.compute_type, known.config.compute_types.keys())?;
        check_known("server type", &request.server_type, known.config.server_types.keys())?;
        if let Some(compute_type) = known.config.compute_types.get(&request.compute_type) {
            check_platform(Platform::CURRENT, &request.compute_type, &compute_type.driver)
                .map_err(|error| to_user_error(&error).with_hint(error.hint()))?;
        }
        let mut request_ids = unfulfilled.into_iter().chain(new_request_ids());
        let plan = spawn::plan_spawn(request, &known.state, &mut request_ids)
            .map_err(|error| to_user_error(&error))?;
        initial_settings::announce_copied_settings(session, &plan)?;
        Ok(plan)
    }

    /// Replaces the destination of `target` with the recorded SSH login, if it is just the name of
    /// a full member that `slave` added earlier.
    pub fn use_recorded_login(&self, session: &Session, target: &mut SlaveTarget) {
        if target.destination.user.is_some() || target.destination.port.is_some() {
            return;
        }

        let mut records = self.snapshot.state.machines.values();
        if let Some(record) = records.find(|record| record.name.as_str() == target.destination.host)
            && is_existing_host(&record.compute_type)
            && let Some(MachineAccess::Ssh { destination, via, .. }) = &record.access
            && *destination != target.destination
        {
            // An untrusted machine may have named itself after another host, to get that host's
            // sudo password.
            let is_member =
                record.node.is_some_and(|node| self.snapshot.state.members.contains_key(&node));
            if !record.role.may(Purpose::DescribeHost) || !is_member {
                session.remark(&format!(
                    "{} is not a full member, so this is treated as a host name; for that machine, run \
                     `raptor slave {destination}`",
                    record.name
                ));
                return;
            }

            session.remark(&format!("{} is a member; logging in as {destination}", record.name));
            target.destination = destination.clone();
            target.via = target.via.take().or_else(|| via.clone());
        }
    }

    pub async fn plan_slave(
        &self,
        session: &Session,
        request: &SlaveRequest,
    ) -> Result<Plan, CommandError> {
        reject_as_workers(session, &self.snapshot.config, &request.targets).await?;
        let identity_file = self.settings.identity_file.as_deref();
        let world =
            with_current_addresses(session, &self.snapshot, &request.targets, identity_file).await;
        for name in request.targets.iter().filter_map(|target| target.server_type.as_ref()) {
            check_known("server type", name, self.snapshot.config.server_types.keys())?;
        }
        let plan = spawn::plan_slave(request, &world, &mut new_request_ids())
            .map_err(|error| to_user_error(&error))?;
        initial_settings::announce_copied_settings(session, &plan)?;
        Ok(plan)
    }

    /// Returns the ids of the machine requests that an interrupted attempt to create this cluster
    /// has left. Reusing them lets the next attempt find the machines that already exist.
    fn unfulfilled_requests(
        &self,
        home: &Path,
        compute_type: &str,
    ) -> Result<Vec<RequestId>, CommandError> {
        if self.snapshot.connection.is_some() {
            return Ok(Vec::new());
        }
        let earlier = PendingCluster::load(&Home::new(home), &self.snapshot.cluster)?;
        let mut requests: Vec<_> =
            earlier.into_iter().flat_map(|earlier| earlier.machines).collect();
        requests.retain(|(_, record)| record.compute_type == compute_type);
        requests.sort_by(|left, right| left.1.name.cmp(&right.1.name));
        Ok(requests.into_iter().map(|(request_id, _)| request_id).collect())
    }

    /// In a dry run, returns the error with which [`Self::perform`] would fail at once.
    pub async fn predict_failure(
        &self,
        session: &Session,
        plan: &Plan,
        interrupt: &Interrupt,
    ) -> Result<Option<CommandError>, CommandError> {
        if !session.dry_run {
            return Ok(None);
        }
        let Self { snapshot: known, settings, .. } = self;
        let executor =
            machines::create_executor(session, known, settings.clone(), interrupt.clone())?;
        let jobs = machine_jobs(plan, &known.state.machines, wall_clock());
        Ok(check_drivers(&executor, &jobs).await.err())
    }

    /// Creates and provisions the machines of `plan`, and lets them join. The report has the
    /// failures of single machines. Returns an error only if nothing was started, or if the user
    /// interrupts a prompt.
    pub async fn perform(
        self,
        session: &Session,
        plan: &Plan,
        shows_members: bool,
        interrupt: Interrupt,
    ) -> Result<RunReport, CommandError> {
        let Self { snapshot: known, settings, first_write, founding } = self;
        trust::trust_own_settings(
            session,
            settings.identity_file.as_deref().map(trust::ssh_key_pseudo_setting).as_slice(),
        );
        let executor = machines::create_executor(session, &known, settings, interrupt)?;
        let mut jobs = machine_jobs(plan, &known.state.machines, wall_clock());
        check_drivers(&executor, &jobs).await?;

        // All machines that one plan creates have the same types.
        if let Some(MachineToAdd { record, .. }) = jobs.first() {
            needs::confirm_nesting_privileges(
                session,
                &executor,
                &record.compute_type,
                &record.server_type,
            )
            .await?;
        }

        let expiry = prepare_lifetimes(session, &known, &mut jobs).await?;
        let records = jobs.iter().map(|job| (job.request_id, job.record.clone())).collect();
        let client = known.connection.as_ref().map(|connection| connection.client.clone());
        let is_remote = |job: &MachineToAdd| {
            job.join
                && job.record.role.may(Purpose::CommandMembers)
                && first_remote::is_remote(&job.record.compute_type)
        };
        if let Some(client) = &client
            && jobs.iter().any(is_remote)
        {
            first_remote::warn_if_first_remote(
                session,
                &client.members().await.unwrap_or_default(),
            );
        }

        machines::record_start(session, client.as_ref(), "add", plan).await;
        let built = executor.add_machines(jobs, client).await?;
        if let Some(expiry) = &expiry {
            expiry.update_after_creation(session, &built.outcomes);
        }
        for note in &built.notes {
            session.note(note);
        }

        // Until the endpoints are saved, a repeated command continues the founding and writes this
        // again.
        if known.connection.is_none() {
            write_initial_settings(session, built.client.as_ref(), first_write).await;
        }
        save_endpoints(session, &built, known.connection.as_ref());
        if built.genesis.is_some() {
            PendingCluster::forget(&Home::new(&session.home), &known.cluster);
        }

        // For a restored cluster, the user has the key already.
        if known.connection.is_none() && session.assumed_document.is_none() {
            let is_throwaway = expiry.is_some() && known.config.backup.targets.is_empty();
            if !is_throwaway && let Some(genesis) = &built.genesis {
                throwaway::print_recovery_key_path(session, genesis.cluster_id());
            }
        }
        machines::record_outcomes(
            session,
            built.client.as_ref(),
            OutcomeVerbs { spawned: "created", adopted: "took over", failed: "could not add" },
            &built.outcomes,
        )
        .await;
        run_hooks(
            session,
            &known.config.hooks,
            &records,
            &built.outcomes,
            built.members.as_deref(),
        )
        .await;
        drop(founding);

        // The progress display must be gone before the prompt.
        drop(executor);
        warn_of_shared_host_keys(session, &known.state.machines, &built.outcomes);
        sudo::offer_agent_access(session, &built.outcomes).await?;

        let outcomes: Vec<MachineResult> = built.outcomes.into_iter().map(Into::into).collect();
        let report =
            RunReport { is_new_cluster: known.connection.is_none(), ..RunReport::from(outcomes) };
        Ok(if shows_members { report.with_members(session, built.members).await } else { report })
    }
}

/// Warns of each added machine that has the same SSH host key as another, which is common for
/// clones of one disk image.
fn warn_of_shared_host_keys(
    session: &Session,
    earlier: &MachineRecords,
    outcomes: &[MachineOutcome],
) {
    let mut keys_by_machine = BTreeMap::new();
    for record in earlier.values() {
        if let Some(MachineAccess::Ssh { host_keys, .. }) = &record.access {
            keys_by_machine.insert(record.name.as_str(), host_keys);
        }
    }

    for outcome in outcomes.iter().filter(|outcome| outcome.failure.is_none()) {
        let Some(MachineAccess::Ssh { host_keys, .. }) = &outcome.access else { continue };
        let name = outcome.machine.as_str();
        let former_name =
            outcome.request_id.and_then(|id| earlier.get(&id)).map(|record| record.name.as_str());
        keys_by_machine.remove(former_name.unwrap_or(name));

        let twin =
            keys_by_machine.iter().find(|(_, keys)| keys.iter().any(|key| host_keys.contains(key)));
        if let Some((twin, _)) = twin {
            session.alert(&format!(
                "warning: {name} has the same SSH host key as {twin}, so either can impersonate the \
                 other; `raptor doctor` shows how to replace the key"
            ));
        }
        keys_by_machine.insert(name, host_keys);
    }
}

/// Makes the first write to a new cluster: `request` if there is one, and otherwise this host's
/// settings.
async fn write_initial_settings(
    session: &Session,
    client: Option<&ApiClient>,
    request: Option<WriteRequest>,
) {
    let Some(request) = request else {
        initial_settings::write_to_new_cluster(session, client).await;
        return;
    };
    if let Some(client) = client
        && let Err(error) = client.write_document(&request).await
    {
        session.note(&format!("warning: cannot {}: {}", request.note, format_error_chain(&error)));
    }
}

async fn check_drivers(
    executor: &MachineExecutor,
    jobs: &[MachineToAdd],
) -> Result<(), CommandError> {
    tokio::select! {
        biased;
        checked = executor.check_drivers(jobs) => Ok(checked?),
        () = executor.interrupted() => Err(CommandError::interrupted()),
    }
}

/// Returns random ids for machine requests. The iterator ends only if the system cannot provide
/// random numbers.
pub(crate) fn new_request_ids() -> impl Iterator<Item = RequestId> {
    std::iter::from_fn(|| clock::random_bytes().ok().map(RequestId::from_bytes))
}

/// Locks the home directory if this command may found a cluster. Returns `None` if the cluster is
/// already known, or in a dry run, which must not create the home directory.
async fn founding_lock(session: &Session) -> Result<Option<FileLock>, CommandError> {
    if session.dry_run {
        return Ok(None);
    }
    let contexts = read_contexts(session)?;
    let wanted = session.cluster.as_ref().or(contexts.current.as_ref());
    if session.connect.is_some() || wanted.is_some_and(|name| contexts.contexts.contains_key(name))
    {
        return Ok(None);
    }
    lock_directory(session.home.clone()).await.map(Some)
}

/// Creates and locks a directory. Waits while another command holds the lock.
pub(crate) async fn lock_directory(directory: PathBuf) -> Result<FileLock, CommandError> {
    let what = format!("another raptor command that uses {}", directory.display());
    announce_if_slow(&what, FileLock::wait_for_directory(&directory))
        .await
        .map_err(|error| to_user_error(&error))
}

/// Schedules the destruction of the machines in `jobs` that have a lifetime (`--ttl`), and returns
/// that schedule. Machines without a lifetime make the cluster permanent, so its recovery key is
/// kept.
async fn prepare_lifetimes(
    session: &Session,
    known: &ClusterSnapshot,
    jobs: &mut [batch::job::MachineToAdd],
) -> Result<Option<Expiry>, CommandError> {
    // The machines of an interrupted command may already exist, and know their expiry time.
    let earlier = expiry::read_scheduled(&session.home).find(|expiry| expiry.has_any_of(jobs));
    if let Some(at) = earlier.map(|earlier| earlier.at) {
        for job in &mut *jobs {
            let Some(end) = &mut job.record.lifecycle.expires_at else {
                let message = format!("an earlier `spawn --ttl` left machines that expire at {at}");
                let hint = "remove them with `raptor destroy --all`, then run this command again";
                return Err(CommandError::user(message).with_local_hint(hint));
            };
            *end = at;
        }
        session.note(&format!("continuing an earlier `spawn --ttl`: the machines expire at {at}"));
    }

    let expiry = Expiry::of(known, jobs);
    if let Some(expiry) = &expiry {
        let pending = PendingCluster::load(&Home::new(&session.home), &known.cluster)?;
        let mut earlier =
            jobs.iter().filter_map(|job| pending.as_ref()?.machines.get(&job.request_id));
        if let Some(lasting) = earlier.find(|record| record.lifecycle.expires_at.is_none()) {
            let name = &lasting.name;
            let message = format!("an earlier `spawn` left {name}, which does not expire");
            let hint = format!("remove it with `raptor destroy {name}`, or leave out --ttl");
            return Err(CommandError::user(message).with_hint(hint));
        }
        expiry.schedule(session)?;
    } else if let (Some(connection), Some(document)) = (&known.connection, &known.document) {
        throwaway::remove_throwaway_mark(
            session,
            &connection.client,
            document,
            connection.status.cluster_id,
        )
        .await?;
    }
    Ok(expiry)
}

/// Runs the local hooks for every machine that was created or added, and reports those that fail.
/// `members` are the members after the change.
async fn run_hooks(
    session: &Session,
    configured: &Hooks,
    records: &MachineRecords,
    outcomes: &[MachineOutcome],
    members: Option<&[Member]>,
) {
    let home = Home::new(&session.home);
    for outcome in outcomes.iter().filter(|outcome| outcome.failure.is_none()) {
        let made =
            outcome.request_id.and_then(|request_id| Some((request_id, records.get(&request_id)?)));
        let machine = made.map(|(request_id, record)| {
            hooks::machine_payload(request_id, &record_with_outcome(record, outcome))
        });
        for event in trust::LOCAL_HOOK_EVENTS {
            let happened = match event {
                HookEvent::AfterStartInstance => !outcome.is_adopted,
                HookEvent::AfterAssimilate => outcome.node.is_some(),
                _ => true,
            };
            if !happened {
                continue;
            }
            // `node` is null because this host is not a member.
            let payload =
                json!({"event": event, "node": null, "machine": machine, "members": members});
            for run in hooks::run_all(configured, event, &payload, &home).await {
                if let HookOutcome::Failed { why } = run.outcome {
                    session.note(&format!("hook {}: {why}", run.hook));
                }
            }
        }
    }
}

/// Returns `record` updated with the name, node id and access details that the machine ended up
/// with.
fn record_with_outcome(record: &MachineRecord, outcome: &MachineOutcome) -> MachineRecord {
    let name = outcome.machine.parse::<Name>().unwrap_or_else(|_| record.name.clone());
    MachineRecord { name, access: outcome.access.clone(), node: outcome.node, ..record.clone() }
}

const RESTART_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum number of a request's targets at which the command looks for a running member.
const PROBED_TARGETS_MAX: usize = 8;

const RESTART_INTERVAL: Duration = Duration::from_millis(500);

/// Repairs and starts the agents of the `targets` that are known as members, and connects again.
/// Returns the original `failure` if that does not help.
async fn restart_agents(
    session: &Session,
    targets: &[SlaveTarget],
    identity_file: Option<&Path>,
    failure: CommandError,
) -> Result<Option<Connection>, CommandError> {
    // A target must not stand in for the member that the user named, because the target may be
    // evicted.
    if session.connect.is_none()
        && let Some(connection) = connect_to_any_target(session, targets, identity_file).await?
    {
        return Ok(Some(connection));
    }

    let mut is_started = false;
    let mut is_missing = false;
    for ssh in known_endpoints(session, targets)? {
        session.note(&format!("{}: no member is reachable; starting its agent", ssh.destination));
        match repair(session, &ssh).await {
            Ok(RepairOutcome::Started) => is_started = true,
            Ok(RepairOutcome::NotInstalled) => {
                is_missing = true;
                session.note(&format!("{}: {NOT_INSTALLED_MESSAGE}", ssh.destination));
            }
            Err(error) => session.note(&format!("{}: {error:#}", ssh.destination)),
        }
    }

    let deadline = Instant::now() + RESTART_TIMEOUT;
    while is_started && Instant::now() < deadline {
        if let Ok(Some(connection)) = agent::open_if_known(session).await {
            return Ok(Some(connection));
        }
        tokio::time::sleep(RESTART_INTERVAL).await;
    }
    if is_missing && !is_started {
        return Err(failure.with_hint(
            "if the cluster no longer exists, run `raptor destroy --all` to remove its record here, then \
             `raptor slave` or `raptor spawn` to create a new cluster",
        ));
    }
    Err(failure)
}

/// Looks for a running member at the addresses in `targets`, because a known member may have a new
/// address.
async fn connect_to_any_target(
    session: &Session,
    targets: &[SlaveTarget],
    identity_file: Option<&Path>,
) -> Result<Option<Connection>, CommandError> {
    let contexts = read_contexts(session)?;
    let Some(cluster) = session.cluster.clone().or(contexts.current) else { return Ok(None) };
    for target in targets.iter().take(PROBED_TARGETS_MAX) {
        let ssh = Endpoint::Ssh(SshEndpoint {
            destination: target.destination.clone(),
            via: target.via.clone(),
            identity_file: identity_file.map(Path::to_owned),
        });
        match agent::open_at(session, &ssh, &cluster).await {
            Ok(connection) => return Ok(Some(connection)),
            Err(unreached) => session.detail(&format!("{ssh}: {unreached}")),
        }
    }
    Ok(None)
}

/// Returns the saved SSH endpoints of the current cluster that are among `targets`.
fn known_endpoints(
    session: &Session,
    targets: &[SlaveTarget],
) -> Result<Vec<SshEndpoint>, CommandError> {
    let contexts = read_contexts(session)?;
    let name = session.cluster.clone().or_else(|| contexts.current.clone());
    let context = name.and_then(|name| contexts.contexts.get(&name).cloned());
    let known = context.into_iter().flat_map(|context| context.connections);
    let is_named =
        |ssh: &SshEndpoint| targets.iter().any(|target| target.destination == ssh.destination);
    let endpoints = known.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(ssh) if is_named(&ssh) => Some(ssh),
        _ => None,
    });
    Ok(endpoints.collect())
}

async fn repair(session: &Session, ssh: &SshEndpoint) -> anyhow::Result<RepairOutcome> {
    let (host, sudo) = ssh_login::open_host(session, ssh).await.map_err(anyhow::Error::msg)?;
    Box::pin(repair_agent(host.as_ref(), sudo)).await
}
