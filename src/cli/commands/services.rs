//! `raptor services` and `raptor logs`, which list the deployed services and show their output.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use raptor_api::{LogRecord, LogsRequest};
use raptor_client::apps::unreachable::UnconfirmedMembers;
use raptor_client::apps::{CURRENT_APP, ServiceSelector, list_apps};
use raptor_client::connect::agent;
use raptor_client::display;
use raptor_client::network::port_check::firewall_caveat;
use raptor_model::display::printable;
use raptor_model::exposure::OpenPorts;
use raptor_model::{AppName, JobState, Name, ServiceName};
use raptor_planner::problems::consent_remedy;
use raptor_planner::services::status::{
    AppState, AppStatus, JobReport, ServiceKind, ServiceReport, TaskReport,
};
use serde::{Serialize, Serializer};

use crate::cli::commands::agent_logs::parse_line_count;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table, print_stream_item};

/// List the services of all apps
///
/// The `Kind` column says what happens when a member fails. A `stateless` service restarts on
/// another member. A `stateful` service waits for the member, because its data is there. An
/// `exclusive` service also waits, because it must never run twice.
///
/// `raptor ps` is an alias for this command.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor services         List all services
  raptor services shop    List the services of one app
  raptor services -q      Print only the names, for scripts")]
pub struct ServicesArguments {
    /// List only this app or service, such as `shop` or `shop/web`
    #[arg(value_name = "APP/SERVICE")]
    pub target: Option<ServiceSelector>,
}

/// The report of `raptor services`. Its JSON form is a flat list with one object for each service.
#[derive(Debug)]
struct Services {
    apps: Vec<AppStatus>,
    unconfirmed: UnconfirmedMembers,
}

#[derive(Debug, Serialize)]
struct ServiceRow<'a> {
    app: &'a AppName,
    service: &'a ServiceName,
    /// The number of ready tasks. This and `replicas` are `None` while the coordinator is
    /// unreachable.
    ready: Option<u32>,
    replicas: Option<u32>,
    kind: ServiceKind,
    nodes: BTreeSet<&'a Name>,
    revision: &'a str,
    state: AppState,
    published: &'a [String],
    open: &'a [OpenPorts],
    note: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<&'a JobReport>,
    tasks: &'a [TaskReport],
    /// The unreachable members, whose tasks are missing from `tasks`. In JSON, this field becomes
    /// the key `unreachable`.
    #[serde(flatten)]
    unconfirmed: &'a UnconfirmedMembers,
}

impl Serialize for Services {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut rows = Vec::new();
        for app in &self.apps {
            for service in &app.services {
                rows.push(ServiceRow {
                    app: &app.app,
                    service: &service.service,
                    ready: service.counts.map(|counts| counts.ready),
                    replicas: service.desired_replicas(),
                    kind: service.kind,
                    nodes: nodes(service),
                    revision: &app.revision,
                    state: app.state,
                    published: &service.published,
                    open: &service.open,
                    note: note(app, service),
                    job: service.job.as_ref(),
                    tasks: &service.tasks,
                    unconfirmed: &self.unconfirmed,
                });
            }
        }
        rows.serialize(serializer)
    }
}

impl Report for Services {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        // Like `docker ps -q`, this prints only what other commands take as arguments.
        if text.is_quiet() {
            for app in &self.apps {
                for service in &app.services {
                    text.line(format!("{}/{}", app.app, service.service));
                }
            }
            return;
        }

        text.push(table(&self.apps));
        let mut services = self.apps.iter().flat_map(|app| &app.services);
        if services.any(|service| !service.is_ready() && !service.unreachable_nodes.is_empty()) {
            text.note("run `raptor status` to see how to get these services back");
        }

        let mut gap = "\n";
        for AppStatus { app, services, .. } in &self.apps {
            for ServiceReport { service, open, .. } in services {
                for ports in open {
                    let remark = if ports.awaits_consent {
                        format!("; {}", consent_remedy())
                    } else {
                        firewall_caveat(ports).to_owned()
                    };
                    text.push(std::mem::take(&mut gap));
                    text.line(format!("{app}/{service} {ports}{remark}"));
                }
            }
        }
    }
}

pub async fn services(globals: &GlobalOptions, arguments: ServicesArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let mut apps = list_apps(&connection).await?;

    if let Some(target) = arguments.target {
        let (app, service) = target.find(&apps)?;
        let mut chosen = app.clone();
        if let Some(service) = service {
            chosen.services = vec![service.clone()];
        }
        apps = vec![chosen];
    }

    let unconfirmed = UnconfirmedMembers::find_and_warn(globals, &connection.client).await?;
    Ok(Services { apps, unconfirmed }.into())
}

/// Returns the names of the members that run tasks of `service`.
fn nodes(service: &ServiceReport) -> BTreeSet<&Name> {
    service.tasks.iter().filter_map(|task| task.node.as_ref()).collect()
}

/// Returns the `Note` column for `service`, which lists its problems.
///
/// The error of the last deploy is shown for the service that caused it, or else for the app's
/// first service.
fn note(app: &AppStatus, service: &ServiceReport) -> String {
    let blamed = app.blamed_service().or(app.services.first());
    let is_blamed = blamed.is_some_and(|blamed| blamed.service == service.service);
    // After a rollback, a healthy service is not to blame for the failed deploy. `raptor status`
    // still warns of it.
    let has_recovered = app.state == AppState::RolledBack && service.is_ready();
    let is_over = has_recovered || app.later_failure().is_some();
    let error = if is_blamed && !is_over { app.error.as_ref() } else { None };

    let engines: Vec<String> = service.engine_problems.iter().map(ToString::to_string).collect();
    let task_note =
        service.tasks.iter().find(|task| task.severity.is_some()).map(|task| &task.note);
    let ports = service.unpublished.iter().map(|port| &port.message);
    let count_note = old_tasks_note(service).or_else(|| extra_tasks_note(service));
    let own = std::iter::once(&service.note).chain(&count_note).chain(ports).chain(task_note);

    let mut notes: Vec<&str> = Vec::new();
    for note in error.into_iter().chain(&engines).chain(own) {
        if !note.is_empty() && !notes.iter().any(|known| known.contains(note.as_str())) {
            notes.push(note);
        }
    }
    notes.join("; ")
}

/// Returns a note about old tasks that still serve requests during a rolling update.
///
/// Only the new tasks count as ready, so without this note `0/3` would look like an outage.
fn old_tasks_note(service: &ServiceReport) -> Option<String> {
    let counts = service.counts?;
    if service.job.is_some() || service.is_ready() {
        return None;
    }

    match service.serving_count().saturating_sub(counts.ready as usize) {
        0 => None,
        1 => Some("1 old task is still ready".to_owned()),
        count => Some(format!("{count} old tasks are still ready")),
    }
}

/// Returns a note that explains a count such as `4/2`, where more tasks are ready than were
/// requested.
///
/// This happens when a member returns and still runs tasks that were replaced in the meantime.
fn extra_tasks_note(service: &ServiceReport) -> Option<String> {
    let counts = service.counts?;
    match counts.ready.saturating_sub(counts.replicas) {
        0 => None,
        1 => Some("1 extra task will be stopped".to_owned()),
        count => Some(format!("{count} extra tasks will be stopped")),
    }
}

/// Returns the `Ready` column, such as `2/3`. A job shows its state, because `1/1` would suggest
/// that it is running.
fn readiness(service: &ServiceReport) -> String {
    if let Some(job) = &service.job {
        let idle = if job.schedule.is_some() { "scheduled" } else { "not run" };
        return job.state.map_or(idle, JobState::name).to_owned();
    }
    match service.counts {
        Some(counts) => format!("{}/{}", counts.ready, counts.replicas),
        None => "?".to_owned(),
    }
}

fn table(apps: &[AppStatus]) -> String {
    let headings = ["App", "Service", "Ready", "Kind", "On", "Revision", "Published", "Note"];
    let mut table = Table::new(headings).with_shortenable_columns(&["On"]);
    for app in apps {
        for service in &app.services {
            let nodes: Vec<&str> = nodes(service).into_iter().map(Name::as_str).collect();
            table.push([
                app.app.to_string(),
                service.service.to_string(),
                readiness(service),
                service.kind.name().to_owned(),
                nodes.join(","),
                app.revision.to_string(),
                service.published.join(" "),
                note(app, service),
            ]);
        }
        if app.services.is_empty() {
            let error = app.error.clone().unwrap_or_default();
            let empty = String::new;
            table.push([
                app.app.to_string(),
                empty(),
                empty(),
                empty(),
                empty(),
                app.desired.to_string(),
                empty(),
                error,
            ]);
        }
    }
    table.render()
}

/// Show the logs of an app or a service
///
/// raptor merges the output of all tasks, on all members, in chronological order. With `--follow`,
/// it keeps printing new lines, including those of the tasks that replace the current ones.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor logs                               Show the logs of the app in the current directory
  raptor logs web                           Show one service of that app
  raptor logs -f shop                       Follow all services of the app `shop`
  raptor logs shop/web --previous           Find out why a deploy failed
  raptor logs shop/web --since 10m -n 100   Show up to 100 recent lines of each task")]
#[allow(clippy::struct_excessive_bools)] // They are independent flags.
pub struct LogsArguments {
    /// App or service, such as `shop` or `shop/web` [default: the app in the current directory]
    #[arg(value_name = "APP/SERVICE", default_value = CURRENT_APP, hide_default_value = true)]
    pub target: ServiceSelector,

    /// Keep printing new lines as they are written
    #[arg(short, long)]
    pub follow: bool,

    /// Show the logs of tasks that were replaced, moved or removed in the last day
    #[arg(long, conflicts_with = "follow")]
    pub previous: bool,

    /// Show the HTTP access log from the gateways of all members
    #[arg(long, conflicts_with = "previous")]
    pub access: bool,

    /// Prefix each line with its timestamp
    #[arg(short, long)]
    pub timestamps: bool,

    /// Show only the last `N` lines of each task, or of each member with `--access`
    #[arg(short = 'n', long, value_name = "N", default_value = "all", value_parser = parse_line_count)]
    pub tail: String,

    /// Show only lines that are newer than this duration, such as `10m`
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub since: Option<Duration>,
}

pub async fn logs(globals: &GlobalOptions, arguments: LogsArguments) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    let apps = client.apps().await?;
    let (app, service) = arguments.target.find(&apps)?;
    UnconfirmedMembers::find_and_warn(globals, &client).await?;

    let request = LogsRequest {
        app: app.app.clone(),
        service: service.map(|service| service.service.clone()),
        // The only value that is not a number is `all`.
        // clap has checked the value, so only `all` is not a number.
        tail: arguments.tail.parse().ok(),
        since_ms: arguments.since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
        follow: arguments.follow,
        previous: arguments.previous,
        access: arguments.access,
    };
    let mut lines = client.stream_json_lines(&request).await?;
    let mut is_empty = true;
    while let Some(line) = lines.next().await? {
        if arguments.access {
            print_stream_item(&AccessLogLine(line), globals.style())?;
        } else if arguments.timestamps && !globals.format.is_json() {
            let text = format!("{} {}", line.at, line.text);
            print_stream_item(&LogRecord { text, ..line }, globals.style())?;
        } else {
            print_stream_item(&line, globals.style())?;
        }
        is_empty = false;
    }

    if is_empty && arguments.access {
        globals.remark("found no requests; only ports with `x-ports` or `app_protocol: http` have an access log");
    } else if is_empty
        && let Some(explanation) = explain_empty_log(app, service, arguments.previous)
    {
        globals.remark(&explanation);
    }
    Ok(Outcome::ENDED)
}

/// Explains why there are no log lines. Returns `None` if the tasks have no problem and have simply
/// written nothing.
fn explain_empty_log(
    app: &AppStatus,
    service: Option<&ServiceReport>,
    previous: bool,
) -> Option<String> {
    let name = match service {
        Some(service) => format!("{}/{}", app.app, service.service),
        None => app.app.to_string(),
    };
    let services = service.map_or(app.services.as_slice(), std::slice::from_ref);

    // Hints about a failing service lead to its logs, which are empty if its command could not even
    // start.
    let mut tasks = services.iter().flat_map(|service| &service.tasks);
    if let Some(task) = tasks.find(|task| !task.problem.is_empty()) {
        return Some(format!(
            "found no logs for {name}; {}: {}",
            task.id,
            printable(&task.problem)
        ));
    }

    if previous {
        return Some(format!(
            "found no logs from removed tasks of {name}; they are kept for a day"
        ));
    }
    if let Some(member) = services.iter().flat_map(|service| &service.unreachable_nodes).next() {
        return Some(format!(
            "found no logs for {name}; {member} may have some, but is unreachable"
        ));
    }

    if services.iter().any(|service| !service.tasks.is_empty()) {
        return None;
    }
    Some(format!(
        "{name} has no tasks, so it has no logs; run `raptor logs {name} --previous` to see the last \
         lines of tasks that were removed in the past day"
    ))
}

#[derive(serde::Serialize)]
struct AccessLogLine(LogRecord);

impl Report for AccessLogLine {
    fn text(&self, text: &mut ReportText) {
        let Self(line) = self;
        text.line(format!("{}  {} {}", line.task.service(), line.at, printable(&line.text)));
    }
}

impl Report for LogRecord {
    fn text(&self, text: &mut ReportText) {
        text.line(format!(
            "{}.{}  {}",
            self.task.service(),
            self.task.slot(),
            printable(&self.text)
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(ready: u32, job: &serde_json::Value) -> ServiceReport {
        let service = json!({
            "service": "web", "ready": ready, "replicas": 1, "kind": "free", "published": [],
            "note": "", "tasks": [], "job": job,
        });
        serde_json::from_value(service).unwrap()
    }

    #[test]
    fn job_shows_its_state_instead_of_a_count() {
        for (job, expected) in [
            (json!(null), "1/1"),
            (json!({"state": "succeeded"}), "succeeded"),
            (json!({"schedule": "0 3 * * *"}), "scheduled"),
        ] {
            assert_eq!(readiness(&service(1, &job)), expected);
        }
    }

    #[test]
    fn healthy_service_is_not_blamed_for_a_deploy_that_was_rolled_back() {
        for (ready, expected) in [(1, ""), (0, "web: exited 1, 3 times")] {
            let app = json!({
                "app": "shop", "revision": "0123456789ab", "desired": "0123456789ab",
                "state": "rolled_back", "error": "web: exited 1, 3 times", "failed_service": "web",
                "nodes": [], "log": [],
                "services": [service(ready, &json!(null))],
            });
            let app: AppStatus = serde_json::from_value(app).unwrap();
            assert_eq!(note(&app, &app.services[0]), expected);
        }
    }

    #[test]
    fn rolling_update_does_not_look_like_an_outage() {
        let task = |slot: u32| {
            let task = json!({
                "id": format!("shop.web.{slot}.1"), "node": "a", "state": "ready", "is_container": false,
                "revision": "a", "restarts": 0, "started_at": null, "problem": "",
            });
            serde_json::from_value(task).unwrap()
        };
        let note_with = |ready: u32| {
            old_tasks_note(&ServiceReport {
                counts: Some(raptor_planner::services::status::TaskCounts { ready, replicas: 3 }),
                tasks: vec![task(1), task(2), task(3)],
                ..service(0, &json!(null))
            })
        };

        assert_eq!(note_with(0).as_deref(), Some("3 old tasks are still ready"));
        assert_eq!(note_with(2).as_deref(), Some("1 old task is still ready"));
        assert_eq!(note_with(3), None);
    }

    #[test]
    fn count_above_the_replicas_is_explained() {
        let note_with = |ready| extra_tasks_note(&service(ready, &json!(null)));
        assert_eq!(note_with(1), None);
        assert_eq!(note_with(3).as_deref(), Some("2 extra tasks will be stopped"));
    }

    #[test]
    fn logs_of_a_task_that_cannot_start_show_its_problem() {
        let mut web = json!(service(0, &json!(null)));
        web["tasks"] = json!([{
            "id": "shop.web.1.1", "node": "a", "state": "starting", "is_container": false,
            "revision": "a", "restarts": 0, "started_at": null, "problem": "cannot start pyhton3",
        }]);
        let app = json!({
            "app": "shop", "revision": "a", "desired": "a", "state": "ready", "error": null, "nodes": [],
            "log": [], "services": [web],
        });
        let app: AppStatus = serde_json::from_value(app).unwrap();

        for previous in [false, true] {
            let explanation = explain_empty_log(&app, None, previous).unwrap();
            assert!(explanation.ends_with("shop.web.1.1: cannot start pyhton3"), "{explanation}");
        }
    }

    #[test]
    fn logs_of_a_job_without_a_task_say_why_they_are_empty() {
        let app = json!({
            "app": "shop", "revision": "a", "desired": "a", "state": "ready", "error": null, "nodes": [],
            "log": [], "services": [service(1, &json!({"state": "succeeded"}))],
        });
        let app: AppStatus = serde_json::from_value(app).unwrap();
        let explanation = |service, previous| explain_empty_log(&app, service, previous).unwrap();
        assert!(explanation(app.services.first(), false).starts_with("shop/web has no task"));
        assert!(explanation(None, false).starts_with("shop has no task"));
        assert!(!explanation(None, true).contains("--previous"));
    }
}
