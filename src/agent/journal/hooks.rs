//! Runs the hook `user_event`. The journal is its queue, so a burst or a restart drops nothing.

use std::sync::Arc;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_machines::config::{Home, load};
use raptor_machines::executor::create::sibling_home;
use raptor_model::{Event, HookEvent, Hooks};
use raptor_sys::task::spawn_blocking;
use serde_json::json;

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::{ClusterView, ViewReader};
use crate::journal::JournalHandle;
use crate::process::hooks::run_all;

/// Pause while the disk or a configuration file has a problem. The status names both.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the hooks of one user event in each run.
pub(crate) struct EventHooks {
    pub(crate) journal: JournalHandle,
    pub(crate) view: ViewReader,
    pub(crate) home: Home,
}

impl Controller for EventHooks {
    const NAME: &'static str = "event-hooks";
    const BACKOFF: Backoff = Backoff::up_to(RETRY_INTERVAL);
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        let has_handled_event = self.journal.handle_next(&self.home, &self.view).await?;
        Ok(if has_handled_event { Requeue::After(Duration::ZERO) } else { Requeue::OnChange })
    }

    async fn next_event(&mut self) {
        self.journal.0.user_events.notified().await;
    }
}

impl JournalHandle {
    /// Returns false if no event waits.
    async fn handle_next(&self, home: &Home, cluster: &ViewReader) -> Result<bool, AgentError> {
        let now = self.view().await?.now;
        let next = self.with_store(move |_, store| {
            let Some(key) = store.journal().next_unhandled(now) else { return Ok(None) };
            Ok(Some(store.read(&[key])?))
        });
        let Some(mut events) = next.await? else { return Ok(false) };
        // Its record was damaged.
        let Some(event) = events.pop() else { return Ok(true) };
        let view = self.view().await?;
        let was_member = self.own(&view)?.added_at <= event.header.members_until;
        let hooks = if was_member { load_hooks(home, cluster).await? } else { Hooks::new() };
        // Before it runs: a hook that reboots the machine must not run at each boot.
        let id = event.content.id.clone();
        self.with_store(move |_, store| Ok(store.mark_handled(&id)?)).await?;
        let Event { time, member, content } = view.event(event);
        let input = json!({
            "event": HookEvent::UserEvent,
            "node": self.me(),
            "id": content.id,
            "name": content.subject,
            "payload": content.text,
            "operator": content.operator,
            "member": member,
            "time": time,
        });
        run_all(&hooks, HookEvent::UserEvent, &input, home).await;
        Ok(true)
    }
}

async fn load_hooks(home: &Home, cluster: &ViewReader) -> Result<Hooks, AgentError> {
    let home = sibling_home(home);
    let layer = Arc::clone(&cluster.document().config);
    let loading = spawn_blocking(move || load::load(&home, None, Some(&layer)));
    let loaded = loading.await.map_err(|_| AgentError::stopping())?;
    Ok(loaded.map_err(|error| AgentError::Invalid(error.to_string()))?.config.accepted_hooks())
}
