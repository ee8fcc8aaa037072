//! Shows each note once to each user.
//!
//! The home directory stores the ids of the notes that were shown. A timestamp would not do,
//! because a note may arrive late, or come from a member whose clock is wrong.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use raptor_api::request::ListEvents;
use raptor_api::transport::escape;
use raptor_model::display::printable;
use raptor_model::{Event, EventKind, Timestamp};
use raptor_sys::files::{chown_to_parent_owner, create_directory, write_atomic};
use tokio::time::timeout;

use crate::connect::agent::Connection;
use crate::journal::operator_name;
use crate::session::Session;
use crate::ui::MessageKind;

/// How many of the latest notes are searched for new ones.
const SEARCHED_NOTES: usize = 200;

/// The maximum number of new notes that one command prints.
const MAX_SHOWN_NOTES: usize = 3;

/// The number of ids that are kept when the file is trimmed. The file may grow to twice as many.
const REMEMBERED_IDS: usize = 5 * SEARCHED_NOTES;

/// The timeout for listing notes, after which they are left for the next command.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints the notes that this user has not seen yet. A dry run, or a command whose output is for
/// scripts, leaves them for the next command.
pub async fn show_new(session: &Session, connection: &Connection) {
    if session.dry_run || !session.ui.shows(MessageKind::Remark) {
        return;
    }
    let request =
        ListEvents { kind: Some(EventKind::Note), since: None, limit: Some(SEARCHED_NOTES) };
    let Ok(Ok(notes)) = timeout(LIST_TIMEOUT, connection.client.call(&request)).await else {
        return;
    };

    let shown = ShownNotes::of(session, connection);
    let new = shown.unseen(notes, &operator_name());
    for line in summary(&new) {
        session.alert(&line);
    }
    shown.mark_shown(&new);
}

/// Formats the latest of the `new` notes, followed by a line that counts the rest.
fn summary(new: &[Event]) -> Vec<String> {
    let (earlier, latest) = new.split_at(new.len().saturating_sub(MAX_SHOWN_NOTES));
    let mut lines: Vec<_> =
        latest.iter().map(|note| format!("note: {}", note_line(note))).collect();
    if !earlier.is_empty() {
        lines.push(format!("note: {} more: `raptor chat`", earlier.len()));
    }
    lines
}

/// The file that lists the ids of the notes that a user has seen, one per line. Ids are appended,
/// so that concurrent commands lose nothing.
pub struct ShownNotes(PathBuf);

impl ShownNotes {
    /// Returns the file for the current user and the cluster of `connection`.
    pub fn of(session: &Session, connection: &Connection) -> Self {
        let name = format!("{}-{}", connection.status.cluster_id, escape(&operator_name()));
        Self(session.home.join("shown-notes").join(name))
    }

    /// Removes the notes that were already shown, and those that `operator` wrote, from `notes`.
    fn unseen(&self, mut notes: Vec<Event>, operator: &str) -> Vec<Event> {
        let text = fs::read_to_string(&self.0).unwrap_or_default();
        let ids: BTreeSet<&str> = text.lines().collect();
        notes.retain(|Event { content, .. }| {
            content.operator.as_deref() != Some(operator) && !ids.contains(&*escape(&content.id))
        });
        notes
    }

    /// Marks `notes` as shown. If the file cannot be written, they will be shown again.
    pub fn mark_shown(&self, notes: &[Event]) {
        let _ = self.try_add(notes);
    }

    fn try_add(&self, notes: &[Event]) -> anyhow::Result<()> {
        let mut text = fs::read_to_string(&self.0).unwrap_or_default();
        let known: BTreeSet<&str> = text.lines().collect();
        let ids = notes.iter().map(|note| escape(&note.content.id));
        let new: String =
            ids.filter(|id| !known.contains(id.as_str())).map(|id| id + "\n").collect();
        if new.is_empty() {
            return Ok(());
        }

        let Some(directory) = self.0.parent() else { return Ok(()) };
        create_directory(directory)?;
        text.push_str(&new);
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        if lines.len() > 2 * REMEMBERED_IDS {
            return Ok(write_atomic(
                &self.0,
                lines[lines.len() - REMEMBERED_IDS..].concat().as_bytes(),
            )?);
        }

        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.0)?;
        chown_to_parent_owner(&self.0);
        Ok(file.write_all(new.as_bytes())?)
    }
}

/// Formats `time` as RFC 3339, without fractions of a second.
pub fn format_time(time: Timestamp) -> String {
    let text = time.to_string();
    format!("{}Z", text.split('.').next().unwrap_or_default())
}

/// Formats a note as `TIME AUTHOR: TEXT`, on one line that is safe to print.
pub fn note_line(note: &Event) -> String {
    let writer = note.content.operator.as_deref().unwrap_or(note.member.as_str());
    printable(&format!("{} {writer}: {}", format_time(note.time), note.content.text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::note;

    #[test]
    fn a_note_is_new_once_also_if_it_arrives_late_and_never_to_its_writer() {
        let home = tempfile::tempdir().unwrap();
        let shown = ShownNotes(home.path().join("a/b"));
        let late = note("a\nb", 1, "bob");
        let first = note("c", 5, "bob");
        let own = note("d", 6, "ann");
        let new = shown.unseen(vec![first.clone(), own.clone()], "ann");
        assert_eq!(new, std::slice::from_ref(&first));
        shown.mark_shown(&new);
        let all = vec![late.clone(), first, own];
        let new = shown.unseen(all.clone(), "ann");
        assert_eq!(new, [late]);
        shown.mark_shown(&new);
        assert_eq!(shown.unseen(all, "ann"), []);
    }

    #[test]
    fn the_file_and_the_output_are_bounded() {
        let home = tempfile::tempdir().unwrap();
        let shown = ShownNotes(home.path().join("a"));
        let notes: Vec<Event> =
            (0..2_500).map(|time| note(&time.to_string(), time, "bob")).collect();
        notes.chunks(SEARCHED_NOTES).for_each(|notes| shown.mark_shown(notes));
        assert!(fs::read_to_string(&shown.0).unwrap().lines().count() <= 2 * REMEMBERED_IDS);
        assert_eq!(shown.unseen(notes[2_500 - REMEMBERED_IDS..].to_vec(), "ann"), []);
        let lines = summary(&notes);
        assert!(lines[2].ends_with("bob: 2499"), "{lines:?}");
        assert_eq!(lines[3..], ["note: 2497 more: `raptor chat`"]);
    }
}
