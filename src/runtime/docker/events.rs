//! Follows the engine's events, so that only the containers that have changed are inspected again.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::Method;
use raptor_model::{NodeId, TaskExit, TaskId};
use raptor_sys::docker::{DockerError, Engine, percent_encode};
use raptor_sys::sync::lock;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::docker::status::{Container, NODE_LABEL, TASK_LABEL};
use crate::oom::describe_oom_exit;

/// The engine events that change a task's status. Other events are left out because every health
/// check causes some.
const EVENTS: [&str; 9] =
    ["create", "start", "kill", "oom", "die", "stop", "destroy", "pause", "unpause"];

/// The numbers of SIGHUP, SIGUSR1 and SIGUSR2, which are used to make a server reload rather than
/// exit.
const RELOAD_SIGNALS: [&str; 3] = ["1", "10", "12"];

const INSPECTIONS_AT_ONCE: usize = 8;

/// The time after which a cached container is inspected again even without an event, in case an
/// event was lost.
const CACHE_LIFETIME: Duration = Duration::from_secs(30);

/// The maximum size of one event in bytes. Real events contain their container's labels, but are
/// far smaller.
const EVENT_SIZE_MAX: usize = 1024 * 1024;

/// The container events that the engine has reported since the last listing.
#[derive(Debug, Default)]
pub(super) struct Events {
    /// The channel that is notified after each engine event and each change of a container's
    /// health.
    pub(super) changes: watch::Sender<()>,
    state: Mutex<EventState>,
}

#[derive(Debug, Default)]
struct EventState {
    is_followed: bool,
    /// The IDs of the containers that had an event. `None` means that events may have been missed.
    changed: Option<BTreeSet<String>>,
    /// The last exit of each task, keyed by task ID. The engine forgets an exit when it restarts
    /// the container.
    exits: BTreeMap<String, ExitEvent>,
    /// The tasks that have run out of memory since their start.
    out_of_memory: BTreeSet<String>,
    /// The tasks to which the engine has sent a terminating signal since they last started.
    signalled: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy)]
struct ExitEvent {
    code: Option<i32>,
    had_oom_kill: bool,
    /// Whether the container has restarted since this exit. Later events then belong to its next
    /// run.
    has_restarted: bool,
}

impl EventState {
    fn record_exit(&mut self, event: &Value) {
        let attributes = &event["Actor"]["Attributes"];
        let Some(task) = attributes[TASK_LABEL].as_str() else { return };
        match event["Action"].as_str() {
            // `oom` and `die` come in either order. `oom` alone is no exit, because the victim may
            // be a child process.
            Some("oom") => {
                self.out_of_memory.insert(task.to_owned());
                if let Some(exit) = self.exits.get_mut(task)
                    && !exit.has_restarted
                {
                    exit.had_oom_kill = true;
                }
            }
            Some("die") => {
                let code = attributes["exitCode"].as_str().and_then(|code| code.parse().ok());
                let had_oom_kill = self.out_of_memory.contains(task);
                let exit = ExitEvent { code, had_oom_kill, has_restarted: false };
                self.exits.insert(task.to_owned(), exit);
            }
            Some("kill")
                if !RELOAD_SIGNALS.iter().any(|signal| attributes["signal"] == *signal) =>
            {
                self.signalled.insert(task.to_owned());
            }
            Some(action @ ("start" | "destroy")) => {
                self.out_of_memory.remove(task);
                self.signalled.remove(task);
                self.exits.retain(|other, _| action == "start" || other != task);
                if let Some(exit) = self.exits.get_mut(task) {
                    exit.has_restarted = true;
                }
            }
            _ => {}
        }
    }
}

impl Events {
    /// Subscribes to the events of this member's containers, and records them until the connection
    /// closes.
    pub(super) async fn follow(&self, engine: &Engine, node: NodeId) {
        let label = format!("{NODE_LABEL}={node}");
        let filters = json!({"type": ["container"], "label": [label], "event": EVENTS}).to_string();
        let path = format!("/events?filters={}", percent_encode(&filters));
        let Ok(mut response) = engine.call(Method::GET, &path, None).await else { return };
        self.reset(response.status().is_success());
        let mut buffer = Vec::new();
        while buffer.len() < EVENT_SIZE_MAX
            && let Ok(Some(chunk)) = response.next_chunk().await
        {
            buffer.extend_from_slice(&chunk);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                self.record(&buffer[..end]);
                buffer.drain(..=end);
            }
        }
        self.reset(false);
    }

    fn reset(&self, is_followed: bool) {
        *lock(&self.state) = EventState { is_followed, ..EventState::default() };
        self.changes.send_replace(());
    }

    fn record(&self, line: &[u8]) {
        let event: Value = serde_json::from_slice(line).unwrap_or_default();
        let mut state = lock(&self.state);
        state.record_exit(&event);
        match (&mut state.changed, event["Actor"]["ID"].as_str()) {
            (Some(changed), Some(id)) => drop(changed.insert(id.to_owned())),
            (changed, _) => *changed = None,
        }
        self.changes.send_replace(());
    }

    /// Returns the last exit of `task`. The caller provides the memory limit, because events do not
    /// contain it.
    pub(super) fn last_exit(
        &self,
        task: &TaskId,
        memory_limit_bytes: Option<u64>,
    ) -> Option<TaskExit> {
        let exit = *lock(&self.state).exits.get(&task.to_string())?;
        if exit.had_oom_kill {
            return Some(describe_oom_exit(exit.code, memory_limit_bytes));
        }
        Some(TaskExit { code: exit.code, ..TaskExit::default() })
    }

    pub(super) fn was_signalled(&self, task: &TaskId) -> bool {
        lock(&self.state).signalled.contains(&task.to_string())
    }

    /// Returns the IDs of the containers that changed since the last call, or `None` if any
    /// container may have changed.
    fn take_changed(&self) -> Option<BTreeSet<String>> {
        let mut state = lock(&self.state);
        let next = state.is_followed.then(BTreeSet::new);
        mem::replace(&mut state.changed, next)
    }
}

/// The last inspection result of each container and the time at which it was fetched, keyed by
/// container ID.
#[derive(Debug, Default)]
pub(super) struct ContainerCache(BTreeMap<String, (Instant, Container)>);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedContainer {
    id: String,
    #[serde(default)]
    state: String,
}

impl ContainerCache {
    /// Returns all containers of the member `node`. This takes one request, plus one for each
    /// container that changed.
    pub(super) async fn list(
        &mut self,
        engine: &Engine,
        node: NodeId,
        events: &Events,
    ) -> Result<Vec<Container>, DockerError> {
        // Take the changes first, so that an event which arrives during the requests counts for the
        // next call.
        match events.take_changed() {
            Some(changed) => {
                self.0.retain(|id, (at, _)| !changed.contains(id) && at.elapsed() < CACHE_LIFETIME);
            }
            None => self.0.clear(),
        }
        let filters = json!({"label": [format!("{NODE_LABEL}={node}")]}).to_string();
        let path = format!("/containers/json?all=true&filters={}", percent_encode(&filters));
        let listed: Vec<ListedContainer> = engine.get(&path).await?.unwrap_or_default();
        let mut states: BTreeMap<String, String> =
            listed.into_iter().map(|ListedContainer { id, state }| (id, state)).collect();
        // The listing may show a new state before its event has arrived.
        self.0.retain(|id, (_, known)| states.get(id).is_some_and(|state| state == known.state()));
        states.retain(|id, _| !self.0.contains_key(id));
        let inspected: Vec<Option<Container>> = stream::iter(states.into_keys())
            .map(|id: String| async move { engine.get(&format!("/containers/{id}/json")).await })
            .buffer_unordered(INSPECTIONS_AT_ONCE)
            .try_collect()
            .await?;
        for container in inspected.into_iter().flatten() {
            self.0.insert(container.id.clone(), (Instant::now(), container));
        }
        Ok(self.0.values().map(|(_, container)| container.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_exit_outlives_the_next_start() {
        let events = Events::default();
        let task = "shop.web.1.1";
        let after = |actions: &[&str]| {
            for action in actions {
                let actor =
                    json!({"ID": "01", "Attributes": {"raptor.task": task, "exitCode": "3"}});
                events.record(json!({"Action": action, "Actor": actor}).to_string().as_bytes());
            }
            events.last_exit(&task.parse().unwrap(), Some(8 << 20))
        };
        for actions in [["oom", "die", "start"], ["die", "oom", "start"]] {
            let reason = after(&actions).unwrap().reason;
            let expected = "exited 3; earlier, one of its processes was killed for lack of memory (limit 8 MiB)";
            assert_eq!(reason.as_deref(), Some(expected));
        }
        let plain_exit = Some(TaskExit { code: Some(3), ..TaskExit::default() });
        assert_eq!(after(&["die", "start"]), plain_exit);
        assert_eq!(after(&["oom"]), plain_exit);
        assert_eq!(after(&["destroy"]), None);
    }

    #[test]
    fn cache_is_trusted_only_while_no_event_can_be_missed() {
        let events = Events::default();
        assert_eq!([events.take_changed(), events.take_changed()], [None, None]);
        events.reset(true);
        assert_eq!(events.take_changed(), None, "something may have happened before");
        events.record(br#"{"Action": "die", "Actor": {"ID": "01"}}"#);
        assert_eq!(events.take_changed(), Some(["01".to_owned()].into()));
        assert_eq!(events.take_changed(), Some(BTreeSet::new()));
        events.record(b"another form");
        assert_eq!(events.take_changed(), None);
    }
}
