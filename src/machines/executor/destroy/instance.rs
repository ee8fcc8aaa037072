//! Asks a driver about the data on one machine, and destroys that machine.

use std::collections::BTreeMap;

use anyhow::Result;
use raptor_api::request::ListVolumes;
use raptor_api::{ApiClient, ClientError, VolumeReport};
use raptor_model::data_marker::DataMarker;
use raptor_model::{ClusterId, RequestId};
use raptor_planner::services::evacuation::{DiskCheck, OriginalVolumes};
use tokio::sync::OnceCell;

use crate::compute::{ComputeError, Driver};

/// The result of asking a driver to destroy a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestroyResult {
    /// The machine existed and was destroyed.
    Destroyed,
    /// The driver knows no machine for the request.
    NotFound,
    /// The machine belongs to the cluster with this id, so it was left alone.
    OfOtherCluster(ClusterId),
}

/// Destroys the machine that `driver` created for a request. If `cluster` is given, a machine of
/// another cluster is left alone.
///
/// # Errors
///
/// Fails if the driver cannot look up or destroy the machine, or what it has created for the machine.
pub async fn destroy_instance(
    driver: &dyn Driver,
    request_id: RequestId,
    cluster: Option<ClusterId>,
) -> Result<DestroyResult, ComputeError> {
    let Some(machine) = driver.find(request_id).await? else {
        driver.destroy_remains(request_id).await?;
        return Ok(DestroyResult::NotFound);
    };
    if cluster.is_some_and(|cluster| machine.cluster != cluster) {
        return Ok(DestroyResult::OfOtherCluster(machine.cluster));
    }
    driver.destroy(&machine).await?;
    Ok(DestroyResult::Destroyed)
}

/// Returns whether the machine of a request still exists and may have data of apps on its disk.
///
/// `originals` caches the volumes of all members, which show whether the machine's snapshots are
/// only spare copies. Concurrent checks can share this cache.
///
/// # Errors
///
/// Fails if a request to the driver or to the member behind `client` fails.
pub async fn may_have_data(
    driver: &dyn Driver,
    request_id: RequestId,
    check: &DiskCheck,
    client: &ApiClient,
    originals: &OnceCell<OriginalVolumes>,
) -> anyhow::Result<bool> {
    let Some(machine) = driver.find(request_id).await? else { return Ok(false) };
    let notes = driver.data_markers(&machine).await?;

    // Listing the volumes measures them on all members, so it is done only if it matters.
    let has_copies = notes.iter().flatten().any(|note| matches!(note, DataMarker::Copies(_)));
    let originals = if has_copies {
        originals.get_or_try_init(|| fetch_original_volumes(client)).await?
    } else {
        &OriginalVolumes::default()
    };
    Ok(check.finds_data(notes.as_deref(), originals))
}

/// Fetches the apps, and the volumes that each member has. They show whether the snapshots on a
/// machine are only spare copies, or the last copy of some data.
async fn fetch_original_volumes(client: &ApiClient) -> Result<OriginalVolumes, ClientError> {
    let reports = client.call(&ListVolumes).await?;
    let mut volumes = BTreeMap::new();
    for member in client.members().await? {
        let own = reports.iter().filter(|report| report.node.as_ref() == Some(&member.name));
        volumes.insert(member.id, VolumeReport::to_removal_listing(own));
    }
    Ok(OriginalVolumes { apps: client.app_sections().await?.all_apps(), volumes })
}
