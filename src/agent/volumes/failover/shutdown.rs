//! Hands the data of apps with automatic failover to their standbys when this machine shuts down.
//!
//! The member first releases the leases that it holds or grants. If a move then fails, the app waits
//! for its owner, and no failover gives up its last writes.

use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::AgentError;
use raptor_api::request::ListApps;
use raptor_api::snapshots::PlanMoves;
use raptor_model::{AppName, AppRecord, NodeId, ServiceName};
use raptor_planner::services::failover::lease_terms;
use raptor_planner::services::plan::DataMove;
use raptor_planner::services::replication::volume_group;
use raptor_planner::services::status::{ServiceReport, TaskReport, TaskStateSummary};
use raptor_sys::retry::retry_until;
use raptor_sys::sync::lock;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::volumes::VolumeContext;
use crate::volumes::failover::lease_holder::suspend_failover;
use crate::volumes::moves::move_data;

/// How long the tasks keep running before the moves begin. If the whole cluster is shutting down, the
/// standbys learn of that meanwhile, and then reject the data.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// How long the moves may delay a shutdown.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a shutdown waits for the moved services to become ready. This member may be the
/// coordinator that starts them.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long after its start a shutdown is assumed to have been called off.
const SHUTDOWN_DURATION_MAX: Duration = Duration::from_secs(900);

/// Returns whether this machine is shutting down.
pub(crate) fn is_shutting_down(agent: &VolumeContext) -> bool {
    lock(&agent.copies.shutdown_began_at).is_some_and(|at| at.elapsed() < SHUTDOWN_DURATION_MAX)
}

/// Prepares this member for a shutdown, and returns a message about each app whose data it owned.
pub(crate) async fn hand_over(agent: &VolumeContext) -> Vec<String> {
    let began_at = Instant::now();
    *lock(&agent.copies.shutdown_began_at) = Some(began_at);

    let me = agent.cluster.me();
    let apps = agent.cluster.apps();
    let mut handovers = Vec::new();
    let mut released_at = began_at;
    for (app, record) in apps.iter() {
        for (owner, _) in record.possible_grantors() {
            let terms = lease_terms(app, record, owner);
            // The owner learns of a release from the response to its next request.
            if let Some(terms) =
                terms.filter(|terms| terms.grantors.members().any(|node| node == me))
            {
                released_at =
                    released_at.max(began_at + terms.renewal_interval() + Duration::from_secs(1));
            }
        }

        let Some(terms) = lease_terms(app, record, me) else { continue };
        handovers.push(async move {
            let handover = hand_over_app(agent, app, record, terms.grantors.standby);
            match timeout(HANDOVER_TIMEOUT, handover).await {
                Ok(Ok(())) => format!("{app} has moved to its standby"),
                Ok(Err(error)) => format!("{app} stays on this member: {error}"),
                Err(_) => format!("{app} stays on this member: its move takes too long"),
            }
        });
    }

    let outcomes = join_all(handovers).await;
    sleep_until(released_at).await;
    outcomes
}

async fn hand_over_app(
    agent: &VolumeContext,
    app: &AppName,
    record: &AppRecord,
    standby: NodeId,
) -> Result<(), AgentError> {
    let _released = suspend_failover(agent, app).await?;
    sleep(SETTLE_TIME).await;

    let me = agent.cluster.me();
    let group = volume_group(app, record, me);
    let services: Vec<&ServiceName> = group.iter().flat_map(|group| group.services()).collect();

    // All moves are planned first, so that a known obstacle does not split the app.
    let mut moves: Vec<DataMove> = Vec::new();
    for service in &services {
        let request =
            PlanMoves::Service { app: app.clone(), service: (*service).clone(), target: standby };
        let plan = agent.api.call(me, &request).await?;
        if let Some(reason) = plan.staying.into_values().next() {
            return Err(AgentError::Conflict(reason));
        }
        for planned in plan.moves {
            if planned.source == me && !moves.contains(&planned) {
                moves.push(planned);
            }
        }
    }
    for planned in moves {
        move_data(agent.clone(), planned).await?;
    }

    let name = agent.cluster.find_member(standby.to_string()).await?.name;
    let has_arrived = |report: &ServiceReport| {
        let is_ready = |task: &TaskReport| {
            task.node.as_ref() == Some(&name) && task.state == TaskStateSummary::Ready
        };
        report.job.is_some() || !report.wants_tasks() || report.tasks.iter().any(is_ready)
    };
    let are_ready = || async {
        let statuses = agent.api.call(me, &ListApps).await.ok()?;
        let status = statuses.into_iter().find(|status| status.app == *app)?;
        let mut reports =
            status.services.iter().filter(|report| services.contains(&&report.service));
        reports.all(has_arrived).then_some(())
    };
    retry_until(START_TIMEOUT, POLL_INTERVAL, are_ready).await;
    Ok(())
}
