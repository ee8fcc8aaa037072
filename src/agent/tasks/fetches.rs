//! Downloads the image and the files for a task while its predecessor still runs.
//!
//! A fetch is the first part of a task's start, performed by a [`TaskRunner`] that goes no further.
//! It is reported apart from the tasks, and is not persisted: after a restart of the agent, the
//! order is simply repeated.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;

use futures_util::FutureExt as _;
use raptor_model::{AppSpec, TaskId};
use raptor_planner::services::member_report::{FetchOrder, FetchReport};
use raptor_planner::services::plan::FetchState;
use tokio::sync::watch;
use tokio::task::{self, JoinSet};

use crate::tasks::known_task::KnownTask;
use crate::tasks::runner::TaskRunner;

/// The serial number in the task id of a fetch. The serial numbers of real tasks start at 1.
pub(super) const FETCH_SERIAL: u64 = 0;

/// The fetches of this member, at most one for each slot.
#[derive(Default)]
pub(crate) struct Fetches {
    by_id: BTreeMap<TaskId, Fetch>,
    runners: JoinSet<()>,
}

struct Fetch {
    order: FetchOrder,
    /// The progress of the fetch, shared with its runner.
    task: watch::Sender<KnownTask>,
    runner: task::Id,
}

impl Fetches {
    /// Starts a fetch, unless its slot already has a fetch. A cancelled fetch keeps its slot until
    /// it has cleaned up.
    pub(crate) fn begin(&mut self, order: FetchOrder, app: Arc<AppSpec>, runner: TaskRunner) {
        self.by_id.entry(runner.id.clone()).or_insert_with(|| {
            let task = runner.task.clone();
            let runner = self.runners.spawn(runner.run_fetch(app).boxed()).id();
            Fetch { order, task, runner }
        });
    }

    pub(crate) fn cancel_if(&self, is_obsolete: impl Fn(&FetchOrder) -> bool) {
        for fetch in self.by_id.values().filter(|fetch| is_obsolete(&fetch.order)) {
            fetch.task.send_modify(KnownTask::stop);
        }
    }

    /// Waits until the runner of any fetch has exited, and removes that fetch. This method is
    /// cancel safe.
    pub(crate) async fn remove_next_finished(&mut self) {
        let runner = match self.runners.join_next_with_id().await {
            Some(Ok((runner, ()))) => runner,
            Some(Err(error)) => {
                tracing::error!(%error, "the runner of a fetch has failed");
                error.id()
            }
            None => pending().await,
        };
        self.by_id.retain(|_, fetch| fetch.runner != runner);
    }

    pub(crate) fn reports(&self) -> Vec<FetchReport> {
        self.by_id.values().filter_map(Fetch::report).collect()
    }
}

impl Fetch {
    /// Returns the progress of this fetch for the coordinator, or `None` if the fetch has been
    /// cancelled.
    fn report(&self) -> Option<FetchReport> {
        let task = self.task.borrow();
        if task.is_stopping {
            return None;
        }

        let text = task.app()?.redact(&self.order.service, task.problem());
        let state = if task.start_error.is_some() {
            FetchState::Failed { reason: text }
        } else if task.is_starting {
            FetchState::Running { stage: text }
        } else {
            FetchState::Done
        };
        Some(FetchReport {
            order: self.order.clone(),
            state,
            unnamed_volume_paths: task.unnamed_volume_paths.clone(),
        })
    }
}
