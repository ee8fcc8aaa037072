//! Creates the machines of a plan in parallel. Each machine request is recorded first. If there is
//! no cluster yet, one of the machines bootstraps it, and the others wait and join it.
//!
//! A new machine may be able to reach only other machines of its batch. Its timeout for joining
//! therefore does not run while any of those are still in progress.

pub mod job;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, anyhow};
use raptor_api::{ApiClient, WriteRequest};
use raptor_model::{
    ClusterId, FieldChange, Genesis, MachineRecord, MachineRecords, Member, RequestId, Tombstone,
};
use raptor_planner::fields;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use crate::compute::Driver;
use crate::executor::batch::job::{MachineOutcome, MachineSource, MachineToAdd};
use crate::executor::batching_client::with_batching;
use crate::executor::binaries::BinaryFinder;
use crate::executor::machine_records::joined_changes;
use crate::executor::pending_cluster::PendingCluster;
use crate::executor::{self, MachineExecutor, WithHint as _, failed_requests};
use crate::recovery_key;

/// The result of adding a batch of machines with [`MachineExecutor::add_machines`].
pub struct BatchReport {
    /// The outcome for each machine, in the order in which the machines were passed in.
    pub outcomes: Vec<MachineOutcome>,
    /// The record of the cluster's founding. `None` if the cluster was unreachable, or if an agent
    /// performed the batch.
    pub genesis: Option<Genesis>,
    /// The members after the batch. `None` if the cluster was unreachable, or if an agent performed
    /// the batch.
    pub members: Option<Vec<Member>>,
    /// Warnings for the user, as sentences.
    pub notes: Vec<String>,
    /// A client for the cluster, which the batch may just have bootstrapped. `None` if there is
    /// still no cluster.
    pub client: Option<ApiClient>,
}

/// The state that all machines of one batch share.
pub(super) struct BatchContext {
    pub(super) executor: MachineExecutor,
    /// The id of the cluster that the machines join. If no cluster exists yet, this is the id that
    /// it will get.
    pub(super) cluster_id: ClusterId,
    /// The cluster that this batch bootstraps, or `None` if the cluster already exists.
    pub(super) pending_cluster: Option<PendingCluster>,
    /// The open drivers, keyed by compute type.
    pub(super) drivers: BTreeMap<String, Arc<dyn Driver>>,
    pub(super) gate: BootstrapGate,
    /// The semaphore that limits how many machines are handled in parallel.
    pub(super) permits: Arc<Semaphore>,
    pub(super) in_flight: InFlightCounter,
    pub(super) binaries: BinaryFinder,
}

impl MachineExecutor {
    /// Creates or adds the machines of `jobs`. Without a `client`, one of them bootstraps the
    /// cluster.
    ///
    /// After a bootstrap, call [`PendingCluster::forget`] once the cluster's endpoints are saved.
    ///
    /// # Errors
    ///
    /// Fails if a driver cannot be opened, or if the machine requests cannot be recorded. No
    /// machine has been created then. The failure of a single machine is not an error: it is in
    /// [`BatchReport::outcomes`].
    pub async fn add_machines(
        &self,
        mut jobs: Vec<MachineToAdd>,
        client: Option<ApiClient>,
    ) -> Result<BatchReport> {
        let drivers = self.open_drivers_for(&jobs)?;
        record_driver_scopes(&mut jobs, &drivers).await;
        let (cluster_id, pending_cluster, created_recovery_key) = if let Some(client) = &client {
            (fetch_cluster_id(client).await?, None, false)
        } else {
            let (pending_cluster, created_recovery_key) = self.prepare_bootstrap(&jobs)?;
            (pending_cluster.cluster_id(), Some(pending_cluster), created_recovery_key)
        };
        if let Some(client) = &client {
            write_requests(client, &jobs).await?;
        }

        let founder = pending_cluster
            .as_ref()
            .and_then(|pending_cluster| reserved_founder(pending_cluster, &jobs));
        let batch = Arc::new(BatchContext {
            executor: self.clone(),
            cluster_id,
            pending_cluster,
            drivers,
            gate: BootstrapGate::new(client),
            permits: Arc::new(Semaphore::new(self.settings().max_parallel.max(1))),
            in_flight: InFlightCounter::default(),
            binaries: BinaryFinder::default(),
        });
        if founder.is_some() {
            batch.gate.try_become_founder();
        }

        let requests: MachineRecords =
            jobs_to_record(&jobs).map(|job| (job.request_id, job.record.clone())).collect();
        let work = run_all(&batch, jobs, founder);
        let mut outcomes = failed_requests::run_while_renewing(&batch.gate, &requests, work).await;
        let client = batch.gate.client();
        if let Some(client) = &client {
            failed_requests::record_failures(client, &requests, &mut outcomes).await;
        }

        // A member skips this: it has already published its SSH key when it reported its drivers.
        let mut genesis = None;
        let mut members = None;
        let mut notes = Vec::new();
        if let Some(client) = &client
            && self.settings().member.is_none()
        {
            let (warnings, genesis_result, members_result) = tokio::join!(
                self.publish(&batch, client),
                async { client.status().await.map(|status| status.genesis) },
                client.members()
            );
            notes = warnings;
            genesis = genesis_result.ok();
            members = members_result.ok();
        }

        for (request_id, record) in
            batch.pending_cluster.iter().flat_map(|pending| &pending.machines)
        {
            if !requests.contains_key(request_id) && record.is_meant_to_join() {
                let name = &record.name;
                notes.push(format!(
                    "{name} may still exist from an earlier attempt; run `raptor destroy {name}` to remove it"
                ));
            }
        }

        let has_founded = client.is_some() && batch.pending_cluster.is_some();
        if !has_founded && (client.is_some() || self.record_pending_failures(&mut outcomes)) {
            PendingCluster::forget(self.home(), self.cluster());
            // Keep a recovery key that existed before, because it may still decrypt backups.
            if client.is_none() && created_recovery_key {
                recovery_key::forget(self.home(), cluster_id);
            }
        }
        Ok(BatchReport { outcomes, genesis, members, notes, client })
    }

    /// Shares with the cluster what only this host has: the key for signing backups, binaries for
    /// other architectures, and its public SSH key. Returns a warning for each part that failed.
    async fn publish(&self, batch: &BatchContext, client: &ApiClient) -> Vec<String> {
        let mut notes = Vec::new();
        if let Err(error) = self.publish_backup_signing_key(batch.cluster_id, client).await {
            notes.push(format!("members cannot sign backups: {}", executor::error_cause(&error)));
        }
        if let Err(error) = batch.binaries.upload_as_artefacts(self.home(), client).await {
            let cause = executor::error_text(&error);
            notes.push(format!(
                "the members did not receive the raptor binary for the other architecture: {cause}"
            ));
        }
        for compute_type in batch.drivers.keys() {
            if let Err(error) = self.publish_key(compute_type, client).await {
                let cause = executor::error_cause(&error);
                notes.push(format!(
                    "other members cannot log in to new {compute_type} machines: {cause}"
                ));
            }
        }
        notes
    }

    /// Opens the drivers for those `jobs` that create a machine. Returns them keyed by compute
    /// type.
    pub(super) fn open_drivers_for(
        &self,
        jobs: &[MachineToAdd],
    ) -> Result<BTreeMap<String, Arc<dyn Driver>>> {
        let mut drivers = BTreeMap::new();
        for job in jobs.iter().filter(|job| job.origin == MachineSource::Created) {
            let name = &job.record.compute_type;
            if !drivers.contains_key(name) {
                drivers.insert(name.clone(), self.driver(name)?);
            }
        }
        Ok(drivers)
    }

    /// Records the machine requests for a new cluster in the home directory, or resumes an
    /// interrupted bootstrap. Returns the pending cluster, and whether a new recovery key was
    /// created for it.
    fn prepare_bootstrap(&self, jobs: &[MachineToAdd]) -> Result<(PendingCluster, bool)> {
        const STEP: &str = "record the machine requests";
        let earlier = PendingCluster::load(self.home(), self.cluster()).context(STEP)?;
        let mut pending_cluster = match earlier {
            Some(earlier) => earlier,
            None => PendingCluster::new(self.cluster().clone()).context(STEP)?,
        };

        pending_cluster
            .machines
            .extend(jobs_to_record(jobs).map(|job| (job.request_id, job.record.clone())));
        let save = |pending_cluster: &PendingCluster| {
            let saved = pending_cluster.save(self.home()).context(STEP);
            saved.map_err(|error| error.with_hint("choose another home directory with --home DIR"))
        };
        save(&pending_cluster)?;

        let created_recovery_key =
            !self.home().recovery_key_file(pending_cluster.cluster_id()).exists();
        let recovery =
            recovery_key::ensure(self.home(), pending_cluster.cluster_id(), self.cluster());
        let recovery = recovery.context("create the recovery key")?;
        pending_cluster.recovery = Some(recovery.to_string());
        save(&pending_cluster)?;
        Ok((pending_cluster, created_recovery_key))
    }
}

/// Stores in each new machine's record which host or cloud account its driver uses (see
/// [`Driver::scope`]). That tells which members can see the machine through their own driver.
async fn record_driver_scopes(
    jobs: &mut [MachineToAdd],
    drivers: &BTreeMap<String, Arc<dyn Driver>>,
) {
    for (name, compute) in drivers {
        let mut unscoped = jobs.iter_mut().filter(|job| {
            job.record.compute_type == *name
                && job.origin == MachineSource::Created
                && job.record.lifecycle.driver_scope.is_none()
        });
        let Some(first) = unscoped.next() else { continue };
        // Ignore the error, because creating the machine will report the same problem.
        let Ok(scope) = compute.scope().await else { continue };
        for job in std::iter::once(first).chain(unscoped) {
            job.record.lifecycle.driver_scope = Some(scope.clone());
        }
    }
}

/// Returns the index of the job whose machine must bootstrap the cluster, or `None` if whichever
/// machine is ready first may do so.
///
/// After an interruption, the machine of the last attempt is chosen again. If existing machines are
/// added, the first job is chosen, so that a repeated command picks the same machine. If all
/// machines are newly created, none is chosen in advance, so that nobody waits for a slow machine.
fn reserved_founder(pending_cluster: &PendingCluster, jobs: &[MachineToAdd]) -> Option<usize> {
    let mut joining = jobs.iter().filter(|job| job.join);
    if pending_cluster.founder.is_none() && joining.all(|job| job.origin == MachineSource::Created)
    {
        return None;
    }
    let earlier =
        jobs.iter().position(|job| job.join && pending_cluster.founder == Some(job.request_id));
    earlier.or_else(|| jobs.iter().position(|job| job.join))
}

/// Runs each job in its own task, and returns the outcomes in the order of the jobs. `founder` is
/// the index of the job that bootstraps the cluster.
async fn run_all(
    batch: &Arc<BatchContext>,
    jobs: Vec<MachineToAdd>,
    founder: Option<usize>,
) -> Vec<MachineOutcome> {
    // The other machines wait for the founder, so the founder must not queue for a permit behind
    // them.
    let mut founder_permit = None;
    if founder.is_some() {
        founder_permit = Arc::clone(&batch.permits).try_acquire_owned().ok();
    }

    let mut tasks = JoinSet::new();
    for (index, job) in jobs.into_iter().enumerate() {
        let batch = Arc::clone(batch);
        let is_founder = founder == Some(index);
        let permit = if is_founder { founder_permit.take() } else { None };
        let mut guard = batch.in_flight.enter();
        guard.permit = permit;
        tasks
            .spawn(async move { (index, batch.set_up_or_roll_back(job, is_founder, guard).await) });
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

async fn fetch_cluster_id(client: &ApiClient) -> Result<ClusterId> {
    let id = client.field(&fields::cluster_id()).await.context("query the cluster")?;
    id.context("its document has no cluster id").context("query the cluster")
}

/// Returns the jobs that create a machine and whose request is not recorded yet. The request must
/// be recorded before the driver is called, so that a crash cannot leave an unknown machine behind.
///
/// An existing machine has no such risk, so its record is written later, when its name is known.
fn jobs_to_record(jobs: &[MachineToAdd]) -> impl Iterator<Item = &MachineToAdd> {
    jobs.iter().filter(|job| job.origin == MachineSource::Created && !job.is_recorded)
}

/// Returns the document change that writes the whole record of a machine.
pub(super) fn record_change(request_id: RequestId, record: &MachineRecord) -> FieldChange {
    fields::machine(request_id).set(record)
}

/// Returns the document changes that replace the record of a machine with its tombstone.
pub(super) fn tombstone_changes(request_id: RequestId, tombstone: &Tombstone) -> Vec<FieldChange> {
    vec![
        fields::tombstones().entry(&request_id).set(tombstone),
        fields::machine(request_id).unset(),
    ]
}

async fn write_requests(client: &ApiClient, jobs: &[MachineToAdd]) -> Result<()> {
    let changes: Vec<FieldChange> =
        jobs_to_record(jobs).map(|job| record_change(job.request_id, &job.record)).collect();
    if changes.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = jobs_to_record(jobs).map(|job| job.record.name.as_str()).collect();
    write_document_changes(client, &format!("request {}", names.join(", ")), changes).await
}

/// Writes the record of a machine that has joined to the document.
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
    write_document_changes(client, note, joined_changes(job, record, &known)).await
}

/// Applies `changes` to the cluster's document. `note` describes them in the history.
pub(super) async fn write_document_changes(
    client: &ApiClient,
    note: &str,
    changes: Vec<FieldChange>,
) -> Result<()> {
    let request = WriteRequest { note: note.to_owned(), changes };
    client.write_document(&request).await.context("write to the document")
}

/// How far a batch has got with bootstrapping its cluster.
#[derive(Clone)]
enum BootstrapState {
    /// One machine is bootstrapping the cluster.
    Bootstrapping,
    /// Nobody is bootstrapping the cluster, or the attempt failed. The next machine that is ready
    /// does it.
    Vacant,
    /// The cluster exists, and this client reaches it.
    Open(ApiClient),
    /// The cluster will never exist, for the given reason.
    Closed(String),
}

/// The gate at which the machines of a batch wait until the cluster exists. It lets one machine at
/// a time try to bootstrap the cluster.
pub(super) struct BootstrapGate {
    state: watch::Sender<BootstrapState>,
}

/// How a machine becomes a member.
pub(super) enum JoinMode {
    /// The machine joins the cluster that this client reaches.
    Existing(ApiClient),
    /// The machine bootstraps the cluster while the other machines wait.
    Bootstrap,
}

impl BootstrapGate {
    /// Creates a gate that is open if there is a `client`. Without a client, a machine of the batch
    /// must bootstrap the cluster.
    pub(super) fn new(client: Option<ApiClient>) -> Self {
        let state = client
            .map_or(BootstrapState::Vacant, |client| BootstrapState::Open(with_batching(client)));
        Self { state: watch::Sender::new(state) }
    }

    /// Tries to become the machine that bootstraps the cluster. Returns `false` if another machine
    /// is doing that, or if no bootstrap is needed or possible any more.
    pub(super) fn try_become_founder(&self) -> bool {
        self.transition(
            |state| matches!(state, BootstrapState::Vacant),
            BootstrapState::Bootstrapping,
        )
    }

    /// Waits until the cluster exists or the caller must bootstrap it.
    pub(super) async fn enter(&self) -> Result<JoinMode> {
        let failed = |reason: &str| Err(anyhow!("{reason}").context("join the cluster"));
        let mut states = self.state.subscribe();
        loop {
            let seen =
                states.wait_for(|state| !matches!(state, BootstrapState::Bootstrapping)).await;
            match seen.as_deref() {
                Ok(BootstrapState::Open(client)) => {
                    return Ok(JoinMode::Existing(client.clone()));
                }
                Ok(BootstrapState::Closed(reason)) => return failed(reason),
                Ok(BootstrapState::Vacant | BootstrapState::Bootstrapping) => {}
                Err(_) => return failed("there is no cluster"),
            }

            drop(seen);
            if self.try_become_founder() {
                return Ok(JoinMode::Bootstrap);
            }
        }
    }

    /// Announces that the cluster exists, so that the waiting machines join it through `client`.
    pub(super) fn open(&self, client: ApiClient) {
        self.state.send_replace(BootstrapState::Open(with_batching(client)));
    }

    /// Reports that bootstrapping has failed, so that another machine may try.
    pub(super) fn resign_as_founder(&self) {
        self.transition(
            |state| matches!(state, BootstrapState::Bootstrapping),
            BootstrapState::Vacant,
        );
    }

    /// Makes all waiting machines fail with `reason`. Does nothing if the cluster already exists.
    pub(super) fn close(&self, reason: &str) {
        self.transition(
            |state| matches!(state, BootstrapState::Bootstrapping | BootstrapState::Vacant),
            BootstrapState::Closed(reason.to_owned()),
        );
    }

    /// Returns a client for the cluster, or `None` if the cluster does not exist yet.
    pub(super) fn client(&self) -> Option<ApiClient> {
        match &*self.state.borrow() {
            BootstrapState::Open(client) => Some(client.clone()),
            _ => None,
        }
    }

    /// Sets the state to `to` if the current state satisfies `from`. Returns whether it did.
    fn transition(&self, from: impl Fn(&BootstrapState) -> bool, to: BootstrapState) -> bool {
        self.state.send_if_modified(|state| {
            let is_allowed = from(state);
            if is_allowed {
                *state = to;
            }
            is_allowed
        })
    }
}

/// A shared count of the machines of a batch that are queued or being set up.
#[derive(Debug, Clone, Default)]
pub(super) struct InFlightCounter(Arc<AtomicUsize>);

impl InFlightCounter {
    /// Counts one machine as in progress until the returned guard is dropped.
    pub(super) fn enter(&self) -> InFlightGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        InFlightGuard { in_flight: self.clone(), permit: None }
    }

    /// Returns whether any machine is queued or being set up.
    pub(super) fn is_working(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// A guard that counts one machine of a batch as in progress. It is dropped once the machine is set
/// up, and only has to wait until the members see it.
#[derive(Debug)]
pub(super) struct InFlightGuard {
    in_flight: InFlightCounter,
    /// The machine's share of the limit on parallel work, or `None` while the machine is queued.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.in_flight.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn one_other_machine_bootstraps_the_cluster_when_the_first_fails() {
        let gate = Arc::new(BootstrapGate::new(None));
        assert!(gate.try_become_founder() && !gate.try_become_founder());
        let wait = || {
            let gate = Arc::clone(&gate);
            tokio::spawn(async move { matches!(gate.enter().await, Ok(JoinMode::Bootstrap)) })
        };
        let mut one = wait();
        let mut two = wait();
        gate.resign_as_founder();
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
        let in_flight = InFlightCounter::default();
        let one = in_flight.enter();
        let two = in_flight.enter();
        drop(one);
        assert!(in_flight.is_working());
        drop(two);
        assert!(!in_flight.is_working());
    }
}
