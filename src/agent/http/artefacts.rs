//! Upload and download of artefacts, by their SHA-256.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use futures_util::stream::unfold;
use raptor_api::AgentError;
use raptor_machines::config::{ArtefactError, ArtefactStore};
use tokio::io::AsyncReadExt;

use crate::AgentContext;
use crate::http::server::ErrorResponse;

/// Size of the pieces in which a file is read, in bytes.
const PIECE: usize = 64 * 1024;

#[allow(clippy::needless_pass_by_value)] // What `map_err` hands over.
fn refused(error: ArtefactError) -> ErrorResponse {
    ErrorResponse(match error {
        ArtefactError::File(_) => AgentError::Unavailable(raptor_api::error::chain(&error)),
        other => AgentError::Invalid(other.to_string()),
    })
}

/// `PUT /v1/artefacts/{digest}`: the body is the file.
pub(super) async fn put(
    State(services): State<AgentContext>,
    Path(digest): Path<String>,
    request: Request<Body>,
) -> Result<Response, ErrorResponse> {
    receive(services.artefacts(), &digest, request).await
}

/// Writes the body of a request into `store`.
pub(super) async fn receive(
    store: &ArtefactStore,
    digest: &str,
    request: Request<Body>,
) -> Result<Response, ErrorResponse> {
    let mut incoming = store.begin(digest).map_err(refused)?;
    let mut pieces = request.into_body().into_data_stream();
    while let Some(piece) = pieces.next().await {
        let piece = match piece {
            Ok(piece) => piece,
            Err(error) => {
                incoming.discard();
                return Err(ErrorResponse(AgentError::Unavailable(error.to_string())));
            }
        };
        incoming.write(&piece).map_err(refused)?;
    }
    let finished = tokio::task::spawn_blocking(|| incoming.finish()).await;
    finished
        .map_err(|error| ErrorResponse(AgentError::Bug(error.to_string())))?
        .map_err(refused)?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `GET /v1/artefacts/{digest}`.
pub(super) async fn give(
    State(services): State<AgentContext>,
    Path(digest): Path<String>,
) -> Result<Response, ErrorResponse> {
    let missing = || {
        let what = format!("this member does not have the artefact {digest} yet; try again later");
        ErrorResponse(AgentError::NotFound(what))
    };
    let path = services.artefacts().find(&digest).ok_or_else(missing)?;
    let file = tokio::fs::File::open(path).await.map_err(|_| missing())?;
    let pieces = unfold(Some(file), |file| async {
        let mut file = file?;
        let mut piece = Vec::with_capacity(PIECE);
        match (&mut file).take(PIECE as u64).read_to_end(&mut piece).await {
            Ok(0) => None,
            Ok(_) => Some((Ok(piece), Some(file))),
            Err(error) => Some((Err(error), None)),
        }
    });
    Ok(Body::from_stream(pieces).into_response())
}
