//! Adds a machine through SSH: provisions it, and lets it join the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::{ApiClient, BootstrapInfo, DocumentChange, member_overview};
use raptor_model::{Challenge, Genesis, MachineAccess, Name, NodeId, Status};
use raptor_sys::clock::{self, wall_clock};
use serde_json::{Map, Value, json};

use crate::executor::batch::{BatchContext, write};
use crate::executor::bootstrap::JoinMode;
use crate::executor::create::{RollbackState, admission, admit};
use crate::executor::former_member::NewKey;
use crate::executor::job::{MachineSource, MachineToAdd};
use crate::executor::key_check::{check_member, check_proof, copied};
use crate::executor::liveness::out_of_reach;
use crate::executor::same_machine::is_here;
use crate::executor::ssh_ready::{log_in, settled};
use crate::executor::ssh_relay::RelayCandidate;
use crate::executor::{AgentLocation, failure, open_agent};
use crate::provision::{
    AgentSpec, InitResponse, ProvisionError, ProvisionRun, ProvisionSpec, Requirements,
};
use crate::ssh::{Host, InstallPaths, SshTarget, configured_login};

/// The default SSH port.
const SSH_PORT: u16 = 22;

/// How often a machine that waits to be seen gets the endpoints of newer members.
const INTRODUCE_INTERVAL: Duration = Duration::from_secs(2);

/// How long an agent may take to answer.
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
            if let Some(entry) = &reached.entry {
                self.withdraw(entry, reached.founds).await;
            }
            reached.rollback = run.roll_back().await;
            return Err(error);
        }
        let provisioned = run.finish();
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
                    cause = failure::text(&error),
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
        let architecture = error.other_architecture().filter(|_| spec.join.is_some());
        let Some(architecture) = architecture else { return Err(error.into()) };
        match self.program_for(architecture).await? {
            Some(program) => Ok(spec.clone().with_program(architecture, program)),
            None => Err(error.into()),
        }
    }

    async fn spec(
        &self,
        job: &MachineToAdd,
        target: &SshTarget,
        challenge: &Challenge,
    ) -> Result<ProvisionSpec> {
        let provision = &self.executor.config().provision;
        let requirements = Requirements {
            architecture: std::env::consts::ARCH.to_owned(),
            free_bytes: provision.free_disk_mb.saturating_mul(1024 * 1024),
            now: wall_clock(),
            clock_skew_max: Duration::from_millis(provision.clock_skew_ms),
            cluster: job.join.then_some(self.cluster_id),
            has_sudo_password: target.sudo_password.is_some(),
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
            Some(AgentSpec {
                program: self.executor.program()?,
                init,
                health_timeout: HEALTH_TIMEOUT,
            })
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
        let way = match founded {
            Some(genesis) => Err(genesis.clone()),
            None => match self.batch.gate.enter().await? {
                JoinMode::Existing(client) => Ok(client),
                JoinMode::Found => Err(self.found(name, reached).await?),
            },
        };
        let (bootstrap, wanted, was_member) = match way {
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
        let document = client.document().await.context("join the cluster")?;
        let recorded = document.pointer(&format!("/machines/{}/node", self.job.request_id));
        let recorded = recorded.and_then(|node| node.as_str()?.parse().ok());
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
            let path = format!("members.{node}.name");
            let changes = vec![DocumentChange::Set { path, value: json!(name) }];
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
            let way = AgentLocation::Host { host: Arc::clone(self.host), sudo: self.needs_sudo };
            let opened = open_agent(way).await;
            Some(opened.context("reach its agent")?)
        } else {
            None
        };
        reached.turn = None;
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
            Some(client) => client.evict(&entry.node.to_string()).await.is_ok(),
            None => false,
        }
    }
}
