//! The decisions about host directories that only a user can make.

use std::time::Duration;

use raptor_api::request::{CreateVolume, ListVolumes};
use raptor_api::snapshots::TakeSnapshot;
use raptor_api::{ApiClient, VolumeDriver, VolumeRequest, WriteRequest};
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{REPLACED_FILES_PREFIX, SnapshotKind};
use raptor_model::timeouts::WRITE_ARRIVAL_TIMEOUT;
use raptor_model::{AppName, AppRecords, EventKind, FieldChange, Name, NodeId};
use raptor_planner::app_fields::{IntentFields, OwnershipFields};
use raptor_planner::services::deploy::change_to_record_leftover_data;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::replication::{Exclusion, volume_exclusion, volume_group};
use raptor_planner::services::volumes::AppVolume;
use raptor_sys::clock::wall_clock;
use raptor_sys::retry::retry_until;

use crate::apps::reject_newer_app_records;
use crate::apps::safety_snapshots::{accept_missing_snapshots, take_snapshot};
use crate::change::PlannedChange;
use crate::confirm::{Consent, Risk, confirm_risks};
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::journal::{self, AuditEvent};
use crate::session::Session;
use crate::volumes::lifecycle::VolumeChanged;
use crate::volumes::{VolumePlan, find_member, uses_of_volume};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Records that the user allows the first copies of `volumes`, which are pairs of an app and the
/// name of a volume.
pub(crate) async fn allow_first_copies(
    client: &ApiClient,
    volumes: impl Iterator<Item = (&AppName, &String)>,
) -> Result<(), CommandError> {
    let changes: Vec<FieldChange> = volumes
        .map(|(app, name)| OwnershipFields(app).allowed_copies().entry(name).set(&true))
        .collect();
    if !changes.is_empty() {
        client
            .write_document(&WriteRequest { note: "allow a first copy".to_owned(), changes })
            .await?;
    }
    Ok(())
}

/// Returns the uses of the volume `name` that are copied, or would be with the user's consent.
pub(super) fn copyable_uses(apps: &AppRecords, name: &str) -> Vec<AppVolume> {
    let mut uses = uses_of_volume(apps, name);
    uses.retain(|volume| {
        let reason = volume_exclusion(&apps[&volume.app], volume);
        !volume.ownership_keys.is_empty() && matches!(reason, None | Some(Exclusion::NeedsConsent))
    });
    uses
}

/// Allows the first copies of `uses`, and gives the coordinator a moment to choose their standbys.
pub(super) async fn begin_copies(
    client: &ApiClient,
    uses: &[AppVolume],
) -> Result<(), CommandError> {
    allow_first_copies(client, uses.iter().map(|volume| (&volume.app, &volume.name))).await?;

    let have_standbys = || async {
        let apps = client.app_sections().await.ok()?.deployed_apps();
        let has_standbys = |volume: &AppVolume| {
            let record = apps.get(&volume.app).zip(volume.node);
            record.is_none_or(|(record, owner)| record.ownership.standbys.contains_key(&owner))
        };
        uses.iter().all(has_standbys).then_some(())
    };
    // Without a standby the snapshot stays on its owner, and the command says so.
    retry_until(WRITE_ARRIVAL_TIMEOUT, POLL_INTERVAL, have_standbys).await;
    Ok(())
}

/// Plans to make the directory at `path` on the member `node` the data of the apps that write that
/// path. Without `node`, the present owner's directory is accepted as it is.
///
/// # Errors
///
/// Fails if no app writes the path, or if the member is unknown or ambiguous.
pub async fn use_host_directory(
    session: &Session,
    connection: Connection,
    path: String,
    node: Option<Name>,
) -> Result<PlannedChange<'_, VolumePlan, VolumeChanged>, CommandError> {
    let client = &connection.client;
    let document = client.app_sections().await?;
    reject_newer_app_records(&document, |_| true)?;
    let mut uses = uses_of_volume(&document.deployed_apps(), &path);
    uses.retain(|volume| !volume.ownership_keys.is_empty());
    if uses.is_empty() {
        return Err(CommandError::user(format!("no app has the host directory {path}"))
            .with_hint("run `raptor volume ls` to list the directories that services write"));
    }

    let members = client.members().await?;
    let owner_of =
        |volume: &AppVolume| members.iter().find(|member| Some(member.id) == volume.node);
    let is_split = uses.iter().any(|volume| volume.node != uses[0].node);
    let member = match (&node, owner_of(&uses[0])) {
        (Some(name), _) => find_member(&members, name)?,
        (None, Some(owner)) if !is_split => owner,
        (None, _) => {
            return Err(CommandError::usage(format!("it is not clear which member has {path}"))
                .with_hint("choose the member with --node NAME"));
        }
    };
    // Apps that have this path on different members have different data. Only lost data is replaced.
    if is_split {
        uses.retain(|volume| owner_of(volume).is_none_or(|owner| owner.id == member.id));
    }
    let node = member.name.clone();
    let new_owner = member.id;

    let former = uses.iter().find(|volume| volume.node != Some(new_owner) || !volume.is_original);
    let listed = client.call(&ListVolumes).await?;
    let is_damaged = listed.iter().any(|report| {
        report.name == path && report.node.as_ref() == Some(&node) && report.is_missing
    });
    let action = match former.map(owner_of) {
        Some(Some(owner)) if owner.id == new_owner => {
            Some(format!("use {path} on {node} as it is, instead of the copy in raptor's storage"))
        }
        Some(owner) => {
            let owner = owner.map_or("a member that has left", |owner| owner.name.as_str());
            Some(format!("use {path} on {node} as it is, instead of the data on {owner}"))
        }
        None if is_damaged => Some(format!("use {path} on {node} without its missing files")),
        None => None,
    };
    let risk = action.map(|action| Risk::new(Consent::MissingData, action));
    if let Some(risk) = risk.as_ref().filter(|_| session.dry_run) {
        session.note(&risk.to_string());
    }

    let plan = VolumePlan { plan: "use host directory", volume: format!("{path} on {node}") };
    Ok(PlannedChange::new(plan, async move {
        confirm_risks(session, risk.as_slice()).await?;
        switch_owner(session, &connection.client, &uses, &node, new_owner).await?;
        Ok(VolumeChanged::created(path, VolumeDriver::Directory, node))
    }))
}

/// Makes the original on `new_owner`, which is called `node`, the data of all `uses`.
async fn switch_owner(
    session: &Session,
    client: &ApiClient,
    uses: &[AppVolume],
    node: &Name,
    new_owner: NodeId,
) -> Result<(), CommandError> {
    let Some(path) = uses.first().map(|volume| &volume.name) else { return Ok(()) };
    let stored_here = |volume: &&AppVolume| volume.node == Some(new_owner) && !volume.is_original;

    // A former owner saves a fork, but a member that stays the owner does not.
    let apps = client.app_sections().await?.deployed_apps();
    let mut failures = Vec::new();
    for AppVolume { app, .. } in uses.iter().filter(stored_here) {
        let group = apps.get(app).and_then(|record| volume_group(app, record, new_owner));
        let Some(group) = group else { continue };
        let name = format!("{REPLACED_FILES_PREFIX}-{}", wall_clock().format_compact());
        let request = TakeSnapshot {
            required: Some(path.clone()),
            ..TakeSnapshot::of(&group, SnapshotKind::Manual, &name)
        };
        match take_snapshot(client, &request).await {
            Ok(_) => session.note(&format!(
                "the stored copy is saved as {name}; `raptor volume rm {} --node {node}` deletes its files",
                quote_for_hint(path)
            )),
            Err(error) => failures.push(format!("the snapshot of {path} has failed: {error}")),
        }
    }
    accept_missing_snapshots(session, &failures).await?;

    let driver = VolumeDriver::Directory;
    let request = VolumeRequest { name: path.clone(), driver, node: Some(node.clone()) };
    client.call(&CreateVolume(request)).await?;

    let apps = client.app_sections().await?.deployed_apps();
    let machines = client.machines().await?;
    let mut changes = Vec::new();
    for volume in uses.iter().filter(|volume| volume.node != Some(new_owner) || !volume.is_original)
    {
        let app = &volume.app;
        let Some(record) = apps.get(app) else { continue };
        let history = HistoryChangeBuilder { app, record };
        changes
            .extend(volume.ownership_keys.iter().map(|key| history.use_own_files(key, new_owner)));

        if stored_here(&volume) {
            // The tasks stay on their member, and would go on using the stored copy.
            let token = wall_clock().to_string();
            let restarts = IntentFields(app).restarts();
            changes.extend(volume.services.iter().map(|name| restarts.entry(name).set(&token)));
        } else if let Some(former) = volume.node {
            changes.extend(change_to_record_leftover_data(&machines, former, path, app));
        }
    }

    let summary = format!("{path} on {node} is the data now");
    let event = AuditEvent::new(EventKind::Volume, path, &summary);
    if !changes.is_empty() {
        let request = WriteRequest { note: summary.clone(), changes };
        journal::write_document_audited(session, client, &request, Some(event)).await?;
    }
    session.note(&summary);
    Ok(())
}
