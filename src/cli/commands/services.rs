//! `raptor services` and `logs`: what runs, and what it writes.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use raptor_api::problems::CONSENT_REMEDY;
use raptor_api::{
    AppState, AppStatus, JobReport, LogRecord, LogsRequest, ServiceKind, ServiceReport, TaskReport,
};
use raptor_client::apps::unreachable::Unconfirmed;
use raptor_client::apps::{CURRENT_APP, ServiceSelector, list_apps};
use raptor_client::connect::agent;
use raptor_client::display::{self, printable};
use raptor_client::network::port_check::firewall_caveat;
use raptor_model::exposure::OpenPorts;
use raptor_model::{JobState, Name};
use serde::{Serialize, Serializer};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text, print_line};

/// List the services of all apps
///
/// Kind says what happens if a member fails. A stateless service starts on another one. A stateful one has
/// its data there, and waits. An exclusive one waits too, because it must never run twice.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor services
  raptor services shop
  raptor services -o json")]
pub struct ServicesArguments {
    /// List only this app or service, such as shop or shop/web
    #[arg(value_name = "APP/SERVICE")]
    pub target: Option<ServiceSelector>,
}

/// The apps; as JSON, one row for each service.
#[derive(Debug)]
struct Services {
    apps: Vec<AppStatus>,
    unconfirmed: Unconfirmed,
}

#[derive(Debug, Serialize)]
struct ServiceRow<'a> {
    app: &'a str,
    service: &'a str,
    /// Both counts are `None` while the coordinator does not respond.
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
    /// Adds the key `unreachable`, which names the members whose tasks are missing from `tasks`.
    #[serde(flatten)]
    unconfirmed: &'a Unconfirmed,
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
                    replicas: service.replicas(),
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

    fn text(&self, text: &mut Text) {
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
            text.note("`raptor status` says how to get these services back");
        }

        let mut gap = "\n";
        for AppStatus { app, services, .. } in &self.apps {
            for ServiceReport { service, open, .. } in services {
                for ports in open {
                    let remark = if ports.awaits_consent {
                        format!("; {CONSENT_REMEDY}")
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

    let unconfirmed = Unconfirmed::find_and_warn(globals, &connection.client).await?;
    Ok(Services { apps, unconfirmed }.into())
}

/// The members that run a service.
fn nodes(service: &ServiceReport) -> BTreeSet<&Name> {
    service.tasks.iter().filter_map(|task| task.node.as_ref()).collect()
}

/// What is wrong. The failure of the last deploy is shown at the service that caused it, or else at the first.
fn note(app: &AppStatus, service: &ServiceReport) -> String {
    let blamed = app.blamed_service().or(app.services.first());
    let is_blamed = blamed.is_some_and(|blamed| blamed.service == service.service);
    // `raptor status` warns of the failed deploy. It is not the fault of the revision that runs.
    let is_over = app.state == AppState::RolledBack && service.is_ready();
    let error = app.error.as_ref().filter(|_| is_blamed && !is_over);
    let engines: Vec<String> = service.engine_problems.iter().map(ToString::to_string).collect();
    let lately = service.tasks.iter().find(|task| task.severity.is_some()).map(|task| &task.note);
    let ports = service.unpublished.iter().map(|port| &port.message);
    let count_note = old_tasks_note(service).or_else(|| extra_tasks_note(service));
    let own = std::iter::once(&service.note).chain(&count_note).chain(ports).chain(lately);
    let mut notes: Vec<&str> = Vec::new();
    for note in error.into_iter().chain(&engines).chain(own) {
        if !note.is_empty() && !notes.iter().any(|known| known.contains(note.as_str())) {
            notes.push(note);
        }
    }
    notes.join("; ")
}

/// During a rolling update, only the new tasks count as ready. Without this note, `0/3` would look like an outage.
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

/// A member that returns still runs the tasks that were replaced meanwhile. This note explains counts such as `4/2`.
fn extra_tasks_note(service: &ServiceReport) -> Option<String> {
    let counts = service.counts?;
    match counts.ready.saturating_sub(counts.replicas) {
        0 => None,
        1 => Some("1 extra task will be stopped".to_owned()),
        count => Some(format!("{count} extra tasks will be stopped")),
    }
}

/// A job that has succeeded counts as ready, but `1/1` would say that it runs.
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
    let mut table = Table::new(headings).shortening(&["On"]);
    for app in apps {
        for service in &app.services {
            let nodes: Vec<&str> = nodes(service).into_iter().map(Name::as_str).collect();
            table.push([
                app.app.clone(),
                service.service.clone(),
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
                app.app.clone(),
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

/// Print what services write
///
/// The lines of all tasks are in the order of time. With -f, raptor goes on with new lines and with the
/// tasks that replace the old ones.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor logs                          the app of this folder
  raptor logs web                      one of its services
  raptor logs shop/web
  raptor logs -f shop
  raptor logs shop/web --previous
  raptor logs shop/web --since 10m -n 100")]
#[allow(clippy::struct_excessive_bools)] // They are independent flags.
pub struct LogsArguments {
    /// App or service, such as shop or shop/web [default: the app of this folder]
    #[arg(value_name = "APP/SERVICE", default_value = CURRENT_APP, hide_default_value = true)]
    pub target: ServiceSelector,

    /// Wait for new lines
    #[arg(short, long)]
    pub follow: bool,

    /// Only what tasks wrote that were replaced, moved or removed in the last day
    #[arg(long, conflicts_with = "follow")]
    pub previous: bool,

    /// Show the HTTP requests that the gateways of all members got
    #[arg(long, conflicts_with = "previous")]
    pub access: bool,

    /// Show the time of each line
    #[arg(short, long)]
    pub timestamps: bool,

    /// Only the last lines of each task; with --access, of each member
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<usize>,

    /// Only lines of this time
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub since: Option<Duration>,
}

pub async fn logs(globals: &GlobalOptions, arguments: LogsArguments) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    let apps = client.apps().await?;
    let (app, service) = arguments.target.find(&apps)?;
    Unconfirmed::find_and_warn(globals, &client).await?;

    let request = LogsRequest {
        app: app.app.clone(),
        service: service.map(|service| service.service.clone()),
        tail: arguments.tail,
        since_ms: arguments.since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
        follow: arguments.follow,
        previous: arguments.previous,
        access: arguments.access,
    };
    let (mut lines, mut is_empty) = (client.lines(&request).await?, true);
    while let Some(line) = lines.next().await? {
        if arguments.access {
            print_line(&AccessLine(line), globals.style())?;
        } else if arguments.timestamps && !globals.format.is_json() {
            let text = format!("{} {}", line.at, line.text);
            print_line(&LogRecord { text, ..line }, globals.style())?;
        } else {
            print_line(&line, globals.style())?;
        }
        is_empty = false;
    }
    if is_empty && arguments.access {
        globals.remark("found no requests; only `x-ports` and `app_protocol: http` have a log");
    } else if is_empty && let Some(why) = why_no_lines(app, service, arguments.previous) {
        globals.remark(&why);
    }
    Ok(Outcome::ENDED)
}

/// None if there is a task, which has then written nothing.
fn why_no_lines(
    app: &AppStatus,
    service: Option<&ServiceReport>,
    previous: bool,
) -> Option<String> {
    let name = service.map_or_else(|| app.app.clone(), |it| format!("{}/{}", app.app, it.service));
    if previous {
        return Some(format!("found no lines of removed tasks of {name}; they are kept for a day"));
    }
    let services = service.map_or(app.services.as_slice(), std::slice::from_ref);
    if let Some(member) = services.iter().flat_map(|service| &service.unreachable_nodes).next() {
        return Some(format!(
            "found no lines of {name}; {member} may have some, but is unreachable"
        ));
    }

    services.iter().all(|it| it.tasks.is_empty()).then(|| {
        format!(
            "{name} has no task, and logs go with their task; `raptor logs {name} --previous` has the last \
             lines of those that raptor has removed in the last day"
        )
    })
}

#[derive(serde::Serialize)]
struct AccessLine(LogRecord);

impl Report for AccessLine {
    fn text(&self, text: &mut Text) {
        let Self(line) = self;
        text.line(format!("{}  {} {}", line.task.service(), line.at, printable(&line.text)));
    }
}

impl Report for LogRecord {
    fn text(&self, text: &mut Text) {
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
                counts: Some(raptor_api::TaskCounts { ready, replicas: 3 }),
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
    fn logs_of_a_job_without_a_task_say_why_they_are_empty() {
        let app = json!({
            "app": "shop", "revision": "a", "desired": "a", "state": "ready", "error": null, "nodes": [],
            "log": [], "services": [service(1, &json!({"state": "succeeded"}))],
        });
        let app: AppStatus = serde_json::from_value(app).unwrap();
        let why = |service, previous| why_no_lines(&app, service, previous).unwrap();
        assert!(why(app.services.first(), false).starts_with("shop/web has no task"));
        assert!(why(None, false).starts_with("shop has no task"));
        assert!(!why(None, true).contains("--previous"));
    }
}
