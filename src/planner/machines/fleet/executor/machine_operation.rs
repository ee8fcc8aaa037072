//! Chooses the steps that create or destroy one machine.

use raptor_model::{MachineRecord, NodeId, RequestId, Status};

use crate::machines::fleet::change_set::ChangeSet;
use crate::machines::fleet::executor::{EvictionCheck, FleetStep, StepOutcome};
use crate::machines::fleet::view::FleetView;
use crate::services::evacuation::{DiskCheck, UnreachableMember, may_run_unseen};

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
pub(super) fn disk_check(view: &FleetView, request_id: RequestId) -> Option<DiskCheck> {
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
