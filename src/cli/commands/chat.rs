//! `raptor chat`: sends and shows the notes that operators write to each other.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IsTerminal as _};

use clap::Args;
use raptor_api::{Presence, WatchUpdate};
use raptor_client::connect::agent;
use raptor_client::connect::cluster_watch::{ClusterWatch, WatchItem};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::journal::chat::{self, JoinedChat, NoteSender};
use raptor_client::journal::notes::{ShownNotes, note_line};
use raptor_client::journal::{TEXT_SIZE_MAX, new_note};
use raptor_model::display::printable;
use raptor_model::{Event, EventKind, NewEvent};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::sync::mpsc;

use crate::cli::commands::events;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{print, print_raw, print_stderr_line, print_stream_item};
use crate::cli::terminal::line_editor::{CLEAR_ROW, KeyAction, LineEditor};
use crate::cli::terminal::{self, TerminalModeGuard};

/// How many IDs of printed notes are kept to detect duplicates. The history, the watch and the
/// response to a write can each deliver the same note.
const IDS_KEPT: usize = 1_000;

/// The maximum number of notes that can wait to be sent.
const QUEUE_CAPACITY: usize = 256;

/// Chat with the cluster's other operators
///
/// With `TEXT`, this command posts one note and exits. Without `TEXT`, it opens an interactive chat
/// that shows the latest notes and who is online. Press Ctrl-D to leave. If standard input is a
/// pipe, each line becomes a note.
///
/// Operators who are offline see a new note once, the next time they run `raptor status`,
/// `raptor ssh` or `raptor deploy`. Notes stay in the event log on all members for 30 days, so do
/// not put secrets in them.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor chat                                  Open the interactive chat
  raptor chat 'restarting db-1 until 15:00'    Post one note
  tail -f backup.log | raptor chat             Post each line of a log as a note
  raptor events --kind note                    List all notes")]
pub struct ChatArguments {
    /// Text of the note to post
    pub text: Vec<String>,
}

pub async fn run(globals: &GlobalOptions, arguments: ChatArguments) -> CommandResult<'_> {
    if !arguments.text.is_empty() {
        return events::send(globals, new_note(&arguments.text.join(" "))?).await;
    }
    let connection = agent::open(globals).await?;
    let shown = ShownNotes::of(globals, &connection);
    let JoinedChat { history, watch, sender } = chat::join(globals, connection).await?;

    let has_editor =
        io::stdin().is_terminal() && io::stdout().is_terminal() && !globals.format.is_json();
    let chat = Chat {
        globals,
        editor: if has_editor { Some(RefCell::default()) } else { None },
        sender,
        shown,
        ids: RefCell::default(),
        accepted: Cell::new(0),
        written: Cell::new(0),
        rejected: Cell::new(0),
    };
    chat.run(history, watch).await.map(Outcome::Ended)
}

/// The state of a running chat session.
struct Chat<'a> {
    globals: &'a GlobalOptions,
    /// The editor for the input line, or `None` if the chat is not interactive.
    editor: Option<RefCell<LineEditor>>,
    sender: NoteSender,
    shown: ShownNotes,
    /// The IDs of the most recently printed notes, oldest first.
    ids: RefCell<VecDeque<String>>,
    /// The number of notes that were queued for sending and have not been rejected.
    accepted: Cell<usize>,
    /// The number of notes that a member has confirmed.
    written: Cell<usize>,
    /// The number of notes that were reported to the user as not sent.
    rejected: Cell<usize>,
}

impl Chat<'_> {
    async fn run(
        &self,
        history: Vec<Event>,
        watch: ClusterWatch,
    ) -> Result<ExitStatus, CommandError> {
        let mode =
            if self.editor.is_some() { Some(TerminalModeGuard::without_echo()?) } else { None };
        self.show(history)?;
        if self.editor.is_some() {
            self.remark("each line is sent as a note to all operators; press Ctrl-D to leave")?;
        }

        let (queue, queued) = mpsc::channel(QUEUE_CAPACITY);
        let reading = async move {
            // Restore the terminal when the input finishes, so that Ctrl-C works while the last
            // notes are sent.
            let _mode = mode;
            match &self.editor {
                Some(editor) => self.read_keys(editor, queue).await,
                None => self.read_lines(queue).await,
            }
        };
        tokio::select! {
            ended = async { tokio::try_join!(reading, self.send_all(queued)) } => drop(ended?),
            failed = self.receive(watch) => failed?,
            signal = terminal::termination_signal() => return Err(signal),
        }

        // On a terminal, the user has seen each rejection and had the chance to try again.
        let rejected = if self.editor.is_some() { 0 } else { self.rejected.get() };
        Ok(ExitStatus::of_failures(rejected, rejected + self.written.get()))
    }

    /// Prints new notes and changes of who is online. Returns only if printing fails.
    async fn receive(&self, mut watch: ClusterWatch) -> Result<(), CommandError> {
        let mut here = None;
        let mut is_lost = false;
        loop {
            match watch.next().await {
                WatchItem::Update(WatchUpdate::Events(events)) => self.show(events)?,
                WatchItem::Update(WatchUpdate::Presence(people)) => {
                    let now = activities(&people);
                    for line in presence_changes(here.as_ref(), &now) {
                        self.remark(&line)?;
                    }
                    here = Some(now);
                }
                WatchItem::Update(_) => {}
                WatchItem::Connected(connection) => {
                    if std::mem::take(&mut is_lost) {
                        self.sender.switch_to(connection.client.clone());
                        self.remark(&format!("connected to {}", connection.status.name))?;
                    }
                }
                WatchItem::Lost(error) => {
                    is_lost = true;
                    self.remark(&format!("{}; trying again", error.message()))?;
                }
            }
        }
    }

    async fn read_keys(
        &self,
        editor: &RefCell<LineEditor>,
        queue: mpsc::Sender<NewEvent>,
    ) -> Result<(), CommandError> {
        let mut input = tokio::io::stdin();
        let mut keys = vec![0; 4_096];
        loop {
            self.above_input(|| Ok(()))?;
            let Ok(length @ 1..) = input.read(&mut keys).await else { return Ok(()) };
            for key in &keys[..length] {
                let input = editor.borrow_mut().handle_byte(*key);
                match input {
                    Some(KeyAction::Line(line)) => {
                        // Do not wait for space in the queue, so that Ctrl-C works while no member
                        // is reachable.
                        let permit = queue.try_reserve().map_err(|_| {
                            CommandError::user("too many notes are waiting to be sent")
                        });
                        if self.submit(&line, permit)? {
                            editor.borrow_mut().clear();
                        }
                    }
                    Some(KeyAction::End) => return Ok(()),
                    Some(KeyAction::Interrupt) => return Err(CommandError::interrupted()),
                    None => {}
                }
            }
        }
    }

    async fn read_lines(&self, queue: mpsc::Sender<NewEvent>) -> Result<(), CommandError> {
        // This is longer than the longest note and its line break, so a line that is cut off here
        // is rejected.
        const LINE_SIZE_MAX: u64 = TEXT_SIZE_MAX as u64 + 3;

        let mut input = BufReader::new(tokio::io::stdin());
        let mut is_line_start = true;
        loop {
            let mut bytes = Vec::new();
            let read = (&mut input).take(LINE_SIZE_MAX).read_until(b'\n', &mut bytes).await;
            if read
                .map_err(|error| CommandError::user(format!("cannot read the input: {error}")))?
                == 0
            {
                return Ok(());
            }
            if std::mem::replace(&mut is_line_start, bytes.ends_with(b"\n")) {
                let permit = queue.reserve().await.map_err(|_| CommandError::interrupted());
                let text = String::from_utf8_lossy(&bytes);
                self.submit(text.lines().next().unwrap_or_default(), permit)?;
            }
        }
    }

    /// Queues `line` as a note, unless it is blank. Returns `false` if the line was rejected.
    fn submit(
        &self,
        line: &str,
        permit: Result<mpsc::Permit<'_, NewEvent>, CommandError>,
    ) -> Result<bool, CommandError> {
        if line.len() <= TEXT_SIZE_MAX && line.trim().is_empty() {
            return Ok(true);
        }
        match new_note(line).and_then(|note| Ok((note, permit?))) {
            Ok((note, _)) if self.globals.dry_run => {
                self.remark(&format!("would write: {}", note.text))?;
            }
            Ok((note, permit)) => {
                self.accepted.update(|count| count + 1);
                permit.send(note);
            }
            Err(error) => return self.reject(line, error.message()).map(|()| false),
        }
        Ok(true)
    }

    /// Tells the user that the note `text` was not sent, and counts the failure.
    fn reject(&self, text: &str, reason: &str) -> Result<(), CommandError> {
        self.rejected.update(|count| count + 1);
        let start: String = text.chars().take(40).collect();
        self.above_input(|| {
            print_stderr_line(&printable(&format!("error: \"{start}\": {reason}")));
            Ok(())
        })
    }

    /// Sends the queued notes one at a time, so that they keep their order.
    async fn send_all(&self, mut queued: mpsc::Receiver<NewEvent>) -> Result<(), CommandError> {
        while let Some(note) = queued.recv().await {
            match self.sender.send(&note).await {
                Ok(event) => {
                    self.written.update(|count| count + 1);
                    self.show(vec![event])?;
                }
                Err(error) if error.is_agent_gone() && self.editor.is_none() => {
                    return Err(error.into());
                }
                Err(error) => {
                    self.accepted.update(|count| count - 1);
                    self.reject(&note.text, &format!("the note was not sent: {error}"))?;
                }
            }
        }
        Ok(())
    }

    /// Prints the notes among `events` that have not been printed yet.
    fn show(&self, mut events: Vec<Event>) -> Result<(), CommandError> {
        let mut ids = self.ids.borrow_mut();
        events.retain(|event| {
            event.content.kind == EventKind::Note && !ids.contains(&event.content.id)
        });
        ids.extend(events.iter().map(|note| note.content.id.clone()));
        let excess = ids.len().saturating_sub(IDS_KEPT);
        ids.drain(..excess);

        self.above_input(|| {
            events.iter().try_for_each(|note| {
                if self.globals.format.is_json() {
                    return print_stream_item(note, self.globals.style());
                }
                print(&(note_line(note) + "\n"))
            })
        })?;

        // As in `notes::show_new`, only mark notes as read if a user saw them. A script must not
        // consume them.
        let is_read = io::stdin().is_terminal() && io::stdout().is_terminal();
        if is_read && !(self.globals.quiet || self.globals.dry_run || self.globals.format.is_json())
        {
            self.shown.mark_shown(&events);
        }
        Ok(())
    }

    fn remark(&self, text: &str) -> Result<(), CommandError> {
        self.above_input(|| {
            self.globals.note(&format!("* {}", printable(text)));
            Ok(())
        })
    }

    /// Erases the input line, calls `write` to print something, and then redraws the input line.
    fn above_input(
        &self,
        write: impl FnOnce() -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let Some(editor) = &self.editor else { return write() };
        print_raw(CLEAR_ROW)?;
        write()?;
        print_raw(&editor.borrow().draw(terminal::size().1.into()))
    }
}

impl Drop for Chat<'_> {
    /// Clears the input line and warns about unsent notes, even if Ctrl-C cancelled the command.
    fn drop(&mut self) {
        if self.editor.is_some() {
            let _ = print_raw(CLEAR_ROW);
        }
        let unsent = self.accepted.get() - self.written.get();
        if unsent > 0 {
            print_stderr_line(&format!(
                "warning: no member has confirmed the last {unsent} note(s)"
            ));
        }
    }
}

/// What each online operator is doing, such as `chat` or `ui`, keyed by the operator's name.
type Activities = BTreeMap<String, Vec<String>>;

fn activities(people: &[Presence]) -> Activities {
    let mut all = Activities::new();
    for Presence { operator, activity, .. } in people {
        let own = all.entry(operator.clone()).or_default();
        if !own.contains(activity) {
            own.push(activity.clone());
        }
    }
    all
}

/// Returns a line for each operator who arrived or left. If `before` is `None`, returns one line
/// that lists everyone.
fn presence_changes(before: Option<&Activities>, now: &Activities) -> Vec<String> {
    let describe =
        |(operator, does): (&String, &Vec<String>)| format!("{operator} ({})", does.join(", "));
    let Some(before) = before else {
        return vec![format!("here: {}", now.iter().map(describe).collect::<Vec<_>>().join(", "))];
    };
    let came = now.iter().filter(|(operator, _)| !before.contains_key(*operator));
    let left = before.keys().filter(|operator| !now.contains_key(*operator));
    let came = came.map(|operator| format!("{} is here", describe(operator)));
    came.chain(left.map(|operator| format!("{operator} has left"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn here(people: &[(&str, &str, &str)]) -> Activities {
        let presence = |(operator, activity, member): &(&str, &str, &str)| Presence {
            operator: (*operator).to_owned(),
            activity: (*activity).to_owned(),
            member: member.parse().unwrap(),
        };
        activities(&people.iter().map(presence).collect::<Vec<_>>())
    }

    #[test]
    fn operator_comes_and_goes_once_whatever_their_commands_and_members() {
        let first = here(&[
            ("ann", "chat", "a"),
            ("ann", "chat", "b"),
            ("ann", "ui", "b"),
            ("bob", "ui", "a"),
        ]);
        assert_eq!(presence_changes(None, &first), ["here: ann (chat, ui), bob (ui)"]);
        let second = here(&[("ann", "chat", "c"), ("cy", "ssh a", "a")]);
        assert_eq!(presence_changes(Some(&first), &second), ["cy (ssh a) is here", "bob has left"]);
    }
}
