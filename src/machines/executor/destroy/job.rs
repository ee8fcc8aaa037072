//! Groups the steps of a plan by machine, and words the outcome for each machine.

use anyhow::{Result, anyhow};
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::removal_order::OrderedRemoval;
use raptor_model::{
    MachineRecord, MachineRecords, Name, NodeId, Plan, PlanAction, RequestId, Role, Timestamp,
    Tombstone,
};
use raptor_planner::machines::fleet::orders::ORDERED_REASON;

use crate::executor;
use crate::executor::WithHint as _;
use crate::executor::batch::job::{MachineFailure, MachineOutcome};
use crate::executor::destroy::DestroyContext;
use crate::executor::destroy::order::PlacedOrder;

/// All steps of a plan that concern the removal of one machine.
#[derive(Clone)]
pub(super) struct DestroyJob {
    pub(super) name: Name,
    /// The member to evict, if the machine is one.
    pub(super) evict: Option<NodeId>,
    /// The request id and the compute type of the machine, if a driver must destroy it.
    pub(super) destroy: Option<(RequestId, String)>,
    pub(super) record: Option<Box<MachineRecord>>,
    /// The records to remove from the document for a machine that a user added.
    pub(super) forget: Vec<RequestId>,
    /// The order that names the machine, and its position there. `None` if no member acts for it.
    pub(super) order: Option<(PlacedOrder, usize)>,
}

impl DestroyJob {
    /// Returns the result for the user if the job succeeds.
    pub(super) fn summary(&self) -> &'static str {
        match &self.destroy {
            Some((_, compute_type)) if compute_type == POOL_COMPUTE_TYPE => "returned to the pool",
            Some(_) => "destroyed",
            None => "evicted",
        }
    }

    /// Returns the part of the job that the members perform.
    pub(super) fn ordered_removal(&self, context: &DestroyContext<'_>) -> OrderedRemoval {
        OrderedRemoval {
            name: self.name.to_string(),
            evict: self.evict,
            destroy: self.destroy.as_ref().map(|(request_id, _)| *request_id),
            forget: self.forget.clone(),
            // The command asks a member about its data before it uninstalls that member.
            keeps_new_owner: context.keeps_new_owners && !self.is_uninstalled(context.uninstalls),
            ..OrderedRemoval::default()
        }
    }

    pub(super) fn is_uninstalled(&self, uninstalls: bool) -> bool {
        uninstalls && self.destroy.is_none()
    }

    pub(super) fn is_stand_in(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.lifecycle.stand_in)
    }

    pub(super) fn outcome(&self, result: Result<String>) -> MachineOutcome {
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

    /// Returns the tombstone for a machine of `compute_type` that was destroyed at `now`. It keeps
    /// the machine's rule and creation time, because destroyed machines still count towards the
    /// limits on creating machines.
    pub(super) fn tombstone(&self, compute_type: &str, now: Timestamp) -> Tombstone {
        if let Some(record) = &self.record {
            return record.tombstone(now, ORDERED_REASON, false);
        }
        Tombstone {
            name: self.name.clone(),
            compute_type: compute_type.to_owned(),
            rule: None,
            created_at: now,
            at: now,
            reason: ORDERED_REASON.to_owned(),
            failed: false,
            rest: serde_json::Map::new(),
        }
    }

    /// Returns the warning for a machine that `--force` forgets after `error`. It tells the user
    /// what may remain, and how to remove it. If the command `ends_cluster`, no member is left to
    /// clean up later.
    pub(super) fn remains(&self, error: &anyhow::Error, ends_cluster: bool) -> String {
        let cause = executor::error_text(error);
        match &self.destroy {
            Some((_, compute_type)) if compute_type == POOL_COMPUTE_TYPE && ends_cluster => {
                format!(
                    "forgotten, but raptor is still installed there ({cause}); run `sudo raptor clean` there to remove it"
                )
            }
            Some((_, compute_type)) if compute_type == POOL_COMPUTE_TYPE => format!(
                "forgotten, but raptor is still installed there ({cause}); a member removes it when the host returns"
            ),
            Some((request_id, compute_type)) => format!(
                "forgotten, but not destroyed ({cause}). It may still exist and cost money: search \
                 {compute_type} for a machine with this name or the label {request_id}, and delete it"
            ),
            None => format!(
                "forgotten, but raptor may still run there ({cause}); run `sudo raptor clean` there to remove it"
            ),
        }
    }

    /// Returns the failed outcome for the member through which the command reaches the cluster, if
    /// that member is left running. This happens when other machines could not be removed, because
    /// only this member still has their records.
    pub(super) fn left_running_outcome(&self, is_forced: bool) -> MachineOutcome {
        let reason =
            "other machines could not be removed, and only this member still has their records";
        let alternative = if is_forced { "" } else { ", or add --force to forget those machines" };
        let hint = format!("fix the errors above and run the command again{alternative}");
        let failure = anyhow!(reason).context("left running").with_hint(hint);
        self.outcome(Err(failure))
    }

    /// Returns whether `other` holds further steps for the same machine, so that the two jobs can
    /// be merged.
    fn can_merge_with(&self, other: &Self) -> bool {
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

/// Groups the `Evict`, `Destroy` and `Forget` steps of a plan into one job for each machine.
pub(super) fn destroy_jobs(plan: &Plan, known: &MachineRecords) -> Vec<DestroyJob> {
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

        let part = DestroyJob { name: name.clone(), evict, destroy, record, forget, order: None };
        match jobs.iter_mut().find(|job| job.can_merge_with(&part)) {
            Some(job) => {
                job.evict = job.evict.or(part.evict);
                job.destroy = job.destroy.take().or(part.destroy);
                job.record = job.record.take().or(part.record);
                job.forget.extend(part.forget);
            }
            None => jobs.push(part),
        }
    }
    jobs
}
