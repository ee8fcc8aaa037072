//! The first page: one sentence, and the problems and warnings of `raptor status`. Pure.

use raptor_api::problems::cluster_problems;
use raptor_api::{AgentStatus, AppState, AppStatus, ModuleHealth, ServiceReport};
use raptor_client::status::plan_lines;
use raptor_model::Problem;
use raptor_planner::machines::{BlockReason, FleetPlan};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct Overview {
    summary: String,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    plan: Vec<String>,
    paused: bool,
    modules: Vec<ModuleHealth>,
}

impl Overview {
    pub fn new(status: &AgentStatus, fleet: &FleetPlan, apps: &[AppStatus]) -> Self {
        let all = cluster_problems(status, Some(fleet), Some(apps));
        let (warnings, problems) = all.into_iter().partition(Problem::is_warning);
        Self {
            summary: summary(status, apps),
            problems,
            warnings,
            plan: plan_lines(fleet),
            paused: fleet.waits.iter().any(|wait| wait.why == BlockReason::Paused),
            modules: status.modules.clone(),
        }
    }
}

fn summary(status: &AgentStatus, apps: &[AppStatus]) -> String {
    let count = |part: usize, all: usize, noun: &str, [one, many]: [&str; 2]| {
        let plural = if all == 1 { "" } else { "s" };
        format!("{part} of {all} {noun}{plural} {}", if part == 1 || all == 1 { one } else { many })
    };
    let members = count(status.members.alive, status.members.all, "member", ["answers", "answer"]);
    if apps.is_empty() {
        return format!("{members}.");
    }
    // The last good revision of an app that was rolled back runs, and `raptor status` finds no problem.
    let is_ready = |app: &&AppStatus| match app.state {
        AppState::RolledBack => app.services.iter().all(ServiceReport::is_ready),
        state => state == AppState::Ready,
    };
    let ready = apps.iter().filter(is_ready).count();
    format!("{members}, and {} ready.", count(ready, apps.len(), "app", ["is", "are"]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use raptor_client::testing::status;

    #[test]
    fn overview_has_the_problems_apart_from_the_warnings() {
        let service = json!({
            "service": "web", "ready": 1, "replicas": 2, "kind": "free", "published": [], "note": "",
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
        assert_eq!(overview.summary, "1 of 1 member answers, and 0 of 1 app is ready.");
        assert_eq!(overview.problems[0].command.as_deref(), Some("service inspect shop/web"));
        assert_eq!(overview.warnings[0].command.as_deref(), Some("config set fleet.paused false"));
        assert!(overview.paused);
    }
}
