//! The events about problems and notifications: those in the journal, and those that wait for the
//! disk.
//!
//! Operators must be notified even if the disk is full or hangs. An event therefore takes effect as
//! soon as it is added, and is written to the journal as soon as possible.

use std::collections::VecDeque;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::request::ListEvents;
use raptor_model::{Event, EventKind, NewEvent};
use raptor_planner::alerts::History;
use raptor_sys::clock::wall_clock;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::journal::JournalHandle;

/// How long one read or one batch of writes may take.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of events that are not yet in the journal. Beyond this limit, the oldest are
/// dropped.
const UNSAVED_MAX: usize = 4096;

pub(super) struct EventLog {
    journal: JournalHandle,
    cluster: Cluster,
    saved: Vec<Event>,
    /// The journal's digest when `saved` was read.
    digest: Option<u64>,
    /// The events that have not been written to the journal yet, oldest first.
    unsaved: VecDeque<Event>,
    /// The index of `saved` and `unsaved`.
    history: History,
}

impl EventLog {
    pub(super) fn new(journal: JournalHandle, cluster: Cluster) -> Self {
        Self {
            journal,
            cluster,
            saved: Vec::new(),
            digest: None,
            unsaved: VecDeque::new(),
            history: History::default(),
        }
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    pub(super) fn add(&mut self, events: Vec<NewEvent>) {
        if events.is_empty() {
            return;
        }

        for content in events {
            if self.unsaved.len() == UNSAVED_MAX {
                self.unsaved.pop_front();
            }
            self.unsaved.push_back(Event {
                time: wall_clock(),
                member: self.cluster.own_name(),
                content,
            });
        }
        self.rebuild_history();
    }

    /// Reloads the saved events if the journal has changed. Keeps the previous events if reading
    /// fails.
    pub(super) async fn refresh(&mut self) {
        let digest = self.journal.digest();
        if self.digest == Some(digest) {
            return;
        }

        if let Ok(Ok(events)) = timeout(JOURNAL_TIMEOUT, read(&self.journal)).await {
            self.saved = events;
            self.digest = Some(digest);
            self.rebuild_history();
        }
    }

    /// Writes unsaved events to the journal until [`JOURNAL_TIMEOUT`] expires. The journal reports
    /// its own failures.
    pub(super) async fn save(&mut self) {
        let writes = async {
            while let Some(event) = self.unsaved.front() {
                match self.journal.append(event.content.clone()).await {
                    Ok(_) => {}
                    // An event that can never be written must not block the later events.
                    Err(AgentError::Invalid(cause)) => {
                        tracing::warn!(cause, "cannot record an event");
                    }
                    Err(_) => return,
                }
                self.saved.extend(self.unsaved.pop_front());
            }
        };
        let _ = timeout(JOURNAL_TIMEOUT, writes).await;
    }

    /// Drops the in-memory copies of the events that are already in the journal.
    pub(super) fn forget_saved(&mut self) {
        if self.digest.take().is_some() {
            self.saved = Vec::new();
            self.rebuild_history();
        }
    }

    fn rebuild_history(&mut self) {
        self.history = History::new(self.saved.iter().chain(&self.unsaved));
    }
}

async fn read(journal: &JournalHandle) -> Result<Vec<Event>, AgentError> {
    let mut events = Vec::new();
    for kind in [EventKind::Problem, EventKind::Notification, EventKind::Machine] {
        let request = ListEvents { kind: Some(kind), since: None, limit: None };
        events.extend(journal.list(request).await?);
    }
    events.retain(|event| event.content.detail.is_some());
    Ok(events)
}
