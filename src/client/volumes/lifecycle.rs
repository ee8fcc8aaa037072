//! Creates and deletes volumes.

use raptor_api::request::{CreateVolume, ListVolumes};
use raptor_api::{VolumeDriver, VolumeReport, VolumeRequest, WriteRequest};
use raptor_model::host_directory::is_host_directory;
use raptor_model::sections::{APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION};
use raptor_model::volume_history::DataOrigin;
use raptor_model::{Name, Status};
use raptor_planner::services::history_changes::{HistoryChangeBuilder, KeptVolume};
use raptor_planner::services::volumes::{AppVolume, UnusedData, is_internal_volume};
use serde::Serialize;

use crate::apps::reject_newer_app_records;
use crate::change::PlannedChange;
use crate::confirm::{Consent, Risk, confirm, confirm_risks};
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::session::Session;
use crate::volumes::list::{find, leftover_kind, may_have_unsaved_fork};
use crate::volumes::{
    self, VolumePlan, forget_absent, forget_missing_volume, forget_path, format_with_sizes,
    record_left_data, remove_volume, uses_of_volume,
};

/// The result of creating, deleting or forgetting a volume.
#[derive(Debug, Serialize)]
pub struct VolumeChanged {
    #[serde(flatten)]
    change: VolumeChange,
    driver: VolumeDriver,
    node: Option<Name>,
}

impl VolumeChanged {
    pub(super) fn created(name: String, driver: VolumeDriver, node: Name) -> Self {
        Self { change: VolumeChange::Created(name), driver, node: Some(node) }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum VolumeChange {
    Created(String),
    Deleted(String),
    Forgotten(String),
}

/// Rejects a name that is reserved for raptor's working directories.
pub(crate) fn check_new_name(name: &str) -> Result<(), CommandError> {
    if is_internal_volume(name) {
        return Err(CommandError::usage(format!("a new volume cannot be called {name:?}"))
            .with_hint(
                "raptor reserves that suffix for its own working directories; choose another name",
            ));
    }
    Ok(())
}

/// Plans to delete the volume `name` with its data, on `node` and with `driver` if several volumes
/// have that name. If the volume no longer exists, plans to remove its records instead.
///
/// # Errors
///
/// Fails if the volume is unknown, ambiguous or on an unreachable member.
pub async fn remove(
    session: &Session,
    connection: Connection,
    name: String,
    driver: Option<VolumeDriver>,
    node: Option<Name>,
) -> Result<PlannedChange<'_, VolumePlan, VolumeChanged>, CommandError> {
    let client = &connection.client;
    let mut volumes = client.call(&ListVolumes).await?;
    let place = node.as_ref().map_or_default(|node| format!(" on {node}"));
    let is_selected = |owner: Option<&Name>| node.is_none() || owner == node.as_ref();

    // Of a host directory, raptor deletes only a copy in its own storage.
    if is_host_directory(&name) {
        volumes.retain(|volume| !volume.is_original);
        if !volumes.iter().any(|volume| volume.name == name && is_selected(volume.node.as_ref())) {
            return forget_original(session, connection, name, node).await;
        }
    }

    // The document may remember a volume that was deleted by hand, or whose member has left.
    if !volumes.iter().any(|volume| volume.name == name && is_selected(volume.node.as_ref())) {
        // A row without a name stands for a member whose volumes are unknown.
        let is_absent = |owner: Option<&Name>| {
            is_selected(owner)
                && !volumes.iter().any(|row| row.name.is_empty() && row.node.as_ref() == owner)
        };
        let members = client.members().await?;
        let changes = forget_absent(
            &client.sections(&[APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION]).await?,
            &members,
            &name,
            is_absent,
        );
        if !changes.is_empty() {
            let plan = VolumePlan { plan: "forget missing volume", volume: name.clone() };
            return Ok(PlannedChange::new(plan, async move {
                let question = format!(
                    "forget the missing volume {name}{place}, and let its snapshots expire"
                );
                confirm(session, &question).await?;
                forget_missing_volume(session, &connection.client, &name, changes).await?;
                let change = VolumeChange::Forgotten(name);
                Ok(VolumeChanged { change, driver: VolumeDriver::Directory, node })
            }));
        }
    }

    volumes.retain(|volume| driver.is_none_or(|driver| driver == volume.driver));
    let volume = find(&volumes, &name, node.as_ref())?.clone();
    let apps = client.app_sections().await?.all_apps();
    let members = client.members().await?;
    if may_have_unsaved_fork(&apps, &members, &volume) {
        session.note(&format!("warning: {name}{place} may have writes that exist nowhere else"));
        if !session.yes {
            session.note("hint: run `raptor status` to see how to keep them");
        }
    }
    let remark = match leftover_kind(&apps, &members, &volume) {
        Some(UnusedData::Kept) => ", which is the current data of its app",
        Some(UnusedData::Outdated) => ", which is from before another member took the volume over",
        None => "",
    };
    Ok(PlannedChange::new(VolumePlan { plan: "delete volume", volume: name }, async move {
        let what = format_with_sizes(std::slice::from_ref(&volume));
        confirm(session, &format!("delete the volume {what}{place} with its data{remark}")).await?;
        remove_volume(session, &connection.client, &volume).await?;
        let VolumeReport { name, driver, node, .. } = volume;
        Ok(VolumeChanged { change: VolumeChange::Deleted(name), driver, node })
    }))
}

/// Plans to remove the records of the host directory `path`, which no app uses on its member any more.
/// The files belong to the user, and are not deleted.
///
/// # Errors
///
/// Fails unless exactly one machine, or the given `node`, has such a record.
async fn forget_original(
    session: &Session,
    connection: Connection,
    path: String,
    node: Option<Name>,
) -> Result<PlannedChange<'_, VolumePlan, VolumeChanged>, CommandError> {
    let client = &connection.client;
    let document =
        client.sections(&[APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION]).await?;
    let members = client.members().await?;
    let changes_on =
        |node: &Name| forget_absent(&document, &members, &path, |owner| owner == Some(node));

    let (node, changes) = match node {
        Some(node) if !changes_on(&node).is_empty() => (node.clone(), changes_on(&node)),
        _ => {
            let (node, change) = forget_path(&document.machines(), &path, node.as_ref())?;
            let mut changes = changes_on(&node);
            if !changes.contains(&change) {
                changes.push(change);
            }
            (node, changes)
        }
    };
    Ok(PlannedChange::new(VolumePlan { plan: "forget path", volume: path.clone() }, async move {
        let action = format!("forget {path} on {node}");
        let question =
            format!("{action} (its files stay, but a rule may remove the machine with them)");
        confirm(session, &question).await?;
        connection.client.write_document(&WriteRequest { note: action, changes }).await?;
        Ok(VolumeChanged {
            change: VolumeChange::Forgotten(path),
            driver: VolumeDriver::Directory,
            node: Some(node),
        })
    }))
}

/// Returns the members that keep using their own volume `name` when a volume of that name is
/// created on another member.
///
/// If apps use the volume on several members, as with a project directory, each member has its own
/// data and only lost data is replaced. A volume on a single member moves instead, so the result is
/// empty.
pub fn members_keeping_their_data(volumes: &[VolumeReport], name: &str) -> Vec<Name> {
    let used = volumes.iter().filter(|volume| volume.name == name && !volume.apps.is_empty());
    if used.clone().count() <= 1 {
        return Vec::new();
    }
    used.filter(|volume| volume.error.is_none()).filter_map(|volume| volume.node.clone()).collect()
}

/// Plans to create an empty volume, and to make the apps that use its name switch to it. Without
/// `node`, the volume is created where it is missing, or else on the connected member.
///
/// # Errors
///
/// Fails if the name is reserved, if the member is unknown, or if the volume is in use on another
/// reachable member.
pub async fn create(
    session: &Session,
    connection: Connection,
    name: String,
    driver: Option<VolumeDriver>,
    node: Option<Name>,
) -> Result<PlannedChange<'_, VolumePlan, VolumeChanged>, CommandError> {
    let document = connection
        .client
        .sections(&[APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION])
        .await?;
    reject_newer_app_records(&document, |_| true)?;
    let mut uses = uses_of_volume(&document.deployed_apps(), &name);
    let driver = match driver {
        Some(driver) => driver,
        None => uses.first().map_or(VolumeDriver::Docker, VolumeDriver::of),
    };
    uses.retain(|volume| VolumeDriver::of(volume) == driver);

    let mut copies =
        if uses.is_empty() { Vec::new() } else { connection.client.call(&ListVolumes).await? };
    copies.retain(|copy| copy.name == name && copy.driver == driver);
    let node = node.or_else(|| copies.iter().find(|copy| copy.is_missing)?.node.clone());
    let node = node.unwrap_or_else(|| connection.status.name.clone());
    let is_here = |copy: &VolumeReport| copy.node.as_ref() == Some(&node);
    let staying = members_keeping_their_data(&copies, &name);
    copies.retain(|copy| {
        is_here(copy) || copy.node.as_ref().is_none_or(|owner| !staying.contains(owner))
    });

    let is_pinned = uses.iter().any(|volume| !volume.ownership_keys.is_empty());
    let mut question = match copies
        .iter()
        .find(|copy| is_pinned && !copy.apps.is_empty() && !is_here(copy))
    {
        Some(VolumeReport { node: Some(owner), error: None, .. }) => {
            return Err(CommandError::user(format!(
                    "the volume {name} exists on {owner}, and is in use"
                ))
                .with_hint("run `raptor service move APP/SERVICE NAME` to move the service together with its volume"));
        }
        Some(VolumeReport { error: Some(error), .. }) => {
            let copy = if copies.iter().any(is_here) { "the copy" } else { "an empty volume" };
            Some(format!(
                "give up the volume {name} ({error}), and let its apps use {copy} on {node}"
            ))
        }
        _ => None,
    };

    let members = connection.client.members().await?;
    let new_owner = volumes::find_member(&members, &node)?.id;
    let apps = document.all_apps();
    let mut kept = KeptVolume::find(&apps, &name);
    if uses.is_empty() && kept.is_empty() {
        check_new_name(&name)?;
    }

    // If several members have data under this name, only the data of lost members is replaced.
    if kept.windows(2).any(|pair| pair[0].owner != pair[1].owner) {
        let alive = members.iter().filter(|member| member.status == Status::Alive);
        kept.retain(|kept| alive.clone().all(|member| kept.owner != Some(member.id)));
    }
    if kept.iter().any(|kept| kept.owner == Some(new_owner)) {
        check_single_driver(&connection.client.call(&ListVolumes).await?, &name, driver, &node)?;
    }
    let gives_up_data = kept.iter().any(|kept| kept.owner.is_some_and(|owner| owner != new_owner));
    let changes = kept
        .iter()
        .filter_map(|kept| kept.give_to(new_owner, DataOrigin::Unrelated))
        .collect::<Vec<_>>();
    if gives_up_data {
        question = Some(format!(
            "let the next deploy use {name} on {node}, without the data on its last owner"
        ));
    }

    let risk = question.map(|action| Risk::new(Consent::MissingData, action));
    if session.dry_run
        && let Some(risk) = &risk
    {
        session.note(&risk.to_string());
    }

    Ok(PlannedChange::new(VolumePlan { plan: "create volume", volume: name.clone() }, async move {
        confirm_risks(session, risk.as_slice()).await?;
        let request = VolumeRequest { name: name.clone(), driver, node: Some(node.clone()) };
        connection.client.call(&CreateVolume(request)).await?;
        record_new_owner(session, &connection, &node, &uses, &staying).await?;
        if !changes.is_empty() {
            let summary = format!("the volume {name} is on {node}");
            connection.client.write_document(&WriteRequest { note: summary, changes }).await?;
        }
        Ok(VolumeChanged::created(name, driver, node))
    }))
}

/// Rejects a second volume called `name` on `node`, because both would share one history.
fn check_single_driver(
    volumes: &[VolumeReport],
    name: &str,
    driver: VolumeDriver,
    node: &Name,
) -> Result<(), CommandError> {
    let has_other_driver = volumes.iter().any(|volume| {
        volume.name == name && volume.node.as_ref() == Some(node) && volume.driver != driver
    });
    if has_other_driver {
        return Err(CommandError::user(format!(
            "{node} has the volume {name} with another driver"
        ))
        .with_hint("choose another name, or delete its data with `raptor volume rm`"));
    }
    Ok(())
}

/// Records `node` as the new owner of a volume with these `uses`. The services follow the volume,
/// and the previous owner keeps its data.
async fn record_new_owner(
    session: &Session,
    connection: &Connection,
    node: &Name,
    uses: &[AppVolume],
    staying: &[Name],
) -> Result<(), CommandError> {
    let members = connection.client.members().await?;
    let document = connection
        .client
        .sections(&[APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION])
        .await?;
    let Some(new) = members.iter().find(|member| member.name == *node) else { return Ok(()) };
    let apps = document.deployed_apps();
    let stays = |volume: &AppVolume| {
        let owner = members.iter().find(|member| Some(member.id) == volume.node);
        owner.is_some_and(|owner| owner.id == new.id || staying.contains(&owner.name))
    };

    let mut summary = String::new();
    let mut changes = Vec::new();
    for volume in uses.iter().filter(|volume| !stays(volume) && !volume.ownership_keys.is_empty()) {
        let AppVolume { app, name, .. } = volume;
        let Some(record) = apps.get(app) else { continue };
        changes.extend(
            volume
                .ownership_keys
                .iter()
                .filter_map(|key| HistoryChangeBuilder { app, record }.set_owner(key, new.id)),
        );
        if let Some(old) = volume.node
            && let Some(change) = record_left_data(&document, old, name, app)
        {
            changes.push(change);
        }
        summary = format!("the volume {name} is on {node}");
    }

    if !changes.is_empty() {
        let request = WriteRequest { note: summary, changes };
        connection.client.write_document(&request).await?;
        session.note(&request.note);
    }
    Ok(())
}
