//! Finds volumes that are older than their app, so that its services start where the data is.

use raptor_api::request::ListVolumes;
use raptor_api::{ApiClient, DocumentChange, VolumeDriver, VolumeReport};
use raptor_model::{AppRecord, AppSpec};
use raptor_planner::services::volumes::app_volumes;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::apps::app_path;

/// The changes that name the member of each volume which exists, and which the app's record does not know:
/// `service rm` has left it, `volume create` has made it, or another app uses it.
pub(super) async fn existing_volumes(
    globals: &GlobalOptions,
    client: &ApiClient,
    record: Option<&AppRecord>,
    spec: &AppSpec,
) -> Result<Vec<DocumentChange>, CliError> {
    let next = AppRecord {
        desired: spec.revision().as_str().into(),
        revisions: [(spec.revision(), spec.to_canonical_json().into())].into(),
        volumes: record.map(|record| record.volumes.clone()).unwrap_or_default(),
        ..AppRecord::default()
    };
    let mut unknown = app_volumes(&[(spec.name.clone(), next)].into());
    unknown.retain(|volume| volume.node.is_none());
    if unknown.is_empty() {
        return Ok(Vec::new());
    }
    let (existing, members) = tokio::try_join!(client.call(&ListVolumes), client.members())?;
    let mut changes = Vec::new();
    for volume in unknown {
        let is_allowed = |member: &str| {
            let mut named =
                volume.services.iter().map(|name| &spec.services[name].placement.members);
            named.all(|names| names.is_empty() || names.contains(member))
        };
        let is_it = |it: &&VolumeReport| {
            it.name == volume.name
                && (it.driver == VolumeDriver::Docker) == volume.is_container
                && it.node.as_ref().is_some_and(|name| is_allowed(name.as_str()))
        };
        let found: Vec<&VolumeReport> = existing.iter().filter(is_it).collect();
        let Some(best) = found.iter().max_by_key(|it| (!it.apps.is_empty(), it.size_bytes)) else {
            continue;
        };
        let Some(member) = members.iter().find(|it| Some(&it.name) == best.node.as_ref()) else {
            continue;
        };
        if found.len() > 1 {
            globals.note(&format!(
                "warning: several members have the volume {}; the app uses that of {}. \
                 `x-machines` in the file chooses another",
                volume.name, member.name
            ));
        }
        let path = app_path(&spec.name, &["volumes", &volume.name]);
        changes.push(DocumentChange::Set { path, value: json!(member.id) });
    }
    Ok(changes)
}
