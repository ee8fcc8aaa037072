//! `raptor services`

use std::collections::BTreeSet;

use clap::Args;
use raptor_api::{AppStatus, ServiceReport};
use raptor_model::Name;
use serde_json::{Value, json};

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{Table, print, print_json};

/// List the services of all apps
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor services
  raptor services -o json")]
pub struct ServicesArguments {}

/// Prints one row for each service.
///
/// # Errors
/// No agent answers.
pub async fn run(globals: &GlobalOptions) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let mut apps = connection.client.apps().await?;
    for app in &mut apps {
        connection.name_places(app);
    }
    if globals.format.is_json() {
        let rows: Vec<Value> = apps.iter().flat_map(rows).collect();
        print_json(&rows)?;
    } else {
        print(&table(&apps))?;
    }
    Ok(ExitStatus::DONE)
}

fn rows(app: &AppStatus) -> Vec<Value> {
    let row = |service: &ServiceReport| {
        json!({
            "app": app.app,
            "service": service.service,
            "ready": service.ready,
            "replicas": service.replicas,
            "kind": service.kind,
            "nodes": nodes(service),
            "revision": app.revision,
            "state": app.state,
            "published": service.published,
            "note": note(app, service),
            "tasks": service.tasks,
        })
    };
    app.services.iter().map(row).collect()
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
    error.into_iter().chain(own).cloned().collect::<Vec<_>>().join("; ")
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
                format!("{}/{}", service.ready, service.replicas),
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
