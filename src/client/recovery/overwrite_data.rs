//! Gives a running cluster the data that the apps of a backup need, and that it no longer has.
//! Volumes that it still has keep their current data.

use std::collections::BTreeSet;

use raptor_api::deploy::{all_app_records, deployed_app_records};
use raptor_model::AppRecord;
use raptor_store::backup::BackupLocation;
use serde_json::Value;

use crate::confirm::{Consent, Risk, confirm_risks};
use crate::connect::agent::{self, Connection};
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::recovery::app_data::has_volumes;
use crate::session::Session;
use crate::volumes::history::LATEST;
use crate::volumes::offsite::{
    VolumeRecoveryReport, has_data_to_back_up, lost_volumes, recover_all, replicated_volume_groups,
};
use crate::volumes::relay::{Relay, RelayAccess};
use crate::volumes::restore_options::RestoreOptions;

/// Runs `write`, which replaces the cluster's apps with those of the `saved` document, and restores
/// their missing data from `location`.
///
/// # Errors
///
/// Fails before `write` if a deleted volume cannot be restored, unless the user accepts that.
pub(super) async fn write_with_data(
    session: &Session,
    connection: &Connection,
    saved: &Value,
    location: &BackupLocation,
    write: impl Future<Output = Result<(), CommandError>>,
    interrupt: &Interrupt,
) -> Result<VolumeRecoveryReport, CommandError> {
    if !has_data_to_back_up(saved) {
        write.await?;
        return Ok(VolumeRecoveryReport::default());
    }

    let client = &connection.client;
    let running = client.app_sections().await?;
    // The members may have newer copies of these than the backup, so their recovery is left to the user.
    let already_lost = lost_volumes(client).await?;

    let relay = Relay::open(connection, location, RelayAccess::ReadOnly).await?;
    let target = relay.name();
    let work = async {
        let has_data = has_volumes(client, &target).await?;

        // An app would start on an empty volume as soon as it is written.
        let mut risks = Vec::new();
        for volume in deleted_volumes(saved, &running) {
            if !has_data || !restore_volume(session, &volume, &target, interrupt).await {
                let action = format!("start without the data in {volume}, which was deleted");
                risks.push(Risk::new(Consent::MissingData, action));
            }
        }
        confirm_risks(session, &risks).await?;
        write.await?;

        if has_data {
            return recover_all(session, client, target.clone(), None, &already_lost, interrupt)
                .await;
        }
        let describe =
            |app| format!("the backup lacks the project files of {app}; deploy it again");
        let errors = apps_with_deleted_files(saved, &running).into_iter().map(describe).collect();
        Ok(VolumeRecoveryReport { errors, ..VolumeRecoveryReport::default() })
    };
    Box::pin(relay.serve_during(work)).await
}

/// Restores the latest snapshot of `volume` at `target`. Tells the user the outcome, and returns
/// whether it has succeeded.
async fn restore_volume(
    session: &Session,
    volume: &str,
    target: &str,
    interrupt: &Interrupt,
) -> bool {
    let options = RestoreOptions {
        volume: volume.to_owned(),
        at: LATEST.to_owned(),
        new_name: None,
        driver: None,
        all: false,
        node: None,
        from: Some(target.to_owned()),
    };
    // The user has agreed to the whole restore.
    let session = Session { yes: true, ..session.clone() };
    let restored = async {
        let connection = agent::open(&session).await?;
        options.plan(&session, connection, interrupt.clone()).await?.perform.await
    };

    match Box::pin(restored).await {
        Ok(restored) => {
            let time = restored.at.format_date_time();
            session.note(&format!("{volume} gets the data of {time} UTC on {}", restored.node));
            true
        }
        Err(error) => {
            session.alert(&format!("warning: {volume} is not restored: {}", error.on_one_line()));
            false
        }
    }
}

/// Returns the volumes that the apps of `saved` have, and that were deleted from `running` since.
fn deleted_volumes(saved: &Value, running: &Value) -> BTreeSet<String> {
    let apps = all_app_records(running);
    let mut deleted = BTreeSet::new();
    for volume in replicated_volume_groups(saved).into_iter().flat_map(|group| group.volumes) {
        let Some(record) = apps.get(&volume.app) else { continue };
        let histories = &record.ownership.data.histories;
        let mut own = volume.ownership_keys.iter().filter_map(|key| histories.get(key)).peekable();
        if own.peek().is_some() && own.all(|history| history.owner().is_none()) {
            deleted.insert(volume.name);
        }
    }
    deleted
}

/// Returns the apps of `saved` whose project files the members of `running` no longer keep.
fn apps_with_deleted_files(saved: &Value, running: &Value) -> Vec<String> {
    let running = deployed_app_records(running);
    let specs = running.values().flat_map(|record| record.all_specs());
    let kept: BTreeSet<&String> = specs.filter_map(|spec| spec.manifest.as_ref()).collect();
    let lacks_files = |record: &AppRecord| {
        let mut manifests = record.current_specs().filter_map(|spec| spec.manifest.as_ref());
        manifests.any(|manifest| !kept.contains(manifest))
    };

    let mut apps = deployed_app_records(saved);
    apps.retain(|_, record| lacks_files(record));
    apps.into_keys().collect()
}
