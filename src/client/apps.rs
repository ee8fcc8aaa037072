//! Operations on apps, and the lookups that `deploy`, `run`, `service` and `drain` share.
//!
//! On the command line, a service is named `APP/SERVICE`, or by either part alone if that is
//! unambiguous. A service of the app in the current directory takes precedence over all others.

mod app_secrets;
pub mod change;
mod commands;
pub mod current;
pub mod deploy;
mod effects;
mod exposure;
mod failover;
pub mod history;
mod image_volumes;
pub mod images;
mod jobs;
mod last_snapshot;
mod live_merge;
pub mod moves;
mod project_directory;
pub mod project_files;
mod project_scan;
mod project_upload;
pub(crate) mod readiness;
pub mod relocation;
pub mod removal;
pub(crate) mod reversion;
pub mod rollback;
mod rootless;
pub(crate) mod safety_snapshots;
mod secret_file;
mod secret_forecast;
mod survey;
pub mod unreachable;
mod upload_replication;
pub(crate) mod waiting;

use std::str::FromStr;

use raptor_model::{AppName, ClusterRecords, RELEASE_VERSION, ServiceName};
use raptor_planner::services::status::{AppStatus, ServiceReport};

use crate::connect::agent::Connection;
use crate::error::CommandError;

/// Fails if an app whose name passes `is_selected` was written by a newer version of raptor. This
/// version would mistake the secrets and volumes of the revisions that it cannot read for unused
/// ones.
pub(crate) fn reject_newer_app_records(
    document: &ClusterRecords,
    is_selected: impl Fn(&AppName) -> bool,
) -> Result<(), CommandError> {
    let mut apps = document.deployed_apps().into_iter().filter(|(name, _)| is_selected(name));
    match apps.find(|(_, app)| !app.is_fully_readable()) {
        Some((name, _)) => Err(CommandError::user(format!(
            "raptor {RELEASE_VERSION} cannot read the whole definition of the app {name}, so nothing was changed"
        ))
        .with_hint("a newer version of raptor deployed the app; install the version that `raptor members` shows")),
        None => Ok(()),
    }
}

/// Returns all apps with their services and tasks. Published ports show the address at which this
/// host reaches them.
///
/// # Errors
///
/// Fails if the agent is unreachable or cannot report the apps.
pub async fn list_apps(connection: &Connection) -> Result<Vec<AppStatus>, CommandError> {
    let mut apps = connection.client.apps().await?;
    for app in &mut apps {
        connection.fill_in_published_addresses(app);
    }
    Ok(apps)
}

/// Checks that `apps` contains an app called `name`.
///
/// # Errors
///
/// Fails with an "unknown app" error if it does not.
pub fn check_app_exists(apps: &[AppStatus], name: &str) -> Result<(), CommandError> {
    if apps.iter().any(|app| app.app == name) {
        return Ok(());
    }
    let known = apps.iter().map(|app| app.app.as_str());
    Err(CommandError::unknown_name("app", name, known, "run `raptor services` to list the apps"))
}

/// Checks that the tasks of `app` are known, so that a command does not mistake unknown tasks for
/// missing tasks.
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

/// The selector for the app in the current directory. It is not a valid app name.
pub const CURRENT_APP: &str = ".";

/// A command-line argument that names an app or one of its services: `APP`, `SERVICE` or
/// `APP/SERVICE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceSelector {
    /// The part before the slash, or the whole argument. Without a slash, it may name an app or a
    /// service.
    first: String,
    /// The part after the slash, if there is one.
    service: Option<ServiceName>,
}

impl FromStr for ServiceSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, service) = match text.split_once('/') {
            Some((app, service)) => (app, Some(ServiceName::from(service))),
            None => (text, None),
        };
        if first.is_empty() || service.as_ref().is_some_and(|service| service.is_empty()) {
            return Err("write APP/SERVICE, such as shop/web".to_owned());
        }
        Ok(Self { first: first.to_owned(), service })
    }
}

impl ServiceSelector {
    /// Returns the name of the service that this selector would name in `app`, without checking
    /// that it exists. Returns `None` if the selector names a service of another app.
    pub fn service_of(&self, app: &AppName) -> Option<ServiceName> {
        match &self.service {
            Some(service) => (self.first == app.as_str()).then(|| service.clone()),
            None => Some(self.first.as_str().into()),
        }
    }

    /// Looks up the selected app in `apps`. The service is `None` if the selector names a whole
    /// app.
    ///
    /// # Errors
    ///
    /// Fails if nothing matches, if several apps have a service of that name, or if the selector is
    /// `.` and the current directory has no deployed app.
    pub fn find<'a>(
        &self,
        apps: &'a [AppStatus],
    ) -> Result<(&'a AppStatus, Option<&'a ServiceReport>), CommandError> {
        let current = if self.service.is_none() { current::current_app() } else { None };
        let current_status = apps.iter().find(|app| Some(app.app.as_str()) == current.as_deref());
        if self.first == CURRENT_APP {
            let error =
                CommandError::usage("name an app: there is no Compose file in this directory");
            let name =
                current.ok_or_else(|| error.with_hint("run `raptor services` to list the apps"))?;
            let error =
                CommandError::user(format!("{name}, the app in this directory, is not deployed"));
            return Ok((
                current_status.ok_or_else(|| error.with_hint("run `raptor deploy` to start it"))?,
                None,
            ));
        }

        if let Some(app) = current_status
            && let Some(service) =
                app.services.iter().find(|service| service.service == self.first.as_str())
        {
            return Ok((app, Some(service)));
        }

        if let Some(app) = apps.iter().find(|app| app.app == self.first.as_str()) {
            let Some(name) = &self.service else { return Ok((app, None)) };
            let service = app.services.iter().find(|service| service.service == *name);
            let known = app.services.iter().map(|service| service.service.as_str());
            let hint = "run `raptor services` to list the services";
            let unknown = || CommandError::unknown_name("service", name, known, hint);
            return service.map(|service| (app, Some(service))).ok_or_else(unknown);
        }

        let services =
            apps.iter().flat_map(|app| app.services.iter().map(move |service| (app, service)));
        let mut found = Vec::new();
        if self.service.is_none() {
            found.extend(services.filter(|(_, service)| service.service == self.first.as_str()));
        }
        match found.as_slice() {
            [] => Err(self.unknown_name_error(apps)),
            [(app, service)] => Ok((app, Some(service))),
            several => {
                let names: Vec<String> =
                    several.iter().map(|(app, _)| format!("{}/{}", app.app, self.first)).collect();
                let error =
                    CommandError::user(format!("several apps have a service {:?}", self.first));
                Err(error.with_hint(format!("write {}", names.join(" or "))))
            }
        }
    }

    /// Returns the error for a selector that matches nothing, with a suggestion if it looks like a
    /// typo.
    fn unknown_name_error(&self, apps: &[AppStatus]) -> CommandError {
        // Swarm calls a service `shop_web`, and Compose calls its container `shop-web-1`.
        let stem = self.first.trim_end_matches("-1");
        for app in apps {
            let Some(rest) = stem.strip_prefix(app.app.as_str()) else { continue };
            let Some(name) = rest.strip_prefix(['_', '-']) else { continue };
            if app.services.iter().any(|service| service.service == name) {
                return CommandError::user(format!("there is no app {:?}", self.first))
                    .with_hint(format!("write {}/{name}", app.app));
            }
        }

        let mut known: Vec<&str> = apps.iter().map(|app| app.app.as_str()).collect();
        // A name without a slash may also mean a service.
        if self.service.is_none() {
            let services = apps.iter().flat_map(|app| &app.services);
            known.extend(services.map(|service| service.service.as_str()));
        }
        let hint = "run `raptor services` to list the apps and their services";
        CommandError::unknown_name("app", &self.first, known, hint)
    }

    /// Looks up the selected service in `apps`. The name of an app selects its only service.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::find`], or if the selector names an app that has several services.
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
