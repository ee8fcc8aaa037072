//! `raptor status`, `raptor members` and `raptor plan`, which show the cluster's state and its
//! planned changes.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::rc::Rc;

use clap::Args;
use raptor_api::fleet::PlanWithout;
use raptor_api::request::{GetFleetPlan, Rejoin};
use raptor_api::{AgentStatus, WatchRequest, WatchUpdate};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::connect::cluster_watch::{ClusterWatch, WatchItem};
use raptor_client::connect::reconnect_members::introduce_lost_members;
use raptor_client::error::ExitStatus;
use raptor_client::journal::notes;
use raptor_client::secrets::foreign_key_warnings;
use raptor_client::status::{ClusterStatus, plan_lines};
use raptor_model::display::{format_duration, printable};
use raptor_model::{Problem, ProblemKind, Purpose, Remedy, Timestamp};
use raptor_planner::machines::FleetPlan;
use raptor_planner::problems::unreachable_agent_problem;
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::members::Members;
use crate::cli::output::{self, Report, ReportText, Table, print_stream_item};

/// Show the health of the cluster
///
/// raptor lists each problem and warning with a hint on how to fix it. The exit status is 1 if
/// there is a problem, or if something could not be checked. Warnings are not urgent, and do not
/// affect the exit status.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor status                                    Check the current cluster
  raptor status --watch                            Print the status whenever it changes
  raptor status --connect root@10.0.0.7 -o json    Query a specific member, and print JSON")]
pub struct StatusArguments {
    /// Print the status again whenever the problems or warnings change (with `-o json`, one object
    /// per line)
    #[arg(long)]
    pub watch: bool,
}

impl Report for ClusterStatus {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        if self.agent.problems.is_empty() {
            text.line("no problems");
        }
        text.push_labelled(&render_problems(&self.agent.details));
        text.line("");
        text.push(render_agent_status(&self.agent, wall_clock()));
        let plan = self.fleet.as_ref().map_or_default(ToString::to_string);
        for line in plan.lines() {
            text.line(printable(line));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.agent.problems.is_empty() { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

pub async fn status(globals: &GlobalOptions, arguments: StatusArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    if arguments.watch {
        return watch(globals, connection).await;
    }
    let reading =
        ClusterStatus::read(&connection.client, with_own_warnings(globals, &connection.status));
    let (status, ()) = tokio::join!(reading, notes::show_new(globals, &connection));
    Ok(status.into())
}

/// Returns the agent's status, plus a warning for each recovery key of the cluster that differs
/// from the key on this host.
fn with_own_warnings(globals: &GlobalOptions, agent: &AgentStatus) -> AgentStatus {
    let mut status = agent.clone();
    status.set_problems([agent.details.clone(), foreign_key_warnings(globals, agent)].concat());
    status
}

/// Prints the cluster's status whenever its problems or warnings change, until the user interrupts
/// the command.
async fn watch(globals: &GlobalOptions, connection: Connection) -> CommandResult<'_> {
    let mut agent = connection.status.clone();
    let request = WatchRequest { status: true, apps: true, ..WatchRequest::default() };
    let mut updates = ClusterWatch::new(globals, connection, request);
    let mut fleet = None;
    let mut apps = None;
    let mut shown = None;
    loop {
        let mut lost = None;
        match updates.next().await {
            WatchItem::Update(WatchUpdate::Status(status)) => agent = *status,
            WatchItem::Update(WatchUpdate::Plan(plan)) => fleet = Some(plan),
            WatchItem::Update(WatchUpdate::Apps(all)) => apps = Some(all),
            WatchItem::Update(_) => {}
            WatchItem::Connected(found) => {
                agent = found.status.clone();
                fleet = None;
                apps = None;
            }
            WatchItem::Lost(error) => lost = Some(unreachable_agent_problem(error.message())),
        }

        let status = if let Some(lost) = lost {
            agent.set_problems(vec![lost]);
            ClusterStatus { agent: agent.clone(), fleet: None }
        } else if fleet.is_some() && apps.is_some() {
            ClusterStatus::new(with_own_warnings(globals, &agent), fleet.clone(), apps.as_deref())
        } else {
            continue;
        };

        if shown.as_ref() != Some(&status.agent.details) {
            if !globals.format.is_json() {
                output::print(&format!("--- {}\n", wall_clock()))?;
            }
            print_stream_item(&status, globals.style())?;
            shown = Some(status.agent.details);
        }
    }
}

/// Renders each problem, followed by its consequences and the steps that fix it.
pub fn render_problems(problems: &[Problem]) -> String {
    let mut text = String::new();
    for problem in problems {
        let word = if problem.is_warning() { "warning" } else { "problem" };
        let _ = writeln!(text, "{word}: {}", printable(&problem.message));
        for consequence in &problem.consequences {
            let _ = writeln!(text, "         - {}", printable(&consequence.message));
        }
        text.push_str(&render_remedy(&problem.remedy));
    }
    text
}

/// Renders each step of `remedy` as a hint on a line of its own.
pub fn render_remedy(remedy: &Remedy) -> String {
    remedy
        .steps()
        .iter()
        .fold(String::new(), |text, step| text + "   hint: " + &printable(step) + "\n")
}

/// Renders an agent's identity, version, modules and links as text.
pub fn render_agent_status(status: &AgentStatus, now: Timestamp) -> String {
    let endpoints: Vec<String> = status.endpoints.iter().map(ToString::to_string).collect();
    let up = format_duration(now.since(status.started_at));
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
        ("document", format!("{} changes to the cluster's state so far", status.document_updates)),
    ];
    for (key, value) in rows {
        let _ = writeln!(text, "{key:9} {value}");
    }
    if !status.confinement.is_empty() {
        let _ = writeln!(text, "{:9} {}", "confined", printable(&status.confinement));
    }
    for health in &status.modules {
        let members: Vec<String> = health.members.iter().map(ToString::to_string).collect();
        let module = printable(&health.module);
        let summary = printable(&health.summary);
        let _ = writeln!(text, "{module:9} {summary} (on {})", members.join(", "));
    }

    text.push('\n');
    if status.links.is_empty() {
        text.push_str("no links to other members\n");
    } else {
        text.push_str(&links(status));
    }
    text.push('\n');
    text
}

fn links(status: &AgentStatus) -> String {
    let mut table = Table::new(["Link", "Endpoint", "RTT"]);
    for link in &status.links {
        table.push([
            link.name.as_ref().map_or_else(|| link.node.short(), ToString::to_string),
            link.endpoint.to_string(),
            link.rtt_ms.map_or_default(|rtt| format!("{rtt:.1} ms")),
        ]);
    }
    table.render()
}

/// Show which machines the cluster will create or remove
///
/// The output also includes the problems that `raptor status` reports. This command changes
/// nothing.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor plan                          Show what the cluster will do next
  raptor plan --without web-1 web-2    Show what would happen if both members failed
  raptor plan --without zone=home      Show what would happen if a whole site failed")]
pub struct PlanArguments {
    /// Simulate the failure of these members, or of all members with a label such as `zone=home`.
    ///
    /// raptor shows which machines it would create, which services would move, and which volumes
    /// would wait for recovery.
    #[arg(long, value_name = "NODE", num_args = 1.., value_delimiter = ',')]
    pub without: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ClusterPlan {
    #[serde(flatten)]
    fleet: FleetPlan,
    /// The messages of the problems that concern services.
    services: Vec<String>,
    problems: Vec<String>,
    warnings: Vec<String>,
    details: Vec<Problem>,
}

impl Report for ClusterPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        let lines = plan_lines(&self.fleet);
        let mut problems = self.details.clone();
        // Leave out problems that the lines of the plan already mention.
        let may_repeat =
            |problem: &Problem| problem.is_warning() || problem.command.as_deref() == Some("plan");
        let is_in_plan =
            |problem: &Problem| lines.iter().any(|line| line.contains(&problem.message));
        problems.retain(|problem| !may_repeat(problem) || !is_in_plan(problem));

        text.push_labelled(&render_problems(&problems));
        for line in lines {
            text.line(printable(&line));
        }
    }
}

pub async fn plan(globals: &GlobalOptions, arguments: PlanArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    if !arguments.without.is_empty() {
        let mut members = BTreeSet::new();
        for name in &arguments.without {
            members.extend(connection.members_by_name_or_label(name).await?);
        }
        return Ok(connection.client.call(&PlanWithout { members }).await?.into());
    }

    let status = ClusterStatus::read(&connection.client, connection.status.clone()).await;
    let fleet = match status.fleet {
        Some(fleet) => fleet,
        None => connection.client.call(&GetFleetPlan).await?,
    };
    let AgentStatus { problems, warnings, details, .. } = status.agent;
    let all = details.iter().flat_map(Problem::iter_with_consequences);
    let waiting = all.filter(|problem| problem.kind == ProblemKind::Service);
    let services = waiting.map(|problem| problem.message.clone()).collect();
    Ok(ClusterPlan { fleet, services, problems, warnings, details }.into())
}

/// List the members of the cluster
///
/// `Address` is the member's address inside the cluster. It is shortened on a narrow terminal, but
/// never in a pipe or with `-o json`. `Type` is the server type that the machine was set up with,
/// and the default, `headless`, is a plain server. `DC` is the name of the cluster.
///
/// `SSH` is the address that you gave to `raptor slave`, or that the compute type chose. `Inside`
/// names the member whose machine hosts this member. `Last seen` appears while a member is
/// unreachable.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor members             List the members and their status
  raptor members -o wide     Add the compute type, path, round-trip time and age
  raptor members --rejoin    Try to reconnect to unreachable members now")]
pub struct MembersArguments {
    /// Try to reconnect to unreachable members now
    #[arg(long)]
    pub rejoin: bool,
}

pub async fn members(globals: &GlobalOptions, arguments: MembersArguments) -> CommandResult<'_> {
    let connection = Rc::new(agent::open(globals).await?);
    let list = list_members(globals, Rc::clone(&connection));
    if !arguments.rejoin {
        return list.await;
    }
    Ok(Outcome::change_with_lazy_plan(list, async move {
        connection.client.call(&Rejoin).await?;
        list_members(globals, connection).await
    }))
}

async fn list_members(globals: &GlobalOptions, connection: Rc<Connection>) -> CommandResult<'_> {
    let members = connection.client.members().await?;
    let members = Members::new(introduce_lost_members(globals, &connection, members).await);
    // A worker does not reveal the members' SSH addresses.
    if globals.format.is_json() || !connection.status.role.may(Purpose::ServeOperator) {
        return Ok(members.into());
    }
    Ok(members.with_logins(&connection.client.machines().await?).into())
}
