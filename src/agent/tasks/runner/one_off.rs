//! Runs a one-off task. The runner creates the task, but the client starts it, so that none of its
//! input or output is lost. The task is removed when the client disconnects, by which time the
//! client has the exit status.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::one_off::RunProgress;
use raptor_model::{TaskPhase, TaskSpec};
use raptor_planner::services::DrainState;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::tasks::known_task::KnownTask;
use crate::tasks::one_off::OneOffOrder;
use crate::tasks::runner::TaskRunner;
use crate::tasks::runner::error::{StartError, StepAbort};

/// How long a created task waits for its client to start it.
const START_TIMEOUT: Duration = Duration::from_secs(60);

impl TaskRunner {
    pub(crate) async fn run_one_off(self, OneOffOrder { app, updates, .. }: OneOffOrder) {
        let fail = |abort: StepAbort| {
            if let StepAbort::Failed(error) = abort {
                updates.send_modify(|update| update.error = Some(format_error_chain(&error)));
            }
        };
        let work = async {
            match self.prepare(Arc::clone(&app)).await {
                Ok(prepared) => {
                    let result = self.create_for_client(&prepared.spec, &updates).await;
                    fail(result.err().unwrap_or(StepAbort::Stopped));
                    self.remove().await;
                }
                Err(abort) => fail(abort),
            }
        };
        let client = async {
            tokio::select! {
                () = updates.closed() => {}
                // The task's app was removed.
                () = self.wait_for(|task| (task.traffic != DrainState::Open).then_some(())) => {}
                () = self.forward_stages(&updates) => {}
            }
            self.update(KnownTask::stop);
            pending::<()>().await;
        };
        tokio::select! {
            () = work => {}
            () = client => {}
        }
        self.context.preparer.remove_task_files(&self.id).await;
    }

    /// Creates the task, and sends the client the command that starts it. Returns when the task
    /// must be removed.
    async fn create_for_client(
        &self,
        spec: &TaskSpec,
        updates: &watch::Sender<RunProgress>,
    ) -> Result<(), StepAbort> {
        self.create_with_data(spec).await?;
        let argv = self.watch.runtime.attach_command(spec).await?;
        updates.send_modify(|update| update.argv = Some(argv));
        let has_begun = |task: &KnownTask| {
            task.phase().is_some_and(|phase| *phase != TaskPhase::Starting).then_some(())
        };
        if self.unless_stopped(timeout(START_TIMEOUT, self.wait_for(has_begun))).await?.is_err() {
            // Docker may have been too busy to report the start.
            let status = self.unless_stopped(self.watch.fresh_task_status(&self.id)).await?;
            if status.is_none_or(|status| status.phase == TaskPhase::Starting) {
                return Err(StartError::NotAttached.into());
            }
        }
        self.unless_stopped(pending::<()>()).await
    }

    async fn forward_stages(&self, updates: &watch::Sender<RunProgress>) {
        loop {
            let shown = updates.borrow().stage.clone();
            let stage =
                self.wait_for(|task| (task.stage != shown).then(|| task.stage.clone())).await;
            updates.send_modify(|update| update.stage = stage);
        }
    }
}
