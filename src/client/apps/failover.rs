//! Rejects `failover` in a cluster that has no witness for it.

use raptor_model::AppSpec;
use raptor_planner::services::failover::configured_failover_ms;
use raptor_planner::workers::Grant;

use crate::apps::exposure::MemberNetworks;
use crate::error::CommandError;

/// Checks that the cluster has an owner, and two other full members as standby and witness.
///
/// Unreachable members count, because the app runs without a lease until they are back.
pub(crate) fn require_witness(
    spec: &AppSpec,
    members: &MemberNetworks,
) -> Result<(), CommandError> {
    if configured_failover_ms(spec).is_none() {
        return Ok(());
    }

    let full_members = members.values().filter(|member| member.worker.is_none()).count();
    let mut workers = members.values().filter_map(|member| member.worker.as_ref());
    let worker_may_own =
        workers.any(|worker| !Grant::in_revisions(worker, &[spec]).services.is_empty());
    let needed = if worker_may_own { 2 } else { 3 };
    if full_members >= needed {
        return Ok(());
    }

    let message = format!(
        "`failover` of {} needs a standby and a witness besides the owner of the data, which requires \
         {needed} full members; this cluster has {full_members}",
        spec.name
    );
    Err(CommandError::user(message).with_hint(
        "add a full member with `raptor slave` or `raptor spawn`, or write `failover: manual`",
    ))
}
