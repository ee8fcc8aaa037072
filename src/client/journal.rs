//! Records in the journal what a user says and does, and reads those events.
//!
//! What was done is recorded by the command line, because only it knows the person, and can tell their
//! programs from raptor's own. A command never fails because its event cannot be written: a full disk must
//! not lock out those who could repair it.

pub mod chat;
pub mod feed;
pub mod notes;

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use raptor_api::{ApiClient, ClientError, WatchRequest, WriteRequest};
use raptor_model::{EVENT_SIZE_MAX, Event, EventKind, FieldChange, Name, NewEvent};
use raptor_store::document::SECRETS;
use raptor_sys::clock;
use tokio::time::{sleep, timeout};

use crate::connect::agent::{self, Connection};
use crate::display::printable;
use crate::error::{CommandError, ErrorKind, ExitStatus};
use crate::session::Session;

/// Longest note, and longest name and payload together, in bytes. The rest of an event is for the operator.
pub const TEXT_SIZE_MAX: usize = EVENT_SIZE_MAX - 96 - OPERATOR_SIZE_MAX;

const OPERATOR_SIZE_MAX: usize = 100;

/// Longer parts of an [`AuditEvent`] are cut, in bytes.
const PART_SIZE_MAX: usize = 1_000;

const SUBJECT_SIZE_MAX: usize = 128;

const PROGRAM_SIZE_MAX: usize = 64;

/// How long a command waits for one of its events.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

const RECORD_CONCURRENT: usize = 4;

/// A session that ends sooner does not count as presence.
const PRESENCE_DELAY: Duration = Duration::from_secs(1);

/// `USER@COMPUTER`.
pub fn operator() -> String {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    let user = user.unwrap_or_else(|_| "somebody".to_owned());
    let computer = rustix::system::uname();
    cut(&format!("{user}@{}", computer.nodename().to_string_lossy()), OPERATOR_SIZE_MAX)
}

fn cut(text: &str, size_max: usize) -> String {
    text[..text.floor_char_boundary(size_max)].to_owned()
}

/// An event of this person, with a new id.
pub fn new_event(kind: EventKind, subject: &str, text: &str) -> Result<NewEvent, CommandError> {
    if subject.len() + text.len() > TEXT_SIZE_MAX {
        let what = if kind == EventKind::Note { "note" } else { "event" };
        let message = format!("the {what} is longer than {TEXT_SIZE_MAX} bytes, and was not sent");
        return Err(CommandError::user(message).with_hint("`raptor artefact add` shares files"));
    }
    let id = clock::value_id().map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let (subject, text) = (subject.to_owned(), text.to_owned());
    Ok(NewEvent { operator: Some(operator()), ..NewEvent::new(id, kind, subject, text) })
}

pub fn new_note(text: &str) -> Result<NewEvent, CommandError> {
    if text.trim().is_empty() {
        return Err(CommandError::usage("the note is empty"));
    }
    new_event(EventKind::Note, "", text)
}

/// Writes `event`, through another member if this one dies meanwhile. It counts once, because of its id.
pub async fn send(
    session: &Session,
    connection: &Connection,
    event: &NewEvent,
) -> Result<Event, CommandError> {
    match connection.client.call(event).await {
        Err(error) if error.is_agent_gone() => {
            let other = agent::prefer_another(session, connection).await.ok_or(error)?;
            Ok(other.client.call(event).await?)
        }
        written => Ok(written?),
    }
}

/// Something that this person has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditEvent {
    kind: EventKind,
    subject: String,
    text: String,
    error: Option<String>,
}

impl AuditEvent {
    /// `text` follows the person's name: "evicted web-3".
    pub fn new(kind: EventKind, subject: &str, text: &str) -> Self {
        let (subject, text) = (cut(subject, SUBJECT_SIZE_MAX), cut(text, PART_SIZE_MAX));
        Self { kind, subject, text, error: None }
    }

    /// `note` is the note of the change in `raptor config log`.
    pub fn config_change(note: &str) -> Self {
        Self::new(EventKind::Config, "", &format!("changed the configuration: {note}"))
    }

    pub fn with_error(self, error: Option<&str>) -> Self {
        Self { error: error.map(|error| cut(error, PART_SIZE_MAX)), ..self }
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
    #[error("the agent did not answer in time")]
    TimedOut,
}

/// Writes the events. After a failure it warns and gives up.
pub async fn record(session: &Session, client: &ApiClient, events: Vec<AuditEvent>) {
    let writes: Vec<_> = events.iter().map(|event| event.write(client)).collect();
    let mut results = stream::iter(writes).buffered(RECORD_CONCURRENT);
    for event in &events {
        if let Some(Err(error)) = results.next().await {
            let warning = format!("warning: the journal may lack \"{}\": {error}", event.text);
            session.alert(&printable(&warning));
            return;
        }
    }
}

/// Changes the document, and records that as `event`. Each secret that it sets or removes gets an event, too.
pub async fn write_document(
    session: &Session,
    client: &ApiClient,
    request: &WriteRequest,
    event: Option<AuditEvent>,
) -> Result<(), ClientError> {
    client.write(request).await?;
    record(
        session,
        client,
        request.changes.iter().filter_map(secret_change).chain(event).collect(),
    )
    .await;
    Ok(())
}

fn secret_change(change: &FieldChange) -> Option<AuditEvent> {
    let (path, verb) = match change {
        FieldChange::Set { path, .. } => (path, "set"),
        FieldChange::Unset { path } => (path, "removed"),
        FieldChange::SetExact { .. } => return None,
    };
    let name: Name = match path.keys() {
        [section, name] if section == SECRETS => name.parse().ok()?,
        _ => return None,
    };
    Some(AuditEvent::new(EventKind::Secret, name.as_str(), &format!("{verb} secret {name}")))
}

/// A program or a shell that this person runs on members.
pub struct AuditedCommand {
    /// `Exec` or `Ssh`.
    pub kind: EventKind,
    /// A member, a selector or a service.
    pub place: String,
    /// From [`program_name`].
    pub program: String,
}

impl AuditedCommand {
    /// Records the start, so that a command that is killed leaves a trace, and then the outcome. The person
    /// is present in between.
    pub async fn run(
        &self,
        session: &Session,
        client: &ApiClient,
        work: impl Future<Output = Result<ExitStatus, CommandError>>,
    ) -> Result<ExitStatus, CommandError> {
        let work = async {
            let status = work.await?;
            Ok((
                status,
                (status != ExitStatus::DONE).then(|| format!("exit status {}", status.code())),
            ))
        };
        self.run_with_outcome(session, client, work).await
    }

    /// The same for work that says itself how it has failed.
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
        // The text of an error may repeat the arguments.
        let error = match &result {
            Ok((_, failure)) => failure.as_deref(),
            Err(error) if error.kind() == ErrorKind::Stopped => Some("interrupted"),
            Err(_) => Some("it did not start, or the connection broke"),
        };
        record(session, client, vec![event("finished").with_error(error)]).await;
        result.map(|(status, _)| status)
    }

    async fn while_present<T>(&self, client: &ApiClient, work: impl Future<Output = T>) -> T {
        let command = if self.kind == EventKind::Ssh { "ssh" } else { "exec" };
        let request = WatchRequest {
            operator: Some(operator()),
            activity: Some(format!("{command} {}", self.place)),
            ..WatchRequest::default()
        };
        let presence = async {
            sleep(PRESENCE_DELAY).await;
            if let Ok(mut updates) = client.lines(&request).await {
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

/// What the journal says about a program or a shell line: the name at its start, and nothing else. A start
/// that is no plain name, such as `TOKEN=...`, may be a secret.
pub fn program_name(line: &str) -> String {
    let is_operator = |character: char| ";|&<>()`\n".contains(character);
    let line = line.trim();
    let first = line.split(|it: char| it.is_whitespace() || is_operator(it)).next();
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "._+-/".contains(it);
    let path = first.filter(|word| word.chars().all(is_plain) && !word.starts_with('-'));
    match path.and_then(|path| path.rsplit('/').next()) {
        _ if line.is_empty() => "a shell".to_owned(),
        Some(name) if (1..=PROGRAM_SIZE_MAX).contains(&name.len()) => {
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
        assert!(note.id.len() + OPERATOR_SIZE_MAX + note.text.len() <= EVENT_SIZE_MAX);
        let error = new_note(&"a".repeat(TEXT_SIZE_MAX + 1)).unwrap_err();
        assert_eq!(error.message(), "the note is longer than 3900 bytes, and was not sent");
        assert!(new_note(" \n").is_err());
    }
}
