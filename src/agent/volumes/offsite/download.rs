//! Reads snapshots, project folders and images from a backup target.

use async_trait::async_trait;
use bytes::Bytes;
use raptor_api::AgentError;
use raptor_api::snapshots::{SnapshotList, VolumeRestore};
use raptor_machines::config::ArtefactStore;
use serde_json::{Value, json};

use crate::backups::ancestors;
use crate::blobs::images::local_images;
use crate::blobs::project_fetcher::{PackList, manifests};
use crate::host::copier::{Answer, CopierHandler, CopierRequest};
use crate::volumes::offsite::catalog::{Catalog, Mirror, file_name};
use crate::volumes::offsite::folder::BackupFolder;
use crate::volumes::{VolumeContext, blocking, unavailable};

type Backup = (BackupFolder, Catalog);

/// Those of this cluster and of the ones from which it was restored. There is at least one.
async fn backups(agent: &VolumeContext, target: &str) -> Result<Vec<Backup>, AgentError> {
    let own = agent.cluster.id();
    let earlier = ancestors(&agent.cluster.export_document().await?);
    let mut found = Vec::new();
    for cluster in [own].into_iter().chain(earlier.into_keys()) {
        let folder = BackupFolder::open(agent, target, cluster)?;
        found.extend(folder.catalog().await?.map(|catalog| (folder, catalog)));
    }
    if found.is_empty() {
        return Err(AgentError::Conflict(format!(
            "a member finds no volumes of this cluster in {target}; `raptor config get backup.targets` \
             shows where it looks"
        )));
    }
    Ok(found)
}

pub(crate) async fn list(agent: &VolumeContext, target: &str) -> Result<SnapshotList, AgentError> {
    let mirrors =
        backups(agent, target).await?.into_iter().flat_map(|it| it.1.stores.into_values());
    Ok(SnapshotList { stores: mirrors.map(|mirror| mirror.report).collect(), silent: Vec::new() })
}

/// A store at a backup target, as a copier reads it.
pub(crate) struct BackedUpStore {
    folder: BackupFolder,
    name: String,
    mirror: Mirror,
}

impl BackedUpStore {
    pub(crate) async fn open(
        agent: &VolumeContext,
        target: &str,
        volume: &VolumeRestore,
    ) -> Result<Self, AgentError> {
        let has_it = |Mirror { report, .. }: &Mirror| {
            report.id.app == volume.store.app
                && report.snapshots.iter().any(|it| it.id == volume.snapshot)
        };
        let found = backups(agent, target).await?.into_iter().find_map(|(folder, catalog)| {
            let (name, mirror) = catalog.stores.into_iter().find(|(_, mirror)| has_it(mirror))?;
            Some(Self { folder, name, mirror })
        });
        found.ok_or_else(|| {
            AgentError::NotFound(format!("{target} does not have that snapshot any more"))
        })
    }

    pub(crate) fn password(&self) -> &str {
        &self.mirror.password
    }
}

#[async_trait]
impl CopierHandler for BackedUpStore {
    async fn answer(&mut self, call: CopierRequest, _: Bytes) -> Answer {
        match call {
            CopierRequest::List(kind) => {
                let files: Vec<_> = self.mirror.files.get(&kind).into_iter().flatten().collect();
                Ok((json!(files), Bytes::new()))
            }
            CopierRequest::Read(kind, id) => {
                let name = file_name(&self.name, kind, &id).unwrap_or_default();
                // The key proves only that the store has a file, and not under which name.
                match self.folder.get(&name).await?.filter(|content| kind.is_whole(&id, content)) {
                    Some(content) => Ok((Value::Null, content.into())),
                    None => Err(AgentError::Unavailable(format!(
                        "the backup target has lost or changed the file {name}"
                    ))),
                }
            }
            _ => Err(AgentError::Bug("a restore writes to no backup target".to_owned())),
        }
    }
}

/// Returns warnings. The other members get the files from this one.
pub(crate) async fn fetch_app_files(
    agent: &VolumeContext,
    target: &str,
) -> Result<Vec<String>, AgentError> {
    let backups = backups(agent, target).await?;
    let apps = agent.cluster.apps();
    let (store, mut warnings) = (&agent.project_files, Vec::new());
    for manifest in manifests(&apps) {
        let project = async {
            fetch(&backups, store, &manifest).await?;
            let list = PackList::read(store, &manifest).await;
            for pack in list.map(|list| list.packs).unwrap_or_default().keys() {
                fetch(&backups, store, pack).await?;
            }
            Ok::<_, AgentError>(())
        };
        warnings.extend(
            project.await.err().map(|error| format!("a project folder is missing: {error}")),
        );
    }
    let (images, local) = (&agent.images, local_images(&apps));
    let lost = images.list().await?.into_iter().filter(|it| it.nodes.is_empty());
    for image in lost.map(|it| it.image).filter(|image| local.contains(image)) {
        let load = async {
            let content = backups.iter().find_map(|(_, catalog)| catalog.images.get(&image));
            let content = content.ok_or_else(not_there)?;
            for blob in content.blobs() {
                fetch(&backups, images.store(), &blob.sha256).await?;
            }
            images.load(content).await
        };
        let name = image.split('@').next().unwrap_or_default();
        warnings
            .extend(load.await.err().map(|error| format!("the image {name} is missing: {error}")));
    }
    warnings.dedup();
    Ok(warnings)
}

fn not_there() -> AgentError {
    AgentError::NotFound("the backup target does not have it".to_owned())
}

async fn fetch(backups: &[Backup], store: &ArtefactStore, digest: &str) -> Result<(), AgentError> {
    if store.find(digest).is_some() {
        return Ok(());
    }
    let found = backups.iter().find_map(|(folder, it)| Some((folder, it.files.get(digest)?.0)));
    let (folder, size) = found.ok_or_else(not_there)?;
    let mut incoming = store.begin(digest).map_err(|error| unavailable(&error))?;
    for name in folder.pieces(digest, size) {
        let piece = folder.get_sealed(&name).await.inspect_err(|_| incoming.discard())?;
        let write =
            move || incoming.write(&piece).map(|()| incoming).map_err(std::io::Error::other);
        incoming = blocking(write).await?;
    }
    blocking(move || incoming.finish().map_err(std::io::Error::other)).await
}
