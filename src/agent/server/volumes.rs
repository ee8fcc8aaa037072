//! Handles the requests that list, create and remove volumes on any member.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use raptor_api::error::format_error_chain;
use raptor_api::request::{
    CreateVolume, ListOwnVolumes, ListVolumes, RemoveOwnVolume, RemoveVolume,
};
use raptor_api::{AgentError, VolumeDriver, VolumeReport, VolumeRequest, WriteRequest};
use raptor_model::host_directory::is_valid_host_directory;
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use raptor_model::{EventKind, MachineAccess, Member, NodeId, Status};
use raptor_planner::machines::ADOPTED_COMPUTE_TYPE;
use raptor_planner::services::history_changes::DeletedVolume;
use raptor_planner::services::volumes::app_volumes;
use raptor_sys::task::spawn;
use tokio::time::timeout;

use crate::cluster::observations::FleetObservation;
use crate::server::routes::Routes;
use crate::volumes::local::OwnVolumes;
use crate::volumes::{VolumeContext, kept, survey};

pub(super) fn routes(routes: Routes<VolumeContext>) -> Routes<VolumeContext> {
    routes
        .json(survey::survey_all_members)
        .json(survey::take_inventory)
        .json(list_own)
        .json(list)
        .json(create)
        .json(remove)
        .json(remove_own)
}

async fn list_own(
    agent: VolumeContext,
    _: ListOwnVolumes,
) -> Result<Vec<VolumeReport>, AgentError> {
    let cluster = agent.cluster.id();
    Ok(OwnVolumes::of(&agent).list(cluster).await)
}

/// Lists the volumes of all members. The volumes of an unreachable member are taken from the apps'
/// records.
async fn list(agent: VolumeContext, _: ListVolumes) -> Result<Vec<VolumeReport>, AgentError> {
    let members = agent.cluster.members().await?;
    let is_alive = |member: &&Member| matches!(member.status, Status::Alive | Status::Suspect);
    let requests = members.iter().filter(is_alive).map(|member| {
        let agent = &agent;
        async move {
            let reports =
                timeout(MEMBER_QUERY_TIMEOUT, agent.api.call(member.id, &ListOwnVolumes)).await;
            reports.ok().and_then(Result::ok).map(|reports| (member.id, reports))
        }
    });
    let found: BTreeMap<NodeId, Vec<VolumeReport>> =
        join_all(requests).await.into_iter().flatten().collect();

    let name = |node: NodeId| {
        let member = members.iter().find(|member| member.id == node);
        member.map(|member| member.name.clone())
    };
    let apps = agent.cluster.apps_with_removed();
    let unreachable_report = |node: NodeId, volume: VolumeReport| {
        let error =
            if name(node).is_some() { "its member is unreachable" } else { "its member is gone" };
        VolumeReport { node: name(node), error: Some(error.to_owned()), ..volume }
    };

    let mut all = Vec::new();
    for member in members.iter().filter(|member| !found.contains_key(&member.id)) {
        all.push(unreachable_report(member.id, VolumeReport::named("", VolumeDriver::Docker)));
    }
    for volume in app_volumes(&apps) {
        let Some(node) = volume.node.filter(|node| !found.contains_key(node)) else { continue };
        // The volume of a global service is omitted once its member is gone, because nothing waits
        // for it.
        if name(node).is_some() || !volume.ownership_keys.is_empty() {
            let named = VolumeReport {
                is_original: volume.is_original,
                ..VolumeReport::named(&volume.name, VolumeDriver::of(&volume))
            };
            all.push(unreachable_report(node, VolumeReport { apps: vec![volume.app], ..named }));
        }
    }

    let grants = Arc::clone(&agent.cluster.document().grants);
    let placed = app_volumes(&apps);
    for (node, mut reports) in found {
        if grants.contains_key(&node) {
            // `volume rm` goes to the member that is listed, so a worker must not claim another
            // member's volume.
            reports.retain(|report| {
                let mut users =
                    placed.iter().filter(|volume| volume.name == report.name).peekable();
                users.peek().is_none() || users.any(|volume| volume.node == Some(node))
            });
        }
        let node = name(node);
        all.extend(reports.into_iter().map(|report| VolumeReport { node: node.clone(), ..report }));
    }

    let is_owner = |report: &VolumeReport| {
        let mut owners = apps.values().filter_map(|app| app.owners.get(report.name.as_str()));
        owners.any(|owner| name(*owner) == report.node)
    };
    Ok(sort_and_deduplicate(all, is_owner))
}

/// Sorts the volumes, and lists a volume of a shared Docker engine only once. The entry that is
/// kept belongs to a member whose apps use the volume, or else to the member that owned it last.
fn sort_and_deduplicate(
    mut all: Vec<VolumeReport>,
    is_owner: impl Fn(&VolumeReport) -> bool,
) -> Vec<VolumeReport> {
    all.sort_by_cached_key(|report| {
        let preference = (report.apps.is_empty(), !is_owner(report), report.node.clone());
        (report.name.clone(), report.engine.clone(), preference)
    });
    all.dedup_by(|report, kept| {
        report.engine.is_some() && report.engine == kept.engine && report.name == kept.name
    });
    all.sort_by(|left, right| (&left.name, &left.node).cmp(&(&right.name, &right.node)));
    all
}

async fn create(agent: VolumeContext, request: CreateVolume) -> Result<(), AgentError> {
    let CreateVolume(volume) = &request;
    match other_member(&agent, volume).await? {
        Some(node) => agent.api.call(node, &request).await,
        None if is_valid_host_directory(&volume.name) => {
            accept_original(&agent, &volume.name).await
        }
        None => OwnVolumes::of(&agent).create(volume.driver, &volume.name).await,
    }
}

/// Accepts the directory at `path` as it is, if an app that may run on this member has data there.
async fn accept_original(agent: &VolumeContext, path: &str) -> Result<(), AgentError> {
    if app_volumes(&agent.cluster.apps()).iter().all(|volume| volume.name != path) {
        return Err(AgentError::NotFound(format!("no app writes to {path}")));
    }
    let accepted = agent.data_guard.accept_original(path).await;
    accepted.map_err(|error| AgentError::Unavailable(format_error_chain(&error)))
}

async fn remove(agent: VolumeContext, request: RemoveVolume) -> Result<(), AgentError> {
    // The record must follow the deletion, even if the client disconnects.
    let removal = spawn(async move {
        let RemoveVolume(volume) = request;
        let node = other_member(&agent, &volume).await?.unwrap_or(agent.cluster.me());
        let name = volume.name.clone();
        if volume.driver == VolumeDriver::Docker {
            check_unused_on_engine(&agent, &name, node).await?;
        }
        agent.api.call(node, &RemoveOwnVolume(volume)).await?;
        record_removal(&agent, &name, node).await
    });
    removal.await.map_err(|error| AgentError::Bug(error.to_string()))?
}

/// Fails if an app uses the Docker volume `name` on another member that shares the engine of
/// `node`.
async fn check_unused_on_engine(
    agent: &VolumeContext,
    name: &str,
    node: NodeId,
) -> Result<(), AgentError> {
    let fleet = agent.cluster.observe_fleet().await?;
    // A container or a virtual machine shares its host, but has its own Docker engine.
    let has_own_engine = |member: NodeId| {
        fleet.machines.values().any(|machine| {
            let is_local = matches!(machine.access, Some(MachineAccess::Local { .. }));
            machine.node == Some(member)
                && !is_local
                && machine.compute_type != ADOPTED_COMPUTE_TYPE
        })
    };

    let apps = agent.cluster.apps();
    for volume in app_volumes(&apps) {
        let Some(owner) = volume.node.filter(|owner| *owner != node) else { continue };
        let shares_engine = fleet.host_groups.are_on_same_host(owner, node)
            && !has_own_engine(owner)
            && !has_own_engine(node);
        if volume.name == name && volume.is_docker_volume && shares_engine {
            let member = member_name(&fleet, owner);
            return Err(AgentError::Conflict(format!(
                "the volume {name} is used by {app} on {member}, which runs on the same Docker engine; remove \
                 the app first with `raptor service rm {app}`",
                app = volume.app
            )));
        }
    }
    Ok(())
}

async fn remove_own(agent: VolumeContext, request: RemoveOwnVolume) -> Result<(), AgentError> {
    let RemoveOwnVolume(volume) = request;
    let _app_locks = kept::lock_apps_of(&agent, &volume.name).await;
    OwnVolumes::of(&agent).remove(volume.driver, &volume.name).await
}

async fn record_removal(agent: &VolumeContext, name: &str, node: NodeId) -> Result<(), AgentError> {
    let fleet = agent.cluster.observe_fleet().await?;
    let member = member_name(&fleet, node);
    let summary = format!("deleted the volume {name} on {member}");
    agent.journal.record_agent_action(EventKind::Volume, name, summary.clone(), None);

    let apps = agent.cluster.apps_with_removed();
    let changes =
        DeletedVolume { name, node, had_files: true }.document_changes(&apps, &fleet.machines);
    if changes.is_empty() {
        return Ok(());
    }
    agent.cluster.write(WriteRequest { note: summary, changes }).await
}

fn member_name(fleet: &FleetObservation, node: NodeId) -> String {
    fleet.members.get(&node).map_or_else(|| node.short(), |member| member.name.to_string())
}

/// Returns the member that `volume` names, or `None` if it names this member or no member.
async fn other_member(
    agent: &VolumeContext,
    volume: &VolumeRequest,
) -> Result<Option<NodeId>, AgentError> {
    let Some(name) = &volume.node else { return Ok(None) };
    let member = agent.cluster.find_member(name.to_string()).await?;
    if member.id == agent.cluster.me() { Ok(None) } else { Ok(Some(member.id)) }
}

#[cfg(test)]
mod tests {

    use raptor_api::Request as _;

    use super::*;

    #[test]
    fn every_copy_is_listed_and_that_of_a_shared_engine_once() {
        let copy = |node: &str, engine: &str, apps: &[&str]| VolumeReport {
            node: Some(node.parse().unwrap()),
            engine: Some(engine.to_owned()),
            apps: apps.iter().map(|app| (*app).into()).collect(),
            ..VolumeReport::named("shop_db", VolumeDriver::Docker)
        };
        let used = copy("b", "one", &["shop"]);
        let fork = copy("c", "other", &[]);
        assert_eq!(
            sort_and_deduplicate(vec![copy("a", "one", &[]), fork.clone(), used.clone()], |_| {
                false
            }),
            [used, fork]
        );
    }

    #[test]
    fn caller_outwaits_a_member_whose_engine_hangs() {
        assert!(ListVolumes::TIMEOUT.is_none_or(|limit| limit >= MEMBER_QUERY_TIMEOUT * 2));
    }
}
