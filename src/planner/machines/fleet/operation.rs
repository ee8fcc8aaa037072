//! Creating or destroying one machine, step by step.

use raptor_model::{MachineRecord, NodeId, RequestId, Status};

use crate::machines::fleet::change_set::ChangeSet;
use crate::machines::fleet::executor::{FleetStep, StepOutcome};
use crate::machines::fleet::view::FleetView;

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
