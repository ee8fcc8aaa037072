//! Judges whether the tasks that a command has started work, and waits for services whose data has
//! been restored, recovered or moved.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_model::{AppName, Name, ServiceName, Status, TaskId};
use raptor_planner::services::status::{AppStatus, ServiceReport, TaskReport, TaskStateSummary};
use tokio::time::sleep;

use crate::apps::waiting::{WaitOutcome, wait_until};
use crate::error::CommandError;
use crate::interrupt::Interrupt;

const READY_TIMEOUT: Duration = Duration::from_secs(120);
const MEMBER_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESTARTS_MAX: u32 = 2;

/// The tasks of a service for which a command is responsible.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WatchedTasks {
    /// The tasks that did not exist before the command.
    New,
    /// All tasks.
    All,
}

/// What one report of a service says about a command that waits for it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The change has not taken effect yet.
    Pending,
    /// The change has taken effect, and has started no task that needs watching.
    Done,
    /// The watched tasks are ready now. Contains the restart count of each.
    Ready(BTreeMap<TaskId, u32>),
    /// A watched task has exited for good, keeps crashing, or has a failed `post_start` command.
    Failed { reason: String },
}

impl Readiness {
    /// Returns whether the `later` readiness confirms this one.
    pub(crate) fn holds_in(&self, later: &Self) -> bool {
        matches!((self, later), (Self::Failed { .. }, Self::Failed { .. })) || self == later
    }
}

impl WatchedTasks {
    /// Judges the current `tasks` of a service that had the tasks `before` when the command began.
    /// `is_done` says whether their number and state are what the command has asked for.
    pub(crate) fn readiness(
        self,
        before: &[TaskReport],
        tasks: &[TaskReport],
        is_done: bool,
    ) -> Readiness {
        let mut restart_counts = BTreeMap::new();
        for task in tasks.iter().filter(|task| !task.id.is_one_off()) {
            let earlier = before.iter().find(|earlier| earlier.id == task.id);
            if matches!(self, Self::New) && earlier.is_some() {
                continue;
            }

            let restarts = task.restarts.saturating_sub(earlier.map_or(0, |task| task.restarts));
            if restarts > RESTARTS_MAX {
                let cause = if task.problem.is_empty() { &task.note } else { &task.problem };
                return Readiness::Failed {
                    reason: format!("{} keeps crashing ({cause})", task.id),
                };
            }
            let has_exited = task.state == TaskStateSummary::Ended && task.started_at.is_some();
            if (has_exited || task.has_failed_hook) && !is_done {
                return Readiness::Failed { reason: format!("{}: {}", task.id, task.problem) };
            }
            restart_counts.insert(task.id.clone(), task.restarts);
        }

        if !is_done {
            Readiness::Pending
        } else if restart_counts.is_empty() {
            Readiness::Done
        } else {
            Readiness::Ready(restart_counts)
        }
    }
}

/// Returns whether a new task has restarted so often that a command should stop waiting for it.
pub(crate) fn keeps_crashing(task: &TaskReport) -> bool {
    task.state != TaskStateSummary::Ready && task.restarts > RESTARTS_MAX
}

/// Waits for `services`, given as pairs of app and service name, to become ready on `node`. Returns
/// a message for each service that does not.
///
/// Reports can arrive late. `is_from_before` recognises a task that the command has stopped, and
/// that therefore says nothing about the result.
pub(crate) async fn wait_and_report_unready(
    client: &ApiClient,
    services: &[(AppName, ServiceName)],
    node: &Name,
    is_from_before: impl Fn(&TaskReport) -> bool,
    interrupt: &Interrupt,
) -> Result<Vec<String>, CommandError> {
    let is_outdated = |report: &ServiceReport| report.tasks.iter().any(&is_from_before);
    let is_settled = |report: &ServiceReport| {
        let mut here = report
            .tasks
            .iter()
            .filter(|task| task.node.as_ref() == Some(node) && !is_from_before(task));
        // No task starts on `node` for the volume of a replica that was scaled away.
        (report.is_ready() && !is_outdated(report))
            || report.job.is_some()
            || here.any(|task| task.state == TaskStateSummary::Ready || keeps_crashing(task))
    };
    let obstacle = |report: &ServiceReport| {
        if is_outdated(report) && !is_settled(report) {
            Some("no new task has been reported".to_owned())
        } else if report.is_down() || (report.job.is_none() && report.counts.is_none()) {
            Some(report.note.clone())
        } else {
            None
        }
    };
    let mut unready = Vec::new();
    let waited = wait_until(client, interrupt, READY_TIMEOUT, |apps: &[AppStatus]| {
        let reports =
            apps.iter().flat_map(|app| app.services.iter().map(|report| (&app.app, report)));
        let reports: Vec<_> = reports
            .filter(|(app, report)| services.contains(&((*app).clone(), report.service.clone())))
            .collect();
        let lines = reports.iter().filter_map(|(app, report)| {
            Some(format!("{app}/{} is not ready: {}", report.service, obstacle(report)?))
        });
        unready = lines.collect();
        reports.iter().all(|(_, report)| is_settled(report)).then_some(())
    });

    if services.is_empty() {
        return Ok(Vec::new());
    }
    let hint = format!("{node} has the data; `raptor services` shows when the services are ready");
    let waited = tokio::select! {
        waited = waited => waited,
        error = failure_of(client, node) => return Err(error),
    };
    match waited {
        Ok(WaitOutcome::Done(()) | WaitOutcome::TimedOut) => Ok(unready),
        Ok(WaitOutcome::Interrupted) => Err(CommandError::interrupted().with_hint(hint)),
        Err(error) => Err(error.with_hint(hint)),
    }
}

/// Polls until the member `node` has failed, and returns the error for that. Never returns
/// otherwise.
async fn failure_of(client: &ApiClient, node: &Name) -> CommandError {
    loop {
        sleep(MEMBER_POLL_INTERVAL).await;
        let members = client.members().await.unwrap_or_default();
        if members.iter().any(|member| member.name == *node && member.status == Status::Failed) {
            return CommandError::remote(format!(
                "{node} received the data, but then became unreachable"
            ))
            .with_hint("run `raptor status` to see which copy is left");
        }
    }
}
