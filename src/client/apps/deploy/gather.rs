//! Collects the facts for a deploy from the cluster, the registries and this host. It changes
//! nothing in the cluster's document.

use std::collections::BTreeMap;
use std::path::Path;

use raptor_api::PlanCopies;
use raptor_api::request::GetAppSecrets;
use raptor_model::{AppName, ClusterRecords, Purpose};
use raptor_store::secrets::AppKey;
use zeroize::Zeroizing;

use crate::apps::app_secrets::AppSecrets;
use crate::apps::deploy::draft::Selection;
use crate::apps::deploy::facts::{ClusterFacts, DeployFacts, Project};
use crate::apps::deploy::first_copies::CopyChange;
use crate::apps::failover::has_backup_bucket;
use crate::apps::image_volumes::abandoned_volume_risks;
use crate::apps::images::ImagePins;
use crate::apps::live_merge::find_live_merges;
use crate::apps::project_directory::MountedFiles;
use crate::apps::reject_newer_app_records;
use crate::apps::survey::DataSurvey;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::secrets::decryptor;
use crate::session::Session;

/// Collects the facts for deploying `project` to the cluster that has `document`.
///
/// The project decides what to ask, so this drafts the revision as far as the next question needs.
/// A deploy that cannot work therefore fails before its files are read.
pub(super) async fn gather(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    project: &Project,
) -> Result<DeployFacts, CommandError> {
    let client = &connection.client;
    let app = project.app();
    let reading = &project.reading;
    let cluster = ClusterFacts {
        connected: connection.status.node,
        apps: document.all_apps(),
        machines: document.machines(),
        secrets: fetch_secrets(session, connection, document, app).await?,
        members: client.members().await?,
        has_backup_bucket: has_backup_bucket(document),
    };

    let selection = Selection::new(project, &cluster)?;
    let record = cluster.apps.get(app).cloned().unwrap_or_default();
    let survey = DataSurvey::gather(connection, reading, &selection.spec, &record).await?;

    let located = selection.locate(&survey)?;
    let Selection { spec, renewed, .. } = &located.selection;
    let surveyed = &located.surveyed;
    let key = cluster.secrets.project_files_key();
    let files =
        MountedFiles::gather(client, &reading.directory, surveyed, spec, renewed, key).await?;
    let images = ImagePins::gather(session, client, spec, cluster.deployed(app)).await?;

    let sealed = located.seal(&files, &images)?;
    let mut placement = Vec::new();
    if sealed.spec.services.values().any(|service| !service.ports.is_empty()) {
        placement = client.call(&sealed.steps_request()).await.unwrap_or_default();
    }

    let mut copies = Vec::new();
    if CopyChange::new(&record, &sealed.spec, &sealed.data).needs_standbys() {
        // Without a coordinator, the plan merely names no destination.
        copies = client.call(&PlanCopies(sealed.steps_request())).await.unwrap_or_default();
    }

    let mut live_merges = Vec::new();
    if files.changes.changed > 0 || files.changes.offered > 0 {
        let mut selected = reading.app.clone();
        selected.services.retain(|name, _| project.is_selected(name));
        live_merges =
            find_live_merges(client, Path::new(&reading.directory), &selected, surveyed).await?;
    }
    let abandoned_volumes =
        abandoned_volume_risks(session, client, surveyed, &sealed.spec, &images.local).await;
    let status = client.apps().await?.into_iter().find(|status| status.app == *app);

    Ok(DeployFacts {
        cluster,
        survey,
        files,
        images,
        placement,
        copies,
        live_merges,
        abandoned_volumes,
        status,
    })
}

/// Fetches the key and the existing secrets of `app`. Fails if the connected member is a worker.
async fn fetch_secrets(
    session: &Session,
    connection: &Connection,
    document: &ClusterRecords,
    app: &AppName,
) -> Result<AppSecrets, CommandError> {
    if !connection.status.role.may(Purpose::ServeOperator) {
        let message = format!("{} is a worker, and cannot deploy", connection.status.name);
        return Err(CommandError::user(message)
            .with_hint("run this command on a full member, or select one with --connect"));
    }
    reject_newer_app_records(document, |name| name == app)?;

    let response = connection.client.call(&GetAppSecrets { app: app.to_owned() }).await?;
    let key =
        AppKey::from_text(&response.key).ok_or_else(|| CommandError::bug("the app has no key"))?;
    let mut stored: BTreeMap<_, _> =
        response.values.into_iter().map(|(name, text)| (name, Zeroizing::new(text))).collect();

    // This host may have a recovery key for the values that the member cannot read.
    let decrypt = decryptor(session, document, connection.status.cluster_id)?;
    for (name, record) in document.secrets() {
        if record.app() == Some(app)
            && !stored.contains_key(name.as_str())
            && let Ok(text) = decrypt(name.as_str())
        {
            stored.insert(name.to_string(), text);
        }
    }
    Ok(AppSecrets::new(app, key, stored, document))
}
