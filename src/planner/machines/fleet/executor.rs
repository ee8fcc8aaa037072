//! Executes a plan step by step: chooses the next step from the outcome of the last. It does no I/O; the
//! agent runs the steps.
//!
//! It remembers only the steps in progress. Everything else is in the document and at the compute types, so a
//! restarted member can continue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::backoff::backoff;
use raptor_model::{MachineRecord, Moment, Name, NodeId, PlanAction, RequestId, Status};

use crate::machines::fleet::change_set::{ChangeSet, DocumentEdit};
use crate::machines::fleet::plan::{FleetAction, FleetPlan};
use crate::machines::fleet::view::FleetView;

/// Shortest and longest wait before something that failed is tried again.
const REST_MIN: Duration = Duration::from_millis(500);
const REST_MAX: Duration = Duration::from_secs(60);

/// Identifies a step until its outcome is known.
pub type OperationId = u64;

/// A step to run.
#[derive(Debug, Clone, PartialEq)]
pub struct Operation {
    /// Its id.
    pub id: OperationId,
    /// What to do.
    pub step: FleetStep,
}

/// What the agent can do.
#[derive(Debug, Clone, PartialEq)]
pub enum FleetStep {
    /// Change the document, all or nothing; done once it is on disk.
    Write(ChangeSet),
    /// Create the machine of a request. It may exist already.
    Create {
        /// Id of the request.
        request_id: RequestId,
        /// The machine's record.
        record: Box<MachineRecord>,
    },
    /// Provision the machine, install an agent, let it join, and wait until members see it.
    Enter {
        /// Id of the request.
        request_id: RequestId,
        /// The machine's record.
        record: Box<MachineRecord>,
    },
    /// Evict a member.
    Evict {
        /// The member.
        node: NodeId,
    },
    /// Destroy a machine. It may be gone already.
    Destroy {
        /// Id of its request.
        request_id: RequestId,
        /// Its compute type.
        compute_type: String,
    },
    /// Destroy the machine on which this member runs.
    End {
        /// Its name.
        name: Name,
    },
    /// Check a machine directly, without the mesh. If its agent answers, tell it where the members are, and
    /// record the answer.
    Visit {
        /// Id of its request.
        request_id: RequestId,
        /// The machine's record.
        record: Box<MachineRecord>,
        /// What to write when it answers.
        answered: ChangeSet,
    },
    /// List the machines of this cluster that a compute type has.
    List {
        /// The compute type.
        compute_type: String,
    },
}

/// Outcome of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepOutcome {
    /// It succeeded.
    Done,
    /// It failed, with the reason.
    Failed(String),
}

/// What a step is for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum OperationKey {
    /// The work on one machine.
    Task(RequestId),
    /// The list of a compute type.
    Listing(String),
    /// Requests for more machines.
    Requests,
    /// A change of the document only, with its note.
    Note(String),
}

/// Wait after a failure.
#[derive(Debug, Clone, Copy, Default)]
struct Backoff {
    failures: u32,
    until: Moment,
}

/// One member's work on the fleet.
#[derive(Debug, Default)]
pub struct FleetExecutor {
    next: OperationId,
    tasks: BTreeMap<RequestId, MachineOperation>,
    under_way: BTreeMap<OperationId, OperationKey>,
    /// Tasks whose last step is done and whose next one is due.
    due: BTreeSet<RequestId>,
    resting: BTreeMap<OperationKey, Backoff>,
    /// Most machines to create or destroy at the same time.
    concurrent: usize,
}

impl FleetExecutor {
    /// Works on at most `concurrent` machines at the same time.
    pub fn new(concurrent: usize) -> Self {
        Self { concurrent: concurrent.max(1), ..Self::default() }
    }

    /// The requests in progress.
    pub fn busy(&self) -> BTreeSet<RequestId> {
        self.tasks.keys().copied().collect()
    }

    /// When something that failed may be tried again.
    #[cfg(test)]
    fn next_retry(&self, now: Moment) -> Option<Moment> {
        self.resting.values().map(|rest| rest.until).filter(|until| *until > now).min()
    }

    /// The steps that are due: the next ones of work in progress, and the first ones of new actions planned
    /// for this member.
    pub fn advance(&mut self, now: Moment, view: &FleetView, plan: &FleetPlan) -> Vec<Operation> {
        let mut orders = Vec::new();
        for request_id in std::mem::take(&mut self.due) {
            self.proceed(view, request_id, &mut orders);
        }
        let mut requests = ChangeSet::new("request more machines");
        for planned in plan.actions.iter().filter(|planned| planned.by == view.me) {
            match &planned.action {
                FleetAction::RequestMachine(request) => {
                    requests.push(DocumentEdit::request(request, view.now));
                }
                act => self.begin(now, view, act, &planned.reason, &mut orders),
            }
        }
        // One batch at a time: a second one would not know of the first.
        if !requests.is_empty() {
            self.order_once(
                now,
                OperationKey::Requests,
                || FleetStep::Write(requests),
                &mut orders,
            );
        }
        orders
    }

    /// Takes the outcome of step `id`. [`FleetExecutor::advance`] then continues its task.
    pub fn finished(&mut self, now: Moment, id: OperationId, outcome: &StepOutcome) {
        let Some(aim) = self.under_way.remove(&id) else { return };
        if let OperationKey::Task(request_id) = aim
            && let Some(task) = self.tasks.get_mut(&request_id)
        {
            if task.finished(outcome) == NextStep::Step {
                self.due.insert(request_id);
                return;
            }
            self.tasks.remove(&request_id);
        }
        if *outcome == StepOutcome::Done {
            self.resting.remove(&aim);
        } else {
            self.rest(now, aim);
        }
    }

    fn rest(&mut self, now: Moment, aim: OperationKey) {
        let rest = self.resting.entry(aim).or_default();
        rest.until = now + backoff(REST_MIN, REST_MAX, rest.failures);
        rest.failures += 1;
        // Forget old failures: nobody may want the action any more.
        self.resting.retain(|_, rest| rest.until + REST_MAX > now);
    }

    /// Starts what is planned and not in progress.
    fn begin(
        &mut self,
        now: Moment,
        view: &FleetView,
        act: &FleetAction,
        reason: &str,
        orders: &mut Vec<Operation>,
    ) {
        match act {
            FleetAction::CreateMachine { request_id, .. } => {
                if let Some(record) = view.machines.get(request_id) {
                    self.start(now, view, *request_id, MachineOperation::make(record), orders);
                }
            }
            FleetAction::Machine(PlanAction::Destroy { request_id, compute_type, .. }) => {
                let task = MachineOperation::take_away(view, *request_id, compute_type, reason);
                self.start(now, view, *request_id, task, orders);
            }
            FleetAction::ListInstances { compute_type } => {
                let aim = OperationKey::Listing(compute_type.clone());
                let step = || FleetStep::List { compute_type: compute_type.clone() };
                self.order_once(now, aim, step, orders);
            }
            FleetAction::RequestMachine(_) => {}
            FleetAction::Probe { request_id, name } => {
                if let Some(record) = view.machines.get(request_id) {
                    let answered = ChangeSet::answered(*request_id, name, view.now);
                    let (request_id, record) = (*request_id, Box::new(record.clone()));
                    let step = || FleetStep::Visit { request_id, record, answered };
                    self.order_once(now, OperationKey::Note(act.to_string()), step, orders);
                }
            }
            FleetAction::DestroySelf { name, .. } => {
                let aim = OperationKey::Note(act.to_string());
                self.order_once(now, aim, || FleetStep::End { name: name.clone() }, orders);
            }
            FleetAction::Machine(PlanAction::Evict { node, .. }) => {
                let aim = OperationKey::Note(act.to_string());
                self.order_once(now, aim, || FleetStep::Evict { node: *node }, orders);
            }
            note => {
                if let Some(edits) = ChangeSet::of(note, reason, view) {
                    let aim = OperationKey::Note(note.to_string());
                    self.order_once(now, aim, || FleetStep::Write(edits), orders);
                }
            }
        }
    }

    fn is_resting(&self, now: Moment, aim: &OperationKey) -> bool {
        self.resting.get(aim).is_some_and(|rest| rest.until > now)
    }

    fn start(
        &mut self,
        now: Moment,
        view: &FleetView,
        request_id: RequestId,
        task: MachineOperation,
        orders: &mut Vec<Operation>,
    ) {
        let is_free = self.tasks.len() < self.concurrent && !self.tasks.contains_key(&request_id);
        if is_free && !self.is_resting(now, &OperationKey::Task(request_id)) {
            self.tasks.insert(request_id, task);
            self.proceed(view, request_id, orders);
        }
    }

    /// Returns the current step of a task.
    fn proceed(&mut self, view: &FleetView, request_id: RequestId, orders: &mut Vec<Operation>) {
        let Some(task) = self.tasks.get_mut(&request_id) else { return };
        match task.next_step(view, request_id) {
            Some(step) => self.order(OperationKey::Task(request_id), step, orders),
            None => drop(self.tasks.remove(&request_id)),
        }
    }

    fn order_once(
        &mut self,
        now: Moment,
        aim: OperationKey,
        step: impl FnOnce() -> FleetStep,
        orders: &mut Vec<Operation>,
    ) {
        let is_under_way = self.under_way.values().any(|other| *other == aim);
        if !is_under_way && !self.is_resting(now, &aim) {
            self.order(aim, step(), orders);
        }
    }

    fn order(&mut self, aim: OperationKey, step: FleetStep, orders: &mut Vec<Operation>) {
        self.next += 1;
        self.under_way.insert(self.next, aim);
        orders.push(Operation { id: self.next, step });
    }
}

/// Current step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OperationStage {
    /// The compute type creates the machine.
    Creating,
    /// The machine joins the cluster.
    Entering,
    /// The lease of its request is released.
    Releasing,
    /// Its member is evicted.
    Evicting,
    /// The reason of the eviction is recorded.
    RecordingEviction,
    /// The machine is destroyed.
    Destroying,
    /// Its tombstone is written.
    WritingTombstone,
    /// The machine is marked for removal: before its member is evicted, or because it could not be destroyed.
    Marking,
}

/// What follows a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Another step.
    Step,
    /// The work ends.
    End,
}

/// The work on one machine.
#[derive(Debug, Clone)]
pub(super) struct MachineOperation {
    stage: OperationStage,
    /// Its record when the work began; none for a machine that only a compute type knows.
    record: Option<MachineRecord>,
    compute_type: String,
    node: Option<NodeId>,
    /// Why it is destroyed, and whether its creation failed; none while it is created.
    ending: Option<(String, bool)>,
    /// Whether the document marks it for removal.
    is_marked: bool,
}

impl MachineOperation {
    pub(super) fn make(record: &MachineRecord) -> Self {
        Self {
            stage: OperationStage::Creating,
            record: Some(record.clone()),
            compute_type: record.compute_type.clone(),
            node: None,
            ending: None,
            is_marked: false,
        }
    }

    pub(super) fn take_away(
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
            | (OperationStage::RecordingEviction, StepOutcome::Failed(_)) => return NextStep::End,
            // It was created and joined before, so it may well run: an error of its compute type proves
            // nothing. Ask again.
            (OperationStage::Creating, StepOutcome::Failed(_)) if self.was_let_in() => {
                return NextStep::End;
            }
            (OperationStage::Creating, StepOutcome::Done) => self.stage = OperationStage::Entering,
            (OperationStage::Entering, StepOutcome::Done) => self.stage = OperationStage::Releasing,
            (OperationStage::Creating | OperationStage::Entering, StepOutcome::Failed(why)) => {
                self.end(why, true);
            }
            // Eviction fails for a member that is gone already, which is fine.
            (OperationStage::Evicting, _) => self.stage = OperationStage::RecordingEviction,
            (OperationStage::RecordingEviction, StepOutcome::Done) => {
                self.stage = OperationStage::Destroying;
            }
            (OperationStage::Destroying, StepOutcome::Done) => {
                self.stage = OperationStage::WritingTombstone;
            }
            // It is planned again later.
            (OperationStage::Destroying, StepOutcome::Failed(_)) if self.is_marked => {
                return NextStep::End;
            }
            (OperationStage::Destroying, StepOutcome::Failed(_)) => {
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

    /// Whether the machine had joined before this work began.
    fn was_let_in(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.node.is_some())
    }

    /// Whether its creation failed.
    fn has_failed(&self) -> bool {
        !self.is_marked && self.ending.as_ref().is_some_and(|(_, failed)| *failed)
    }

    /// The next step, or none when the work is over.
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
            (OperationStage::Evicting, _) => FleetStep::Evict { node: self.node? },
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
            (_, None) => return None,
        })
    }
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
