//! Images of apps: who has them, and how they come to this member.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::response::Response;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use bytes::Bytes;
use raptor_api::{
    AgentError, AppImage, BringImage, ExportImage, FindImages, FindLayers, ImageContent,
    ImageReport, LayerReport, LoadReport, PinImage, PinnedImage, PrefetchImage,
};

use crate::AgentContext;
use crate::http::artefacts;
use crate::http::server::{ErrorResponse, JsonResult, body};

pub(super) fn routes() -> Router<AgentContext> {
    Router::new()
        .route("/v1/images", get(list))
        .route("/v1/images/find", post(find))
        .route("/v1/images/pin", post(pin))
        .route("/v1/images/prefetch", post(prefetch))
        .route("/v1/images/layers", post(layers))
        .route("/v1/images/export", post(export))
        .route("/v1/images/files/{digest}", put(receive))
        .route("/v1/images/load", post(load))
        .route("/v1/images/bring", post(bring))
}

/// Goes on when the caller hangs up: somebody else may need the image.
async fn finish<T: Send + 'static>(
    work: impl Future<Output = Result<T, AgentError>> + Send + 'static,
) -> Result<T, AgentError> {
    let done = tokio::spawn(work).await;
    done.map_err(|error| AgentError::Bug(error.to_string()))?
}

async fn list(State(services): State<AgentContext>) -> JsonResult<Vec<AppImage>> {
    Ok(Json(services.images().list().await?))
}

async fn find(State(services): State<AgentContext>, bytes: Bytes) -> JsonResult<Vec<ImageReport>> {
    let request: FindImages = body(&bytes)?;
    Ok(Json(services.images().find(&request.images).await))
}

async fn pin(State(services): State<AgentContext>, bytes: Bytes) -> JsonResult<PinnedImage> {
    let request: PinImage = body(&bytes)?;
    Ok(Json(services.images().pin(&request).await?))
}

async fn prefetch(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<StatusCode, ErrorResponse> {
    let PrefetchImage { image } = body(&bytes)?;
    let images = services.images().clone();
    finish(async move { images.prefetch(&image).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn layers(State(services): State<AgentContext>, bytes: Bytes) -> JsonResult<LayerReport> {
    let request: FindLayers = body(&bytes)?;
    Ok(Json(services.images().find_layers(&request).await?))
}

async fn export(State(services): State<AgentContext>, bytes: Bytes) -> JsonResult<ImageContent> {
    let request: ExportImage = body(&bytes)?;
    let images = services.images().clone();
    Ok(Json(finish(async move { images.export(&request).await }).await?))
}

async fn receive(
    State(services): State<AgentContext>,
    Path(digest): Path<String>,
    request: Request<Body>,
) -> Result<Response, ErrorResponse> {
    artefacts::receive(services.images().store(), &digest, request).await
}

async fn load(State(services): State<AgentContext>, bytes: Bytes) -> JsonResult<LoadReport> {
    let content: ImageContent = body(&bytes)?;
    let images = services.images().clone();
    Ok(Json(finish(async move { images.load(&content).await }).await?))
}

async fn bring(State(services): State<AgentContext>, bytes: Bytes) -> JsonResult<LoadReport> {
    let request: BringImage = body(&bytes)?;
    let images = services.images().clone();
    Ok(Json(finish(async move { images.bring(&request).await }).await?))
}
