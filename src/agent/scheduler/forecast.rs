//! Collects what the planners need for `raptor plan --without`. This runs on the coordinator.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use raptor_api::AgentError;
use raptor_api::fleet::{FailureForecast, PlanWithout};
use raptor_model::snapshot::RepositoryReport;
use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_model::{NodeId, Purpose};
use raptor_planner::machines::FleetView;
use raptor_planner::machines::fleet::forecast::forecast_machines_without;
use raptor_planner::services::plan::MemberViews;
use raptor_planner::services::plan::forecast::{AppForecast, AssumedFailure};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::scheduler::handle::SchedulerHandle;
use crate::scheduler::member_link::MemberLink;

/// The parts of the agent that a forecast uses.
#[derive(Clone)]
pub(crate) struct ForecastContext {
    pub(crate) cluster: Cluster,
    pub(crate) scheduler: SchedulerHandle,
    pub(crate) link: Arc<dyn MemberLink>,
}

/// Predicts what would happen to the machines and the apps if the members in `request` failed.
pub(crate) async fn forecast(
    agent: &ForecastContext,
    view: FleetView,
    request: &PlanWithout,
) -> Result<FailureForecast, AgentError> {
    if let Some(reason) = &view.not_synced {
        return Err(AgentError::Unavailable(reason.clone()));
    }

    // A member that is already down may have left its last copy on one of the named members.
    let mut dead = view.host_groups.with_guests(request.members.iter().copied());
    let down = view.members.iter().filter(|(_, member)| view.is_missing(member));
    dead.extend(down.map(|(node, _)| *node));

    let without =
        dead.iter().filter_map(|node| Some(view.members.get(node)?.name.clone())).collect();
    let apps = apps_without(agent, &dead).await?;
    Ok(FailureForecast { without, machines: forecast_machines_without(view, &dead), apps })
}

async fn apps_without(
    agent: &ForecastContext,
    dead: &BTreeSet<NodeId>,
) -> Result<AppForecast, AgentError> {
    let records = agent.cluster.apps_with_removed();
    if records.is_empty() {
        return Ok(AppForecast::default());
    }

    let planned = agent.scheduler.last_plan_input()?;
    let (views, members) = planned.as_ref();
    if records.iter().any(|(app, record)| !record.is_removed() && !views.contains_key(app)) {
        return Err(AgentError::Unavailable(
            "the coordinator has not planned all apps yet".to_owned(),
        ));
    }

    // The coordinator is idle if only the data of removed apps is left.
    let members = if members.is_empty() {
        &agent.link.membership().await?.assumed_member_views()
    } else {
        members
    };
    let repositories = surviving_repositories(agent, members, dead).await?;

    let reports = agent.scheduler.reports.borrow().clone().unwrap_or_default();
    let copies =
        reports.by_app.iter().map(|(app, report)| (app, report.volumes.as_slice())).collect();
    Ok(AssumedFailure {
        dead,
        members,
        views,
        records: &records,
        copies,
        repositories: &repositories,
    }
    .forecast())
}

/// Asks each reachable full member that is not among `dead` for its snapshot repositories.
async fn surviving_repositories(
    agent: &ForecastContext,
    members: &MemberViews,
    dead: &BTreeSet<NodeId>,
) -> Result<Vec<RepositoryReport>, AgentError> {
    let mut requests = Vec::new();
    for (node, member) in members {
        if member.is_alive && member.role.may(Purpose::KeepSnapshots) && !dead.contains(node) {
            requests.push(async move {
                let late =
                    |_| AgentError::Unavailable(format!("{} did not list its copies", member.name));
                timeout(MEMBER_RESPONSE_TIMEOUT, agent.link.next_report(*node, 0))
                    .await
                    .map_err(late)?
            });
        }
    }

    let reports = try_join_all(requests).await?;
    Ok(reports.into_iter().flat_map(|report| report.copies.repositories).collect())
}
