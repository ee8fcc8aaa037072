//! Stops the tasks that use volumes which are about to be replaced.

use std::time::Duration;

use raptor_api::AgentError;
use raptor_model::TaskId;
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::member_report::TaskAction;
use raptor_planner::services::volumes::AppVolume;
use tokio::time::timeout;

use crate::tasks::known_task::OwnTasks;
use crate::volumes::VolumeContext;

/// How long a restore waits for tasks to stop. This is longer than any usual `stop_grace_period`.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns this member's tasks of the services that use the volumes in `uses`.
pub(crate) fn tasks_using_volumes(agent: &VolumeContext, uses: &[AppVolume]) -> Vec<TaskId> {
    let is_user = |id: &&TaskId| {
        let service = owning_service(id.service());
        uses.iter().any(|volume| {
            volume.app == *id.app() && volume.services.iter().any(|name| name == &service)
        })
    };
    agent.tasks.own.borrow().tasks.keys().filter(is_user).cloned().collect()
}

/// Stops this member's tasks that use the volumes in `uses`, and waits until they are gone. The
/// coordinator orders new tasks at once, which wait at the app's closed gate.
pub(crate) async fn stop_tasks(
    agent: &VolumeContext,
    uses: &[AppVolume],
) -> Result<(), AgentError> {
    let mut own = agent.tasks.own.subscribe();
    let tasks = tasks_using_volumes(agent, uses);
    if tasks.is_empty() {
        return Ok(());
    }

    let stop = async {
        agent
            .tasks
            .perform_own_actions(
                tasks.iter().cloned().map(|task| TaskAction::Stop { task }).collect(),
            )
            .await?;
        let are_gone = |own: &OwnTasks| tasks.iter().all(|id| !own.tasks.contains_key(id));
        own.wait_for(are_gone).await.map(drop).map_err(|_| AgentError::stopping())
    };
    let late = |_| Err(AgentError::Unavailable("the tasks that use it do not stop".to_owned()));
    timeout(STOP_TIMEOUT, stop).await.unwrap_or_else(late)
}
