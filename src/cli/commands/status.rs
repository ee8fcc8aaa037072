//! `raptor status`, `members` and `plan`: what holds, and what the cluster does about the rest.

use std::fmt::Write as _;
use std::rc::Rc;

use clap::Args;
use raptor_api::AgentStatus;
use raptor_api::request::{GetFleetPlan, Rejoin};
use raptor_model::Timestamp;
use raptor_planner::machines::FleetPlan;
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::connect::reconnect_members::introduce;
use crate::cli::connect::{Connection, agent};
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::notes;
use crate::cli::operations::status::{ClusterStatus, plan_lines, service_problems};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::members::Members;
use crate::cli::output::{self, Report, Table, Text, printable};

/// Show the cluster's health and problems
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor status
  raptor status --connect root@10.0.0.7 -o json")]
pub struct StatusArguments {}

impl Report for ClusterStatus {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        let plan = self.fleet.clone().unwrap_or_default();
        text.push(agent_text(&self.agent, wall_clock(), plan.is_settled()));
        for line in plan.to_string().lines() {
            text.line(printable(line));
        }
    }
}

pub async fn status(globals: &GlobalOptions, _: StatusArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let reading = ClusterStatus::read(&connection.client, connection.status.clone());
    Ok(tokio::join!(reading, notes::show_new(globals, &connection)).0.into())
}

/// The status for people. `is_settled` is true if the fleet needs no changes.
pub fn agent_text(status: &AgentStatus, now: Timestamp, is_settled: bool) -> String {
    let endpoints: Vec<String> = status.endpoints.iter().map(ToString::to_string).collect();
    let up = output::format_duration(now.since(status.started_at));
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

/// Show which machines the cluster will create or remove, and what it and its services wait for
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor plan
  raptor plan -o json")]
pub struct PlanArguments {}

#[derive(Debug, Serialize)]
struct ClusterPlan {
    #[serde(flatten)]
    fleet: FleetPlan,
    /// What services wait for.
    services: Vec<String>,
}

impl Report for ClusterPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        for line in plan_lines(&self.fleet, &self.services) {
            text.line(printable(&line));
        }
    }
}

pub async fn plan(globals: &GlobalOptions, _: PlanArguments) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    let fleet = client.call(&GetFleetPlan).await?;
    Ok(ClusterPlan { fleet, services: service_problems(&client.apps().await?) }.into())
}

/// List the members and their status
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor members
  raptor members -o wide      with compute type, path, round-trip time and age
  raptor members -o json
  raptor members --rejoin     reconnect to missing members now")]
pub struct MembersArguments {
    /// Try to reconnect to missing members now
    #[arg(long)]
    pub rejoin: bool,
}

pub async fn members(globals: &GlobalOptions, arguments: MembersArguments) -> CommandResult<'_> {
    let connection = Rc::new(agent::open(globals).await?);
    let list = list_members(globals, Rc::clone(&connection));
    if !arguments.rejoin {
        return list.await;
    }
    Ok(Outcome::change_with(list, async move {
        connection.client.call(&Rejoin).await?;
        list_members(globals, connection).await
    }))
}

async fn list_members(globals: &GlobalOptions, connection: Rc<Connection>) -> CommandResult<'_> {
    let members = connection.client.members().await?;
    Ok(Members::new(introduce(globals, &connection, members).await).into())
}
