//! Runs the hooks of this agent. [`raptor_machines::hooks`] runs a single hook.
//!
//! Most events wait in a single [`HookQueue`], so their hooks run one after the other. Two kinds of
//! events bypass that queue and call the [`HookRunner`] directly. User events wait in the journal,
//! so that neither a burst nor a restart drops any. Ticks wait in the token ring, so that they do
//! not crowd out rare events.

use std::sync::Arc;

use raptor_api::AgentError;
use raptor_machines::config::{Home, load};
use raptor_machines::executor::create::home_for_new_machines;
use raptor_machines::hooks::run_all;
use raptor_model::{HookEvent, Hooks};
use raptor_sys::task::spawn_blocking;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::cluster::Cluster;

/// The capacity of the queue, which fleet events and app events share.
const QUEUE_CAPACITY: usize = 128;

/// Loads the configured hooks, and runs them for events.
#[derive(Clone)]
pub(crate) struct HookRunner {
    home: Home,
    cluster: Cluster,
}

impl HookRunner {
    pub(crate) fn new(home: &Home, cluster: &Cluster) -> Self {
        Self { home: home.clone(), cluster: cluster.clone() }
    }

    /// Returns the hooks in the current configuration, or no hooks if this machine rejects them.
    ///
    /// # Errors
    ///
    /// Fails if the machine's configuration file is invalid.
    pub(crate) async fn load(&self) -> Result<Hooks, AgentError> {
        let home = home_for_new_machines(&self.home);
        let layer = Arc::clone(&self.cluster.document().config);
        let loading = spawn_blocking(move || load::load(&home, None, Some(&layer)));

        let loaded = loading.await.map_err(|_| AgentError::stopping())?;
        let loaded = loaded.map_err(|error| AgentError::Invalid(error.to_string()))?;
        Ok(loaded.config.accepted_hooks())
    }

    /// Runs the `hooks` of `event`, and logs their results. `details` is an object with the fields
    /// of their input, except for `event` and `node`.
    pub(crate) async fn run(&self, hooks: &Hooks, event: HookEvent, details: Value) {
        let mut input = json!({"event": event, "node": self.cluster.me()});
        if let (Some(input), Value::Object(details)) = (input.as_object_mut(), details) {
            input.extend(details);
        }
        run_all(hooks, event, &input, &self.home).await;
    }

    /// Runs the hooks of the queued events, until all clones of their [`HookQueue`] are dropped.
    pub(crate) async fn run_queued(self, mut events: mpsc::Receiver<QueuedEvent>) {
        while let Some(QueuedEvent { event, mut details }) = events.recv().await {
            if event.is_fleet_event() {
                // These are the members when the hook runs, not when its event was queued.
                details["members"] = json!(self.cluster.members().await.ok());
            }

            // The configuration may have changed since the last event, and events are rare.
            match self.load().await {
                Ok(hooks) => self.run(&hooks, event, details).await,
                Err(error) => tracing::warn!(%error, "hooks cannot run"),
            }
        }
    }
}

pub(crate) struct QueuedEvent {
    event: HookEvent,
    details: Value,
}

/// The queue of events whose hooks [`HookRunner::run_queued`] runs. Sending never waits: a fleet
/// event is dropped if the queue is full, and an app event is dropped if the queue is half full.
#[derive(Clone)]
pub(crate) struct HookQueue(mpsc::Sender<QueuedEvent>);

impl HookQueue {
    pub(crate) fn new() -> (Self, mpsc::Receiver<QueuedEvent>) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (Self(sender), receiver)
    }

    /// Queues `event` so that its hooks run, or drops it with a warning if the queue has no space.
    /// `details` holds the fields of the hooks' JSON input; see [`HookRunner::run`].
    pub(crate) fn enqueue(&self, event: HookEvent, details: Value) {
        // Hundreds of tasks may fail at once. They must leave space for fleet events.
        let has_space = event.is_fleet_event() || self.0.capacity() > QUEUE_CAPACITY / 2;

        if !has_space || self.0.try_send(QueuedEvent { event, details }).is_err() {
            tracing::warn!(event = event.name(), "event dropped: earlier hooks take too long");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_tasks_leave_capacity_for_events_of_the_fleet() {
        let (queue, mut events) = HookQueue::new();
        for _ in 0..QUEUE_CAPACITY {
            queue.enqueue(HookEvent::TaskFailing, json!({}));
        }
        queue.enqueue(HookEvent::AfterSlave, json!({}));

        let last = std::iter::from_fn(|| events.try_recv().ok()).last().unwrap();
        assert_eq!(last.event, HookEvent::AfterSlave);
    }
}
