//! Reads the journal, and follows new events and the changes of members and services.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::request::ListEvents;
use raptor_api::{AgentStatus, WatchRequest, WatchUpdate};
use raptor_model::display::printable;
use raptor_model::{Event, Member, Timestamp};
use raptor_planner::services::status::AppStatus;
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::connect::agent::Connection;
use crate::connect::cluster_watch::{ClusterWatch, WatchItem};
use crate::error::CommandError;
use crate::session::Session;

/// How many past events the watch repeats at its start. They cover the time between [`list`] and
/// the watch.
const OVERLAP: usize = 500;

/// Returns the events that match `filter`, and warns if the member's journal may lack some.
///
/// # Errors
///
/// Fails if the member does not respond.
pub async fn list(
    session: &Session,
    connection: &Connection,
    filter: &ListEvents,
) -> Result<Vec<Event>, CommandError> {
    warn_if_incomplete(session, &connection.status);
    Ok(connection.client.call(filter).await?)
}

fn warn_if_incomplete(session: &Session, status: &AgentStatus) {
    if let Some(warning) = incomplete_warning(status) {
        session.note(&warning);
    }
}

fn incomplete_warning(status: &AgentStatus) -> Option<String> {
    if !status.is_journal_incomplete {
        return None;
    }
    Some(format!(
        "warning: the journal of {} may be missing events; see `raptor status`",
        status.name
    ))
}

/// What has happened since the last call of [`EventFeed::next`].
#[derive(Debug)]
pub enum FeedUpdate {
    /// New events in the journal that match the feed's filter.
    Events(Vec<Event>),
    /// Members or services whose state has changed.
    Changes(Vec<StateChange>),
}

/// A stream of the new journal events after those that [`list`] has returned. If the connected
/// member fails, the feed continues through another member.
pub struct EventFeed<'a> {
    session: &'a Session,
    watch: ClusterWatch,
    filter: ListEvents,
    /// The ids of the events that the caller already has.
    listed: BTreeSet<String>,
    /// The last known states of the members, or `None` before the first update.
    members: Option<States>,
    /// The last known states of the services, or `None` before the first update.
    services: Option<States>,
    has_lost_member: bool,
}

impl<'a> EventFeed<'a> {
    /// Starts a feed that skips the events in `listed`, which the caller already has. If
    /// `includes_changes` is true, the feed also reports each [`StateChange`] of a member or a
    /// service.
    pub fn new(
        session: &'a Session,
        connection: Connection,
        filter: ListEvents,
        listed: Vec<Event>,
        includes_changes: bool,
    ) -> Self {
        let request = WatchRequest {
            members: includes_changes,
            apps: includes_changes,
            events: Some(OVERLAP),
            ..WatchRequest::default()
        };
        Self {
            session,
            watch: ClusterWatch::new(session, connection, request),
            filter,
            listed: listed.into_iter().map(|event| event.content.id).collect(),
            members: None,
            services: None,
            has_lost_member: false,
        }
    }

    /// Waits for the next update, which may be empty.
    pub async fn next(&mut self) -> FeedUpdate {
        loop {
            match self.watch.next().await {
                WatchItem::Update(WatchUpdate::Events(mut events)) => {
                    events.retain(|event| self.is_wanted(event));
                    return FeedUpdate::Events(events);
                }
                WatchItem::Update(WatchUpdate::Members(members)) => {
                    let states = member_states(&members);
                    let changes = compare("member", &mut self.members, states, wall_clock());
                    return FeedUpdate::Changes(changes);
                }
                WatchItem::Update(WatchUpdate::Apps(apps)) => {
                    let states = service_states(&apps);
                    let changes = compare("service", &mut self.services, states, wall_clock());
                    return FeedUpdate::Changes(changes);
                }
                WatchItem::Connected(connection) if self.has_lost_member => {
                    self.session.note(&format!("connected to {}", connection.status.name));
                    warn_if_incomplete(self.session, &connection.status);
                }
                WatchItem::Lost(error) => {
                    self.has_lost_member = true;
                    self.session.note(&printable(&format!("{}; trying again", error.message())));
                }
                WatchItem::Update(_) | WatchItem::Connected(_) => {}
            }
        }
    }

    fn is_wanted(&self, event: &Event) -> bool {
        !self.listed.contains(&event.content.id)
            && self.filter.kind.is_none_or(|kind| kind == event.content.kind)
            && self.filter.since.is_none_or(|since| since <= event.time)
    }
}

/// A change in the state of a member or service that the feed has observed. It is not stored in the
/// journal. Scripts rely on the field names.
#[derive(Debug, Serialize)]
pub struct StateChange {
    time: Timestamp,
    /// Either `member` or `service`. No journal event has these kinds.
    kind: &'static str,
    subject: String,
    /// The previous state, or `None` if the subject did not exist.
    before: Option<Value>,
    /// The new state, or `None` if the subject no longer exists.
    after: Option<Value>,
}

/// The states of members or services as JSON, by their names.
type States = BTreeMap<String, Value>;

fn member_states(members: &[Member]) -> States {
    let state = |member: &Member| {
        (member.name.to_string(), json!({"id": member.id, "status": member.status}))
    };
    members.iter().map(state).collect()
}

fn service_states(apps: &[AppStatus]) -> States {
    let mut states = States::new();
    for app in apps {
        for service in &app.services {
            let state = json!({
                "state": app.state,
                "revision": app.revision,
                "ready": service.counts.map(|counts| counts.ready),
                "serving": service.counts.map(|_| service.serving_count()),
                "replicas": service.desired_replicas(),
            });
            states.insert(format!("{}/{}", app.app, service.service), state);
        }
    }
    states
}

/// Stores `now` in `last`, and returns the differences between them. Returns no changes if `last`
/// is `None`.
fn compare(
    kind: &'static str,
    last: &mut Option<States>,
    now: States,
    time: Timestamp,
) -> Vec<StateChange> {
    let previous = last.as_ref().unwrap_or(&now);
    let subjects: BTreeSet<&String> = previous.keys().chain(now.keys()).collect();

    let mut changes = Vec::new();
    for subject in subjects {
        let before = previous.get(subject).cloned();
        let after = now.get(subject).cloned();
        if before != after {
            changes.push(StateChange { time, kind, subject: subject.clone(), before, after });
        }
    }

    *last = Some(now);
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::status;

    #[test]
    fn only_an_incomplete_journal_is_worth_a_warning() {
        assert_eq!(incomplete_warning(&status()), None);
        let warning = incomplete_warning(&AgentStatus { is_journal_incomplete: true, ..status() });
        assert!(warning.unwrap().contains("the journal of web-1 may be missing events"));
    }

    #[test]
    fn only_differences_to_the_last_states_are_changes() {
        let mut last = None;
        let mut next = |states: Value| {
            let states = serde_json::from_value(states).unwrap();
            json!(compare("member", &mut last, states, Timestamp::default()))
        };
        assert_eq!(next(json!({"a": 1, "b": 1, "c": 1})), json!([]));
        let change = |subject, before, after| {
            let time = Timestamp::default();
            json!({"time": time, "kind": "member", "subject": subject, "before": before, "after": after})
        };
        let changes =
            [change("b", Some(1), Some(2)), change("c", Some(1), None), change("d", None, Some(1))];
        assert_eq!(next(json!({"a": 1, "b": 2, "d": 1})), json!(changes));
        assert_eq!(next(json!({"a": 1, "b": 2, "d": 1})), json!([]));
    }
}
