//! Copies an image from this host's Docker to the cluster.

use std::collections::BTreeMap;

use raptor_api::blobs::{BlobKind, PutBlob};
use raptor_api::compression::compressed_body;
use raptor_api::transport::file_body;
use raptor_api::{AgentError, ClientError, FindLayers, ImageContent, LoadReport, TagImage};
use raptor_machines::config::Home;
use raptor_model::display::format_bytes;
use raptor_model::image::ImageBlob;
use raptor_model::{ImageReference, Progress};
use raptor_runtime::{DockerImages, ImageFiles};
use raptor_sys::files::create_directory;
use tempfile::TempDir;
use tokio_util::io::InspectReader;

use crate::apps::images::{DOCKER, LocalImage, locate};
use crate::connect::agent::Connection;
use crate::connect::endpoint::Endpoint;
use crate::error::{CommandError, ErrorKind};
use crate::session::Session;
use crate::transfer::Transfer;

/// Copies an image from this host to the cluster, sending only the layers that no full member has.
/// If the reference is not pinned, the image also gets that name in a member's engine. Returns the
/// number of bytes sent.
///
/// # Errors
///
/// Fails if Docker cannot export the image, or if the upload fails or is rejected.
pub async fn push_image(
    session: &Session,
    connection: &Connection,
    local: &LocalImage,
    progress: &dyn Progress,
) -> Result<u64, CommandError> {
    let name = ImageReference::parse(&local.reference);
    if name.digest.is_some() {
        return upload(session, connection, local, progress).await;
    }

    let reference = name.pinned_to_identity(&local.image.identity());
    let pinned = LocalImage { reference, image: local.image.clone() };
    let sent_bytes = upload(session, connection, &pinned, progress).await?;
    connection.client.call(&TagImage { image: pinned.reference, is_forwarded: false }).await?;
    Ok(sent_bytes)
}

async fn upload(
    session: &Session,
    connection: &Connection,
    local: &LocalImage,
    progress: &dyn Progress,
) -> Result<u64, CommandError> {
    let client = &connection.client;
    if !locate(client, &local.reference).await?.is_empty() {
        return Ok(0);
    }

    let name = ImageReference::parse(&local.reference).short();
    let layers = local.image.layers();
    let request = FindLayers { layers: layers.clone(), is_forwarded: false };
    let present = client.call(&request).await?.holders;
    let mut missing = layers.clone();
    missing.retain(|layer| !present.contains_key(layer));

    progress.stage(&name, "reading the image");
    let files = save(session, local, &missing).await?;
    let mut sent = files.send(connection, local, progress, &name).await;
    // The member that had a layer may have lost it, or may have become unreachable.
    if matches!(sent, Err(ClientError::Rejected(AgentError::Refused(_)))) && !present.is_empty() {
        let files = save(session, local, &layers).await?;
        sent = files.send(connection, local, progress, &name).await;
    }
    match sent {
        Ok(sent_bytes) => {
            progress.done(&name, &format!("copied, {}", format_bytes(sent_bytes)));
            Ok(sent_bytes)
        }
        Err(error) => {
            progress.failed(&name, "not copied");
            Err(error.into())
        }
    }
}

/// The exported files of an image, in a temporary directory that is deleted when this value is
/// dropped.
struct SavedImage {
    files: ImageFiles,
    _directory: TempDir,
}

/// Exports the configuration and the given `layers` of an image from this host's Docker.
async fn save(
    session: &Session,
    local: &LocalImage,
    layers: &[String],
) -> Result<SavedImage, CommandError> {
    // The system's temporary directory may be in memory, which is too small for an image.
    let parent = Home::new(&session.home).images_directory();
    let failed =
        |error: &dyn std::error::Error| CommandError::from_error_chain(ErrorKind::User, error);
    create_directory(&parent).map_err(|error| failed(&error))?;
    let directory = tempfile::Builder::new().prefix(".push-").tempdir_in(&parent)?;
    let wanted = layers.iter().cloned().collect();
    let saved =
        DockerImages::new(DOCKER).save(&local.image, wanted, directory.path().to_owned()).await;
    let files = saved.map_err(|cause| failed(&cause).with_hint(cause.hint()))?;
    Ok(SavedImage { files, _directory: directory })
}

impl SavedImage {
    /// Uploads the files that the member lacks, and has it load the image. Returns their
    /// uncompressed size in bytes.
    async fn send(
        &self,
        Connection { client, endpoint, .. }: &Connection,
        local: &LocalImage,
        progress: &dyn Progress,
        name: &str,
    ) -> Result<u64, ClientError> {
        let ImageFiles { config, layers } = &self.files;
        let blobs = layers.iter().map(|(diff_id, file)| (diff_id.clone(), file.into()));
        let blobs: BTreeMap<String, ImageBlob> = blobs.collect();
        let layer_ids = local.image.layers();
        let content = ImageContent::new(
            &local.reference,
            local.image.identity(),
            config.into(),
            layer_ids,
            &blobs,
        );
        let LoadReport { missing } = client.call(&content).await?;
        if missing.is_empty() {
            return Ok(0);
        }

        let compressed = !matches!(endpoint, Endpoint::Unix(_));
        let files: Vec<_> =
            layers.values().chain([config]).filter(|file| missing.contains(&file.sha256)).collect();
        let total: u64 = files.iter().map(|file| file.bytes).sum();
        let transfer = Transfer::default();
        progress.stage(name, &format!("sending {}", format_bytes(total)));
        for file in files {
            let opened = tokio::fs::File::open(&file.path).await.map_err(|error| {
                AgentError::Unavailable(format!("cannot read {}: {error}", file.path.display()))
            })?;
            let reader = InspectReader::new(opened, transfer.counting_callback());
            let body = if compressed { compressed_body(reader) } else { file_body(reader) };
            let request =
                PutBlob { kind: BlobKind::ImageFile, digest: file.sha256.clone(), compressed };
            transfer
                .run_reporting_progress(progress, name, Some(total), client.upload(&request, body))
                .await?;
        }

        progress.stage(name, "loading the image");
        client.call(&content).await?;
        Ok(total)
    }
}
