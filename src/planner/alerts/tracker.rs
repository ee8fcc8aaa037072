//! Turns the changing list of problems into events that record when each problem began and ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::event::ProblemStart;
use raptor_model::{
    AppName, EventDetail, EventKind, Name, NewEvent, Problem, ProblemKey, ProblemKind, Reason,
    Subject, SubjectKind, Timestamp,
};
use serde_json::json;

use crate::alerts::history::{Episode, EpisodeEnd, History};
use crate::alerts::{END_AFTER, RECORD_AFTER, derived_id, wording};

/// A longer time between two observations means that the agent was suspended, or that its clock has
/// jumped.
const OBSERVATION_GAP_MAX: Duration = Duration::from_secs(30);

/// The most members that an event lists.
const MEMBERS_MAX: usize = 8;

/// The problems of the cluster at one time.
#[derive(Debug, Clone)]
pub struct ObservedProblems {
    /// The time of the observation.
    pub now: Timestamp,
    /// The problems that `raptor status` lists, including warnings.
    pub problems: Vec<Problem>,
    /// The apps whose deploy has neither succeeded nor failed yet.
    pub deploying_apps: BTreeSet<AppName>,
    /// The name of the observing member, if so many members are unreachable from it that it may be
    /// cut off itself.
    pub isolated_observer: Option<Name>,
    /// The names of the members that are workers.
    pub workers: BTreeSet<String>,
}

impl ObservedProblems {
    /// Returns the keys that identify `problem` in the journal. These are [`Problem::keys`], except
    /// that most problems of a worker share one key. A hostile worker could otherwise invent ever
    /// new problems, and use up the message quota of a notification target.
    pub(super) fn keys_of(&self, problem: &Problem) -> Vec<ProblemKey> {
        let mut keys = problem.keys();
        if problem.reason.is_outage()
            || matches!(
                problem.reason,
                Reason::DiskFull | Reason::DiskNearlyFull | Reason::EngineUnreachable
            )
        {
            return keys;
        }

        let is_worker = |subject: &Subject| {
            subject.kind == SubjectKind::Member && self.workers.contains(&subject.name)
        };
        let Some(worker) = problem.subjects.iter().find(|subject| is_worker(subject)) else {
            return keys;
        };

        for key in &mut keys {
            match &key.subject {
                Some(subject) if is_worker(subject) => key.reason = Reason::Unknown,
                Some(subject) if subject.kind == SubjectKind::Snapshot => {
                    key.subject = Some(worker.clone());
                }
                _ => {}
            }
        }
        keys
    }

    /// Returns the [`Reason`] of the problem that causes `problem`, or the reason of `problem`
    /// itself if no other problem causes it.
    fn cause_of(&self, problem: &Problem) -> Reason {
        let root = self.problems.iter().find(|root| root.consequences.contains(problem));
        let keys = self.keys_of(root.unwrap_or(problem));
        keys.first().map_or(problem.reason, |key| key.reason)
    }

    /// Returns the problems that are worth an event in the journal.
    ///
    /// Warnings and problems that only this member can see are left out. So are most consequences
    /// of another problem, such as an outdated copy on a dead member.
    fn recorded_problems(&self) -> impl Iterator<Item = &Problem> {
        let is_own_news = |problem: &&Problem| {
            matches!(problem.kind, ProblemKind::Service | ProblemKind::Task | ProblemKind::Fleet)
                || problem.reason == Reason::AppsUnknown
        };
        let consequences = self.problems.iter().flat_map(|problem| &problem.consequences);

        // The next coordinator could not see a local problem, and would report it as resolved.
        let all = self.problems.iter().chain(consequences.filter(is_own_news));
        all.filter(|problem| !problem.is_warning() && !problem.reason.is_reported_locally())
    }

    fn present_keys(&self) -> BTreeSet<ProblemKey> {
        let all = self.problems.iter().flat_map(Problem::iter_with_consequences);
        all.filter(|problem| !problem.is_warning())
            .flat_map(|problem| self.keys_of(problem))
            .collect()
    }
}

/// Tracks when each problem appeared and disappeared, as seen by one member since it became the
/// coordinator.
#[derive(Debug, Default)]
pub struct ProblemTracker {
    /// The period in which this member has observed the cluster without a gap.
    watched: Option<TimeSpan>,
    /// When each present problem was first seen.
    first_seen: BTreeMap<ProblemKey, Timestamp>,
    /// The problems that were present at the last observation.
    last_present: BTreeSet<ProblemKey>,
    /// The ends that will be recorded unless their problems return soon, by the id of the episode.
    pending_ends: BTreeMap<String, EpisodeEnd>,
}

#[derive(Debug, Clone, Copy)]
struct TimeSpan {
    first: Timestamp,
    last: Timestamp,
}

impl ProblemTracker {
    /// Processes an observation, and returns the events that `history` lacks. The caller must add
    /// those events to `history` before the next call.
    pub fn update(&mut self, observation: &ObservedProblems, history: &History) -> Vec<NewEvent> {
        let now = observation.now;
        self.note_observation(now);

        let present = observation.present_keys();
        self.update_first_seen(observation, &present, history);

        let mut events = self.start_events(observation, history);
        events.extend(self.end_events(observation, &present, history));
        self.last_present = present;
        events
    }

    /// Returns for how long this member has observed the cluster without a gap.
    pub fn watch_time(&self) -> Duration {
        self.watched.map_or(Duration::ZERO, |span| span.last.since(span.first))
    }

    /// Returns for how long the problem of `episode` has lasted, or `None` if the problem is not
    /// present now.
    pub(super) fn age(&self, episode: &Episode, now: Timestamp) -> Option<Duration> {
        // The clock of the member that recorded the beginning may be ahead.
        let first_seen = *self.first_seen.get(&episode.start.key)?;
        Some(now.since(first_seen.min(episode.start.at)))
    }

    /// Returns whether the problem of `episode` has disappeared, but too recently for its end to be
    /// recorded.
    pub(super) fn is_ending(&self, episode: &Episode) -> bool {
        self.pending_ends.contains_key(&episode.id)
    }

    fn note_observation(&mut self, now: Timestamp) {
        if let Some(span) = &mut self.watched
            && span.last <= now
            && now.since(span.last) <= OBSERVATION_GAP_MAX
        {
            span.last = now;
            return;
        }

        // Nothing is known about the time in between.
        *self = Self::default();
        self.watched = Some(TimeSpan { first: now, last: now });
    }

    /// Records when each problem that belongs in the journal was first seen, and forgets the
    /// problems that are gone.
    ///
    /// A consequence often outlasts its cause by some seconds, so it counts as first seen only once
    /// the cause is gone.
    fn update_first_seen(
        &mut self,
        observation: &ObservedProblems,
        present: &BTreeSet<ProblemKey>,
        history: &History,
    ) {
        let mut keys: BTreeSet<ProblemKey> = observation
            .recorded_problems()
            .flat_map(|problem| observation.keys_of(problem))
            .collect();

        let is_open = |key: &&ProblemKey| history.open_episodes_of(key).next().is_some();
        keys.extend(present.iter().filter(is_open).cloned());

        self.first_seen.retain(|key, _| keys.contains(key));
        for key in keys {
            self.first_seen.entry(key).or_insert(observation.now);
        }
    }

    /// Returns an event for each unrecorded problem that has lasted for [`RECORD_AFTER`].
    fn start_events(&self, observation: &ObservedProblems, history: &History) -> Vec<NewEvent> {
        let mut events = Vec::new();
        let mut handled = BTreeSet::new();
        for problem in observation.recorded_problems() {
            for key in observation.keys_of(problem) {
                let Some(&at) = self.first_seen.get(&key) else { continue };
                let is_recorded = history.open_episodes_of(&key).next().is_some();
                if is_recorded || observation.now.since(at) < RECORD_AFTER {
                    continue;
                }
                if !handled.insert(key.clone()) {
                    continue;
                }

                let members = problem.subject_names(SubjectKind::Member).take(MEMBERS_MAX);
                let start = ProblemStart {
                    key,
                    cause: observation.cause_of(problem),
                    at,
                    members: members.map(str::to_owned).collect(),
                    isolated_observer: observation.isolated_observer.clone(),
                };
                events.push(start_event(start, problem, history));
            }
        }
        events
    }

    /// Returns an event for each open episode whose problem has been gone for [`END_AFTER`].
    fn end_events(
        &mut self,
        observation: &ObservedProblems,
        present: &BTreeSet<ProblemKey>,
        history: &History,
    ) -> Vec<NewEvent> {
        let now = observation.now;
        let mut events = Vec::new();
        let mut pending_ends = BTreeMap::new();
        for episode in history.episodes().filter(|episode| episode.end.is_none()) {
            if present.contains(&episode.start.key)
                || is_hidden(&episode.start, present, observation)
            {
                continue;
            }

            let end = self.pending_ends.remove(&episode.id).unwrap_or_else(|| EpisodeEnd {
                id: derived_id([episode.id.as_str(), "end"]),
                at: now,
                is_upper_bound: !self.last_present.contains(&episode.start.key),
            });

            // Only the result of a deploy shows whether that deploy has helped.
            let app = episode.start.key.subject.as_ref().and_then(Subject::app_name);
            let is_deploying = app.is_some_and(|app| observation.deploying_apps.contains(app));
            if now.since(end.at) >= END_AFTER && !is_deploying {
                events.push(end_event(episode, end));
            } else {
                pending_ends.insert(episode.id.clone(), end);
            }
        }
        self.pending_ends = pending_ends;
        events
    }
}

/// Returns whether a problem may still exist, although another problem keeps it out of the list.
///
/// For example, a dead member no longer reports its full disk. That must not count as a cure.
fn is_hidden(
    start: &ProblemStart,
    present: &BTreeSet<ProblemKey>,
    observation: &ObservedProblems,
) -> bool {
    let key = &start.key;
    let has = |reason| present.contains(&ProblemKey { reason, subject: None });
    let has_for_subject = |reason| present.contains(&ProblemKey { reason, ..key.clone() });
    let is_member_unreachable = || {
        let outages = present.iter().filter(|key| key.reason.is_outage());
        let mut unreachable = outages.filter_map(|key| key.subject.as_ref());
        unreachable.any(|member| start.members.contains(&member.name))
    };

    // A job that has made a deploy fail is listed only as a subject of the warning about the
    // rollback.
    let has_failed_a_deploy = || {
        let mut rollbacks =
            observation.problems.iter().filter(|problem| problem.reason == Reason::RolledBack);
        key.subject
            .as_ref()
            .is_some_and(|job| rollbacks.any(|warning| warning.subjects.contains(job)))
    };

    match key.reason.kind() {
        _ if key.reason.is_outage() => false,
        _ if key.reason == Reason::DiskNearlyFull && has_for_subject(Reason::DiskFull) => true,
        ProblemKind::Job if has_failed_a_deploy() => true,
        ProblemKind::Fleet if key.reason != Reason::FleetStepFails => has(Reason::MachinesUnknown),
        ProblemKind::Job => has(Reason::AppsUnknown) || has_for_subject(Reason::JobOutcomeUnknown),
        ProblemKind::Service | ProblemKind::Deploy => {
            has(Reason::AppsUnknown) || has_for_subject(Reason::ServiceDown)
        }
        ProblemKind::Engine | ProblemKind::Volume | ProblemKind::Task | ProblemKind::Port => {
            has(Reason::AppsUnknown) || is_member_unreachable()
        }
        // A member that has lost its neighbours has no clock to compare its own with.
        ProblemKind::Clock => observation.isolated_observer.is_some() || is_member_unreachable(),
        _ => is_member_unreachable(),
    }
}

fn start_event(start: ProblemStart, problem: &Problem, history: &History) -> NewEvent {
    // Two members that record the same episode choose the same id, so the journal lists it once.
    // The day distinguishes it from an episode that has expired from the journal.
    let earlier = history.episodes_of(&start.key);
    let day = start.at.format_date_time();
    let day = day.split(' ').next().unwrap_or(&day);
    let key = json!(start.key).to_string();
    let earlier_ids = earlier.iter().map(|episode| episode.id.as_str());
    let id = derived_id([key.as_str(), day].into_iter().chain(earlier_ids));

    let text = wording::problem_start_text(&start, problem);
    let event = NewEvent::new(id, EventKind::Problem, subject_name(&start.key), text);
    NewEvent { detail: Some(EventDetail::ProblemBegan(start)), ..event }
}

fn end_event(episode: &Episode, end: EpisodeEnd) -> NewEvent {
    let text = format!("resolved: {}", wording::ended_episode_summary(episode, &end));
    let EpisodeEnd { id, at, is_upper_bound } = end;
    let detail = EventDetail::ProblemEnded { began: episode.id.clone(), at, is_upper_bound };

    let event = NewEvent::new(id, EventKind::Problem, subject_name(&episode.start.key), text);
    NewEvent { detail: Some(detail), ..event }
}

fn subject_name(key: &ProblemKey) -> String {
    key.subject.as_ref().map_or_default(|subject| subject.name.clone())
}
