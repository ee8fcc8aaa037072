//! Turns the errors of all layers into one type, with a kind, a hint and an exit status. Scripts
//! can rely on the exit statuses.

use std::error::Error;
use std::fmt::{self, Write as _};
use std::io;
use std::process::ExitCode;

use raptor_api::{AgentError, ClientError};
use raptor_machines::config::error::most_similar_name;
use raptor_machines::executor;
use raptor_machines::provision::ProvisionError;
use serde_json::json;

use crate::file_ownership::chown_hint;

/// The hint for a response from an agent that cannot be parsed.
pub(crate) const VERSION_MISMATCH_HINT: &str =
    "the agent may run a different version: compare `raptor version` with `raptor members`";

/// The category of an error, which tells who can act on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The user asked for something that is not possible.
    User,
    /// The configuration or a submitted value is invalid.
    Config,
    /// An agent or another machine is unreachable or has failed.
    Remote,
    /// raptor itself has a bug.
    Bug,
    /// The process that reads the output has exited. This is not a failure, and nothing is printed.
    ClosedPipe,
    /// The user pressed Ctrl-C, or declined a confirmation.
    Stopped,
}

impl ErrorKind {
    /// Returns the stable name of the kind in JSON output.
    fn word(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Config => "config",
            Self::Remote => "remote",
            Self::Bug => "bug",
            Self::ClosedPipe => "closed_pipe",
            Self::Stopped => "stopped",
        }
    }
}

/// The error of any operation in this crate: a message for the user, with optional details, a hint
/// and an exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandError {
    kind: ErrorKind,
    message: String,
    details: Vec<String>,
    hint: Option<String>,
    /// Whether the commands in the hint need the `--home` and `-c` options of this invocation.
    is_local_hint: bool,
    exit_status: ExitStatus,
}

impl CommandError {
    fn new(kind: ErrorKind, message: String, exit_status: ExitStatus) -> Self {
        Self { kind, message, details: Vec::new(), hint: None, is_local_hint: false, exit_status }
    }

    /// Creates an error for invalid command-line arguments, with exit status 2.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::User, message.into(), ExitStatus::USAGE)
    }

    /// Creates an error for a request by the user that cannot be fulfilled.
    pub fn user(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::User, message.into(), ExitStatus::FAILED)
    }

    /// Creates the error "there is no `what` `name`". Its hint suggests the most similar of the
    /// `known` names, or is `hint` if none is similar.
    pub fn unknown_name<'a>(
        what: &str,
        name: &str,
        known: impl IntoIterator<Item = &'a str>,
        hint: &str,
    ) -> Self {
        let hint = match most_similar_name(name, known) {
            Some(nearest) => format!("did you mean {nearest:?}?"),
            None => hint.to_owned(),
        };
        Self::user(format!("there is no {what} {name:?}")).with_hint(hint)
    }

    /// Creates an error for an invalid or untrusted configuration.
    pub fn config(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Config, message.into(), ExitStatus::FAILED)
    }

    /// Creates an error for an agent or machine that is unreachable or has failed.
    pub fn remote(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Remote, message.into(), ExitStatus::FAILED)
    }

    /// Creates an error for a bug in raptor, with a hint that asks the user to report it.
    pub fn bug(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Bug, message.into(), ExitStatus::FAILED)
            .with_hint("this is a bug in raptor: please report it with this message")
    }

    /// Creates the error for a confirmation that the user has declined.
    pub fn declined() -> Self {
        Self::new(ErrorKind::Stopped, "nothing was changed".to_owned(), ExitStatus::FAILED)
    }

    /// Creates the error for a command that the user has interrupted with Ctrl-C.
    pub fn interrupted() -> Self {
        Self::new(ErrorKind::Stopped, "interrupted".to_owned(), ExitStatus::INTERRUPTED)
    }

    /// Creates an error whose message is `error` followed by its causes.
    pub fn from_error_chain(kind: ErrorKind, error: &dyn Error) -> Self {
        let converted = Self::new(kind, format_distinct_causes(error), ExitStatus::FAILED);
        if kind == ErrorKind::Bug { Self::bug(converted.message) } else { converted }
    }

    /// Creates the error "cannot `what` `path`" for a failed file operation, with a hint for common
    /// causes.
    pub fn file_operation(what: &str, path: &std::path::Path, error: &io::Error) -> Self {
        let failure = Self::user(format!("cannot {what} {}: {error}", path.display()));
        match error.kind() {
            io::ErrorKind::NotFound => failure.with_hint("check the path"),
            io::ErrorKind::PermissionDenied => {
                let other = "check who owns it, or choose another home directory with --home DIR";
                failure.with_hint(chown_hint(path).unwrap_or_else(|| other.to_owned()))
            }
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                failure.with_hint("free some space there, then run the command again")
            }
            _ => failure,
        }
    }

    /// Prefixes the message with `context`, which says what has failed.
    pub fn with_context(mut self, context: &str) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }

    /// Replaces the path of the temporary copy `draft` in the message with the path of the
    /// `original` file.
    pub(crate) fn with_original_path(
        mut self,
        original: &std::path::Path,
        draft: &std::path::Path,
    ) -> Self {
        self.message = self.message.replace(&*draft.to_string_lossy(), &original.to_string_lossy());
        self
    }

    /// Sets the hint, which tells the user what to do next.
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Like [`Self::with_hint`], for a hint whose commands need the `--home` and `-c` options of
    /// this invocation. The commands in `hint` must not have these options themselves.
    pub fn with_local_hint(self, hint: impl Into<String>) -> Self {
        Self { is_local_hint: true, ..self.with_hint(hint) }
    }

    /// Inserts `options` into each `raptor` command of a hint that was set with
    /// [`Self::with_local_hint`], so that the commands work when copied.
    pub fn with_options_in_hint(mut self, options: &str) -> Self {
        if self.is_local_hint
            && let Some(hint) = &mut self.hint
        {
            *hint = hint.replace("`raptor ", &format!("`raptor {options}"));
        }
        self
    }

    /// Overrides the status with which the process exits.
    pub fn with_exit_status(mut self, exit_status: ExitStatus) -> Self {
        self.exit_status = exit_status;
        self
    }

    /// Adds a line below the message, for one of several causes.
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.details.push(detail.into());
        self
    }

    /// Returns the message, without its details and hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the message followed by its details, on one line.
    pub fn on_one_line(&self) -> String {
        match self.details.as_slice() {
            [] => self.message.clone(),
            details => format!("{}: {}", self.message, details.join("; ")),
        }
    }

    /// Returns the advice on what to do next, if there is any.
    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// Returns the status with which the process should exit. A closed pipe counts as success.
    pub fn exit_status(&self) -> ExitStatus {
        if self.kind == ErrorKind::ClosedPipe { ExitStatus::DONE } else { self.exit_status }
    }

    /// Formats the error for standard error, as text or as one line of JSON. Returns an empty
    /// string for a closed pipe.
    pub fn render(&self, as_json: bool) -> String {
        if self.kind == ErrorKind::ClosedPipe {
            return String::new();
        }
        if as_json {
            let error = json!({
                "kind": self.kind.word(),
                "message": self.message,
                "details": self.details,
                "hint": self.hint,
                "exit_status": self.exit_status.code(),
            });
            return format!("{}\n", json!({ "error": error }));
        }

        let mut text = format!("error: {}\n", self.message);
        for detail in &self.details {
            let _ = writeln!(text, "  - {detail}");
        }
        if let Some(hint) = &self.hint {
            let _ = writeln!(text, "  hint: {hint}");
        }
        text
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.on_one_line())
    }
}

impl Error for CommandError {}

/// Formats an error and its causes on one line. A cause that the text already contains is left out.
pub fn format_distinct_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            let _ = write!(text, ": {message}");
        }
        cause = error.source();
    }
    text
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        match &error {
            ClientError::Rejected(agent_error) => {
                let kind = match agent_error {
                    AgentError::NotFound(_)
                    | AgentError::Conflict(_)
                    | AgentError::Forbidden(_)
                    | AgentError::TooLarge(_)
                    | AgentError::Refused(_) => ErrorKind::User,
                    AgentError::Invalid(_) => ErrorKind::Config,
                    AgentError::Unavailable(_) | AgentError::Stopping => ErrorKind::Remote,
                    AgentError::Bug(_) => ErrorKind::Bug,
                };
                let converted = Self::from_error_chain(kind, &error);
                match agent_error.hint() {
                    Some(hint) => converted.with_hint(hint),
                    None => converted,
                }
            }
            ClientError::TooLarge { .. } => Self::from_error_chain(ErrorKind::User, &error).with_hint(
                "make several smaller changes, or store large files with `raptor artefact add`",
            ),
            ClientError::Unreachable { .. } => Self::from_error_chain(ErrorKind::Remote, &error)
                .with_local_hint("run `raptor agent start` to start any stopped agents"),
            ClientError::MemberUnreachable { .. } => Self::from_error_chain(ErrorKind::Remote, &error),
            ClientError::TimedOut { .. } | ClientError::Disconnected { .. } => Self::from_error_chain(
                ErrorKind::Remote,
                &error,
            )
            .with_hint(
                "it is safe to run the command again; the agent's log is `agent/agent.log` in its \
                     home directory",
            ),
            ClientError::Malformed { .. } => {
                Self::from_error_chain(ErrorKind::Remote, &error).with_hint(VERSION_MISMATCH_HINT)
            }
        }
    }
}

/// Converts an error from the executor, which creates and destroys machines, and keeps its output
/// and hint.
impl From<anyhow::Error> for CommandError {
    fn from(error: anyhow::Error) -> Self {
        let converted = Self::user(executor::error_text(&error));
        let (_, last_lines) = executor::error_output(&error);
        let lines = last_lines.iter().map(|line| format!("| {line}"));
        let converted = lines.fold(converted, Self::with_detail);
        match executor::error_hint(&error) {
            Some(hint) => converted.with_hint(hint),
            None => converted,
        }
    }
}

impl From<ProvisionError> for CommandError {
    fn from(error: ProvisionError) -> Self {
        anyhow::Error::from(error).into()
    }
}

/// Converts an error of standard input or output. For files, use [`CommandError::file_operation`].
impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => {
                Self::new(ErrorKind::ClosedPipe, String::new(), ExitStatus::DONE)
            }
            _ => Self::user(format!("cannot write the output: {error}")),
        }
    }
}

/// The exit status of the `raptor` process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExitStatus(u8);

impl ExitStatus {
    /// The command succeeded.
    pub const DONE: Self = Self(0);
    /// The command failed.
    pub const FAILED: Self = Self(1);
    /// The command-line arguments are invalid.
    pub const USAGE: Self = Self(2);
    /// Some targets failed, the others succeeded.
    pub const PARTIAL: Self = Self(3);
    /// Tells the agent's supervisor that a restart would not help (`EX_CONFIG` of sysexits.h).
    pub const NO_RESTART: Self = Self(78);
    /// The user pressed Ctrl-C.
    pub const INTERRUPTED: Self = Self(130);

    /// Converts the exit status of a remote process. A status that does not fit into a byte becomes
    /// [`Self::FAILED`].
    pub fn of_program(status: i32) -> Self {
        u8::try_from(status).map_or(Self::FAILED, Self)
    }

    /// Returns the status for a command that failed on `failed` of its `total` targets.
    pub fn of_failures(failed: usize, total: usize) -> Self {
        match failed {
            0 => Self::DONE,
            all if all == total => Self::FAILED,
            _ => Self::PARTIAL,
        }
    }

    /// Returns the status as the number that the shell sees.
    pub fn code(self) -> u8 {
        self.0
    }
}

impl From<ExitStatus> for ExitCode {
    fn from(status: ExitStatus) -> Self {
        Self::from(status.0)
    }
}

/// Fails unless `name` is one of the `known` names, and suggests a similar name. `noun` says what
/// is named, such as "compute type".
pub(crate) fn check_known<'k>(
    noun: &str,
    name: &str,
    known: impl IntoIterator<Item = &'k String>,
) -> Result<(), CommandError> {
    let known: Vec<&str> = known.into_iter().map(String::as_str).collect();
    if known.contains(&name) {
        return Ok(());
    }
    let hint = format!("choose one of {}", known.join(", "));
    Err(CommandError::unknown_name(noun, name, known, &hint))
}

/// Converts `error` and its causes into an error of kind [`ErrorKind::User`].
pub(crate) fn to_user_error(error: &dyn std::error::Error) -> CommandError {
    CommandError::from_error_chain(ErrorKind::User, error)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use raptor_machines::provision::EXIT_NO_RESTART;
    use raptor_machines::provision::service::{InitSystem, service};
    use raptor_machines::ssh::InstallPaths;

    use super::*;

    fn refused(code: &str) -> CommandError {
        let body = serde_json::json!({"code": code, "message": "no member web-9"});
        ClientError::Rejected(serde_json::from_value(body).unwrap()).into()
    }

    #[test]
    fn kind_of_an_error_follows_from_the_api_error_code() {
        for (code, kind) in [
            ("not_found", ErrorKind::User),
            ("invalid", ErrorKind::Config),
            ("unavailable", ErrorKind::Remote),
            ("bug", ErrorKind::Bug),
            ("some_later_word", ErrorKind::Bug),
        ] {
            assert_eq!(refused(code).kind(), kind, "{code}");
        }
        let text = "error: no member web-9\n  hint: run `raptor members` to list the members\n";
        assert_eq!(refused("not_found").render(false), text);
    }

    #[test]
    fn error_in_json_is_one_line_with_stable_keys() {
        let text = CommandError::remote("dead").with_detail("a: refused").render(true);
        assert_eq!(
            text,
            "{\"error\":{\"details\":[\"a: refused\"],\"exit_status\":1,\"hint\":null,\
             \"kind\":\"remote\",\"message\":\"dead\"}}\n"
        );
    }

    #[test]
    fn a_closed_pipe_is_no_error() {
        let error = CommandError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((error.exit_status(), error.render(false)), (ExitStatus::DONE, String::new()));
    }

    #[test]
    fn error_causes_are_shown_once_and_on_one_line() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot start web-1")]
        struct Outer(#[source] io::Error);
        let error = Outer(io::Error::other("no space left"));
        assert_eq!(format_distinct_causes(&error), "cannot start web-1: no space left");

        let error = ClientError::Unreachable { socket: PathBuf::from("/x"), why: "gone".into() };
        let error = CommandError::from(error);
        assert!(error.render(false).starts_with("error: no agent is reachable at /x: gone\n"));
    }

    #[test]
    fn systemd_does_not_restart_an_agent_that_cannot_run() {
        assert_eq!(i32::from(ExitStatus::NO_RESTART.code()), EXIT_NO_RESTART);
        let unit = &service(InitSystem::Systemd, &InstallPaths::default()).files[0].text;
        let line = format!("RestartPreventExitStatus={EXIT_NO_RESTART}\n");
        assert!(unit.contains(&line), "{unit}");
    }

    #[test]
    fn unknown_compute_type_is_refused_with_suggestions() {
        let known = ["docker".to_owned(), "local".to_owned()];
        assert!(check_known("compute type", "local", &known).is_ok());
        let message = |name| check_known("compute type", name, &known).unwrap_err().render(false);
        assert!(message("dcker").contains("did you mean \"docker\"?"), "{}", message("dcker"));
        assert!(message("cloud").contains("choose one of docker, local"), "{}", message("cloud"));
    }
}
