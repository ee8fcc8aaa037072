//! Takes the last snapshot of an app that is being removed.
//!
//! A removed app gets no scheduled snapshots, so its copies would otherwise lack its last writes for good.

use std::collections::BTreeSet;
use std::sync::Arc;

use raptor_api::ApiClient;
use raptor_model::{AppName, AppRecord, ServiceName, Status};
use raptor_planner::services::commands::AppChange;
use raptor_planner::services::replication::{
    VolumeGroup, is_kept_with_copies, kept_volume_groups, volume_groups,
};
use raptor_planner::services::status::{AppStatus, TaskReport, TaskStateSummary};

use crate::apps::commands;
use crate::apps::safety_snapshots::{accept_missing_snapshots, require_snapshot};
use crate::apps::waiting::{CHANGE_TIMEOUT, WaitOutcome, wait_for_app};
use crate::confirm::Consent;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::session::Session;
use crate::volumes::history::BEFORE_REMOVAL;

/// The services that were stopped for the last snapshot.
pub(super) struct StoppedWriters {
    app: AppName,
    pub(super) services: BTreeSet<ServiceName>,
}

impl StoppedWriters {
    pub(super) fn none(app: &AppName) -> Self {
        Self { app: app.to_owned(), services: BTreeSet::new() }
    }

    /// Starts the services again because the removal has failed with `error`, and returns that error.
    pub(super) async fn restart(&self, client: &ApiClient, error: CommandError) -> CommandError {
        if self.services.is_empty() {
            return error;
        }

        let command = commands::new(&self.app, AppChange::ResumeWriters(self.services.clone()));
        match client.call(&command).await {
            Ok(_) => error,
            Err(_) => self.services.iter().fold(error, |error, service| {
                error.with_detail(format!("{}/{service} stays stopped", self.app))
            }),
        }
    }
}

/// Snapshots the replicated data of `app` while it runs, for a user who is deleting that data. A
/// failed snapshot is only a warning.
///
/// # Errors
///
/// Fails if the user interrupts, or if the agent does not respond.
pub(super) async fn try_snapshot(
    session: &Session,
    client: &ApiClient,
    app: &AppName,
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    let mut session = session.clone();
    session.consents.insert(Consent::NoSnapshot);
    let (_, groups) = groups_to_save(&session, client, app).await?;
    require_snapshot(&session, client, &groups, BEFORE_REMOVAL.to_owned(), interrupt).await?;
    Ok(())
}

/// Stops the services of `app` that write replicated data, and snapshots that data.
///
/// # Errors
///
/// Fails if the user interrupts, or does not agree to continue without the snapshot. The services
/// are then started again.
pub(super) async fn stop_writers_and_snapshot(
    session: &Session,
    client: &ApiClient,
    app: &AppName,
    interrupt: &Interrupt,
) -> Result<StoppedWriters, CommandError> {
    let mut stopped = StoppedWriters::none(app);
    let (record, groups) = groups_to_save(session, client, app).await?;
    if groups.is_empty() {
        return Ok(stopped);
    }
    let volumes = groups.iter().flat_map(|group| &group.volumes);
    let writers: BTreeSet<ServiceName> =
        volumes.flat_map(|volume| volume.services.clone()).collect();

    stopped.services = writers.iter().filter(|name| !record.is_stopped(name)).cloned().collect();
    if !stopped.services.is_empty() {
        client.call(&commands::new(app, AppChange::StopWriters(stopped.services.clone()))).await?;
    }

    let saved = async {
        wait_until_stopped(client, app, &writers, interrupt).await?;
        require_snapshot(session, client, &groups, BEFORE_REMOVAL.to_owned(), interrupt).await
    };
    match saved.await {
        Ok(_) => Ok(stopped),
        Err(error) => Err(stopped.restart(client, error).await),
    }
}

/// Returns the record of `app`, and its replicated volumes on reachable members.
///
/// A removal that is repeated to finish a deletion saves the volumes again, because their tasks may
/// have kept running on the other side of a network partition.
async fn groups_to_save(
    session: &Session,
    client: &ApiClient,
    app: &AppName,
) -> Result<(Arc<AppRecord>, Vec<VolumeGroup>), CommandError> {
    let record = client.app_sections().await?.app(app).unwrap_or_default();
    let mut groups = volume_groups(app, &record);

    if record.is_removed() {
        let pending = &record.data.pending_deletions;
        groups = kept_volume_groups(app, &record, |volume| {
            pending.iter().any(|deletion| deletion.name == volume.name)
                && is_kept_with_copies(&record, &volume.name)
        });
    }
    Ok((record, reachable_groups(session, client, groups).await?))
}

/// Returns the `groups` whose owners are reachable. Asks before it leaves out any other group, so
/// that nothing is stopped for a removal that cannot proceed.
async fn reachable_groups(
    session: &Session,
    client: &ApiClient,
    groups: Vec<VolumeGroup>,
) -> Result<Vec<VolumeGroup>, CommandError> {
    if groups.is_empty() {
        return Ok(groups);
    }
    let members = client.members().await?;

    let mut reachable = Vec::new();
    let mut failures = Vec::new();
    for group in groups {
        // A member that has left has no data that could still be saved.
        let Some(owner) = members.iter().find(|member| member.id == group.owner) else { continue };
        if matches!(owner.status, Status::Alive | Status::Suspect) {
            reachable.push(group);
            continue;
        }
        for volume in &group.volumes {
            failures.push(format!(
                "{} gets no last snapshot, because {} is unreachable",
                volume.name, owner.name
            ));
        }
    }

    accept_missing_snapshots(session, &failures).await?;
    Ok(reachable)
}

/// Waits until the `writers` have no running task. A snapshot also works beside a task that cannot
/// be stopped, so a timeout is no error.
async fn wait_until_stopped(
    client: &ApiClient,
    app: &AppName,
    writers: &BTreeSet<ServiceName>,
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    let will_stop = |task: &TaskReport| {
        !matches!(task.state, TaskStateSummary::Ended | TaskStateSummary::Unknown)
            && !task.is_unstoppable
            && !task.id.is_one_off()
    };
    let have_stopped = |status: Option<&AppStatus>| {
        let services = status.iter().flat_map(|status| &status.services);
        let mut tasks = services
            .filter(|service| service.job.is_none() && writers.contains(&service.service))
            .flat_map(|service| &service.tasks);
        if tasks.any(will_stop) { None } else { Some(()) }
    };

    match wait_for_app(client, app, interrupt, CHANGE_TIMEOUT, have_stopped).await? {
        WaitOutcome::Done(()) | WaitOutcome::TimedOut => Ok(()),
        WaitOutcome::Interrupted => Err(CommandError::interrupted()),
    }
}
