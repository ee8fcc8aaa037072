//! Operations on volumes. This module has what they share: it records which machines have data.

pub mod history;
pub mod lifecycle;
pub mod list;
pub mod offsite;
mod project;
pub mod recovery;
pub mod restore;
pub mod restore_options;
pub mod snapshots;

use std::collections::BTreeSet;

use raptor_api::deploy::{leave_data, records, records_with_removed};
use raptor_api::request::RemoveVolume;
use raptor_api::volume_history::{DeletedVolume, HistoryWriter};
use raptor_api::{
    AgentError, ApiClient, ClientError, VolumeDriver, VolumeReport, VolumeRequest, WriteRequest,
    fields,
};
use raptor_machines::executor::machine_records::machines;
use raptor_model::display::abridged_list;
use raptor_model::shell::hint_argument;
use raptor_model::volume_history::PendingDeletion;
use raptor_model::{AppRecords, EventKind, FieldChange, MachineRecords, Member, Name, NodeId};
use raptor_planner::services::copies::VolumeGroup;
use raptor_planner::services::deletions::pending_deletions;
use raptor_planner::services::volumes::{AppVolume, app_data, app_volumes, project_volume};
use raptor_store::document::{APPS, MACHINES, VOLUMES};
use raptor_sys::wait::announced;
use serde::Serialize;
use serde_json::Value;

use crate::display::bytes;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent};
use crate::session::Session;
use crate::volumes::history::NAMES_MAX;
use crate::volumes::offsite::groups;

/// The volumes that only `app` has, and that `docker compose down --volumes` would delete. Those whose member
/// does not answer come last.
pub(crate) fn own_volumes(
    document: &Value,
    app: &str,
    known: &[VolumeReport],
    members: &[Member],
) -> Vec<VolumeReport> {
    let apps = records(document);
    let used = app_volumes(&apps);
    let is_own = |report: &&VolumeReport| {
        let mut users = used.iter().filter(|volume| volume.name == report.name).peekable();
        users.peek().is_some() && users.all(|volume| volume.app == app && !volume.is_external)
    };
    let is_left = |report: &VolumeReport| {
        let member = members.iter().find(|member| Some(&member.name) == report.node.as_ref());
        let history =
            apps.get(app).and_then(|record| record.ownership.data.histories.get(&report.name));
        member.zip(history).is_some_and(|(member, history)| history.has_been_on(member.id))
    };
    let of_app = known.iter().filter(|it| it.apps.iter().any(|user| user == app) || is_left(it));
    let mut own: Vec<VolumeReport> = of_app.filter(is_own).cloned().collect();
    own.retain(|report| report.name != project_volume(app));
    own.sort_by_key(|report| report.error.is_some());
    own
}

/// The change that records which `volumes` the removal of `app` is going to delete. Every removal writes it, so
/// that a removal without `--volumes` cancels an earlier deletion. Returns `None` for an unknown app.
pub(crate) fn record_deletions(
    apps: &AppRecords,
    app: &str,
    volumes: &[VolumeReport],
    members: &[Member],
) -> Option<FieldChange> {
    let record = apps.get(app)?;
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
    Some(HistoryWriter { app, record }.set_pending_deletions(&pending))
}

/// The volumes that an interrupted `service rm --volumes` has left of `app`. `apps` includes the removed apps.
pub(crate) fn undeleted_volumes(
    apps: &AppRecords,
    app: &str,
    known: &[VolumeReport],
    members: &[Member],
) -> Vec<VolumeReport> {
    let mut volumes = Vec::new();
    for deletion in pending_deletions(apps, app) {
        let driver =
            if deletion.is_container { VolumeDriver::Docker } else { VolumeDriver::Folder };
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

/// What even `service rm --volumes` leaves of an app, as sentences.
pub(crate) fn kept_folders(document: &Value, app: &str, members: &[Member]) -> Vec<String> {
    let sentence = |(id, name): (NodeId, String)| {
        let node = &members.iter().find(|member| member.id == id)?.name;
        if name.starts_with('/') {
            let held = leave(document, id, &name, app).map(|_| {
                format!(
                    ". No rule removes the machine until `raptor volume rm {}`",
                    hint_argument(&name)
                )
            });
            let held = held.unwrap_or_default();
            return Some(format!("{name} stays on {node}; only you delete it there{held}"));
        }
        (name == project_volume(app)).then(|| {
            format!("the project folder stays on {node}: `raptor volume rm {name} --node {node}` deletes it")
        })
    };
    let Some(record) = records(document).remove(app) else { return Vec::new() };
    // Compose finds these only through its old containers, which a prune removes.
    let unnamed =
        record.ownership.unnamed_volumes.iter().filter(|_| record.intent.takeover.is_some());
    let unnamed = unnamed.map(|(name, volume)| {
        format!(
            "{} of {} is the volume {name}; if Compose's old container is gone, mount it by that name",
            volume.target, volume.service
        )
    });
    app_data(app, &record).into_iter().filter_map(sentence).chain(unnamed).collect()
}

/// The changes that keep rules from removing the machines with the data of an app whose record goes.
pub(crate) fn leave_app_data(document: &Value, app: &str) -> Vec<FieldChange> {
    let data = records(document).get(app).map(|record| app_data(app, record));
    data.into_iter()
        .flatten()
        .filter_map(|(node, name)| leave(document, node, &name, app))
        .collect()
}

/// None for a member without a machine's record: no rule removes that.
pub fn leave(document: &Value, node: NodeId, name: &str, app: &str) -> Option<FieldChange> {
    leave_data(&machines(document), node, name, app)
}

/// The machine on which a removed app has left an absolute path, and the change that forgets that.
fn forget_path(
    machines: &MachineRecords,
    path: &str,
    node: Option<&Name>,
) -> Result<(Name, FieldChange), CommandError> {
    let mut found: Vec<_> =
        machines.iter().filter(|(_, it)| node.is_none_or(|node| it.name == *node)).collect();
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
            let names: Vec<&str> = found.iter().map(|(_, it)| it.name.as_str()).collect();
            Err(CommandError::usage(format!("several machines have {path}: {}", names.join(", ")))
                .with_hint("name one: --node NAME"))
        }
    }
}

/// Deletes a volume with its data, and what the document says about it.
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
            Err(ClientError::Refused(AgentError::NotFound(_))) => {}
            result => return Ok(result?),
        }
    }

    let members = client.members().await?;
    let changes = forget_absent(
        &client.sections(&[APPS, MACHINES, VOLUMES]).await?,
        &members,
        name,
        |holder| holder == node.as_ref(),
    );
    write_forgetting(session, client, name, changes).await
}

/// The changes that forget the volume `name` wherever it no longer exists. `is_absent` gets the name of
/// each member, and `None` for the members that have left.
fn forget_absent(
    document: &Value,
    members: &[Member],
    name: &str,
    is_absent: impl Fn(Option<&Name>) -> bool,
) -> Vec<FieldChange> {
    let apps = records_with_removed(document);
    let machines = machines(document);
    let owners = apps.values().flat_map(|app| app.ownership.volumes.values().copied());
    let nodes: BTreeSet<NodeId> = owners.chain(members.iter().map(|member| member.id)).collect();

    let mut changes = Vec::new();
    for node in nodes {
        let member = members.iter().find(|member| member.id == node);
        if is_absent(member.map(|member| &member.name)) {
            changes
                .extend(DeletedVolume { name, node, had_files: false }.changes(&apps, &machines));
        }
    }
    changes
}

/// Writes the result of [`forget_absent`], and records it in the journal.
async fn write_forgetting(
    session: &Session,
    client: &ApiClient,
    name: &str,
    changes: Vec<FieldChange>,
) -> Result<(), CommandError> {
    let note = format!("forgot the missing volume {name}");
    let event = AuditEvent::new(EventKind::Volume, name, &note);
    Ok(journal::write_document(session, client, &WriteRequest { note, changes }, Some(event))
        .await?)
}

/// Adds the data that a removal of machines takes from the cluster to its plan or question.
pub fn with_lost_data(text: String, data: &[String]) -> String {
    if data.is_empty() {
        return text;
    }
    format!(
        "{text}, and give up data ({}); only a volume that has a copy on a member that stays can be recovered, \
         without its latest writes",
        data.join("; ")
    )
}

/// `shop_db (1.2 GB), shop_media (size unknown)`.
pub fn describe(volumes: &[VolumeReport]) -> String {
    let one = |volume: &VolumeReport| {
        let size = volume.size_bytes.map_or_else(|| "size unknown".to_owned(), bytes);
        let has_twin = volumes.iter().any(|it| it.name == volume.name && it.node != volume.node);
        match volume.node.as_ref().filter(|_| has_twin) {
            Some(node) => format!("{} on {node} ({size})", volume.name),
            None => format!("{} ({size})", volume.name),
        }
    };
    volumes.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// How the apps of the document use the volume `name`.
pub fn uses(apps: &AppRecords, name: &str) -> Vec<AppVolume> {
    app_volumes(apps).into_iter().filter(|volume| volume.name == name).collect()
}

#[derive(Debug, Serialize)]
pub struct VolumePlan {
    pub plan: &'static str,
    pub volume: String,
}

/// Fails if there is none.
fn groups_with(document: &Value, volume: &str) -> Result<Vec<VolumeGroup>, CommandError> {
    let mut groups = groups(document);
    groups.retain(|group| group.volumes.iter().any(|it| it.name == volume));
    if groups.is_empty() {
        return Err(CommandError::user(format!("raptor does not copy the volume {volume}")).with_hint(
            "it copies those of deployed apps, unless they are external, have a driver, belong to a global \
             service or say `copies: 0`",
        ));
    }
    Ok(groups)
}

pub fn find_member<'a>(members: &'a [Member], name: &Name) -> Result<&'a Member, CommandError> {
    members.iter().find(|member| member.name == *name).ok_or_else(|| {
        let known = members.iter().map(|member| member.name.as_str());
        CommandError::unknown("member", name.as_str(), known, "`raptor members` lists them")
    })
}

/// Formats a project directory as `shop.project (./data)`, and any other volume as its name.
fn name_with_paths(name: &str, keys: &BTreeSet<String>) -> String {
    if keys.iter().any(|key| key.starts_with('.')) {
        return format!("{name} ({})", abridged_list(keys, NAMES_MAX));
    }
    name.to_owned()
}

async fn until_interrupted<T>(
    what: &str,
    work: impl Future<Output = Result<T, raptor_api::ClientError>>,
    interrupt: &Interrupt,
) -> Result<T, CommandError> {
    let mut interrupt = interrupt.clone();
    tokio::select! {
        done = announced(what, work) => Ok(done?),
        () = interrupt.raised() => {
            let hint = "the members go on; `raptor services` shows how far they are";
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
