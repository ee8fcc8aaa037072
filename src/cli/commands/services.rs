//! `raptor services` and `logs`: what runs, and what it writes.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use raptor_api::{
    AppState, AppStatus, LogRecord, LogsRequest, ReportedState, ServiceKind, ServiceReport,
    TaskReport,
};
use raptor_model::Name;
use serde::{Serialize, Serializer};

use crate::cli::connect::agent;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::apps::{CURRENT_APP, ServiceSelector, list_apps};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{self, Report, Table, Text, print_line, printable};

/// List the services of all apps
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor services
  raptor services -o json")]
pub struct ServicesArguments {}

/// The apps; as JSON, one row for each service.
#[derive(Debug)]
struct Services(Vec<AppStatus>);

#[derive(Debug, Serialize)]
struct ServiceRow<'a> {
    app: &'a str,
    service: &'a str,
    ready: u32,
    replicas: u32,
    kind: ServiceKind,
    nodes: BTreeSet<&'a Name>,
    revision: &'a str,
    state: AppState,
    published: &'a [String],
    note: String,
    tasks: &'a [TaskReport],
}

impl Serialize for Services {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut rows = Vec::new();
        for app in &self.0 {
            for service in &app.services {
                rows.push(ServiceRow {
                    app: &app.app,
                    service: &service.service,
                    ready: service.ready,
                    replicas: service.replicas,
                    kind: service.kind,
                    nodes: nodes(service),
                    revision: &app.revision,
                    state: app.state,
                    published: &service.published,
                    note: note(app, service),
                    tasks: &service.tasks,
                });
            }
        }
        rows.serialize(serializer)
    }
}

impl Report for Services {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.push(table(&self.0));
    }
}

pub async fn services(globals: &GlobalOptions, _: ServicesArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    Ok(Services(list_apps(&connection).await?).into())
}

/// The members that run a service.
fn nodes(service: &ServiceReport) -> BTreeSet<&Name> {
    service.tasks.iter().filter_map(|task| task.node.as_ref()).collect()
}

/// What is wrong. The reason why the last deploy failed begins with the name of a service.
fn note(app: &AppStatus, service: &ServiceReport) -> String {
    let is_blamed = |error: &&String| {
        let blamed =
            app.services.iter().find(|one| error.starts_with(&format!("{}: ", one.service)));
        blamed.or(app.services.first()).is_some_and(|one| one.service == service.service)
    };
    let error = app.error.as_ref().filter(is_blamed);
    let is_new = |note: &&String| {
        !note.is_empty() && !error.is_some_and(|error| error.contains(note.as_str()))
    };
    let own = std::iter::once(&service.note).chain(&service.unpublished).filter(is_new);
    error
        .into_iter()
        .chain(&service.engine_problems)
        .chain(own)
        .cloned()
        .collect::<Vec<_>>()
        .join("; ")
}

/// A job that has succeeded counts as ready, but `1/1` would say that it runs.
fn readiness(service: &ServiceReport) -> String {
    let ServiceReport { ready, replicas, tasks, .. } = service;
    let has_ended = tasks.iter().all(|task| task.state == ReportedState::Ended);
    if has_ended && *ready > 0 && ready == replicas {
        "done".to_owned()
    } else {
        format!("{ready}/{replicas}")
    }
}

fn table(apps: &[AppStatus]) -> String {
    let headings = ["App", "Service", "Ready", "Kind", "On", "Revision", "Published", "Note"];
    let mut table = Table::new(headings);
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

    /// Only the last lines of each task
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<usize>,

    /// Only lines of this time
    #[arg(long, value_name = "TIME", value_parser = output::parse_duration)]
    pub since: Option<Duration>,
}

pub async fn logs(globals: &GlobalOptions, arguments: LogsArguments) -> CommandResult<'_> {
    let client = agent::open(globals).await?.client;
    let apps = client.apps().await?;
    let (app, service) = arguments.target.find(&apps)?;
    let request = LogsRequest {
        app: app.app.clone(),
        service: service.map(|service| service.service.clone()),
        tail: arguments.tail,
        since_ms: arguments.since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
        follow: arguments.follow,
        previous: arguments.previous,
    };
    let mut lines = client.lines(&request).await?;
    while let Some(line) = lines.next().await? {
        print_line(&line, globals.style())?;
    }
    Ok(Outcome::ENDED)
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

    #[test]
    fn only_a_job_that_has_succeeded_is_done() {
        for (state, ready, expected) in
            [("ended", 1, "done"), ("ended", 0, "0/1"), ("ready", 1, "1/1")]
        {
            let task = json!({
                "id": "shop.job.1.1", "state": state, "is_container": true, "revision": "0123456789ab",
                "restarts": 0, "problem": "",
            });
            let service = json!({
                "service": "job", "ready": ready, "replicas": 1, "kind": "free", "published": [],
                "note": "", "tasks": [task],
            });
            assert_eq!(readiness(&serde_json::from_value(service).unwrap()), expected);
        }
    }
}
