//! Lists the volumes of all members.

use std::collections::BTreeSet;

use raptor_api::request::ListVolumes;
use raptor_api::snapshots::ListSnapshots;
use raptor_api::{VolumeDriver, VolumeReport};
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{RepositoryReport, VolumeProtectionStatus};
use raptor_model::{AppRecords, Member, Name, NodeId};
use raptor_planner::services::forks::leftovers;
use raptor_planner::services::replication::{holders_of_kept_volume, kept_copies};
use raptor_planner::services::volumes::{UnusedData, classify_unused_volume, data_name};
use serde::Serialize;

use crate::connect::agent::Connection;
use crate::error::CommandError;

/// One volume on one member, as `volume ls` shows it.
#[derive(Debug, Serialize)]
pub struct VolumeRow {
    /// The member's report of the volume.
    #[serde(flatten)]
    pub volume: VolumeReport,
    /// The state of the volume's replication. `None` if it is not replicated.
    pub copy: Option<VolumeProtectionStatus>,
    /// The kind of leftover data in a volume that no app uses. `None` for any other volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unused: Option<UnusedData>,
    /// The other members that have snapshots of a kept volume.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_copies: Vec<Name>,
}

/// Returns the volumes of all members. A row without a name stands for a member whose volumes are
/// unknown.
///
/// # Errors
///
/// Fails if the agent is unreachable.
pub async fn list(connection: &Connection) -> Result<Vec<VolumeRow>, CommandError> {
    let (volumes, apps) =
        tokio::try_join!(connection.client.call(&ListVolumes), connection.client.apps())?;
    let all_apps = connection.client.app_sections().await?.all_apps();
    let members = connection.client.members().await?;

    let row = |mut volume: VolumeReport| {
        if volume.name.is_empty()
            && let Some(node) = member_with(&members, &volume)
            && let Some(error) = &mut volume.error
        {
            let kept = Vec::from_iter(kept_volumes(&all_apps, node)).join(", ");
            if !kept.is_empty() {
                *error = format!("{error}; kept there: {kept}");
            }
        }

        let unused = leftover_kind(&all_apps, &members, &volume);
        let mut copies =
            apps.iter().filter(|app| volume.apps.contains(&app.app)).flat_map(|app| &app.volumes);
        let copy =
            copies.find(|copy| copy.volume == volume.name && copy.owner == volume.node).cloned();
        let mut kept_copies = Vec::new();
        if unused == Some(UnusedData::Kept) {
            kept_copies = holders_of(&all_apps, &members, &volume);
        }
        VolumeRow { volume, copy, unused, kept_copies }
    };
    let mut rows: Vec<VolumeRow> = volumes.into_iter().map(row).collect();

    let is_gone = |node: &NodeId| members.iter().all(|member| member.id != *node);
    if all_apps.values().flat_map(|record| record.owners.values()).any(is_gone) {
        let repositories = connection.client.call(&ListSnapshots).await?.repositories;
        rows.extend(orphaned_kept_volumes(&all_apps, &members, &repositories));
    }
    Ok(rows)
}

/// Returns a row for each kept volume whose member is gone, and that has a snapshot in `repositories`.
fn orphaned_kept_volumes(
    apps: &AppRecords,
    members: &[Member],
    repositories: &[RepositoryReport],
) -> Vec<VolumeRow> {
    let mut rows: Vec<VolumeRow> = Vec::new();
    for kept in apps.iter().flat_map(|(app, record)| kept_copies(app, record, repositories)) {
        // A project directory has a copy for each of its paths.
        let is_listed = rows.iter().any(|row| row.volume.name == kept.name);
        if is_listed || members.iter().any(|member| member.id == kept.owner) {
            continue;
        }

        let is_container = kept.snapshot.volumes[&kept.name].is_container;
        let driver = if is_container { VolumeDriver::Docker } else { VolumeDriver::Directory };
        let error = format!(
            "its member is gone; `raptor volume restore {} --at latest --node NAME` brings it back",
            quote_for_hint(&kept.name)
        );
        let volume = VolumeReport { error: Some(error), ..VolumeReport::named(&kept.name, driver) };
        let kept_copies = holders_of(apps, members, &volume);
        rows.push(VolumeRow { volume, copy: None, unused: Some(UnusedData::Kept), kept_copies });
    }
    rows
}

/// Returns the names of the other `members` that have snapshots of the kept `volume`.
fn holders_of(apps: &AppRecords, members: &[Member], volume: &VolumeReport) -> Vec<Name> {
    let holders: BTreeSet<NodeId> =
        apps.values().flat_map(|record| holders_of_kept_volume(record, &volume.name)).collect();
    let names = members.iter().filter(|member| holders.contains(&member.id));
    let names = names.map(|member| member.name.clone());
    names.filter(|name| volume.node.as_ref() != Some(name)).collect()
}

fn member_with(members: &[Member], volume: &VolumeReport) -> Option<NodeId> {
    let member = members.iter().find(|member| Some(&member.name) == volume.node.as_ref())?;
    Some(member.id)
}

/// Returns what kind of leftover data `volume` has. Returns `None` if an app uses it, or if no app
/// has left it behind.
pub(crate) fn leftover_kind(
    apps: &AppRecords,
    members: &[Member],
    volume: &VolumeReport,
) -> Option<UnusedData> {
    if !volume.apps.is_empty() {
        return None;
    }
    classify_unused_volume(apps, &volume.name, member_with(members, volume)?)
}

/// Returns whether `volume` is on a former owner that has not yet saved its diverging writes as a
/// fork.
pub(crate) fn may_have_unsaved_fork(
    apps: &AppRecords,
    members: &[Member],
    volume: &VolumeReport,
) -> bool {
    let owner = member_with(members, volume);
    let mut unchecked = apps.iter().flat_map(|(app, record)| leftovers(app, record));
    unchecked
        .any(|leftover| leftover.name == volume.name && Some(leftover.generation.owner) == owner)
}

/// Returns the names of the volumes whose current data removed apps have left on `node`.
fn kept_volumes(apps: &AppRecords, node: NodeId) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (app, record) in apps.iter().filter(|(_, record)| record.is_removed()) {
        let owned = record.owners.iter().filter(|(_, owner)| **owner == node);
        names.extend(owned.map(|(key, _)| data_name(app, record, key)));
    }
    names
}

/// Finds the volume `name`, on `node` if that is given. Fails unless exactly one reachable member
/// has it.
pub(crate) fn find<'v>(
    volumes: &'v [VolumeReport],
    name: &str,
    node: Option<&Name>,
) -> Result<&'v VolumeReport, CommandError> {
    let is_there = |volume: &&VolumeReport| {
        volume.name == name && node.is_none_or(|node| volume.node.as_ref() == Some(node))
    };
    let mut found = volumes.iter().filter(is_there);
    match (found.next(), found.next()) {
        (Some(VolumeReport { node, error: Some(error), .. }), None) => {
            let place = node.as_ref().map_or_default(|node| format!(" on {node}"));
            Err(CommandError::user(format!("the volume {name}{place}: {error}")).with_hint(
                "run `raptor volume recover` to start from its copy, or `raptor volume create --node \
                 NAME` to start with an empty volume",
            ))
        }
        (Some(volume), None) => Ok(volume),
        (Some(first), Some(second)) if first.node == second.node => Err(CommandError::usage(
            format!("a Docker volume and a directory are both called {name}"),
        )
        .with_hint("choose one with --driver docker or --driver directory")),
        (Some(_), Some(_)) => {
            Err(CommandError::usage(format!("several members have a volume {name}"))
                .with_hint("choose the member with --node NAME"))
        }
        (None, _) => {
            let known = volumes.iter().map(|volume| volume.name.as_str());
            let hint = "run `raptor volume ls` to list the volumes";
            let mut error = match node {
                Some(node) if known.clone().any(|other| other == name) => {
                    CommandError::user(format!("{node} lists no volume {name}")).with_hint(hint)
                }
                _ => CommandError::unknown_name("volume", name, known, hint),
            };
            for unlisted in volumes.iter().filter(|volume| volume.name.is_empty()) {
                if let (Some(member), Some(cause)) = (&unlisted.node, &unlisted.error) {
                    error = error.with_detail(format!("the volume may be on {member}: {cause}"));
                }
            }
            Err(error)
        }
    }
}
