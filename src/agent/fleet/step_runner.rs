//! Runs the individual steps of a fleet plan. The planner makes all decisions.
//!
//! The step [`FleetStep::Visit`] probes a machine directly, on this host or over SSH, instead of
//! through the mesh. If an agent responds, it is sent the endpoints of the reachable members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use raptor_api::request::Evict;
use raptor_api::snapshots::{CopyHistory, PlanEvacuation, RejectData};
use raptor_api::{AgentError, ApiClient, BootstrapInfo, BootstrapPeer, ClientError, WriteRequest};
use raptor_machines::compute::ComputeCause;
use raptor_machines::compute::pool::PoolError;
use raptor_machines::config::Home;
use raptor_machines::executor::{
    self, AgentLocation, DestroyResult, MachineExecutor, MachineSource, MachineToAdd, create,
    destroy_instance, may_have_data, open_agent,
};
use raptor_machines::ssh::{Host, InstallPaths, OpenSshHost, SshTarget};
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{
    FieldChange, FieldPath, Genesis, HookEvent, Machine, MachineAccess, MachineRecord, MachineSpec,
    Member, Name, NodeId, Purpose, RequestId, Status,
};
use raptor_planner::machines::{ChangeSet, EvictionCheck, FleetStep, StepOutcome};
use raptor_planner::services::deploy::change_to_record_leftover_data;
use raptor_planner::services::evacuation::{DiskCheck, Loss, LossReason};
use serde_json::json;
use tokio::sync::OnceCell;

use crate::fleet::FleetContext;
use crate::hooks::HookQueue;

/// The timeout for probing a machine, which covers an SSH login over a slow network and two
/// requests.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

const PEERS_MAX: usize = 100;

/// The app name that is recorded for a volume that belongs to no app. Real app names contain no
/// spaces.
const NO_APP: &str = "no app";

/// The outcome of a step, with what the step has learnt about the machines.
pub(crate) struct StepResult {
    pub(crate) outcome: StepOutcome,
    /// The compute type and its machines, if the step has listed them.
    pub(crate) listing: Option<(String, Vec<Machine>)>,
    /// The machine that no longer exists after the step.
    pub(crate) destroyed: Option<RequestId>,
    /// Whether the machine to destroy or the member to evict was already gone.
    pub(crate) was_needless: bool,
}

/// Runs the steps of one agent. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StepRunner {
    executor: MachineExecutor,
    pub(crate) genesis: Genesis,
    pub(crate) client: ApiClient,
    own_home: Home,
    pub(crate) hooks: HookQueue,
}

impl StepRunner {
    pub(crate) fn new(executor: MachineExecutor, shared: &FleetContext) -> Self {
        Self {
            executor,
            genesis: shared.cluster.genesis().clone(),
            client: shared.client.clone(),
            own_home: shared.home.clone(),
            hooks: shared.hooks.clone(),
        }
    }

    pub(crate) fn executor(&self) -> &MachineExecutor {
        &self.executor
    }

    /// Publishes this member's SSH key for a compute type whose machines have SSH access. Returns
    /// `true` on success.
    pub(crate) async fn publish_ssh_key(&self, compute_type: &str) -> bool {
        let result = self.executor.publish_key(compute_type, &self.client).await;
        result.inspect_err(|error| tracing::debug!("{}", executor::error_text(error))).is_ok()
    }

    pub(crate) async fn perform(&self, step: FleetStep) -> StepResult {
        let mut listing = None;
        let mut destroyed = None;
        let mut was_needless = false;

        let result = match step {
            FleetStep::Write(edits) => self.write(edits).await,
            FleetStep::Create { request_id, record } => self.create(request_id, &record).await,
            FleetStep::Enter { request_id, record } => self.enter(request_id, *record).await,
            FleetStep::CheckDisk { request_id, record, check } => {
                self.check_disk(request_id, &record, &check).await
            }
            FleetStep::Evict { node, check } => match self.evict(node, check).await {
                Err(ClientError::Rejected(AgentError::NotFound(_))) => {
                    was_needless = true;
                    Ok(())
                }
                evicted => evicted.map_err(anyhow::Error::from),
            },
            FleetStep::Destroy { request_id, compute_type, is_ordered } => {
                match self.destroy(request_id, &compute_type, is_ordered).await {
                    Ok(result) => {
                        destroyed = Some(request_id);
                        was_needless = !matches!(result, DestroyResult::Destroyed);
                        Ok(())
                    }
                    Err(error) => Err(error),
                }
            }
            FleetStep::End { name } => self.destroy_own_machine(&name),
            FleetStep::Visit { request_id, record, answered } => {
                match self.probe_machine(request_id, *record).await {
                    Ok(()) => self.write(answered).await,
                    Err(error) => Err(error),
                }
            }
            FleetStep::List { compute_type } => match self.list(&compute_type).await {
                Ok(machines) => {
                    listing = Some((compute_type, machines));
                    Ok(())
                }
                Err(error) => Err(error),
            },
        };

        let outcome = match result {
            Ok(()) => StepOutcome::Done,
            Err(error) => StepOutcome::Failed(executor::error_text(&error)),
        };
        StepResult { outcome, listing, destroyed, was_needless }
    }

    /// Fails if the machine's disk may hold data that the reachable members do not know about.
    async fn check_disk(
        &self,
        request_id: RequestId,
        record: &MachineRecord,
        check: &DiskCheck,
    ) -> Result<()> {
        let compute = self.executor.driver(&record.compute_type)?;
        let found =
            may_have_data(compute.as_ref(), request_id, check, &self.client, &OnceCell::new())
                .await;
        // A spare host that did not wake up must not stay reserved. Releasing a host never deletes
        // a volume.
        if found.is_err() && record.compute_type == POOL_COMPUTE_TYPE && record.node.is_none() {
            return Ok(());
        }
        if found? {
            bail!(
                "{name} may have data that the reachable members do not know about, so it is not removed: \
                 bring it back, or give up that data with `raptor destroy --force {name}`",
                name = record.name
            );
        }
        Ok(())
    }

    async fn evict(&self, node: NodeId, check: EvictionCheck) -> Result<(), ClientError> {
        if check == EvictionCheck::NewOwner {
            self.client.call(&RejectData { node }).await?;
        }
        let force = matches!(check, EvictionCheck::Skip | EvictionCheck::NewOwner);
        let destroys_machine = check == EvictionCheck::RunningMachine;
        if !force {
            self.check_holds_no_data(node, destroys_machine).await?;
        }
        self.client.send_eviction(Evict { node: node.to_string(), force, destroys_machine }).await
    }

    /// Copies the member's snapshots to a member that stays, and fails if removing the member would
    /// lose other data.
    ///
    /// The eviction repeats this check, but first makes the member reject new data for a minute.
    /// Because a rule keeps retrying, that alone would never let a task with data start on a member
    /// that has to stay.
    async fn check_holds_no_data(
        &self,
        node: NodeId,
        destroys_machine: bool,
    ) -> Result<(), ClientError> {
        let members = self.client.members().await?;
        let Some(member) = members.iter().find(|member| member.id == node) else { return Ok(()) };
        let removal = PlanEvacuation::of_member(node, member.name.clone(), destroys_machine);
        let plan = self.client.call(&removal).await?;
        if plan.moves.is_empty() && plan.losses.is_empty() {
            for copy in plan.history_copies {
                self.client.call(&CopyHistory(copy)).await?;
            }
            return Ok(());
        }

        // A worker could invent volumes.
        if member.role.may(Purpose::ReportTasksAndData) {
            self.record_unused_volumes(member, &plan.losses).await?;
        }
        Err(ClientError::Rejected(AgentError::Conflict(format!(
            "{name} is not removed, because that would lose {}; run `raptor destroy {name}` to see how to \
             save the data",
            plan.data_at_risk().join(", "),
            name = member.name
        ))))
    }

    /// Records the member's unused volumes in the document, so that the rule keeps this machine and
    /// removes another.
    async fn record_unused_volumes(
        &self,
        member: &Member,
        losses: &[Loss],
    ) -> Result<(), ClientError> {
        let records = self.client.document().await?.machines();
        let mut changes = Vec::new();
        for loss in losses {
            if loss.member == member.name && loss.reason == LossReason::Unused && loss.app.is_none()
            {
                changes.extend(change_to_record_leftover_data(
                    &records,
                    member.id,
                    &loss.data,
                    &NO_APP.into(),
                ));
            }
        }
        if changes.is_empty() {
            return Ok(());
        }

        let note = format!("keep the unused volumes of {}", member.name);
        self.client.write_document(&WriteRequest { note, changes }).await
    }

    async fn write(&self, edits: ChangeSet) -> Result<()> {
        let mut changes = Vec::with_capacity(edits.edits.len());
        for edit in edits.edits {
            let path = FieldPath::from_keys(edit.path)?;
            changes.push(match edit.value {
                Some(value) => FieldChange::Set { path, value },
                None => FieldChange::Unset { path },
            });
        }
        let request = WriteRequest { note: edits.note, changes };
        Ok(self.client.write_document(&request).await?)
    }

    async fn create(&self, request_id: RequestId, record: &MachineRecord) -> Result<()> {
        let compute_type = &record.compute_type;
        let compute = self.executor.driver(compute_type)?;
        let keys = self.executor.authorized_keys(compute_type, Some(&self.client)).await;
        let needs =
            self.executor.rights_to_grant(compute.as_ref(), record, self.genesis.cluster_id());
        let spec = MachineSpec {
            request_id,
            cluster: self.genesis.cluster_id(),
            name: record.name.clone(),
            labels: record.labels.clone(),
            authorized_keys: keys?,
            // This member reaches the driver, and a stopped machine of a rule must keep its data.
            ends_at: None,
            needs: needs.await?,
        };
        let machine = compute.create(&spec).await?;
        let record = MachineRecord { access: machine.access, ..record.clone() };
        self.queue_hooks(HookEvent::AfterStartInstance, Some((request_id, &record)));
        Ok(())
    }

    /// Provisions a machine that has been created, and makes it join the cluster.
    async fn enter(&self, request_id: RequestId, mut record: MachineRecord) -> Result<()> {
        let jobs = vec![machine_to_add(request_id, record.clone())];
        let built = self.executor.add_machines(jobs, Some(self.client.clone()));
        let built = built.await?;
        for outcome in built.outcomes {
            if let Some(failure) = outcome.failure {
                return Err(failure.error);
            }
            record.node = outcome.node;
            record.access = outcome.access;
        }
        self.queue_hooks(HookEvent::AfterSlave, Some((request_id, &record)));
        self.queue_hooks(HookEvent::AfterAssimilate, Some((request_id, &record)));
        Ok(())
    }

    async fn destroy(
        &self,
        request_id: RequestId,
        compute_type: &str,
        is_ordered: bool,
    ) -> Result<DestroyResult> {
        let compute = self.executor.driver(compute_type)?;
        // Never destroy a machine of another cluster, even if it has the same request ID.
        let cluster = Some(self.genesis.cluster_id());
        match destroy_instance(compute.as_ref(), request_id, cluster).await {
            // The machine gets its tombstone, and the next member that finds its claim releases the
            // host.
            Err(error)
                if !is_ordered
                    && matches!(
                        *error.cause,
                        ComputeCause::Pool(
                            PoolError::Ssh(_) | PoolError::Quarantined | PoolError::Unassigned
                        )
                    ) =>
            {
                Ok(DestroyResult::NotFound)
            }
            result => Ok(result?),
        }
    }

    /// Destroys this member's own machine. A separate process does the work, because it stops the
    /// agent.
    fn destroy_own_machine(&self, name: &Name) -> Result<()> {
        create::spawn_detached_destroy(self.executor.home(), &self.own_home, name)
    }

    async fn list(&self, compute_type: &str) -> Result<Vec<Machine>> {
        let compute = self.executor.driver(compute_type)?;
        Ok(compute.list(self.genesis.cluster_id()).await?)
    }

    /// Contacts a machine's agent outside the mesh and introduces the other members to it.
    /// Fails if no agent of this cluster responds within [`PROBE_TIMEOUT`].
    async fn probe_machine(&self, request_id: RequestId, record: MachineRecord) -> Result<()> {
        let visited =
            tokio::time::timeout(PROBE_TIMEOUT, self.probe_agent(request_id, record)).await;
        visited.unwrap_or_else(|_| Err(anyhow!("no response within {} s", PROBE_TIMEOUT.as_secs())))
    }

    async fn probe_agent(&self, request_id: RequestId, record: MachineRecord) -> Result<()> {
        let compute = self.executor().driver(&record.compute_type)?;
        let found = compute.find(request_id).await?;
        let found = found.filter(|machine| machine.cluster == self.genesis.cluster_id());
        let machine = found.context("its driver does not list it")?;
        let bootstrap = self.bootstrap(record.name.clone()).await?;
        match machine.access {
            Some(MachineAccess::Local { home }) => {
                self.introduce_local(Home::new(home), bootstrap).await
            }
            Some(MachineAccess::Ssh { destination, identity_file, host_keys, .. }) => {
                let title = record.name.to_string();
                // The driver only knows the first host keys. They may have been replaced since.
                let host_keys = match record.access {
                    Some(MachineAccess::Ssh { host_keys: own, .. }) if !own.is_empty() => own,
                    _ => host_keys,
                };
                let login = self.executor().created_machine_target(
                    title,
                    request_id,
                    destination,
                    identity_file,
                    host_keys,
                );
                introduce_remote(login, &bootstrap).await
            }
            None => bail!("its driver returns no way to reach it"),
        }
    }

    async fn bootstrap(&self, name: Name) -> Result<BootstrapInfo> {
        let members = self.client.members().await?;
        let alive = members
            .into_iter()
            .filter(|member| member.status == Status::Alive && !member.endpoints.is_empty());
        let peers =
            alive.map(|member| BootstrapPeer { id: member.id, endpoints: member.endpoints });
        let peers = peers.take(PEERS_MAX).collect();
        Ok(BootstrapInfo { genesis: self.genesis.clone(), name, peers })
    }

    async fn introduce_local(&self, home: Home, bootstrap: BootstrapInfo) -> Result<()> {
        // Ignore older messages in the log.
        let log_start = std::fs::metadata(home.log_file()).map_or(0, |metadata| metadata.len());
        let infrastructure = Arc::clone(self.executor.infrastructure());
        let client = open_agent(AgentLocation::Local { infrastructure, home, log_start }).await?;
        // An agent of another cluster rejects this request.
        Ok(client.call(&bootstrap).await?)
    }
}

fn machine_to_add(request_id: RequestId, record: MachineRecord) -> MachineToAdd {
    MachineToAdd {
        request_id,
        record,
        is_named: true,
        origin: MachineSource::Created,
        is_recorded: true,
        provision: true,
        join: true,
    }
}

async fn introduce_remote(login: SshTarget, bootstrap: &BootstrapInfo) -> Result<()> {
    let needs_sudo = !login.destination.is_root();
    let host = OpenSshHost::connect(login).await?;
    let layout = InstallPaths::default();
    for (verb, input) in [("status", Vec::new()), ("adopt", json!(bootstrap).to_string().into())] {
        let mut command = layout.agent_command(verb, needs_sudo);
        command.stdin = input;
        let output = host.run(command).await?;
        if output.status != 0 {
            bail!("its agent: {}", output.stderr_summary());
        }
    }
    Ok(())
}
