//! Executes a fleet plan as a state machine that chooses each step from the outcome of the previous
//! step. It does no I/O: the agent runs the steps.
//!
//! The executor remembers only the steps in progress. Everything else is in the document or known
//! to the drivers, so a restarted member can continue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::removal_order::OrderedRemoval;
use raptor_model::time::backoff;
use raptor_model::{MachineRecord, Moment, Name, NodeId, PlanAction, RequestId, Status};

use crate::machines::fleet::change_set::{ChangeSet, DocumentEdit};
use crate::machines::fleet::orders::RemovalKey;
use crate::machines::fleet::plan::{FleetAction, FleetPlan};
use crate::machines::fleet::view::FleetView;
use crate::services::evacuation::{DiskCheck, UnreachableMember, may_run_unseen};

/// The delay before the first retry of a failed operation.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// The longest delay between two retries of a failed operation.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The maximum number of machines in progress while a command waits for one of them.
const ORDERED_PARALLEL_MAX: usize = 32;

/// An identifier that matches a step with its outcome.
pub type OperationId = u64;

/// A step that the agent must run now.
#[derive(Debug, Clone, PartialEq)]
pub struct Operation {
    /// The id to pass to [`FleetExecutor::record_outcome`] with the outcome.
    pub id: OperationId,
    /// The work to do.
    pub step: FleetStep,
}

/// One unit of I/O that the agent performs for the [`FleetExecutor`].
#[derive(Debug, Clone, PartialEq)]
pub enum FleetStep {
    /// Change the document atomically. The step is done once the change is on disk.
    Write(ChangeSet),
    /// Create the machine of a request. The machine may exist already.
    Create {
        /// The id of the machine to create.
        request_id: RequestId,
        /// The machine's record when the work began.
        record: Box<MachineRecord>,
    },
    /// Provision the machine, install an agent, let it join, and wait until members see it.
    Enter {
        /// The id of the machine to provision.
        request_id: RequestId,
        /// The machine's record when the work began.
        record: Box<MachineRecord>,
    },
    /// Check a machine's disk, and fail if the disk may contain service data.
    CheckDisk {
        /// The conditions that the disk must meet.
        check: DiskCheck,
        /// The id of the machine to check.
        request_id: RequestId,
        /// The machine's record when the work began.
        record: Box<MachineRecord>,
    },
    /// Evict a member. The member may be gone already.
    Evict {
        /// The member to evict.
        node: NodeId,
        /// The data that prevents the eviction.
        check: EvictionCheck,
    },
    /// Destroy a machine through its driver.
    Destroy {
        /// The id of the machine to destroy.
        request_id: RequestId,
        /// The compute type that the machine was created with.
        compute_type: String,
        /// Whether a command has ordered this. Its operator must learn of a host that is
        /// unreachable, whereas a rule gives such a host up.
        is_ordered: bool,
    },
    /// Destroy the machine on which this member runs.
    End {
        /// The name of this member's machine.
        name: Name,
    },
    /// Probe a machine directly, without the mesh. If its agent responds, send it the members'
    /// addresses, and record the response.
    Visit {
        /// The id of the machine to probe.
        request_id: RequestId,
        /// The machine's record, which says how to reach it.
        record: Box<MachineRecord>,
        /// The change to write if the agent responds.
        answered: ChangeSet,
    },
    /// List the machines of this cluster that a compute type has.
    List {
        /// The compute type whose driver is queried.
        compute_type: String,
    },
}

/// Selects whose service data makes a [`FleetStep::Evict`] step fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionCheck {
    /// No data prevents the eviction, because the machine is gone or has expired.
    Skip,
    /// Only data that the member owns now prevents the eviction. A command has moved the rest.
    NewOwner,
    /// Data on the member prevents the eviction. The machine has passed its disk check, or has
    /// never run as a member.
    Member,
    /// Data on the member, or on a member inside its machine, prevents the eviction. No disk check
    /// was made, so all of those members must respond.
    RunningMachine,
}

/// The result of running a [`FleetStep`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepOutcome {
    /// The step succeeded.
    Done,
    /// The step failed with this error message.
    Failed(String),
}

/// The target of an operation. Each target has at most one operation in flight, and its own
/// backoff.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum OperationKey {
    Machine(RequestId),
    Listing(String),
    Requests,
    /// The eviction for an order, or the write that follows it.
    Order(RemovalKey),
    /// The report of a failure to the command that has ordered a removal.
    Report(RemovalKey),
    /// Any other action, identified by its description.
    Action(String),
}

#[derive(Debug, Clone, Copy, Default)]
struct Backoff {
    failures: u32,
    until: Moment,
}

/// Turns the actions that a [`FleetPlan`] assigns to this member into steps, and retries failures
/// with backoff.
#[derive(Debug, Default)]
pub struct FleetExecutor {
    last_id: OperationId,
    machines_in_progress: BTreeMap<RequestId, MachineOperation>,
    in_flight: BTreeMap<OperationId, OperationKey>,
    /// The machines whose previous step has finished, and whose next step has not been issued yet.
    due: BTreeSet<RequestId>,
    backoffs: BTreeMap<OperationKey, Backoff>,
    /// The operations in flight for which a command waits.
    awaited: BTreeMap<OperationId, RemovalKey>,
    /// The errors that must still be written to the orders of commands.
    unreported: BTreeMap<RemovalKey, String>,
    /// The ordered removals whose machines this member has tried to destroy.
    attempted: BTreeSet<RemovalKey>,
    /// The maximum number of machines that are created or destroyed at the same time.
    max_parallel: usize,
}

impl FleetExecutor {
    /// Creates an executor that works on at most `max_parallel` machines at a time. Zero counts as
    /// one.
    pub fn new(max_parallel: usize) -> Self {
        Self { max_parallel: max_parallel.max(1), ..Self::default() }
    }

    /// Returns the machines that this member is creating or destroying.
    pub fn machines_in_progress(&self) -> BTreeSet<RequestId> {
        self.machines_in_progress.keys().copied().collect()
    }

    /// Returns the earliest future time at which a failed operation may be retried.
    #[cfg(test)]
    fn next_retry(&self, now: Moment) -> Option<Moment> {
        self.backoffs.values().map(|retry| retry.until).filter(|until| *until > now).min()
    }

    /// Returns the steps to run now: the next steps of the work in progress, and the first steps of
    /// the new actions that `plan` assigns to this member.
    pub fn advance(&mut self, now: Moment, view: &FleetView, plan: &FleetPlan) -> Vec<Operation> {
        let mut operations = Vec::new();
        for request_id in std::mem::take(&mut self.due) {
            self.issue_next_step(view, request_id, &mut operations);
        }

        let mut requests = ChangeSet::new("request more machines");
        for planned in plan.actions.iter().filter(|planned| planned.by == view.me) {
            match &planned.action {
                FleetAction::RequestMachine(request) => {
                    requests.push(DocumentEdit::request(request, view.now));
                }
                action => self.start_action(now, view, action, &planned.reason, &mut operations),
            }
        }

        // Only one batch of requests is in flight at a time, because a second batch would not count
        // the first.
        if !requests.is_empty() {
            self.issue_once(
                now,
                OperationKey::Requests,
                || FleetStep::Write(requests),
                &mut operations,
            );
        }
        self.follow_orders(now, view, &mut operations);
        operations
    }

    /// Notes which of the new `operations` a command waits for, and adds the writes that report
    /// earlier failures to their commands.
    fn follow_orders(&mut self, now: Moment, view: &FleetView, operations: &mut Vec<Operation>) {
        for Operation { id, step } in &*operations {
            if let FleetStep::Destroy { request_id, .. } = step {
                self.awaited.extend(view.removal_key_of(*request_id).map(|key| (*id, key)));
            }
        }

        self.attempted.retain(|key| view.ordered_removal(*key).is_some());
        self.unreported.retain(|key, _| {
            view.ordered_removal(*key)
                .is_some_and(|removal| !removal.failures.contains_key(&view.me))
        });
        for (key, error) in self.unreported.clone() {
            let step = || FleetStep::Write(ChangeSet::report_failure(key, view.me, &error));
            self.issue_once(now, OperationKey::Report(key), step, operations);
        }
    }

    /// Records the outcome of step `id`. The next call of [`FleetExecutor::advance`] continues the
    /// work on its machine.
    pub fn record_outcome(&mut self, now: Moment, id: OperationId, outcome: &StepOutcome) {
        let Some(key) = self.in_flight.remove(&id) else { return };
        if let (Some(removal), StepOutcome::Failed(error)) = (self.awaited.remove(&id), outcome) {
            self.unreported.insert(removal, error.clone());
        }
        if let OperationKey::Machine(request_id) = key
            && let Some(machine) = self.machines_in_progress.get_mut(&request_id)
        {
            if machine.apply_outcome(outcome) == NextStep::Step {
                self.due.insert(request_id);
                return;
            }
            self.machines_in_progress.remove(&request_id);
        }

        if *outcome == StepOutcome::Done {
            self.backoffs.remove(&key);
        } else {
            self.back_off(now, key);
        }
    }

    fn back_off(&mut self, now: Moment, key: OperationKey) {
        let retry = self.backoffs.entry(key).or_default();
        retry.until = now + backoff(BACKOFF_MIN, BACKOFF_MAX, retry.failures);
        retry.failures += 1;
        // Forget old failures, because their actions may never be planned again.
        self.backoffs.retain(|_, retry| retry.until + BACKOFF_MAX > now);
    }

    /// Starts `action`, unless it is already in progress or waiting for a retry.
    fn start_action(
        &mut self,
        now: Moment,
        view: &FleetView,
        action: &FleetAction,
        reason: &str,
        operations: &mut Vec<Operation>,
    ) {
        match action {
            FleetAction::CreateMachine { request_id, .. } => {
                if let Some(record) = view.machines.get(request_id) {
                    self.start_machine(
                        now,
                        view,
                        *request_id,
                        MachineOperation::create(record),
                        operations,
                    );
                }
            }
            FleetAction::Machine(PlanAction::Destroy { request_id, compute_type, .. }) => {
                // A new command does not wait for the backoff of earlier failures.
                if view.removal_key_of(*request_id).is_some_and(|key| self.attempted.insert(key)) {
                    self.backoffs.remove(&OperationKey::Machine(*request_id));
                }
                let machine = MachineOperation::destroy(view, *request_id, compute_type, reason);
                self.start_machine(now, view, *request_id, machine, operations);
            }
            FleetAction::ListInstances { compute_type } => {
                let key = OperationKey::Listing(compute_type.clone());
                let step = || FleetStep::List { compute_type: compute_type.clone() };
                self.issue_once(now, key, step, operations);
            }
            FleetAction::RequestMachine(_) => {}
            FleetAction::Probe { request_id, name } => {
                if let Some(record) = view.machines.get(request_id) {
                    let answered = ChangeSet::probe_response(*request_id, name, view.now);
                    let request_id = *request_id;
                    let record = Box::new(record.clone());
                    let step = || FleetStep::Visit { request_id, record, answered };
                    self.issue_once(
                        now,
                        OperationKey::Action(action.to_string()),
                        step,
                        operations,
                    );
                }
            }
            FleetAction::DestroySelf { name, .. } => {
                let key = OperationKey::Action(action.to_string());
                self.issue_once(now, key, || FleetStep::End { name: name.clone() }, operations);
            }
            FleetAction::Machine(PlanAction::Evict { node, .. }) => {
                let key = OperationKey::Action(action.to_string());
                self.issue_once(
                    now,
                    key,
                    || FleetStep::Evict { node: *node, check: EvictionCheck::Skip },
                    operations,
                );
            }
            FleetAction::EvictForOrder { removal_key, .. } => {
                self.start_ordered_eviction(now, view, *removal_key, operations);
            }
            write => {
                if let Some(edits) = ChangeSet::for_action(write, reason, view) {
                    let key = match write {
                        FleetAction::RecordEviction { removal_key, .. } => {
                            OperationKey::Order(*removal_key)
                        }
                        _ => OperationKey::Action(write.to_string()),
                    };
                    self.issue_once(now, key, || FleetStep::Write(edits), operations);
                }
            }
        }
    }

    fn start_ordered_eviction(
        &mut self,
        now: Moment,
        view: &FleetView,
        key: RemovalKey,
        operations: &mut Vec<Operation>,
    ) {
        // A refusal is final, even before the command has seen it.
        let removal = view.ordered_removal(key).filter(|_| !self.unreported.contains_key(&key));
        let Some(OrderedRemoval { evict: Some(node), keeps_new_owner, .. }) = removal else {
            return;
        };
        let check = if *keeps_new_owner { EvictionCheck::NewOwner } else { EvictionCheck::Skip };
        let issued = operations.len();
        let step = || FleetStep::Evict { node: *node, check };
        self.issue_once(now, OperationKey::Order(key), step, operations);
        self.awaited.extend(operations.get(issued).map(|operation| (operation.id, key)));
    }

    fn is_backing_off(&self, now: Moment, key: &OperationKey) -> bool {
        self.backoffs.get(key).is_some_and(|retry| retry.until > now)
    }

    /// Starts the work on a machine, unless the machine is busy or backing off, or too many
    /// machines are in progress.
    fn start_machine(
        &mut self,
        now: Moment,
        view: &FleetView,
        request_id: RequestId,
        machine: MachineOperation,
        operations: &mut Vec<Operation>,
    ) {
        let is_awaited = view.removal_key_of(request_id).is_some();
        let limit = if is_awaited { ORDERED_PARALLEL_MAX } else { self.max_parallel };
        let is_free = self.machines_in_progress.len() < limit
            && !self.machines_in_progress.contains_key(&request_id);
        if is_free && !self.is_backing_off(now, &OperationKey::Machine(request_id)) {
            self.machines_in_progress.insert(request_id, machine);
            self.issue_next_step(view, request_id, operations);
        }
    }

    /// Issues the current step of the work on a machine.
    fn issue_next_step(
        &mut self,
        view: &FleetView,
        request_id: RequestId,
        operations: &mut Vec<Operation>,
    ) {
        let Some(machine) = self.machines_in_progress.get_mut(&request_id) else { return };
        match machine.next_step(view, request_id) {
            Some(step) => self.issue(OperationKey::Machine(request_id), step, operations),
            None => drop(self.machines_in_progress.remove(&request_id)),
        }
    }

    /// Issues `step`, unless an operation with the same key is in flight or backing off.
    fn issue_once(
        &mut self,
        now: Moment,
        key: OperationKey,
        step: impl FnOnce() -> FleetStep,
        operations: &mut Vec<Operation>,
    ) {
        let is_in_flight = self.in_flight.values().any(|other| *other == key);
        if !is_in_flight && !self.is_backing_off(now, &key) {
            self.issue(key, step(), operations);
        }
    }

    fn issue(&mut self, key: OperationKey, step: FleetStep, operations: &mut Vec<Operation>) {
        self.last_id += 1;
        self.in_flight.insert(self.last_id, key);
        operations.push(Operation { id: self.last_id, step });
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OperationStage {
    Creating,
    Joining,
    ReleasingClaim,
    CheckingDisk,
    Evicting,
    /// The reason for the eviction is being written to the machine's record.
    RecordingEviction,
    Destroying,
    WritingTombstone,
    /// The machine is being marked for removal, either before its member is evicted or because it
    /// could not be destroyed.
    MarkingForRemoval,
}

/// Whether the work on a machine continues after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    Step,
    End,
}

/// The reason why a machine is being destroyed.
#[derive(Debug, Clone)]
struct DestroyReason {
    reason: String,
    /// Whether the machine's creation has failed.
    failed: bool,
}

/// The progress of creating or destroying one machine.
#[derive(Debug, Clone)]
pub(super) struct MachineOperation {
    stage: OperationStage,
    /// The machine's record when the work began. `None` for an orphan, which only its driver knows.
    record: Option<MachineRecord>,
    compute_type: String,
    node: Option<NodeId>,
    /// Why the machine is being destroyed. `None` while it is being created.
    removal: Option<DestroyReason>,
    /// Whether the document already says that the machine is to be removed.
    is_marked: bool,
    /// Whether the disk was checked, or needs no check.
    is_disk_cleared: bool,
}

impl MachineOperation {
    pub(super) fn create(record: &MachineRecord) -> Self {
        Self {
            stage: OperationStage::Creating,
            record: Some(record.clone()),
            compute_type: record.compute_type.clone(),
            node: None,
            removal: None,
            is_marked: false,
            is_disk_cleared: false,
        }
    }

    pub(super) fn destroy(
        view: &FleetView,
        request_id: RequestId,
        compute_type: &str,
        reason: &str,
    ) -> Self {
        let record = view.machines.get(&request_id);
        let node = record.and_then(|record| record.node);
        let node = node.filter(|node| view.members.contains_key(node));
        let mark = record.and_then(|record| record.lifecycle.pending_removal());
        let failed = mark.is_some_and(|mark| mark.failed);
        Self {
            stage: if node.is_some() {
                OperationStage::Evicting
            } else {
                OperationStage::Destroying
            },
            record: record.cloned(),
            compute_type: compute_type.to_owned(),
            node,
            removal: Some(DestroyReason { reason: reason.to_owned(), failed }),
            is_marked: true,
            is_disk_cleared: false,
        }
    }

    /// Moves to the stage that follows `outcome`, and returns whether another step is needed.
    pub(super) fn apply_outcome(&mut self, outcome: &StepOutcome) -> NextStep {
        match (self.stage, outcome) {
            (OperationStage::MarkingForRemoval, StepOutcome::Done)
                if self.node.is_some() && !self.is_marked =>
            {
                self.is_marked = true;
                self.stage = OperationStage::Evicting;
            }
            (
                OperationStage::ReleasingClaim
                | OperationStage::WritingTombstone
                | OperationStage::MarkingForRemoval,
                _,
            )
            | (
                OperationStage::Evicting | OperationStage::RecordingEviction,
                StepOutcome::Failed(_),
            ) => return NextStep::End,
            // The machine has joined before, so it may well be running. An error of its driver
            // proves nothing, so retry later.
            (OperationStage::Creating, StepOutcome::Failed(_)) if self.has_joined() => {
                return NextStep::End;
            }
            (OperationStage::Creating, StepOutcome::Done) => self.stage = OperationStage::Joining,
            (OperationStage::Joining, StepOutcome::Done) => {
                self.stage = OperationStage::ReleasingClaim;
            }
            (OperationStage::Creating | OperationStage::Joining, StepOutcome::Failed(reason)) => {
                self.switch_to_destroying(reason, true);
            }
            (OperationStage::CheckingDisk, StepOutcome::Done) => {
                self.is_disk_cleared = true;
                self.stage = if self.node.is_some() {
                    OperationStage::Evicting
                } else {
                    OperationStage::Destroying
                };
            }
            (OperationStage::Evicting, StepOutcome::Done) => {
                self.stage = OperationStage::RecordingEviction;
            }
            (OperationStage::RecordingEviction, StepOutcome::Done) => {
                self.stage = OperationStage::Destroying;
            }
            (OperationStage::Destroying, StepOutcome::Done) => {
                self.stage = OperationStage::WritingTombstone;
            }
            // The machine is marked for removal, so a later plan retries.
            (OperationStage::CheckingDisk | OperationStage::Destroying, StepOutcome::Failed(_))
                if self.is_marked =>
            {
                return NextStep::End;
            }
            (OperationStage::CheckingDisk | OperationStage::Destroying, StepOutcome::Failed(_)) => {
                self.stage = OperationStage::MarkingForRemoval;
            }
        }
        NextStep::Step
    }

    /// Switches from creating to destroying.
    fn switch_to_destroying(&mut self, reason: &str, failed: bool) {
        self.removal = Some(DestroyReason { reason: reason.to_owned(), failed });
        self.stage = OperationStage::Destroying;
    }

    fn has_joined(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.node.is_some())
    }

    fn has_failed(&self) -> bool {
        !self.is_marked && self.removal.as_ref().is_some_and(|removal| removal.failed)
    }

    /// Returns the next step for the machine, or `None` if `view` shows that the work must stop.
    pub(super) fn next_step(
        &mut self,
        view: &FleetView,
        request_id: RequestId,
    ) -> Option<FleetStep> {
        if matches!(self.stage, OperationStage::Creating | OperationStage::Joining) {
            let record = view.machines.get(&request_id);
            let claim = record.and_then(|record| record.lifecycle.claim.as_ref());
            if claim.is_some_and(|claim| claim.claimant != view.me) {
                // Another member has claimed the machine.
                return None;
            }
            if let Some(reason) = reason_to_stop(view, request_id) {
                self.switch_to_destroying(reason, false);
            }
        }

        if self.stage == OperationStage::Destroying && self.node.is_none() {
            self.node = view.machines.get(&request_id).and_then(|record| record.node);
            let member = self.node.and_then(|node| view.members.get(&node));
            if self.has_failed() && member.is_some_and(|member| member.status == Status::Alive) {
                // Another member has created it.
                return None;
            }
            if member.is_some() {
                // Mark the machine before the eviction. Otherwise it would look as if an operator
                // had evicted its member.
                self.stage = if self.is_marked {
                    OperationStage::Evicting
                } else {
                    OperationStage::MarkingForRemoval
                };
            }
        }

        // A removal can be cancelled until the member has been evicted.
        if self.stage == OperationStage::Evicting && is_removal_cancelled(view, request_id) {
            return None;
        }
        let removes =
            matches!(self.stage, OperationStage::MarkingForRemoval | OperationStage::Evicting);
        if removes && view.data_blocking_removal(request_id).is_some() {
            return None;
        }

        let is_irreversible =
            matches!(self.stage, OperationStage::Evicting | OperationStage::Destroying);
        if is_irreversible && !self.is_disk_cleared {
            if let Some(check) = disk_check(view, request_id) {
                self.stage = OperationStage::CheckingDisk;
                return Some(FleetStep::CheckDisk {
                    request_id,
                    record: Box::new(self.record.clone()?),
                    check,
                });
            }
            self.is_disk_cleared = true;
        }

        self.step_of_stage(view, request_id)
    }

    /// Returns the step that performs the current stage, or `None` if the stage has nothing to do.
    fn step_of_stage(&self, view: &FleetView, request_id: RequestId) -> Option<FleetStep> {
        let compute_type = self.compute_type.clone();
        let now = view.now;
        Some(match (self.stage, &self.record) {
            (OperationStage::Creating, Some(record)) => {
                FleetStep::Create { request_id, record: Box::new(record.clone()) }
            }
            (OperationStage::Joining, Some(record)) => {
                FleetStep::Enter { request_id, record: Box::new(record.clone()) }
            }
            (OperationStage::ReleasingClaim, Some(record)) => {
                FleetStep::Write(ChangeSet::release(request_id, &record.name))
            }
            (OperationStage::Evicting, _) => FleetStep::Evict {
                node: self.node?,
                check: eviction_check(view, request_id, self.node?),
            },
            (OperationStage::RecordingEviction, Some(record)) => {
                let DestroyReason { reason, failed } = self.removal.as_ref()?;
                FleetStep::Write(ChangeSet::record_eviction(
                    request_id,
                    &record.name,
                    reason,
                    *failed,
                    now,
                ))
            }
            (OperationStage::Destroying, record) => {
                let order = record.as_ref().and_then(|record| record.lifecycle.ordered_by());
                FleetStep::Destroy { request_id, compute_type, is_ordered: order.is_some() }
            }
            (OperationStage::WritingTombstone, Some(record)) => {
                let DestroyReason { reason, failed } = self.removal.as_ref()?;
                FleetStep::Write(ChangeSet::write_tombstone(
                    request_id, record, reason, *failed, now,
                ))
            }
            (OperationStage::MarkingForRemoval, Some(record)) => {
                let DestroyReason { reason, failed } = self.removal.as_ref()?;
                FleetStep::Write(ChangeSet::mark_for_removal(
                    request_id,
                    &record.name,
                    reason,
                    *failed,
                    now,
                ))
            }
            (OperationStage::CheckingDisk, _) | (_, None) => return None,
        })
    }
}

fn eviction_check(view: &FleetView, request_id: RequestId, node: NodeId) -> EvictionCheck {
    if view.is_removed_despite_data(request_id) {
        EvictionCheck::Skip
    } else if view.members.get(&node).is_some_and(|member| member.status == Status::Alive) {
        EvictionCheck::RunningMachine
    } else {
        EvictionCheck::Member
    }
}

/// Returns the check that the disk of a machine must pass before a rule removes the machine.
fn disk_check(view: &FleetView, request_id: RequestId) -> Option<DiskCheck> {
    let record = view.machines.get(&request_id)?;
    // The disk was checked before that eviction.
    if record.lifecycle.evicted_for.is_some() || view.is_removed_despite_data(request_id) {
        return None;
    }

    let statuses = view.members.iter().map(|(node, member)| (*node, member.status)).collect();
    let mut check = DiskCheck::of(record, &statuses, &view.machines, &view.tombstones)?;
    // Otherwise, each failed attempt to replace a dead member would leave a rented server behind.
    check.accepts_unreadable_disk = is_unknown_to_unreachable_members(view, record);
    Some(check)
}

/// Returns whether this is a rule's first attempt to create the machine, and no unreachable member
/// can have heard of the machine.
fn is_unknown_to_unreachable_members(view: &FleetView, record: &MachineRecord) -> bool {
    let lifecycle = &record.lifecycle;
    let is_first_attempt = lifecycle.claim.as_ref().is_some_and(|claim| claim.attempt == 0);
    if !is_first_attempt || lifecycle.rule.is_none() || lifecycle.may_have_unknown_data {
        return false;
    }

    view.members.iter().all(|(node, member)| {
        let unreachable = UnreachableMember { node: *node, unreachable_for: member.status_for };
        !may_run_unseen(*node, member.status, &view.machines)
            || !unreachable.may_have_used(record, view.now, &view.limits)
    })
}

/// Returns whether the machine's removal has been cancelled.
fn is_removal_cancelled(view: &FleetView, request_id: RequestId) -> bool {
    let record = view.machines.get(&request_id);
    record.is_some_and(|record| record.lifecycle.removal.is_none())
        && !view.tombstones.contains_key(&request_id)
}

/// Returns why the creation of a machine must stop, or `None` if it can continue. An operator may
/// have changed the document in the meantime.
fn reason_to_stop(view: &FleetView, request_id: RequestId) -> Option<&'static str> {
    let Some(record) = view.machines.get(&request_id) else {
        return Some("its request was withdrawn");
    };
    if record.lifecycle.removal.is_some() || view.tombstones.contains_key(&request_id) {
        return Some("it was marked for removal while it was being created");
    }
    view.limits.paused.then_some("the fleet was paused")
}

#[cfg(test)]
mod tests;
