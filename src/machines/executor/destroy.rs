//! Removes the machines of a command's plan.
//!
//! The command records an order, and the members evict and destroy. The command acts
//! itself only where no member can: it uninstalls raptor, destroys the machines whose driver only
//! this host has, and removes the member that it is connected to.
//!
//! A machine that a user added is never destroyed. raptor is uninstalled from it instead, through
//! SSH or through its agent. If raptor stays installed, the outcome says so.

pub mod instance;
mod job;
mod order;
pub mod uninstall;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::snapshots::RejectData;
use raptor_api::{AgentError, ApiClient, ClientError, WriteRequest};
use raptor_gateway::client::GatewayClient;
use raptor_model::gateway::{GatewayTls, RoutingTablePart};
use raptor_model::removal_order::OrderId;
use raptor_model::snapshot::RepositoryId;
use raptor_model::{
    ClusterId, FieldChange, MachineAccess, MachineRecords, NodeId, Plan, RequestId, Status,
};
use raptor_planner::fields;
use raptor_planner::machines::GuestKind;
use raptor_sys::clock::wall_clock;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::config::Home;
use crate::executor::batch::job::{INTERRUPTED, MachineOutcome};
use crate::executor::batch::tombstone_changes;
use crate::executor::destroy::instance::{DestroyResult, destroy_instance};
use crate::executor::destroy::job::{DestroyJob, destroy_jobs};
use crate::executor::destroy::order::{MemberKept, PlacedOrder, Remainder, RemovalUnconfirmed};
use crate::executor::destroy::uninstall::{
    UninstallError, uninstall_from_this_host, uninstall_through_agent,
};
use crate::executor::{self, Interrupted, MachineExecutor, WithHint as _};

const EVICTING_STAGE: &str = "removing its key from the cluster";

/// The note for the user when an agent uninstalls itself, and so cannot report which data it has
/// kept.
const KEPT_DATA_NOTE: &str = "any volumes, recovery keys and last copies of snapshots stay there; look in \
                           /var/lib/raptor and at `docker volume ls`";

/// The input of [`MachineExecutor::destroy_all`].
#[expect(clippy::struct_excessive_bools, reason = "each is one independent condition")]
pub struct DestroyContext<'a> {
    /// The plan whose `Evict`, `Destroy` and `Forget` steps are performed.
    pub plan: &'a Plan,
    /// The cluster's machine records, from which SSH addresses and the data for tombstones are
    /// taken.
    pub known: &'a MachineRecords,
    /// The id of the cluster. Machines that turn out to belong to another cluster are left alone.
    pub cluster: ClusterId,
    /// A new, random id for the order to the members.
    pub order: OrderId,
    /// The member to whose agent the command sends its API requests. It is removed last.
    pub connected_member: Option<NodeId>,
    /// Whether the plan removes the whole cluster.
    pub ends_cluster: bool,
    /// Whether the cluster has scaling rules that members may be following. If so, a member that
    /// does not learn of the cluster's removal would create machines again.
    pub has_rules: bool,
    /// Whether to uninstall raptor from machines that a user added.
    pub uninstalls: bool,
    /// Whether to keep a member that has become the owner of some data since the plan was made.
    pub keeps_new_owners: bool,
    /// The member that runs on this host, if the command runs as root. It is uninstalled without
    /// SSH.
    pub own: Option<NodeId>,
    /// The snapshot repositories to delete when raptor is uninstalled, keyed by member. All other
    /// repositories stay.
    pub redundant_repositories: BTreeMap<NodeId, BTreeSet<RepositoryId>>,
}

/// Evicts a member by force. Succeeds if the member is already gone.
pub(crate) async fn evict_member(client: &ApiClient, node: NodeId) -> Result<(), ClientError> {
    match client.force_evict(&node.to_string()).await {
        Err(ClientError::Rejected(AgentError::NotFound(_))) => Ok(()),
        evicted => evicted,
    }
}

/// The parts of a [`DestroyContext`] that apply to one machine.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is one independent condition")]
struct DestroyOptions {
    cluster: ClusterId,
    uninstalls: bool,
    keeps_new_owners: bool,
    /// Whether the member must learn that the cluster is being removed, because it follows scaling
    /// rules.
    must_learn_of_removal: bool,
    ends_cluster: bool,
    /// Whether this machine is the last member of a cluster that is being removed.
    is_last: bool,
    /// Whether the current command runs on this machine.
    is_this_host: bool,
    redundant_repositories: BTreeSet<RepositoryId>,
}

impl MachineExecutor {
    /// Performs the `Evict`, `Destroy` and `Forget` steps of a plan in parallel, and returns one
    /// outcome for each machine. The member behind `client` is removed last.
    pub async fn destroy_all(
        &self,
        context: &DestroyContext<'_>,
        client: Option<ApiClient>,
    ) -> Vec<MachineOutcome> {
        let executor = context.connected_member;
        let is_executor = |job: &DestroyJob| executor.is_some() && job.evict == executor;
        let jobs = destroy_jobs(context.plan, context.known);
        let (last, mut first): (Vec<_>, Vec<_>) = jobs.into_iter().partition(is_executor);

        let mut order = None;
        if let Some(client) = client.as_ref().filter(|_| !first.is_empty()) {
            let removals = first.iter().map(|job| job.ordered_removal(context));
            order = PlacedOrder::place(client, context.order, removals.enumerate().collect()).await;
        }
        for (position, job) in first.iter_mut().enumerate() {
            job.order = order.clone().map(|order| (order, position));
        }

        // Only its host can destroy a guest, so guests go first, while their hosts are still
        // members.
        let (guests, others) = first.into_iter().partition(|job| self.is_guest_of_member(job));
        let mut outcomes = Vec::new();
        let removing = async {
            for jobs in [guests, others] {
                outcomes
                    .extend(self.destroy_in_parallel(jobs, context, false, client.as_ref()).await);
            }
        };
        match order {
            Some(order) => {
                tokio::select! {
                    () = removing => {}
                    never = order.keep_renewing() => match never {},
                }
                order.withdraw().await;
            }
            None => removing.await,
        }

        // If the connected member is destroyed, its document goes with it and needs no update. If
        // it stays, it must learn that it was evicted.
        let some_failed = outcomes.iter().any(|outcome| outcome.failure.is_some());
        for job in last {
            let is_needed = some_failed && (job.destroy.is_some() || context.ends_cluster);
            if is_needed && !self.is_interrupted() {
                outcomes.push(job.left_running_outcome(self.settings().force));
                continue;
            }

            // Check here, because the job may get no client below, and could then not check for
            // itself.
            if context.keeps_new_owners
                && let Some(reason) = reason_to_keep(&job, client.as_ref()).await
            {
                outcomes.push(self.keep_member(&job, reason));
                continue;
            }

            let client = if job.destroy.is_none() { client.as_ref() } else { None };
            let is_last = context.ends_cluster;
            outcomes.extend(self.destroy_in_parallel(vec![job], context, is_last, client).await);
        }
        outcomes
    }

    /// Runs `jobs` in parallel, and returns their outcomes in the same order. `is_last` tells
    /// whether they remove the last member of the cluster.
    async fn destroy_in_parallel(
        &self,
        jobs: Vec<DestroyJob>,
        context: &DestroyContext<'_>,
        is_last: bool,
        client: Option<&ApiClient>,
    ) -> Vec<MachineOutcome> {
        let permits = Arc::new(Semaphore::new(self.settings().max_parallel.max(1)));
        let mut tasks = JoinSet::new();
        for (index, job) in jobs.into_iter().enumerate() {
            let executor = self.clone();
            let client = client.cloned();
            let permits = Arc::clone(&permits);
            let redundant = job.evict.and_then(|node| context.redundant_repositories.get(&node));
            let options = DestroyOptions {
                cluster: context.cluster,
                uninstalls: context.uninstalls,
                keeps_new_owners: context.keeps_new_owners,
                must_learn_of_removal: context.ends_cluster && context.has_rules && !is_last,
                ends_cluster: context.ends_cluster,
                is_last,
                is_this_host: job.evict.is_some() && job.evict == context.own,
                redundant_repositories: redundant.cloned().unwrap_or_default(),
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

    /// Reports that the member of `job` is not removed, and returns its failed outcome.
    fn keep_member(&self, job: &DestroyJob, reason: String) -> MachineOutcome {
        self.progress().failed(job.name.as_str(), "not removed");
        let error = anyhow!(reason).context("check its data");
        job.outcome(Err(error.with_hint("run the command again to get a new plan".to_owned())))
    }

    /// Removes one machine and reports its progress. With `--force`, a machine that cannot be
    /// removed is forgotten.
    async fn destroy_one(
        &self,
        job: DestroyJob,
        options: DestroyOptions,
        client: Option<ApiClient>,
    ) -> MachineOutcome {
        let name = job.name.to_string();
        let mut notes = Vec::new();
        let is_uninstalled = job.is_uninstalled(options.uninstalls);
        let result = if self.is_interrupted() {
            Err(anyhow!(Interrupted).context(INTERRUPTED))
        } else if options.keeps_new_owners
            && (is_uninstalled || job.order.is_none())
            && let Some(reason) = reason_to_keep(&job, client.as_ref()).await
        {
            return self.keep_member(&job, reason);
        } else if is_uninstalled {
            self.remove_member(&job, &options, client.as_ref(), &mut notes).await
        } else {
            self.destroy_machine(&job, &options, client.as_ref()).await
        };

        let result = match result {
            Err(error) if executor::is_interrupted(&error) => Err(error),
            Err(error) if error.is::<MemberKept>() && !self.settings().force => {
                return self.keep_member(&job, error.to_string());
            }
            Err(error) if self.settings().force => {
                notes.push(job.remains(&error, options.ends_cluster));
                // The document disappears with the last member.
                let client = if options.is_last { None } else { client.as_ref() };
                self.abandon(&job, client).await
            }
            Err(error) if executor::find_cause::<RemovalUnconfirmed>(&error).is_some() => {
                self.progress().failed(&name, "result unknown");
                return MachineOutcome { notes, ..job.outcome(Err(error)) };
            }
            Err(error) if job.destroy.is_some() => {
                let first = executor::error_hint(&error).unwrap_or_else(|| "try again".to_owned());
                let force = format!(
                    "run `raptor destroy --force {name}` to forget the machine without destroying it"
                );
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

    /// Removes a machine that could not be destroyed from the document. It leaves a tombstone, so
    /// that the members still destroy the machine if they find it.
    async fn abandon(&self, job: &DestroyJob, client: Option<&ApiClient>) -> Result<String> {
        self.evict(job, client, false).await?;
        self.forget(job, client).await?;
        if let (Some((request_id, compute_type)), Some(client)) = (&job.destroy, client) {
            let changes =
                tombstone_changes(*request_id, &job.tombstone(compute_type, wall_clock()));
            write_removal(client, job.name.as_str(), changes).await?;
        }
        Ok("forgotten".to_owned())
    }

    /// Uninstalls raptor from a machine that a user added, evicts it, and returns a summary.
    /// Appends to `notes` what stays on the machine.
    ///
    /// The record is removed last, so that `raptor destroy` can be repeated after an interruption.
    async fn remove_member(
        &self,
        job: &DestroyJob,
        options: &DestroyOptions,
        client: Option<&ApiClient>,
        notes: &mut Vec<String>,
    ) -> Result<String> {
        // Logging in to a stolen machine could give the thief a sudo password.
        if let (Some(node), Some(client)) =
            (job.record.as_ref().and_then(|record| record.node), client)
            && matches!(client.field(&fields::member(node).stolen()).await, Ok(Some(true)))
        {
            self.forget(job, Some(client)).await?;
            return Ok("forgotten; raptor does not log in to a stolen machine".to_owned());
        }

        self.progress().stage(job.name.as_str(), "uninstalling raptor");
        let record = job.forget.first().copied().zip(job.record.as_deref());
        let redundant = &options.redundant_repositories;
        let uninstalled = if options.is_this_host {
            uninstall_from_this_host(redundant).await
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
            (Err(_), _, _) if self.is_interrupted() => {
                return Err(anyhow!(Interrupted).context(INTERRUPTED));
            }
            (Err(_), Some(node), Some(client))
                if uninstall_through_agent(client, node, redundant).await =>
            {
                notes.push(KEPT_DATA_NOTE.to_owned());
                Ok("evicted, raptor is uninstalling itself".to_owned())
            }
            (Err(remains), Some(node), Some(client))
                if options.must_learn_of_removal && !has_latest_document(client, node).await =>
            {
                return Err(unaware_of_removal_error(&remains));
            }
            (Err(remains), _, _) => Err(remains),
        };

        let failure = match &uninstalled {
            Err(UninstallError::Raptor(reason)) if !has_left(client, job.evict).await => {
                Some(reason)
            }
            _ => None,
        };
        if options.ends_cluster
            && let Some(reason) = failure
        {
            return Err(still_member_error(reason));
        }

        // The document disappears with the last member.
        if !(options.is_last && uninstalled.is_ok()) {
            self.remove_from_cluster(job, client, options.is_last).await?;
        }
        match failure {
            Some(reason) => Err(still_installed_error(reason)),
            None => Ok(uninstalled.unwrap_or_else(|remains| remains.summary())),
        }
    }

    /// Has the members carry out the order for `job`. Without an order, this evicts the member and
    /// deletes the records of an added machine directly. See [`Self::evict`] for `may_be_gone`.
    async fn remove_from_cluster(
        &self,
        job: &DestroyJob,
        client: Option<&ApiClient>,
        may_be_gone: bool,
    ) -> Result<Remainder> {
        let Some((order, position)) = &job.order else {
            self.evict(job, client, may_be_gone).await?;
            self.forget(job, client).await?;
            return Ok(Remainder::Machine { failure: None });
        };
        if job.evict.is_some() {
            self.progress().stage(job.name.as_str(), EVICTING_STAGE);
        }
        let on_evicted = || self.report_destroying(job);
        match order.release_and_watch(self, *position, may_be_gone, on_evicted).await? {
            Some(remainder) => Ok(remainder),
            None => self.finish_expired_order(job, order.client()).await,
        }
    }

    /// Finds out how far the members had come with `job` when its order expired. Fails if they have
    /// not evicted, because the plan for the member's data is outdated by now.
    async fn finish_expired_order(
        &self,
        job: &DestroyJob,
        client: &ApiClient,
    ) -> Result<Remainder> {
        const STEP: &str = "evict it";

        let members = client.members().await.context(STEP)?;
        if members.iter().any(|member| Some(member.id) == job.evict) {
            let error = anyhow!("the command was suspended for so long that its order expired");
            return Err(error.context(STEP).with_hint("run the command again"));
        }

        self.forget(job, Some(client)).await?;
        let Some((request_id, _)) = job.destroy else { return Ok(Remainder::Nothing) };
        Ok(match client.field(&fields::machine(request_id)).await.context(STEP)? {
            Some(_) => Remainder::Machine { failure: None },
            None => Remainder::Nothing,
        })
    }

    fn report_destroying(&self, job: &DestroyJob) {
        if let Some((_, compute_type)) = &job.destroy {
            self.progress()
                .stage(job.name.as_str(), &format!("destroying machine ({compute_type})"));
        }
    }

    /// Evicts the member of `job`, if it has one. With `may_be_gone`, an unreachable cluster is not
    /// an error, because it may have disappeared with this member.
    async fn evict(
        &self,
        job: &DestroyJob,
        client: Option<&ApiClient>,
        may_be_gone: bool,
    ) -> Result<()> {
        let (Some(node), Some(client)) = (job.evict, client) else { return Ok(()) };
        self.progress().stage(job.name.as_str(), EVICTING_STAGE);
        match evict_member(client, node).await {
            Ok(()) => Ok(()),
            // If the cluster is gone, there is no key to remove.
            Err(error) if may_be_gone && error.is_agent_gone() => Ok(()),
            Err(error) if error.is_agent_gone() => Err(anyhow!(error).context("evict it").with_hint(
                "run the command again, so that another member finishes the eviction; that member may \
                 need its sudo password",
            )),
            Err(error) => Err(anyhow!(error).context("evict it")),
        }
    }

    /// Removes the records in `job.forget` from the document. Does nothing without a `client`.
    async fn forget(&self, job: &DestroyJob, client: Option<&ApiClient>) -> Result<()> {
        let Some(client) = client else { return Ok(()) };
        if job.forget.is_empty() {
            return Ok(());
        }

        let unset = |id: &RequestId| fields::machine(*id).unset();
        let changes = job.forget.iter().map(unset).collect();
        write_removal(client, job.name.as_str(), changes).await
    }

    /// Returns whether a scaling rule has created the machine with Docker or Vagrant, so that it
    /// runs on the host of a member.
    fn is_guest_of_member(&self, job: &DestroyJob) -> bool {
        let Some(record) = &job.record else { return false };
        let compute_type = self.config().compute_types.get(&record.compute_type);
        record.lifecycle.rule.is_some()
            && compute_type.is_some_and(|entry| GuestKind::of_driver(&entry.driver).is_some())
    }

    /// Destroys a machine with the driver on this host. `failure` is the error of a member that has
    /// tried before.
    async fn destroy_from_here(
        &self,
        job: &DestroyJob,
        request_id: RequestId,
        compute_type: &str,
        cluster: ClusterId,
        failure: Option<String>,
    ) -> Result<DestroyResult> {
        const STEP: &str = "destroy it";

        let attempt = async {
            let compute = self.driver(compute_type)?;
            destroy_instance(compute.as_ref(), request_id, Some(cluster)).await.context(STEP)
        };
        let result = match (attempt.await, failure) {
            // This host may not even see the machine, so the member's error says more.
            (Ok(DestroyResult::NotFound), Some(failure)) if self.is_guest_of_member(job) => {
                return Err(anyhow!(failure).context(STEP));
            }
            (Err(_), Some(failure)) => return Err(anyhow!(failure).context(STEP)),
            (result, _) => result?,
        };
        if job.is_stand_in() && result == DestroyResult::NotFound {
            let error = anyhow!("it runs inside another machine").context(STEP);
            return Err(error.with_hint("run the command on that machine"));
        }
        Ok(result)
    }

    /// Evicts the member of `job`, destroys its machine if a driver created it, and writes the
    /// tombstone. Returns a summary for the user.
    async fn destroy_machine(
        &self,
        job: &DestroyJob,
        options: &DestroyOptions,
        client: Option<&ApiClient>,
    ) -> Result<String> {
        let name = job.name.as_str();
        let mut summary = job.summary().to_owned();

        // This command may be a process of that machine, and would be killed halfway.
        if let Some(MachineAccess::Local { home }) =
            job.record.as_ref().and_then(|record| record.access.as_ref())
            && job.destroy.is_some()
            && home == self.home().root()
        {
            return Err(wrong_home_error(home));
        }

        // If no data is to be kept, a cluster that has disappeared need not agree.
        let may_be_gone = job.destroy.is_some() && !options.keeps_new_owners;
        let remainder = self.remove_from_cluster(job, client, may_be_gone).await?;
        let Some((request_id, compute_type)) = &job.destroy else { return Ok(summary) };
        let Remainder::Machine { failure } = remainder else {
            close_ports(job).await;
            return Ok(summary);
        };

        self.report_destroying(job);
        match self
            .destroy_from_here(job, *request_id, compute_type, options.cluster, failure)
            .await?
        {
            DestroyResult::Destroyed => close_ports(job).await,
            DestroyResult::NotFound => {
                if let Some(MachineAccess::Local { home }) =
                    job.record.as_ref().and_then(|record| record.access.as_ref())
                {
                    // Without a client, the member has not been evicted either.
                    if client.is_none() && job.evict.is_some() && home.exists() {
                        return Err(wrong_home_error(home));
                    }

                    summary = format!(
                        "evicted; its directory {} was not found in this home directory",
                        home.display()
                    );
                }
            }
            DestroyResult::OfOtherCluster(other) => {
                let reason = format!("it belongs to cluster {other}, not to this one");
                return Err(anyhow!(reason).context("destroy it"));
            }
        }

        if let Some(client) = client {
            let tombstone = job.tombstone(compute_type, wall_clock());
            write_removal(client, name, tombstone_changes(*request_id, &tombstone)).await?;
        }
        Ok(summary)
    }
}

/// Returns the error for a local machine that can only be destroyed from the home directory that
/// created it.
fn wrong_home_error(machine_home: &Path) -> anyhow::Error {
    let error = anyhow!(
        "the machine's directory {} belongs to another raptor home directory",
        machine_home.display()
    );
    error
        .context("destroy it")
        .with_hint("run the command with the home directory (--home) that created the machine")
}

/// Returns why the member of `job` must not be removed: data has arrived on it, or the check has
/// failed. Returns `None` if the member can be removed, or if there is no member or no client.
///
/// The check sends [`RejectData`] again, because a job may start long after its plan was made.
async fn reason_to_keep(job: &DestroyJob, client: Option<&ApiClient>) -> Option<String> {
    let request = RejectData { node: job.evict? };
    client?.call(&request).await.err().map(|error| error.to_string())
}

/// Closes the ports that the services of a local machine have published. The gateway of this host
/// outlives its members.
async fn close_ports(job: &DestroyJob) {
    let Some(record) = &job.record else { return };
    if let (Some(MachineAccess::Local { home }), Some(node)) = (&record.access, record.node) {
        let gateway = GatewayClient::new(&Home::new(home).gateway_directory());
        // Ignore errors, because no gateway runs if no service ever published a port.
        let _ = gateway.put_part(&node.to_string(), &RoutingTablePart::default()).await;
        let _ = gateway.put_tls(&node.to_string(), &GatewayTls::default()).await;
    }
}

/// Returns the current IP addresses of the member `node`, except loopback addresses. The list is
/// empty if they are unknown.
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

/// Writes the `changes` that remove a machine's record. Succeeds if the cluster is gone, because
/// the record is then gone too.
async fn write_removal(client: &ApiClient, name: &str, changes: Vec<FieldChange>) -> Result<()> {
    let note = format!("machine {name} removed");
    match client.write_document(&WriteRequest { note, changes }).await {
        Ok(()) => Ok(()),
        Err(error) if error.is_agent_gone() => Ok(()),
        Err(error) => Err(anyhow!(error).context("remove its record")),
    }
}

/// Returns whether the member `node` can be assumed to have the latest document, and so to know
/// that the scaling rules are stopped. That is the case if it is alive, or is no longer listed.
async fn has_latest_document(client: &ApiClient, node: NodeId) -> bool {
    let Ok(members) = client.members().await else { return false };
    let member = members.iter().find(|member| member.id == node);
    member.is_none_or(|member| member.status == Status::Alive)
}

/// Returns whether the member `node` has left the cluster by itself, as it does after
/// `raptor clean`.
async fn has_left(client: Option<&ApiClient>, node: Option<NodeId>) -> bool {
    let Some(client) = client else { return false };
    let members = client.members().await.unwrap_or_default();
    members.iter().any(|member| Some(member.id) == node && member.status == Status::Left)
}

/// Returns the error for a machine that stays a member because raptor could not be uninstalled. The
/// cluster is kept until raptor is gone from all its machines, so that `destroy --all` can be
/// repeated.
fn still_member_error(reason: &str) -> anyhow::Error {
    let hint = "run `raptor destroy --all` again once the machine is reachable, or after running `sudo raptor \
         clean` there; if it is gone for good, add --force";
    anyhow!(reason.to_owned()).context("uninstall raptor").with_hint(hint)
}

/// Returns the error for a machine that was evicted, but still has raptor installed.
fn still_installed_error(reason: &str) -> anyhow::Error {
    let hint = "it is evicted, but raptor is still installed: run `sudo raptor clean` there";
    anyhow!(reason.to_owned()).context("uninstall raptor").with_hint(hint)
}

/// Returns the error for an unreachable member that has not learned that its cluster is being
/// destroyed, and so may still create machines for the scaling rules. The member stays in the
/// document, so that it finds out when it is reachable again.
fn unaware_of_removal_error(remains: &UninstallError) -> anyhow::Error {
    let reason = match remains {
        UninstallError::Raptor(reason) => reason.as_str(),
        UninstallError::OtherMachine => "another machine now has its address",
    };
    let reason =
        format!("it is unreachable ({reason}); it may still follow the rules and create machines");
    anyhow!(reason).context("tell it that the cluster is being destroyed").with_hint(
        "run `raptor destroy --all` again once the machine is reachable, or run `sudo raptor clean` \
         there; if it is gone for good, add --force",
    )
}

/// The time between two checks whether an agent that uninstalls itself has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The time allowed for deleting the files after the agent has exited.
const REMOVAL_TIME: Duration = Duration::from_secs(1);
#[cfg(test)]
mod tests;
