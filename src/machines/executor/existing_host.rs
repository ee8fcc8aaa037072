//! Adds a machine through SSH: provisions it, and lets it join the cluster.
//!
//! The host may be a former member with a new key, or a copy of a member's disk. If UDP is blocked, it is
//! linked to the cluster through the SSH connections of this computer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use data_encoding::HEXLOWER;
use raptor_api::request::OpenRelay;
use raptor_api::{ApiClient, BootstrapInfo, fields, member_overview};
use raptor_model::pool::{LEAVE_POOL, NO_WORKERS};
use raptor_model::{
    Challenge, Genesis, MachineAccess, MachineRecords, Member, Name, NodeId, RequestId, Status,
};
use raptor_sys::clock::{self, wall_clock};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::compute::pool::has_pool_key;
use crate::executor::batch::{BatchContext, JoinMode, MachineSource, MachineToAdd, write};
use crate::executor::create::{RollbackState, admission, admit};
use crate::executor::failed_requests::log_end_on;
use crate::executor::machine_records::{check_member, check_proof, copied};
use crate::executor::ssh_ready::{log_in, settled};
use crate::executor::wait_until_alive::{open_agent, out_of_reach, wait_until_alive};
use crate::executor::{self, AgentLocation, WithHint as _, evict_member};
use crate::program::own_architecture;
use crate::provision::{
    AgentSpec, InitResponse, Leftover, ProvisionError, ProvisionRun, ProvisionSpec, RaptorBinary,
    Requirements,
};
use crate::ssh::shell::quote_all;
use crate::ssh::{Command, Host, InstallPaths, SshTarget, configured_login};

const SSH_PORT: u16 = 22;

/// How often a machine that waits to be seen gets the endpoints of newer members.
const INTRODUCE_INTERVAL: Duration = Duration::from_secs(2);

const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);

impl BatchContext {
    pub(super) async fn place_remote(
        &self,
        job: &MachineToAdd,
        target: SshTarget,
        reached: &mut RollbackState,
    ) -> Result<()> {
        let title = job.title();
        let progress = self.executor.progress();
        progress.stage(&title, "logging in");
        let challenge =
            Challenge::new(self.cluster_id, &clock::random().context("create a challenge")?);
        let spec = self.spec(job, &target, &challenge).await?;
        let needs_sudo = !target.destination.is_root();
        let retry = self.login_retry(job);
        let host = log_in(target.clone(), retry, progress.as_ref(), Some(job)).await?;
        if let Some(MachineAccess::Ssh { host_keys, .. }) = &mut reached.access
            && host_keys.is_empty()
        {
            *host_keys = host.host_keys().await;
        }
        let host: Arc<dyn Host> = Arc::new(host);
        if job.record.role.is_worker()
            && job.origin != MachineSource::Created
            && has_pool_key(host.as_ref(), needs_sudo).await.context("checking")?
        {
            return Err(anyhow!(NO_WORKERS).context("checking").with_hint(LEAVE_POOL));
        }

        reached.has_begun = true;
        if retry.waits_for_boot() {
            progress.stage(&title, "waiting for cloud-init");
            settled(host.as_ref(), needs_sudo).await?;
        }
        let other;
        let mut run = match ProvisionRun::begin(host.as_ref(), &spec, progress).await {
            Ok(run) => run,
            Err(error) => {
                other = self.with_other_program(&spec, error).await?;
                ProvisionRun::begin(host.as_ref(), &other, progress).await?
            }
        };
        let is_relayed = AtomicBool::new(false);
        let newcomer = Newcomer {
            batch: self,
            job,
            host: &host,
            spec: &spec,
            challenge,
            needs_sudo,
            is_relayed: &is_relayed,
        };
        if let Err(error) = newcomer.enter(&mut run, reached).await {
            return Err(newcomer.give_up(run, error, reached).await);
        }
        let provisioned = run.finish();
        let was_member = reached.entry.as_ref().is_some_and(|entry| entry.was_member);
        reached.repair = was_member.then_some(provisioned.changes);
        reached.name.get_or_insert(provisioned.name);
        // Drivers already wait for the boot of machines that they create.
        if job.origin != MachineSource::Created {
            let renamed = reached.entry.as_ref().and_then(|entry| entry.note.clone());
            let advice = newcomer.relay().advice();
            reached.notes = provisioned.notes.into_iter().chain(renamed).chain(advice).collect();
        }
        if job.join && self.executor.is_rented(&job.record.compute_type) {
            let renewed = self.renew_host_key(job, host.as_ref(), &target, reached).await;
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

    /// The same work with raptor's program for the machine's architecture, if that is why it failed.
    async fn with_other_program(
        &self,
        spec: &ProvisionSpec,
        error: ProvisionError,
    ) -> Result<ProvisionSpec> {
        let Some(processor) = error.other_architecture() else { return Err(error.into()) };
        let client = self.gate.client();
        let program =
            self.programs.find(&self.executor, client.as_ref(), &error.machine, processor).await?;
        Ok(spec.clone().with_program(program))
    }

    async fn spec(
        &self,
        job: &MachineToAdd,
        target: &SshTarget,
        challenge: &Challenge,
    ) -> Result<ProvisionSpec> {
        let provision = &self.executor.config().provision;
        // A program that is not for Linux fits no machine, so the check fails and names the one that does.
        let (architecture, program) = match own_architecture().filter(|_| job.join) {
            Some(own) => (own, self.executor.program()?),
            None => (std::env::consts::OS.to_owned(), RaptorBinary::default()),
        };
        let requirements = Requirements {
            architecture: job.join.then_some(architecture),
            free_bytes: provision.free_disk_mb.saturating_mul(1024 * 1024),
            now: wall_clock(),
            clock_skew_max: Duration::from_millis(provision.clock_skew_ms),
            cluster: job.join.then_some(self.cluster_id),
            has_sudo_password: target.sudo.has_password(&target.destination.to_string()),
            force: self.executor.settings().force,
        };
        let modules = if job.provision {
            self.executor.module_inputs(&job.record.server_type)?
        } else {
            Vec::new()
        };
        let join = if job.join {
            let mut init = self.init(job, target).await;
            init.insert("challenge".to_owned(), json!(challenge));
            Some(AgentSpec { program, init, health_timeout: HEALTH_TIMEOUT })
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

    /// The input of `agent init` on the machine. The name and the bootstrap data are added there.
    async fn init(&self, job: &MachineToAdd, target: &SshTarget) -> Map<String, Value> {
        let destination = &target.destination;
        let (user, port) = match job.origin {
            MachineSource::Created => (destination.user.clone(), destination.port),
            // The destination may be a name in this user's `ssh_config`, which others do not have.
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
struct Newcomer<'a> {
    batch: &'a BatchContext,
    job: &'a MachineToAdd,
    host: &'a Arc<dyn Host>,
    spec: &'a ProvisionSpec,
    /// The machine signs it to prove that it has the key it claims.
    challenge: Challenge,
    needs_sudo: bool,
    /// True if the machine is linked through SSH.
    is_relayed: &'a AtomicBool,
}

/// A machine's membership.
#[derive(Debug, Clone)]
pub(super) struct Membership {
    pub(super) node: NodeId,
    /// True if it was a member before. A failed repair must not evict it.
    pub(super) was_member: bool,
    /// Why it has another name than it should have.
    pub(super) note: Option<String>,
}

impl Newcomer<'_> {
    fn relay(&self) -> RelayCandidate<'_> {
        let Self { batch, job, host, needs_sudo, is_relayed: is_open, .. } = *self;
        RelayCandidate { batch, job, host, needs_sudo, is_open }
    }

    /// Restores an existing machine. One that a driver created is destroyed next, with its logs.
    async fn give_up(
        &self,
        run: ProvisionRun<'_>,
        mut error: anyhow::Error,
        reached: &mut RollbackState,
    ) -> anyhow::Error {
        if self.job.origin == MachineSource::Created {
            if let Some(failed) = error.downcast_mut::<ProvisionError>() {
                failed.log_path = None;
            }
            reached.rollback.log_end = log_end_on(self.host.as_ref(), self.needs_sudo).await;
            return error;
        }
        let mut left = None;
        if let Some(entry) = reached.entry.as_ref().filter(|entry| !entry.was_member)
            && !reached.founds
            && !self.batch.withdraw(entry, false).await
        {
            left = Some(Leftover::MemberKey { node: entry.node });
        }
        reached.rollback = run.roll_back().await;
        reached.rollback.left.extend(left);
        error
    }

    /// Installs and starts the agent. In between, the cluster admits the machine.
    async fn enter(&self, run: &mut ProvisionRun<'_>, reached: &mut RollbackState) -> Result<()> {
        run.upload().await?;
        let founds = self.job.join && self.batch.claim_founding(self.job, reached)?;
        let found = self.batch.found_request(founds).map(|request| json!(request));
        let Some(reply) = run.install(found).await? else { return Ok(()) };
        let bootstrap = self.admit(run.name(), &reply, reached).await?;
        run.start(&json!(bootstrap)).await?;
        self.wait_until_seen(&reply, &bootstrap, reached).await
    }

    async fn admit(
        &self,
        name: &Name,
        reply: &InitResponse,
        reached: &mut RollbackState,
    ) -> Result<BootstrapInfo> {
        let node = reply.node_id;
        check_proof(&self.challenge, reply)?;
        let founded = reply.genesis.as_ref().filter(|_| reached.founds);
        let join_mode = match founded {
            Some(genesis) => Err(genesis.clone()),
            None => match self.batch.gate.enter().await? {
                JoinMode::Existing(client) => Ok(client),
                JoinMode::Found => Err(self.found(name, reached).await?),
            },
        };
        let (bootstrap, wanted, was_member) = match join_mode {
            Err(genesis) => {
                // The connection to its agent, which the others wait for.
                self.host.prewarm(1);
                let name = name.clone();
                (BootstrapInfo { genesis, name: name.clone(), peers: Vec::new() }, name, false)
            }
            Ok(client) => {
                let was_member = self.was_member(&client, name, node).await?;
                let name = if was_member {
                    name.clone()
                } else {
                    self.name_for(&client, name, node, reached).await?
                };
                // Recorded before the request: after an interruption nobody knows whether it succeeded.
                reached.joins_as(&name, Membership { node, was_member, note: None });
                let request = admission(self.job, &name, node, reply.endpoints.clone());
                (admit(&client, request).await?, name, was_member)
            }
        };
        let renamed = member_overview::why_renamed(&wanted, &bootstrap.name);
        let reason = renamed.filter(|_| self.job.is_named || !was_member);
        reached.joins_as(&bootstrap.name, Membership { node, was_member, note: reason });
        Ok(bootstrap)
    }

    async fn name_for(
        &self,
        client: &ApiClient,
        name: &Name,
        node: NodeId,
        reached: &RollbackState,
    ) -> Result<Name> {
        let host_keys = match &reached.access {
            Some(MachineAccess::Ssh { host_keys, .. }) => host_keys.as_slice(),
            _ => &[],
        };
        let machine = NewKey { node, name, request_id: self.job.request_id, host_keys };
        machine.former_name(client, self.job).await
    }

    /// Returns true if the machine is already a member under this name. A copy of another member is an error.
    async fn was_member(&self, client: &ApiClient, name: &Name, node: NodeId) -> Result<bool> {
        let members = client.members().await.context("join the cluster")?;
        let Some(member) = members.iter().find(|member| member.id == node) else {
            return Ok(false);
        };
        let recorded = client.field(&fields::machine(self.job.request_id).node()).await;
        let recorded = recorded.context("join the cluster")?.flatten();
        let is_alive = matches!(member.status, Status::Alive | Status::Suspect);
        match if is_alive {
            is_here(self.host.as_ref(), self.needs_sudo, client, node).await
        } else {
            None
        } {
            Some(true) => {}
            Some(false) => return Err(copied(member, &self.job.title(), self.needs_sudo)),
            None => check_member(member, name, recorded, self.batch.executor.settings().force)?,
        }
        if self.job.is_named && member.name != *name {
            let changes = vec![fields::member(node).name().set(name)];
            write(client, &format!("rename {} to {name}", member.name), changes).await?;
        }
        Ok(true)
    }

    /// Keeps sending the machine the endpoints of newer members while it waits to be seen: it may only be
    /// able to reach those. Never returns.
    async fn introduce(&self, reply: &InitResponse, bootstrap: &BootstrapInfo) {
        let mut known = peers_of(bootstrap);
        loop {
            tokio::time::sleep(INTRODUCE_INTERVAL).await;
            let Some(client) = self.batch.gate.client() else { continue };
            let (name, endpoints) = (&bootstrap.name, reply.endpoints.clone());
            let request = admission(self.job, name, reply.node_id, endpoints);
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

    /// Bootstraps the cluster in place of a machine that failed. This machine already has a key.
    async fn found(&self, name: &Name, reached: &mut RollbackState) -> Result<Genesis> {
        const STEP: &str = "bootstrap the cluster";
        self.batch.begin_founding_by(self.job, reached)?;
        let mut init = self.spec.join.as_ref().map(|join| join.init.clone()).unwrap_or_default();
        init.insert("name".to_owned(), json!(name));
        init.insert("found".to_owned(), json!(self.batch.found_request(true)));
        let mut command = self.spec.layout.agent_command("init", self.needs_sudo);
        command.stdin = Value::Object(init).to_string().into_bytes();
        let output = self.host.run(command).await.context(STEP)?;
        let reply: Option<InitResponse> = serde_json::from_slice(&output.stdout).ok();
        let genesis = reply.and_then(|reply| reply.genesis);
        genesis.ok_or_else(|| anyhow!(output.stderr_summary()).context(STEP))
    }

    /// Waits until the members see the machine, and helps it to reach them.
    async fn wait_until_seen(
        &self,
        reply: &InitResponse,
        bootstrap: &BootstrapInfo,
        reached: &mut RollbackState,
    ) -> Result<()> {
        let client = if reached.founds {
            let location =
                AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
            let opened = open_agent(location).await;
            Some(opened.context("reach its agent")?)
        } else {
            None
        };
        reached.slot = None;
        let founds = client.is_some();
        let joined = async {
            self.batch.joined(self.job, reply.node_id, client, reached).await?;
            self.relay().wait_for_document(reply.node_id).await
        };
        tokio::select! {
            seen = joined => seen,
            () = self.introduce(reply, bootstrap), if !founds => Ok(()),
            () = self.relay().keep(reply.node_id), if !founds => Ok(()),
            failure = out_of_reach(self.host.as_ref()) => Err(failure),
        }
    }
}

fn peers_of(bootstrap: &BootstrapInfo) -> BTreeSet<NodeId> {
    bootstrap.peers.iter().map(|peer| peer.id).collect()
}

impl BatchContext {
    /// Evicts a machine whose provisioning failed. Returns true if it was evicted.
    pub(super) async fn withdraw(&self, entry: &Membership, founds: bool) -> bool {
        if founds || entry.was_member {
            return false;
        }
        match self.gate.client() {
            Some(client) => evict_member(&client, entry.node).await.is_ok(),
            None => false,
        }
    }
}

/// A machine that joins with a new key.
pub(super) struct NewKey<'a> {
    pub(super) node: NodeId,
    pub(super) name: &'a Name,
    pub(super) request_id: RequestId,
    pub(super) host_keys: &'a [String],
}

/// The member that the machine was before it lost its key, as after `raptor clean` or a new installation.
/// Nobody has that key any more. Copies of a disk share their host keys, so these only count together with
/// the name, and only for members that are off.
fn former_member<'m>(
    members: &'m [Member],
    known: &MachineRecords,
    machine: &NewKey<'_>,
) -> Option<&'m Member> {
    let is_off = |member: &&Member| {
        member.id != machine.node && !matches!(member.status, Status::Alive | Status::Suspect)
    };
    let is_it = |member: &&Member| {
        known.iter().filter(|(_, record)| record.node == Some(member.id)).any(|(id, record)| {
            let keys = match &record.access {
                Some(MachineAccess::Ssh { host_keys, .. }) => host_keys.as_slice(),
                _ => &[],
            };
            let shows_its_key = keys.iter().any(|key| machine.host_keys.contains(key));
            // The login to a recorded machine only accepts its recorded keys.
            *id == machine.request_id || (shows_its_key && member.name == *machine.name)
        })
    };
    members.iter().filter(is_off).find(is_it)
}

impl NewKey<'_> {
    /// The name for the machine: the one that it had before. If its old key is still a member, that member is
    /// evicted.
    pub(super) async fn former_name(&self, client: &ApiClient, job: &MachineToAdd) -> Result<Name> {
        if job.origin == MachineSource::Created {
            return Ok(self.name.clone());
        }
        let members = client.members().await.context("join the cluster")?;
        let known = client.machines().await.context("join the cluster")?;
        let former = former_member(&members, &known, self);
        if let Some(former) = former {
            client.force_evict(&former.id.to_string()).await.context("join the cluster")?;
        }
        // An evicted machine may still have its key.
        let evicted = || known.values().find(|record| record.node == Some(self.node));
        let name = former.map(|former| &former.name).or_else(|| Some(&evicted()?.name));
        Ok(name.filter(|_| !job.is_named).unwrap_or(self.name).clone())
    }
}

/// Returns true if the member `node` runs on `host`. It creates a folder on the host and asks the member
/// whether it sees it. `None` if the member does not answer.
pub(super) async fn is_here(
    host: &dyn Host,
    needs_sudo: bool,
    client: &ApiClient,
    node: NodeId,
) -> Option<bool> {
    let random = clock::random::<8>().ok()?;
    let mark = format!("{}/here-{}", InstallPaths::default().home(), HEXLOWER.encode(&random));
    let run = async |program: &str| {
        let mut command = Command::new([program, mark.as_str()]);
        command.sudo = needs_sudo;
        host.run(command).await.is_ok_and(|output| output.status == 0)
    };
    if !run("mkdir").await {
        return None;
    }
    let test = ["test", "-d", mark.as_str()].map(str::to_owned).to_vec();
    let seen = client.run(node, test).await;
    run("rmdir").await;
    match seen {
        Ok(Some(0)) => Some(true),
        Ok(Some(1)) => Some(false),
        _ => None,
    }
}

/// Time that the members have to see the machine through UDP. Less than half of what they have in total.
const UDP_TIMEOUT: Duration = Duration::from_secs(10);

const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// A machine that may need a relay.
pub(super) struct RelayCandidate<'a> {
    pub(super) batch: &'a BatchContext,
    pub(super) job: &'a MachineToAdd,
    pub(super) host: &'a Arc<dyn Host>,
    pub(super) needs_sudo: bool,
    /// Set when the relay is open.
    pub(super) is_open: &'a AtomicBool,
}

impl RelayCandidate<'_> {
    /// Opens a relay between the machine's agent `node` and a member if they do not connect through UDP in
    /// time. Does not return: the caller drops it when the members see the machine.
    ///
    /// Machines that a driver creates get none: there the driver explains what blocks UDP.
    pub(super) async fn keep(self, node: NodeId) {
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
            let (progress, title) = (self.batch.executor.progress(), self.job.title());
            progress.stage(&title, "UDP seems to be blocked; linking it to a member through SSH");
            if let Err(error) = self.carry(&client, node).await {
                progress.stage(&title, &format!("no link through SSH: {error}"));
            }
        }
        std::future::pending::<()>().await;
    }

    async fn carry(&self, client: &ApiClient, node: NodeId) -> Result<()> {
        let location = AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
        let own = open_agent(location).await?;
        let mut near = client.upgrade(&OpenRelay { node }).await?;
        let mut far = own.upgrade(&OpenRelay { node: client.status().await?.node }).await?;
        self.is_open.store(true, Ordering::Relaxed);
        tokio::io::copy_bidirectional(&mut near, &mut far).await?;
        Ok(())
    }

    /// If the relay is open, waits until the machine has the cluster's document through it. Afterwards
    /// nothing reaches the machine, and it could answer no command.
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

    /// What the user must do so that the machine stays connected.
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
        words.extend(via.iter().flat_map(|via| ["--via".to_owned(), via.to_string()]));
        words.push(destination.to_string());
        let port = self.batch.executor.config().mesh.listen.port();
        Some(format!(
            "UDP is blocked between {destination} and the members, and the link through SSH ends with this \
             command. Allow UDP port {port} in both directions, or keep `{}` running",
            quote_all(&words)
        ))
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{MachineRecord, Timestamp};
    use raptor_planner::machines::ADOPTED;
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
            "compute_type": ADOPTED, "endpoints": [], "via": null, "rtt_ms": null,
            "joined_at": Timestamp::from_millis(0), "labels": {},
        }))
        .unwrap()
    }

    #[test]
    fn machine_with_a_new_key_is_recognised_by_its_record_or_host_key() {
        let record: MachineRecord = serde_json::from_value(json!({
            "name": "c", "compute_type": ADOPTED, "server_type": "headless",
            "created_at": Timestamp::from_millis(1_000), "node": node(1),
            "access": { "kind": "ssh", "destination": "root@c", "identity_file": null,
                "host_keys": ["ssh-ed25519 c"] },
        }))
        .unwrap();
        let known = MachineRecords::from([(id(1), record)]);
        let name = "c".parse().unwrap();
        let host_keys = ["ssh-ed25519 c".to_owned()];
        let find = |status, number, name: &Name, host_keys: &[String]| {
            let machine = NewKey { node: node(2), name, request_id: id(number), host_keys };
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
