//! The texts of the journal's events and of notifications.

use std::collections::BTreeSet;

use raptor_model::display::{abridged_list, format_duration, printable_prefix};
use raptor_model::event::ProblemStart;
use raptor_model::notification::{
    FiringProblem, MachineChange, Notification, NotificationStatus, ResolvedProblem,
};
use raptor_model::{Name, Problem, Reason};

use crate::alerts::FLAP_WINDOW;
use crate::alerts::history::{Episode, EpisodeEnd};

/// The most characters of a problem's message that are repeated. A character has up to four bytes,
/// and the text must fit into an event.
const MESSAGE_LENGTH_MAX: usize = 600;

/// The most lines of one list in the text of a notification.
const LINES_MAX: usize = 6;

/// The most problems whose remedies and consequences are in the text of a notification.
const DESCRIBED_MAX: usize = 3;

/// The member that sends a notification, and its cluster.
#[derive(Debug, Clone)]
pub struct MessageSender {
    /// The name of the cluster that the notification is about.
    pub cluster: Name,
    /// The name of the member that sends the notification.
    pub member: Name,
}

/// The contents of a notification, before they are formatted.
#[derive(Debug, Default)]
pub(super) struct NotificationContents<'a> {
    pub(super) problems: Vec<FiringProblem>,
    pub(super) resolved: Vec<ResolvedProblem>,
    pub(super) machines: Vec<MachineChange>,
    /// The problems of earlier messages that still exist. They keep "resolved" from sounding as if
    /// all were well.
    pub(super) remaining: Vec<&'a Problem>,
    /// The subjects whose problems cause no further message until they are stable.
    pub(super) flapping: BTreeSet<&'a str>,
}

/// Returns the text of the event that records the beginning of `problem` for one subject.
pub(super) fn problem_start_text(start: &ProblemStart, problem: &Problem) -> String {
    match &start.key.subject {
        Some(member) if start.key.reason.is_outage() => match &start.isolated_observer {
            Some(observer) => format!("{} is unreachable from {observer}", member.name),
            None => format!("{} is unreachable", member.name),
        },
        _ => shortened(&problem.message),
    }
}

/// Describes an episode that has ended, as in "shop/db was down for 12m 5s".
pub(super) fn ended_episode_summary(episode: &Episode, end: &EpisodeEnd) -> String {
    let ProblemStart { key, cause, at, isolated_observer, .. } = &episode.start;
    let name = key.subject.as_ref().map_or("", |subject| &subject.name);

    let bound = if end.is_upper_bound { "up to " } else { "" };
    let duration = format!("{bound}{}", format_duration(end.at.since(*at)));

    let summary = match key.reason {
        Reason::ServiceDown if cause.is_outage() => {
            format!("{name} was unreachable for {duration}")
        }
        Reason::ServiceDown if *cause == Reason::EngineUnreachable => {
            format!("the state of {name} was unknown for {duration}")
        }
        Reason::ServiceDown => format!("{name} was down for {duration}"),
        Reason::TooFewReady => format!("{name} had too few tasks for {duration}"),
        reason if reason.is_outage() => format!("{name} was unreachable for {duration}"),
        _ => format!("the problem \"{}\" is over (lasted {duration})", episode.text),
    };
    match isolated_observer {
        Some(observer) => format!("{summary}, as seen from {observer}"),
        None => summary,
    }
}

/// Returns the message of `raptor notify test`.
pub fn test_notification(id: String, sender: &MessageSender) -> Notification {
    notification(id, sender, NotificationContents::default())
}

pub(super) fn notification(
    id: String,
    sender: &MessageSender,
    entries: NotificationContents<'_>,
) -> Notification {
    let NotificationContents { problems, resolved, machines, remaining, flapping } = entries;

    let (status, title) = if let Some(firing) = problems.first() {
        (NotificationStatus::Firing, shortened(&firing.problem.message))
    } else if let Some(first) = resolved.first() {
        (NotificationStatus::Resolved, format!("Resolved: {}", first.message))
    } else if let Some(change) = machines.first() {
        (NotificationStatus::Info, format!("raptor {}", change.message))
    } else {
        (NotificationStatus::Test, "This is a test of raptor's notifications".to_owned())
    };

    // A service may cut a long message off, so the reader must learn early how much there is.
    let mut paragraphs = Vec::new();
    if problems.len() > 1 {
        paragraphs.push(format!(
            "There are {} problems. Run `raptor status` to list them all.",
            problems.len()
        ));
    }
    let (described, others) = problems.split_at(problems.len().min(DESCRIBED_MAX));
    paragraphs.extend(described.iter().map(|firing| paragraph(&firing.problem)));
    paragraphs
        .extend(list("Further problems:", others.iter().map(|firing| &firing.problem.message)));

    // The volumes of one app share their problems, and so their messages.
    let mut ended: Vec<&String> = resolved.iter().map(|entry| &entry.message).collect();
    let mut listed = BTreeSet::new();
    ended.retain(|message| listed.insert(*message));
    paragraphs.extend(list("Resolved:", ended.into_iter()));
    paragraphs.extend(list("Machines:", machines.iter().map(|change| &change.message)));
    paragraphs.extend(list("Still open:", remaining.iter().map(|problem| &problem.message)));
    if !flapping.is_empty() {
        paragraphs.push(format!(
            "Flapping: {}. Messages about these are held back until they have been stable for {} minutes.",
            abridged_list(flapping, LINES_MAX),
            FLAP_WINDOW.as_secs() / 60
        ));
    }
    if status == NotificationStatus::Test {
        paragraphs.push(format!("{title}."));
    }
    paragraphs.push(format!("Sent by {} for the cluster {}.", sender.member, sender.cluster));

    Notification {
        id,
        cluster: sender.cluster.clone(),
        sender: sender.member.clone(),
        status,
        title,
        text: paragraphs.join("\n\n"),
        problems,
        resolved,
        machines,
    }
}

/// Formats a problem as a paragraph. The remedy comes before the consequences, because some
/// services truncate long messages.
fn paragraph(problem: &Problem) -> String {
    let message = shortened(&problem.message);
    let consequences = problem.consequences.iter().map(|consequence| &consequence.message);

    let mut lines = vec![format!("Problem: {message}"), "What to do:".to_owned()];
    for step in problem.remedy.steps() {
        lines.push(format!("- {}", printable_prefix(step, usize::MAX)));
    }
    lines.extend(list("Consequences:", consequences));
    lines.join("\n")
}

/// Formats a heading and a bulleted list of at most [`LINES_MAX`] items. Returns `None` if there
/// are no `items`.
fn list<'a>(heading: &str, items: impl ExactSizeIterator<Item = &'a String>) -> Option<String> {
    let count = items.len();
    if count == 0 {
        return None;
    }

    let mut lines = vec![heading.to_owned()];
    lines.extend(items.take(LINES_MAX).map(|item| format!("- {}", shortened(item))));
    if count > LINES_MAX {
        lines.push(format!("- and {} more", count - LINES_MAX));
    }
    Some(lines.join("\n"))
}

fn shortened(message: &str) -> String {
    printable_prefix(message, MESSAGE_LENGTH_MAX)
}
