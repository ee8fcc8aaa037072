//! Makes a member that is being removed reject new data, and confirm that it has none
//! (`docs/internals/fleet.md`).
//!
//! A move, a recovery and a first placement all pass through the member that gets the data. That
//! member therefore decides whether the data or its own removal came first, even if the members'
//! documents differ.

use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::RejectData;
use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_model::{NodeId, ServiceSpec, Status, TaskId, TaskPhase};
use raptor_planner::services::volumes::app_data_locations;
use tokio::time::timeout;

use crate::volumes::VolumeContext;
use crate::volumes::failover::shutdown::is_shutting_down;

/// How long a leaving member rejects new data. The rejection expires, so that a killed command
/// leaves nothing behind.
pub(crate) const REJECTION_DURATION: Duration = Duration::from_secs(60);

/// Makes the leaving member `node` reject new data for [`REJECTION_DURATION`], and confirms that it
/// has none.
///
/// # Errors
///
/// Returns a conflict if services have data on `node`. Also fails if `node` is alive, but does not
/// confirm.
pub(crate) async fn reject_data(agent: &VolumeContext, node: NodeId) -> Result<(), AgentError> {
    // This comes first, because the tasks of an owner must still be able to restart.
    check_has_no_data(agent, node).await?;

    if node == agent.cluster.me() {
        agent.tasks.gates.reject_data_for(REJECTION_DURATION);
    } else {
        let request = RejectData { node };
        let response =
            timeout(MEMBER_RESPONSE_TIMEOUT, agent.api.call_member(node, &request)).await;
        match response {
            Ok(Ok(())) => {}
            Ok(Err(objection @ AgentError::Conflict(_))) => return Err(objection),
            Ok(Err(error)) => check_is_unreachable(agent, node, &error.to_string()).await?,
            Err(_) => check_is_unreachable(agent, node, "the request timed out").await?,
        }
    }

    // Data may have arrived just before the rejection began.
    check_has_no_data(agent, node).await
}

/// Fails if `node` is alive, after a request to it has failed with `cause`. A live member must
/// confirm itself that it has no data, whereas the removal plan decides about an unreachable
/// member.
async fn check_is_unreachable(
    agent: &VolumeContext,
    node: NodeId,
    cause: &str,
) -> Result<(), AgentError> {
    let members = agent.cluster.members().await?;
    match members.iter().find(|member| member.id == node && member.status == Status::Alive) {
        Some(member) => Err(AgentError::Unavailable(format!(
            "{} has not confirmed that it has no data: {cause}",
            member.name
        ))),
        None => Ok(()),
    }
}

/// Fails while this member must not become the owner of new data.
pub(super) fn check_may_become_owner(agent: &VolumeContext) -> Result<(), AgentError> {
    if is_shutting_down(agent) {
        return Err(AgentError::Conflict("the target is shutting down".to_owned()));
    }
    check_accepts_data(agent)
}

/// Fails while this member rejects new data because it is being removed.
pub(super) fn check_accepts_data(agent: &VolumeContext) -> Result<(), AgentError> {
    if agent.tasks.gates.rejects_data_until().is_some() {
        let reason =
            "the target is being removed from the cluster; if it stays, try again in a minute";
        return Err(AgentError::Conflict(reason.to_owned()));
    }
    Ok(())
}

/// Fails with a conflict if `node` owns data of an app, or if it is this member and runs a task
/// that writes to a volume.
async fn check_has_no_data(agent: &VolumeContext, node: NodeId) -> Result<(), AgentError> {
    let apps = agent.cluster.apps_with_removed();
    let mut data = apps
        .iter()
        .flat_map(|(app, record)| app_data_locations(app, record))
        .find(|(owner, _)| *owner == node)
        .map(|(_, name)| name);
    if data.is_none() && node == agent.cluster.me() {
        data = running_writer(agent).map(|task| format!("the data of {task}"));
    }
    let Some(data) = data else { return Ok(()) };

    let member = agent.cluster.find_member(node.to_string()).await;
    let name = member.map_or_else(|_| node.short(), |member| member.name.to_string());
    Err(AgentError::Conflict(format!("{data} has arrived on {name} meanwhile")))
}

/// Finds a task that writes to a volume. The order to start it can arrive before the record of its
/// owner.
fn running_writer(agent: &VolumeContext) -> Option<TaskId> {
    let own = agent.tasks.own.borrow();
    let (id, _) = own.tasks.iter().find(|(id, task)| {
        !id.is_one_off()
            && matches!(task.phase(), Some(TaskPhase::Starting | TaskPhase::Running))
            && task.service().is_some_and(ServiceSpec::has_recoverable_data)
    })?;
    Some(id.clone())
}
