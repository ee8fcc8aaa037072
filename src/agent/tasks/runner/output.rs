//! Watches the log of a job, or of a task that is not ready. A new line shows the coordinator that
//! a slow migration is making progress.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use raptor_model::{Health, LogQuery, TaskPhase};
use tokio::time::{sleep, timeout};

use crate::tasks::known_task::KnownTask;
use crate::tasks::runner::TaskRunner;

const POLL_INTERVAL: Duration = Duration::from_secs(30);

impl TaskRunner {
    /// Keeps [`KnownTask::last_output`] up to date. Never returns.
    pub(super) async fn watch_output(&self) {
        loop {
            self.wait_for(|task| is_working(task).then_some(())).await;
            sleep(POLL_INTERVAL).await;
            if !is_working(&self.task.borrow()) {
                continue;
            }

            let query = LogQuery { since: None, tail: Some(1), follow: false };
            let mut lines = self.watch.runtime.logs(&self.id, query);
            let Ok(Some(line)) = timeout(POLL_INTERVAL, lines.recv()).await else { continue };

            // The time of the line is left out, because repeating "waiting for db" is no progress.
            let mut hasher = DefaultHasher::new();
            line.text.hash(&mut hasher);
            self.update(|task| task.last_output = Some(hasher.finish()));
        }
    }
}

fn is_working(task: &KnownTask) -> bool {
    task.status.as_ref().is_some_and(|status| {
        status.phase == TaskPhase::Running && (task.is_job || status.health != Health::Healthy)
    })
}
