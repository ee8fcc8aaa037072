//! Executes a plan step by step: chooses the next step from the outcome of the last. It does no I/O; the
//! agent runs the steps.
//!
//! It remembers only the steps in progress. Everything else is in the document and at the compute types, so a
//! restarted member can continue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::time::backoff;
use raptor_model::{MachineRecord, Moment, Name, NodeId, PlanAction, RequestId, Status};

use crate::machines::fleet::change_set::{ChangeSet, DocumentEdit};
use crate::machines::fleet::plan::{FleetAction, FleetPlan};
use crate::machines::fleet::view::FleetView;
use crate::services::evacuation::{DiskCheck, UnreachableMember, may_run_unseen};

/// Shortest and longest wait before something that failed is tried again.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Identifies a step until its outcome is known.
pub type OperationId = u64;

#[derive(Debug, Clone, PartialEq)]
pub struct Operation {
    pub id: OperationId,
    pub step: FleetStep,
}

#[derive(Debug, Clone, PartialEq)]
pub enum FleetStep {
    /// Change the document, all or nothing; done once it is on disk.
    Write(ChangeSet),
    /// Create the machine of a request. It may exist already.
    Create {
        request_id: RequestId,
        record: Box<MachineRecord>,
    },
    /// Provision the machine, install an agent, let it join, and wait until members see it.
    Enter {
        request_id: RequestId,
        record: Box<MachineRecord>,
    },
    /// Fail if a machine may have data on its disk.
    CheckDisk {
        check: DiskCheck,
        request_id: RequestId,
        record: Box<MachineRecord>,
    },
    /// Evict a member. It may be gone already.
    Evict {
        node: NodeId,
        check: EvictionCheck,
    },
    Destroy {
        request_id: RequestId,
        compute_type: String,
    },
    /// Destroy the machine on which this member runs.
    End {
        name: Name,
    },
    /// Check a machine directly, without the mesh. If its agent answers, send it the members' addresses, and
    /// record the answer.
    Visit {
        request_id: RequestId,
        record: Box<MachineRecord>,
        /// What to write when it answers.
        answered: ChangeSet,
    },
    /// List the machines of this cluster that a compute type has.
    List {
        compute_type: String,
    },
}

/// Whose data makes [`FleetStep::Evict`] fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionCheck {
    /// No data counts, because the machine is gone or has expired.
    Skip,
    /// The member's data counts. The machine has passed its disk check, or has never run as a member.
    Member,
    /// The data of the member and its guests counts. No disk check was made, so all of them must respond.
    RunningMachine,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepOutcome {
    Done,
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum OperationKey {
    Machine(RequestId),
    Listing(String),
    Requests,
    /// A change of the document only, with its note.
    Note(String),
}

#[derive(Debug, Clone, Copy, Default)]
struct Backoff {
    failures: u32,
    until: Moment,
}

#[derive(Debug, Default)]
pub struct FleetExecutor {
    next: OperationId,
    machines_in_progress: BTreeMap<RequestId, MachineOperation>,
    in_flight: BTreeMap<OperationId, OperationKey>,
    /// Machines whose last step is done and whose next one is due.
    due: BTreeSet<RequestId>,
    backoffs: BTreeMap<OperationKey, Backoff>,
    /// Most machines to create or destroy at the same time.
    concurrent: usize,
}

impl FleetExecutor {
    pub fn new(concurrent: usize) -> Self {
        Self { concurrent: concurrent.max(1), ..Self::default() }
    }

    pub fn busy(&self) -> BTreeSet<RequestId> {
        self.machines_in_progress.keys().copied().collect()
    }

    /// When something that failed may be tried again.
    #[cfg(test)]
    fn next_retry(&self, now: Moment) -> Option<Moment> {
        self.backoffs.values().map(|retry| retry.until).filter(|until| *until > now).min()
    }

    /// The steps that are due: the next ones of work in progress, and the first ones of new actions planned
    /// for this member.
    pub fn advance(&mut self, now: Moment, view: &FleetView, plan: &FleetPlan) -> Vec<Operation> {
        let mut operations = Vec::new();
        for request_id in std::mem::take(&mut self.due) {
            self.proceed(view, request_id, &mut operations);
        }
        let mut requests = ChangeSet::new("request more machines");
        for planned in plan.actions.iter().filter(|planned| planned.by == view.me) {
            match &planned.action {
                FleetAction::RequestMachine(request) => {
                    requests.push(DocumentEdit::request(request, view.now));
                }
                action => self.begin(now, view, action, &planned.reason, &mut operations),
            }
        }
        // One batch at a time: a second one would not know of the first.
        if !requests.is_empty() {
            self.issue_once(
                now,
                OperationKey::Requests,
                || FleetStep::Write(requests),
                &mut operations,
            );
        }
        operations
    }

    /// Takes the outcome of step `id`. [`FleetExecutor::advance`] then continues the work on its machine.
    pub fn finished(&mut self, now: Moment, id: OperationId, outcome: &StepOutcome) {
        let Some(key) = self.in_flight.remove(&id) else { return };
        if let OperationKey::Machine(request_id) = key
            && let Some(machine) = self.machines_in_progress.get_mut(&request_id)
        {
            if machine.finished(outcome) == NextStep::Step {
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
        // Forget old failures: nobody may want the action any more.
        self.backoffs.retain(|_, retry| retry.until + BACKOFF_MAX > now);
    }

    /// Starts what is planned and not in progress.
    fn begin(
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
                    self.start(
                        now,
                        view,
                        *request_id,
                        MachineOperation::create(record),
                        operations,
                    );
                }
            }
            FleetAction::Machine(PlanAction::Destroy { request_id, compute_type, .. }) => {
                let machine = MachineOperation::destroy(view, *request_id, compute_type, reason);
                self.start(now, view, *request_id, machine, operations);
            }
            FleetAction::ListInstances { compute_type } => {
                let key = OperationKey::Listing(compute_type.clone());
                let step = || FleetStep::List { compute_type: compute_type.clone() };
                self.issue_once(now, key, step, operations);
            }
            FleetAction::RequestMachine(_) => {}
            FleetAction::Probe { request_id, name } => {
                if let Some(record) = view.machines.get(request_id) {
                    let answered = ChangeSet::answered(*request_id, name, view.now);
                    let (request_id, record) = (*request_id, Box::new(record.clone()));
                    let step = || FleetStep::Visit { request_id, record, answered };
                    self.issue_once(now, OperationKey::Note(action.to_string()), step, operations);
                }
            }
            FleetAction::DestroySelf { name, .. } => {
                let key = OperationKey::Note(action.to_string());
                self.issue_once(now, key, || FleetStep::End { name: name.clone() }, operations);
            }
            FleetAction::Machine(PlanAction::Evict { node, .. }) => {
                let key = OperationKey::Note(action.to_string());
                self.issue_once(
                    now,
                    key,
                    || FleetStep::Evict { node: *node, check: EvictionCheck::Skip },
                    operations,
                );
            }
            note => {
                if let Some(edits) = ChangeSet::of(note, reason, view) {
                    let key = OperationKey::Note(note.to_string());
                    self.issue_once(now, key, || FleetStep::Write(edits), operations);
                }
            }
        }
    }

    fn is_backing_off(&self, now: Moment, key: &OperationKey) -> bool {
        self.backoffs.get(key).is_some_and(|retry| retry.until > now)
    }

    fn start(
        &mut self,
        now: Moment,
        view: &FleetView,
        request_id: RequestId,
        machine: MachineOperation,
        operations: &mut Vec<Operation>,
    ) {
        let is_free = self.machines_in_progress.len() < self.concurrent
            && !self.machines_in_progress.contains_key(&request_id);
        if is_free && !self.is_backing_off(now, &OperationKey::Machine(request_id)) {
            self.machines_in_progress.insert(request_id, machine);
            self.proceed(view, request_id, operations);
        }
    }

    /// Issues the current step of the work on a machine.
    fn proceed(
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
        self.next += 1;
        self.in_flight.insert(self.next, key);
        operations.push(Operation { id: self.next, step });
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OperationStage {
    Creating,
    Entering,
    Releasing,
    CheckingDisk,
    Evicting,
    /// The reason of the eviction is recorded.
    RecordingEviction,
    Destroying,
    WritingTombstone,
    /// The machine is marked for removal: before its member is evicted, or because it could not be destroyed.
    Marking,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    Step,
    End,
}

#[derive(Debug, Clone)]
pub(super) struct MachineOperation {
    stage: OperationStage,
    /// Its record when the work began; none for a machine that only a compute type knows.
    record: Option<MachineRecord>,
    compute_type: String,
    node: Option<NodeId>,
    /// Why it is destroyed, and whether its creation failed; none while it is created.
    ending: Option<(String, bool)>,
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
            ending: None,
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
        let retire = record.and_then(|record| record.lifecycle.ending());
        let failed = retire.is_some_and(|retire| retire.failed);
        Self {
            stage: if node.is_some() {
                OperationStage::Evicting
            } else {
                OperationStage::Destroying
            },
            record: record.cloned(),
            compute_type: compute_type.to_owned(),
            node,
            ending: Some((reason.to_owned(), failed)),
            is_marked: true,
            is_disk_cleared: false,
        }
    }

    /// Chooses what follows the outcome of the last step.
    pub(super) fn finished(&mut self, outcome: &StepOutcome) -> NextStep {
        match (self.stage, outcome) {
            (OperationStage::Marking, StepOutcome::Done)
                if self.node.is_some() && !self.is_marked =>
            {
                self.is_marked = true;
                self.stage = OperationStage::Evicting;
            }
            (
                OperationStage::Releasing
                | OperationStage::WritingTombstone
                | OperationStage::Marking,
                _,
            )
            | (
                OperationStage::Evicting | OperationStage::RecordingEviction,
                StepOutcome::Failed(_),
            ) => return NextStep::End,
            // It was created and joined before, so it may well run: an error of its compute type proves
            // nothing. Ask again.
            (OperationStage::Creating, StepOutcome::Failed(_)) if self.has_joined() => {
                return NextStep::End;
            }
            (OperationStage::Creating, StepOutcome::Done) => self.stage = OperationStage::Entering,
            (OperationStage::Entering, StepOutcome::Done) => self.stage = OperationStage::Releasing,
            (OperationStage::Creating | OperationStage::Entering, StepOutcome::Failed(why)) => {
                self.end(why, true);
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
            // It is planned again later.
            (OperationStage::CheckingDisk | OperationStage::Destroying, StepOutcome::Failed(_))
                if self.is_marked =>
            {
                return NextStep::End;
            }
            (OperationStage::CheckingDisk | OperationStage::Destroying, StepOutcome::Failed(_)) => {
                self.stage = OperationStage::Marking;
            }
        }
        NextStep::Step
    }

    /// Switches from creating to destroying.
    fn end(&mut self, why: &str, failed: bool) {
        self.ending = Some((why.to_owned(), failed));
        self.stage = OperationStage::Destroying;
    }

    fn has_joined(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.node.is_some())
    }

    fn has_failed(&self) -> bool {
        !self.is_marked && self.ending.as_ref().is_some_and(|(_, failed)| *failed)
    }

    pub(super) fn next_step(
        &mut self,
        view: &FleetView,
        request_id: RequestId,
    ) -> Option<FleetStep> {
        if matches!(self.stage, OperationStage::Creating | OperationStage::Entering) {
            let record = view.machines.get(&request_id);
            let lease = record.and_then(|record| record.lifecycle.lease.as_ref());
            if lease.is_some_and(|lease| lease.holder != view.me) {
                // Another member does it.
                return None;
            }
            if let Some(why) = reason_to_stop(view, request_id) {
                self.end(why, false);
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
                // Mark it before the eviction: otherwise it would look like one that a person evicted.
                self.stage =
                    if self.is_marked { OperationStage::Evicting } else { OperationStage::Marking };
            }
        }
        // It can still be kept while its member is there.
        if self.stage == OperationStage::Evicting && is_kept(view, request_id) {
            return None;
        }
        let removes = matches!(self.stage, OperationStage::Marking | OperationStage::Evicting);
        if removes && view.data_to_keep(request_id).is_some() {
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

        let (compute_type, now) = (self.compute_type.clone(), view.now);
        Some(match (self.stage, &self.record) {
            (OperationStage::Creating, Some(record)) => {
                FleetStep::Create { request_id, record: Box::new(record.clone()) }
            }
            (OperationStage::Entering, Some(record)) => {
                FleetStep::Enter { request_id, record: Box::new(record.clone()) }
            }
            (OperationStage::Releasing, Some(record)) => {
                FleetStep::Write(ChangeSet::release(request_id, &record.name))
            }
            (OperationStage::Evicting, _) => FleetStep::Evict {
                node: self.node?,
                check: eviction_check(view, request_id, self.node?),
            },
            (OperationStage::RecordingEviction, Some(record)) => {
                let (reason, failed) = self.ending.as_ref()?;
                FleetStep::Write(ChangeSet::evicted_for(
                    request_id,
                    &record.name,
                    reason,
                    *failed,
                    now,
                ))
            }
            (OperationStage::Destroying, _) => FleetStep::Destroy { request_id, compute_type },
            (OperationStage::WritingTombstone, Some(record)) => {
                let (reason, failed) = self.ending.as_ref()?;
                FleetStep::Write(ChangeSet::write_tombstone(
                    request_id, record, reason, *failed, now,
                ))
            }
            (OperationStage::Marking, Some(record)) => {
                let (reason, failed) = self.ending.as_ref()?;
                FleetStep::Write(ChangeSet::retire(request_id, &record.name, reason, *failed, now))
            }
            (OperationStage::CheckingDisk, _) | (_, None) => return None,
        })
    }
}

fn eviction_check(view: &FleetView, request_id: RequestId, node: NodeId) -> EvictionCheck {
    if view.ends_with_its_data(request_id) {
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
    let is_evicted_by_rule = record.lifecycle.evicted_for.is_some();
    if is_evicted_by_rule || view.ends_with_its_data(request_id) {
        return None;
    }

    let statuses = view.members.iter().map(|(node, member)| (*node, member.status)).collect();
    let mut check = DiskCheck::of(record, &statuses, &view.machines, &view.tombstones)?;
    // Otherwise, each failed attempt to replace a dead member would leave a rented server behind.
    check.accepts_unreadable_disk = is_unknown_to_unreachable_members(view, record);
    Some(check)
}

/// Whether a rule has tried to create the machine, and no unreachable member can have heard of it.
fn is_unknown_to_unreachable_members(view: &FleetView, record: &MachineRecord) -> bool {
    let lifecycle = &record.lifecycle;
    let is_first_attempt = lifecycle.lease.as_ref().is_some_and(|lease| lease.attempt == 0);
    if !is_first_attempt || lifecycle.rule.is_none() || lifecycle.may_have_unknown_data {
        return false;
    }

    view.members.iter().all(|(node, member)| {
        let unreachable = UnreachableMember { node: *node, unreachable_for: member.status_for };
        !may_run_unseen(*node, member.status, &view.machines)
            || !unreachable.may_have_used(record, view.now, &view.limits)
    })
}

/// Whether its removal was cancelled.
fn is_kept(view: &FleetView, request_id: RequestId) -> bool {
    let record = view.machines.get(&request_id);
    record.is_some_and(|record| record.lifecycle.removal.is_none())
        && !view.tombstones.contains_key(&request_id)
}

/// Why a machine should not be created any more: a person may have changed the document.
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
