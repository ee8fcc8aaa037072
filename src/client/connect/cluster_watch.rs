//! Follows the cluster for as long as a command runs. If the member that answers dies or hangs, it goes on
//! through another one.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, unfold};
use raptor_api::watch::HEARTBEAT_INTERVAL;
use raptor_api::{AgentError, AgentStatus, ClientError, JsonLines, Update, WatchRequest};
use raptor_model::time::backoff;
use raptor_model::{BUILD, Event};
use tokio::time::{sleep, timeout};

use crate::connect::agent::{self, Connection};
use crate::display::printable;
use crate::error::CommandError;
use crate::session::Session;

/// A member that sends nothing for this long counts as lost.
const SILENCE_MAX: Duration = HEARTBEAT_INTERVAL.saturating_mul(4);

/// One line may have all members, or the whole journal.
const LINE_LENGTH_MAX: usize = 64 * 1024 * 1024;

/// Pause before a search for a member. It doubles while none answers: an SSH server may ban those who fail
/// to log in too often.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Each member is asked for at least so many of the latest events, so that those of an outage are among them.
const EVENTS_ASKED_MIN: usize = 500;

/// Ids that are kept besides those of the events that are asked for.
const IDS_KEPT: usize = 10_000;

#[derive(Debug)]
pub enum WatchItem {
    /// Never a heartbeat, and never an event that was delivered before.
    Update(Update),
    /// This member answers now, and sends every topic anew. The first one is announced, too.
    Connected(Arc<Connection>),
    /// What was delivered may be out of date until the next `Connected`. The search goes on; this is repeated
    /// only if the reason changes.
    Lost(CommandError),
}

pub struct ClusterWatch(BoxStream<'static, WatchItem>);

impl ClusterWatch {
    pub fn new(
        session: &Session,
        connection: impl Into<Arc<Connection>>,
        mut request: WatchRequest,
    ) -> Self {
        let events = EventFilter::new(request.events.unwrap_or_default());
        request.events = request.events.map(|latest| latest.max(EVENTS_ASKED_MIN));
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

    /// Cancel-safe: the stream keeps what is under way.
    pub async fn next(&mut self) -> WatchItem {
        match self.0.next().await {
            Some(item) => item,
            None => std::future::pending().await,
        }
    }
}

struct Watcher {
    session: Session,
    request: WatchRequest,
    /// The member that answers, or that answered last.
    connection: Arc<Connection>,
    lines: Option<JsonLines<Update>>,
    events: EventFilter,
    /// Why no member answers.
    lost: Option<CommandError>,
    /// Since the last heartbeat.
    searches: u32,
}

impl Watcher {
    async fn next(&mut self) -> WatchItem {
        loop {
            let error = match &mut self.lines {
                None => match self.open().await {
                    Ok(lines) => {
                        (self.lines, self.lost) = (Some(lines), None);
                        return WatchItem::Connected(Arc::clone(&self.connection));
                    }
                    Err(error) => error,
                },
                Some(lines) => match lines.next().await {
                    Ok(Some(Update::Heartbeat)) => {
                        self.searches = 0;
                        continue;
                    }
                    Ok(Some(Update::Events(events))) => match self.events.unseen(events) {
                        Some(events) => return WatchItem::Update(Update::Events(events)),
                        None => continue,
                    },
                    Ok(Some(update)) => return WatchItem::Update(update),
                    Ok(None) => explain(&self.connection.status, AgentError::Stopping.into()),
                    Err(error) => explain(&self.connection.status, error),
                },
            };
            self.lines = None;
            if self.lost.replace(error.clone()).as_ref() != Some(&error) {
                return WatchItem::Lost(error);
            }
        }
    }

    async fn open(&mut self) -> Result<JsonLines<Update>, CommandError> {
        if self.lost.is_some() {
            sleep(backoff(PAUSE_MIN, PAUSE_MAX, self.searches)).await;
            self.searches = self.searches.saturating_add(1);
            self.connection = Arc::new(agent::reopen(&self.session, &self.connection).await?);
        }
        let Connection { client, status, .. } = self.connection.as_ref();
        match timeout(SILENCE_MAX, client.lines(&self.request)).await {
            Ok(Ok(lines)) => Ok(lines.with_limits(LINE_LENGTH_MAX, SILENCE_MAX)),
            Ok(Err(error)) => Err(explain(status, error)),
            Err(_) => Err(CommandError::remote(format!("{} does not answer", status.name))),
        }
    }
}

fn explain(AgentStatus { name, build, .. }: &AgentStatus, error: ClientError) -> CommandError {
    let lost = |why: &str| CommandError::remote(format!("lost the connection to {name}: {why}"));
    match error {
        ClientError::Refused(AgentError::NotFound(_)) => CommandError::user(format!(
            "{name} runs raptor {}, whose agent is too old to be watched (it has no /v1/watch)",
            printable(build)
        ))
        .with_hint(format!("`raptor slave USER@HOST` installs this version, {BUILD}, on a member")),
        ClientError::Refused(AgentError::Stopping) => lost("its agent has stopped"),
        ClientError::BrokenOff { .. } => lost("it broke off"),
        ClientError::Unreachable { why, .. } => lost(&why),
        other => other.into(),
    }
}

/// Lets each event pass once, although every member begins with the latest ones.
struct EventFilter {
    /// How many of the first member's latest events are wanted; none once they have arrived.
    history: Option<usize>,
    seen: BTreeSet<String>,
    /// The same ids, oldest first.
    order: VecDeque<String>,
    capacity: usize,
}

impl EventFilter {
    fn new(history: usize) -> Self {
        let capacity = history.saturating_add(IDS_KEPT);
        Self { history: Some(history), seen: BTreeSet::new(), order: VecDeque::new(), capacity }
    }

    /// None if there is nothing to deliver. The history is delivered also if it is empty.
    fn unseen(&mut self, mut events: Vec<Event>) -> Option<Vec<Event>> {
        events.retain(|event| self.seen.insert(event.content.id.clone()));
        self.order.extend(events.iter().map(|event| event.content.id.clone()));
        for id in self.order.drain(..self.order.len().saturating_sub(self.capacity)) {
            self.seen.remove(&id);
        }
        match self.history.take() {
            Some(wanted) => Some(events.split_off(events.len().saturating_sub(wanted))),
            None => (!events.is_empty()).then_some(events),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::{notes, status};

    #[test]
    fn next_member_adds_only_the_events_of_the_outage() {
        let mut filter = EventFilter::new(1);
        assert_eq!(filter.unseen(notes("a b")), Some(notes("b")));
        assert_eq!(filter.unseen(notes("c")), Some(notes("c")));
        assert_eq!(filter.unseen(notes("a b c")), None);
        assert_eq!(filter.unseen(notes("a b d c e")), Some(notes("d e")));
        assert_eq!(EventFilter::new(0).unseen(notes("a")), Some(Vec::new()));
    }

    #[test]
    fn agent_without_the_route_is_named_with_its_version() {
        let error = explain(&status(), AgentError::NotFound("status 404".to_owned()).into());
        let text = error.render(false);
        assert!(
            text.contains("web-1 runs raptor 0.0.9") && text.contains("raptor slave"),
            "{text}"
        );
    }
}
