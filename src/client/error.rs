//! Turns the errors of all layers into one type, with a kind, a hint and an exit status. Scripts can rely on
//! the exit statuses.

use std::error::Error;
use std::fmt::{self, Write as _};
use std::io;
use std::process::ExitCode;

use raptor_api::{AgentError, ClientError};
use raptor_machines::config::error::nearest;
use raptor_machines::executor;
use raptor_machines::provision::ProvisionError;
use serde_json::json;

use crate::file_ownership::chown_hint;

/// The hint if an agent's answer cannot be read.
pub const OTHER_VERSION: &str =
    "the agent may have another version: compare `raptor version` with `raptor members`";

/// Who can act on an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The user asked for something that is not possible.
    User,
    Config,
    Remote,
    Bug,
    /// The reader of the output is gone. This is no failure, and nothing is printed.
    ClosedPipe,
    /// Ctrl-C, or the user declined.
    Stopped,
}

impl ErrorKind {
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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandError {
    kind: ErrorKind,
    message: String,
    details: Vec<String>,
    hint: Option<String>,
    /// True if the commands in the hint need the home and the cluster of this call.
    is_local_hint: bool,
    exit_status: ExitStatus,
}

impl CommandError {
    fn new(kind: ErrorKind, message: String, exit_status: ExitStatus) -> Self {
        Self { kind, message, details: Vec::new(), hint: None, is_local_hint: false, exit_status }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::User, message.into(), ExitStatus::USAGE)
    }

    /// The user asked for something that is not possible.
    pub fn user(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::User, message.into(), ExitStatus::FAILED)
    }

    /// There is no `what` named `name`. The hint suggests the most similar of the `known` names; if none is
    /// similar, it is `hint`.
    pub fn unknown<'a>(
        what: &str,
        name: &str,
        known: impl IntoIterator<Item = &'a str>,
        hint: &str,
    ) -> Self {
        let hint = match nearest(name, known) {
            Some(nearest) => format!("did you mean {nearest:?}?"),
            None => hint.to_owned(),
        };
        Self::user(format!("there is no {what} {name:?}")).with_hint(hint)
    }

    pub fn config(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Config, message.into(), ExitStatus::FAILED)
    }

    pub fn remote(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Remote, message.into(), ExitStatus::FAILED)
    }

    pub fn bug(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Bug, message.into(), ExitStatus::FAILED)
            .with_hint("this is a bug in raptor: please report it with this message")
    }

    /// The user declined.
    pub fn declined() -> Self {
        Self::new(ErrorKind::Stopped, "nothing was changed".to_owned(), ExitStatus::FAILED)
    }

    /// Ctrl-C.
    pub fn interrupted() -> Self {
        Self::new(ErrorKind::Stopped, "interrupted".to_owned(), ExitStatus::INTERRUPTED)
    }

    pub fn caused(kind: ErrorKind, error: &dyn Error) -> Self {
        let folded = Self::new(kind, with_causes(error), ExitStatus::FAILED);
        if kind == ErrorKind::Bug { Self::bug(folded.message) } else { folded }
    }

    pub fn file(what: &str, path: &std::path::Path, error: &io::Error) -> Self {
        let failure = Self::user(format!("cannot {what} {}: {error}", path.display()));
        match error.kind() {
            io::ErrorKind::NotFound => failure.with_hint("check the path"),
            io::ErrorKind::PermissionDenied => {
                let other = "check who owns it, or choose another home folder with --home DIR";
                failure.with_hint(chown_hint(path).unwrap_or_else(|| other.to_owned()))
            }
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                failure.with_hint("free some space there, then run the command again")
            }
            _ => failure,
        }
    }

    /// Puts what has failed before the cause.
    pub fn with_context(mut self, context: &str) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }

    /// Names the file `meant` wherever the message names `draft`, a temporary copy of it.
    pub fn naming(mut self, meant: &std::path::Path, draft: &std::path::Path) -> Self {
        self.message = self.message.replace(&*draft.to_string_lossy(), &meant.to_string_lossy());
        self
    }

    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Like [`Self::with_hint`], for commands that need the options of this call, too. The commands in `hint` must
    /// not have `--home` or `-c` themselves.
    pub fn with_local_hint(self, hint: impl Into<String>) -> Self {
        Self { is_local_hint: true, ..self.with_hint(hint) }
    }

    /// Adds `options` of this call to the commands in a local hint, so that they work when copied.
    pub fn with_options(mut self, options: &str) -> Self {
        if self.is_local_hint
            && let Some(hint) = &mut self.hint
        {
            *hint = hint.replace("`raptor ", &format!("`raptor {options}"));
        }
        self
    }

    pub fn with_exit_status(mut self, exit_status: ExitStatus) -> Self {
        self.exit_status = exit_status;
        self
    }

    /// Adds a line below the message, for one of several causes.
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.details.push(detail.into());
        self
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The message with its details.
    pub fn on_one_line(&self) -> String {
        match self.details.as_slice() {
            [] => self.message.clone(),
            details => format!("{}: {}", self.message, details.join("; ")),
        }
    }

    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    pub fn exit_status(&self) -> ExitStatus {
        if self.kind == ErrorKind::ClosedPipe { ExitStatus::DONE } else { self.exit_status }
    }

    /// The text for standard error; empty if there is nothing to say.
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

/// An error and its causes in one line. Leaves out a cause that the text already contains.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let words = error.to_string();
        if !text.contains(&words) {
            let _ = write!(text, ": {words}");
        }
        cause = error.source();
    }
    text
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        match &error {
            ClientError::Refused(refusal) => {
                let kind = match refusal {
                    AgentError::NotFound(_)
                    | AgentError::Conflict(_)
                    | AgentError::Forbidden(_)
                    | AgentError::Refused(_) => ErrorKind::User,
                    AgentError::Invalid(_) => ErrorKind::Config,
                    AgentError::Unavailable(_) | AgentError::Stopping => ErrorKind::Remote,
                    AgentError::Bug(_) => ErrorKind::Bug,
                };
                let folded = Self::caused(kind, &error);
                match refusal.hint() {
                    Some(hint) => folded.with_hint(hint),
                    None => folded,
                }
            }
            ClientError::TooLarge { .. } => Self::caused(ErrorKind::User, &error)
                .with_hint("make several smaller changes; `raptor artefact add` stores large files"),
            ClientError::Unreachable { .. } => Self::caused(ErrorKind::Remote, &error)
                .with_local_hint("`raptor agent start` starts agents that are not running"),
            ClientError::MemberUnreachable { .. } => Self::caused(ErrorKind::Remote, &error),
            ClientError::TimedOut { .. } | ClientError::BrokenOff { .. } => {
                Self::caused(ErrorKind::Remote, &error).with_hint(
                    "it is safe to run the command again; the agent's log is `agent/agent.log` in its home",
                )
            }
            ClientError::Malformed { .. } => {
                Self::caused(ErrorKind::Remote, &error).with_hint(OTHER_VERSION)
            }
        }
    }
}

/// Errors of the work on machines.
impl From<anyhow::Error> for CommandError {
    fn from(error: anyhow::Error) -> Self {
        let folded = Self::user(executor::error_text(&error));
        let (_, last_lines) = executor::error_output(&error);
        let lines = last_lines.iter().map(|line| format!("| {line}"));
        let folded = lines.fold(folded, Self::with_detail);
        match executor::error_hint(&error) {
            Some(hint) => folded.with_hint(hint),
            None => folded,
        }
    }
}

impl From<ProvisionError> for CommandError {
    fn from(error: ProvisionError) -> Self {
        anyhow::Error::from(error).into()
    }
}

/// Errors of standard output and input. For files, use [`CommandError::file`].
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExitStatus(u8);

impl ExitStatus {
    pub const DONE: Self = Self(0);
    pub const FAILED: Self = Self(1);
    pub const USAGE: Self = Self(2);
    /// Some targets failed, the others succeeded.
    pub const PARTIAL: Self = Self(3);
    /// A restart would not help (`EX_CONFIG` of sysexits.h); for the agent's supervisor.
    pub const NO_RESTART: Self = Self(78);
    /// Ctrl-C.
    pub const INTERRUPTED: Self = Self(130);

    /// The exit status of a remote program. If it does not fit into a byte, it counts as a failure.
    pub fn of_program(status: i32) -> Self {
        u8::try_from(status).map_or(Self::FAILED, Self)
    }

    pub fn of_failures(failed: usize, total: usize) -> Self {
        match failed {
            0 => Self::DONE,
            all if all == total => Self::FAILED,
            _ => Self::PARTIAL,
        }
    }

    pub fn code(self) -> u8 {
        self.0
    }
}

impl From<ExitStatus> for ExitCode {
    fn from(status: ExitStatus) -> Self {
        Self::from(status.0)
    }
}

/// Refuses an unknown name before anything is started.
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
    Err(CommandError::unknown(noun, name, known, &hint))
}

pub fn user(error: &dyn std::error::Error) -> CommandError {
    CommandError::caused(ErrorKind::User, error)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use raptor_agent::process::supervisor::EXIT_NO_RESTART;
    use raptor_machines::provision::service::{InitSystem, service};
    use raptor_machines::ssh::InstallPaths;

    use super::*;

    fn refused(code: &str) -> CommandError {
        let body = serde_json::json!({"code": code, "message": "no member web-9"});
        ClientError::Refused(serde_json::from_value(body).unwrap()).into()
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
        let text = "error: no member web-9\n  hint: `raptor members` lists all members\n";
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
        assert_eq!(with_causes(&error), "cannot start web-1: no space left");

        let error = ClientError::Unreachable { socket: PathBuf::from("/x"), why: "gone".into() };
        let error = CommandError::from(error);
        assert!(error.render(false).starts_with("error: no agent answers at /x: gone\n"));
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
