//! Decides, without I/O, which stopped containers a member resumes by itself after a reboot.
//!
//! Usually the coordinator resumes them, in the order of their dependencies. A worker may have no
//! coordinator.

use std::time::Duration;

use raptor_model::service::DependencyCondition;
use raptor_model::{Moment, ServiceSpec, TaskId, TaskPhase};
use raptor_planner::services::TaskState;

use crate::tasks::known_task::KnownTask;

/// A member that gets no request for its report for this long assumes that it has no coordinator.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(45);

/// Returns whether a reboot has left `task` stopped, and nobody has ordered it to resume yet.
pub(super) fn is_held(task: &KnownTask, now: Moment) -> bool {
    !task.is_job
        && !task.must_resume
        && task.state(now) == TaskState::Held
        && matches!(task.phase(), Some(TaskPhase::Exited { exit }) if exit.code.is_none())
}

/// Returns the held tasks that this member may resume by itself. `asked_at` is when a coordinator
/// last requested this member's report. Without a coordinator, only dependencies on this member are
/// considered.
pub(super) fn resumable_tasks(tasks: &[KnownTask], now: Moment, asked_at: Moment) -> Vec<TaskId> {
    let has_coordinator = now.since(asked_at) < COORDINATOR_TIMEOUT;

    let mut resumable = Vec::new();
    for task in tasks.iter().filter(|task| is_held(task, now)) {
        let Some(service) = task.service() else { continue };

        // Docker would have started this container at boot, if its secret files had existed.
        let lacked_only_secrets = service.depends_on.is_empty()
            && !service.secrets.is_empty()
            && !service.has_recoverable_data();
        if lacked_only_secrets
            || (!has_coordinator && are_dependencies_met(task, service, tasks, now))
        {
            resumable.push(task.id.clone());
        }
    }
    resumable
}

/// Returns whether `task` may start, given the state of the services that `service` depends on.
/// Only the dependencies among `tasks` are checked.
fn are_dependencies_met(
    task: &KnownTask,
    service: &ServiceSpec,
    tasks: &[KnownTask],
    now: Moment,
) -> bool {
    tasks.iter().filter(|other| other.id.app() == task.id.app()).all(|other| {
        let Some(dependency) = service.depends_on.get(other.id.service()) else { return true };
        match other.state(now) {
            TaskState::Held | TaskState::Starting => other.is_job,
            TaskState::Unready { .. } => dependency.condition == DependencyCondition::Started,
            _ => true,
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raptor_model::{TaskExit, TaskStatus};
    use raptor_runtime::RuntimeKind;
    use serde_json::{from_value, json};

    use super::*;
    use crate::tasks::known_task::tests::status;

    #[test]
    fn container_that_lacked_only_its_secrets_waits_for_no_coordinator() {
        let now = Moment::default();
        let secrets = json!([{"secret": "key", "target": "/key", "mode": 0}]);
        let waiting = json!({"secrets": secrets, "depends_on": {"other": {}}});
        let app =
            json!({"name": "shop", "services": {"web": {"secrets": secrets}, "late": waiting}});
        let app = Arc::new(from_value(app).unwrap());
        let task = |service: &str| {
            let phase = TaskPhase::Exited { exit: TaskExit::default() };
            let status = TaskStatus {
                id: format!("shop.{service}.1.1").parse().unwrap(),
                ..status(0, phase)
            };
            let mut task = KnownTask::adopted(now, RuntimeKind::Docker, status);
            task.set_app(&app, false);
            task
        };
        assert_eq!(resumable_tasks(&[task("web"), task("late")], now, now), [task("web").id]);
    }
}
