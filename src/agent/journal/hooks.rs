//! Runs the hook `user_event`. The journal is its queue, so a burst or a restart drops nothing.

use std::time::Duration;

use raptor_api::AgentError;
use raptor_model::{Event, HookEvent, Hooks};
use serde_json::json;

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::hooks::HookRunner;
use crate::journal::JournalHandle;

/// The longest delay between retries while the disk or a configuration file has a problem.
/// `raptor status` shows both.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The controller that runs the `user_event` hooks, for one event per run.
pub(crate) struct EventHooks {
    pub(crate) journal: JournalHandle,
    pub(crate) runner: HookRunner,
}

impl Controller for EventHooks {
    const NAME: &'static str = "event-hooks";
    const BACKOFF: Backoff = Backoff::up_to(RETRY_INTERVAL);
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        let has_handled_event = self.journal.handle_next(&self.runner).await?;
        Ok(if has_handled_event { Requeue::After(Duration::ZERO) } else { Requeue::OnChange })
    }

    async fn next_event(&mut self) {
        self.journal.0.user_events.notified().await;
    }
}

impl JournalHandle {
    /// Runs the hooks of the next unhandled user event. Returns `false` if there is no such event.
    async fn handle_next(&self, runner: &HookRunner) -> Result<bool, AgentError> {
        let now = self.view().await?.now;
        let next = self.with_store(move |_, store| {
            let Some(key) = store.journal().next_unhandled(now) else { return Ok(None) };
            Ok(Some(store.read(&[key])?))
        });
        let Some(mut events) = next.await? else { return Ok(false) };
        // The event is missing if its record was damaged.
        let Some(event) = events.pop() else { return Ok(true) };

        let view = self.view().await?;
        let was_member = self.own_member(&view)?.added_at <= event.header.members_until;
        let hooks = if was_member { runner.load().await? } else { Hooks::new() };

        // Mark the event first, so that a hook that reboots the machine does not run again at every
        // boot.
        let id = event.content.id.clone();
        self.with_store(move |_, store| Ok(store.mark_handled(&id)?)).await?;

        let Event { time, member, content } = view.to_api_event(event);
        let details = json!({
            "id": content.id,
            "name": content.subject,
            "payload": content.text,
            "operator": content.operator,
            "member": member,
            "time": time,
        });
        runner.run(&hooks, HookEvent::UserEvent, details).await;
        Ok(true)
    }
}
