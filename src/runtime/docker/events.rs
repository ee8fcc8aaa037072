//! Follows the engine's events, so that only the containers that have changed are inspected again.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::Method;
use raptor_model::NodeId;
use raptor_sys::docker::{DockerError, Engine, encode};
use raptor_sys::sync::lock;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::docker::status::{Container, NODE_LABEL};

/// The events that change a task's status. Others come with each health check.
const EVENTS: [&str; 7] = ["create", "start", "die", "stop", "destroy", "pause", "unpause"];

const INSPECTIONS_AT_ONCE: usize = 8;

/// After this time a container is inspected again without an event, in case that one was lost.
const CACHE_LIFETIME: Duration = Duration::from_secs(30);

/// An event has the labels of its container, and is far shorter.
const EVENT_SIZE_MAX: usize = 1024 * 1024;

/// What has happened since the containers were listed last.
#[derive(Debug, Default)]
pub(super) struct Events {
    /// Notified after each event, and by the health checks.
    pub(super) changes: watch::Sender<()>,
    state: Mutex<EventState>,
}

#[derive(Debug, Default)]
struct EventState {
    is_followed: bool,
    /// The ids of the containers with events. None if any may have had one.
    changed: Option<BTreeSet<String>>,
}

impl Events {
    /// Notes events until the engine ends.
    pub(super) async fn follow(&self, engine: &Engine, node: NodeId) {
        let label = format!("{NODE_LABEL}={node}");
        let filters = json!({"type": ["container"], "label": [label], "event": EVENTS}).to_string();
        let path = format!("/events?filters={}", encode(&filters));
        let Ok(mut answer) = engine.call(Method::GET, &path, None).await else { return };
        self.reset(answer.status().is_success());
        let mut buffer = Vec::new();
        while buffer.len() < EVENT_SIZE_MAX
            && let Ok(Some(chunk)) = answer.chunk().await
        {
            buffer.extend_from_slice(&chunk);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                self.note(&buffer[..end]);
                buffer.drain(..=end);
            }
        }
        self.reset(false);
    }

    fn reset(&self, is_followed: bool) {
        *lock(&self.state) = EventState { is_followed, changed: None };
        self.changes.send_replace(());
    }

    fn note(&self, line: &[u8]) {
        let event: Value = serde_json::from_slice(line).unwrap_or_default();
        let mut state = lock(&self.state);
        match (&mut state.changed, event["Actor"]["ID"].as_str()) {
            (Some(changed), Some(id)) => drop(changed.insert(id.to_owned())),
            (changed, _) => *changed = None,
        }
        self.changes.send_replace(());
    }

    fn take_changed(&self) -> Option<BTreeSet<String>> {
        let mut state = lock(&self.state);
        let next = state.is_followed.then(BTreeSet::new);
        mem::replace(&mut state.changed, next)
    }
}

/// The last description of each container, by its id.
#[derive(Debug, Default)]
pub(super) struct ContainerCache(BTreeMap<String, (Instant, Container)>);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
    #[serde(default)]
    state: String,
}

impl ContainerCache {
    /// All containers of a member. This takes one request, and one more for each that has changed.
    pub(super) async fn list(
        &mut self,
        engine: &Engine,
        node: NodeId,
        events: &Events,
    ) -> Result<Vec<Container>, DockerError> {
        // First: an event that comes during the requests must count for the next call.
        match events.take_changed() {
            Some(changed) => {
                self.0.retain(|id, (at, _)| !changed.contains(id) && at.elapsed() < CACHE_LIFETIME);
            }
            None => self.0.clear(),
        }
        let filters = json!({"label": [format!("{NODE_LABEL}={node}")]}).to_string();
        let path = format!("/containers/json?all=true&filters={}", encode(&filters));
        let listed: Vec<Listed> = engine.get(&path).await?.unwrap_or_default();
        let mut states: BTreeMap<String, String> =
            listed.into_iter().map(|Listed { id, state }| (id, state)).collect();
        // The list may be ahead of the events.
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
    fn cache_is_trusted_only_while_no_event_can_be_missed() {
        let events = Events::default();
        assert_eq!([events.take_changed(), events.take_changed()], [None, None]);
        events.reset(true);
        assert_eq!(events.take_changed(), None, "something may have happened before");
        events.note(br#"{"Action": "die", "Actor": {"ID": "01"}}"#);
        assert_eq!(events.take_changed(), Some(["01".to_owned()].into()));
        assert_eq!(events.take_changed(), Some(BTreeSet::new()));
        events.note(b"another form");
        assert_eq!(events.take_changed(), None);
    }
}
