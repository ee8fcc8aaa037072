//! Executes a fleet plan as a state machine that chooses each step from the outcome of the previous
//! step. It does no I/O: the agent runs the steps.
//!
//! The executor remembers only the steps in progress. Everything else is in the document or known
//! to the drivers, so a restarted member can continue.

pub(crate) mod machine_operation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::removal_order::OrderedRemoval;
use raptor_model::time::backoff;
use raptor_model::{MachineRecord, Moment, Name, NodeId, PlanAction, RequestId};

use crate::machines::fleet::change_set::{ChangeSet, DocumentEdit};
use crate::machines::fleet::executor::machine_operation::{MachineOperation, NextStep};
use crate::machines::fleet::orders::RemovalKey;
use crate::machines::fleet::plan::{FleetAction, FleetPlan};
use crate::machines::fleet::view::FleetView;
use crate::services::evacuation::DiskCheck;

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

#[cfg(test)]
mod tests;
