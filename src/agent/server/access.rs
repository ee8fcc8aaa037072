//! Decides which API routes, streams and files other members may use.
//!
//! The lists are allowlists. A new request is therefore closed to workers, and to all members on a
//! machine with `accept.commands = false`.
//!
//! An agent forwards a request with its own rights. So a request that lets the caller choose
//! another member to act on, such as `OpenPort`, must not be listed for workers.
//! `access/routes.txt` shows the result for every route.

use hyper::Method;
use raptor_api::bans::{CheckBans, CompareBans, PushBans};
use raptor_api::blobs::{BlobKind, GetBlob};
use raptor_api::fleet::PlanWithout;
use raptor_api::one_off::{PlaceRun, StartRun};
use raptor_api::relayed_target::GetRelayedFile;
use raptor_api::request::{
    CreateVolume, GetAppReports, GetLastLines, GetMemberReport, GetMetrics, GetOwnCommand,
    GetOwnLogs, GetOwnMesh, ListOwnVolumes, PerformActions, RemoveOwnVolume, RenewPresence,
    SurveyMember,
};
use raptor_api::ring::{NextLap, OfferToken, PassToken};
use raptor_api::snapshots::{
    CheckRepository, CloseRepository, CopyHistory, ForgetSnapshot, GetDataRejection, GetEngineId,
    GetRepositoryFile, ListOwnSnapshots, ListRepositoryFiles, MoveData, OpenRepository, PlanMoves,
    PutRepositoryFile, RejectData, RequestLease, RevokeLease, SuspendFailover, TakeSnapshot,
};
use raptor_api::usage::{GetOwnUsage, GetOwnUsageHistory};
use raptor_api::{
    AgentError, CopyImage, ExportImage, FindImages, FindLayers, PinImage, PlanCopies, PlanRequest,
    PrefetchImage, Request, TagImage,
};
use raptor_machines::config::AcceptConfig;
use raptor_model::{NodeId, Role};
use raptor_planner::services::restore::RestoreSnapshots;

use crate::blobs::project_fetcher::PackList;
use crate::node::workers::worker_rejection;
use crate::peers::PeerRequest;
use crate::peers::caller::{COMMANDS_REFUSED_MESSAGE, Caller, TASKS_REFUSED_MESSAGE};
use crate::server::context::AgentContext;

macro_rules! routes_of {
    ($($request:ty),* $(,)?) => { &[$((<$request>::METHOD, <$request>::PATH)),*] };
}

type RouteList = &'static [(Method, &'static str)];

/// The routes that workers may use. Their handlers also check the worker's grant.
static WORKER_ROUTES: RouteList = routes_of![
    GetAppReports,
    GetBlob,
    FindImages,
    ExportImage,
    OpenRepository,
    ListRepositoryFiles,
    GetRepositoryFile,
    PutRepositoryFile,
    CloseRepository,
    RequestLease,
];

/// The routes that full members may always use. They keep the cluster working and run no command of
/// the caller's choice.
static MEMBER_ROUTES: RouteList = routes_of![
    GetAppReports,
    GetMemberReport,
    PerformActions,
    GetLastLines,
    GetOwnLogs,
    GetOwnMesh,
    GetMetrics,
    GetOwnUsage,
    GetOwnUsageHistory,
    GetBlob,
    PlanRequest,
    PlanCopies,
    PlaceRun,
    PlanMoves,
    PlanWithout,
    RejectData,
    GetDataRejection,
    GetEngineId,
    RenewPresence,
    NextLap,
    OfferToken,
    PassToken,
    CheckBans,
    CompareBans,
    PushBans,
    PinImage,
    ListOwnVolumes,
    ListOwnSnapshots,
    GetRelayedFile,
    RequestLease,
    RevokeLease,
    SuspendFailover,
    SurveyMember,
];

/// The routes that full members may use if `accept.tasks` is set. A task could do all of this
/// anyway.
static TASK_ROUTES: RouteList = routes_of![
    GetOwnCommand,
    StartRun,
    CreateVolume,
    RemoveOwnVolume,
    TakeSnapshot,
    RestoreSnapshots,
    MoveData,
    ForgetSnapshot,
    CheckRepository,
    CopyHistory,
    OpenRepository,
    ListRepositoryFiles,
    GetRepositoryFile,
    PutRepositoryFile,
    CloseRepository,
    FindImages,
    FindLayers,
    ExportImage,
    CopyImage,
    TagImage,
    PrefetchImage,
];

/// Returns the rights of the peer `node` on a machine that accepts `accept`, or `None` if the peer
/// is not a member.
pub(super) fn caller_of(node: NodeId, role: Option<Role>, accept: AcceptConfig) -> Option<Caller> {
    let caller = match role? {
        Role::Worker => Caller::Worker(node),
        Role::Full if accept.commands => Caller::Owner,
        Role::Full => Caller::FullMember,
    };
    Some(caller)
}

/// Checks whether the caller of `agent` may use a route.
///
/// # Errors
///
/// Fails with [`AgentError::Forbidden`] if it may not.
pub(super) fn authorize_route(
    agent: &AgentContext,
    method: &Method,
    path: &str,
) -> Result<(), AgentError> {
    check_route(agent.caller(), agent.tasks().accept, method, path)
}

fn check_route(
    caller: Caller,
    accept: AcceptConfig,
    method: &Method,
    path: &str,
) -> Result<(), AgentError> {
    let has = |list: RouteList| {
        list.iter()
            .any(|(listed_method, listed_path)| listed_method == method && *listed_path == path)
    };
    match caller {
        Caller::Owner => Ok(()),
        Caller::Worker(_) if has(WORKER_ROUTES) => Ok(()),
        Caller::Worker(_) => Err(worker_rejection(&"this machine")),
        Caller::FullMember if has(MEMBER_ROUTES) || (has(TASK_ROUTES) && accept.tasks) => Ok(()),
        Caller::FullMember => {
            let reason =
                if has(TASK_ROUTES) { TASKS_REFUSED_MESSAGE } else { COMMANDS_REFUSED_MESSAGE };
            Err(AgentError::Forbidden(reason.to_owned()))
        }
    }
}

/// Returns whether `caller` may open this kind of stream.
pub(super) fn may_open_stream(caller: Caller, request: &PeerRequest) -> bool {
    match request {
        PeerRequest::PushEvents => !matches!(caller, Caller::Worker(_)),
        // The updates that a worker passes on are signed by their authors. The gateway and the API
        // check each request.
        PeerRequest::Exchange
        | PeerRequest::Sync { .. }
        | PeerRequest::Push
        | PeerRequest::Notify
        | PeerRequest::PullEvents { .. }
        | PeerRequest::Gateway
        | PeerRequest::Artefact { .. }
        | PeerRequest::Api => true,
    }
}

/// Returns whether the caller may download `image`. A worker gets only the images of its own
/// services.
pub(super) fn may_have_image(agent: &AgentContext, image: &str) -> bool {
    let Caller::Worker(node) = agent.caller() else { return true };
    agent.cluster().document().grants.get(&node).is_some_and(|grant| grant.images.contains(image))
}

/// Returns whether the caller may download a blob. A worker gets only the binaries of an upgrade,
/// and the project files and images of its services. Knowing a blob's SHA-256 proves nothing,
/// because the document lists many.
pub(super) async fn may_download(agent: &AgentContext, kind: BlobKind, digest: &str) -> bool {
    let Caller::Worker(worker) = agent.caller() else { return true };
    let document = agent.cluster().document();
    let Some(grant) = document.grants.get(&worker) else { return false };

    match kind {
        BlobKind::Artefact => document.is_upgrade_binary(digest),
        BlobKind::ProjectFile => {
            if grant.manifests.contains(digest) {
                return true;
            }
            for manifest in &grant.manifests {
                let list = PackList::read(agent.project_files(), manifest).await;
                if list.is_some_and(|list| list.packs.contains_key(digest)) {
                    return true;
                }
            }
            false
        }
        BlobKind::ImageFile => {
            for image in &grant.images {
                if agent.images().is_file_of(image, digest).await {
                    return true;
                }
            }
            false
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
