//! Artefacts, project folders and images: who has them, and how their files come to this member.

use std::collections::BTreeSet;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use raptor_api::compression::decompressed;
use raptor_api::error::chain;
use raptor_api::request::{
    GetArtefact, GetProjectFile, ListImages, ListProjectFiles, PutArtefact, PutImageFile,
    PutProjectFile,
};
use raptor_api::transport::file_body;
use raptor_api::{AgentError, ExportImage, FindImages, PrefetchImage};
use raptor_machines::config::{ArtefactError, ArtefactStore};
use raptor_sys::task::{spawn, spawn_blocking};

use crate::server::access::may_have_image;
use crate::server::routes::Routes;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .raw(|agent, GetArtefact { digest }, _| async move { send(agent.artefacts(), &digest).await })
        .raw(|agent, PutArtefact { digest }, http| async move {
            receive(agent.artefacts(), &digest, http.into_body()).await
        })
        .raw(|agent, PutImageFile { digest, compressed }, http| async move {
            let body = if compressed { unpacked(http.into_body()) } else { http.into_body() };
            receive(agent.images().store(), &digest, body).await
        })
        .raw(|agent, GetProjectFile { digest }, _| async move {
            send(agent.project_files(), &digest).await
        })
        .raw(|agent, PutProjectFile { digest }, http| async move {
            receive(agent.project_files(), &digest, http.into_body()).await
        })
        .json(|agent, ListProjectFiles| async move {
            let names = agent.project_files().sizes().into_keys();
            Ok(names.filter(|name| !name.starts_with('.')).collect::<BTreeSet<String>>())
        })
        .json(|agent, ListImages| async move { agent.images().list().await })
        .json(|agent, FindImages { mut images }| async move {
            images.retain(|image| may_have_image(&agent, image));
            Ok(agent.images().find(&images).await)
        })
        .json(|agent, pin| async move { agent.images().pin(&pin).await })
        .json(|agent, find| async move { agent.images().find_layers(&find).await })
        .json(|agent, PrefetchImage { image }| {
            detached(async move { agent.images().prefetch(&image).await })
        })
        .json(|agent, export: ExportImage| {
            detached(async move {
                if !may_have_image(&agent, &export.image) {
                    let why = format!("no service of this worker has the image {}", export.image);
                    return Err(AgentError::Forbidden(why));
                }
                agent.images().export(&export).await
            })
        })
        .json(|agent, content| detached(async move { agent.images().load(&content).await }))
        .json(|agent, bring| detached(async move { agent.images().bring(&bring).await }))
}

/// Goes on when the caller hangs up: somebody else may need the image.
pub(super) async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, AgentError>> + Send + 'static,
) -> Result<T, AgentError> {
    spawn(work).await.map_err(|error| AgentError::Bug(error.to_string()))?
}

async fn send(store: &ArtefactStore, digest: &str) -> Result<Response, AgentError> {
    let missing = || {
        let what = format!("this member does not have the artefact {digest} yet; try again later");
        AgentError::NotFound(what)
    };
    let path = store.find(digest).ok_or_else(missing)?;
    let file = tokio::fs::File::open(path).await.map_err(|_| missing())?;
    Ok(Body::new(file_body(file)).into_response())
}

fn unpacked(body: Body) -> Body {
    Body::from_stream(decompressed(body.into_data_stream()))
}

async fn receive(store: &ArtefactStore, digest: &str, body: Body) -> Result<Response, AgentError> {
    let refusal = |error: ArtefactError| match error {
        ArtefactError::File(_) => AgentError::Unavailable(chain(&error)),
        other => AgentError::Invalid(other.to_string()),
    };
    let mut incoming = store.begin(digest).map_err(refusal)?;
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        match chunk {
            // On a full disk, half a file must not keep the room.
            Ok(chunk) => {
                incoming.write(&chunk).inspect_err(|_| incoming.discard()).map_err(refusal)?;
            }
            Err(error) => {
                incoming.discard();
                return Err(AgentError::Unavailable(error.to_string()));
            }
        }
    }
    let finished = spawn_blocking(|| incoming.finish()).await;
    finished.map_err(|error| AgentError::Bug(error.to_string()))?.map_err(refusal)?;
    Ok(Json(()).into_response())
}
