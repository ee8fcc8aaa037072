//! Which containers a member starts again by itself after a boot. Pure.
//!
//! Usually the coordinator does that, in the order of their dependencies (decision 26). A worker may have no
//! coordinator.

use std::time::Duration;

use raptor_model::service::DependencyCondition;
use raptor_model::{Moment, TaskId, TaskPhase};
use raptor_planner::services::TaskState;

use crate::tasks::known_task::KnownTask;

/// A coordinator asks for a member's report more often than this.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) fn is_held(task: &KnownTask, now: Moment) -> bool {
    !task.is_job
        && !task.must_resume
        && task.state(now) == TaskState::Held
        && matches!(task.phase(), Some(TaskPhase::Exited { exit }) if exit.code.is_none())
}

/// `asked_at` is when a coordinator asked last. Without one, only the dependencies on this member count.
pub(super) fn to_resume(tasks: &[KnownTask], now: Moment, asked_at: Moment) -> Vec<TaskId> {
    let may_run = |task: &&KnownTask| {
        let Some(service) = task.service() else { return false };
        // Its engine would have started it, if the files of its secrets had been there.
        if service.depends_on.is_empty() && !service.secrets.is_empty() && !service.has_own_volume()
        {
            return true;
        }
        let is_met = |other: &KnownTask| {
            let need = service.depends_on.get(other.id.service());
            let Some(need) = need.filter(|_| other.id.app() == task.id.app()) else { return true };
            match other.state(now) {
                TaskState::Held | TaskState::Starting => other.is_job,
                TaskState::Unready { .. } => need.condition == DependencyCondition::Started,
                _ => true,
            }
        };
        now.since(asked_at) >= COORDINATOR_TIMEOUT && tasks.iter().all(is_met)
    };
    let held = tasks.iter().filter(|task| is_held(task, now));
    held.filter(may_run).map(|task| task.id.clone()).collect()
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
        assert_eq!(to_resume(&[task("web"), task("late")], now, now), [task("web").id]);
    }
}
