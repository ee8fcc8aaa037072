//! Snapshots an app's volumes before an update or a removal, and describes how a deploy changes
//! their replication.

use std::time::Duration;

use raptor_api::snapshots::{GetHosts, SnapshotReceipt, TakeSnapshot};
use raptor_api::{ApiClient, ClientError};
use raptor_model::display::format_duration;
use raptor_model::lease::Grantor;
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{OmissionReason, SnapshotKind};
use raptor_model::{
    AppName, AppRecord, AppSpec, NodeId, Progress, Revision, ServiceName, ServiceSpec,
};
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::desired::job_kind;
use raptor_planner::services::failover::{configured_failover_ms, effective_failover_ms};
use raptor_planner::services::plan::JobKind;
use raptor_planner::services::replication::{VolumeGroup, protecting_standbys, volume_groups};
use raptor_planner::services::{ChangeKind, ServiceChange, changes};
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;
use tokio::time::timeout;

use crate::confirm::{Consent, Risk, confirm_risks, risk_question};
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::session::Session;

/// How long a command waits for an optional snapshot. A volume's first snapshot may take hours, and
/// must not hold up a deploy.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot of an app's volumes that was taken just before a deploy.
#[derive(Debug, Serialize)]
pub struct PreDeploySnapshot {
    /// The name of the snapshot, `before-deploy-REVISION`.
    pub name: String,
    /// The names of the volumes that the snapshot contains.
    pub volumes: Vec<String>,
    /// The commands that restore the snapshot, one for each member that owns some of the volumes.
    #[serde(skip)]
    pub commands: Vec<String>,
}

/// Returns the lines of a deploy plan that describe changes to the settings for replication and
/// failover, when `spec` replaces the running revision of `record`.
pub fn replication_plan_lines(record: Option<&AppRecord>, spec: &AppSpec) -> Vec<String> {
    let running = record.and_then(running_spec);
    let mut lines = Vec::new();

    let was_automatic = running.and_then(configured_failover_ms).is_some();
    let failover = match (running, configured_failover_ms(spec).is_some()) {
        (Some(_), true) if !was_automatic => {
            Some("automatic failover is turned on, which restarts the services")
        }
        (None, true) => Some("its data fails over automatically"),
        (_, false) if was_automatic => {
            Some("automatic failover is turned off, which restarts the services")
        }
        _ => None,
    };
    if let Some(line) = failover {
        lines.push(line.to_owned());
    }

    if running.is_some_and(|old| old.copy_policies != spec.copy_policies) {
        lines.push("the replication settings change".to_owned());
    }
    lines
}

/// Returns whether an update to `spec` with the `planned` changes must begin with a snapshot.
pub(crate) fn needs_snapshot(
    record: &AppRecord,
    spec: &AppSpec,
    planned: &[ServiceChange],
) -> bool {
    // An update that is still in progress has begun with a snapshot. Its tasks may hang while they
    // start, which would block another snapshot, and with it the repair.
    let attempt = &record.intent.desired;
    let is_saved = !record.failed.contains_key(attempt)
        && record.spec(attempt.revision()).is_some_and(|desired| {
            may_change_data(record, desired, &changes(running_spec(record), desired))
        });
    !is_saved && may_change_data(record, spec, planned)
}

/// Returns whether the app has replicated data, and the `changes` of an update to `spec` replace a
/// service that writes data, or run a job, which may be a migration.
fn may_change_data(record: &AppRecord, spec: &AppSpec, changes: &[ServiceChange]) -> bool {
    let groups = volume_groups(&spec.name, record);
    if record.last_good.is_none() || groups.is_empty() {
        return false;
    }

    let volumes = || groups.iter().flat_map(|group| &group.volumes);
    let may_write = |name: &ServiceName| {
        volumes().any(|volume| volume.services.contains(name))
            || job_kind(record, spec, name).is_some()
            || spec
                .services
                .get(name)
                .is_some_and(|service| service.has_local_data() || !service.pre_start.is_empty())
    };
    // These jobs run again in an update, even if they have not changed.
    let has_deploy_job = spec
        .services
        .keys()
        .any(|name| job_kind(record, spec, name).is_some_and(|kind| kind != JobKind::Scheduled));

    let mut affected = changes.iter().filter(|change| change.change != ChangeKind::Keep);
    affected.any(|change| has_deploy_job || may_write(&change.service))
}

/// Returns the name of the snapshot that precedes an update to `revision`.
pub(crate) fn update_snapshot_name(revision: &Revision) -> String {
    format!("before-deploy-{revision}")
}

/// Takes the snapshot `name` of all `groups`, and waits for it. Returns `None` if it contains no
/// volume.
///
/// # Errors
///
/// Fails if the user interrupts, or does not agree to continue after a failed snapshot.
pub(crate) async fn require_snapshot(
    session: &Session,
    client: &ApiClient,
    groups: &[VolumeGroup],
    name: String,
    interrupt: &Interrupt,
) -> Result<Option<PreDeploySnapshot>, CommandError> {
    // A user who can do without the snapshot may be repairing something, and must not wait for hours.
    let is_optional = session.consents.contains(&Consent::NoSnapshot);
    let limit = if is_optional { SNAPSHOT_TIMEOUT } else { Duration::MAX };
    let mut interrupt = interrupt.clone();
    let attempt = tokio::select! {
        attempt = snapshot_groups(client, groups, name, limit) => attempt,
        () = interrupt.raised() => return Err(CommandError::interrupted()),
    };

    session.warn_all(&attempt.uncopied);
    accept_missing_snapshots(session, &attempt.failures).await?;
    Ok(attempt.snapshot)
}

/// Asks whether to continue despite the `failures` of snapshots, if there are any.
pub(crate) async fn accept_missing_snapshots(
    session: &Session,
    failures: &[String],
) -> Result<(), CommandError> {
    if failures.is_empty() {
        return Ok(());
    }

    let risks = [Risk::new(Consent::NoSnapshot, "continue without a current snapshot")];
    let label = if risk_question(session, &risks).is_some() { "error" } else { "warning" };
    for failure in failures {
        session.alert(&format!("{label}: {failure}"));
    }
    confirm_risks(session, &risks).await
}

/// Takes a snapshot if `spec` changes an image, but [`needs_snapshot`] requires none. Such a service
/// may still change a database over the network. A failure is only a warning.
pub(crate) async fn snapshot_before_deploy(
    client: &ApiClient,
    record: Option<&AppRecord>,
    spec: &AppSpec,
    progress: &dyn Progress,
) -> Option<PreDeploySnapshot> {
    let record = record?;
    let old = record.spec(record.last_good.as_ref()?)?;
    let is_known =
        |image| old.services.values().flat_map(ServiceSpec::images).any(|old| old == image);
    if spec.services.values().flat_map(ServiceSpec::images).all(is_known)
        || needs_snapshot(record, spec, &changes(Some(old), spec))
    {
        return None;
    }

    let groups = volume_groups(&spec.name, record);
    let name = update_snapshot_name(&spec.revision());
    let attempt = snapshot_groups(client, &groups, name, SNAPSHOT_TIMEOUT).await;
    for warning in attempt.uncopied.iter().chain(&attempt.failures) {
        progress.warn(warning);
    }
    attempt.snapshot
}

/// The result of snapshotting several groups of volumes.
struct SnapshotAttempt {
    /// The snapshot, or `None` if it contains no volume.
    snapshot: Option<PreDeploySnapshot>,
    /// A message for each volume that is never copied, or has no data to copy.
    uncopied: Vec<String>,
    /// A message for each failure to copy data.
    failures: Vec<String>,
}

async fn snapshot_groups(
    client: &ApiClient,
    groups: &[VolumeGroup],
    name: String,
    limit: Duration,
) -> SnapshotAttempt {
    let mut volumes = Vec::new();
    let mut commands = Vec::new();
    let mut uncopied = Vec::new();
    let mut failures = Vec::new();

    for group in groups {
        let request = TakeSnapshot::of(group, SnapshotKind::BeforeDeploy, &name);
        let mut names: Vec<String> =
            group.volumes.iter().map(|volume| volume.name.clone()).collect();
        let receipt = match take_snapshot_within(client, &request, limit).await {
            Ok(receipt) => receipt,
            Err(error) => {
                failures.push(format!("the snapshot of {} has failed: {error}", names.join(", ")));
                continue;
            }
        };

        for (volume, reason) in &receipt.left_out {
            let messages = if is_failure(reason) { &mut failures } else { &mut uncopied };
            messages.push(format!(
                "the new snapshot lacks {volume}: {}",
                reason.describe_with_remedy()
            ));
        }
        names.retain(|name| !receipt.left_out.contains_key(name));
        let all = if names.len() > 1 { " --all" } else { "" };
        if let Some(first) = names.first() {
            commands
                .push(format!("raptor volume restore {} --at {name}{all}", quote_for_hint(first)));
        }
        volumes.extend(names);
    }

    let snapshot =
        if volumes.is_empty() { None } else { Some(PreDeploySnapshot { name, volumes, commands }) };
    SnapshotAttempt { snapshot, uncopied, failures }
}

/// Returns whether a snapshot has left out data that is normally copied.
fn is_failure(reason: &OmissionReason) -> bool {
    !matches!(
        reason,
        OmissionReason::NotCreated
            | OmissionReason::Missing
            | OmissionReason::TooLarge
            | OmissionReason::Unreadable
    )
}

/// Returns sentences for the user that say where newly replicated volumes are copied to, and what a
/// changed `failover` setting does. `before` is the record of the app before the deploy.
pub async fn describe_new_replication(
    client: &ApiClient,
    app: &AppName,
    before: Option<&AppRecord>,
) -> Result<Vec<String>, CommandError> {
    let Some(record) = client.app_sections().await?.deployed_app(app) else {
        return Ok(Vec::new());
    };
    let before = before.filter(|record| record.last_good.is_some());
    let known = before.map_or_default(|record| volume_groups(app, record));
    let known: Vec<&String> =
        known.iter().flat_map(|group| &group.volumes).map(|volume| &volume.name).collect();
    let members = client.members().await?;
    let name = |node: &NodeId| {
        members.iter().find(|member| member.id == *node).map(|member| member.name.as_str())
    };

    let mut lines = Vec::new();
    for group in volume_groups(app, &record) {
        let names =
            group.volumes.iter().map(|volume| &volume.name).filter(|name| !known.contains(name));
        let names = names.map(String::as_str).collect::<Vec<_>>().join(", ");
        if names.is_empty() {
            continue;
        }

        let hosts = client.call(&GetHosts).await?;
        let standbys = protecting_standbys(&record, group.owner, &hosts);
        let standbys = standbys.iter().filter_map(name).collect::<Vec<_>>().join(", ");
        let owner = name(&group.owner).unwrap_or_default();
        let every = format_duration(group.interval());
        lines.push(if standbys.is_empty() {
            format!(
                "warning: there is no standby on another host for {names}. raptor takes a snapshot every \
                 {every}, but the snapshots would be lost with the host of {owner}"
            )
        } else {
            format!("raptor copies {names} from {owner} to {standbys}, every {every}")
        });
    }
    if !lines.is_empty() {
        lines.push(
            "Tasks that write to a volume pause briefly for each snapshot. To turn this off, set \
             `x-raptor: {copies: 0}` on a volume, or `x-raptor: {volumes: {copies: 0}}` at the top of the \
             file for all volumes"
                .to_owned(),
        );
    }

    let is_new = |time: &u64| {
        before.is_none_or(|old| {
            effective_failover_ms(old) != Some(*time)
                || old.ownership.grantors != record.ownership.grantors
        })
    };
    let Some(after_ms) = effective_failover_ms(&record).filter(is_new) else {
        return Ok(lines);
    };
    let after = format_duration(Duration::from_millis(after_ms));
    for VolumeGroup { owner, .. } in volume_groups(app, &record) {
        let grantors = record.ownership.grantors.get(&owner);
        let owner = name(&owner).unwrap_or_default();
        let names = grantors.and_then(|grantors| {
            let witness = match grantors.witness {
                Grantor::Member(node) => format!("the witness {}", name(&node)?),
                Grantor::Bucket(_) => Grantor::BUCKET_NAME.to_owned(),
            };
            Some((name(&grantors.standby)?, witness))
        });
        lines.push(match names {
            Some((standby, witness)) => format!(
                "If {owner} is unreachable for {after}, {app} fails over to {standby} with all its data. \
                 {owner} kills the tasks with data if it reaches neither {standby} nor {witness}"
            ),
            None => format!("warning: {app} cannot fail over from {owner} yet; run `raptor status` to see why"),
        });
    }
    Ok(lines)
}

/// Returns a warning for each volume of `group` that the new snapshot left out.
pub(crate) fn omitted_volume_warnings(
    group: &VolumeGroup,
    receipt: &SnapshotReceipt,
) -> Vec<String> {
    let names = group.volumes.iter().map(|volume| &volume.name);
    let left_out = names.filter_map(|name| receipt.left_out.get_key_value(name));
    left_out
        .map(|(name, reason)| {
            format!("the new snapshot lacks {name}: {}", reason.describe_with_remedy())
        })
        .collect()
}

/// The reason why a snapshot could not be taken.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Request(#[from] ClientError),
    #[error("timed out after a minute")]
    TimedOut,
    #[error("no remaining member can store a copy")]
    NoDestination,
}

/// Takes a snapshot as one step of a larger command.
///
/// # Errors
/// Fails if the owner cannot take it. Unless the request names a volume, it times out after a
/// minute.
pub async fn take_snapshot(
    client: &ApiClient,
    request: &TakeSnapshot,
) -> Result<SnapshotReceipt, SnapshotError> {
    let limit = if request.required.is_some() { Duration::MAX } else { SNAPSHOT_TIMEOUT };
    take_snapshot_within(client, request, limit).await
}

async fn take_snapshot_within(
    client: &ApiClient,
    request: &TakeSnapshot,
    limit: Duration,
) -> Result<SnapshotReceipt, SnapshotError> {
    match timeout(limit, announce_if_slow("a snapshot", client.call(request))).await {
        Ok(taken) => Ok(taken?),
        Err(_) => Err(SnapshotError::TimedOut),
    }
}
