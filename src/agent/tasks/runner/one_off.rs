//! The life of a one-off task. Its runner creates it, and its client starts it, so that no byte of its input
//! or output gets lost. It is removed when the client has gone, which has its exit status by then.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_api::one_off::RunProgress;
use raptor_model::{TaskPhase, TaskSpec};
use raptor_planner::services::Traffic;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::tasks::known_task::KnownTask;
use crate::tasks::one_off::OneOff;
use crate::tasks::runner::TaskRunner;
use crate::tasks::runner::error::{StartError, StepAbort};

/// How long a task that is created waits for its client to start it.
const START_TIMEOUT: Duration = Duration::from_secs(60);

impl TaskRunner {
    pub(crate) async fn run_one_off(self, OneOff { app, updates, .. }: OneOff) {
        let fail = |abort: StepAbort| {
            if let StepAbort::Failed(error) = abort {
                updates.send_modify(|update| update.error = Some(chain(&error)));
            }
        };
        let work = async {
            match self.prepare(Arc::clone(&app)).await {
                Ok(spec) => {
                    fail(self.hand_over(&spec, &updates).await.err().unwrap_or(StepAbort::Stopped));
                    self.remove().await;
                }
                Err(abort) => fail(abort),
            }
        };
        let client = async {
            tokio::select! {
                () = updates.closed() => {}
                // Its app was removed.
                () = self.wait_for(|task| (task.traffic != Traffic::Open).then_some(())) => {}
                () = self.show_stages(&updates) => {}
            }
            self.update(KnownTask::stop);
            pending::<()>().await;
        };
        tokio::select! {
            () = work => {}
            () = client => {}
        }
        self.context.preparer.forget(&self.id).await;
    }

    /// Creates the task, and returns when it must be removed.
    async fn hand_over(
        &self,
        spec: &TaskSpec,
        updates: &watch::Sender<RunProgress>,
    ) -> Result<(), StepAbort> {
        self.create_with_data(spec).await?;
        let argv = self.watch.runtime.attach_command(spec).await?;
        updates.send_modify(|update| update.argv = Some(argv));
        let has_begun =
            |task: &KnownTask| task.phase().filter(|it| **it != TaskPhase::Starting).map(|_| ());
        if self.unless_stopped(timeout(START_TIMEOUT, self.wait_for(has_begun))).await?.is_err() {
            // The engine may have been too busy to tell.
            let status = self.unless_stopped(self.watch.status(&self.id)).await?;
            if status.is_none_or(|status| status.phase == TaskPhase::Starting) {
                return Err(StartError::NotAttached.into());
            }
        }
        self.unless_stopped(pending::<()>()).await
    }

    async fn show_stages(&self, updates: &watch::Sender<RunProgress>) {
        loop {
            let shown = updates.borrow().stage.clone();
            let stage =
                self.wait_for(|task| (task.stage != shown).then(|| task.stage.clone())).await;
            updates.send_modify(|update| update.stage = stage);
        }
    }
}
