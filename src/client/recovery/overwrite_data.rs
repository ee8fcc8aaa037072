//! Looks after the apps' data while a backup is restored into a running cluster. Volumes that the
//! cluster still has keep their current data, and the others come from the backup.

use std::collections::BTreeSet;

use raptor_api::request::ListImages;
use raptor_api::{ApiClient, AppImage};
use raptor_model::{AppName, AppRecord, ClusterRecords};
use raptor_planner::services::app_files::never_pulled_images;
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::replication::is_kept_with_copies;
use raptor_planner::services::volumes::{AppVolume, app_data_locations};
use raptor_store::backup::BackupLocation;

use crate::apps::removal::plan_removal;
use crate::apps::reversion::Reversion;
use crate::confirm::{Consent, Risk, confirm_risks};
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::recovery::app_data::has_volumes;
use crate::session::Session;
use crate::volumes::backed_up::{all_kept_volumes, latest_from, restore_latest};
use crate::volumes::offsite::{
    Placing, VolumeRecoveryReport, has_data_to_back_up, lost_volumes, recover_all,
    replicated_volume_groups,
};
use crate::volumes::relay::{Relay, RelayAccess};

/// Returns what the return to the revisions in `saved` means for each app that `running` has too.
pub(super) async fn reversions(
    session: &Session,
    client: &ApiClient,
    saved: &ClusterRecords,
    running: &ClusterRecords,
) -> Vec<Reversion> {
    let running = running.deployed_apps();
    let mut reversions = Vec::new();
    for (app, restored) in saved.deployed_apps() {
        let Some(record) = running.get(&app) else { continue };
        // The backup may have been made during a deploy, which then continues.
        let mut specs = Vec::from_iter(running_spec(&restored));
        if !restored.failed.contains_key(&restored.intent.desired) {
            specs.extend(restored.spec(restored.intent.desired.revision()));
        }
        specs.dedup();
        for spec in specs {
            reversions.push(Reversion::plan(session, client, record, spec, &restored.scale).await);
        }
    }
    reversions
}

/// Snapshots the data of the apps that `saved` changes, and removes the apps that it lacks in the
/// same way as `raptor service rm`, which keeps their volumes.
async fn save_current_data(
    session: &Session,
    client: &ApiClient,
    saved: &ClusterRecords,
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    let running = client.app_sections().await?;
    for reversion in reversions(session, client, saved, &running).await {
        reversion.save_data(session, client, interrupt).await?;
    }

    let restored = saved.deployed_apps();
    for (app, record) in running.deployed_apps() {
        if !restored.contains_key(&app) && !app_data_locations(&app, &record).is_empty() {
            let removal = plan_removal(session, client.clone(), app, false, interrupt.clone());
            removal.await?.perform.await?;
        }
    }
    Ok(())
}

/// Runs `write`, which replaces the cluster's apps with those of the `saved` document, and restores
/// their missing data from `location`.
///
/// # Errors
///
/// Fails before `write` if a deleted volume cannot be restored, or if the current data cannot be
/// saved, unless the user accepts that.
pub(super) async fn write_with_data(
    session: &Session,
    connection: &Connection,
    saved: &ClusterRecords,
    location: &BackupLocation,
    write: impl Future<Output = Result<(), CommandError>>,
    interrupt: &Interrupt,
) -> Result<VolumeRecoveryReport, CommandError> {
    let client = &connection.client;
    let write = async {
        Box::pin(save_current_data(session, client, saved, interrupt)).await?;
        write.await
    };
    if !has_data_to_back_up(saved) {
        write.await?;
        return Ok(VolumeRecoveryReport::default());
    }

    let running = client.app_sections().await?;
    // The members may have newer copies of these than the backup, so their recovery is left to the user.
    let mut already_lost = lost_volumes(client).await?;
    already_lost.extend(all_kept_volumes(&running).into_iter().map(|volume| volume.name));

    let relay = Relay::open(connection, location, RelayAccess::ReadOnly).await?;
    let target = relay.name();
    let work = async {
        let has_data = has_volumes(client, &target).await?;

        // An app would start on an empty volume as soon as it is written.
        let mut risks = Vec::new();
        let mounted = replicated_volume_groups(saved).into_iter().flat_map(|group| group.volumes);
        for volume in deleted_volumes(mounted, &running) {
            if has_data {
                match restore_latest(session, latest_from(&volume, &target), interrupt).await? {
                    Some(failure) => session.alert(&format!("warning: {failure}")),
                    None => continue,
                }
            }
            let action = format!("start without the data in {volume}, which was deleted");
            risks.push(Risk::new(Consent::MissingData, action));
        }
        confirm_risks(session, &risks).await?;
        write.await?;

        let deleted = deleted_volumes(replicated_kept_volumes(saved), &running);
        if has_data {
            let recovering = recover_all(
                session,
                client,
                target.clone(),
                Placing::Anywhere,
                &already_lost,
                interrupt,
            );
            let mut report = recovering.await?;
            for volume in deleted {
                report.errors.extend(
                    restore_latest(session, latest_from(&volume, &target), interrupt).await?,
                );
            }
            return Ok(report);
        }

        for volume in deleted {
            session.note(&format!("warning: the backup lacks the deleted volume {volume}"));
        }
        let describe =
            |app| format!("the backup lacks the project files of {app}; deploy it again");
        let mut errors: Vec<String> =
            apps_with_deleted_files(saved, &running).into_iter().map(describe).collect();
        errors.extend(missing_images(client).await?);
        Ok(VolumeRecoveryReport { errors, ..VolumeRecoveryReport::default() })
    };
    Box::pin(relay.serve_during(work)).await
}

/// Returns the kept volumes in `document` that have had snapshots.
fn replicated_kept_volumes(document: &ClusterRecords) -> Vec<AppVolume> {
    let apps = document.all_apps();
    let mut volumes = all_kept_volumes(document);
    volumes.retain(|volume| is_kept_with_copies(&apps[&volume.app], &volume.name));
    volumes
}

/// Returns the names of those `saved` volumes that were deleted from `running` since.
fn deleted_volumes(
    saved: impl IntoIterator<Item = AppVolume>,
    running: &ClusterRecords,
) -> BTreeSet<String> {
    let apps = running.all_apps();
    let mut deleted = BTreeSet::new();
    for volume in saved {
        let Some(record) = apps.get(&volume.app) else { continue };
        let histories = &record.data.histories;
        let mut own = volume.ownership_keys.iter().filter_map(|key| histories.get(key)).peekable();
        if own.peek().is_some() && own.all(|history| history.owner().is_none()) {
            deleted.insert(volume.name);
        }
    }
    deleted
}

/// Describes the images of the deployed apps that are in no registry, and that no member has.
async fn missing_images(client: &ApiClient) -> Result<Vec<String>, CommandError> {
    let own_images = never_pulled_images(&client.app_sections().await?.deployed_apps());
    if own_images.is_empty() {
        return Ok(Vec::new());
    }

    let images = client.call(&ListImages).await?;
    let own = images.iter().filter(|image| own_images.contains(&image.image));
    Ok(own.filter_map(describe_if_missing).collect())
}

/// Returns a message about `image` unless a member is known to have it.
fn describe_if_missing(image: &AppImage) -> Option<String> {
    if !image.nodes.is_empty() {
        return None;
    }
    let name = image.image.split('@').next().unwrap_or_default();
    let apps = image.apps.join(", ");
    Some(if image.unknown_nodes.is_empty() {
        format!("the backup lacks the image {name}; deploy {apps} again")
    } else {
        format!(
            "the backup may lack the image {name}, which no member that has responded has; deploy \
             {apps} again unless `raptor image ls` finds it later"
        )
    })
}

/// Returns the apps of `saved` whose project files the members of `running` no longer keep.
fn apps_with_deleted_files(saved: &ClusterRecords, running: &ClusterRecords) -> Vec<AppName> {
    let running = running.deployed_apps();
    let specs = running.values().flat_map(|record| record.all_specs());
    let kept: BTreeSet<&String> = specs.filter_map(|spec| spec.manifest.as_ref()).collect();
    let lacks_files = |record: &AppRecord| {
        let mut manifests = record.current_specs().filter_map(|spec| spec.manifest.as_ref());
        manifests.any(|manifest| !kept.contains(manifest))
    };

    let mut apps = saved.deployed_apps();
    apps.retain(|_, record| lacks_files(record));
    apps.into_keys().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn image_that_no_responding_member_has_is_named() {
        let describe = |nodes: &[&str], unknown_nodes: &[&str]| {
            let image = json!({
                "image": "web@content:0a",
                "apps": ["shop"],
                "nodes": nodes,
                "unknown_nodes": unknown_nodes,
            });
            describe_if_missing(&serde_json::from_value(image).unwrap())
        };
        assert_eq!(describe(&["a"], &["b"]), None);
        assert!(describe(&[], &[]).unwrap().starts_with("the backup lacks the image web;"));
        assert!(describe(&[], &["b"]).unwrap().starts_with("the backup may lack the image web,"));
    }
}
