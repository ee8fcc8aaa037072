//! Writes volumes to backup targets, and recovers them from there.

use std::collections::BTreeSet;
use std::fmt::Display;

use raptor_api::ApiClient;
use raptor_api::request::ListVolumes;
use raptor_api::snapshots::{
    BackUpVolumes, FetchAppFiles, RecoverVolume, TakeSnapshot, VolumeBackupResult,
    VolumeRecoveryResult,
};
use raptor_machines::config::usable::config_from_sections;
use raptor_model::snapshot::SnapshotKind;
use raptor_model::{ClusterRecords, Member, Name, NodeId};
use raptor_planner::services::app_files::have_own_files;
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::replication::{VolumeGroup, copy_exclusions_by_name, volume_groups};
use raptor_planner::services::volumes::is_staged_volume;
use raptor_store::backup::BackupLocation;
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;

use crate::apps::safety_snapshots::{omitted_volume_warnings, take_snapshot};
use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal;
use crate::machines::throwaway;
use crate::session::Session;
use crate::volumes::backed_up::{all_kept_volumes, latest_from, lost_kept_volumes, restore_latest};
use crate::volumes::relay::{Relay, RelayAccess};
use crate::volumes::{VolumePlan, find_member, groups_with, until_interrupted};

/// Returns the name and URL of each backup target that stores volumes. Only the shared
/// configuration counts, because the members write to these targets.
pub(crate) fn volume_targets(document: &ClusterRecords) -> Vec<(String, String)> {
    let targets = config_from_sections(document.config(), &["backup"]).backup.targets.into_iter();
    let with_volumes = targets.filter(|(_, target)| target.volumes == Some(true));
    with_volumes.map(|(name, target)| (name, target.url)).collect()
}

/// Returns the names of the replicated volumes.
pub(crate) fn replicated_volume_names(document: &ClusterRecords) -> Vec<String> {
    let volumes = replicated_volume_groups(document).into_iter().flat_map(|group| group.volumes);
    volumes.map(|volume| volume.name).collect()
}

/// Returns whether the configured targets get the volumes, or their owner has excluded the volumes
/// from all of them.
pub(crate) fn are_volumes_covered_or_excluded(document: &ClusterRecords) -> bool {
    let targets = config_from_sections(document.config(), &["backup"]).backup.targets;
    let choices: Vec<Option<bool>> = targets.values().map(|target| target.volumes).collect();
    choices.contains(&Some(true)) || (!choices.is_empty() && !choices.contains(&None))
}

/// The command that adds a backup target, as an example in hints.
pub const ADD_TARGET_EXAMPLE: &str = "config set backup.targets.nas.url sftp://me@nas/backups";

/// Returns the replicated volumes of all apps, grouped by app and owner.
pub(crate) fn replicated_volume_groups(document: &ClusterRecords) -> Vec<VolumeGroup> {
    document.deployed_apps().iter().flat_map(|(app, record)| volume_groups(app, record)).collect()
}

/// The result of writing volumes to one backup target.
#[derive(Debug, Serialize)]
pub struct VolumeBackup {
    /// The name or the address of the backup target.
    pub target: String,
    /// The volumes that the target has now, and the errors.
    #[serde(flatten)]
    pub result: VolumeBackupResult,
}

impl VolumeBackup {
    /// Returns whether any volume is missing from the backup or out of date.
    pub fn has_failed(&self) -> bool {
        !self.result.errors.is_empty()
    }
}

/// Describes `error`, which names a member that has left only by its id.
async fn explain_failed_snapshot(
    client: &ApiClient,
    group: &VolumeGroup,
    error: &impl Display,
) -> String {
    match client.members().await {
        Ok(members) if members.iter().all(|member| member.id != group.owner) => {
            "the member with its data has left; `raptor status` says how to recover it".to_owned()
        }
        _ => error.to_string(),
    }
}

/// The snapshots that a backup has taken first, so that it holds the current data.
pub(crate) struct FreshSnapshots<'a> {
    groups: &'a [VolumeGroup],
    /// A message for each volume whose current data is in no snapshot.
    unsaved: Vec<String>,
}

impl<'a> FreshSnapshots<'a> {
    /// Takes a snapshot of each group. `required` is the volume that the user has named, if any.
    pub(crate) async fn take(
        client: &ApiClient,
        groups: &'a [VolumeGroup],
        required: Option<&str>,
    ) -> Self {
        let mut unsaved = Vec::new();
        for group in groups {
            let request = TakeSnapshot {
                required: required.map(str::to_owned),
                ..TakeSnapshot::of(group, SnapshotKind::Scheduled, "")
            };
            match take_snapshot(client, &request).await {
                Ok(receipt) => unsaved.extend(omitted_volume_warnings(group, &receipt)),
                Err(error) => {
                    let cause = explain_failed_snapshot(client, group, &error).await;
                    unsaved.push(format!("{} has no new snapshot: {cause}", group.app));
                }
            }
        }
        Self { groups, unsaved }
    }

    /// Brings a target that only this command has opened up to date. `title` names it for the user.
    pub(crate) async fn relay_to(
        &self,
        connection: &Connection,
        location: &BackupLocation,
        title: String,
    ) -> VolumeBackup {
        match Relay::open(connection, location, RelayAccess::ReadWrite).await {
            Ok(relay) => {
                let sending = self.send_to(&connection.client, relay.name(), title);
                relay.serve_during(sending).await
            }
            Err(error) => VolumeBackup { target: title, result: failure(error.on_one_line()) },
        }
    }

    /// Brings the target `name` up to date. `title` names it for the user.
    async fn send_to(&self, client: &ApiClient, name: String, title: String) -> VolumeBackup {
        let request = BackUpVolumes { target: name };
        let sent =
            announce_if_slow(&format!("{title} to store the volumes"), client.call(&request)).await;
        let mut result = sent.unwrap_or_else(|error| failure(error.to_string()));
        if result.errors.is_empty() {
            let volumes = self.groups.iter().flat_map(|group| &group.volumes);
            let missing = volumes.filter(|volume| !result.volumes.contains_key(&volume.name));
            result.errors = missing
                .map(|volume| format!("{} has no snapshot; `raptor status` says why", volume.name))
                .collect();
        }
        result.errors.extend_from_slice(&self.unsaved);
        VolumeBackup { target: title, result }
    }
}

fn failure(error: String) -> VolumeBackupResult {
    VolumeBackupResult { errors: vec![error], ..VolumeBackupResult::default() }
}

/// Takes a snapshot of each group, and then brings the configured `targets` up to date. `required`
/// is the volume that the user has named, if any.
pub(crate) async fn back_up(
    client: &ApiClient,
    groups: &[VolumeGroup],
    required: Option<&str>,
    targets: Vec<String>,
) -> Vec<VolumeBackup> {
    if targets.is_empty() {
        return Vec::new();
    }

    let snapshots = FreshSnapshots::take(client, groups, required).await;
    let mut backups = Vec::new();
    for target in targets {
        backups.push(snapshots.send_to(client, target.clone(), target).await);
    }
    backups
}

/// Returns whether the apps in `document` have volumes, project files or images that a backup
/// target stores.
pub(crate) fn has_data_to_back_up(document: &ClusterRecords) -> bool {
    !replicated_volume_groups(document).is_empty()
        || !all_kept_volumes(document).is_empty()
        || have_own_files(&document.deployed_apps())
}

/// Describes the data of the apps that no backup includes, each with the reason.
pub(crate) fn unreplicated_data(document: &ClusterRecords) -> Vec<String> {
    let mut descriptions = BTreeSet::new();
    for record in document.deployed_apps().values() {
        for (name, reason) in
            running_spec(record).map_or_default(|spec| copy_exclusions_by_name(record, spec))
        {
            if let Some(reason) = reason {
                descriptions.insert(format!("{name} ({reason})"));
            }
        }
    }
    descriptions.into_iter().collect()
}

/// Describes the volumes that no deployed app uses, and that none of the `backups` has.
pub(crate) async fn unused_volumes(client: &ApiClient, backups: &[VolumeBackup]) -> Vec<String> {
    let volumes = match client.call(&ListVolumes).await {
        Ok(volumes) => volumes,
        // The backup is written already, and stays valid.
        Err(error) => return vec![format!("any unused volumes (cannot list them: {error})")],
    };

    let mut names = BTreeSet::new();
    for volume in volumes {
        let is_included =
            backups.iter().any(|backup| backup.result.volumes.contains_key(&volume.name));
        let has_data = !volume.name.is_empty() && !volume.is_empty && !volume.is_missing;
        if volume.apps.is_empty() && has_data && !is_included && !is_staged_volume(&volume.name) {
            names.insert(format!("{} (no app uses it)", volume.name));
        }
    }
    names.into_iter().collect()
}

/// Plans to snapshot `volume` and write it to the backup target `target`, or to all targets that
/// store volumes.
///
/// # Errors
///
/// Fails if no such target is configured, or if the volume is not replicated.
pub async fn plan_volume_backup(
    session: &Session,
    connection: Connection,
    volume: String,
    target: Option<String>,
) -> Result<PlannedChange<'_, VolumePlan, Vec<VolumeBackup>>, CommandError> {
    let document = connection.client.document().await?;
    let mut targets: Vec<String> =
        volume_targets(&document).into_iter().map(|(name, _)| name).collect();
    targets.retain(|name| target.as_ref().is_none_or(|wanted| wanted == name));
    if targets.is_empty() {
        let which = target.map_or_default(|name| format!(" with the name {name:?}"));
        return Err(CommandError::user(format!("no backup target{which} stores volumes")).with_hint(
            format!("add a target, as in `raptor {ADD_TARGET_EXAMPLE}`, or set the target's `volumes` to true"),
        ));
    }
    let groups = groups_with(&document, &volume)?;
    Ok(PlannedChange::new(
        VolumePlan { plan: "back up volume", volume: volume.clone() },
        async move {
            let client = &connection.client;
            let cluster = connection.status.cluster_id;
            throwaway::remove_throwaway_mark(session, client, &document, cluster).await?;
            Ok(back_up(client, &groups, Some(&volume), targets).await)
        },
    ))
}

/// The result of recovering all lost volumes from a backup target.
#[derive(Debug, Default, Serialize)]
pub struct VolumeRecoveryReport {
    /// The recoveries that succeeded.
    pub recovered: Vec<VolumeRecoveryResult>,
    /// A message for each volume, project directory or image that was not recovered.
    pub errors: Vec<String>,
    /// Whether the backup had no volumes at all, and the user has not accepted that in advance.
    #[serde(skip)]
    pub lacks_data: bool,
}

/// Returns the name of one volume from each group whose owner has left the cluster. Recovering it
/// recovers its group.
pub(crate) async fn lost_volumes(client: &ApiClient) -> Result<Vec<String>, CommandError> {
    let members: BTreeSet<NodeId> =
        client.members().await?.iter().map(|member| member.id).collect();
    let mut lost = replicated_volume_groups(&client.app_sections().await?);
    lost.retain(|group| !members.contains(&group.owner));

    // Avoid naming the project directory, because it may have other parts on other members.
    let representative = |group: VolumeGroup| {
        group
            .volumes
            .into_iter()
            .map(|volume| volume.name)
            .min_by_key(|name| name.ends_with(".project"))
    };
    Ok(lost.into_iter().filter_map(representative).collect())
}

/// The members that get the volumes of a backup.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Placing<'a> {
    /// Each recovery chooses a member by itself.
    Anywhere,
    /// All volumes go to this member.
    On(&'a Member),
    /// The apps take turns among the members that their placement allows. If a recovery fails, for
    /// example for lack of space, the next member is tried.
    Spread,
}

impl Placing<'_> {
    /// Returns the new owners to try for `request`, in order. `None` leaves the choice to the
    /// recovery. `earlier` are the recoveries so far.
    async fn candidates(
        self,
        client: &ApiClient,
        request: &RecoverVolume,
        earlier: &[VolumeRecoveryResult],
    ) -> Result<Vec<Option<NodeId>>, CommandError> {
        let mut members = match self {
            Self::Anywhere => return Ok(vec![None]),
            Self::On(member) => return Ok(vec![Some(member.id)]),
            Self::Spread => client.members().await?,
        };
        members.sort_by_key(|member| {
            earlier.iter().filter(|done| done.plan.owner == member.id).count()
        });

        let mut candidates = Vec::new();
        for member in members {
            let trial =
                RecoverVolume { target: Some(member.id), is_dry_run: true, ..request.clone() };
            if client.call(&trial).await.is_ok_and(|trial| trial.plan.fits_placement) {
                candidates.push(trial.target);
            }
        }
        if candidates.is_empty() {
            candidates.push(None);
        }
        Ok(candidates)
    }
}

/// Recovers from the backup target `from` the project directories, local images and volumes that no
/// member has, including kept volumes, except the `skipped` volumes.
pub(crate) async fn recover_all(
    session: &Session,
    client: &ApiClient,
    from: String,
    placing: Placing<'_>,
    skipped: &[String],
    interrupt: &Interrupt,
) -> Result<VolumeRecoveryReport, CommandError> {
    let request = FetchAppFiles { target: from.clone() };
    let errors =
        until_interrupted("project directories and images", client.call(&request), interrupt)
            .await?;
    let mut all = VolumeRecoveryReport { errors, ..VolumeRecoveryReport::default() };
    for volume in lost_volumes(client).await? {
        if skipped.contains(&volume) {
            continue;
        }
        let what = format!("{volume} to be unpacked");
        let from = Some(from.clone());
        let operator = Some(journal::operator_name());
        let mut request = RecoverVolume {
            volume: volume.clone(),
            target: None,
            is_dry_run: false,
            from,
            operator,
        };

        let mut failure = None;
        for target in placing.candidates(client, &request, &all.recovered).await? {
            request.target = target;
            let recovering = async { Ok(client.call(&request).await) };
            match until_interrupted(&what, recovering, interrupt).await? {
                Ok(recovery) => {
                    session.warn_all(&recovery.restored.warnings);
                    for name in &recovery.restored.saved_as {
                        let host = &recovery.plan.owner_name;
                        session
                            .note(&format!("the data that {host} had before was saved as {name}"));
                    }
                    all.recovered.push(recovery);
                    failure = None;
                    break;
                }
                Err(error) => failure = Some(format!("{volume} is not recovered: {error}")),
            }
        }
        all.errors.extend(failure);
    }

    for volume in lost_kept_volumes(client, &from).await? {
        if skipped.contains(&volume) {
            continue;
        }
        let mut options = latest_from(&volume, &from);
        if let Placing::On(member) = placing {
            options.node = Some(member.name.clone());
        }
        all.errors.extend(restore_latest(session, options, interrupt).await?);
    }
    Ok(all)
}

/// Plans to recover everything that no member has from the backup target `from`. The volumes go to
/// `node`, if it is given.
///
/// # Errors
///
/// Fails if `node` is not a member, or if the agent is unreachable.
pub async fn plan_recover_all(
    session: &Session,
    connection: Connection,
    from: String,
    node: Option<Name>,
    interrupt: Interrupt,
) -> Result<PlannedChange<'_, VolumePlan, VolumeRecoveryReport>, CommandError> {
    let members = connection.client.members().await?;
    let mut lost = lost_volumes(&connection.client).await?;
    lost.extend(lost_kept_volumes(&connection.client, &from).await?);
    let target = node.map(|name| find_member(&members, &name).cloned()).transpose()?;
    let what = [lost.as_slice(), &["missing project directories and images".to_owned()]]
        .concat()
        .join(", ");
    let volume = format!("{what} from {from}");
    Ok(PlannedChange::new(VolumePlan { plan: "recover", volume: volume.clone() }, async move {
        confirm(session, &format!("recover {volume}")).await?;
        let placing = target.as_ref().map_or(Placing::Anywhere, Placing::On);
        recover_all(session, &connection.client, from, placing, &[], &interrupt).await
    }))
}
