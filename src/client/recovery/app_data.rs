//! Brings the apps' volumes, project files and images into a cluster that a restore has created.

use std::collections::BTreeSet;

use raptor_api::request::ListVolumes;
use raptor_api::snapshots::ListBackedUpSnapshots;
use raptor_api::{AgentError, ApiClient, ClientError, VolumeDriver};
use raptor_model::ClusterRecords;
use raptor_model::display::printable;
use raptor_model::host_directory::storage_name;
use raptor_planner::services::replication::{is_kept_with_copies, kept_volumes};
use raptor_store::backup::BackupLocation;
use raptor_sys::wait::announce_if_slow;

use crate::confirm::Consent;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::session::Session;
use crate::volumes::backed_up::{latest_from, restore_latest};
use crate::volumes::offsite::{
    Placing, VolumeRecoveryReport, has_data_to_back_up, recover_all, replicated_volume_groups,
    replicated_volume_names,
};
use crate::volumes::relay::{Relay, RelayAccess};
use crate::volumes::restore_options::RestoreOptions;

const RETRY_HINT: &str = "run the same command again to continue the restore";

/// The suffix of the volumes that a drill unpacks.
const DRILL_SUFFIX: &str = ".drill";

/// The backup from which a new cluster gets its data.
pub(super) struct DataSource<'a> {
    pub(super) document: &'a ClusterRecords,
    /// The place that the user has named.
    pub(super) named: &'a BackupLocation,
    /// The name and URL of each configured target that the members may read instead, if `named` has
    /// only the configuration.
    pub(super) targets: Vec<(String, String)>,
}

/// What a new cluster does with the data of a backup.
#[derive(Clone, Copy)]
pub(super) enum DataUse {
    /// The apps get their data.
    Recover(Placing<'static>),
    /// Each volume is unpacked into a directory of its own, which verifies all of its data. A Docker
    /// volume under the real name could replace that of the real cluster.
    Check,
}

/// Recovers or checks the data of the apps in a backup.
pub(super) async fn recover_apps(
    session: &Session,
    connection: &Connection,
    source: DataSource<'_>,
    usage: DataUse,
    interrupt: &Interrupt,
) -> Result<VolumeRecoveryReport, CommandError> {
    let DataSource { document, named, .. } = source;
    // A target that has never got an upload has no catalog, which only matters if one is needed.
    if !has_data_to_back_up(document) {
        return Ok(VolumeRecoveryReport::default());
    }

    let client = &connection.client;
    let recovery = async {
        let relay = Relay::open(connection, named, RelayAccess::ReadOnly).await?;
        let relayed = relay.name();
        let work = async {
            match (choose_target(session, connection, &source, relayed).await?, usage) {
                (Some(target), DataUse::Recover(placing)) => {
                    recover_all(session, client, target, placing, &[], interrupt).await
                }
                (Some(target), DataUse::Check) => {
                    check_all(session, client, document, &target, interrupt).await
                }
                (None, _) => Ok(report_without_data(session, document, named)),
            }
        };
        relay.serve_during(work).await
    };

    let recovered = Box::pin(recovery).await.map_err(|error| error.with_hint(RETRY_HINT))?;
    if !recovered.errors.is_empty() {
        session.note(&format!("the cluster lacks some data; fix the cause, and {RETRY_HINT}"));
    }
    Ok(recovered)
}

/// Unpacks the latest snapshot of each volume in `document` from `target`.
async fn check_all(
    session: &Session,
    client: &ApiClient,
    document: &ClusterRecords,
    target: &str,
    interrupt: &Interrupt,
) -> Result<VolumeRecoveryReport, CommandError> {
    let mut names: BTreeSet<String> = replicated_volume_names(document).into_iter().collect();
    for (app, record) in document.all_apps() {
        let kept = kept_volumes(&app, &record).into_iter().map(|volume| volume.name);
        names.extend(kept.filter(|name| is_kept_with_copies(&record, name)));
    }

    // An interrupted drill has unpacked some volumes already.
    let unpacked = client.call(&ListVolumes).await?;
    let mut report = VolumeRecoveryReport::default();
    for name in names {
        let new_name = format!("{:.100}{DRILL_SUFFIX}", storage_name(&name));
        if unpacked.iter().all(|volume| volume.name != new_name) {
            let options = RestoreOptions {
                new_name: Some(new_name),
                driver: Some(VolumeDriver::Directory),
                ..latest_from(&name, target)
            };
            report.errors.extend(restore_latest(session, options, interrupt).await?);
        }
    }
    Ok(report)
}

/// Returns the name of the target that has the apps' data, or `None` if there is no such target.
/// `relayed` is the name under which the members reach [`DataSource::named`].
async fn choose_target(
    session: &Session,
    connection: &Connection,
    source: &DataSource<'_>,
    relayed: String,
) -> Result<Option<String>, CommandError> {
    if has_volumes(&connection.client, &relayed).await? {
        return Ok(Some(relayed));
    }

    let title = &source.named.title;
    if let Some((name, url)) = source.targets.first() {
        session.note(&printable(&format!("{title} has no volumes, so they come from {url}")));
        return Ok(Some(name.clone()));
    }
    Ok(None)
}

/// Returns whether the backup `target` has data of this cluster, and not only its configuration.
pub(super) async fn has_volumes(client: &ApiClient, target: &str) -> Result<bool, CommandError> {
    let request = ListBackedUpSnapshots { target: target.to_owned() };
    match announce_if_slow("the backup target", client.call(&request)).await {
        Ok(_) => Ok(true),
        Err(ClientError::Rejected(AgentError::Conflict(_))) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the outcome of a restore from a place that has only the configuration.
fn report_without_data(
    session: &Session,
    document: &ClusterRecords,
    named: &BackupLocation,
) -> VolumeRecoveryReport {
    let mut report = VolumeRecoveryReport::default();
    if !replicated_volume_groups(document).is_empty() {
        session.note(&format!("warning: {} has no volumes, so the apps have no data", named.title));
        report.lacks_data = !session.consents.contains(&Consent::MissingData);
    }
    report
}
