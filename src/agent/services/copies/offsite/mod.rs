//! Volumes at backup targets (decision 41). The member that writes backups [`upload`]s the files of the
//! standbys' stores as they are, so each is a restic repository there, too. A [`catalog`] lists them, because
//! some targets cannot. A restore reads what it needs from there, and [`download`]s nothing else.

mod catalog;
mod download;
mod folder;
mod upload;

use std::time::Duration;

use raptor_api::snapshots::{BackUpVolumes, VolumesBackedUp};
use raptor_api::{AgentError, WriteRequest};
use raptor_machines::config::usable::of_document;
use raptor_model::display::abridged_list;
use raptor_store::document::CONFIG;
use raptor_sys::clock::wall_clock;
use tokio::time::{Instant, sleep, timeout};

use crate::AgentContext;
use crate::controller::backup_scheduler::{LastBackup, backup_member, volumes_record};
use crate::controller::observer::INITIAL_SYNC_MAX;
use crate::handle::Command;

pub(super) use download::BackedUpStore;
pub(crate) use download::{fetch_app_files, list};

/// While volumes are due: another member may have to take over. Also the shortest time between two attempts.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

const ERRORS_MAX: usize = 3;

/// Backs up the volumes when they are due, as long as the agent runs.
pub(super) async fn run(agent: &AgentContext) {
    let mut changes = agent.controller().backups.subscribe();
    loop {
        let state = changes.borrow_and_update().clone();
        let due =
            state.volume_targets().filter_map(|it| Some((state.volumes_due_at(it)?, it))).min();
        let wait = due.map_or(Duration::MAX, |(at, _)| at.since(wall_clock()));
        let Some((_, target)) = due.filter(|_| wait.is_zero()) else {
            let _ = timeout(wait, changes.changed()).await;
            continue;
        };
        if check_responsible(agent).await.is_ok() {
            // Its record has the error.
            let _ = back_up(agent, target).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_responsible(agent: &AgentContext) -> Result<(), AgentError> {
    let fleet = agent.handle().ask(Command::Fleet).await?;
    let replaced = || AgentError::Unavailable("another member writes the backups now".to_owned());
    (backup_member(&fleet) == Some(fleet.me)).then_some(()).ok_or_else(replaced)
}

/// The settings and secrets follow the document by a moment.
async fn wait_for_target(agent: &AgentContext, target: &str) -> Result<(), AgentError> {
    let document = agent.handle().ask(Command::Document).await?;
    let wanted = of_document(&document[CONFIG], &["backup"]).backup.targets.remove(target);
    let mut state = agent.controller().backups.subscribe();
    let arrival = state.wait_for(|it| it.config.targets.get(target) == wanted.as_ref());
    let _ = timeout(POLL_INTERVAL, arrival).await;
    Ok(())
}

pub(crate) async fn back_up_now(
    agent: &AgentContext,
    request: &BackUpVolumes,
) -> Result<VolumesBackedUp, AgentError> {
    // A member that has just started does not know its cluster yet.
    let deadline = Instant::now() + INITIAL_SYNC_MAX;
    let member = loop {
        match backup_member(&agent.handle().ask(Command::Fleet).await?) {
            None if Instant::now() < deadline => sleep(POLL_INTERVAL / 20).await,
            member => break member,
        }
    };
    match member {
        Some(node) if node == agent.me() => back_up(agent, &request.target).await,
        Some(node) => agent.call_member(node, request).await,
        None => Err(AgentError::Unavailable("no member can write backups now".to_owned())),
    }
}

/// Also records the result.
async fn back_up(agent: &AgentContext, target: &str) -> Result<VolumesBackedUp, AgentError> {
    let name = volumes_record(target);
    let _alone = agent.copies().work.lock(&name).await;
    wait_for_target(agent, target).await?;
    let (started, state) = (wall_clock(), agent.controller().backups.borrow().clone());
    if state.volume_targets().all(|it| it != target) {
        return Err(AgentError::Invalid(format!("the backup target {target} takes no volumes")));
    }
    let result = upload::all(agent, target).await;
    // Its successor has the newer result.
    check_responsible(agent).await?;
    let before = state.volumes(target);
    // The clock of the member that wrote the archive may be ahead.
    let tried_at = Some(started).max(state.record(target).at);
    let mut record = LastBackup {
        tried_at,
        by: Some(agent.me()),
        name: state.volumes_place(target),
        ..before.clone()
    };
    match &result {
        Ok(VolumesBackedUp { volumes, errors, left, .. }) => {
            (record.volumes, record.left) = (volumes.clone(), left.clone());
            record.error = Some(abridged_list(errors, ERRORS_MAX)).filter(|it| !it.is_empty());
            record.at = if errors.is_empty() { tried_at } else { before.at };
        }
        Err(error) => record.error = Some(error.to_string()),
    }
    let request = WriteRequest {
        note: "backup".to_owned(),
        changes: record.changes(&name, &agent.controller().backups.borrow().record(&name)),
    };
    if let Err(error) = agent.handle().ask(|reply| Command::Write(request, reply)).await {
        tracing::warn!(%error, "the result of a backup could not be recorded");
    }
    result
}
