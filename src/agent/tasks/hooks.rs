//! Runs the hooks `deployed`, `deploy_failed` and `task_failing`, one after the other.

use std::sync::Arc;

use raptor_machines::config::{Home, load};
use raptor_machines::executor::create::sibling_home;
use raptor_model::{HookEvent, NodeId};
use raptor_sys::task::spawn_blocking;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::cluster::Cluster;
use crate::process::hooks;

const WAITING_MAX: usize = 64;

#[derive(Clone)]
pub(crate) struct AppHooks {
    events: mpsc::Sender<(HookEvent, Value)>,
    me: NodeId,
}

impl AppHooks {
    /// Also returns the other end, for [`run_hooks`].
    pub(crate) fn new(me: NodeId) -> (Self, mpsc::Receiver<(HookEvent, Value)>) {
        let (events, queue) = mpsc::channel(WAITING_MAX);
        (Self { events, me }, queue)
    }

    /// Queues the hooks of an event. `details` are the fields besides the event and the member.
    pub(crate) fn notify(&self, event: HookEvent, mut details: Value) {
        details["event"] = json!(event);
        details["node"] = json!(self.me);
        if self.events.try_send((event, details)).is_err() {
            tracing::warn!(event = event.name(), "event dropped: earlier hooks take too long");
        }
    }
}

pub(crate) async fn run_hooks(
    home: &Home,
    cluster: &Cluster,
    mut queue: mpsc::Receiver<(HookEvent, Value)>,
) {
    let home = sibling_home(home);
    while let Some((event, payload)) = queue.recv().await {
        run(&home, cluster, event, &payload).await;
    }
}

async fn run(home: &Home, cluster: &Cluster, event: HookEvent, payload: &Value) {
    // The configuration may have changed since the last event, and there are few.
    let layer = Arc::clone(&cluster.document().config);
    let place = sibling_home(home);
    let loaded = spawn_blocking(move || load::load(&place, None, Some(&layer))).await;
    match loaded {
        Ok(Ok(loaded)) => {
            drop(hooks::run_all(&loaded.config.accepted_hooks(), event, payload, home).await);
        }
        Ok(Err(error)) => tracing::warn!(%error, "hooks cannot run"),
        Err(error) => tracing::warn!(%error, "hooks cannot run"),
    }
}
