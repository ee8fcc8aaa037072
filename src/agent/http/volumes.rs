//! Volumes of all members.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::join_all;
use raptor_api::{AgentError, VolumeReport, VolumeRequest};
use raptor_model::{Member, NodeId, Status};
use raptor_planner::services::volumes::app_volumes;
use tokio::time::timeout;

use crate::AgentContext;
use crate::handle::Command;
use crate::http::server::{ErrorResponse, JsonResult, body};
use crate::services::volumes;

/// Time limit for another member's volumes.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// The volumes of this member.
pub(super) async fn own(State(services): State<AgentContext>) -> JsonResult<Vec<VolumeReport>> {
    let apps = services.handle().ask(Command::Apps).await?;
    let cluster = services.handle().ask(Command::Status).await?.cluster_id;
    Ok(Json(volumes::list(services.volumes_folder(), services.me(), cluster, &apps).await))
}

/// The volumes of all members. Those of a member that does not answer are known from the apps.
pub(super) async fn list(State(services): State<AgentContext>) -> JsonResult<Vec<VolumeReport>> {
    let members = services.handle().ask(Command::Members).await?;
    let is_alive = |member: &&Member| matches!(member.status, Status::Alive | Status::Suspect);
    let asked = members.iter().filter(is_alive).map(|member| {
        let services = &services;
        async move {
            let reports = timeout(LIST_TIMEOUT, reports_of(services, member.id)).await;
            reports.ok().and_then(Result::ok).map(|reports| (member.id, reports))
        }
    });
    let found: BTreeMap<NodeId, Vec<VolumeReport>> =
        join_all(asked).await.into_iter().flatten().collect();
    let name = |node: NodeId| {
        let member = members.iter().find(|member| member.id == node);
        member.map(|member| member.name.clone())
    };
    let apps = services.handle().ask(Command::Apps).await?;
    let unreachable = app_volumes(&apps).into_iter().filter_map(|volume| {
        let node = volume.node.filter(|node| !found.contains_key(node))?;
        Some(VolumeReport {
            driver: volumes::driver(&volume),
            name: volume.name,
            node: name(node),
            path: String::new(),
            apps: vec![volume.app],
            size_bytes: None,
            error: Some("its member does not answer".to_owned()),
        })
    });
    let mut all: Vec<VolumeReport> = unreachable.collect();
    for (node, reports) in found {
        let node = name(node);
        all.extend(reports.into_iter().map(|report| VolumeReport { node: node.clone(), ..report }));
    }
    all.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
    Ok(Json(all))
}

async fn reports_of(
    services: &AgentContext,
    node: NodeId,
) -> Result<Vec<VolumeReport>, AgentError> {
    if node == services.me() {
        let own = own(State(services.clone())).await;
        return own.map(|Json(reports)| reports).map_err(|ErrorResponse(error)| error);
    }
    services.ask_member(node, Method::GET, "/v1/volumes/own", Bytes::new()).await
}

pub(super) async fn create(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: VolumeRequest = body(&bytes)?;
    if let Some(answer) = elsewhere(&services, Method::POST, &request, bytes).await? {
        return Ok(answer);
    }
    volumes::create(services.volumes_folder(), request.driver, &request.name).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn remove(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: VolumeRequest = body(&bytes)?;
    if let Some(answer) = elsewhere(&services, Method::DELETE, &request, bytes).await? {
        return Ok(answer);
    }
    let apps = services.handle().ask(Command::Apps).await?;
    let (folder, me) = (services.volumes_folder(), services.me());
    volumes::remove(folder, request.driver, &request.name, me, &apps).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// The answer of the member that the request names. None if that is this one.
async fn elsewhere(
    services: &AgentContext,
    method: Method,
    request: &VolumeRequest,
    bytes: Bytes,
) -> Result<Option<Response>, AgentError> {
    let Some(name) = &request.node else { return Ok(None) };
    let member = services.handle().ask(|reply| Command::Find(name.to_string(), reply)).await?;
    if member.id == services.me() {
        return Ok(None);
    }
    let answer = services.send_to(member.id, method, "/v1/volumes", bytes).await?;
    Ok(Some(answer.into_response()))
}
