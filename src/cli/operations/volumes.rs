//! Removes volumes, and tells the document which machines have data.

use raptor_api::deploy::{app_path, leave_data, left_data_path, records, set};
use raptor_api::request::RemoveVolume;
use raptor_api::{ApiClient, DocumentChange, VolumeReport, VolumeRequest, WriteRequest};
use raptor_machines::executor::machine_records::machines;
use raptor_model::{AppRecords, MachineRecords, Member, Name, NodeId};
use raptor_planner::services::volumes::{
    AppVolume, app_data, app_volumes, data_name, project_volume,
};
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::output::bytes;

/// The volumes that only `app` has, and that `docker compose down --volumes` would delete. Those whose member
/// does not answer come last.
pub fn own_volumes(document: &Value, app: &str, known: &[VolumeReport]) -> Vec<VolumeReport> {
    let used = app_volumes(&records(document));
    let is_own = |report: &&VolumeReport| {
        let mut users = used.iter().filter(|volume| volume.name == report.name).peekable();
        users.peek().is_some() && users.all(|volume| volume.app == app && !volume.is_external)
    };
    // What an old owner has kept would be used by the next deploy.
    let machines = machines(document);
    let is_left = |report: &VolumeReport| {
        let machine = machines.values().find(|it| Some(&it.name) == report.node.as_ref());
        machine.and_then(|it| it.lifecycle.left_data.get(&report.name)).is_some_and(|it| it == app)
    };
    let of_app = known.iter().filter(|it| it.apps.iter().any(|user| user == app) || is_left(it));
    let mut own: Vec<VolumeReport> = of_app.filter(is_own).cloned().collect();
    own.retain(|report| report.name != project_volume(app));
    own.sort_by_key(|report| report.error.is_some());
    own
}

/// What even `service rm --volumes` leaves of an app, as sentences.
pub fn kept_folders(document: &Value, app: &str, members: &[Member]) -> Vec<String> {
    let sentence = |(id, name): (NodeId, String)| {
        let node = &members.iter().find(|member| member.id == id)?.name;
        if name.starts_with('/') {
            let held = leave(document, id, &name, app)
                .map(|_| format!(". No rule removes the machine until `raptor volume rm {name}`"));
            let held = held.unwrap_or_default();
            return Some(format!("{name} stays on {node}; only you delete it there{held}"));
        }
        (name == project_volume(app)).then(|| {
            format!("the project folder stays on {node}: `raptor volume rm {name} --node {node}` deletes it")
        })
    };
    let Some(record) = records(document).remove(app) else { return Vec::new() };
    // Compose finds these only through its old containers, which a prune removes.
    let unnamed = record.unnamed_volumes.iter().filter(|_| record.takeover.is_some());
    let unnamed = unnamed.map(|(name, volume)| {
        format!(
            "{} of {} is the volume {name}; if Compose's old container is gone, mount it by that name",
            volume.target, volume.service
        )
    });
    app_data(app, &record).into_iter().filter_map(sentence).chain(unnamed).collect()
}

/// The changes that keep rules from removing the machines with the data of an app whose record goes.
pub fn leave_app_data(document: &Value, app: &str) -> Vec<DocumentChange> {
    let data = records(document).get(app).map(|record| app_data(app, record));
    data.into_iter()
        .flatten()
        .filter_map(|(node, name)| leave(document, node, &name, app))
        .collect()
}

/// None for a member without a machine's record: no rule removes that.
pub fn leave(document: &Value, node: NodeId, name: &str, app: &str) -> Option<DocumentChange> {
    leave_data(&machines(document), node, name, app)
}

/// The machine on which a removed app has left an absolute path, and the change that forgets that.
pub fn forget_path(
    machines: &MachineRecords,
    path: &str,
    node: Option<&Name>,
) -> Result<(Name, DocumentChange), CliError> {
    let mut found: Vec<_> =
        machines.iter().filter(|(_, it)| node.is_none_or(|node| it.name == *node)).collect();
    found.retain(|(_, machine)| machine.lifecycle.left_data.contains_key(path));
    match found[..] {
        [(id, machine)] => {
            Ok((machine.name.clone(), DocumentChange::Unset { path: left_data_path(*id, path) }))
        }
        [] => {
            let place = node.map_or("a machine", Name::as_str);
            Err(CliError::user(format!("no removed app has left {path} on {place}"))
                .with_hint("a deployed app keeps its paths; `raptor services` lists the apps"))
        }
        _ => {
            let names: Vec<&str> = found.iter().map(|(_, it)| it.name.as_str()).collect();
            Err(CliError::usage(format!("several machines have {path}: {}", names.join(", ")))
                .with_hint("name one: --node NAME"))
        }
    }
}

/// Deletes a volume with its data, and what the document says about it.
pub async fn remove_volume(client: &ApiClient, volume: &VolumeReport) -> Result<(), CliError> {
    let VolumeReport { name, driver, node, .. } = volume;
    let members = client.members().await?;
    let Some(member) = members.iter().find(|member| Some(&member.name) == node.as_ref()) else {
        // It went with its member.
        return Ok(());
    };
    if !volume.is_missing {
        let request = VolumeRequest { name: name.clone(), driver: *driver, node: node.clone() };
        client.call(&RemoveVolume(request)).await?;
    }
    let changes = forget(&client.document().await?, member.id, name);
    if !changes.is_empty() {
        client.write(&WriteRequest { note: format!("delete the volume {name}"), changes }).await?;
    }
    Ok(())
}

fn forget(document: &Value, node: NodeId, name: &str) -> Vec<DocumentChange> {
    let (apps, mut changes) = (records(document), Vec::new());
    // The other driver has a volume of the same name.
    if uses(&apps, name).iter().any(|volume| volume.node == Some(node)) {
        return changes;
    }
    for (request_id, machine) in machines(document) {
        if machine.node == Some(node) && machine.lifecycle.left_data.contains_key(name) {
            changes.push(DocumentChange::Unset { path: left_data_path(request_id, name) });
        }
    }
    for (app, record) in &apps {
        for (key, owner) in &record.volumes {
            if *owner == node && data_name(app, key) == name {
                let unset =
                    |field: &str| DocumentChange::Unset { path: app_path(app, &[field, key]) };
                changes.push(unset("volumes"));
                changes.extend(record.generations.get(key).map(|_| unset("generations")));
                changes.extend(record.unnamed_volumes.get(key).map(|_| unset("unnamed_volumes")));
            }
        }
        for (key, owners) in &record.global_volumes {
            if owners.contains(&node) && data_name(app, key) == name {
                let others: Vec<&NodeId> = owners.iter().filter(|owner| **owner != node).collect();
                changes.push(set(app, &["global_volumes", key], json!(others)));
            }
        }
    }
    changes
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

#[cfg(test)]
mod tests {
    use raptor_model::RequestId;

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
        let unset = DocumentChange::Unset { path: left_data_path(id(2), "/srv/a.b") };
        let found = forget_path(&records, "/srv/a.b", Some(&second)).unwrap();
        assert_eq!(found, (second.clone(), unset));
        assert!(forget_path(&records, "/srv/a.b", None).is_err(), "two have it");
        assert!(forget_path(&records, "/srv", Some(&second)).is_err());
    }
}
