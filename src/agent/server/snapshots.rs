//! Handles the requests about snapshots of volumes, their repositories, and failover leases.

use std::convert::Infallible;

use axum::Json;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use raptor_api::relayed_target::{FileOperation, GetRelayedFile, RelayTarget};
use raptor_api::snapshots::{
    BackUpVolumes, CheckRepository, CloseRepository, CopyHistory, DrainMember, FetchAppFiles,
    ForgetSnapshot, GetRepositoryFile, HandOver, ListBackedUpSnapshots, ListOwnSnapshots,
    ListRepositoryFiles, ListSnapshots, MoveData, PutRepositoryFile, RecoverVolume,
    SuspendFailover, TakeSnapshot, VolumeMoveResult, VolumeRestoreResult,
};
use raptor_api::{AgentError, WriteRequest};
use raptor_planner::services::history_changes::restore_changes;
use raptor_planner::services::restore::{RestoreSnapshots, RestoreVolumes};
use raptor_snapshots::{FileKind, LocalRepository, RepositoryFiles as _};
use tokio::sync::OwnedMutexGuard;

use crate::server::files::run_detached;
use crate::server::routes::Routes;
use crate::volumes::failover::lease_holder::suspend_failover_for_app_removal;
use crate::volumes::failover::shutdown::hand_over;
use crate::volumes::kept::snapshot_restored_volumes;
use crate::volumes::moves::move_data;
use crate::volumes::offsite::{self, download, relay};
use crate::volumes::owner::take_requested_snapshot;
use crate::volumes::recovery::{list_all_repositories, recover};
use crate::volumes::restore::restore;
use crate::volumes::{VolumeContext, run_blocking_io};

/// The size of the chunks in which a file is sent to a worker, in bytes.
const PIECE_SIZE: usize = 64 * 1024;

/// Adds the routes for snapshots. Requests that change data finish even if the caller disconnects,
/// so that no restore is left half done.
pub(super) fn routes(routes: Routes<VolumeContext>) -> Routes<VolumeContext> {
    lease_routes(backup_routes(repository_routes(routes)))
        .json(|agent, ListSnapshots| async move { list_all_repositories(&agent).await })
        .json(|agent, ListOwnSnapshots| async move { agent.copies.repositories.list(&agent).await })
        .json(|agent, request: RecoverVolume| {
            run_detached(async move { recover(&agent, &request).await })
        })
        .json(|agent, request: TakeSnapshot| async move {
            if request.node != agent.cluster.me() {
                return agent.api.call_member(request.node, &request).await;
            }
            take_requested_snapshot(&agent, &request).await
        })
        .json(|agent, request: RestoreSnapshots| async move {
            if request.node != agent.cluster.me() {
                return agent.api.call_member(request.node, &request).await;
            }
            run_detached(async move { restore(&agent, &request).await }).await
        })
        .json(|agent, request: RestoreVolumes| run_detached(restore_and_record(agent, request)))
        .json(|agent, request: MoveData| async move {
            if request.0.source != agent.cluster.me() {
                return agent.api.call_member(request.0.source, &request).await;
            }
            move_data(agent, request.0).await
        })
        .json(|agent, request: DrainMember| run_detached(drain(agent, request)))
        .json(|agent, request: ForgetSnapshot| async move {
            if request.node != agent.cluster.me() {
                return agent.api.call_member(request.node, &request).await;
            }
            agent
                .copies
                .repositories
                .forget_snapshot(&agent, &request.repository, &request.id)
                .await
        })
        .json(|agent, request: CopyHistory| async move {
            if request.0.source != agent.cluster.me() {
                return agent.api.call_member(request.0.source, &request).await;
            }
            run_detached(
                async move { agent.copies.repositories.copy_history(&agent, &request.0).await },
            )
            .await
        })
        .json(|agent, request: CheckRepository| async move {
            if request.node != agent.cluster.me() {
                return agent.api.call_member(request.node, &request).await;
            }
            let CheckRepository { repository, only_locates, .. } = request;
            run_detached(async move {
                agent.copies.repositories.check_now(&agent, &repository, only_locates).await
            })
            .await
        })
}

async fn drain(
    agent: VolumeContext,
    request: DrainMember,
) -> Result<Vec<Result<VolumeMoveResult, AgentError>>, AgentError> {
    let DrainMember { mark, moves } = request;
    agent.cluster.write(mark).await?;

    let mut results = Vec::new();
    for planned in moves {
        let drained = agent.cluster.document().drained.clone();
        let result = if !drained.contains(&planned.source) {
            Err(AgentError::Conflict(format!("the drain of {} was undone", planned.source_name)))
        } else if drained.contains(&planned.target) {
            Err(AgentError::Conflict(format!("{} is drained too", planned.target_name)))
        } else {
            agent.api.call_member(planned.source, &MoveData(planned)).await
        };
        results.push(result);
    }
    Ok(results)
}

async fn restore_and_record(
    agent: VolumeContext,
    request: RestoreVolumes,
) -> Result<VolumeRestoreResult, AgentError> {
    let node = request.restore.node;
    let mut restored = if node == agent.cluster.me() {
        restore(&agent, &request.restore).await?
    } else {
        agent.api.call_member(node, &request.restore).await?
    };

    let apps = agent.cluster.apps_with_removed();
    let machines = agent.cluster.document().machines.clone();
    let changes = restore_changes(&apps, &machines, &request);
    if !changes.is_empty() {
        let write = WriteRequest {
            note: format!("record the restored volumes of {}", request.restore.app),
            changes,
        };
        agent.cluster.write(write).await?;
    }

    restored.warnings.extend(snapshot_restored_volumes(&agent, &request.restore).await?);
    Ok(restored)
}

/// Adds the routes for failover leases. The handlers are detached, because a change that has
/// reached the disk must also reach the state in memory.
fn lease_routes(routes: Routes<VolumeContext>) -> Routes<VolumeContext> {
    routes
        .json(|agent, request| {
            run_detached(async move { agent.copies.granted.handle_request(&agent, request).await })
        })
        .json(|agent, request| {
            run_detached(async move { agent.copies.granted.revoke(&agent, request).await })
        })
        .json(|agent, _: HandOver| run_detached(async move { Ok(hand_over(&agent).await) }))
        .json(|agent, request: SuspendFailover| async move {
            if request.node != agent.cluster.me() {
                return agent.api.call_member(request.node, &request).await;
            }
            if request.repository.owner == agent.cluster.me() {
                return suspend_failover_for_app_removal(&agent, &request.repository.app).await;
            }
            run_detached(
                async move { agent.copies.granted.release(&agent, &request.repository).await },
            )
            .await
        })
}

fn backup_routes(routes: Routes<VolumeContext>) -> Routes<VolumeContext> {
    routes
        .json(|agent, request: BackUpVolumes| {
            run_detached(async move { offsite::back_up_now(&agent, &request).await })
        })
        .json(|agent, ListBackedUpSnapshots { target }| async move {
            download::list(&agent, &target).await
        })
        .json(|agent, FetchAppFiles { target }| async move {
            download::fetch_app_files(&agent, &target).await
        })
        .upgrade(|agent, RelayTarget { token }| async move { Ok(relay::accept(&agent, token)) })
        .raw(|agent, GetRelayedFile { token, name }, _| async move {
            let missing = AgentError::NotFound(format!("the backup target has no file {name}"));
            let relays = &agent.copies.relays;
            let content = relays.perform(token, FileOperation::Read, name, Vec::new()).await?;
            Ok(content.ok_or(missing)?.into_response())
        })
}

fn repository_routes(routes: Routes<VolumeContext>) -> Routes<VolumeContext> {
    routes
        .json(|agent, request| async move {
            agent.copies.repositories.open_session(&agent, request).await
        })
        .json(|agent, CloseRepository { session, outcome }| {
            run_detached(async move {
                agent.copies.repositories.close_session(&agent, &session, outcome).await
            })
        })
        .raw(|agent, ListRepositoryFiles { session, kind }, _| async move {
            let kind = parse(kind)?;
            let repositories = &agent.copies.repositories;
            let turn = repositories.acquire_transfer_lock(&agent, &session).await?;
            let files = repositories.repository_of_session(&agent, &session)?;

            let list = move || -> std::io::Result<Body> {
                let json = serde_json::to_vec(&files.list(kind)?)?;
                Ok(file_body(json.into(), turn))
            };
            Ok(([(CONTENT_TYPE, "application/json")], run_blocking_io(list).await?).into_response())
        })
        .raw(|agent, GetRepositoryFile { session, kind, id }, _| async move {
            let kind = parse(kind)?;
            let repositories = &agent.copies.repositories;
            let turn = repositories.acquire_transfer_lock(&agent, &session).await?;
            let files = repositories.repository_of_session(&agent, &session)?;

            let read = move || files.read(kind, &id).map(|content| file_body(content, turn));
            Ok(run_blocking_io(read).await?.into_response())
        })
        .raw(|agent, PutRepositoryFile(GetRepositoryFile { session, kind, id }), http| async move {
            let kind = parse(kind)?;
            let repositories = &agent.copies.repositories;
            let turn = repositories.acquire_transfer_lock(&agent, &session).await?;
            if matches!(kind, FileKind::Config | FileKind::Key) {
                return Err(AgentError::Forbidden(
                    "the key of a repository cannot be replaced".to_owned(),
                ));
            }

            let content = to_bytes(http.into_body(), LocalRepository::FILE_SIZE_MAX).await;
            let content = content.map_err(|error| AgentError::Unavailable(error.to_string()))?;
            let files = repositories.admit_file(&agent, &session, content.len() as u64).await?;

            // The blocking thread continues even if the caller disconnects, so it must hold the
            // turn itself.
            let write = move || {
                let _turn = turn;
                files.write(kind, &id, content)
            };
            Ok(Json(run_blocking_io(write).await?).into_response())
        })
}

/// Returns an HTTP body that sends `content`. If a worker's transfer lock is given as `turn`, the
/// body holds that lock until it has been sent.
fn file_body(content: Bytes, turn: Option<OwnedMutexGuard<()>>) -> Body {
    if turn.is_none() {
        return Body::from(content);
    }

    let pieces = (0..content.len()).step_by(PIECE_SIZE).map(move |start| {
        // This use moves the guard into the closure.
        let _ = turn.as_ref();
        // A slice in the send buffer would keep the whole file in memory after the turn.
        let end = content.len().min(start + PIECE_SIZE);
        Ok::<_, Infallible>(Bytes::copy_from_slice(&content[start..end]))
    });
    Body::from_stream(futures_util::stream::iter(pieces))
}

fn parse(kind: String) -> Result<FileKind, AgentError> {
    serde_json::from_value(kind.into()).map_err(|error| AgentError::Invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn worker_gets_no_second_file_before_it_has_read_the_first() {
        let turns = Arc::new(tokio::sync::Mutex::new(()));
        let content = Bytes::from(vec![7_u8; 2 * PIECE_SIZE + 1]);

        let body = file_body(content.clone(), Some(Arc::clone(&turns).lock_owned().await));
        assert!(turns.try_lock().is_err());

        assert_eq!(to_bytes(body, usize::MAX).await.unwrap(), content);
        assert!(turns.try_lock().is_ok());
    }
}
