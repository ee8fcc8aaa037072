//! Apps: what `deploy`, `run`, `service` and `drain` have in common.
//!
//! A service is named `APP/SERVICE` on the command line, or by one of both if that is unique. A service of
//! the current folder's app goes before all others.

mod app_secrets;
pub mod change;
pub(crate) mod copies;
pub mod current;
pub mod deploy;
mod effects;
mod exposure;
mod failover;
pub mod history;
pub mod images;
mod jobs;
pub mod moves;
mod project_folder;
mod project_scan;
mod project_upload;
pub(crate) mod readiness;
pub mod relocation;
pub mod removal;
pub mod rollout;
mod secret_file;
mod survey;
pub mod unreachable;
pub(crate) mod waiting;

use std::str::FromStr;

use raptor_api::{AppStatus, ServiceReport};
use raptor_model::BUILD;
use serde_json::Value;

use crate::connect::agent::Connection;
use crate::error::CommandError;

/// Refuses to go on if a newer version has written an app that `is_meant`: this one would take the secrets
/// and volumes of revisions that it cannot read for unused.
pub(crate) fn check_readable(
    document: &Value,
    is_meant: impl Fn(&str) -> bool,
) -> Result<(), CommandError> {
    let mut apps =
        raptor_api::deploy::records(document).into_iter().filter(|(name, _)| is_meant(name));
    match apps.find(|(_, app)| {
        app.unreadable.is_some() || app.all_specs().count() < app.intent.revisions.len()
    }) {
        Some((name, _)) => Err(CommandError::user(format!(
            "raptor {BUILD} cannot read all of the app {name}, so nothing was changed"
        ))
        .with_hint("a newer version has deployed it: install the one that `raptor members` shows")),
        None => Ok(()),
    }
}

/// All apps with their services and tasks. Published ports have the address at which this computer reaches
/// them.
pub async fn list_apps(connection: &Connection) -> Result<Vec<AppStatus>, CommandError> {
    let mut apps = connection.client.apps().await?;
    for app in &mut apps {
        connection.name_places(app);
    }
    Ok(apps)
}

pub fn check_app(apps: &[AppStatus], name: &str) -> Result<(), CommandError> {
    if apps.iter().any(|app| app.app == name) {
        return Ok(());
    }
    let known = apps.iter().map(|app| app.app.as_str());
    Err(CommandError::unknown("app", name, known, "`raptor services` lists all apps"))
}

/// Keeps a command from taking unknown tasks for missing tasks.
///
/// # Errors
///
/// Fails if the coordinator has not reported the tasks of `app`.
pub fn check_tasks_known(app: &AppStatus) -> Result<(), CommandError> {
    if app.has_known_tasks() {
        return Ok(());
    }
    let message =
        format!("the tasks of {} are unknown: the coordinator is slow or unreachable", app.app);
    Err(CommandError::remote(message)
        .with_hint("try again, or run `raptor doctor` to check the members"))
}

/// The selector for the app of the current folder. No app has this name.
pub const CURRENT_APP: &str = ".";

/// An app or one of its services, as the user wrote it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceSelector {
    first: String,
    service: Option<String>,
}

impl FromStr for ServiceSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, service) = match text.split_once('/') {
            Some((app, service)) => (app, Some(service.to_owned())),
            None => (text, None),
        };
        if first.is_empty() || service.as_ref().is_some_and(String::is_empty) {
            return Err("write APP/SERVICE, such as shop/web".to_owned());
        }
        Ok(Self { first: first.to_owned(), service })
    }
}

impl ServiceSelector {
    /// The service that is meant if `app` has it.
    pub fn service_of(&self, app: &str) -> Option<String> {
        match &self.service {
            Some(service) => (self.first == app).then(|| service.clone()),
            None => Some(self.first.clone()),
        }
    }

    /// The app, and the service if one is meant.
    pub fn find<'a>(
        &self,
        apps: &'a [AppStatus],
    ) -> Result<(&'a AppStatus, Option<&'a ServiceReport>), CommandError> {
        let current = self.service.is_none().then(current::current_app).flatten();
        let here = apps.iter().find(|app| Some(&app.app) == current.as_ref());
        if self.first == CURRENT_APP {
            let error = CommandError::usage("name an app: there is no Compose file in this folder");
            let name =
                current.ok_or_else(|| error.with_hint("`raptor services` lists all apps"))?;
            let error =
                CommandError::user(format!("{name}, the app of this folder, is not deployed"));
            return Ok((here.ok_or_else(|| error.with_hint("`raptor deploy` starts it"))?, None));
        }
        if let Some(app) = here
            && let Some(service) = app.services.iter().find(|it| it.service == self.first)
        {
            return Ok((app, Some(service)));
        }
        if let Some(app) = apps.iter().find(|app| app.app == self.first) {
            let Some(name) = &self.service else { return Ok((app, None)) };
            let service = app.services.iter().find(|service| service.service == *name);
            let known = app.services.iter().map(|service| service.service.as_str());
            let hint = "`raptor services` lists them";
            let unknown = || CommandError::unknown("service", name, known, hint);
            return service.map(|service| (app, Some(service))).ok_or_else(unknown);
        }
        let services =
            apps.iter().flat_map(|app| app.services.iter().map(move |service| (app, service)));
        let mut found = services.filter(|(_, service)| service.service == self.first);
        match (found.next(), found.next()) {
            (Some((app, service)), None) if self.service.is_none() => Ok((app, Some(service))),
            (Some((one, _)), Some((other, _))) if self.service.is_none() => {
                let error =
                    CommandError::user(format!("several apps have a service {:?}", self.first));
                Err(error.with_hint(format!(
                    "write {}/{name} or {}/{name}",
                    one.app,
                    other.app,
                    name = self.first
                )))
            }
            _ => {
                let known = apps.iter().map(|app| app.app.as_str());
                let hint = "`raptor services` lists all apps";
                Err(CommandError::unknown("app", &self.first, known, hint))
            }
        }
    }

    /// The same, if a service is needed: the only one of an app is meant by the app's name.
    pub fn find_service<'a>(
        &self,
        apps: &'a [AppStatus],
    ) -> Result<(&'a AppStatus, &'a ServiceReport), CommandError> {
        let (app, service) = self.find(apps)?;
        if let Some(service) = service {
            return Ok((app, service));
        }
        match app.services.as_slice() {
            [only] => Ok((app, only)),
            services => {
                let names: Vec<String> = services
                    .iter()
                    .map(|service| format!("{}/{}", app.app, service.service))
                    .collect();
                let error = CommandError::usage(format!("{} has several services", app.app));
                Err(error.with_hint(format!("choose one of {}", names.join(", "))))
            }
        }
    }
}
