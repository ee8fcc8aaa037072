//! Runs hooks one after the other, in parallel to the work on the fleet.

use std::sync::Arc;

use raptor_model::{HookEvent, MachineRecord, RequestId};
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};

use crate::controller::step_runner::StepRunner;
use crate::exec::hooks;

/// Limit of queued events. More are dropped.
const WAITING_MAX: usize = 64;

/// The queue of hooks.
pub(super) struct HookQueue {
    slots: Arc<Semaphore>,
    /// Locked while hooks run.
    running: Mutex<()>,
}

impl Default for HookQueue {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(WAITING_MAX)), running: Mutex::default() }
    }
}

impl StepRunner {
    /// Queues the hooks of `event`. `machine` is the machine it is about, if any.
    pub(super) fn run_hooks(&self, event: HookEvent, machine: Option<(RequestId, &MachineRecord)>) {
        let all = &self.executor().config().hooks;
        if all.values().all(|hook| hook.event != event) {
            return;
        }
        let Ok(slot) = Arc::clone(&self.hook_queue.slots).try_acquire_owned() else {
            tracing::warn!(event = event.name(), "event dropped: earlier hooks take too long");
            return;
        };
        let machine = machine.map(|(request_id, record)| hooks::machine(request_id, record));
        let runner = self.clone();
        tokio::spawn(async move {
            let _running = runner.hook_queue.running.lock().await;
            // The members at the time when the hook runs, not when it was queued.
            let members = runner.client.members().await.map_or(Value::Null, |all| json!(all));
            let node = runner.executor().settings().member;
            let payload =
                json!({"event": event, "node": node, "machine": machine, "members": members});
            hooks::run_all(&runner.executor().config().hooks, event, &payload, &runner.own).await;
            drop(slot);
        });
    }
}
