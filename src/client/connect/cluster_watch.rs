//! Streams updates from the cluster for as long as a command runs. If the connected member dies or
//! hangs, the stream continues through another member.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, unfold};
use raptor_api::watch::HEARTBEAT_INTERVAL;
use raptor_api::{AgentError, AgentStatus, ClientError, JsonLines, WatchRequest, WatchUpdate};
use raptor_model::display::printable;
use raptor_model::time::backoff;
use raptor_model::{Event, RELEASE_VERSION};
use tokio::time::{sleep, timeout};

use crate::connect::agent::{self, Connection};
use crate::error::CommandError;
use crate::session::Session;

/// A member that sends nothing for this long counts as lost.
const IDLE_TIMEOUT: Duration = HEARTBEAT_INTERVAL.saturating_mul(4);

/// The size limit for one update, in bytes. An update may contain all members, or the whole
/// journal.
const MAX_LINE_BYTES: usize = 64 * 1024 * 1024;

/// The initial delay before searching for another member. The delay doubles while no member is
/// reachable, because an SSH server may ban clients that fail to log in too often.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The minimum number of recent events to request from each member, so that a reconnection also
/// delivers the events that happened during the outage.
const MIN_REQUESTED_EVENTS: usize = 500;

/// How many event ids are remembered for deduplication, in addition to those of the requested
/// history.
const EXTRA_REMEMBERED_IDS: usize = 10_000;

/// An update from the cluster, or a change in the connection of a [`ClusterWatch`].
#[derive(Debug)]
pub enum WatchItem {
    /// An update from the cluster. Heartbeats and events that were already delivered are filtered
    /// out.
    Update(WatchUpdate),
    /// The watch has connected to this member, which now sends every topic again. This item is also
    /// delivered for the first connection.
    Connected(Arc<Connection>),
    /// The connection is lost, so earlier updates may be stale until the next `Connected`. The
    /// search for a member continues, and this item is only repeated if the error changes.
    Lost(CommandError),
}

/// An endless stream of cluster updates that reconnects to another member when its connection is
/// lost.
pub struct ClusterWatch(BoxStream<'static, WatchItem>);

impl ClusterWatch {
    /// Creates a watch for the topics in `request`, which starts with the member behind
    /// `connection`.
    pub fn new(
        session: &Session,
        connection: impl Into<Arc<Connection>>,
        mut request: WatchRequest,
    ) -> Self {
        let events = EventDeduplicator::new(request.events.unwrap_or_default());
        request.events = request.events.map(|latest| latest.max(MIN_REQUESTED_EVENTS));
        let watcher = Watcher {
            session: session.quiet(),
            request,
            connection: connection.into(),
            lines: None,
            events,
            lost: None,
            searches: 0,
        };
        let items = unfold(watcher, |mut watcher| async move {
            Some((Box::pin(watcher.next()).await, watcher))
        });
        Self(items.boxed())
    }

    /// Waits for the next item. This method is cancel-safe, because the stream keeps any work in
    /// progress.
    pub async fn next(&mut self) -> WatchItem {
        match self.0.next().await {
            Some(item) => item,
            None => std::future::pending().await,
        }
    }
}

/// The state behind a [`ClusterWatch`].
struct Watcher {
    session: Session,
    request: WatchRequest,
    /// The current connection, or the last one if it was lost.
    connection: Arc<Connection>,
    /// The open stream of updates, or `None` while disconnected.
    lines: Option<JsonLines<WatchUpdate>>,
    events: EventDeduplicator,
    /// The reason why the connection is lost, or `None` if it is not.
    lost: Option<CommandError>,
    /// The number of searches for a member since the last heartbeat, which determines the backoff.
    searches: u32,
}

impl Watcher {
    async fn next(&mut self) -> WatchItem {
        loop {
            let error = match &mut self.lines {
                None => match self.open().await {
                    Ok(lines) => {
                        self.lines = Some(lines);
                        self.lost = None;
                        return WatchItem::Connected(Arc::clone(&self.connection));
                    }
                    Err(error) => error,
                },
                Some(lines) => match lines.next().await {
                    Ok(Some(WatchUpdate::Heartbeat)) => {
                        self.searches = 0;
                        continue;
                    }
                    Ok(Some(WatchUpdate::Events(events))) => match self.events.unseen(events) {
                        Some(events) => return WatchItem::Update(WatchUpdate::Events(events)),
                        None => continue,
                    },
                    Ok(Some(update)) => return WatchItem::Update(update),
                    Ok(None) => watch_error(&self.connection.status, AgentError::Stopping.into()),
                    Err(error) => watch_error(&self.connection.status, error),
                },
            };

            self.lines = None;
            if self.lost.replace(error.clone()).as_ref() != Some(&error) {
                return WatchItem::Lost(error);
            }
        }
    }

    /// Opens the stream of updates. If the connection was lost, first waits and finds a reachable
    /// member.
    async fn open(&mut self) -> Result<JsonLines<WatchUpdate>, CommandError> {
        if self.lost.is_some() {
            sleep(backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY, self.searches)).await;
            self.searches = self.searches.saturating_add(1);
            self.connection = Arc::new(agent::reopen(&self.session, &self.connection).await?);
        }

        let Connection { client, status, .. } = self.connection.as_ref();
        match timeout(IDLE_TIMEOUT, client.stream_json_lines(&self.request)).await {
            Ok(Ok(lines)) => Ok(lines.with_limits(MAX_LINE_BYTES, IDLE_TIMEOUT)),
            Ok(Err(error)) => Err(watch_error(status, error)),
            Err(_) => Err(CommandError::remote(format!("{} is not responding", status.name))),
        }
    }
}

/// Converts the error of a watch request into an error that names the member.
fn watch_error(AgentStatus { name, build, .. }: &AgentStatus, error: ClientError) -> CommandError {
    let lost = |why: &str| CommandError::remote(format!("lost the connection to {name}: {why}"));
    match error {
        ClientError::Rejected(AgentError::NotFound(_)) => CommandError::user(format!(
            "{name} runs raptor {}, whose agent is too old to be watched (it has no /v1/watch)",
            printable(build)
        ))
        .with_hint(format!(
            "run `raptor slave USER@HOST` to install this version, {RELEASE_VERSION}, on a member"
        )),
        ClientError::Rejected(AgentError::Stopping) => lost("its agent has stopped"),
        ClientError::Disconnected { .. } => lost("the connection was interrupted"),
        ClientError::Unreachable { why, .. } => lost(&why),
        other => other.into(),
    }
}

/// Removes duplicate events, which occur because each newly connected member first sends its latest
/// events.
struct EventDeduplicator {
    /// How many past events to deliver from the first batch, or `None` after that batch.
    history: Option<usize>,
    /// The ids of the events that have already arrived.
    seen: BTreeSet<String>,
    /// The ids in `seen`, oldest first.
    order: VecDeque<String>,
    /// The maximum number of ids to remember.
    capacity: usize,
}

impl EventDeduplicator {
    fn new(history: usize) -> Self {
        let capacity = history.saturating_add(EXTRA_REMEMBERED_IDS);
        Self { history: Some(history), seen: BTreeSet::new(), order: VecDeque::new(), capacity }
    }

    /// Returns the events that have not been delivered yet, or `None` if there are none. The first
    /// batch is returned even if it is empty.
    fn unseen(&mut self, mut events: Vec<Event>) -> Option<Vec<Event>> {
        events.retain(|event| self.seen.insert(event.content.id.clone()));
        self.order.extend(events.iter().map(|event| event.content.id.clone()));
        for id in self.order.drain(..self.order.len().saturating_sub(self.capacity)) {
            self.seen.remove(&id);
        }

        match self.history.take() {
            Some(wanted) => Some(events.split_off(events.len().saturating_sub(wanted))),
            None if events.is_empty() => None,
            None => Some(events),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::{notes, status};

    #[test]
    fn next_member_adds_only_the_events_of_the_outage() {
        let mut filter = EventDeduplicator::new(1);
        assert_eq!(filter.unseen(notes("a b")), Some(notes("b")));
        assert_eq!(filter.unseen(notes("c")), Some(notes("c")));
        assert_eq!(filter.unseen(notes("a b c")), None);
        assert_eq!(filter.unseen(notes("a b d c e")), Some(notes("d e")));
        assert_eq!(EventDeduplicator::new(0).unseen(notes("a")), Some(Vec::new()));
    }

    #[test]
    fn agent_without_the_route_is_named_with_its_version() {
        let error = watch_error(&status(), AgentError::NotFound("status 404".to_owned()).into());
        let text = error.render(false);
        assert!(
            text.contains("web-1 runs raptor 0.0.9") && text.contains("raptor slave"),
            "{text}"
        );
    }
}
