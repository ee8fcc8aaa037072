//! Records in the journal what a user says and does, and reads those events.
//!
//! The client records actions, because only it knows the user, and can tell the user's commands
//! from raptor's own. A command never fails because its event cannot be written: a full disk must
//! not lock out the operators who could repair it.

pub mod chat;
pub mod feed;
pub mod notes;

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use raptor_api::{ApiClient, ClientError, WatchRequest, WriteRequest};
use raptor_model::display::printable;
use raptor_model::sections::SECRETS_SECTION;
use raptor_model::{EVENT_SIZE_MAX, Event, EventKind, FieldChange, Name, NewEvent};
use raptor_sys::clock;
use tokio::time::{sleep, timeout};

use crate::connect::agent::{self, Connection};
use crate::error::{CommandError, ErrorKind, ExitStatus};
use crate::session::Session;

/// The maximum size in bytes of a note, or of an event's name and payload together. The rest of an
/// event is reserved for its id and the operator's name.
pub const TEXT_SIZE_MAX: usize = EVENT_SIZE_MAX - 96 - MAX_OPERATOR_BYTES;

const MAX_OPERATOR_BYTES: usize = 100;

/// The size in bytes at which the text and the error of an [`AuditEvent`] are truncated.
const MAX_AUDIT_TEXT_BYTES: usize = 1_000;

const MAX_SUBJECT_BYTES: usize = 128;

const MAX_PROGRAM_NAME_BYTES: usize = 64;

/// How long a command waits for one of its events to be written.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of events that are written at the same time.
const MAX_CONCURRENT_WRITES: usize = 4;

/// How long a remote command must run before its user is shown as present to other users.
const PRESENCE_DELAY: Duration = Duration::from_secs(1);

/// Returns the name of the current user for the journal, as `USER@HOST`.
pub fn operator_name() -> String {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    let user = user.unwrap_or_else(|_| "somebody".to_owned());
    let host = rustix::system::uname();
    truncate(&format!("{user}@{}", host.nodename().to_string_lossy()), MAX_OPERATOR_BYTES)
}

/// Returns at most the first `max_bytes` of `text`, without splitting a character.
fn truncate(text: &str, max_bytes: usize) -> String {
    text[..text.floor_char_boundary(max_bytes)].to_owned()
}

/// Creates an event with a new id and the current user as its operator.
///
/// # Errors
///
/// Fails if `subject` and `text` together exceed [`TEXT_SIZE_MAX`], or if no id can be generated.
pub fn new_event(kind: EventKind, subject: &str, text: &str) -> Result<NewEvent, CommandError> {
    if subject.len() + text.len() > TEXT_SIZE_MAX {
        let what = if kind == EventKind::Note { "note" } else { "event" };
        let message = format!("the {what} is longer than {TEXT_SIZE_MAX} bytes, and was not sent");
        return Err(
            CommandError::user(message).with_hint("use `raptor artefact add` to share files")
        );
    }
    let id = clock::random_id()
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    let event = NewEvent::new(id, kind, subject.to_owned(), text.to_owned());
    Ok(NewEvent { operator: Some(operator_name()), ..event })
}

/// Creates a note from the current user to the cluster's other users.
///
/// # Errors
///
/// Fails if `text` is blank or exceeds [`TEXT_SIZE_MAX`].
pub fn new_note(text: &str) -> Result<NewEvent, CommandError> {
    if text.trim().is_empty() {
        return Err(CommandError::usage("the note is empty"));
    }
    new_event(EventKind::Note, "", text)
}

/// Writes `event` to the journal, and retries through another member if the connection is lost. The
/// event's id prevents duplicates.
///
/// # Errors
///
/// Fails if the member rejects the event, or if no member is reachable.
pub async fn send(
    session: &Session,
    connection: &Connection,
    event: &NewEvent,
) -> Result<Event, CommandError> {
    match connection.client.call(event).await {
        Err(error) if error.is_agent_gone() => {
            let other = agent::switch_to_other_member(session, connection).await.ok_or(error)?;
            Ok(other.client.call(event).await?)
        }
        written => Ok(written?),
    }
}

/// A journal entry that records an action of the current user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditEvent {
    kind: EventKind,
    subject: String,
    text: String,
    error: Option<String>,
}

impl AuditEvent {
    /// Creates an entry whose `text` continues a sentence that starts with the user's name, such as
    /// "evicted web-3". Long values are truncated.
    pub fn new(kind: EventKind, subject: &str, text: &str) -> Self {
        Self {
            kind,
            subject: truncate(subject, MAX_SUBJECT_BYTES),
            text: truncate(text, MAX_AUDIT_TEXT_BYTES),
            error: None,
        }
    }

    /// Creates the entry for a change of the configuration. `note` describes the change, as in
    /// `raptor config log`.
    pub(crate) fn config_change(note: &str) -> Self {
        Self::new(EventKind::Config, "", &format!("changed the configuration: {note}"))
    }

    /// Sets the error with which the action failed. `None` means that it succeeded.
    pub(crate) fn with_error(self, error: Option<&str>) -> Self {
        Self { error: error.map(|error| truncate(error, MAX_AUDIT_TEXT_BYTES)), ..self }
    }

    async fn write(&self, client: &ApiClient) -> Result<(), RecordError> {
        let event = new_event(self.kind, &self.subject, &self.text)?;
        let event = NewEvent { error: self.error.clone(), ..event };
        timeout(RECORD_TIMEOUT, client.call(&event)).await.map_err(|_| RecordError::TimedOut)??;
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error(transparent)]
    Event(#[from] CommandError),
    #[error(transparent)]
    Request(#[from] ClientError),
    #[error("the agent did not respond in time")]
    TimedOut,
}

/// Writes `events` to the journal. At the first failure, warns the user and stops.
pub async fn record(session: &Session, client: &ApiClient, events: Vec<AuditEvent>) {
    let writes: Vec<_> = events.iter().map(|event| event.write(client)).collect();
    let mut results = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES);
    for event in &events {
        if let Some(Err(error)) = results.next().await {
            let warning = format!("warning: the journal may lack \"{}\": {error}", event.text);
            session.alert(&printable(&warning));
            return;
        }
    }
}

/// Writes `request` to the document, and records `event` in the journal. Each secret that the
/// request sets or removes gets an event too.
pub(crate) async fn write_document_audited(
    session: &Session,
    client: &ApiClient,
    request: &WriteRequest,
    event: Option<AuditEvent>,
) -> Result<(), ClientError> {
    client.write_document(request).await?;
    let events = request.changes.iter().filter_map(secret_change).chain(event).collect();
    record(session, client, events).await;
    Ok(())
}

/// Returns the journal entry for a change that sets or removes a whole secret, or `None` for other
/// changes.
fn secret_change(change: &FieldChange) -> Option<AuditEvent> {
    let (path, verb) = match change {
        FieldChange::Set { path, .. } => (path, "set"),
        FieldChange::Unset { path } => (path, "removed"),
        FieldChange::SetExact { .. } => return None,
    };
    let name: Name = match path.keys() {
        [section, name] if section == SECRETS_SECTION => name.parse().ok()?,
        _ => return None,
    };
    Some(AuditEvent::new(EventKind::Secret, name.as_str(), &format!("{verb} secret {name}")))
}

/// A command or shell that the user runs on members, and whose start and outcome are recorded in
/// the journal.
pub struct AuditedCommand {
    /// The kind of the events: [`EventKind::Exec`] or [`EventKind::Ssh`].
    pub kind: EventKind,
    /// The member, selector or service on which the command runs.
    pub place: String,
    /// The name of the command without its arguments, as [`program_name`] returns it.
    pub program: String,
}

impl AuditedCommand {
    /// Runs `work`, and records its start and its outcome. The user is shown as present in between.
    ///
    /// The start is recorded separately, so that a command that is killed still leaves a trace.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`. A failure to write the journal is only a warning.
    pub async fn run(
        &self,
        session: &Session,
        client: &ApiClient,
        work: impl Future<Output = Result<ExitStatus, CommandError>>,
    ) -> Result<ExitStatus, CommandError> {
        let work = async {
            let status = work.await?;
            let failure = if status == ExitStatus::DONE {
                None
            } else {
                Some(format!("exit status {}", status.code()))
            };
            Ok((status, failure))
        };
        self.run_with_outcome(session, client, work).await
    }

    /// Like [`Self::run`], for `work` that also returns the description of its failure for the
    /// journal.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`.
    pub async fn run_with_outcome(
        &self,
        session: &Session,
        client: &ApiClient,
        work: impl Future<Output = Result<(ExitStatus, Option<String>), CommandError>>,
    ) -> Result<ExitStatus, CommandError> {
        let Self { kind, place, program } = self;
        let event = |verb| AuditEvent::new(*kind, place, &format!("{verb} {program} on {place}"));
        record(session, client, vec![event("started")]).await;
        let result = self.while_present(client, Box::pin(work)).await;

        // Do not record the error's own text, because it may repeat arguments that are secret.
        let error = match &result {
            Ok((_, failure)) => failure.as_deref(),
            Err(error) if error.kind() == ErrorKind::Stopped => Some("interrupted"),
            Err(_) => Some("it did not start, or the connection broke"),
        };
        record(session, client, vec![event("finished").with_error(error)]).await;
        result.map(|(status, _)| status)
    }

    /// Runs `work` while a watch request tells other users that this user is present.
    async fn while_present<T>(&self, client: &ApiClient, work: impl Future<Output = T>) -> T {
        let command = if self.kind == EventKind::Ssh { "ssh" } else { "exec" };
        let request = WatchRequest {
            operator: Some(operator_name()),
            activity: Some(format!("{command} {}", self.place)),
            ..WatchRequest::default()
        };
        let presence = async {
            sleep(PRESENCE_DELAY).await;
            if let Ok(mut updates) = client.stream_json_lines(&request).await {
                while let Ok(Some(_)) = updates.next().await {}
            }
            std::future::pending().await
        };
        tokio::select! {
            result = work => result,
            never = presence => never,
        }
    }
}

/// Returns the name of the executable at the start of a command line, for the journal.
///
/// The arguments are left out, because they may be secret. So is a first word that is not a plain
/// name, such as `TOKEN=...`.
pub fn program_name(line: &str) -> String {
    let is_operator = |character: char| ";|&<>()`\n".contains(character);
    let line = line.trim();
    let first =
        line.split(|character: char| character.is_whitespace() || is_operator(character)).next();
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "._+-/".contains(character);
    let path = first.filter(|word| word.chars().all(is_plain) && !word.starts_with('-'));
    match path.and_then(|path| path.rsplit('/').next()) {
        _ if line.is_empty() => "a shell".to_owned(),
        Some(name) if (1..=MAX_PROGRAM_NAME_BYTES).contains(&name.len()) => {
            let more = if line.contains(is_operator) { " and more" } else { "" };
            format!("{name}{more}")
        }
        _ => "a command".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_name_of_a_program_is_recorded() {
        for (line, expected) in [
            ("", "a shell"),
            ("/usr/bin/psql", "psql"),
            (" mysql -psecret", "mysql"),
            ("echo secret|chpasswd", "echo and more"),
            ("true;secret", "true and more"),
            ("FOO=secret cmd", "a command"),
            ("FOO=a/secret cmd", "a command"),
            ("FOO='a secret' cmd", "a command"),
            ("https://ann:pw@host/secret", "a command"),
            ("$(secret)", "a command"),
            ("-psecret", "a command"),
        ] {
            assert_eq!(program_name(line), expected, "{line}");
        }
    }

    proptest! {
        #[test]
        fn nothing_after_the_first_word_is_recorded(start in "\\PC{0,9}", gap in "[ =;|\n]") {
            let name = program_name(&format!("x{start}{gap}s3cr3t"));
            prop_assert!(!name.contains("s3cr3t"), "{name}");
        }
    }

    #[test]
    fn changes_of_whole_secrets_become_events_without_the_value() {
        let set = |path: &str| FieldChange::Set { path: path.parse().unwrap(), value: json!("x") };
        let text = |change| secret_change(&change).map(|event| event.text);
        assert_eq!(text(set("secrets.db-1")).unwrap(), "set secret db-1");
        let unset = FieldChange::Unset { path: "secrets.9a".parse().unwrap() };
        assert_eq!(text(unset).unwrap(), "removed secret 9a");
        assert_eq!(text(set("secrets.db.values.a")), None);
        assert_eq!(text(set("config.secrets.db")), None);
    }

    #[test]
    fn the_longest_note_fits_an_event_and_a_longer_one_is_refused() {
        let note = new_note(&"a".repeat(TEXT_SIZE_MAX)).unwrap();
        assert!(note.id.len() + MAX_OPERATOR_BYTES + note.text.len() <= EVENT_SIZE_MAX);
        let error = new_note(&"a".repeat(TEXT_SIZE_MAX + 1)).unwrap_err();
        assert_eq!(error.message(), "the note is longer than 3900 bytes, and was not sent");
        assert!(new_note(" \n").is_err());
    }
}
