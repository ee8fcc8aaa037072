//! Adds a machine through SSH: provisions it, and lets it join the cluster.
//!
//! The machine may be a former member with a new key, or a copy of a member's disk. If UDP is
//! blocked, it is linked to the cluster through the SSH connections of this host.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use data_encoding::HEXLOWER;
use raptor_api::request::OpenRelay;
use raptor_api::{ApiClient, BootstrapInfo};
use raptor_model::pool::{LEAVE_POOL_HINT, NO_WORKERS_MESSAGE};
use raptor_model::{
    Challenge, Genesis, MachineAccess, MachineRecords, Member, Name, NodeId, Purpose, RequestId,
    Status,
};
use raptor_planner::{fields, member_overview};
use raptor_sys::clock;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::binary::own_architecture;
use crate::compute::pool::has_pool_key;
use crate::executor::batch::job::{MachineSource, MachineToAdd};
use crate::executor::batch::{BatchContext, JoinMode, write_document_changes};
use crate::executor::create::{RollbackState, admit_request, request_admission};
use crate::executor::failed_requests::fetch_remote_log_tail;
use crate::executor::machine_records::{
    check_not_disk_copy, copied_member_error, verify_key_ownership,
};
use crate::executor::ssh_ready::{log_in, wait_until_booted};
use crate::executor::wait_until_alive::{open_agent, wait_until_alive, wait_until_unreachable};
use crate::executor::{self, AgentLocation, WithHint as _, evict_member};
use crate::provision::{
    AgentSpec, HEALTH_TIMEOUT_DEFAULT, Leftover, ProvisionError, ProvisionRun, ProvisionSpec,
    RaptorBinary, RemoteAgentInitResponse, Requirements,
};
use crate::ssh::shell::quote_all;
use crate::ssh::{Command, Host, InstallPaths, SshTarget, configured_login};

const SSH_PORT: u16 = 22;

/// How often a machine that the members do not see yet is sent the endpoints of newer members.
const INTRODUCE_INTERVAL: Duration = Duration::from_secs(2);

impl BatchContext {
    /// Logs in to a machine, provisions it and lets it join the cluster. If that fails, an existing
    /// machine is rolled back.
    pub(super) async fn set_up_remote(
        &self,
        job: &MachineToAdd,
        target: SshTarget,
        state: &mut RollbackState,
    ) -> Result<()> {
        let title = job.title();
        let progress = self.executor.progress();
        progress.stage(&title, "logging in");

        let challenge =
            Challenge::new(self.cluster_id, &clock::random_bytes().context("create a challenge")?);
        let spec = self.spec(job, &target, &challenge).await?;

        let needs_sudo = !target.destination.is_root();
        let retry = self.login_retry(job);
        let host = log_in(target.clone(), retry, progress.as_ref(), Some(job)).await?;
        if let Some(MachineAccess::Ssh { host_keys, .. }) = &mut state.access
            && host_keys.is_empty()
        {
            *host_keys = host.host_keys().await;
        }

        let host: Arc<dyn Host> = Arc::new(host);
        if !job.record.role.may(Purpose::UseSpareHost)
            && job.origin != MachineSource::Created
            && has_pool_key(host.as_ref(), needs_sudo).await.context("checking")?
        {
            return Err(anyhow!(NO_WORKERS_MESSAGE).context("checking").with_hint(LEAVE_POOL_HINT));
        }

        state.has_started_provisioning = true;
        if retry.waits_for_boot() {
            progress.stage(&title, "waiting for cloud-init");
            wait_until_booted(host.as_ref(), needs_sudo).await?;
        }

        let other;
        let mut run = match ProvisionRun::begin(host.as_ref(), &spec, progress).await {
            Ok(run) => run,
            Err(error) => {
                other = self.with_binary_for_machine(&spec, error).await?;
                ProvisionRun::begin(host.as_ref(), &other, progress).await?
            }
        };

        let is_relayed = AtomicBool::new(false);
        let newcomer = JoiningMachine {
            batch: self,
            job,
            host: &host,
            spec: &spec,
            challenge,
            needs_sudo,
            is_relayed: &is_relayed,
        };
        if let Err(error) = newcomer.enter(&mut run, state).await {
            return Err(newcomer.roll_back_after(run, error, state).await);
        }

        let provisioned = run.finish();
        let was_member = state.membership.as_ref().is_some_and(|membership| membership.was_member);
        state.repair_summary = if was_member { Some(provisioned.changes) } else { None };
        state.name.get_or_insert(provisioned.name);
        // The warnings are reported only for machines that the user has added.
        if job.origin != MachineSource::Created {
            let renamed = state.membership.as_ref().and_then(|membership| membership.note.clone());
            let advice = newcomer.relay().advice();
            state.notes = provisioned.notes.into_iter().chain(renamed).chain(advice).collect();
        }

        if job.join && self.executor.is_rented(&job.record.compute_type) {
            let renewed = self.renew_host_key(job, host.as_ref(), &target, state).await;
            if let Err(error) = renewed {
                tracing::warn!(
                    machine = title,
                    cause = executor::error_text(&error),
                    "could not replace its first host key"
                );
            }
        }
        Ok(())
    }

    /// Returns a copy of `spec` with the raptor binary for the machine's architecture, if `error`
    /// is an architecture mismatch. Fails with `error` otherwise.
    async fn with_binary_for_machine(
        &self,
        spec: &ProvisionSpec,
        error: ProvisionError,
    ) -> Result<ProvisionSpec> {
        let Some(architecture) = error.mismatched_architecture() else { return Err(error.into()) };
        let client = self.gate.client();
        let binary = self
            .binaries
            .find(&self.executor, client.as_ref(), &error.machine, architecture)
            .await?;
        Ok(spec.clone().with_binary(binary))
    }

    /// Returns what to check and install on the machine of `job`.
    async fn spec(
        &self,
        job: &MachineToAdd,
        target: &SshTarget,
        challenge: &Challenge,
    ) -> Result<ProvisionSpec> {
        let provision = &self.executor.config().provision;
        // A binary that is not for Linux fits no machine. The probe then fails, and reports the
        // architecture that is needed.
        let (architecture, binary) = match own_architecture() {
            Some(own) if job.join => (own, self.executor.own_binary()?),
            _ => (std::env::consts::OS.to_owned(), RaptorBinary::default()),
        };

        let requirements = Requirements {
            architecture: job.join.then_some(architecture),
            free_bytes: provision.free_disk_mb.saturating_mul(1024 * 1024),
            clock_skew_max: Duration::from_millis(provision.clock_skew_ms),
            cluster: job.join.then_some(self.cluster_id),
            has_sudo_password: target.sudo.has_password(&target.destination.to_string()),
            force: self.executor.settings().force,
        };

        let modules = if job.provision {
            self.executor.machine_module_inputs(&job.record)?
        } else {
            Vec::new()
        };

        let join = if job.join {
            let mut init = self.init(job, target).await;
            init.insert("challenge".to_owned(), json!(challenge));
            Some(AgentSpec { binary, init, health_timeout: HEALTH_TIMEOUT_DEFAULT })
        } else {
            None
        };

        let is_root = target.destination.is_root();
        let is_new = job.origin == MachineSource::Created && is_root;
        Ok(ProvisionSpec {
            layout: InstallPaths::default(),
            requirements,
            is_root,
            is_new,
            modules,
            join,
        })
    }

    /// Returns the JSON input of `raptor agent init` for the machine. Provisioning later adds the
    /// final name and the cluster to create.
    async fn init(&self, job: &MachineToAdd, target: &SshTarget) -> Map<String, Value> {
        let destination = &target.destination;
        let (user, port) = match job.origin {
            MachineSource::Created => (destination.user.clone(), destination.port),
            // The destination may be an alias in this user's `ssh_config`, which other users do not
            // have.
            MachineSource::ExistingHost { .. } => configured_login(target).await,
        };
        let mut init = Map::new();
        let mut set = |key: &str, value: Value| init.insert(key.to_owned(), value);
        set("name", if job.is_named { json!(job.record.name) } else { Value::Null });
        set("compute_type", json!(job.record.compute_type));
        set("server_type", json!(job.record.server_type));
        set("labels", json!(job.record.labels));
        set("listen", json!(self.executor.config().mesh.listen));
        set("ssh_port", json!(port.unwrap_or(SSH_PORT)));
        set("ssh_user", json!(user));
        set("force", json!(self.executor.settings().force));
        init
    }
}

/// A machine that joins the cluster while it is being provisioned.
struct JoiningMachine<'a> {
    batch: &'a BatchContext,
    job: &'a MachineToAdd,
    host: &'a Arc<dyn Host>,
    spec: &'a ProvisionSpec,
    /// The random value that the machine signs to prove that it has the key it claims.
    challenge: Challenge,
    needs_sudo: bool,
    /// Whether the machine's mesh traffic is relayed through SSH.
    is_relayed: &'a AtomicBool,
}

/// A machine's membership after it has joined, with the details needed to undo a failed join.
#[derive(Debug, Clone)]
pub(super) struct Membership {
    pub(super) node: NodeId,
    /// Whether the machine was already a member. A failed repair must not evict it.
    pub(super) was_member: bool,
    /// Why the cluster gave the machine a different name than requested, or `None` if there is
    /// nothing to report.
    pub(super) note: Option<String>,
}

/// How a machine's key gets into the cluster.
enum Admission {
    /// The machine has bootstrapped the cluster that has this founding record, so it is already a
    /// member.
    AsFounder(Genesis),
    /// The cluster behind this client must admit the machine.
    ByCluster(ApiClient),
}

impl JoiningMachine<'_> {
    fn relay(&self) -> RelayCandidate<'_> {
        let Self { batch, job, host, needs_sudo, is_relayed: is_open, .. } = *self;
        RelayCandidate { batch, job, host, needs_sudo, is_open }
    }

    /// Rolls back an existing machine after `error`, and returns the error.
    ///
    /// A machine that a driver created is destroyed next, together with its logs. For such a
    /// machine, only the end of the log is saved.
    async fn roll_back_after(
        &self,
        run: ProvisionRun<'_>,
        mut error: anyhow::Error,
        state: &mut RollbackState,
    ) -> anyhow::Error {
        if self.job.origin == MachineSource::Created {
            if let Some(failed) = error.downcast_mut::<ProvisionError>() {
                failed.log_path = None;
            }
            state.rollback.log_end =
                fetch_remote_log_tail(self.host.as_ref(), self.needs_sudo).await;
            return error;
        }

        let mut left = None;
        if let Some(membership) =
            state.membership.as_ref().filter(|membership| !membership.was_member)
            && !state.is_founder
            && !self.batch.evict_failed_machine(membership, false).await
        {
            left = Some(Leftover::MemberKey { node: membership.node });
        }

        state.rollback = run.roll_back().await;
        state.rollback.left.extend(left);
        error
    }

    /// Installs the agent, has the cluster admit its key, starts it, and waits until the members
    /// see it.
    async fn enter(&self, run: &mut ProvisionRun<'_>, state: &mut RollbackState) -> Result<()> {
        run.upload_binary().await?;
        let is_founder = self.job.join && self.batch.claim_founder_role(self.job, state)?;
        let bootstrap_cluster =
            self.batch.cluster_to_create(is_founder).map(|request| json!(request));
        let Some(response) = run.install(bootstrap_cluster).await? else { return Ok(()) };
        let bootstrap = self.admit(run.machine_name(), &response, state).await?;
        run.start_agent(&json!(bootstrap)).await?;
        self.wait_until_seen(&response, &bootstrap, state).await
    }

    /// Verifies the machine's key and adds it to the cluster, or lets the machine bootstrap the
    /// cluster. Returns the data with which its agent starts.
    async fn admit(
        &self,
        name: &Name,
        response: &RemoteAgentInitResponse,
        state: &mut RollbackState,
    ) -> Result<BootstrapInfo> {
        let node = response.node_id;
        verify_key_ownership(&self.challenge, response)?;

        let admission = match &response.genesis {
            Some(genesis) if state.is_founder => Admission::AsFounder(genesis.clone()),
            _ => match self.batch.gate.enter().await? {
                JoinMode::Existing(client) => Admission::ByCluster(client),
                JoinMode::Bootstrap => {
                    Admission::AsFounder(self.bootstrap_cluster(name, state).await?)
                }
            },
        };

        let (bootstrap, wanted, was_member) = match admission {
            Admission::AsFounder(genesis) => {
                // Prepare the session to its agent early, because the other machines wait for it.
                self.host.prewarm(1);
                let name = name.clone();
                (BootstrapInfo { genesis, name: name.clone(), peers: Vec::new() }, name, false)
            }
            Admission::ByCluster(client) => {
                let was_member = self.was_member(&client, name, node).await?;
                let name = if was_member {
                    name.clone()
                } else {
                    self.choose_name(&client, name, node, state).await?
                };
                // Record this before sending the request, because after an interruption it is
                // unknown whether the request succeeded.
                state.record_join_identity(&name, Membership { node, was_member, note: None });
                let request = admit_request(self.job, &name, node, response.endpoints.clone());
                (request_admission(&client, request).await?, name, was_member)
            }
        };

        let mut reason = None;
        if self.job.is_named || !was_member {
            reason = member_overview::rename_notice(&wanted, &bootstrap.name);
        }
        state.record_join_identity(&bootstrap.name, Membership { node, was_member, note: reason });
        Ok(bootstrap)
    }

    /// Returns the name under which a machine that is not a member joins. A former member that it
    /// replaces is evicted.
    async fn choose_name(
        &self,
        client: &ApiClient,
        name: &Name,
        node: NodeId,
        state: &RollbackState,
    ) -> Result<Name> {
        let host_keys = match &state.access {
            Some(MachineAccess::Ssh { host_keys, .. }) => host_keys.as_slice(),
            _ => &[],
        };
        let machine = RekeyedMachine { node, name, request_id: self.job.request_id, host_keys };
        machine.reclaim_former_name(client, self.job).await
    }

    /// Returns whether the machine's key already belongs to a member, and renames that member if
    /// the user gave a new name. Fails if the machine is a copy of another member.
    async fn was_member(&self, client: &ApiClient, name: &Name, node: NodeId) -> Result<bool> {
        let members = client.members().await.context("join the cluster")?;
        let Some(member) = members.iter().find(|member| member.id == node) else {
            return Ok(false);
        };

        let recorded = client.field(&fields::machine(self.job.request_id).node()).await;
        let recorded = recorded.context("join the cluster")?.flatten();
        let is_alive = matches!(member.status, Status::Alive | Status::Suspect);
        let runs_here = if is_alive {
            runs_on_host(self.host.as_ref(), self.needs_sudo, client, node).await
        } else {
            None
        };
        match runs_here {
            Some(true) => {}
            Some(false) => {
                return Err(copied_member_error(member, &self.job.title(), self.needs_sudo));
            }
            None => {
                check_not_disk_copy(member, name, recorded, self.batch.executor.settings().force)?;
            }
        }

        if self.job.is_named && member.name != *name {
            let changes = vec![fields::member(node).name().set(name)];
            write_document_changes(client, &format!("rename {} to {name}", member.name), changes)
                .await?;
        }
        Ok(true)
    }

    /// Sends the joining machine the endpoints of members that have joined after it, whenever there
    /// are new ones. The machine may be able to reach only those members. Never returns.
    async fn send_newer_peers(
        &self,
        response: &RemoteAgentInitResponse,
        bootstrap: &BootstrapInfo,
    ) {
        let mut known = peers_of(bootstrap);
        loop {
            tokio::time::sleep(INTRODUCE_INTERVAL).await;
            let Some(client) = self.batch.gate.client() else { continue };
            let endpoints = response.endpoints.clone();
            let request = admit_request(self.job, &bootstrap.name, response.node_id, endpoints);
            let Ok(bootstrap) = client.call(&request).await else { continue };
            let peers = peers_of(&bootstrap);
            if peers.is_subset(&known) {
                continue;
            }

            let mut command = self.spec.layout.agent_command("adopt", self.needs_sudo);
            command.stdin = json!(bootstrap).to_string().into_bytes();
            if self.host.run(command).await.is_ok_and(|output| output.status == 0) {
                known = peers;
            }
        }
    }

    /// Bootstraps the cluster on this machine, which already has a key, after the original founder
    /// has failed.
    async fn bootstrap_cluster(&self, name: &Name, state: &mut RollbackState) -> Result<Genesis> {
        const STEP: &str = "bootstrap the cluster";
        self.batch.record_founder(self.job, state)?;

        let mut init = self.spec.join.as_ref().map_or_default(|join| join.init.clone());
        init.insert("name".to_owned(), json!(name));
        init.insert("found".to_owned(), json!(self.batch.cluster_to_create(true)));
        let mut command = self.spec.layout.agent_command("init", self.needs_sudo);
        command.stdin = Value::Object(init).to_string().into_bytes();

        let output = self.host.run(command).await.context(STEP)?;
        let response: Option<RemoteAgentInitResponse> = serde_json::from_slice(&output.stdout).ok();
        let genesis = response.and_then(|response| response.genesis);
        genesis.ok_or_else(|| anyhow!(output.stderr_summary()).context(STEP))
    }

    /// Waits until the members see the machine, and helps it to reach them.
    async fn wait_until_seen(
        &self,
        response: &RemoteAgentInitResponse,
        bootstrap: &BootstrapInfo,
        state: &mut RollbackState,
    ) -> Result<()> {
        let client = if state.is_founder {
            let location =
                AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
            let opened = open_agent(location).await;
            Some(opened.context("reach its agent")?)
        } else {
            None
        };

        state.guard = None;
        let is_founder = client.is_some();
        let finish_join = async {
            self.batch.finish_join(self.job, response.node_id, client, state).await?;
            self.relay().wait_for_document(response.node_id).await
        };
        tokio::select! {
            seen = finish_join => seen,
            () = self.send_newer_peers(response, bootstrap), if !is_founder => Ok(()),
            () = self.relay().relay_if_needed(response.node_id), if !is_founder => Ok(()),
            failure = wait_until_unreachable(self.host.as_ref()) => Err(failure),
        }
    }
}

fn peers_of(bootstrap: &BootstrapInfo) -> BTreeSet<NodeId> {
    bootstrap.peers.iter().map(|peer| peer.id).collect()
}

impl BatchContext {
    /// Evicts a machine whose provisioning has failed, unless it is the founder or was a member
    /// before. Returns whether it was evicted.
    pub(super) async fn evict_failed_machine(
        &self,
        membership: &Membership,
        is_founder: bool,
    ) -> bool {
        if is_founder || membership.was_member {
            return false;
        }
        match self.gate.client() {
            Some(client) => evict_member(&client, membership.node).await.is_ok(),
            None => false,
        }
    }
}

/// A joining machine whose key belongs to no current member. It may be a former member that has
/// lost its key.
pub(super) struct RekeyedMachine<'a> {
    pub(super) node: NodeId,
    pub(super) name: &'a Name,
    pub(super) request_id: RequestId,
    pub(super) host_keys: &'a [String],
}

/// Returns the member that the machine was before it lost its key, for example through
/// `raptor clean` or a reinstallation.
///
/// Nobody has the old key any more, so only members that are down are considered. Copies of a disk
/// share their SSH host keys, so a matching host key counts only together with a matching name.
fn former_member<'m>(
    members: &'m [Member],
    known: &MachineRecords,
    machine: &RekeyedMachine<'_>,
) -> Option<&'m Member> {
    let is_down = |member: &&Member| {
        member.id != machine.node && !matches!(member.status, Status::Alive | Status::Suspect)
    };
    let is_same_machine = |member: &&Member| {
        known.iter().filter(|(_, record)| record.node == Some(member.id)).any(|(id, record)| {
            let keys = match &record.access {
                Some(MachineAccess::Ssh { host_keys, .. }) => host_keys.as_slice(),
                _ => &[],
            };
            let has_recorded_host_key = keys.iter().any(|key| machine.host_keys.contains(key));
            // The login to a recorded machine only accepts its recorded keys.
            *id == machine.request_id || (has_recorded_host_key && member.name == *machine.name)
        })
    };
    members.iter().filter(is_down).find(is_same_machine)
}

impl RekeyedMachine<'_> {
    /// Returns the name that the machine had in the cluster before, unless the user chose a name or
    /// the machine is new. If its old key is still a member, that member is evicted.
    pub(super) async fn reclaim_former_name(
        &self,
        client: &ApiClient,
        job: &MachineToAdd,
    ) -> Result<Name> {
        if job.origin == MachineSource::Created {
            return Ok(self.name.clone());
        }

        let members = client.members().await.context("join the cluster")?;
        let known = client.machines().await.context("join the cluster")?;
        let former = former_member(&members, &known, self);
        if let Some(former) = former {
            client.force_evict(&former.id.to_string()).await.context("join the cluster")?;
        }
        if job.is_named {
            return Ok(self.name.clone());
        }
        if let Some(former) = former {
            return Ok(former.name.clone());
        }

        // An evicted machine may still have its key, and a record under that key.
        let record = known.values().find(|record| record.node == Some(self.node));
        Ok(record.map_or(self.name, |record| &record.name).clone())
    }
}

/// Returns whether the member `node` runs on `host`, or `None` if that could not be tested.
///
/// The test creates a directory on the host, and asks the member whether it sees that directory.
pub(super) async fn runs_on_host(
    host: &dyn Host,
    needs_sudo: bool,
    client: &ApiClient,
    node: NodeId,
) -> Option<bool> {
    let random = clock::random_bytes::<8>().ok()?;
    let marker = format!("{}/here-{}", InstallPaths::default().home(), HEXLOWER.encode(&random));
    let run = async |program: &str| {
        let mut command = Command::new([program, marker.as_str()]);
        command.sudo = needs_sudo;
        host.run(command).await.is_ok_and(|output| output.status == 0)
    };

    if !run("mkdir").await {
        return None;
    }
    let test = ["test", "-d", marker.as_str()].map(str::to_owned).to_vec();
    let seen = client.run_on_member(node, test).await;
    run("rmdir").await;

    match seen {
        Ok(Some(0)) => Some(true),
        Ok(Some(1)) => Some(false),
        _ => None,
    }
}

/// How long the members may take to see a machine through UDP before a relay is opened. This is
/// less than half of the total timeout for joining.
const UDP_TIMEOUT: Duration = Duration::from_secs(10);

const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// A joining machine whose mesh traffic may have to be relayed through SSH, because UDP is blocked.
pub(super) struct RelayCandidate<'a> {
    pub(super) batch: &'a BatchContext,
    pub(super) job: &'a MachineToAdd,
    pub(super) host: &'a Arc<dyn Host>,
    pub(super) needs_sudo: bool,
    /// Whether the relay has been opened.
    pub(super) is_open: &'a AtomicBool,
}

impl RelayCandidate<'_> {
    /// Opens a relay between the machine's agent `node` and a member if they do not connect through
    /// UDP in time. Never returns: the caller drops the future when the members see the machine.
    ///
    /// Machines that a driver creates get no relay, because their driver explains what blocks UDP.
    pub(super) async fn relay_if_needed(self, node: NodeId) {
        let mut idle_since = Instant::now();
        while idle_since.elapsed() < UDP_TIMEOUT {
            tokio::time::sleep(IDLE_INTERVAL).await;
            if self.batch.in_flight.is_working() {
                idle_since = Instant::now();
            }
        }

        if let MachineSource::ExistingHost { .. } = &self.job.origin
            && let Some(client) = self.batch.gate.client()
        {
            let progress = self.batch.executor.progress();
            let title = self.job.title();
            progress.stage(&title, "UDP seems to be blocked; linking it to a member through SSH");
            if let Err(error) = self.run_relay(&client, node).await {
                progress.stage(&title, &format!("no link through SSH: {error}"));
            }
        }
        std::future::pending::<()>().await;
    }

    /// Copies mesh traffic between the agent `node` and the member behind `client` until the relay
    /// closes.
    async fn run_relay(&self, client: &ApiClient, node: NodeId) -> Result<()> {
        let location = AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
        let own = open_agent(location).await?;
        let mut member_stream = client.upgrade(&OpenRelay { node }).await?;
        let mut machine_stream =
            own.upgrade(&OpenRelay { node: client.status().await?.node }).await?;
        self.is_open.store(true, Ordering::Relaxed);
        tokio::io::copy_bidirectional(&mut member_stream, &mut machine_stream).await?;
        Ok(())
    }

    /// If the machine is joining through a temporary relay, waits until it has received the
    /// cluster's document.
    ///
    /// Closing the relay cuts the machine off, and without the document it could not serve any
    /// command.
    pub(super) async fn wait_for_document(&self, node: NodeId) -> Result<()> {
        if !self.is_open.load(Ordering::Relaxed) {
            return Ok(());
        }
        let title = self.job.title();
        self.batch.executor.progress().stage(&title, "waiting for the cluster's document");
        let location = AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
        let own = open_agent(location).await;
        let own = own.context("reach its agent")?;
        wait_until_alive(&own, node).await
    }

    /// Returns what the user must do to keep a relayed machine connected, or `None` if no relay was
    /// needed.
    pub(super) fn advice(&self) -> Option<String> {
        let MachineSource::ExistingHost { destination, via } = &self.job.origin else {
            return None;
        };
        if !self.is_open.load(Ordering::Relaxed) {
            return None;
        }
        let mut words = ["raptor", "net", "relay"].map(str::to_owned).to_vec();
        if let Some(key) = &self.batch.executor.settings().identity_file {
            words.extend(["-i".to_owned(), key.display().to_string()]);
        }
        if let Some(via) = via {
            words.extend(["--via".to_owned(), via.to_string()]);
        }
        words.push(destination.to_string());
        let port = self.batch.executor.config().mesh.listen.port();
        Some(format!(
            "UDP is blocked between {destination} and the members, and the link through SSH closes when \
             this command exits. Allow UDP port {port} in both directions, or keep `{}` running",
            quote_all(&words)
        ))
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{MachineRecord, Timestamp};
    use raptor_planner::machines::ADOPTED_COMPUTE_TYPE;
    use serde_json::json;

    use super::*;

    fn id(number: u8) -> RequestId {
        RequestId::from_bytes([number; 10])
    }

    fn node(number: u8) -> NodeId {
        key(number.into()).node_id()
    }

    fn member(number: u8, name: &str, status: Status) -> Member {
        serde_json::from_value(json!({
            "id": node(number), "name": name, "address": node(number).address(), "status": status,
            "type": "headless", "build": "", "protocol": 1, "dc": "default",
            "compute_type": ADOPTED_COMPUTE_TYPE, "endpoints": [], "via": null, "rtt_ms": null,
            "joined_at": Timestamp::from_millis(0), "labels": {},
        }))
        .unwrap()
    }

    #[test]
    fn machine_with_a_new_key_is_recognised_by_its_record_or_host_key() {
        let record: MachineRecord = serde_json::from_value(json!({
            "name": "c", "compute_type": ADOPTED_COMPUTE_TYPE, "server_type": "headless",
            "created_at": Timestamp::from_millis(1_000), "node": node(1),
            "access": { "kind": "ssh", "destination": "root@c", "identity_file": null,
                "host_keys": ["ssh-ed25519 c"] },
        }))
        .unwrap();
        let known = MachineRecords::from([(id(1), record)]);
        let name = "c".parse().unwrap();
        let host_keys = ["ssh-ed25519 c".to_owned()];
        let find = |status, number, name: &Name, host_keys: &[String]| {
            let machine = RekeyedMachine { node: node(2), name, request_id: id(number), host_keys };
            former_member(&[member(1, "c", status)], &known, &machine).map(|member| member.id)
        };
        assert_eq!(find(Status::Left, 1, &name, &[]), Some(node(1)));
        assert_eq!(find(Status::Left, 2, &name, &host_keys), Some(node(1)));
        assert_eq!(find(Status::Alive, 1, &name, &host_keys), None);
        // Another machine with the same name, and a copy of its disk.
        assert_eq!(find(Status::Left, 2, &name, &[]), None);
        assert_eq!(find(Status::Left, 2, &"d".parse().unwrap(), &host_keys), None);
    }
}
