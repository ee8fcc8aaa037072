//! Handles `raptor service run`. The coordinator chooses a member, and that member's progress is
//! relayed to the caller.

use std::time::Duration;

use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt as _};
use raptor_api::one_off::{PlaceRun, RunPlace, RunProgress, RunRequest, RunUpdate, StartRun};
use raptor_api::{AgentError, WriteRequest};
use raptor_model::DataKey;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use tokio::time::timeout;

use crate::server::apps::{RESPONSE_TIMEOUT, other_coordinator, retry_while_unavailable};
use crate::server::context::AgentContext;

/// How often the progress is repeated. A disconnected caller may only be noticed when something is
/// sent to it.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn run(
    agent: AgentContext,
    run: RunRequest,
) -> Result<impl Stream<Item = RunUpdate>, AgentError> {
    let place_request =
        PlaceRun { app: run.command.app.clone(), service: run.command.target.as_str().into() };
    let place = place(agent.clone(), place_request).await?;
    let node = place.node;
    let name = place.name.clone();

    let lines = agent.api().client(node).stream_json_lines(&StartRun { run, place }).await?;
    let reports = unfold(lines, |mut lines| async move {
        let progress = lines.next().await.ok().flatten()?;
        Some((progress, lines))
    });
    Ok(reports.map(move |progress| RunUpdate { node, name: name.clone(), progress }))
}

pub(super) async fn place(agent: AgentContext, request: PlaceRun) -> Result<RunPlace, AgentError> {
    retry_while_unavailable(|| async {
        if let Some(node) = other_coordinator(&agent).await? {
            return agent.api().call_with_timeout(RESPONSE_TIMEOUT, node, &request).await;
        }

        let app = &request.app;
        let place = agent.scheduler().place_one_off_task(&agent.cluster().apps(), &request)?;
        let apps = agent.cluster().apps();
        if !place.volumes.is_empty()
            && let Some(record) = apps.get(app)
        {
            // A volume that has been given an owner in the meantime must keep that owner.
            let is_free = |key: &&DataKey| record.owner_of_data(key).is_none();
            let history = HistoryChangeBuilder { app, record };
            let free = place.volumes.iter().filter(is_free);
            let changes = free.filter_map(|key| history.set_owner(key, place.node)).collect();
            let write = WriteRequest { note: format!("place {app}"), changes };
            agent.cluster().write(write).await?;
        }
        Ok(place)
    })
    .await
}

pub(super) async fn start(
    agent: AgentContext,
    request: StartRun,
) -> Result<impl Stream<Item = RunProgress>, AgentError> {
    let updates = agent.tasks().start_one_off(request).await?;
    Ok(unfold(updates, |mut updates| async move {
        if let Ok(Err(_closed)) = timeout(HEARTBEAT_INTERVAL, updates.changed()).await {
            return None;
        }
        let update = updates.borrow_and_update().clone();
        Some((update, updates))
    }))
}
