//! Handles the requests of `raptor top`. Each member measures only itself, so these handlers
//! collect the responses.

use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::usage::{
    ClusterUsage, GetOwnUsage, GetOwnUsageHistory, GetUsage, GetUsageHistory, MemberUsage,
    TaskUsage, UnreachableMember, UsageHistory,
};
use raptor_api::{AgentError, Request};
use raptor_model::Member;
use raptor_sys::clock::wall_clock;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::server::context::AgentContext;
use crate::server::routes::Routes;

/// How long a member may take to respond. This is below the default timeout of a Prometheus scrape,
/// which is 10 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .json(measure)
        .json(history)
        .json(|agent, GetOwnUsage| async move { agent.usage().measure().await })
        .json(
            |agent, request: GetOwnUsageHistory| async move { Ok(agent.usage().history(&request)) },
        )
}

async fn measure(agent: AgentContext, request: GetUsage) -> Result<ClusterUsage, AgentError> {
    let members = match request.node {
        Some(node) => vec![agent.cluster().find_member(node).await?],
        None => agent.cluster().members().await?,
    };
    let calls = members.iter().map(|member| call_in_time(&agent, member, &GetOwnUsage));
    let responses = join_all(calls).await;

    let mut cluster = ClusterUsage {
        at: wall_clock(),
        members: Vec::new(),
        tasks: Vec::new(),
        unreachable: Vec::new(),
    };
    for (member, response) in members.into_iter().zip(responses) {
        let node = member.name;
        let own = match response {
            Ok(own) => own,
            Err(error) => {
                cluster.unreachable.push(UnreachableMember { node, error: error.to_string() });
                continue;
            }
        };

        for task in own.tasks {
            if request.app.as_ref().is_none_or(|app| app == task.id.app()) {
                cluster.tasks.push(TaskUsage {
                    app: task.id.app().to_owned(),
                    service: task.id.service().to_owned(),
                    id: task.id,
                    node: node.clone(),
                    usage: task.usage,
                });
            }
        }
        cluster.members.push(MemberUsage { node, machine: own.machine });
    }
    Ok(cluster)
}

async fn history(
    agent: AgentContext,
    request: GetUsageHistory,
) -> Result<UsageHistory, AgentError> {
    let GetUsageHistory { node, app, since_ms } = request;
    let member = agent.cluster().find_member(node).await?;
    let history = call_in_time(&agent, &member, &GetOwnUsageHistory { app, since_ms }).await?;
    if !history.is_well_formed() {
        return Err(AgentError::Unavailable(format!(
            "{} has sent a malformed history",
            member.name
        )));
    }
    Ok(history)
}

/// Sends a request to `member`.
///
/// # Errors
///
/// Fails if the member is unreachable, rejects the request, or takes longer than
/// [`RESPONSE_TIMEOUT`].
pub(super) async fn call_in_time<R: Request<Response: DeserializeOwned>>(
    agent: &AgentContext,
    member: &Member,
    request: &R,
) -> Result<R::Response, AgentError> {
    match timeout(RESPONSE_TIMEOUT, agent.api().call_member(member.id, request)).await {
        Ok(response) => response,
        Err(_) => Err(AgentError::Unavailable(format!("{} did not respond in time", member.name))),
    }
}
