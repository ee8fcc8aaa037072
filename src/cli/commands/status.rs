//! `raptor status`

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use clap::Args;
use raptor_api::request::GetFleetPlan;
use raptor_api::{AgentStatus, AppState, AppStatus, ServiceReport};
use raptor_model::Timestamp;
use tokio::time::timeout;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::table::printable;
use crate::cli::output::{Table, duration, print, print_json};

/// How long to wait for the state of the services.
const APPS_TIMEOUT: Duration = Duration::from_secs(3);

/// Show the cluster's health and problems
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor status
  raptor status --connect root@10.0.0.7 -o json")]
pub struct StatusArguments {}

/// Prints the status of the agent that answers.
///
/// # Errors
/// No agent answers.
pub async fn run(globals: &GlobalOptions) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let (mut status, plan) = (connection.status, connection.client.call(&GetFleetPlan).await.ok());
    let apps = timeout(APPS_TIMEOUT, connection.client.apps()).await;
    status.problems.extend(service_problems(&apps.ok().and_then(Result::ok).unwrap_or_default()));
    if globals.format.is_json() {
        let mut value = serde_json::to_value(&status)
            .map_err(|error| CliError::bug(format!("the status has no JSON form: {error}")))?;
        value["fleet"] = serde_json::json!(plan);
        print_json(&value)?;
    } else {
        let plan = plan.unwrap_or_default();
        print(&text(&status, SystemTime::now().into(), plan.is_settled()))?;
        for line in plan.to_string().lines() {
            print(&format!("{}\n", printable(line)))?;
        }
    }
    Ok(ExitStatus::DONE)
}

/// The services that do not run as they should.
pub fn service_problems(apps: &[AppStatus]) -> Vec<String> {
    let mut problems = Vec::new();
    for app in apps.iter().filter(|app| !matches!(app.state, AppState::Ready | AppState::Removing))
    {
        let lacking = app.services.iter().filter(|service| service.ready < service.replicas);
        problems.extend(lacking.map(|ServiceReport { service, ready, replicas, note, .. }| {
            let why = if note.is_empty() { String::new() } else { format!(": {note}") };
            format!("{}/{service}: {ready} of {replicas} ready{why}", app.app)
        }));
    }
    let services = apps.iter().flat_map(|app| app.services.iter().map(move |it| (&app.app, it)));
    let closed = services.flat_map(|(app, service)| {
        service.unpublished.iter().map(move |why| format!("{app}/{}: {why}", service.service))
    });
    problems.extend(closed);
    problems
}

/// The status for people. `is_settled` is true if the fleet needs no changes.
pub fn text(status: &AgentStatus, now: Timestamp, is_settled: bool) -> String {
    let endpoints: Vec<String> = status.endpoints.iter().map(ToString::to_string).collect();
    let up = duration::show(now.since(status.started_at));
    let before =
        if status.is_after_crash { " (the previous one was killed or crashed)" } else { "" };
    let mut text = String::new();
    let rows = [
        ("cluster", format!("{} ({})", status.cluster, status.cluster_id)),
        ("node", format!("{} ({}, {})", status.name, status.node.short(), status.node.address())),
        (
            "agent",
            format!("raptor {}, process {}, up {up}{before}", printable(&status.build), status.pid),
        ),
        ("listens", endpoints.join(", ")),
        ("interface", printable(&status.interface)),
        ("names", printable(&status.names)),
        ("document", format!("{} updates", status.document_updates)),
    ];
    let confined = ("confined", printable(&status.confinement));
    let confined = (!status.confinement.is_empty()).then_some(confined);
    for (key, value) in rows.into_iter().chain(confined) {
        let _ = writeln!(text, "{key:9} {value}");
    }
    text.push('\n');
    if status.links.is_empty() {
        text.push_str("no links to other members\n");
    } else {
        text.push_str(&links(status));
    }
    text.push('\n');
    if status.problems.is_empty() && is_settled {
        text.push_str("no problems\n");
    }
    for problem in &status.problems {
        let _ = writeln!(text, "problem: {}", printable(problem));
    }
    text
}

fn links(status: &AgentStatus) -> String {
    let mut table = Table::new(["Link", "Endpoint", "RTT"]);
    for link in &status.links {
        table.push([
            link.name.as_ref().map_or_else(|| link.node.short(), ToString::to_string),
            link.endpoint.to_string(),
            link.rtt_ms.map(|rtt| format!("{rtt:.1} ms")).unwrap_or_default(),
        ]);
    }
    table.render()
}
