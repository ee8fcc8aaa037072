//! Handles the requests that list and transfer artefacts, project files and images.

use std::collections::BTreeSet;
use std::io::SeekFrom;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raptor_api::blobs::{GetBlob, PutBlob};
use raptor_api::compression::{compressed_body, decompressed};
use raptor_api::error::format_error_chain;
use raptor_api::request::{HasSecondCopy, ListImages, ListProjectFiles};
use raptor_api::transport::file_body;
use raptor_api::{
    AgentError, ExportImage, FindImages, GetImageVolumes, LocateImage, PrefetchImage,
};
use raptor_machines::config::ArtefactError;
use raptor_model::{Purpose, Status};
use raptor_sys::task::{spawn, spawn_blocking};
use tokio::io::AsyncSeekExt as _;

use crate::blobs::project_fetcher::PackList;
use crate::server::access::{may_download, may_have_image};
use crate::server::context::AgentContext;
use crate::server::routes::Routes;

/// How long another member may take to list its project files.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .raw(|agent, request, _| send_blob(agent, request))
        .raw(|agent, request, http| receive_blob(agent, request, http.into_body()))
        .json(|agent, ListProjectFiles| async move {
            let names = agent.project_files().file_sizes().into_keys();
            Ok(names.filter(|name| !name.starts_with('.')).collect::<BTreeSet<String>>())
        })
        .json(|agent, HasSecondCopy { manifest }| has_second_copy(agent, manifest))
        .json(|agent, ListImages| async move { agent.images().list().await })
        .json(|agent, FindImages { mut images }| async move {
            images.retain(|image| may_have_image(&agent, image));
            Ok(agent.images().find(&images).await)
        })
        .json(|agent, LocateImage { image }| async move { Ok(agent.images().locate(&image).await) })
        .json(|agent, tag| run_detached(async move { agent.images().tag(&tag).await }))
        .json(image_volumes)
        .json(|agent, pin| async move { agent.images().resolve_digest(&pin).await })
        .json(|agent, find| async move { agent.images().find_layers(&find).await })
        .json(|agent, PrefetchImage { image }| {
            run_detached(async move { agent.images().prefetch(&image).await })
        })
        .json(|agent, export: ExportImage| {
            run_detached(async move {
                if !may_have_image(&agent, &export.image) {
                    let reason =
                        format!("no service of this worker has the image {}", export.image);
                    return Err(AgentError::Forbidden(reason));
                }
                agent.images().export(&export).await
            })
        })
        .json(|agent, content| run_detached(async move { agent.images().load(&content).await }))
        .json(|agent, bring| {
            run_detached(async move { agent.images().load_from_member(&bring).await })
        })
}

async fn image_volumes(
    agent: AgentContext,
    GetImageVolumes { image, download_on }: GetImageVolumes,
) -> Result<Option<Vec<String>>, AgentError> {
    let known = agent.images().find_on_members(&image).await.and_then(|report| report.volumes);
    if known.is_some() {
        return Ok(known);
    }
    let Some(node) = download_on else { return Ok(None) };

    agent.api().call_member(node, &PrefetchImage { image: image.clone() }).await?;
    let reports = agent.api().call_member(node, &FindImages { images: vec![image] }).await?;
    Ok(reports.into_iter().find_map(|report| report.volumes))
}

async fn has_second_copy(agent: AgentContext, manifest: String) -> Result<bool, AgentError> {
    // Without the manifest, this member is not the one that has the only copy.
    let Some(list) = PackList::read(agent.project_files(), &manifest).await else {
        return Ok(true);
    };

    let mut others = agent.cluster().members_for(Purpose::KeepFiles).await?;
    others.retain(|member| member.id != agent.cluster().me() && member.status == Status::Alive);
    let mut listings: FuturesUnordered<_> = others
        .iter()
        .map(|member| agent.api().call_with_timeout(LISTING_TIMEOUT, member.id, &ListProjectFiles))
        .collect();

    let mut has_keeper = false;
    while let Some(listing) = listings.next().await {
        match listing {
            Ok(files) if list.packs.keys().chain([&manifest]).all(|file| files.contains(file)) => {
                return Ok(true);
            }
            Err(AgentError::Forbidden(_)) => {}
            _ => has_keeper = true,
        }
    }
    Ok(!has_keeper)
}

/// Runs `work` in its own tokio task, so that it finishes even if the caller disconnects.
pub(super) async fn run_detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, AgentError>> + Send + 'static,
) -> Result<T, AgentError> {
    spawn(work).await.map_err(|error| AgentError::Bug(error.to_string()))?
}

async fn send_blob(agent: AgentContext, request: GetBlob) -> Result<Response, AgentError> {
    let GetBlob { kind, digest, offset, compressed } = request;
    let missing = || {
        let what = format!("this member does not have the artefact {digest} yet; try again later");
        AgentError::NotFound(what)
    };

    // The access check may read manifests or call Docker, so a missing blob is rejected first.
    let path = agent.blobs().artefacts(kind).find(&digest).ok_or_else(missing)?;
    if !may_download(&agent, kind, &digest).await {
        // A worker must not learn which other blobs exist.
        return Err(missing());
    }

    let mut file = tokio::fs::File::open(path).await.map_err(|_| missing())?;
    let seeked = file.seek(SeekFrom::Start(offset)).await;
    seeked.map_err(|error| AgentError::Invalid(format!("the offset {offset}: {error}")))?;

    let body = if compressed { compressed_body(file) } else { file_body(file) };
    Ok(Body::new(body).into_response())
}

async fn receive_blob(
    agent: AgentContext,
    request: PutBlob,
    mut body: Body,
) -> Result<Response, AgentError> {
    if request.compressed {
        body = Body::from_stream(decompressed(body.into_data_stream()));
    }

    let to_agent_error = |error: ArtefactError| match error {
        ArtefactError::File(_) => AgentError::Unavailable(format_error_chain(&error)),
        other => AgentError::Invalid(other.to_string()),
    };
    let mut incoming = agent
        .blobs()
        .artefacts(request.kind)
        .begin_write(&request.digest)
        .map_err(to_agent_error)?;
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        match chunk {
            // On a full disk, a partial file must not keep occupying space.
            Ok(chunk) => {
                incoming
                    .write(&chunk)
                    .inspect_err(|_| incoming.discard())
                    .map_err(to_agent_error)?;
            }
            Err(error) => {
                incoming.discard();
                return Err(AgentError::Unavailable(error.to_string()));
            }
        }
    }
    let finished = spawn_blocking(|| incoming.finish()).await;
    finished.map_err(|error| AgentError::Bug(error.to_string()))?.map_err(to_agent_error)?;
    Ok(Json(()).into_response())
}
