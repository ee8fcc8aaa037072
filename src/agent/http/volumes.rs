//! Volumes of all members.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::request::{CreateVolume, ListOwnVolumes, ListVolumes, RemoveVolume};
use raptor_api::{AgentError, VolumeReport, VolumeRequest};
use raptor_model::{Member, NodeId, Status};
use raptor_planner::services::volumes::app_volumes;
use tokio::time::timeout;

use crate::AgentContext;
use crate::handle::Command;
use crate::http::server::Routes;
use crate::services::volumes;

/// Time limit for another member's volumes. The caller of [`ListVolumes`] must wait longer.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes(routes: Routes) -> Routes {
    routes.json(list_own).json(list).json(create).json(remove)
}

async fn list_own(agent: AgentContext, _: ListOwnVolumes) -> Result<Vec<VolumeReport>, AgentError> {
    let apps = agent.handle().ask(Command::Apps).await?;
    let cluster = agent.handle().ask(Command::Status).await?.cluster_id;
    Ok(volumes::list(agent.volumes_folder(), agent.me(), cluster, &apps).await)
}

/// The volumes of all members. Those of a member that does not answer are known from the apps.
async fn list(agent: AgentContext, _: ListVolumes) -> Result<Vec<VolumeReport>, AgentError> {
    let members = agent.handle().ask(Command::Members).await?;
    let is_alive = |member: &&Member| matches!(member.status, Status::Alive | Status::Suspect);
    let asked = members.iter().filter(is_alive).map(|member| {
        let agent = &agent;
        async move {
            let reports = timeout(LIST_TIMEOUT, agent.call(member.id, &ListOwnVolumes)).await;
            reports.ok().and_then(Result::ok).map(|reports| (member.id, reports))
        }
    });
    let found: BTreeMap<NodeId, Vec<VolumeReport>> =
        join_all(asked).await.into_iter().flatten().collect();
    let name = |node: NodeId| {
        let member = members.iter().find(|member| member.id == node);
        member.map(|member| member.name.clone())
    };
    let apps = agent.handle().ask(Command::Apps).await?;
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
    Ok(all)
}

async fn create(agent: AgentContext, request: CreateVolume) -> Result<(), AgentError> {
    let CreateVolume(volume) = &request;
    match other_member(&agent, volume).await? {
        Some(node) => agent.call(node, &request).await,
        None => volumes::create(agent.volumes_folder(), volume.driver, &volume.name).await,
    }
}

async fn remove(agent: AgentContext, request: RemoveVolume) -> Result<(), AgentError> {
    let RemoveVolume(volume) = &request;
    if let Some(node) = other_member(&agent, volume).await? {
        return agent.call(node, &request).await;
    }
    let apps = agent.handle().ask(Command::Apps).await?;
    volumes::remove(agent.volumes_folder(), volume.driver, &volume.name, agent.me(), &apps).await
}

/// The member that the request names, unless it is this one.
async fn other_member(
    agent: &AgentContext,
    volume: &VolumeRequest,
) -> Result<Option<NodeId>, AgentError> {
    let Some(name) = &volume.node else { return Ok(None) };
    let member = agent.handle().ask(|reply| Command::Find(name.to_string(), reply)).await?;
    Ok((member.id != agent.me()).then_some(member.id))
}

#[cfg(test)]
mod tests {
    use raptor_api::Request;

    use super::*;

    #[test]
    fn caller_outwaits_a_member_whose_engine_hangs() {
        assert!(ListVolumes::TIMEOUT.is_none_or(|limit| limit >= LIST_TIMEOUT * 2));
    }
}
