//! Which apps fail over, and when. The [lease](crate::services::lease) makes that safe.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::lease::{Lease, LeaseReport, LeaseTerms, Tenure};
use raptor_model::service::Replicas;
use raptor_model::snapshot::StoreReport;
use raptor_model::{
    AppRecord, AppRecords, AppSpec, AttemptFailure, NodeId, ServiceSpec, TaskId, Timestamp,
};

use crate::services::copies::{VolumeGroup, latest_copy, split_by_path, volume_group};
use crate::services::plan::{ServicePlan, Step, Waiting};
use crate::services::volumes::{app_volumes, occupying_app};

/// `failover` of a file, in milliseconds.
pub fn asked_failover(spec: &AppSpec) -> Option<u64> {
    spec.copy_policies.values().filter_map(|policy| policy.failover_ms).min()
}

/// The same for an app; none while tasks of a revision without it may run, because no fence ends those.
pub fn failover(record: &AppRecord) -> Option<u64> {
    let good = asked_failover(record.spec(record.observed.last_good.as_ref()?)?)?;
    if record.observed.failed.contains_key(&record.intent.desired) {
        return Some(good);
    }
    asked_failover(record.spec(record.intent.desired.revision())?)
}

/// Whether a revision that runs, or is to run, asks for it.
pub fn may_fail_over(record: &AppRecord) -> bool {
    record.current_specs().any(|spec| asked_failover(spec).is_some())
}

/// Whether a task of the service needs a lease, if it has a volume. Its image may bring one.
pub fn needs_lease(spec: &AppSpec, service: &ServiceSpec) -> bool {
    asked_failover(spec).is_some() && service.replicas != Replicas::Global
}

pub fn tenure(record: &AppRecord, owner: NodeId) -> Tenure {
    let generations = record.ownership.data.generations();
    Tenure {
        app_created_at: record.intent.created_at.unwrap_or_default(),
        losses: generations.filter(|generation| generation.previous_owner == Some(owner)).count(),
    }
}

/// The lease that `owner` should have.
pub fn lease_terms((app, record): (&str, &AppRecord), owner: NodeId) -> Option<LeaseTerms> {
    let (grantors, failover_ms) = (*record.ownership.grantors.get(&owner)?, failover(record)?);
    volume_group(app, record, owner)?;
    Some(LeaseTerms { grantors, failover_ms, tenure: tenure(record, owner) })
}

/// Keeps the tasks on `owner` running while a deploy switches `failover` off and the owner still has a lease.
///
/// Their successors have no fence, so they cannot start before a grantor has released the lease. If no
/// grantor responds, the deploy fails without having stopped anything on `owner`.
pub fn keep_tasks_until_release(
    record: &AppRecord,
    owner: NodeId,
    lease: &LeaseReport,
    plan: &mut ServicePlan,
) {
    let Some(grantors) = lease.grantors else { return };
    let asks = |revision| record.spec(revision).and_then(asked_failover).is_some();
    if !record.observed.last_good.as_ref().is_some_and(asks) || asks(&plan.revision) {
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

    let reason = "`failover` cannot be switched off until the standby or the witness releases the lease; \
                  bring one of them back, or evict both";
    if let Some(service) = kept.first()
        && grantors.all().all(|node| lease.silent.contains(&node))
    {
        let failure = AttemptFailure { service: (*service).clone(), reason: reason.to_owned() };
        plan.steps.push(Step::Fail { attempt: record.intent.desired.clone(), task: None, failure });
    }
    for service in kept {
        let reason = "the standby or the witness must release its lease first".to_owned();
        plan.waiting.push(Waiting { service, reason });
    }
}

/// Says for people which volume of `app` on `owner` another app uses, too. That one would go on writing.
/// A volume of the same name on the standby also prevents a failover, which would replace it.
pub fn shared_volume(apps: &AppRecords, app: &str, owner: NodeId) -> Option<String> {
    let mut all = app_volumes(apps);
    all.retain(|volume| volume.node == Some(owner));
    let is_used =
        |name: &str| all.iter().any(|it| it.app == app && it.name == name && !it.is_external);
    if let Some(shared) = all.iter().find(|other| other.app != app && is_used(&other.name)) {
        return Some(format!("the app {} uses {}, too", shared.app, shared.name));
    }

    let standby = apps.get(app)?.ownership.grantors.get(&owner)?.standby;
    let own = all.iter().filter(|volume| volume.app == app && !volume.is_external);
    own.filter(|volume| !volume.placed_by.is_empty()).find_map(|volume| {
        let other = occupying_app(apps, app, &volume.name, standby)?;
        Some(format!("the app {other} has a different volume {} on the standby", volume.name))
    })
}

/// Whether `stores` had a whole and recent copy of each volume when the owner fell silent.
pub fn is_fresh(
    (record, group): (&AppRecord, &VolumeGroup),
    stores: &[StoreReport],
    silent_since: Timestamp,
) -> bool {
    let age_max = group.interval().saturating_mul(3).max(group.age_max());
    group.volumes.iter().flat_map(split_by_path).all(|volume| {
        latest_copy(record, &volume, stores).is_some_and(|(_, copy)| {
            copy.has_all_of(&volume.name) && silent_since.since(copy.current_at) <= age_max
        })
    })
}

/// What the witness knows about an owner that does not answer.
#[derive(Debug, Clone, Copy)]
pub struct SilentOwner {
    /// The one that the witness has granted last, unless that was released.
    pub lease: Option<Lease>,
    /// The time since then.
    pub silence: Duration,
    /// For how long the standby has answered without a break.
    pub standby_answers_for: Option<Duration>,
}

/// The lease to revoke, or none if it is too early. `terms` are those in the document. The error says for
/// people why there will be no failover as things are.
pub fn plan_failover(terms: LeaseTerms, owner: SilentOwner) -> Result<Option<Lease>, &'static str> {
    let lease = owner.lease.filter(|lease| lease.terms == terms);
    let lease =
        lease.ok_or("its owner had no lease with the present grantors and `failover` yet")?;
    let standby_answers_for = owner.standby_answers_for.ok_or("its standby does not answer")?;
    // When a network comes back, the owner needs a moment, too.
    if owner.silence < terms.failover() || standby_answers_for < terms.failover() / 4 {
        return Ok(None);
    }
    Ok(Some(lease))
}
