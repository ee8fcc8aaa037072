//! `raptor chat`

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IsTerminal as _};

use clap::Args;
use raptor_api::{Presence, Update};
use raptor_client::connect::agent;
use raptor_client::connect::cluster_watch::{ClusterWatch, WatchItem};
use raptor_client::display::printable;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::journal::chat::{self, JoinedChat, NoteSender};
use raptor_client::journal::notes::{ShownNotes, note_line};
use raptor_client::journal::{TEXT_SIZE_MAX, new_note};
use raptor_model::{Event, EventKind, NewEvent};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::sync::mpsc;

use crate::cli::commands::events;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{print, print_line, print_message, print_raw};
use crate::cli::terminal::line_editor::{CLEAR_ROW, Input, LineEditor};
use crate::cli::terminal::{self, TerminalModeGuard};

/// The history, the watch and the answer to a write may each bring the same note. So many ids are kept.
const IDS_KEPT: usize = 1_000;

/// Limit of notes that wait to be sent.
const QUEUE: usize = 256;

/// Talk to the others who work on the cluster
///
/// With a text, it writes a note and ends. Without, it shows the latest notes, who is here, and an input
/// line; Ctrl-D ends it. From a pipe, each line is a note. Those who are away see a new note once, with their
/// next `status`, `ssh` or `deploy`. Notes are events of the journal: all members keep them for 30 days, so
/// write no secrets.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor chat
  raptor chat 'restarting db-1, hands off until 15:00'
  tail -f backup.log | raptor chat
  raptor events --kind note       all notes")]
pub struct ChatArguments {
    /// Note to write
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
        editor: has_editor.then(RefCell::default),
        sender,
        shown,
        ids: RefCell::default(),
        accepted: Cell::new(0),
        written: Cell::new(0),
        refused: Cell::new(0),
    };
    chat.run(history, watch).await.map(Outcome::Ended)
}

struct Chat<'a> {
    globals: &'a GlobalOptions,
    /// None without a terminal.
    editor: Option<RefCell<LineEditor>>,
    sender: NoteSender,
    shown: ShownNotes,
    /// The latest notes that were printed.
    ids: RefCell<VecDeque<String>>,
    /// Numbers of notes: queued, confirmed by a member, and reported as not sent.
    accepted: Cell<usize>,
    written: Cell<usize>,
    refused: Cell<usize>,
}

impl Chat<'_> {
    async fn run(
        &self,
        history: Vec<Event>,
        watch: ClusterWatch,
    ) -> Result<ExitStatus, CommandError> {
        let mode = self.editor.is_some().then(TerminalModeGuard::hidden).transpose()?;
        self.show(history)?;
        if self.editor.is_some() {
            self.remark("each line is a note for all; Ctrl-D ends the chat")?;
        }
        let (queue, queued) = mpsc::channel(QUEUE);
        let reading = async move {
            // The mode ends with the input, so that Ctrl-C works while the last notes are sent.
            let _mode = mode;
            match &self.editor {
                Some(editor) => self.read_keys(editor, queue).await,
                None => self.read_lines(queue).await,
            }
        };
        tokio::select! {
            ended = async { tokio::try_join!(reading, self.send_all(queued)) } => drop(ended?),
            failed = self.receive(watch) => failed?,
            signal = terminal::ended() => return Err(signal),
        }
        // On a terminal, the person has seen each refusal and could try again.
        let refused = if self.editor.is_some() { 0 } else { self.refused.get() };
        Ok(ExitStatus::of_failures(refused, refused + self.written.get()))
    }

    async fn receive(&self, mut watch: ClusterWatch) -> Result<(), CommandError> {
        let (mut here, mut is_lost) = (None, false);
        loop {
            match watch.next().await {
                WatchItem::Update(Update::Events(events)) => self.show(events)?,
                WatchItem::Update(Update::Presence(people)) => {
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
        let (mut input, mut keys) = (tokio::io::stdin(), vec![0; 4_096]);
        loop {
            self.above_input(|| Ok(()))?;
            let Ok(length @ 1..) = input.read(&mut keys).await else { return Ok(()) };
            for key in &keys[..length] {
                let input = editor.borrow_mut().push(*key);
                match input {
                    Some(Input::Line(line)) => {
                        // It does not wait for room, so that Ctrl-C works while no member answers.
                        let room = queue
                            .try_reserve()
                            .map_err(|_| CommandError::user("too many notes wait"));
                        if self.submit(&line, room)? {
                            editor.borrow_mut().clear();
                        }
                    }
                    Some(Input::End) => return Ok(()),
                    Some(Input::Interrupt) => return Err(CommandError::interrupted()),
                    None => {}
                }
            }
        }
    }

    async fn read_lines(&self, queue: mpsc::Sender<NewEvent>) -> Result<(), CommandError> {
        // More than a note with its line break, so that a line that is cut here is refused.
        const LINE_SIZE_MAX: u64 = TEXT_SIZE_MAX as u64 + 3;
        let (mut input, mut is_line_start) = (BufReader::new(tokio::io::stdin()), true);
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
                let room = queue.reserve().await.map_err(|_| CommandError::interrupted());
                let text = String::from_utf8_lossy(&bytes);
                self.submit(text.lines().next().unwrap_or_default(), room)?;
            }
        }
    }

    /// False if the line is refused.
    fn submit(
        &self,
        line: &str,
        room: Result<mpsc::Permit<'_, NewEvent>, CommandError>,
    ) -> Result<bool, CommandError> {
        if line.len() <= TEXT_SIZE_MAX && line.trim().is_empty() {
            return Ok(true);
        }
        match new_note(line).and_then(|note| Ok((note, room?))) {
            Ok((note, _)) if self.globals.dry_run => {
                self.remark(&format!("would write: {}", note.text))?;
            }
            Ok((note, room)) => {
                self.accepted.update(|count| count + 1);
                room.send(note);
            }
            Err(error) => return self.refuse(line, error.message()).map(|()| false),
        }
        Ok(true)
    }

    fn refuse(&self, text: &str, why: &str) -> Result<(), CommandError> {
        self.refused.update(|count| count + 1);
        let start: String = text.chars().take(40).collect();
        self.above_input(|| {
            print_message(&printable(&format!("error: \"{start}\": {why}")));
            Ok(())
        })
    }

    /// Sends one note after the other, so that they keep their order.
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
                    self.refuse(&note.text, &format!("the note was not sent: {error}"))?;
                }
            }
        }
        Ok(())
    }

    fn show(&self, mut events: Vec<Event>) -> Result<(), CommandError> {
        let mut ids = self.ids.borrow_mut();
        events.retain(|it| it.content.kind == EventKind::Note && !ids.contains(&it.content.id));
        ids.extend(events.iter().map(|note| note.content.id.clone()));
        let excess = ids.len().saturating_sub(IDS_KEPT);
        ids.drain(..excess);
        self.above_input(|| {
            events.iter().try_for_each(|note| {
                if self.globals.format.is_json() {
                    return print_line(note, self.globals.style());
                }
                print(&(note_line(note) + "\n"))
            })
        })?;
        // As in `notes::show_new`: a script must not take the notes away from its owner.
        let is_read = io::stdin().is_terminal() && io::stdout().is_terminal();
        if is_read && !(self.globals.quiet || self.globals.dry_run || self.globals.format.is_json())
        {
            self.shown.add(&events);
        }
        Ok(())
    }

    fn remark(&self, text: &str) -> Result<(), CommandError> {
        self.above_input(|| {
            self.globals.note(&format!("* {}", printable(text)));
            Ok(())
        })
    }

    /// Erases the input line while `write` prints.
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
    /// Also runs when Ctrl-C ends the command.
    fn drop(&mut self) {
        if self.editor.is_some() {
            let _ = print_raw(CLEAR_ROW);
        }
        let unsent = self.accepted.get() - self.written.get();
        if unsent > 0 {
            print_message(&format!("warning: no member has confirmed the last {unsent} note(s)"));
        }
    }
}

/// What each person does.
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

fn presence_changes(before: Option<&Activities>, now: &Activities) -> Vec<String> {
    let describe =
        |(person, does): (&String, &Vec<String>)| format!("{person} ({})", does.join(", "));
    let Some(before) = before else {
        return vec![format!("here: {}", now.iter().map(describe).collect::<Vec<_>>().join(", "))];
    };
    let came = now.iter().filter(|(person, _)| !before.contains_key(*person));
    let left = before.keys().filter(|person| !now.contains_key(*person));
    let came = came.map(|person| format!("{} is here", describe(person)));
    came.chain(left.map(|person| format!("{person} has left"))).collect()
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
    fn a_person_comes_and_goes_once_whatever_their_commands_and_members() {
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
