//! Creates the machines of a plan in parallel. Each machine request is recorded first. If there is no cluster
//! yet, one of the machines bootstraps it, and the others wait and join it.
//!
//! A new machine may only be able to reach others of its batch, so it keeps waiting while any are in
//! progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::{ApiClient, WriteRequest, fields};
use raptor_model::{
    ClusterId, FieldChange, Genesis, JumpHosts, Labels, MachineAccess, MachineRecord,
    MachineRecords, Member, Name, NodeId, Plan, PlanAction, RequestId, Role, SshDestination,
    Timestamp, Tombstone,
};
use raptor_planner::machines::ADOPTED;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use crate::compute::Driver;
use crate::executor::batching_client::batching;
use crate::executor::machine_records::joined_changes;
use crate::executor::pending_cluster::PendingCluster;
use crate::executor::programs::Programs;
use crate::executor::{self, MachineExecutor, WithHint, failed_requests};
use crate::provision::Rollback;
use crate::recovery_key;

pub struct BatchReport {
    /// One outcome per job, in the order of the jobs.
    pub outcomes: Vec<MachineOutcome>,
    /// The cluster's genesis, as the cluster reports it to non-members.
    pub genesis: Option<Genesis>,
    /// The members afterwards; `None` if the cluster could not be asked.
    pub members: Option<Vec<Member>>,
    /// Warnings for the user, as sentences.
    pub notes: Vec<String>,
    pub client: Option<ApiClient>,
}

pub(super) struct BatchContext {
    pub(super) executor: MachineExecutor,
    /// Always known, except when machines are only provisioned and there is no cluster.
    pub(super) cluster_id: ClusterId,
    pub(super) founding: Option<PendingCluster>,
    pub(super) computes: BTreeMap<String, Arc<dyn Driver>>,
    pub(super) gate: BootstrapGate,
    pub(super) permits: Arc<Semaphore>,
    pub(super) in_flight: InFlight,
    pub(super) programs: Programs,
}

impl MachineExecutor {
    /// Creates or adds the machines of `jobs`. Without a `client`, one of them bootstraps the cluster. An
    /// error means that nothing has been done.
    ///
    /// After a bootstrap, call [`PendingCluster::forget`] once the cluster's endpoints are saved.
    pub async fn build(
        &self,
        mut jobs: Vec<MachineToAdd>,
        client: Option<ApiClient>,
    ) -> Result<BatchReport> {
        let computes = self.computes(&jobs)?;
        set_scopes(&mut jobs, &computes).await;
        let (cluster_id, founding, makes_key) = if let Some(client) = &client {
            (cluster_of(client).await?, None, false)
        } else {
            let (founding, makes_key) = self.begin_founding(&jobs)?;
            (founding.cluster_id(), Some(founding), makes_key)
        };
        if let Some(client) = &client {
            write_requests(client, &jobs).await?;
        }
        let founder = founding.as_ref().and_then(|founding| reserved_founder(founding, &jobs));
        let batch = Arc::new(BatchContext {
            executor: self.clone(),
            cluster_id,
            founding,
            computes,
            gate: BootstrapGate::new(client),
            permits: Arc::new(Semaphore::new(self.settings().concurrent.max(1))),
            in_flight: InFlight::default(),
            programs: Programs::default(),
        });
        if founder.is_some() {
            batch.gate.try_lead();
        }
        let requests: MachineRecords =
            requested(&jobs).map(|job| (job.request_id, job.record.clone())).collect();
        let work = run_all(&batch, jobs, founder);
        let mut outcomes = failed_requests::renewing(&batch.gate, &requests, work).await;
        let client = batch.gate.client();
        if let Some(client) = &client {
            failed_requests::settle(client, &requests, &mut outcomes).await;
        }
        // A new member has already written its own SSH key when it reported its drivers.
        let (mut genesis, mut members, mut notes) = (None, None, Vec::new());
        if let (Some(client), None) = (&client, self.settings().member) {
            let results = tokio::join!(
                self.publish(&batch, client),
                async { client.status().await.map(|status| status.genesis) },
                client.members()
            );
            (notes, genesis, members) = (results.0, results.1.ok(), results.2.ok());
        }
        let earlier = batch.founding.iter().flat_map(|founding| &founding.machines);
        let earlier =
            earlier.filter(|(id, it)| !requests.contains_key(*id) && it.is_meant_to_join());
        notes.extend(earlier.map(|(_, record)| {
            let name = &record.name;
            format!(
                "{name} of an earlier attempt may still exist; `raptor destroy {name}` removes it"
            )
        }));
        let has_founded = client.is_some() && batch.founding.is_some();
        if !has_founded && (client.is_some() || self.settle_pending(&mut outcomes)) {
            PendingCluster::forget(self.home(), self.cluster());
            // An existing recovery key may still open backups.
            if client.is_none() && makes_key {
                recovery_key::forget(self.home(), cluster_id);
            }
        }
        Ok(BatchReport { outcomes, genesis, members, notes, client })
    }

    /// Writes what the members need from this computer into the document. A failure does not stop the batch:
    /// it is returned as a sentence.
    async fn publish(&self, batch: &BatchContext, client: &ApiClient) -> Vec<String> {
        let mut notes = Vec::new();
        if let Err(error) = self.publish_proof(batch.cluster_id, client).await {
            notes.push(format!("members cannot sign backups: {}", executor::error_cause(&error)));
        }
        if let Err(error) = batch.programs.share(self.home(), client).await {
            let cause = executor::error_text(&error);
            notes.push(format!("the members did not get raptor for the other processor: {cause}"));
        }
        for compute_type in batch.computes.keys() {
            if let Err(error) = self.publish_key(compute_type, client).await {
                let cause = executor::error_cause(&error);
                notes.push(format!(
                    "other members cannot log in to new {compute_type} machines: {cause}"
                ));
            }
        }
        notes
    }

    pub(super) fn computes(
        &self,
        jobs: &[MachineToAdd],
    ) -> Result<BTreeMap<String, Arc<dyn Driver>>> {
        let mut computes = BTreeMap::new();
        for job in jobs.iter().filter(|job| job.origin == MachineSource::Created) {
            let name = &job.record.compute_type;
            if !computes.contains_key(name) {
                computes.insert(name.clone(), self.compute(name)?);
            }
        }
        Ok(computes)
    }

    /// Records the machine requests in this home, or resumes an interrupted bootstrap. The flag is true if a
    /// new recovery key was created.
    fn begin_founding(&self, jobs: &[MachineToAdd]) -> Result<(PendingCluster, bool)> {
        const STEP: &str = "record the machine requests";
        let earlier = PendingCluster::load(self.home(), self.cluster()).context(STEP)?;
        let mut founding = match earlier {
            Some(earlier) => earlier,
            None => PendingCluster::new(self.cluster().clone()).context(STEP)?,
        };
        founding.machines.extend(requested(jobs).map(|job| (job.request_id, job.record.clone())));
        let save = |founding: &PendingCluster| {
            let saved = founding.save(self.home()).context(STEP);
            saved.map_err(|error| error.with_hint("choose another home folder with --home DIR"))
        };
        save(&founding)?;
        let makes_key = !self.home().recovery_file(founding.cluster_id()).exists();
        let recovery = recovery_key::ensure(self.home(), founding.cluster_id(), self.cluster());
        let recovery = recovery.context("create the recovery key")?;
        founding.recovery = Some(recovery.to_string());
        save(&founding)?;
        Ok((founding, makes_key))
    }
}

/// Records for each new machine from which members its instance is visible.
async fn set_scopes(jobs: &mut [MachineToAdd], computes: &BTreeMap<String, Arc<dyn Driver>>) {
    for (name, compute) in computes {
        let mut made = jobs.iter_mut().filter(|job| {
            job.record.compute_type == *name
                && job.origin == MachineSource::Created
                && job.record.lifecycle.driver_scope.is_none()
        });
        let Some(first) = made.next() else { continue };
        // If the driver cannot tell, creating the machine fails soon enough.
        let Ok(scope) = compute.scope().await else { continue };
        for job in std::iter::once(first).chain(made) {
            job.record.lifecycle.driver_scope = Some(scope.clone());
        }
    }
}

/// The machine that must bootstrap the cluster. After an interruption it is the one from the last attempt.
/// Among existing machines it is the first on the command line, so a repeated command picks the same one.
/// Among new machines it is the first that is ready, so that nobody waits for a slow one.
fn reserved_founder(founding: &PendingCluster, jobs: &[MachineToAdd]) -> Option<usize> {
    let mut joining = jobs.iter().filter(|job| job.join);
    if founding.founder.is_none() && joining.all(|job| job.origin == MachineSource::Created) {
        return None;
    }
    let earlier = jobs.iter().position(|job| job.join && founding.founder == Some(job.request_id));
    earlier.or_else(|| jobs.iter().position(|job| job.join))
}

async fn run_all(
    batch: &Arc<BatchContext>,
    jobs: Vec<MachineToAdd>,
    founder: Option<usize>,
) -> Vec<MachineOutcome> {
    // The others wait for the first machine, so it must not wait for a permit behind them.
    let mut first = founder.and_then(|_| Arc::clone(&batch.permits).try_acquire_owned().ok());
    let mut tasks = JoinSet::new();
    for (index, job) in jobs.into_iter().enumerate() {
        let batch = Arc::clone(batch);
        let is_founder = founder == Some(index);
        let permit = first.take_if(|_| is_founder);
        let mut slot = batch.in_flight.enter();
        slot.permit = permit;
        tasks.spawn(async move { (index, batch.run(job, is_founder, slot).await) });
    }
    let mut outcomes: Vec<(usize, MachineOutcome)> = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        match joined {
            Ok(outcome) => outcomes.push(outcome),
            Err(error) => {
                tracing::error!(%error, "a task of the batch panicked");
                batch.gate.close("the task of another machine panicked");
            }
        }
    }
    outcomes.sort_by_key(|(index, _)| *index);
    outcomes.into_iter().map(|(_, outcome)| outcome).collect()
}

async fn cluster_of(client: &ApiClient) -> Result<ClusterId> {
    let id = client.field(&fields::cluster_id()).await.context("ask the cluster")?;
    id.context("its document has no cluster id").context("ask the cluster")
}

/// Jobs whose machine request must be recorded before the driver is called. An existing machine cannot be
/// lost, so its record is written later, when its name is known.
fn requested(jobs: &[MachineToAdd]) -> impl Iterator<Item = &MachineToAdd> {
    jobs.iter().filter(|job| job.origin == MachineSource::Created && !job.is_recorded)
}

pub(super) fn request_changes(request_id: RequestId, record: &MachineRecord) -> FieldChange {
    fields::machine(request_id).set(record)
}

pub(super) fn tombstone_changes(request_id: RequestId, tombstone: &Tombstone) -> Vec<FieldChange> {
    vec![
        fields::tombstones().entry(&request_id).set(tombstone),
        fields::machine(request_id).unset(),
    ]
}

async fn write_requests(client: &ApiClient, jobs: &[MachineToAdd]) -> Result<()> {
    let changes: Vec<FieldChange> =
        requested(jobs).map(|job| request_changes(job.request_id, &job.record)).collect();
    if changes.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = requested(jobs).map(|job| job.record.name.as_str()).collect();
    write(client, &format!("request {}", names.join(", ")), changes).await
}

/// Records a machine that has joined.
pub(super) async fn write_joined(
    client: &ApiClient,
    note: &str,
    job: &MachineToAdd,
    record: &MachineRecord,
) -> Result<()> {
    let mut known = MachineRecords::new();
    if job.origin != MachineSource::Created {
        known = client.machines().await.context("look for its record")?;
    }
    write(client, note, joined_changes(job, record, &known)).await
}

pub(super) async fn write(client: &ApiClient, note: &str, changes: Vec<FieldChange>) -> Result<()> {
    let request = WriteRequest { note: note.to_owned(), changes };
    client.write(&request).await.context("write to the document")
}

#[derive(Clone)]
enum BootstrapState {
    /// One machine is bootstrapping the cluster.
    Founding,
    /// Nobody is bootstrapping the cluster, or the attempt failed. The next machine that is ready does it.
    Vacant,
    Open(ApiClient),
    Closed(String),
}

/// Shared by the machines of one batch.
pub(super) struct BootstrapGate {
    state: watch::Sender<BootstrapState>,
}

pub(super) enum JoinMode {
    Existing(ApiClient),
    /// It bootstraps the cluster while the others wait.
    Found,
}

impl BootstrapGate {
    /// With a `client` the cluster exists; without one, a machine of the batch must bootstrap it.
    pub(super) fn new(client: Option<ApiClient>) -> Self {
        let state =
            client.map_or(BootstrapState::Vacant, |client| BootstrapState::Open(batching(client)));
        Self { state: watch::Sender::new(state) }
    }

    /// Returns true if the caller must bootstrap the cluster.
    pub(super) fn try_lead(&self) -> bool {
        self.exchange(|state| matches!(state, BootstrapState::Vacant), BootstrapState::Founding)
    }

    /// Waits until the cluster exists or the caller must bootstrap it.
    pub(super) async fn enter(&self) -> Result<JoinMode> {
        let failed = |why: &str| Err(anyhow!("{why}").context("join the cluster"));
        let mut states = self.state.subscribe();
        loop {
            let seen = states.wait_for(|state| !matches!(state, BootstrapState::Founding)).await;
            match seen.as_deref() {
                Ok(BootstrapState::Open(client)) => {
                    return Ok(JoinMode::Existing(client.clone()));
                }
                Ok(BootstrapState::Closed(why)) => return failed(why),
                Ok(BootstrapState::Vacant | BootstrapState::Founding) => {}
                Err(_) => return failed("there is no cluster"),
            }
            drop(seen);
            if self.try_lead() {
                return Ok(JoinMode::Found);
            }
        }
    }

    pub(super) fn open(&self, client: ApiClient) {
        self.state.send_replace(BootstrapState::Open(batching(client)));
    }

    /// Bootstrapping failed; another machine may try.
    pub(super) fn resign(&self) {
        self.exchange(|state| matches!(state, BootstrapState::Founding), BootstrapState::Vacant);
    }

    /// Makes all waiting machines fail with `why`.
    pub(super) fn close(&self, why: &str) {
        self.exchange(
            |state| matches!(state, BootstrapState::Founding | BootstrapState::Vacant),
            BootstrapState::Closed(why.to_owned()),
        );
    }

    pub(super) fn client(&self) -> Option<ApiClient> {
        match &*self.state.borrow() {
            BootstrapState::Open(client) => Some(client.clone()),
            _ => None,
        }
    }

    fn exchange(&self, from: impl Fn(&BootstrapState) -> bool, to: BootstrapState) -> bool {
        self.state.send_if_modified(|state| {
            let takes = from(state);
            if takes {
                *state = to;
            }
            takes
        })
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct InFlight(Arc<AtomicUsize>);

impl InFlight {
    /// Counts one machine until the returned guard is dropped.
    pub(super) fn enter(&self) -> InFlightGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        InFlightGuard { in_flight: self.clone(), permit: None }
    }

    /// True while any machine is in progress or queued.
    pub(super) fn is_working(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// One machine in progress. It is dropped when the machine only waits for the members.
#[derive(Debug)]
pub(super) struct InFlightGuard {
    in_flight: InFlight,
    /// Limits how many machines are handled at the same time.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.in_flight.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::struct_excessive_bools)] // Each says one thing that holds or not, in any mixture.
pub struct MachineToAdd {
    pub request_id: RequestId,
    pub record: MachineRecord,
    /// True if the user chose the name. Otherwise the machine takes the name of its host.
    pub is_named: bool,
    pub origin: MachineSource,
    /// True if the machine was already recorded in the document. A rollback must then leave the record and the
    /// machine alone.
    pub is_recorded: bool,
    pub provision: bool,
    pub join: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum MachineSource {
    /// The driver of its compute type creates it.
    Created,
    ExistingHost {
        destination: SshDestination,
        via: Option<JumpHosts>,
    },
}

impl MachineToAdd {
    /// The SSH host keys that the document lists for the machine.
    pub fn host_keys(&self) -> &[String] {
        match &self.record.access {
            Some(MachineAccess::Ssh { host_keys, .. }) => host_keys,
            _ => &[],
        }
    }

    pub fn title(&self) -> String {
        match &self.origin {
            MachineSource::ExistingHost { destination, .. } if !self.is_named => {
                destination.to_string()
            }
            _ => self.record.name.to_string(),
        }
    }
}

/// Turns a plan into jobs: each `Create` together with the `Slave` step of the same request, and the
/// remaining `Slave` steps. `known` are the machines of the cluster; their recorded SSH host keys are
/// required.
pub fn machine_jobs(plan: &Plan, known: &MachineRecords, now: Timestamp) -> Vec<MachineToAdd> {
    let jobs = plan.steps.iter().filter_map(|step| machine_job(plan, &step.action, now));
    let mut jobs: Vec<MachineToAdd> = jobs.collect();
    for job in &mut jobs {
        let record = known.get(&job.request_id).and_then(|record| record.access.as_ref());
        if let (
            Some(MachineAccess::Ssh { host_keys, identity_file, .. }),
            Some(MachineAccess::Ssh { host_keys: known, identity_file: used, .. }),
        ) = (&mut job.record.access, record)
        {
            host_keys.clone_from(known);
            identity_file.clone_from(used);
        }
    }
    jobs
}

fn machine_job(plan: &Plan, action: &PlanAction, now: Timestamp) -> Option<MachineToAdd> {
    match action {
        PlanAction::Create { request_id, name, compute_type, server_type, labels, ttl_ms } => {
            let slaved = plan.steps.iter().find_map(|step| match step.action {
                PlanAction::Slave { request_id: of, role, provision, join, .. }
                    if of == *request_id =>
                {
                    Some((role, provision, join))
                }
                _ => None,
            });
            let (role, provision, join) = slaved.unwrap_or_default();
            let mut record = record(name, compute_type, server_type, labels, role, now, join);
            record.lifecycle.expires_at = ttl_ms.map(|ttl| now.after(Duration::from_millis(ttl)));
            let origin = MachineSource::Created;
            Some(MachineToAdd {
                request_id: *request_id,
                record,
                is_named: true,
                origin,
                is_recorded: false,
                provision,
                join,
            })
        }
        PlanAction::Slave {
            request_id,
            name,
            destination: Some(destination),
            via,
            server_type,
            labels,
            role,
            provision,
            join,
        } => {
            let called = name.clone().unwrap_or_else(|| Name::from_hostname(&destination.host));
            let mut record = record(&called, ADOPTED, server_type, labels, *role, now, *join);
            record.access = Some(MachineAccess::Ssh {
                destination: destination.clone(),
                via: via.clone(),
                identity_file: None,
                host_keys: Vec::new(),
            });
            Some(MachineToAdd {
                request_id: *request_id,
                record,
                is_named: name.is_some(),
                origin: MachineSource::ExistingHost {
                    destination: destination.clone(),
                    via: via.clone(),
                },
                is_recorded: false,
                provision: *provision,
                join: *join,
            })
        }
        _ => None,
    }
}

fn record(
    name: &Name,
    compute_type: &str,
    server_type: &str,
    labels: &Labels,
    role: Role,
    now: Timestamp,
    join: bool,
) -> MachineRecord {
    let mut record = MachineRecord {
        name: name.clone(),
        compute_type: compute_type.to_owned(),
        server_type: server_type.to_owned(),
        labels: labels.clone(),
        role,
        created_at: now,
        machine: None,
        access: None,
        node: None,
        lifecycle: raptor_model::Lifecycle::default(),
        rest: serde_json::Map::default(),
    };
    if !join {
        record.set_meant_to_join(false);
    }
    record
}

#[derive(Debug)]
pub struct MachineOutcome {
    /// Its name, or its SSH destination.
    pub machine: String,
    pub request_id: Option<RequestId>,
    /// True if the machine existed before and was added.
    pub is_adopted: bool,
    pub node: Option<NodeId>,
    pub role: Role,
    pub access: Option<MachineAccess>,
    /// The result in a word or two, such as `joined`, `repaired` or `destroyed`.
    pub summary: String,
    /// Warnings about a machine that succeeded.
    pub notes: Vec<String>,
    pub failure: Option<MachineFailure>,
}

#[derive(Debug)]
pub struct MachineFailure {
    pub error: anyhow::Error,
    pub rollback: Rollback,
}

impl From<anyhow::Error> for MachineFailure {
    fn from(error: anyhow::Error) -> Self {
        Self { error, rollback: Rollback::default() }
    }
}

pub(super) const INTERRUPTED: &str = "interrupted";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn one_other_machine_bootstraps_the_cluster_when_the_first_fails() {
        let gate = Arc::new(BootstrapGate::new(None));
        assert!(gate.try_lead() && !gate.try_lead());
        let wait = || {
            let gate = Arc::clone(&gate);
            tokio::spawn(async move { matches!(gate.enter().await, Ok(JoinMode::Found)) })
        };
        let (one, two) = (wait(), wait());
        gate.resign();
        let (mut one, mut two) = (one, two);
        let (first, other) = tokio::select! {
            first = &mut one => (first, two),
            first = &mut two => (first, one),
        };
        assert!(first.unwrap());
        gate.close("lost");
        assert!(!other.await.unwrap(), "both bootstrap it");
        let Err(failure) = gate.enter().await else { panic!() };
        assert_eq!(failure.root_cause().to_string(), "lost");
    }

    #[test]
    fn work_is_in_flight_until_the_last_guard_is_dropped() {
        let in_flight = InFlight::default();
        let (one, two) = (in_flight.enter(), in_flight.enter());
        drop(one);
        assert!(in_flight.is_working());
        drop(two);
        assert!(!in_flight.is_working());
    }
}
