//! Decides which apps fail over automatically, and when. The [`lease`] makes that safe.

pub mod lease;
pub mod warm;
pub mod zones;

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::lease::{Grantor, Lease, LeaseReport, LeaseTerms, OwnerTenure};
use raptor_model::service::Replicas;
use raptor_model::snapshot::RepositoryReport;
use raptor_model::{
    AppName, AppRecord, AppRecords, AppSpec, AttemptFailure, NodeId, ServiceSpec, TaskId, Timestamp,
};

use crate::services::plan::{BlockedService, ServicePlan, Step};
use crate::services::replication::{VolumeGroup, latest_copy, split_by_path, volume_group};
use crate::services::volumes::{app_volumes, occupying_app};

/// Returns the shortest `failover` timeout in a Compose file, in milliseconds, or `None` if
/// recovery is manual.
pub fn configured_failover_ms(spec: &AppSpec) -> Option<u64> {
    spec.copy_policies.values().filter_map(|policy| policy.failover_ms).min()
}

/// Returns the failover timeout that is in effect for an app, in milliseconds.
///
/// Returns `None` while tasks of a revision without automatic failover may run, because no fence
/// stops those tasks.
pub fn effective_failover_ms(record: &AppRecord) -> Option<u64> {
    let good = configured_failover_ms(record.spec(record.last_good.as_ref()?)?)?;
    if record.failed.contains_key(&record.intent.desired) {
        return Some(good);
    }
    configured_failover_ms(record.spec(record.intent.desired.revision())?)
}

/// Returns whether the running or the desired revision of an app asks for automatic failover.
pub fn may_fail_over(record: &AppRecord) -> bool {
    record.current_specs().any(|spec| configured_failover_ms(spec).is_some())
}

/// Returns whether a task of `service` needs a lease if it has a volume, which its image may also
/// declare.
pub fn needs_lease(spec: &AppSpec, service: &ServiceSpec) -> bool {
    configured_failover_ms(spec).is_some() && service.replicas != Replicas::Global
}

/// Returns the tenure of `owner`, which identifies its current period of owning the app's volumes.
///
/// A new tenure begins each time the member loses a volume of the app, or resumes after its lease
/// has expired.
pub fn tenure(record: &AppRecord, owner: NodeId) -> OwnerTenure {
    let generations = record.data.generations();
    OwnerTenure {
        app_created_at: record.intent.created_at.unwrap_or_default(),
        losses: generations.filter(|generation| generation.previous_owner == Some(owner)).count(),
    }
}

/// Returns the terms of the lease that `owner` should have, or `None` if it should have no lease
/// for this app.
pub fn lease_terms(app: &AppName, record: &AppRecord, owner: NodeId) -> Option<LeaseTerms> {
    let grantors = *record.ownership.grantors.get(&owner)?;
    let failover_ms = effective_failover_ms(record)?;
    volume_group(app, record, owner)?;
    Some(LeaseTerms { grantors, failover_ms, tenure: tenure(record, owner) })
}

/// Removes the steps from `plan` that would stop tasks on `owner`, while a deploy turns `failover`
/// off and the owner still has a lease.
///
/// The new tasks run without a fence, so they cannot start until the standby or the witness has
/// released the lease. If neither responds, the deploy fails without having stopped anything on
/// `owner`.
pub(crate) fn keep_tasks_until_release(
    record: &AppRecord,
    owner: NodeId,
    lease: &LeaseReport,
    plan: &mut ServicePlan,
) {
    let Some(grantors) = lease.grantors else { return };
    let asks = |revision| record.spec(revision).and_then(configured_failover_ms).is_some();
    if !record.last_good.as_ref().is_some_and(asks) || asks(&plan.revision) {
        return;
    }

    let mut kept = BTreeSet::new();
    plan.steps.retain(|step| {
        let (Step::Drain { task, node } | Step::Stop { task, node }) = step else { return true };
        let Ok(task) = task.parse::<TaskId>() else { return true };
        let has_successor = plan.replicas.get(task.service()).is_some_and(|count| *count > 0);
        if *node != owner || !has_successor {
            return true;
        }
        kept.insert(task.service().to_owned());
        false
    });

    let reason = "`failover` cannot be turned off until the standby or the witness releases the lease; bring one \
         of them back, or evict both";
    if let Some(service) = kept.first()
        && grantors.all().all(|grantor| lease.silent.contains(&grantor))
    {
        let failure = AttemptFailure::new(service, reason.to_owned());
        plan.steps.push(Step::Fail { attempt: record.intent.desired.clone(), task: None, failure });
    }
    for service in kept {
        let reason = "the standby or the witness must release its lease first".to_owned();
        plan.waiting.push(BlockedService { service, reason });
    }
}

/// Explains to the user how another app prevents the failover of `app` from `owner`. Returns `None`
/// if none does.
///
/// An app that shares one of the volumes would go on writing to it. An app with a volume of the
/// same name on the standby would have that volume replaced.
pub fn shared_volume_obstacle(apps: &AppRecords, app: &AppName, owner: NodeId) -> Option<String> {
    let mut all = app_volumes(apps);
    all.retain(|volume| volume.node == Some(owner));
    let is_used = |name: &str| {
        all.iter().any(|volume| volume.app == *app && volume.name == name && !volume.is_external)
    };
    if let Some(shared) = all.iter().find(|other| other.app != *app && is_used(&other.name)) {
        return Some(format!("the app {} also uses {}", shared.app, shared.name));
    }

    let standby = apps.get(app)?.ownership.grantors.get(&owner)?.standby;
    let own = all.iter().filter(|volume| volume.app == *app && !volume.is_external);
    own.filter(|volume| !volume.ownership_keys.is_empty()).find_map(|volume| {
        let other = occupying_app(apps, app, &volume.name, standby)?;
        Some(format!("the app {other} has a different volume {} on the standby", volume.name))
    })
}

/// Returns whether `repositories` had a complete and recent copy of each volume when the owner
/// became unreachable.
pub fn has_fresh_copies(
    record: &AppRecord,
    group: &VolumeGroup,
    repositories: &[RepositoryReport],
    silent_since: Timestamp,
) -> bool {
    let age_max = group.interval().saturating_mul(3).max(group.age_max());
    group.volumes.iter().flat_map(split_by_path).all(|volume| {
        latest_copy(record, &volume, repositories).is_some_and(|(_, copy)| {
            copy.has_complete_volume(&volume.name) && silent_since.since(copy.current_at) <= age_max
        })
    })
}

/// What the member that decides on a failover knows about an unreachable owner.
#[derive(Debug, Clone, Copy)]
pub struct UnreachableOwner {
    /// The lease that this member granted last, or `None` if there is none or the owner has
    /// released it.
    pub lease: Option<Lease>,
    /// The time since this member last granted that lease.
    pub silence: Duration,
    /// For how long the other grantor has been reachable without interruption, or `None` if it is
    /// unreachable.
    pub grantor_reachable_for: Option<Duration>,
}

/// Returns the lease to revoke for a failover, or `None` if it is too early. `terms` are those in
/// the document.
///
/// # Errors
///
/// Fails with an explanation for the user if the owner had no lease on these terms, or if the
/// other grantor is unreachable.
pub fn plan_failover(
    terms: LeaseTerms,
    owner: UnreachableOwner,
) -> Result<Option<Lease>, &'static str> {
    let lease = owner.lease.filter(|lease| lease.terms == terms);
    let lease =
        lease.ok_or("its owner has not yet held a lease with the current standby, witness and `failover` setting")?;
    let reachable_for = owner.grantor_reachable_for.ok_or(match terms.grantors.witness {
        Grantor::Member(_) => "its standby is unreachable",
        Grantor::Bucket(_) => "its standby cannot read its lease from the backup bucket",
    })?;

    // When a network partition heals, the owner needs some time to reconnect, too.
    if owner.silence < terms.failover_delay() || reachable_for < terms.failover_delay() / 4 {
        return Ok(None);
    }
    Ok(Some(lease))
}
