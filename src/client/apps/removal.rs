//! Removes an app, and deletes its volumes on request.

use std::collections::BTreeSet;

use raptor_api::request::ListVolumes;
use raptor_api::{ApiClient, ClientError, VolumeReport, WriteRequest};
use raptor_model::display::printable;
use raptor_model::{AppName, EventKind, Name, Status};
use raptor_planner::problems::apps::deletion_remedy;
use raptor_planner::services::commands::{AppChange, AppRemoval};
use raptor_planner::services::deletions::pending_deletions;
use raptor_planner::services::status::AppStatus;
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::apps::last_snapshot::{StoppedWriters, stop_writers_and_snapshot, try_snapshot};
use crate::apps::unreachable::{UnconfirmedMembers, suspend_failover};
use crate::apps::waiting::{CHANGE_TIMEOUT, WaitOutcome, interrupted_error, wait_for_app};
use crate::apps::{check_app_exists, check_tasks_known, commands};
use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent};
use crate::machines::protection::last_copy_warning;
use crate::secrets::secrets_exclusive_to_app;
use crate::session::Session;
use crate::volumes::{
    describe_kept_data, format_with_sizes, planned_deletions, remove_volume, undeleted_volumes,
    volumes_exclusive_to_app,
};

const LEFT_VOLUMES_HINT: &str = "run `raptor volume ls` to list the volumes that a removed app left behind, and `raptor volume rm` to \
     delete them";

/// The volumes that no other app uses, and whether the removal of their app keeps or deletes them.
#[derive(Debug, Clone, Serialize)]
pub enum OwnVolumes {
    /// The volumes stay on their members.
    #[serde(rename = "volumes", serialize_with = "volume_names")]
    Kept(Vec<VolumeReport>),
    /// The volumes are deleted, as `--volumes` requests.
    #[serde(rename = "deleted_volumes", serialize_with = "volume_names")]
    Deleted(Vec<VolumeReport>),
}

fn volume_names<S: serde::Serializer>(
    volumes: &[VolumeReport],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(volumes.iter().map(|volume| &volume.name))
}

/// A description of what the removal of an app will do.
#[derive(Debug, Serialize)]
pub struct RemovalPlan {
    /// The write that removes the app from the document.
    #[serde(flatten)]
    pub request: WriteRequest,
    /// The app's volumes, and whether they will be deleted.
    #[serde(flatten)]
    pub volumes: OwnVolumes,
}

/// The result of removing an app.
#[derive(Debug, Serialize)]
pub struct AppRemoved {
    /// The name of the app.
    pub removed: AppName,
    /// The app's volumes, and whether they were deleted.
    #[serde(flatten)]
    pub volumes: OwnVolumes,
    /// The name of one of the app's replicated volumes, if it has any.
    #[serde(skip)]
    pub copied: Option<String>,
    /// The members that have not confirmed that the app's tasks have stopped.
    #[serde(flatten)]
    pub unconfirmed: UnconfirmedMembers,
}

/// Plans the removal of an app that has passed [`check_removable`]. Performing it waits until the
/// tasks have stopped.
///
/// # Errors
///
/// Fails if the agent does not respond, or if the state of the app is unknown.
pub async fn plan_removal(
    session: &Session,
    client: ApiClient,
    app: AppName,
    with_volumes: bool,
    interrupt: Interrupt,
) -> Result<PlannedChange<'_, RemovalPlan, AppRemoved>, CommandError> {
    let document = client.document().await?;
    let listed = client.call(&ListVolumes).await?;
    let members = client.members().await?;
    let all_apps = document.all_apps();

    let mut own = volumes_exclusive_to_app(&document, &app, &listed, &members);
    own.extend(undeleted_volumes(&all_apps, &app, &listed, &members));
    let (deleted, volumes) = if with_volumes {
        (own.clone(), OwnVolumes::Deleted(own))
    } else {
        (Vec::new(), OwnVolumes::Kept(own))
    };

    let before = client.apps().await?.into_iter().find(|status| status.app == app);
    // Only the list of the tasks tells which members must confirm the removal.
    if let Some(status) = &before {
        check_tasks_known(status)?;
    }
    let statuses = before.iter().flat_map(|status| status.volumes.clone());
    let copied =
        statuses.filter(|status| status.copied_at.is_some()).map(|status| status.volume).min();

    let filled = listed.iter().filter(|report| !report.is_missing && !report.is_empty);
    let mut removal = AppRemoval {
        owners: all_apps.get(&app).map_or_default(|record| record.owners.clone()),
        filled_volumes: filled.map(|report| report.name.clone()).collect(),
        deletions: planned_deletions(&deleted, &members),
        secrets: secrets_exclusive_to_app(&document, &app),
        stopped_writers: BTreeSet::new(),
    };
    for sentence in describe_kept_data(&document, &app, &members) {
        session.note(&sentence);
    }
    if !with_volumes {
        let is_alive = |name: &Name| {
            members.iter().any(|member| member.name == *name && member.status == Status::Alive)
        };
        for copy in before.iter().flat_map(|status| &status.volumes) {
            // A standby that has no copy yet gets the last snapshot.
            if copy.protected_at.is_none() && !copy.protected_by.iter().any(is_alive) {
                session.note(&last_copy_warning(copy, wall_clock()));
            }
        }
    }

    let mut command = commands::new(&app, AppChange::Remove(removal.clone()));
    let request = commands::preview(&client, &command).await?;
    let plan = RemovalPlan { request, volumes: volumes.clone() };
    Ok(PlannedChange::new(plan, async move {
        if !deleted.is_empty() {
            let question =
                format!("remove {app} and delete its data: {}", format_with_sizes(&deleted));
            confirm(session, &question).await?;
        }
        let writers = save_data(session, &client, &app, with_volumes, &interrupt).await?;
        removal.stopped_writers.clone_from(&writers.services);
        command.change = AppChange::Remove(removal);
        match client.call(&command).await {
            Ok(_) => {}
            Err(error @ ClientError::Rejected(_)) => {
                return Err(writers.restart(&client, error.into()).await);
            }
            // The agent may have removed the app.
            Err(error) => return Err(error.into()),
        }

        let data = if deleted.is_empty() { "" } else { " with its data" };
        let event = AuditEvent::new(EventKind::Deploy, &app, &format!("removed {app}{data}"));
        journal::record(session, &client, vec![event]).await;

        let mut warned = BTreeSet::new();
        let is_gone = |status: Option<&AppStatus>| {
            let Some(left) = status else {
                return Some(());
            };
            for problem in left.services.iter().flat_map(|service| &service.engine_problems) {
                if warned.insert(problem.clone()) {
                    session.note(&format!("warning: {}", printable(&problem.to_string())));
                }
            }
            None
        };
        let stopped = match wait_for_app(&client, &app, &interrupt, CHANGE_TIMEOUT, is_gone).await {
            Ok(WaitOutcome::Done(())) => Ok(()),
            Ok(WaitOutcome::Interrupted) => Err(interrupted_error()),
            Ok(WaitOutcome::TimedOut) => {
                Err(CommandError::user(format!("the tasks of {app} have not stopped"))
                    .with_hint(format!("run `raptor service tasks {app}` to list them")))
            }
            Err(error) => Err(error),
        };
        stopped.map_err(|error| with_left_volumes(error, &app, &deleted))?;

        let services = before.as_ref().map_or(&[][..], |status| &status.services);
        let unconfirmed = UnconfirmedMembers::after_stop(&client, &app, services)
            .await
            .map_err(|error| with_left_volumes(error, &app, &deleted))?;

        if unconfirmed.has_running_tasks() && !deleted.is_empty() {
            let error = CommandError::remote(format!("some tasks of {app} are still running"));
            return Err(with_left_volumes(error, &app, &deleted));
        }
        delete_volumes(session, &client, &app, &deleted).await?;
        Ok(AppRemoved { removed: app, volumes, copied, unconfirmed })
    }))
}

/// Takes the last snapshot of `app`, and keeps its data from failing over. Returns the services that
/// were stopped for the snapshot.
async fn save_data(
    session: &Session,
    client: &ApiClient,
    app: &AppName,
    with_volumes: bool,
    interrupt: &Interrupt,
) -> Result<StoppedWriters, CommandError> {
    let stopped = if with_volumes {
        try_snapshot(session, client, app, interrupt).await?;
        StoppedWriters::none(app)
    } else {
        stop_writers_and_snapshot(session, client, app, interrupt).await?
    };

    match suspend_failover(client, app).await {
        Ok(()) => Ok(stopped),
        Err(error) => Err(stopped.restart(client, error).await),
    }
}

/// Checks that `service rm` has something to do for `app`: the app exists, or some of its volumes
/// still await deletion.
///
/// # Errors
///
/// Fails if the app is unknown or already removed, or if the agent is unreachable.
pub async fn check_removable(
    client: &ApiClient,
    apps: &[AppStatus],
    app: &AppName,
    with_volumes: bool,
) -> Result<(), CommandError> {
    let all_apps = client.app_sections().await?.all_apps();
    if !pending_deletions(&all_apps, app).is_empty() {
        return Ok(());
    }
    if !with_volumes {
        return check_app_exists(apps, app);
    }

    // An app is still listed while its last tasks stop, but its file no longer tells which volumes
    // are its own.
    if all_apps.get(app).is_some_and(|record| record.is_removed() && !record.owners.is_empty()) {
        return Err(
            CommandError::user(format!("{app} is already removed")).with_hint(LEFT_VOLUMES_HINT)
        );
    }
    check_app_exists(apps, app).map_err(|error| error.with_hint(LEFT_VOLUMES_HINT))
}

/// Tries to delete every volume, so that one unreachable member does not block the others.
async fn delete_volumes(
    session: &Session,
    client: &ApiClient,
    app: &AppName,
    volumes: &[VolumeReport],
) -> Result<(), CommandError> {
    let mut first_error = None;
    let mut left = Vec::new();
    for volume in volumes {
        if let Err(error) = remove_volume(session, client, volume).await {
            first_error = first_error.or(Some(error));
            left.push(volume.clone());
        }
    }

    match first_error {
        Some(error) => Err(with_left_volumes(error, app, &left)),
        None => Ok(()),
    }
}

/// Adds to `error` the volumes that `service rm --volumes` has left behind. The user must know,
/// because members never delete data by themselves.
fn with_left_volumes(error: CommandError, app: &AppName, left: &[VolumeReport]) -> CommandError {
    if left.is_empty() {
        return error;
    }
    error
        .with_detail(format!(
            "{app} is removed, but these volumes were not deleted: {}",
            format_with_sizes(left)
        ))
        .with_hint(deletion_remedy(app))
}
