//! Indexes the journal's events about problems, machines and delivered notifications.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::event::ProblemStart;
use raptor_model::notification::MachineChange;
use raptor_model::{Event, EventDetail, ProblemKey, Timestamp};

use crate::alerts::{FLAP_WINDOW, NOTIFY_AFTER};

/// One occurrence of a problem, from its beginning to its end.
#[derive(Debug, Clone)]
pub(super) struct Episode {
    /// The id of the event that recorded the beginning.
    pub(super) id: String,
    pub(super) start: ProblemStart,
    /// The problem's message at the beginning.
    pub(super) text: String,
    /// `None` while the problem lasts.
    pub(super) end: Option<EpisodeEnd>,
}

impl Episode {
    /// Returns whether an episode that lasts until `until` is long enough to cause a notification.
    pub(super) fn is_long_enough_to_notify(&self, until: Timestamp) -> bool {
        until.since(self.start.at) >= NOTIFY_AFTER
    }
}

#[derive(Debug, Clone)]
pub(super) struct EpisodeEnd {
    /// The id of the event that recorded the end.
    pub(super) id: String,
    pub(super) at: Timestamp,
    /// Whether the problem may have ended before `at`, because its end was not observed.
    pub(super) is_upper_bound: bool,
}

/// An index of the events that have an [`EventDetail`].
#[derive(Debug, Default)]
pub struct History {
    /// The episodes of each problem, oldest first. After a network partition, several can be open.
    episodes: BTreeMap<ProblemKey, Vec<Episode>>,
    pub(super) machines: Vec<MachineChange>,
    /// The ids of the events that have been delivered, keyed by the version of the target's URL.
    delivered: BTreeMap<String, BTreeSet<String>>,
}

impl History {
    /// Builds the index. The order of `events` does not matter, and an event may occur twice.
    pub fn new<'a>(events: impl IntoIterator<Item = &'a Event>) -> Self {
        let events: BTreeMap<&String, &Event> =
            events.into_iter().map(|event| (&event.content.id, event)).collect();

        let mut history = Self::default();
        let mut episodes = Vec::new();
        let mut ends = BTreeMap::new();
        for (&id, event) in &events {
            let id = id.clone();
            let text = event.content.text.clone();
            match &event.content.detail {
                Some(EventDetail::ProblemBegan(start)) => {
                    episodes.push(Episode { id, start: start.clone(), text, end: None });
                }
                Some(EventDetail::ProblemEnded { began, at, is_upper_bound }) => {
                    ends.insert(began, EpisodeEnd { id, at: *at, is_upper_bound: *is_upper_bound });
                }
                Some(EventDetail::MachineCreated | EventDetail::MachineDestroyed) => {
                    history.machines.push(MachineChange { id, message: text, time: event.time });
                }
                Some(EventDetail::Delivered { url_version, events }) => {
                    let delivered = history.delivered.entry(url_version.clone()).or_default();
                    delivered.extend(events.iter().cloned());
                }
                Some(EventDetail::Unknown) | None => {}
            }
        }

        history.machines.sort_by_key(|change| change.time);
        episodes.sort_by_key(|episode| episode.start.at);
        for mut episode in episodes {
            episode.end = ends.remove(&episode.id);
            history.episodes.entry(episode.start.key.clone()).or_default().push(episode);
        }
        history
    }

    pub(super) fn episodes(&self) -> impl Iterator<Item = &Episode> {
        self.episodes.values().flatten()
    }

    /// Returns the episodes of `key`, oldest first.
    pub(super) fn episodes_of(&self, key: &ProblemKey) -> &[Episode] {
        self.episodes.get(key).map_or(&[], Vec::as_slice)
    }

    pub(super) fn open_episodes_of(&self, key: &ProblemKey) -> impl Iterator<Item = &Episode> {
        self.episodes_of(key).iter().filter(|episode| episode.end.is_none())
    }

    /// Returns the episodes with the same key and the same cause as `episode`, including `episode`
    /// itself.
    pub(super) fn recurrences_of(&self, episode: &Episode) -> impl Iterator<Item = &Episode> {
        let cause = episode.start.cause;
        self.episodes_of(&episode.start.key).iter().filter(move |other| other.start.cause == cause)
    }

    /// Returns whether `episode` began within [`FLAP_WINDOW`] after the end of an earlier episode
    /// of the same problem. An earlier episode counts only if it lasted long enough to cause a
    /// notification.
    pub(super) fn is_flapping(&self, episode: &Episode) -> bool {
        let began_at = episode.start.at;
        self.recurrences_of(episode).any(|earlier| {
            let Some(end) = &earlier.end else { return false };
            earlier.is_long_enough_to_notify(end.at)
                && end.at <= began_at
                && began_at.since(end.at) < FLAP_WINDOW
        })
    }

    pub(super) fn is_delivered(&self, url_version: &str, event_id: &str) -> bool {
        self.delivered.get(url_version).is_some_and(|events| events.contains(event_id))
    }
}
