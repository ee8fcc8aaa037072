//! Operations on volumes. This file has what they share, mainly the records of which machines have
//! data.

pub(crate) mod backed_up;
pub mod history;
pub mod host_directories;
pub mod lifecycle;
pub mod list;
pub mod offsite;
mod project;
pub mod recovery;
pub(crate) mod relay;
pub mod restore;
pub mod restore_options;
pub mod snapshots;

use std::collections::BTreeSet;

use raptor_api::request::RemoveVolume;
use raptor_api::{
    AgentError, ApiClient, ClientError, VolumeDriver, VolumeReport, VolumeRequest, WriteRequest,
};
use raptor_model::display::{abridged_list, format_bytes};
use raptor_model::host_directory::is_host_directory;
use raptor_model::sections::{APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION};
use raptor_model::shell::quote_for_hint;
use raptor_model::volume_history::PendingDeletion;
use raptor_model::{
    AppName, AppRecords, ClusterRecords, DataKey, EventKind, FieldChange, MachineRecords, Member,
    Name, NodeId,
};
use raptor_planner::fields;
use raptor_planner::services::deletions::pending_deletions;
use raptor_planner::services::deploy::change_to_record_leftover_data;
use raptor_planner::services::history_changes::DeletedVolume;
use raptor_planner::services::host_directories::is_original;
use raptor_planner::services::replication::{VolumeGroup, is_kept_with_copies, kept_volume_groups};
use raptor_planner::services::volumes::{
    AppVolume, app_data_locations, app_volumes, project_volume_name,
};
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;

use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent};
use crate::session::Session;
use crate::volumes::history::LISTED_NAMES_MAX;
use crate::volumes::offsite::replicated_volume_groups;

/// Returns the volumes that only `app` uses, which `docker compose down --volumes` would delete.
/// Volumes on unreachable members come last.
pub(crate) fn volumes_exclusive_to_app(
    document: &ClusterRecords,
    app: &AppName,
    known: &[VolumeReport],
    members: &[Member],
) -> Vec<VolumeReport> {
    let apps = document.deployed_apps();
    let used = app_volumes(&apps);
    let is_own = |report: &&VolumeReport| {
        let mut users = used.iter().filter(|volume| volume.name == report.name).peekable();
        users.peek().is_some() && users.all(|volume| volume.app == *app && !volume.is_external)
    };
    let has_history_there = |report: &VolumeReport| {
        let member = members.iter().find(|member| Some(&member.name) == report.node.as_ref());
        let history =
            apps.get(app).and_then(|record| record.data.histories.get(report.name.as_str()));
        member.zip(history).is_some_and(|(member, history)| history.was_ever_owned_by(member.id))
    };

    let of_app = known
        .iter()
        .filter(|report| report.apps.iter().any(|user| user == app) || has_history_there(report));
    let mut own: Vec<VolumeReport> = of_app.filter(is_own).cloned().collect();
    own.retain(|report| {
        report.name != project_volume_name(app) && !is_host_directory(&report.name)
    });
    own.sort_by_key(|report| report.error.is_some());
    own
}

/// Returns the document's records of the `volumes` that a removal is going to delete.
pub(crate) fn planned_deletions(
    volumes: &[VolumeReport],
    members: &[Member],
) -> Vec<PendingDeletion> {
    let mut pending = Vec::new();
    for volume in volumes {
        if let Some(member) =
            members.iter().find(|member| Some(&member.name) == volume.node.as_ref())
        {
            let is_container = volume.driver == VolumeDriver::Docker;
            pending.push(PendingDeletion {
                name: volume.name.clone(),
                node: member.id,
                is_container,
            });
        }
    }
    pending
}

/// Returns the volumes of `app` that an interrupted `service rm --volumes` has left behind. `apps`
/// must include the removed apps.
pub(crate) fn undeleted_volumes(
    apps: &AppRecords,
    app: &AppName,
    known: &[VolumeReport],
    members: &[Member],
) -> Vec<VolumeReport> {
    let mut volumes = Vec::new();
    for deletion in pending_deletions(apps, app) {
        let driver =
            if deletion.is_container { VolumeDriver::Docker } else { VolumeDriver::Directory };
        let member = members.iter().find(|member| member.id == deletion.node);
        let node = member.map(|member| member.name.clone());

        let listed = known.iter().find(|report| {
            report.name == deletion.name && report.driver == driver && report.node == node
        });
        let size_bytes = listed.and_then(|report| report.size_bytes);
        volumes.push(VolumeReport {
            node,
            size_bytes,
            ..VolumeReport::named(&deletion.name, driver)
        });
    }
    volumes
}

/// Returns sentences for the user about the directories and unnamed volumes of `app` that even
/// `service rm --volumes` keeps.
pub(crate) fn describe_kept_data(
    document: &ClusterRecords,
    app: &AppName,
    members: &[Member],
) -> Vec<String> {
    let Some(record) = document.deployed_app(app) else { return Vec::new() };

    let mut sentences = Vec::new();
    for (id, name) in app_data_locations(app, &record) {
        let Some(member) = members.iter().find(|member| member.id == id) else { continue };
        let node = &member.name;
        if is_original(&record, &name) {
            let held = if record_left_data(document, id, &name, app).is_some() {
                format!(
                    ". No rule removes the machine until you run `raptor volume rm {}`",
                    quote_for_hint(&name)
                )
            } else {
                String::new()
            };
            sentences.push(format!("{name} stays on {node}; raptor never deletes it{held}"));
        } else if is_host_directory(&name) {
            sentences.push(format!(
                "the copy of {name} stays on {node}: `raptor volume rm {} --node {node}` deletes it",
                quote_for_hint(&name)
            ));
        } else if name == project_volume_name(app) {
            sentences.push(format!("the project directory stays on {node}: `raptor volume rm {name} --node {node}` deletes it"));
        }
    }

    // Compose finds unnamed volumes only through its old containers, which a prune removes.
    if record.intent.takeover.is_some() {
        for (name, volume) in &record.ownership.unnamed_volumes {
            sentences.push(format!(
"{} of {} is the volume {name}; if Compose's old container is gone, mount it by that name",
volume.target, volume.service
));
        }
    }
    sentences
}

/// Returns the change that records that `app` has left the data `name` on the machine of `node`.
/// Returns `None` for a member without a machine record, because no rule removes such a member.
fn record_left_data(
    document: &ClusterRecords,
    node: NodeId,
    name: &str,
    app: &AppName,
) -> Option<FieldChange> {
    change_to_record_leftover_data(&document.machines(), node, name, app)
}

/// Finds the machine on which an app has left the absolute `path`. Returns the machine's name, and
/// the change that removes the record of that path.
fn forget_path(
    machines: &MachineRecords,
    path: &str,
    node: Option<&Name>,
) -> Result<(Name, FieldChange), CommandError> {
    let mut found: Vec<_> = machines
        .iter()
        .filter(|(_, machine)| node.is_none_or(|node| machine.name == *node))
        .collect();
    found.retain(|(_, machine)| machine.lifecycle.left_data.contains_key(path));
    match found[..] {
        [(id, machine)] => {
            Ok((machine.name.clone(), fields::machine(*id).left_data().entry(path).unset()))
        }
        [] => {
            let place = node.map_or("a machine", Name::as_str);
            Err(CommandError::user(format!("no removed app has left {path} on {place}"))
                .with_hint("a deployed app keeps its paths; `raptor services` lists the apps"))
        }
        _ => {
            let names: Vec<&str> = found.iter().map(|(_, machine)| machine.name.as_str()).collect();
            Err(CommandError::usage(format!("several machines have {path}: {}", names.join(", ")))
                .with_hint("choose one with --node NAME"))
        }
    }
}

/// Deletes a volume with its data, and removes its records from the document.
pub(crate) async fn remove_volume(
    session: &Session,
    client: &ApiClient,
    volume: &VolumeReport,
) -> Result<(), CommandError> {
    let VolumeReport { name, driver, node, .. } = volume;
    if node.is_some() && !volume.is_missing {
        let request = VolumeRequest { name: name.clone(), driver: *driver, node: node.clone() };
        match client.call(&RemoveVolume(request)).await {
            // The agent that deleted the volume may have crashed before it recorded that.
            Err(ClientError::Rejected(AgentError::NotFound(_))) => {}
            result => return Ok(result?),
        }
    }

    let members = client.members().await?;
    let changes = forget_absent(
        &client.sections(&[APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION]).await?,
        &members,
        name,
        |owner| owner == node.as_ref(),
    );
    forget_missing_volume(session, client, name, changes).await
}

/// Returns the changes that remove the records of the volume `name` from each member for which
/// `is_absent` is true. `is_absent` gets the member's name, or `None` for a member that has left
/// the cluster.
fn forget_absent(
    document: &ClusterRecords,
    members: &[Member],
    name: &str,
    is_absent: impl Fn(Option<&Name>) -> bool,
) -> Vec<FieldChange> {
    let apps = document.all_apps();
    let machines = document.machines();
    let owners = apps.values().flat_map(|app| app.owners.values().copied());
    let nodes: BTreeSet<NodeId> = owners.chain(members.iter().map(|member| member.id)).collect();

    let mut changes = Vec::new();
    for node in nodes {
        let member = members.iter().find(|member| member.id == node);
        if is_absent(member.map(|member| &member.name)) {
            changes.extend(
                DeletedVolume { name, node, had_files: false }.document_changes(&apps, &machines),
            );
        }
    }
    changes
}

/// Writes the result of [`forget_absent`], and records it in the journal.
async fn forget_missing_volume(
    session: &Session,
    client: &ApiClient,
    name: &str,
    changes: Vec<FieldChange>,
) -> Result<(), CommandError> {
    let note = format!("forgot the missing volume {name}");
    let event = AuditEvent::new(EventKind::Volume, name, &note);
    Ok(journal::write_document_audited(
        session,
        client,
        &WriteRequest { note, changes },
        Some(event),
    )
    .await?)
}

/// Extends the confirmation prompt `text` with the `data` that a removal of machines would lose, if
/// there is any.
pub(crate) fn add_data_loss_to_prompt(text: String, data: &[String]) -> String {
    if data.is_empty() {
        return text;
    }
    format!(
        "{text}, and give up data ({}); only a volume that has a copy on a remaining member can be \
         recovered, without its latest writes",
        data.join("; ")
    )
}

/// Formats `volumes` with their sizes, as in `shop_db (1.2 GB), shop_media (size unknown)`.
pub fn format_with_sizes(volumes: &[VolumeReport]) -> String {
    let describe_one = |volume: &VolumeReport| {
        let size = volume.size_bytes.map_or_else(|| "size unknown".to_owned(), format_bytes);
        let is_ambiguous =
            volumes.iter().any(|other| other.name == volume.name && other.node != volume.node);
        match &volume.node {
            Some(node) if is_ambiguous => format!("{} on {node} ({size})", volume.name),
            _ => format!("{} ({size})", volume.name),
        }
    };
    volumes.iter().map(describe_one).collect::<Vec<_>>().join(", ")
}

/// Returns one entry for each use that `apps` make of the volume `name`.
pub(crate) fn uses_of_volume(apps: &AppRecords, name: &str) -> Vec<AppVolume> {
    app_volumes(apps).into_iter().filter(|volume| volume.name == name).collect()
}

/// The dry-run plan of a volume command: one action and its object.
#[derive(Debug, Serialize)]
pub struct VolumePlan {
    /// The action, such as "delete volume".
    pub plan: &'static str,
    /// The name of the volume, or a longer description of what the action applies to.
    pub volume: String,
}

/// Returns the groups of replicated volumes that contain `volume`. Fails if the volume is not
/// replicated.
fn groups_with(document: &ClusterRecords, volume: &str) -> Result<Vec<VolumeGroup>, CommandError> {
    let mut groups = replicated_volume_groups(document);
    groups.retain(|group| group.volumes.iter().any(|other| other.name == volume));
    if groups.is_empty() {
        for (app, record) in document.all_apps() {
            let is_replicated = is_kept_with_copies(&record, volume);
            groups.extend(kept_volume_groups(&app, &record, |kept| {
                is_replicated && kept.name == volume
            }));
        }
    }
    if groups.is_empty() {
        return Err(CommandError::user(format!("raptor does not copy the volume {volume}")).with_hint(
            "raptor copies the volumes of deployed apps, unless they are external, have a driver, belong \
             to a global service or set `copies: 0`",
        ));
    }
    Ok(groups)
}

pub(crate) fn find_member<'a>(
    members: &'a [Member],
    name: &Name,
) -> Result<&'a Member, CommandError> {
    members.iter().find(|member| member.name == *name).ok_or_else(|| {
        let known = members.iter().map(|member| member.name.as_str());
        CommandError::unknown_name(
            "member",
            name.as_str(),
            known,
            "run `raptor members` to list the members",
        )
    })
}

/// Formats a project directory as `shop.project (./data)`, and any other volume as its name.
fn name_with_paths(name: &str, keys: &BTreeSet<DataKey>) -> String {
    if keys.iter().any(DataKey::is_project_path) {
        return format!("{name} ({})", abridged_list(keys, LISTED_NAMES_MAX));
    }
    name.to_owned()
}

/// Awaits a request to the agent, and fails if the user interrupts first. `what` tells the user
/// what the command is waiting for.
async fn until_interrupted<T>(
    what: &str,
    work: impl Future<Output = Result<T, raptor_api::ClientError>>,
    interrupt: &Interrupt,
) -> Result<T, CommandError> {
    let mut interrupt = interrupt.clone();
    tokio::select! {
        done = announce_if_slow(what, work) => Ok(done?),
        () = interrupt.raised() => {
            let hint = "the operation continues in the background; run `raptor services` to follow it";
            Err(CommandError::interrupted().with_hint(hint))
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::RequestId;
    use serde_json::json;

    use super::*;

    #[test]
    fn left_path_is_forgotten_on_one_machine() {
        let id = |number: u8| RequestId::from_bytes([number; 10]);
        let machine = |name: &str| {
            let record = json!({
                "name": name, "compute_type": "local", "server_type": "",
                "created_at": raptor_model::Timestamp::default(), "left_data": {"/srv/a.b": "shop"},
            });
            serde_json::from_value::<raptor_model::MachineRecord>(record).unwrap()
        };
        let records: MachineRecords = [(id(1), machine("m1")), (id(2), machine("m2"))].into();
        let second: Name = "m2".parse().unwrap();
        let unset = fields::machine(id(2)).left_data().entry("/srv/a.b").unset();
        let found = forget_path(&records, "/srv/a.b", Some(&second)).unwrap();
        assert_eq!(found, (second.clone(), unset));
        assert!(forget_path(&records, "/srv/a.b", None).is_err(), "two have it");
        assert!(forget_path(&records, "/srv", Some(&second)).is_err());
    }
}
