//! Collects the cluster's health: the problems of the members, of the fleet and of the services.

use raptor_api::request::GetFleetPlan;
use raptor_api::{AgentStatus, ApiClient};
use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_planner::machines::FleetPlan;
use raptor_planner::problems::cluster_problems;
use raptor_planner::services::status::AppStatus;
use serde::Serialize;
use tokio::time::timeout;

/// The status of the connected agent, extended with the problems of the whole cluster.
#[derive(Debug, Serialize)]
pub struct ClusterStatus {
    /// The agent's status, whose problems cover the whole cluster.
    #[serde(flatten)]
    pub agent: AgentStatus,
    /// What the cluster plans to do about its machines, or `None` if that is unknown.
    pub fleet: Option<FleetPlan>,
}

impl ClusterStatus {
    /// Combines the agent's own problems with those of `fleet` and `apps`, which are `None` if they
    /// are unknown.
    pub fn new(
        mut agent: AgentStatus,
        fleet: Option<FleetPlan>,
        apps: Option<&[AppStatus]>,
    ) -> Self {
        let problems = cluster_problems(&agent.name, &agent.details, fleet.as_ref(), apps);
        agent.set_problems(problems);
        Self { agent, fleet }
    }

    /// Requests the fleet plan and the apps, and adds their problems to the status of `agent`.
    ///
    /// A failed request is not an error, because the status is needed most when something is
    /// broken.
    pub async fn read(client: &ApiClient, agent: AgentStatus) -> Self {
        let (fleet, apps) = tokio::join!(
            timeout(MEMBER_RESPONSE_TIMEOUT, client.call(&GetFleetPlan)),
            timeout(MEMBER_RESPONSE_TIMEOUT, client.apps())
        );
        let apps = apps.ok().and_then(Result::ok);
        Self::new(agent, fleet.ok().and_then(Result::ok), apps.as_deref())
    }
}

/// Returns the lines that `raptor plan` prints about the machines.
pub fn plan_lines(fleet: &FleetPlan) -> Vec<String> {
    let mut lines: Vec<String> = fleet.to_string().lines().map(str::to_owned).collect();
    if fleet.actions.is_empty() && fleet.rules.is_empty() {
        lines.push("nothing to do: there are no rules (`raptor scale 3` creates one)".to_owned());
    } else if fleet.is_idle() {
        lines.push("nothing to do".to_owned());
    }
    lines
}
