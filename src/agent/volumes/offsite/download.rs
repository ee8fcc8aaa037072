//! Reads snapshots, project directories and images from a backup target.

use async_trait::async_trait;
use bytes::Bytes;
use raptor_api::AgentError;
use raptor_api::snapshots::SnapshotList;
use raptor_machines::backups::ancestor_clusters;
use raptor_machines::config::ArtefactDirectory;
use raptor_model::snapshot::RepositoryReport;
use raptor_planner::services::app_files::{
    kept_manifest_digests, never_pulled_images, rollback_images,
};
use raptor_planner::services::restore::VolumeRestore;
use serde_json::{Value, json};

use crate::blobs::project_fetcher::PackList;
use crate::host::copier::{CopierHandler, CopierRequest, CopierResponse};
use crate::volumes::offsite::catalog::{Catalog, Mirror, file_name};
use crate::volumes::offsite::directory::BackupDirectory;
use crate::volumes::offsite::image_subject;
use crate::volumes::{VolumeContext, run_blocking_io, unavailable};

/// The volume backups of one cluster at a backup target.
struct Backup {
    directory: BackupDirectory,
    catalog: Catalog,
}

/// Opens the volume backups at `target` of this cluster, and of the clusters from which it was
/// restored. Fails if there are none.
async fn backups(agent: &VolumeContext, target: &str) -> Result<Vec<Backup>, AgentError> {
    let own = agent.cluster.id();
    let earlier = ancestor_clusters(&agent.cluster.export_document().await?);
    let mut found = Vec::new();
    for cluster in [own].into_iter().chain(earlier.into_keys()) {
        let directory = BackupDirectory::open(agent, target, cluster)?;
        if let Some(catalog) = directory.read_catalog().await? {
            found.push(Backup { directory, catalog });
        }
    }

    if found.is_empty() {
        // `raptor restore` recognises a target without volumes by this kind of error.
        return Err(AgentError::Conflict(format!(
            "a member finds no volumes of this cluster in {target}; `raptor config get backup.targets` \
             shows where it looks"
        )));
    }
    Ok(found)
}

/// Lists the snapshots at the backup target `target`.
pub(crate) async fn list(agent: &VolumeContext, target: &str) -> Result<SnapshotList, AgentError> {
    let mirrors = backups(agent, target)
        .await?
        .into_iter()
        .flat_map(|backup| backup.catalog.repositories.into_values());
    Ok(SnapshotList {
        repositories: mirrors.map(|mirror| mirror.report).collect(),
        silent: Vec::new(),
    })
}

/// A repository at a backup target, from which a copier can read.
pub(crate) struct BackedUpRepository {
    directory: BackupDirectory,
    /// The name of the repository's own directory inside `directory`.
    name: String,
    mirror: Mirror,
}

impl BackedUpRepository {
    /// Opens the repository at `target` that has the snapshot which `volume` names.
    pub(crate) async fn open(
        agent: &VolumeContext,
        target: &str,
        volume: &VolumeRestore,
    ) -> Result<Self, AgentError> {
        let has_snapshot = |report: &RepositoryReport| {
            report.id.app == volume.repository.app
                && report.snapshots.iter().any(|snapshot| snapshot.id == volume.snapshot)
        };

        for Backup { directory, catalog } in backups(agent, target).await? {
            for (name, mirror) in catalog.repositories {
                if has_snapshot(&mirror.report) {
                    return Ok(Self { directory, name, mirror });
                }
            }
        }
        Err(AgentError::NotFound(
            "the backup target does not have that snapshot any more".to_owned(),
        ))
    }

    pub(crate) fn password(&self) -> &str {
        &self.mirror.password
    }
}

#[async_trait]
impl CopierHandler for BackedUpRepository {
    async fn handle(&mut self, call: CopierRequest, _: Bytes) -> CopierResponse {
        match call {
            CopierRequest::List(kind) => {
                let files: Vec<_> = self.mirror.files.get(&kind).into_iter().flatten().collect();
                Ok((json!(files), Bytes::new()))
            }
            CopierRequest::Read(kind, id) => {
                let name = file_name(&self.name, kind, &id).unwrap_or_default();
                // The encryption proves that a file belongs to the repository, but not that it has
                // the right name.
                match self
                    .directory
                    .get(&name)
                    .await?
                    .filter(|content| kind.matches_hash(&id, content))
                {
                    Some(content) => Ok((Value::Null, content.into())),
                    None => Err(AgentError::Unavailable(format!(
                        "the backup target has lost or changed the file {name}"
                    ))),
                }
            }
            _ => Err(AgentError::Bug("a restore cannot write to a backup target".to_owned())),
        }
    }
}

/// Downloads the apps' project files, and the locally built images that no member has, from the
/// backup target. Other members then get them from this member. Returns a warning for each item
/// that could not be restored.
pub(crate) async fn fetch_app_files(
    agent: &VolumeContext,
    target: &str,
) -> Result<Vec<String>, AgentError> {
    let backups = backups(agent, target).await?;
    let apps = agent.cluster.apps();
    let repository = &agent.project_files;
    let mut warnings = Vec::new();

    for manifest in kept_manifest_digests(&apps) {
        let project = async {
            fetch(&backups, repository, &manifest).await?;
            let list = PackList::read(repository, &manifest).await;
            for pack in list.map_or_default(|list| list.packs).keys() {
                fetch(&backups, repository, pack).await?;
            }
            Ok::<_, AgentError>(())
        };
        if let Err(error) = project.await {
            warnings.push(format!("a project directory is missing: {error}"));
        }
    }

    let images = &agent.images;
    let local = never_pulled_images(&apps);
    let lost = images.list().await?.into_iter().filter(|listed| listed.nodes.is_empty());
    for image in lost.map(|listed| listed.image).filter(|image| local.contains(image)) {
        if let Err(error) = load_image(agent, &backups, &image).await {
            warnings.push(format!("{} is missing: {error}", image_subject(&image)));
        }
    }
    for image in rollback_images(&apps) {
        // The backup has the image of an old revision only if a member still had it.
        if backups.iter().any(|backup| backup.catalog.images.contains_key(&image))
            && images.find_on_members(&image).await.is_none()
            && let Err(error) = load_image(agent, &backups, &image).await
        {
            warnings.push(format!("{} is missing for a rollback: {error}", image_subject(&image)));
        }
    }

    warnings.dedup();
    Ok(warnings)
}

async fn load_image(
    agent: &VolumeContext,
    backups: &[Backup],
    image: &str,
) -> Result<(), AgentError> {
    let content = backups.iter().find_map(|backup| backup.catalog.images.get(image));
    let content = content.ok_or_else(missing_at_target)?;
    for blob in content.blobs() {
        fetch(backups, agent.images.artefacts(), &blob.sha256).await?;
    }
    agent.images.load(content).await.map(drop)
}

fn missing_at_target() -> AgentError {
    AgentError::NotFound("the backup target does not have it".to_owned())
}

/// Downloads the file with the SHA-256 `digest` into `artefacts`, unless it is there already.
async fn fetch(
    backups: &[Backup],
    artefacts: &ArtefactDirectory,
    digest: &str,
) -> Result<(), AgentError> {
    if artefacts.find(digest).is_some() {
        return Ok(());
    }

    let found = backups.iter().find_map(|backup| {
        let (size, _) = backup.catalog.files.get(digest)?;
        Some((&backup.directory, *size))
    });
    let (directory, size) = found.ok_or_else(missing_at_target)?;

    let mut incoming = artefacts.begin_write(digest).map_err(|error| unavailable(&error))?;
    for name in directory.piece_names(digest, size) {
        let piece = directory.get_sealed(&name).await.inspect_err(|_| incoming.discard())?;
        let write =
            move || incoming.write(&piece).map(|()| incoming).map_err(std::io::Error::other);
        incoming = run_blocking_io(write).await?;
    }
    run_blocking_io(move || incoming.finish().map_err(std::io::Error::other)).await
}
