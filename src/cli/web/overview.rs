//! Computes the web UI's overview: a one-sentence summary, and the problems and warnings of
//! `raptor status`.

use raptor_api::{AgentStatus, ModuleHealth};
use raptor_client::status::plan_lines;
use raptor_model::Problem;
use raptor_planner::machines::{BlockReason, FleetPlan};
use raptor_planner::problems::cluster_problems;
use raptor_planner::services::status::{AppState, AppStatus, ServiceReport};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct Overview {
    /// The message of the worst problem, or else one sentence about the members and the apps.
    summary: String,
    apps: Readiness,
    /// How many tasks are ready, or `None` while the state of an app is unknown.
    tasks: Option<Readiness>,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    plan: Vec<String>,
    paused: bool,
    modules: Vec<ModuleHealth>,
}

/// How many apps or tasks are ready, out of the number that should be.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Readiness {
    ready: usize,
    wanted: usize,
}

impl Overview {
    pub fn new(status: &AgentStatus, fleet: &FleetPlan, apps: &[AppStatus]) -> Self {
        let all = cluster_problems(&status.name, &status.details, Some(fleet), Some(apps));
        let (warnings, problems): (Vec<_>, Vec<_>) = all.into_iter().partition(Problem::is_warning);
        Self {
            summary: match problems.first() {
                Some(worst) => worst.message.clone(),
                None => healthy_summary(status, apps),
            },
            apps: Readiness {
                ready: apps.iter().filter(|app| is_ready(app)).count(),
                wanted: apps.len(),
            },
            tasks: task_readiness(apps),
            problems,
            warnings,
            plan: plan_lines(fleet),
            paused: fleet.waits.iter().any(|wait| wait.why == BlockReason::Paused),
            modules: status.modules.clone(),
        }
    }
}

fn healthy_summary(status: &AgentStatus, apps: &[AppStatus]) -> String {
    let members = match status.members.alive {
        1 => "1 member is running".to_owned(),
        count => format!("{count} members are running"),
    };
    match apps.iter().filter(|app| is_ready(app)).count() {
        _ if apps.is_empty() => format!("{members}."),
        1 => format!("{members}, and 1 app is ready."),
        count => format!("{members}, and {count} apps are ready."),
    }
}

fn is_ready(app: &AppStatus) -> bool {
    match app.state {
        // The last good revision runs, and `raptor status` finds no problem.
        AppState::RolledBack => app.services.iter().all(ServiceReport::is_ready),
        state => state == AppState::Ready,
    }
}

/// Counts the ready tasks against the desired replicas, because a dead member reports no tasks.
/// Ignores jobs.
fn task_readiness(apps: &[AppStatus]) -> Option<Readiness> {
    let mut readiness = Readiness::default();
    for service in apps.iter().flat_map(|app| &app.services).filter(|service| service.job.is_none())
    {
        let wanted = service.desired_replicas()? as usize;
        readiness.wanted += wanted;
        readiness.ready += service.serving_count().min(wanted);
    }
    Some(readiness)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use raptor_client::testing::status;

    #[test]
    fn overview_has_the_problems_apart_from_the_warnings() {
        let service = json!({
            "service": "web", "ready": 0, "replicas": 2, "kind": "free", "published": [], "note": "",
            "tasks": [],
        });
        let app = json!({
            "app": "shop", "revision": "0123456789ab", "desired": "0123456789ab", "state": "degraded",
            "nodes": [], "log": [], "services": [service],
        });
        let rule = json!({"rule": "default", "alive": 1, "coming": 0, "min": 1, "note": ""});
        let fleet =
            json!({"rules": [rule], "actions": [], "waits": [{"code": "paused", "message": ""}]});
        let fleet = serde_json::from_value(fleet).unwrap();
        let overview = Overview::new(&status(), &fleet, &[serde_json::from_value(app).unwrap()]);
        assert_eq!(overview.summary, "shop/web is down: its tasks are not ready yet");
        assert_eq!(overview.tasks, Some(Readiness { ready: 0, wanted: 2 }));
        assert_eq!(overview.problems[0].command.as_deref(), Some("service inspect shop/web"));
        assert_eq!(overview.warnings[0].command.as_deref(), Some("config set fleet.paused false"));
        assert!(overview.paused);
    }
}
