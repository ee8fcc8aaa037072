//! Runs the agent's controllers.
//!
//! A controller names the part of the view that it depends on, and has one function that acts on
//! that part. The driver calls the function when the part changes, retries after errors, and
//! records the result for `raptor agent status`. The design follows kube's `Controller` and
//! omicron's background tasks.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use raptor_api::{AgentError, ControllerRun, ControllerStatus};
use raptor_sys::clock::wall_clock;
pub(crate) use raptor_sys::retry::Backoff;
use raptor_sys::sync::lock;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use crate::cluster::view::{ClusterView, ViewReader};

tokio::task_local! {
    static CURRENT_CONTROLLER: &'static str;
}

/// Returns the name of the controller whose code is running. The panic hook records it.
pub(crate) fn current_controller() -> Option<&'static str> {
    CURRENT_CONTROLLER.try_with(|name| *name).ok()
}

/// Keeps one aspect of this member, or of the cluster, in line with the view.
pub(crate) trait Controller: Send {
    /// The controller's name in `raptor agent status` and in the log.
    const NAME: &'static str;

    /// Whether the first run waits for the document. Without the document, everything would look
    /// unused.
    const NEEDS_DOCUMENT: bool = true;

    /// Whether a new input cancels a run. Otherwise the next run starts when the current run has
    /// finished.
    const CANCELS_OUTDATED_RUNS: bool = false;

    /// The delays between retries after [`Self::reconcile`] has failed.
    const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(30));

    /// The part of the view whose changes cause a run.
    type Input: PartialEq + Send + Sync;

    /// Selects the input. The driver calls this after every change of the view, so it must be
    /// cheap.
    fn input(view: &ClusterView) -> Self::Input;

    /// Brings the controlled state in line with `input`. The function must be idempotent.
    ///
    /// # Errors
    ///
    /// After an error, the controller runs again after [`Self::BACKOFF`], or earlier if something
    /// changes.
    fn reconcile(&mut self, input: &Self::Input) -> impl Future<Output = ReconcileResult> + Send;

    /// Returns the message of an ongoing failure that the controller retries on its own schedule,
    /// such as a failed backup. The message is shown as the result of each run, but causes no
    /// backoff.
    fn lasting_failure(&self) -> Option<String> {
        None
    }

    /// Waits for a reason to run that is not in the view, such as a finished job. It must be cancel
    /// safe.
    fn next_event(&mut self) -> impl Future<Output = ()> + Send {
        pending()
    }

    /// Returns the minimum time between two runs. Changes during that time cause a single run.
    fn cooldown(&self) -> Duration {
        Duration::ZERO
    }
}

pub(crate) type ReconcileResult = anyhow::Result<Requeue>;

/// When a controller runs again if nothing changes. An earlier time compares as less.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Requeue {
    After(Duration),
    OnChange,
}

/// Runs controllers and records their status. Clones share the list of controllers.
#[derive(Clone)]
pub(crate) struct ControllerDriver {
    view: ViewReader,
    statuses: Arc<Mutex<BTreeMap<&'static str, ControllerStatus>>>,
}

impl ControllerDriver {
    pub(crate) fn new(view: ViewReader) -> Self {
        Self { view, statuses: Arc::default() }
    }

    /// Returns the controllers that have been started, sorted by name.
    pub(crate) fn statuses(&self) -> Vec<ControllerStatus> {
        lock(&self.statuses).values().cloned().collect()
    }

    /// Runs `controller` until the returned future is dropped. A panic restarts the agent: see
    /// [`crate::monitors::panics`].
    pub(crate) fn run<'a, C: Controller + 'a>(&self, controller: C) -> BoxFuture<'a, ()> {
        let span = tracing::info_span!("controller", name = %C::NAME);
        let control_loop = self.clone().control_loop(controller).instrument(span);
        Box::pin(CURRENT_CONTROLLER.scope(C::NAME, control_loop))
    }

    async fn control_loop<C: Controller>(self, mut controller: C) {
        let status = ControllerStatus { name: C::NAME.to_owned(), ..ControllerStatus::default() };
        lock(&self.statuses).insert(C::NAME, status);
        if C::NEEDS_DOCUMENT {
            self.view.wait_for(|view| view.has_document).await;
        }

        loop {
            let input = C::input(&self.view.current());
            let input_changed = || self.view.wait_for(|view| C::input(view) != input);

            let started = self.record_start(C::NAME);
            let result = tokio::select! {
                result = controller.reconcile(&input) => result,
                () = input_changed(), if C::CANCELS_OUTDATED_RUNS => continue,
            };
            let requeue = self.record_result(&controller, started, &result);

            let cooldown = controller.cooldown();
            if cooldown.is_zero() {
                // A controller that is always ready must not starve the other tasks of its thread.
                yield_now().await;
            } else {
                sleep(cooldown).await;
            }

            tokio::select! {
                // Events come first, so that a stream of writes cannot keep them waiting.
                biased;
                () = controller.next_event() => {}
                () = input_changed() => {}
                () = requeue_timer(requeue, cooldown) => {}
            }
        }
    }

    fn record_start(&self, name: &'static str) -> Instant {
        lock(&self.statuses).entry(name).or_default().running_since = Some(wall_clock());
        Instant::now()
    }

    /// Records a finished run in the controller's status, and returns when the controller must run
    /// again.
    fn record_result<C: Controller>(
        &self,
        controller: &C,
        started: Instant,
        result: &ReconcileResult,
    ) -> Requeue {
        let error = match result {
            Ok(_) => controller.lasting_failure(),
            Err(error) => Some(format!("{error:#}")),
        };

        let mut statuses = lock(&self.statuses);
        let status = statuses.entry(C::NAME).or_default();
        let previous_error = status.last_run.take().and_then(|run| run.error);
        let is_stopping =
            result.as_ref().is_err_and(|error| error.downcast_ref() == Some(&AgentError::Stopping));
        if !is_stopping && error.is_some() && error != previous_error {
            tracing::warn!(error, "the controller has failed");
        }

        status.runs += 1;
        status.running_since = None;
        status.last_run = Some(ControllerRun {
            finished_at: wall_clock(),
            duration_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
            error,
        });

        if let Ok(requeue) = result {
            status.consecutive_failures = 0;
            return *requeue;
        }
        let delay = C::BACKOFF.delay(status.consecutive_failures);
        status.consecutive_failures = status.consecutive_failures.saturating_add(1);
        Requeue::After(delay)
    }
}

async fn requeue_timer(requeue: Requeue, elapsed: Duration) {
    match requeue {
        Requeue::After(delay) => sleep(delay.saturating_sub(elapsed)).await,
        Requeue::OnChange => pending().await,
    }
}

#[cfg(test)]
mod tests;
