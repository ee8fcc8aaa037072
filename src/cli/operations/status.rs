//! Collects the cluster's health: the problems of the agent, of the fleet and of the services.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::request::GetFleetPlan;
use raptor_api::{AgentStatus, ApiClient, AppState, AppStatus, ServiceReport};
use raptor_planner::machines::FleetPlan;
use serde::Serialize;
use tokio::time::timeout;

const APPS_TIMEOUT: Duration = Duration::from_secs(3);

/// The status of the agent that answers, with the problems of the services.
#[derive(Debug, Serialize)]
pub struct ClusterStatus {
    #[serde(flatten)]
    pub agent: AgentStatus,
    pub fleet: Option<FleetPlan>,
}

impl ClusterStatus {
    /// Completes the status of the agent behind `client`. What the agent does not answer is left out, because
    /// the status is needed most when something is broken.
    pub async fn read(client: &ApiClient, mut agent: AgentStatus) -> Self {
        let fleet = client.call(&GetFleetPlan).await.ok();
        if let Ok(Ok(apps)) = timeout(APPS_TIMEOUT, client.apps()).await {
            agent.problems.extend(service_problems(&apps));
        }
        Self { agent, fleet }
    }
}

/// What `raptor plan` prints. `services` are the [`service_problems`].
pub fn plan_lines(fleet: &FleetPlan, services: &[String]) -> Vec<String> {
    let mut lines: Vec<String> = fleet.to_string().lines().map(str::to_owned).collect();
    lines.extend_from_slice(services);
    if fleet.actions.is_empty() && fleet.rules.is_empty() {
        lines.push("nothing to do: there are no rules (`raptor scale 3` creates one)".to_owned());
    } else if fleet.is_calm() {
        lines.push("nothing to do".to_owned());
    }
    lines
}

pub fn service_problems(apps: &[AppStatus]) -> Vec<String> {
    let services = apps.iter().flat_map(|app| &app.services);
    let engines: BTreeSet<&String> = services.flat_map(|one| &one.engine_problems).collect();
    let mut problems: Vec<String> = engines.into_iter().cloned().collect();
    for app in apps.iter().filter(|app| !matches!(app.state, AppState::Ready | AppState::Removing))
    {
        if app.state == AppState::Unreachable {
            problems.push(format!("{}: {}", app.app, app.error.as_deref().unwrap_or("unknown")));
        }
        for ServiceReport { service, ready, replicas, note, .. } in &app.services {
            if ready < replicas {
                let why = if note.is_empty() { String::new() } else { format!(": {note}") };
                problems.push(format!("{}/{service}: {ready} of {replicas} ready{why}", app.app));
            }
        }
    }
    for app in apps {
        for service in &app.services {
            for why in &service.unpublished {
                problems.push(format!("{}/{}: {why}", app.app, service.service));
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn app_whose_state_is_unknown_is_a_problem() {
        let app = json!({
            "app": "shop", "revision": "0123456789ab", "desired": "0123456789ab", "state": "unreachable",
            "error": "no answer", "nodes": [], "log": [], "services": [],
        });
        assert_eq!(service_problems(&[serde_json::from_value(app).unwrap()]), ["shop: no answer"]);
    }

    #[test]
    fn engine_that_hangs_is_named_once_although_its_tasks_seem_ready() {
        let hangs = "Docker on web-1: no answer";
        let service = |name: &str| {
            json!({
                "service": name, "ready": 1, "replicas": 1, "kind": "free", "published": [], "note": "",
                "tasks": [], "engine_problems": [hangs],
            })
        };
        let app = json!({
            "app": "shop", "revision": "0123456789ab", "desired": "0123456789ab", "state": "ready",
            "nodes": [], "log": [], "services": [service("web"), service("db")],
        });
        assert_eq!(service_problems(&[serde_json::from_value(app).unwrap()]), [hangs]);
    }
}
