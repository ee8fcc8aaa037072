//! Destroys machines and evicts members. Machines that were added stay: raptor is uninstalled from them
//! through SSH, and those on which it stays installed are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::deploy::records_with_removed;
use raptor_api::error::chain;
use raptor_api::fleet::DestroyMachine;
use raptor_api::request::ListVolumes;
use raptor_api::snapshots::RefuseData;
use raptor_api::{
    AgentError, AgentStatus, ApiClient, ClientError, VolumeReport, WriteRequest, fields,
};
use raptor_gateway::client::GatewayClient;
use raptor_model::data_note::DataNote;
use raptor_model::gateway::{GatewayPart, GatewayTls};
use raptor_model::pool::POOL;
use raptor_model::snapshot::StoreId;
use raptor_model::{
    ClusterId, FieldChange, MachineAccess, MachineRecord, MachineRecords, Name, NodeId, Plan,
    PlanAction, RequestId, Role, SshDestination, Status, Timestamp, Tombstone,
};
use raptor_planner::machines::GuestKind;
use raptor_planner::services::evacuation::{DiskCheck, Originals};
use raptor_sys::clock::wall_clock;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;

use crate::compute::{ComputeError, Driver};
use crate::config::Home;
use crate::executor::batch::{INTERRUPTED, MachineFailure, MachineOutcome, tombstone_changes};
use crate::executor::{self, Interrupted, MachineExecutor, WithHint};
use crate::machine_file::MachineFile;
use crate::provision::install::{self, UninstallReport};
use crate::ssh::{
    Command, Host, InstallPaths, LocalHost, OpenSshHost, Script, SshCause, SshTarget,
};

const DESTROYED: &str = "destroyed by a user";

/// An agent that uninstalls itself cannot report what it has kept.
const KEPT_UNSEEN: &str = "any volumes, recovery keys and last copies of snapshots stay there; look in \
                           /var/lib/raptor and at `docker volume ls`";

#[derive(Debug, Clone)]
struct DestroyJob {
    name: Name,
    evict: Option<NodeId>,
    destroy: Option<(RequestId, String)>,
    record: Option<Box<MachineRecord>>,
    /// For a machine that was added, not created: only its records are removed.
    forget: Vec<RequestId>,
}

#[expect(clippy::struct_excessive_bools, reason = "each is one independent condition")]
pub struct DestroyContext<'a> {
    pub plan: &'a Plan,
    pub known: &'a MachineRecords,
    pub cluster: ClusterId,
    /// The member that the requests go through. It is removed last.
    pub executor: Option<NodeId>,
    pub ends_cluster: bool,
    /// True if members may follow rules. One that does not learn of the end would create machines again.
    pub has_rules: bool,
    /// True if raptor is uninstalled from machines that were added.
    pub uninstalls: bool,
    /// Whether to keep a member that has become the owner of some data since the plan was made.
    pub spares_owners: bool,
    /// The member on this computer, if the command runs as root. It needs no SSH.
    pub own: Option<NodeId>,
    /// For each member, the stores that are deleted when raptor is uninstalled. All other stores stay.
    pub redundant_stores: BTreeMap<NodeId, BTreeSet<StoreId>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestroyResult {
    Destroyed,
    NotFound,
    /// It belongs to this other cluster, so it was left alone.
    OfOtherCluster(ClusterId),
}

/// Destroys the machine of a request. With `cluster`, only if it belongs to that.
pub async fn destroy_instance(
    driver: &dyn Driver,
    request_id: RequestId,
    cluster: Option<ClusterId>,
) -> Result<DestroyResult, ComputeError> {
    let Some(machine) = driver.find(request_id).await? else { return Ok(DestroyResult::NotFound) };
    if cluster.is_some_and(|cluster| machine.cluster != cluster) {
        return Ok(DestroyResult::OfOtherCluster(machine.cluster));
    }
    driver.destroy(&machine).await?;
    Ok(DestroyResult::Destroyed)
}

/// Whether the machine of a request still exists, and may have data of apps on its disk. Checks that run at the
/// same time can share `originals`, which the first of them fills.
///
/// # Errors
/// Fails if the driver or the member behind `client` cannot be asked.
pub async fn may_have_data(
    driver: &dyn Driver,
    request_id: RequestId,
    check: &DiskCheck,
    client: &ApiClient,
    originals: &OnceCell<Originals>,
) -> anyhow::Result<bool> {
    let Some(machine) = driver.find(request_id).await? else { return Ok(false) };
    let notes = driver.data_notes(&machine).await?;

    // Listing the volumes measures them on all members, so it is done only if it matters.
    let has_copies = notes.iter().flatten().any(|note| matches!(note, DataNote::Copies(_)));
    let originals = if has_copies {
        originals.get_or_try_init(|| find_originals(client)).await?
    } else {
        &Originals::default()
    };
    Ok(check.finds_data(notes.as_deref(), originals))
}

async fn find_originals(client: &ApiClient) -> Result<Originals, ClientError> {
    let reports = client.call(&ListVolumes).await?;
    let mut volumes = BTreeMap::new();
    for member in client.members().await? {
        let own = reports.iter().filter(|report| report.node.as_ref() == Some(&member.name));
        volumes.insert(member.id, VolumeReport::listing(own));
    }
    Ok(Originals { apps: records_with_removed(&client.app_sections().await?), volumes })
}

/// Evicts a member. It may be gone already.
pub async fn evict_member(client: &ApiClient, node: NodeId) -> Result<(), ClientError> {
    match client.force_evict(&node.to_string()).await {
        Err(ClientError::Refused(AgentError::NotFound(_))) => Ok(()),
        evicted => evicted,
    }
}

#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is one independent condition")]
struct DestroyOptions {
    cluster: ClusterId,
    uninstalls: bool,
    spares_owners: bool,
    /// True if the member must learn that the cluster ends, because it follows rules.
    must_know: bool,
    ends_cluster: bool,
    /// True if the cluster ends with this machine.
    is_last: bool,
    /// True if this command runs on this machine.
    is_own: bool,
    redundant_stores: BTreeSet<StoreId>,
}

impl DestroyJob {
    fn summary(&self) -> &'static str {
        match &self.destroy {
            Some((_, compute_type)) if compute_type == POOL => "returned to the pool",
            Some(_) => "destroyed",
            None => "evicted",
        }
    }

    fn is_stand_in(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.lifecycle.stand_in)
    }

    fn outcome(&self, result: Result<String>) -> MachineOutcome {
        let (summary, failure) = match result {
            Ok(summary) => (summary, None),
            Err(error) => ("failed".to_owned(), Some(MachineFailure::from(error))),
        };
        MachineOutcome {
            role: Role::Full,
            machine: self.name.to_string(),
            request_id: self.destroy.as_ref().map(|(request_id, _)| *request_id),
            node: self.evict,
            is_adopted: self.destroy.is_none(),
            access: None,
            summary,
            notes: Vec::new(),
            failure,
        }
    }

    /// The tombstone for a machine of `compute_type` that was destroyed at `now`. It keeps the rule and the
    /// creation time, because the limits count them.
    fn tombstone(&self, compute_type: &str, now: Timestamp) -> Tombstone {
        if let Some(record) = &self.record {
            return record.tombstone(now, DESTROYED, false);
        }
        Tombstone {
            name: self.name.clone(),
            compute_type: compute_type.to_owned(),
            rule: None,
            created_at: now,
            at: now,
            reason: DESTROYED.to_owned(),
            failed: false,
            rest: serde_json::Map::new(),
        }
    }

    /// What remains of a machine that is forgotten because of `error`.
    fn remains(&self, error: &anyhow::Error) -> String {
        let cause = executor::error_text(error);
        match &self.destroy {
            Some((_, compute_type)) if compute_type == POOL => format!(
                "forgotten, but raptor is still installed there ({cause}); a member removes it when the host returns"
            ),
            Some((request_id, compute_type)) => format!(
                "forgotten, but not destroyed ({cause}). It may still exist and cost money: look at \
                 {compute_type} for a machine with this name or the label {request_id}, and delete it"
            ),
            None => format!(
                "forgotten, but raptor may still run there ({cause}); `sudo raptor clean` there removes it"
            ),
        }
    }

    /// The connected member stays if others failed, because it has their records.
    fn spared(&self) -> MachineOutcome {
        let why = "other machines could not be removed, and only this member still knows them";
        let failure = anyhow!(why).context("left running").with_hint(
            "fix the errors above and run the command again, or add --force to forget those machines",
        );
        self.outcome(Err(failure))
    }

    /// True if both are parts of the work on one machine.
    fn is_completed_by(&self, other: &Self) -> bool {
        self.name == other.name
            && !(self.evict.is_some() && other.evict.is_some())
            && !(self.destroy.is_some() && other.destroy.is_some())
            && (self.forget.is_empty() || other.forget.is_empty() || self.is_same_member(other))
    }

    fn is_same_member(&self, other: &Self) -> bool {
        let node = |job: &Self| job.record.as_ref().and_then(|record| record.node);
        node(self).is_some() && node(self) == node(other)
    }
}

impl MachineExecutor {
    /// Executes the `Evict`, `Destroy` and `Forget` steps of a plan in parallel. The member behind `client`
    /// is last.
    pub async fn destroy_all(
        &self,
        retirement: &DestroyContext<'_>,
        client: Option<ApiClient>,
    ) -> Vec<MachineOutcome> {
        let executor = retirement.executor;
        let is_executor = |job: &DestroyJob| executor.is_some() && job.evict == executor;
        let jobs = destroy_jobs(retirement.plan, retirement.known);
        let (last, first): (Vec<_>, Vec<_>) = jobs.into_iter().partition(is_executor);

        // Only its host can destroy a guest, so the hosts must still be members then.
        let (guests, others) = first.into_iter().partition(|job| self.is_guest_of_member(job));
        let mut outcomes = Vec::new();
        for jobs in [guests, others] {
            outcomes.extend(self.destroy_together(jobs, retirement, false, client.as_ref()).await);
        }

        // If the connected member is destroyed, its document goes with it and needs no update. If it stays,
        // it must learn that it was evicted.
        let some_failed = outcomes.iter().any(|outcome| outcome.failure.is_some());
        for job in last {
            if some_failed && (job.destroy.is_some() || retirement.ends_cluster) {
                outcomes.push(job.spared());
                continue;
            }

            // The job may get no client, and then cannot ask.
            if retirement.spares_owners
                && let Some(why) = objection(&job, client.as_ref()).await
            {
                outcomes.push(self.keep_member(&job, why));
                continue;
            }

            let client = client.as_ref().filter(|_| job.destroy.is_none());
            let is_last = retirement.ends_cluster;
            outcomes.extend(self.destroy_together(vec![job], retirement, is_last, client).await);
        }
        outcomes
    }

    async fn destroy_together(
        &self,
        jobs: Vec<DestroyJob>,
        retirement: &DestroyContext<'_>,
        is_last: bool,
        client: Option<&ApiClient>,
    ) -> Vec<MachineOutcome> {
        let permits = Arc::new(Semaphore::new(self.settings().concurrent.max(1)));
        let mut tasks = JoinSet::new();
        for (index, job) in jobs.into_iter().enumerate() {
            let (executor, client) = (self.clone(), client.cloned());
            let permits = Arc::clone(&permits);
            let redundant = job.evict.and_then(|node| retirement.redundant_stores.get(&node));
            let options = DestroyOptions {
                cluster: retirement.cluster,
                uninstalls: retirement.uninstalls,
                spares_owners: retirement.spares_owners,
                must_know: retirement.ends_cluster && retirement.has_rules && !is_last,
                ends_cluster: retirement.ends_cluster,
                is_last,
                is_own: job.evict.is_some() && job.evict == retirement.own,
                redundant_stores: redundant.cloned().unwrap_or_default(),
            };
            tasks.spawn(async move {
                let _permit = permits.acquire().await.ok();
                (index, executor.destroy_one(job, options, client).await)
            });
        }
        let mut outcomes = Vec::new();
        while let Some(joined) = tasks.join_next().await {
            match joined {
                Ok(outcome) => outcomes.push(outcome),
                Err(error) => tracing::error!(%error, "a task panicked"),
            }
        }
        outcomes.sort_by_key(|(index, _)| *index);
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    }

    /// Reports a member that stays because of an [`objection`].
    fn keep_member(&self, job: &DestroyJob, why: String) -> MachineOutcome {
        self.progress().failed(job.name.as_str(), "not removed");
        let error = anyhow!(why).context("check its data");
        job.outcome(Err(error.with_hint("run the command again for a new plan".to_owned())))
    }

    async fn destroy_one(
        &self,
        job: DestroyJob,
        options: DestroyOptions,
        client: Option<ApiClient>,
    ) -> MachineOutcome {
        let name = job.name.to_string();
        let mut notes = Vec::new();
        let result = if *self.is_interrupted().borrow() {
            Err(anyhow!(Interrupted).context(INTERRUPTED))
        } else if options.spares_owners
            && let Some(why) = objection(&job, client.as_ref()).await
        {
            return self.keep_member(&job, why);
        } else if job.destroy.is_none() && options.uninstalls {
            self.remove_member(&job, &options, client.as_ref(), &mut notes).await
        } else {
            self.destroy_machine(&job, options.cluster, client.as_ref()).await
        };
        let result = match result {
            Err(error) if executor::is_interrupted(&error) => Err(error),
            Err(error) if self.settings().force => {
                notes.push(job.remains(&error));
                // The document disappears with the last member.
                self.abandon(&job, client.as_ref().filter(|_| !options.is_last)).await
            }
            Err(error) if job.destroy.is_some() => {
                let first = executor::error_hint(&error).unwrap_or_else(|| "try again".to_owned());
                let force =
                    format!("`raptor destroy --force {name}` forgets it without destroying it");
                Err(error.with_hint(format!("{first}; {force}")))
            }
            other => other,
        };
        match &result {
            Ok(summary) => self.progress().done(&name, summary),
            Err(_) => self.progress().failed(&name, "not removed"),
        }
        MachineOutcome { notes, ..job.outcome(result) }
    }

    /// Removes a machine from the document, although it could not be destroyed. With its tombstone, the
    /// members still destroy it if they come across it.
    async fn abandon(&self, job: &DestroyJob, client: Option<&ApiClient>) -> Result<String> {
        self.evict(job, client, false).await?;
        self.forget(job, client).await?;
        if let (Some((request_id, compute_type)), Some(client)) = (&job.destroy, client) {
            let changes =
                tombstone_changes(*request_id, &job.tombstone(compute_type, wall_clock()));
            forget_machine(client, job.name.as_str(), changes).await?;
        }
        Ok("forgotten".to_owned())
    }

    /// Uninstalls raptor from a machine that was added. Its record is removed afterwards, so that `destroy`
    /// can be repeated after an interruption. What stays on the machine is added to `notes`.
    async fn remove_member(
        &self,
        job: &DestroyJob,
        options: &DestroyOptions,
        client: Option<&ApiClient>,
        notes: &mut Vec<String>,
    ) -> Result<String> {
        // A login would give the thief a sudo password.
        if let (Some(node), Some(client)) =
            (job.record.as_ref().and_then(|record| record.node), client)
            && matches!(client.field(&fields::member(node).stolen()).await, Ok(Some(true)))
        {
            self.forget(job, Some(client)).await?;
            return Ok("forgotten; raptor does not log in to a stolen machine".to_owned());
        }
        self.progress().stage(job.name.as_str(), "uninstalling raptor");
        let record = job.forget.first().copied().zip(job.record.as_deref());
        let redundant = &options.redundant_stores;
        let uninstalled = if options.is_own {
            uninstall_here(redundant).await
        } else {
            self.uninstall(options.cluster, record, &addresses(client, job.evict).await, redundant)
                .await
        };
        let uninstalled = match (uninstalled, job.evict, client) {
            (Ok(report), _, _) => {
                notes.extend(report.notes());
                Ok("evicted, raptor uninstalled".to_owned())
            }
            // The operator may have pressed Ctrl-C at the prompt for the sudo password.
            (Err(_), _, _) if *self.is_interrupted().borrow() => {
                return Err(anyhow!(Interrupted).context(INTERRUPTED));
            }
            (Err(_), Some(node), Some(client))
                if uninstall_through_agent(client, node, redundant).await =>
            {
                notes.push(KEPT_UNSEEN.to_owned());
                Ok("evicted, raptor is uninstalling itself".to_owned())
            }
            (Err(remains), Some(node), Some(client))
                if options.must_know && !has_latest_document(client, node).await =>
            {
                return Err(not_informed(&remains));
            }
            (Err(remains), _, _) => Err(remains),
        };
        let failure = match &uninstalled {
            Err(UninstallError::Raptor(why)) if !has_left(client, job.evict).await => Some(why),
            _ => None,
        };
        if let Some(why) = failure.filter(|_| options.ends_cluster) {
            return Err(still_member(why));
        }
        // The document disappears with the last member.
        if !(options.is_last && uninstalled.is_ok()) {
            self.evict(job, client, options.is_last).await?;
            self.forget(job, client).await?;
        }
        match failure {
            Some(why) => Err(still_installed(why)),
            None => Ok(uninstalled.unwrap_or_else(|remains| remains.summary())),
        }
    }

    /// Evicts the member. `may_be_gone` allows the cluster to be unreachable or to end with this member.
    async fn evict(
        &self,
        job: &DestroyJob,
        client: Option<&ApiClient>,
        may_be_gone: bool,
    ) -> Result<()> {
        let (Some(node), Some(client)) = (job.evict, client) else { return Ok(()) };
        self.progress().stage(job.name.as_str(), "removing its key from the cluster");
        match evict_member(client, node).await {
            Ok(()) => Ok(()),
            // If the cluster is gone, there is no key to remove.
            Err(error) if may_be_gone && error.is_agent_gone() => Ok(()),
            Err(error) if error.is_agent_gone() => Err(anyhow!(error).context("evict it").with_hint(
                "run the command again, so that another member finishes it; that member may need its sudo password",
            )),
            Err(error) => Err(anyhow!(error).context("evict it")),
        }
    }

    async fn forget(&self, job: &DestroyJob, client: Option<&ApiClient>) -> Result<()> {
        let Some(client) = client.filter(|_| !job.forget.is_empty()) else { return Ok(()) };
        let unset = |id: &RequestId| fields::machine(*id).unset();
        let changes = job.forget.iter().map(unset).collect();
        forget_machine(client, job.name.as_str(), changes).await
    }

    /// Whether a member has created the machine with its own Docker or Vagrant.
    fn is_guest_of_member(&self, job: &DestroyJob) -> bool {
        let Some(record) = &job.record else { return false };
        let compute_type = self.config().compute_types.get(&record.compute_type);
        record.lifecycle.rule.is_some()
            && compute_type.is_some_and(|entry| GuestKind::of_driver(&entry.driver).is_some())
    }

    /// This computer may reach neither the guests of members nor the spare hosts, so a member tries first.
    async fn destroy_where_reachable(
        &self,
        job: &DestroyJob,
        request_id: RequestId,
        compute_type: &str,
        cluster: ClusterId,
        client: Option<&ApiClient>,
    ) -> Result<DestroyResult> {
        const STEP: &str = "destroy it";

        if (self.is_guest_of_member(job) || compute_type == POOL)
            && let Some(client) = client
        {
            match client.call(&DestroyMachine { request_id, is_forwarded: false }).await {
                Ok(()) => return Ok(DestroyResult::Destroyed),
                Err(error) if job.is_stand_in() => return Err(anyhow!(error).context(STEP)),
                Err(error) if compute_type == POOL => {
                    let from_here = destroy_instance(&self.pool(), request_id, Some(cluster)).await;
                    return from_here.map_err(|_| anyhow!(error).context(STEP));
                }
                Err(error) => tracing::info!(%error, "no member could destroy the machine"),
            }
        }

        let compute = self.compute(compute_type)?;
        let result =
            destroy_instance(compute.as_ref(), request_id, Some(cluster)).await.context(STEP)?;
        if job.is_stand_in() && result == DestroyResult::NotFound {
            let error = anyhow!("it runs inside another machine").context(STEP);
            return Err(error.with_hint("run the command on that machine"));
        }
        Ok(result)
    }

    async fn destroy_machine(
        &self,
        job: &DestroyJob,
        cluster: ClusterId,
        client: Option<&ApiClient>,
    ) -> Result<String> {
        let (name, mut summary) = (job.name.as_str(), job.summary().to_owned());
        // This command may be a process of that machine, and would be killed halfway.
        if let Some(MachineAccess::Local { home }) =
            job.record.as_ref().and_then(|record| record.access.as_ref())
            && job.destroy.is_some()
            && home == self.home().root()
        {
            return Err(of_another_home(home));
        }

        self.evict(job, client, job.destroy.is_some()).await?;
        self.forget(job, client).await?;
        let Some((request_id, compute_type)) = &job.destroy else { return Ok(summary) };
        self.progress().stage(name, &format!("destroying machine ({compute_type})"));
        match self.destroy_where_reachable(job, *request_id, compute_type, cluster, client).await? {
            DestroyResult::Destroyed => close_ports(job).await,
            DestroyResult::NotFound => {
                if let Some(MachineAccess::Local { home }) =
                    job.record.as_ref().and_then(|it| it.access.as_ref())
                {
                    // Without a client, the member has not been evicted either.
                    if client.is_none() && job.evict.is_some() && home.exists() {
                        return Err(of_another_home(home));
                    }

                    summary = format!(
                        "evicted; its folder {} was not found in this home",
                        home.display()
                    );
                }
            }
            DestroyResult::OfOtherCluster(other) => {
                let why = format!("it belongs to cluster {other}, not to this one");
                return Err(anyhow!(why).context("destroy it"));
            }
        }
        if let Some(client) = client {
            let tombstone = job.tombstone(compute_type, wall_clock());
            forget_machine(client, name, tombstone_changes(*request_id, &tombstone)).await?;
        }
        Ok(summary)
    }
}

fn of_another_home(machine_home: &Path) -> anyhow::Error {
    let error =
        anyhow!("the machine's directory {} belongs to another home", machine_home.display());
    error
        .context("destroy it")
        .with_hint("run the command with the home that has created the machine")
}

/// Renews the member's refusal of data, because a job may start long after its plan was made. Returns why the
/// member must stay, if data has arrived on it or the check has failed.
async fn objection(job: &DestroyJob, client: Option<&ApiClient>) -> Option<String> {
    let request = RefuseData { node: job.evict? };
    client?.call(&request).await.err().map(|error| error.to_string())
}

/// Closes the ports that the services of a local machine have published. The gateway of this computer
/// outlives its members.
async fn close_ports(job: &DestroyJob) {
    let Some(record) = &job.record else { return };
    if let (Some(MachineAccess::Local { home }), Some(node)) = (&record.access, record.node) {
        let gateway = GatewayClient::new(&Home::new(home).gateway_folder());
        // There is none if no service ever published a port.
        let _ = gateway.put(&node.to_string(), &GatewayPart::default()).await;
        let _ = gateway.put_tls(&node.to_string(), &GatewayTls::default()).await;
    }
}

async fn addresses(client: Option<&ApiClient>, node: Option<NodeId>) -> Vec<IpAddr> {
    let Some(client) = client else { return Vec::new() };
    let members = client.members().await.unwrap_or_default();
    let member = members.into_iter().find(|member| Some(member.id) == node);
    let endpoints = member.into_iter().flat_map(|member| member.endpoints);
    let mut addresses = Vec::new();
    for address in endpoints.map(|endpoint| endpoint.ip().to_canonical()) {
        if !address.is_loopback() && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// Removes a machine's record from the document. If the cluster is gone, there is no record.
async fn forget_machine(client: &ApiClient, name: &str, changes: Vec<FieldChange>) -> Result<()> {
    let note = format!("machine {name} removed");
    match client.write(&WriteRequest { note, changes }).await {
        Ok(()) => Ok(()),
        Err(error) if error.is_agent_gone() => Ok(()),
        Err(error) => Err(anyhow!(error).context("remove its record")),
    }
}

fn destroy_jobs(plan: &Plan, known: &MachineRecords) -> Vec<DestroyJob> {
    let mut jobs: Vec<DestroyJob> = Vec::new();
    for step in &plan.steps {
        let (name, evict, destroy, forget) = match &step.action {
            PlanAction::Evict { node, name } => (name, Some(*node), None, Vec::new()),
            PlanAction::Destroy { request_id, name, compute_type } => {
                (name, None, Some((*request_id, compute_type.clone())), Vec::new())
            }
            PlanAction::Forget { request_id, name, .. } => (name, None, None, vec![*request_id]),
            _ => continue,
        };
        let request_id = destroy.as_ref().map(|(request_id, _)| *request_id);
        let request_id = request_id.or_else(|| forget.first().copied());
        let record = request_id.and_then(|request_id| known.get(&request_id));
        let record = record.cloned().map(Box::new);
        let share = DestroyJob { name: name.clone(), evict, destroy, record, forget };
        match jobs.iter_mut().find(|job| job.is_completed_by(&share)) {
            Some(job) => {
                job.evict = job.evict.or(share.evict);
                job.destroy = job.destroy.take().or(share.destroy);
                job.record = job.record.take().or(share.record);
                job.forget.extend(share.forget);
            }
            None => jobs.push(share),
        }
    }
    jobs
}

/// True if the member `node` has the latest document, in which the rules have ended.
async fn has_latest_document(client: &ApiClient, node: NodeId) -> bool {
    let Ok(members) = client.members().await else { return false };
    let member = members.iter().find(|member| member.id == node);
    member.is_none_or(|member| member.status == Status::Alive)
}

/// True if the member `node` has left the cluster by itself, as `raptor clean` on its machine does.
async fn has_left(client: Option<&ApiClient>, node: Option<NodeId>) -> bool {
    let Some(client) = client else { return false };
    let members = client.members().await.unwrap_or_default();
    members.iter().any(|member| Some(member.id) == node && member.status == Status::Left)
}

/// The cluster stays until raptor is off all its machines, so that `destroy --all` can be repeated.
fn still_member(why: &str) -> anyhow::Error {
    let hint = "run `raptor destroy --all` again when it answers, or after `sudo raptor clean` there; if it \
                is gone for good, add --force";
    anyhow!(why.to_owned()).context("uninstall raptor").with_hint(hint)
}

/// The cluster goes on without the member.
fn still_installed(why: &str) -> anyhow::Error {
    let hint = "it is evicted, but raptor is still installed: run `sudo raptor clean` there";
    anyhow!(why.to_owned()).context("uninstall raptor").with_hint(hint)
}

/// The member stays in the document, so that it learns of the end when it answers again.
fn not_informed(remains: &UninstallError) -> anyhow::Error {
    let why = match remains {
        UninstallError::Raptor(why) => why.as_str(),
        UninstallError::OtherMachine => "another machine answers at its address",
    };
    let why =
        format!("it does not answer ({why}); it may still follow the rules and create machines");
    anyhow!(why).context("tell it that the cluster ends").with_hint(
        "run `raptor destroy --all` again when it answers, or `sudo raptor clean` there; if it is gone for \
         good, add --force",
    )
}

/// Runs the program `$1` detached after a second, so that it outlives the agent that starts it.
const DETACHED: &str = r#"set -- sh -c "$1"
if command -v setsid >/dev/null 2>&1; then set -- setsid "$@"; fi
(sleep 1; exec "$@") </dev/null >/dev/null 2>&1 &"#;

/// Time between two checks whether the agent that uninstalls itself has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long deleting the files takes after the agent has ended.
const REMOVAL_TIME: Duration = Duration::from_secs(1);
/// Limit for both.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// How many current addresses of a machine are tried besides the one it was added with.
const ADDRESSES_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UninstallError {
    /// It could not be uninstalled, for this cause.
    Raptor(String),
    /// Another machine, or a new installation, answers at the address. Nothing was done there.
    OtherMachine,
}

impl UninstallError {
    pub fn summary(&self) -> String {
        match self {
            Self::Raptor(why) => {
                format!("evicted, but raptor is still installed ({why}); run `sudo raptor clean` there")
            }
            Self::OtherMachine => {
                "evicted; another machine answers at its address, so raptor was not uninstalled. If it \
                 still runs, run `sudo raptor clean` there"
                    .to_owned()
            }
        }
    }
}

impl MachineExecutor {
    /// Stops the agent on a machine that was added, and deletes everything that raptor installed there.
    /// `addresses` are the current ones of the machine.
    pub(super) async fn uninstall(
        &self,
        cluster: ClusterId,
        record: Option<(RequestId, &MachineRecord)>,
        addresses: &[IpAddr],
        redundant: &BTreeSet<StoreId>,
    ) -> Result<UninstallReport, UninstallError> {
        let raptor = |why: &str| UninstallError::Raptor(why.to_owned());
        let Some((request_id, record)) = record else {
            return Err(raptor("it joined by itself and has no known SSH address"));
        };
        let Some(MachineAccess::Ssh { destination, via, identity_file, host_keys }) =
            &record.access
        else {
            return Err(raptor("it has no known SSH address"));
        };
        let needs_sudo = !destination.is_root();
        // Without known host keys, another machine at a new address could not be recognised.
        let addresses: &[IpAddr] = if host_keys.is_empty() { &[] } else { addresses };
        let mut remains = None;
        for place in places(destination, addresses) {
            let title = record.name.to_string();
            let mut target = self.adopted_login(title, request_id, &place, via.as_ref(), host_keys);
            target.identity_file = identity_file.clone().or(target.identity_file);
            match log_in_to(target, cluster, record.node, needs_sudo).await {
                Ok(host) => return uninstall_on(&host, needs_sudo, redundant).await,
                Err(why) => remains = remains.or(Some(why)),
            }
        }
        Err(remains.unwrap_or(UninstallError::OtherMachine))
    }
}

/// Where to look for a machine that was added as `destination`: there first, unless the machine reports
/// only other addresses.
fn places(destination: &SshDestination, addresses: &[IpAddr]) -> Vec<SshDestination> {
    let before: Option<IpAddr> = destination.host.parse().ok();
    let others = addresses.iter().filter(|address| Some(**address) != before);
    let others = others.take(ADDRESSES_MAX);
    let mut places: Vec<SshDestination> = others
        .map(|address| SshDestination { host: address.to_string(), ..destination.clone() })
        .collect();
    let has_moved = before.is_some_and(|before| !addresses.contains(&before));
    places.insert(if has_moved { places.len() } else { 0 }, destination.clone());
    places
}

/// Logs in, and checks that the machine is the one of the member `node`.
async fn log_in_to(
    target: SshTarget,
    cluster: ClusterId,
    node: Option<NodeId>,
    needs_sudo: bool,
) -> Result<OpenSshHost, UninstallError> {
    let host = OpenSshHost::connect(target).await.map_err(|error| match error.cause {
        SshCause::HostKeyNotRecorded | SshCause::HostKeyChanged { .. } => {
            UninstallError::OtherMachine
        }
        cause => UninstallError::Raptor(chain(&cause)),
    })?;
    match node {
        _ if is_of_another(&host, cluster, needs_sudo).await => Err(UninstallError::OtherMachine),
        Some(node) if runs_another(&host, node, needs_sudo).await => {
            Err(UninstallError::OtherMachine)
        }
        _ => Ok(host),
    }
}

/// Whether `host` belongs to another cluster. Any member can write its address into a record, and the user's
/// keys may open it.
pub(crate) async fn is_of_another(host: &dyn Host, cluster: ClusterId, needs_sudo: bool) -> bool {
    let path = Home::new(InstallPaths::default().home()).machine_file().display().to_string();
    let mut command = Command::new(["cat", path.as_str()]);
    command.sudo = needs_sudo;
    let Ok(output) = host.run(command).await else { return false };
    let file: Option<MachineFile> = serde_json::from_slice(&output.stdout).ok();
    file.and_then(|file| file.genesis).is_some_and(|genesis| genesis.cluster_id() != cluster)
}

/// Returns true if `host` runs the agent of another member than `node`. Addresses change, and machines
/// created from one image may share SSH host keys.
async fn runs_another(host: &dyn Host, node: NodeId, needs_sudo: bool) -> bool {
    let mut command = InstallPaths::default().agent_command("status", needs_sudo);
    command.argv.extend(["--output".to_owned(), "json".to_owned()]);
    let Ok(output) = host.run(command).await else { return false };
    let status: Option<AgentStatus> = serde_json::from_slice(&output.stdout).ok();
    status.is_some_and(|status| status.node != node)
}

/// Asks the agent of `node` to uninstall raptor from its machine, for machines without SSH access. Returns
/// true if it started.
pub(super) async fn uninstall_through_agent(
    client: &ApiClient,
    node: NodeId,
    redundant: &BTreeSet<StoreId>,
) -> bool {
    let script = install::uninstall_script(&InstallPaths::default(), redundant);
    let argv = ["sh", "-c", DETACHED, "sh", script.as_str()].map(str::to_owned).to_vec();
    if !matches!(client.run(node, argv).await, Ok(Some(0))) {
        return false;
    }
    // Wait for the end: otherwise a machine that is added again at once could lose new files.
    let ended = async {
        while matches!(client.run(node, vec!["true".to_owned()]).await, Ok(Some(0))) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(REMOVAL_TIME).await;
    };
    let _ = tokio::time::timeout(END_TIMEOUT, ended).await;
    true
}

pub(super) async fn uninstall_here(
    redundant: &BTreeSet<StoreId>,
) -> Result<UninstallReport, UninstallError> {
    uninstall_on(&LocalHost::new("this machine", "/"), false, redundant).await
}

/// The script alone waits up to a minute for containers to stop. Then it deletes stores, which may be large.
pub(crate) const UNINSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Uninstalls raptor from `host`, whatever cluster it belongs to. Only the `redundant` stores are deleted.
pub async fn uninstall_on(
    host: &dyn Host,
    needs_sudo: bool,
    redundant: &BTreeSet<StoreId>,
) -> Result<UninstallReport, UninstallError> {
    let script = install::uninstall_script(&InstallPaths::default(), redundant);
    let mut script = Script::new("uninstalling raptor", script);
    script.sudo = needs_sudo;
    script.timeout = UNINSTALL_TIMEOUT;
    let output = host.script(script).await;
    let output = output.map_err(|error| UninstallError::Raptor(chain(&error.cause)))?;
    match UninstallReport::parse(&output.stdout) {
        Some(report) if report.left.is_empty() => Ok(report),
        Some(report) => {
            Err(UninstallError::Raptor(format!("could not remove {}", report.left.join(", "))))
        }
        None => Err(UninstallError::Raptor(output.stderr_summary())),
    }
}

#[cfg(test)]
mod tests;
