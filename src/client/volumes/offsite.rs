//! Writes volumes to backup targets, and recovers them from there.

use std::collections::BTreeSet;

use raptor_api::ApiClient;
use raptor_api::deploy::records;
use raptor_api::snapshots::{
    BackUpVolumes, FetchAppFiles, RecoverVolume, Recovery, TakeSnapshot, VolumesBackedUp,
};
use raptor_machines::config::usable::of_document;
use raptor_model::snapshot::SnapshotKind;
use raptor_model::{Name, NodeId};
use raptor_planner::services::copies::{VolumeGroup, volume_groups};
use raptor_store::document::CONFIG;
use raptor_sys::wait::announced;
use serde::Serialize;
use serde_json::Value;

use crate::apps::copies::{omissions, take};
use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal;
use crate::machines::throwaway;
use crate::session::Session;
use crate::volumes::{VolumePlan, find_member, groups_with, until_interrupted};

/// The names and addresses of the backup targets that take volumes. Only the shared configuration counts,
/// because the members write to them.
pub(crate) fn volume_targets(document: &Value) -> Vec<(String, String)> {
    let targets = of_document(&document[CONFIG], &["backup"]).backup.targets.into_iter();
    targets.filter(|(_, it)| it.volumes).map(|(name, it)| (name, it.url)).collect()
}

pub(crate) fn groups(document: &Value) -> Vec<VolumeGroup> {
    records(document).iter().flat_map(|(app, record)| volume_groups(app, record)).collect()
}

#[derive(Debug, Serialize)]
pub struct VolumeBackup {
    pub target: String,
    #[serde(flatten)]
    pub result: VolumesBackedUp,
}

impl VolumeBackup {
    pub fn has_failed(&self) -> bool {
        !self.result.errors.is_empty()
    }
}

/// Takes a snapshot of each group, and then brings the targets up to date. `required` is the volume that
/// the operator has named.
pub(crate) async fn back_up(
    client: &ApiClient,
    groups: &[VolumeGroup],
    required: Option<&str>,
    targets: Vec<String>,
) -> Vec<VolumeBackup> {
    let (mut unsaved, mut backups) = (Vec::new(), Vec::new());
    for group in groups.iter().filter(|_| !targets.is_empty()) {
        let request = TakeSnapshot {
            required: required.map(str::to_owned),
            ..TakeSnapshot::new(group.owner, &group.app, SnapshotKind::Scheduled, "")
        };
        match take(client, &request).await {
            Ok(receipt) => unsaved.extend(omissions(group, &receipt)),
            Err(why) => unsaved.push(format!("{} has got no new snapshot: {why}", group.app)),
        }
    }
    for target in targets {
        let request = BackUpVolumes { target: target.clone() };
        let sent =
            announced(&format!("{target} to store the volumes"), client.call(&request)).await;
        let mut result = sent.unwrap_or_else(|error| VolumesBackedUp {
            errors: vec![error.to_string()],
            ..VolumesBackedUp::default()
        });
        if result.errors.is_empty() {
            let names = groups.iter().flat_map(|group| &group.volumes).map(|volume| &volume.name);
            let missing = names.filter(|name| !result.volumes.contains_key(*name));
            result.errors = missing
                .map(|it| format!("{it} has no snapshot; `raptor status` says why"))
                .collect();
        }
        result.errors.extend_from_slice(&unsaved);
        backups.push(VolumeBackup { target, result });
    }
    backups
}

pub async fn back_up_volume(
    session: &Session,
    connection: Connection,
    volume: String,
    target: Option<String>,
) -> Result<PlannedChange<'_, VolumePlan, Vec<VolumeBackup>>, CommandError> {
    let document = connection.client.document().await?;
    let mut targets: Vec<String> = volume_targets(&document).into_iter().map(|it| it.0).collect();
    targets.retain(|name| target.as_ref().is_none_or(|wanted| wanted == name));
    if targets.is_empty() {
        let which = target.map(|name| format!(" with the name {name:?}")).unwrap_or_default();
        return Err(CommandError::user(format!("no backup target{which} takes volumes")).with_hint(
            r#"`raptor config set backup.targets.nas '{"url": "sftp://me@nas/backups", "volumes": true}'`"#,
        ));
    }
    let groups = groups_with(&document, &volume)?;
    Ok(PlannedChange::new(
        VolumePlan { plan: "back up volume", volume: volume.clone() },
        async move {
            let (client, cluster) = (&connection.client, connection.status.cluster_id);
            throwaway::keep_key(session, client, &document, cluster).await?;
            Ok(back_up(client, &groups, Some(&volume), targets).await)
        },
    ))
}

#[derive(Debug, Default, Serialize)]
pub struct Recoveries {
    pub recovered: Vec<Recovery>,
    pub errors: Vec<String>,
}

/// A volume of each group whose owner is no member.
async fn lost_volumes(client: &ApiClient) -> Result<Vec<String>, CommandError> {
    let members: BTreeSet<NodeId> = client.members().await?.iter().map(|it| it.id).collect();
    let lost =
        groups(&client.app_sections().await?).into_iter().filter(|it| !members.contains(&it.owner));
    // The project folder may have other parts on other members.
    let first = |it: VolumeGroup| {
        it.volumes.into_iter().map(|it| it.name).min_by_key(|it| it.ends_with(".project"))
    };
    Ok(lost.filter_map(first).collect())
}

/// Brings back the project folders, local images and volumes that no member has.
pub(crate) async fn recover_all(
    (session, client): (&Session, &ApiClient),
    (from, target): (String, Option<NodeId>),
    interrupt: &Interrupt,
) -> Result<Recoveries, CommandError> {
    let request = FetchAppFiles { target: from.clone() };
    let errors =
        until_interrupted("project folders and images", client.call(&request), interrupt).await?;
    let mut all = Recoveries { recovered: Vec::new(), errors };
    for volume in lost_volumes(client).await? {
        let (what, from) = (format!("{volume} to be unpacked"), Some(from.clone()));
        let operator = Some(journal::operator());
        let request =
            RecoverVolume { volume: volume.clone(), target, is_dry_run: false, from, operator };
        match until_interrupted(&what, async { Ok(client.call(&request).await) }, interrupt).await?
        {
            Ok(recovery) => {
                session.warn_all(&recovery.restored.warnings);
                all.recovered.push(recovery);
            }
            Err(error) => all.errors.push(format!("{volume} is not recovered: {error}")),
        }
    }
    Ok(all)
}

pub async fn recover_lost(
    session: &Session,
    connection: Connection,
    from: String,
    node: Option<Name>,
    interrupt: Interrupt,
) -> Result<PlannedChange<'_, VolumePlan, Recoveries>, CommandError> {
    let (members, lost) =
        (connection.client.members().await?, lost_volumes(&connection.client).await?);
    let target = node.map(|name| find_member(&members, &name).map(|it| it.id)).transpose()?;
    let what =
        [lost.as_slice(), &["missing project folders and images".to_owned()]].concat().join(", ");
    let volume = format!("{what} from {from}");
    Ok(PlannedChange::new(VolumePlan { plan: "recover", volume: volume.clone() }, async move {
        confirm(session, &format!("recover {volume}")).await?;
        recover_all((session, &connection.client), (from, target), &interrupt).await
    }))
}
