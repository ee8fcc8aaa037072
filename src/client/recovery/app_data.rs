//! Brings the apps' volumes, project files and images into a cluster that a restore has created.

use raptor_api::snapshots::ListBackedUpSnapshots;
use raptor_api::{AgentError, ApiClient, ClientError};
use raptor_model::ClusterRecords;
use raptor_model::display::printable;
use raptor_store::backup::BackupLocation;
use raptor_sys::wait::announce_if_slow;

use crate::confirm::Consent;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::session::Session;
use crate::volumes::offsite::{
    VolumeRecoveryReport, has_data_to_back_up, recover_all, replicated_volume_groups,
    volume_targets,
};
use crate::volumes::relay::{Relay, RelayAccess};

const RETRY_HINT: &str = "run the same command again to continue the restore";

/// Recovers the data of the apps in the backup's `document` from the place that the user has
/// `named`. If that place has only the configuration, a target of the backup's settings is used.
pub(super) async fn recover_apps(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    named: &BackupLocation,
    interrupt: &Interrupt,
) -> Result<VolumeRecoveryReport, CommandError> {
    // A target that has never got an upload has no catalog, which only matters if one is needed.
    if !has_data_to_back_up(document) {
        return Ok(VolumeRecoveryReport::default());
    }

    let client = &connection.client;
    let recovery = async {
        let relay = Relay::open(connection, named, RelayAccess::ReadOnly).await?;
        let relayed = relay.name();
        let work = async {
            match choose_target(session, connection, document, named, relayed).await? {
                Some(target) => recover_all(session, client, target, None, &[], interrupt).await,
                None => Ok(report_without_data(session, document, named)),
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

/// Returns the name of the target that has the apps' data, or `None` if there is no such target.
/// `relayed` is the name under which the members reach the `named` place.
async fn choose_target(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    named: &BackupLocation,
    relayed: String,
) -> Result<Option<String>, CommandError> {
    if has_volumes(&connection.client, &relayed).await? {
        return Ok(Some(relayed));
    }

    let title = &named.title;
    if let Some((name, url)) = volume_targets(document).into_iter().next() {
        session.note(&printable(&format!("{title} has no volumes, so they come from {url}")));
        return Ok(Some(name));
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
