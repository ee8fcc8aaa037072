//! Rejects `failover` in a cluster that has no witness for it.

use raptor_machines::config::usable::config_from_sections;
use raptor_model::lease::BucketId;
use raptor_model::{AppSpec, ClusterRecords};
use raptor_planner::services::failover::configured_failover_ms;
use raptor_planner::workers::Grant;

use crate::apps::exposure::MemberNetworks;
use crate::error::CommandError;

/// Returns whether any backup target in `document` is a bucket, which can be a witness.
pub(crate) fn has_backup_bucket(document: &ClusterRecords) -> bool {
    let targets = config_from_sections(document.config(), &["backup"]).backup.targets;
    targets.values().any(|target| BucketId::of_target(&target.url).is_some())
}

/// Checks that the cluster has an owner, another full member as standby, and a witness.
///
/// Unreachable members count, because the app runs without a lease until they are back. So does a
/// bucket, which the members test once the app is deployed.
pub(crate) fn require_witness(
    spec: &AppSpec,
    members: &MemberNetworks,
    has_bucket: bool,
) -> Result<(), CommandError> {
    if configured_failover_ms(spec).is_none() {
        return Ok(());
    }

    let full_members = members.values().filter(|member| member.worker.is_none()).count();
    let mut workers = members.values().filter_map(|member| member.worker.as_ref());
    let worker_may_own =
        workers.any(|worker| !Grant::in_revisions(worker, &[spec]).services.is_empty());
    let needed = if worker_may_own || has_bucket { 2 } else { 3 };
    if full_members >= needed {
        return Ok(());
    }

    let message = format!(
        "`failover` of {} needs a standby and a witness besides the owner of the data, which requires \
         {needed} full members; this cluster has {full_members}",
        spec.name
    );
    Err(CommandError::user(message).with_hint(
        "add a full member with `raptor slave` or `raptor spawn`, or write `failover: manual`; \
         two full members are enough if the cluster has an S3 backup target",
    ))
}
