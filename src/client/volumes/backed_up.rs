//! Restores volumes that no service mounts from a backup target. A recovery cannot do that, because
//! it follows the services of a deployed app.

use std::collections::BTreeSet;

use raptor_api::ApiClient;
use raptor_api::snapshots::ListBackedUpSnapshots;
use raptor_model::{ClusterRecords, NodeId};
use raptor_planner::services::replication::{kept_copies, kept_volumes};
use raptor_planner::services::volumes::AppVolume;

use crate::connect::agent;
use crate::error::{CommandError, ExitStatus};
use crate::interrupt::Interrupt;
use crate::session::Session;
use crate::volumes::history::LATEST;
use crate::volumes::restore_options::RestoreOptions;

/// Returns the volumes that the apps in `document` have kept, and no longer mount.
pub(crate) fn all_kept_volumes(document: &ClusterRecords) -> Vec<AppVolume> {
    document.all_apps().iter().flat_map(|(app, record)| kept_volumes(app, record)).collect()
}

/// Returns the names of the kept volumes whose owner has left the cluster, and that the backup
/// target `from` has.
pub(crate) async fn lost_kept_volumes(
    client: &ApiClient,
    from: &str,
) -> Result<BTreeSet<String>, CommandError> {
    let members: BTreeSet<NodeId> =
        client.members().await?.iter().map(|member| member.id).collect();
    let apps = client.app_sections().await?.all_apps();
    let list = client.call(&ListBackedUpSnapshots { target: from.to_owned() }).await?;

    let copies = apps.iter().flat_map(|(app, record)| kept_copies(app, record, &list.repositories));
    Ok(copies.filter(|kept| !members.contains(&kept.owner)).map(|kept| kept.name).collect())
}

/// Performs the restore that `options` describe, without asking. Returns a message if it has failed.
///
/// # Errors
///
/// Fails if the user interrupts.
pub(crate) async fn restore_latest(
    session: &Session,
    options: RestoreOptions,
    interrupt: &Interrupt,
) -> Result<Option<String>, CommandError> {
    let volume = options.volume.clone();
    let is_copy = options.new_name.is_some();
    let session = Session { yes: true, ..session.clone() };
    let restored = async {
        let connection = agent::open(&session).await?;
        options.plan(&session, connection, interrupt.clone()).await?.perform.await
    };

    match Box::pin(restored).await {
        Ok(restored) => {
            let time = restored.at.format_date_time();
            session.note(&if is_copy {
                format!("{volume} of {time} UTC is verified, and unpacked as {}", restored.restored)
            } else {
                format!("{volume} gets the data of {time} UTC on {}", restored.node)
            });
            Ok(None)
        }
        Err(error) if error.exit_status() == ExitStatus::INTERRUPTED => Err(error),
        Err(error) => Ok(Some(format!("{volume} is not restored: {}", error.on_one_line()))),
    }
}

/// Returns the options that restore the latest snapshot of `volume` from the backup target `from`.
pub(crate) fn latest_from(volume: &str, from: &str) -> RestoreOptions {
    RestoreOptions {
        volume: volume.to_owned(),
        at: LATEST.to_owned(),
        new_name: None,
        driver: None,
        all: false,
        node: None,
        from: Some(from.to_owned()),
    }
}
