//! Selects the problems and changes that a notification target has not received yet.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::notification::{FiringProblem, MachineChange, Notification, ResolvedProblem};
use raptor_model::{EventDetail, EventKind, NewEvent, Problem, ProblemKey, Reason, Timestamp};

use crate::alerts::history::{Episode, EpisodeEnd, History};
use crate::alerts::tracker::{ObservedProblems, ProblemTracker};
use crate::alerts::wording::{self, MessageSender, NotificationContents};
use crate::alerts::{FLAP_WINDOW, NOTIFY_AFTER, derived_id};

/// How long a new coordinator waits before its first message. Its predecessor may still be sending,
/// and the receipt needs time to arrive.
const HANDOVER_TIME: Duration = Duration::from_secs(15);

/// A message that is sent anyway also includes the problems that would become due within this time.
const GROUP_AHEAD: Duration = Duration::from_secs(20);

/// How long the end of a problem may wait for the ends of other problems.
const RESOLVED_DELAY_MAX: Duration = Duration::from_mins(3);

/// How long a resolved problem, or a created or destroyed machine, remains worth a notification.
const NEWS_LIFETIME: Duration = Duration::from_hours(24);

/// The most ids in one receipt, which must fit into an event.
const RECEIPT_IDS_MAX: usize = 150;

/// A notification target, such as a webhook.
#[derive(Debug, Clone)]
pub struct Recipient {
    /// The name that the operator gave the target.
    pub name: String,
    /// The version of the target's URL. Deliveries are recorded for each version.
    pub url_version: String,
    /// When the URL was set.
    pub added_at: Timestamp,
}

/// A message, and the events that must enter the journal once the target has accepted it.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// The message to send to the target.
    pub notification: Notification,
    /// The events that record the delivery, so that no member sends the message again.
    pub receipts: Vec<NewEvent>,
}

/// The inputs that decide which notifications are due. `tracker` and `history` must be up to date
/// with `observation`.
pub struct Outbox<'a> {
    /// The member and cluster that the messages name as their sender.
    pub sender: &'a MessageSender,
    /// The problems that the cluster has now.
    pub observation: &'a ObservedProblems,
    /// This member's record of how long each problem has lasted.
    pub tracker: &'a ProblemTracker,
    /// The journal's record of problems and deliveries.
    pub history: &'a History,
    /// The time until which no message is sent. `None` if notifications are not muted.
    pub muted_until: Option<Timestamp>,
}

struct EndedEpisode<'a> {
    episode: &'a Episode,
    end: &'a EpisodeEnd,
}

impl<'a> Outbox<'a> {
    /// Returns one message with everything that is due for `recipient`, or `None` if nothing is
    /// due.
    pub fn next_message(&self, recipient: &Recipient) -> Option<OutgoingMessage> {
        let is_muted = self.muted_until.is_some_and(|until| until > self.observation.now);
        if is_muted || self.tracker.watch_time() < HANDOVER_TIME {
            return None;
        }

        let problems = self.firing(recipient);
        let ended = self.ended(recipient);
        let machines = self.machines(recipient);

        let mut reported: Vec<String> = Vec::new();
        reported.extend(problems.iter().flat_map(|firing| firing.ids.iter().cloned()));
        reported.extend(ended.iter().map(|ended| ended.end.id.clone()));
        reported.extend(machines.iter().map(|change| change.id.clone()));
        reported.sort();
        if reported.is_empty() {
            return None;
        }

        let is_still_open = |problem: &&Problem| {
            self.is_announced(recipient, problem)
                && problems.iter().all(|firing| firing.problem != **problem)
        };
        let entries = NotificationContents {
            remaining: self.observation.problems.iter().filter(is_still_open).collect(),
            resolved: ended.iter().map(resolved_problem).collect(),
            flapping: self.flapping_subjects(recipient, &reported),
            problems,
            machines,
        };

        let id = derived_id(reported.iter().map(String::as_str));
        let notification = wording::notification(id, self.sender, entries);
        let receipts =
            reported.chunks(RECEIPT_IDS_MAX).map(|ids| receipt(recipient, ids)).collect();
        Some(OutgoingMessage { notification, receipts })
    }

    fn is_delivered(&self, recipient: &Recipient, event_id: &str) -> bool {
        self.history.is_delivered(&recipient.url_version, event_id)
    }

    /// Returns whether `recipient` has already been notified of `problem`, or of one of its
    /// consequences.
    fn is_announced(&self, recipient: &Recipient, problem: &Problem) -> bool {
        let mut keys =
            problem.iter_with_consequences().flat_map(|part| self.observation.keys_of(part));
        keys.any(|key| {
            self.history
                .open_episodes_of(&key)
                .any(|episode| self.is_delivered(recipient, &episode.id))
        })
    }

    /// Returns whether messages about `episode` are suppressed, because `recipient` was told that
    /// the problem is flapping and has not been told that it is resolved.
    fn is_suppressed(&self, recipient: &Recipient, episode: &Episode) -> bool {
        self.history.recurrences_of(episode).any(|other| {
            self.is_delivered(recipient, &other.id) && self.is_unresolved_flap(recipient, other)
        })
    }

    /// Returns whether `episode` is the return of a flapping problem, and `recipient` has not been
    /// told of its end.
    fn is_unresolved_flap(&self, recipient: &Recipient, episode: &Episode) -> bool {
        self.history.is_flapping(episode) && self.awaits_resolution(recipient, episode)
    }

    /// Returns whether a message may still report the end of `episode`.
    fn awaits_resolution(&self, recipient: &Recipient, episode: &Episode) -> bool {
        let is_due =
            |end: &EpisodeEnd| self.is_recent(end.at) && !self.is_delivered(recipient, &end.id);
        episode.end.as_ref().is_none_or(is_due)
    }

    /// Returns whether the problem of `episode` has stopped flapping, because it has been gone for
    /// [`FLAP_WINDOW`]. A past recurrence that was too short to cause a notification is ignored.
    fn is_stable(&self, episode: &Episode) -> bool {
        self.history.recurrences_of(episode).all(|other| match &other.end {
            Some(end) => {
                !other.is_long_enough_to_notify(end.at)
                    || self.observation.now.since(end.at) >= FLAP_WINDOW
            }
            None => false,
        })
    }

    /// Returns the names of the subjects, such as members or services, that a notification lists as
    /// flapping. They cause no further notification until they are stable. `reported` has the ids
    /// of the events in the notification that is being built.
    fn flapping_subjects(&self, recipient: &Recipient, reported: &[String]) -> BTreeSet<&'a str> {
        let mut subjects = BTreeSet::new();
        for episode in self.history.episodes() {
            let is_announced =
                self.is_delivered(recipient, &episode.id) || reported.contains(&episode.id);
            if is_announced
                && self.is_unresolved_flap(recipient, episode)
                && !self.is_stable(episode)
            {
                let subject = episode.start.key.subject.as_ref();
                subjects.insert(subject.map_or("the cluster", |subject| subject.name.as_str()));
            }
        }
        subjects
    }

    /// Returns whether an event at `time` happened after `recipient` was added, and after any
    /// muting has expired.
    fn is_news(&self, recipient: &Recipient, time: Timestamp) -> bool {
        time >= recipient.added_at && self.muted_until.is_none_or(|until| time >= until)
    }

    fn is_recent(&self, time: Timestamp) -> bool {
        self.observation.now.since(time) < NEWS_LIFETIME
    }

    /// Returns the current problems that are due for `recipient`, worded as `raptor status` shows
    /// them now.
    fn firing(&self, recipient: &Recipient) -> Vec<FiringProblem> {
        let mut firing = Vec::new();
        let mut is_due = false;
        for problem in &self.observation.problems {
            let mut ids = Vec::new();
            let mut undelivered_age = Duration::ZERO;
            for key in
                problem.iter_with_consequences().flat_map(|part| self.observation.keys_of(part))
            {
                let episodes: Vec<&Episode> = self.history.open_episodes_of(&key).collect();
                ids.extend(episodes.iter().map(|episode| episode.id.clone()));

                // Both sides of a partition may have recorded the problem. One message is enough.
                let is_known = |episode: &&Episode| {
                    self.is_delivered(recipient, &episode.id)
                        || self.is_suppressed(recipient, episode)
                };
                if !episodes.iter().any(is_known) {
                    let age = |episode: &&Episode| self.tracker.age(episode, self.observation.now);
                    undelivered_age =
                        episodes.iter().filter_map(age).fold(undelivered_age, Duration::max);
                }
            }

            is_due |= undelivered_age >= NOTIFY_AFTER;
            if undelivered_age + GROUP_AHEAD >= NOTIFY_AFTER {
                firing.push(FiringProblem { ids, problem: problem.clone() });
            }
        }
        if is_due { firing } else { Vec::new() }
    }

    /// Returns the ended episodes that are due, the worst first.
    fn ended(&self, recipient: &Recipient) -> Vec<EndedEpisode<'a>> {
        let mut due = Vec::new();
        let mut is_more_expected = false;
        for episode in self.history.episodes() {
            let is_announced = self.is_delivered(recipient, &episode.id);
            let Some(end) = &episode.end else {
                is_more_expected |= is_announced
                    && self.tracker.is_ending(episode)
                    && !self.is_suppressed(recipient, episode);
                continue;
            };

            // The target, or all full members, may have been down for as long as the problem
            // lasted.
            let is_missed =
                episode.is_long_enough_to_notify(end.at) && self.is_news(recipient, end.at);
            if !(is_announced || is_missed) || !self.awaits_resolution(recipient, episode) {
                continue;
            }
            if self.is_stable(episode) || !self.is_suppressed(recipient, episode) {
                due.push(EndedEpisode { episode, end });
            }
        }

        // A crash loop may continue after the service is up again, so its end is worth waiting for.
        is_more_expected |= due.iter().any(|ended| {
            let restarts =
                ProblemKey { reason: Reason::TaskRestarts, ..ended.episode.start.key.clone() };
            self.history.open_episodes_of(&restarts).next().is_some()
        });

        // Members return one after the other, and their services after them. All share one message.
        let can_wait = |ended: &EndedEpisode<'_>| {
            self.observation.now.since(ended.end.at) < RESOLVED_DELAY_MAX
        };
        if is_more_expected && due.iter().all(can_wait) {
            return Vec::new();
        }

        due.sort_by_key(|ended| ended.episode.start.key.reason != Reason::ServiceDown);
        due
    }

    /// Returns the recently created and destroyed machines that `recipient` has not been told
    /// about.
    fn machines(&self, recipient: &Recipient) -> Vec<MachineChange> {
        let is_due = |change: &&MachineChange| {
            self.is_news(recipient, change.time)
                && self.is_recent(change.time)
                && !self.is_delivered(recipient, &change.id)
        };
        self.history.machines.iter().filter(is_due).cloned().collect()
    }
}

fn resolved_problem(EndedEpisode { episode, end }: &EndedEpisode<'_>) -> ResolvedProblem {
    ResolvedProblem {
        id: episode.id.clone(),
        key: episode.start.key.clone(),
        message: wording::ended_episode_summary(episode, end),
        began_at: episode.start.at,
        ended_at: end.at,
    }
}

/// Builds the journal event which records that `event_ids` were delivered to `recipient`.
fn receipt(recipient: &Recipient, event_ids: &[String]) -> NewEvent {
    let Recipient { name, url_version, .. } = recipient;
    let id = derived_id(event_ids.iter().chain([url_version]).map(String::as_str));
    let event =
        NewEvent::new(id, EventKind::Notification, name.clone(), format!("notified {name}"));
    let detail =
        EventDetail::Delivered { url_version: url_version.clone(), events: event_ids.to_vec() };
    NewEvent { detail: Some(detail), ..event }
}
