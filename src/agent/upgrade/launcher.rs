//! Chooses the program that runs the agent, and tries a new one as the child of the old one.
//!
//! The link `current` changes only after the trial. So a crash, a hang or a reboot leads back to the old
//! program, without help from the new one, from the init system or from another member.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use raptor_api::error::chain;
use raptor_machines::config::Home;
use raptor_sys::files::OWN_PROGRAM;
use raptor_sys::task::spawn;
use tokio::io::AsyncReadExt as _;
use tokio::process::{ChildStderr, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::process::file_job::{FileJob, FileJobError};
use crate::process::supervisor::{
    self, EXIT_RESTART, Ending, SUPERVISOR, TRIAL, is_child_of, is_trial,
};
use crate::upgrade::library::{Library, SelectRelease, own_program};
use crate::upgrade::state::{Trial, UpgradeState};

/// How an agent on trial says that it was told to stop. A broken program could end with status 0. One that
/// has passed ends with [`EXIT_RESTART`].
const EXIT_STOPPED: i32 = 76;

/// A power cut may interrupt a trial. If that keeps happening, the new program may be the cause.
const STARTS_MAX: u32 = 3;

/// How long to wait for the last output of a program that has ended, and how many bytes of it to keep.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);
const OUTPUT_KEPT: usize = 4096;

/// Why the new binary is not kept. The message completes "it went back to its old program, because".
#[derive(Debug, thiserror::Error)]
enum TrialError {
    #[error("the machine or the agent went down during {STARTS_MAX} trials of the new one")]
    TooManyStarts,
    #[error("the new one does not start: {0}")]
    NotStarted(io::Error),
    /// `log` is the end of its standard error.
    #[error("the new one ended ({status}){}", last_words(log))]
    Exited { status: ExitStatus, log: Vec<u8> },
    /// `fault` is the last fault that the new agent has stored.
    #[error(
        "the new one was not healthy within {} s: {}",
        limit.as_secs(),
        fault.as_deref().unwrap_or("it does not answer")
    )]
    Unhealthy { limit: Duration, fault: Option<String> },
    #[error(transparent)]
    NotSelected(FileJobError),
}

/// Replaces this process with the program of the home's last upgrade, if that is another one.
pub fn use_upgraded_program(home: &Home) {
    let library = Library::of(home);
    let current = library.current().filter(|current| *current != own_program());
    if let Some(program) = current.filter(|_| !library.is_installed && !is_trial()) {
        let error = execute(&program);
        tracing::warn!(%error, program = %program.display(), "the upgraded program does not start");
    }
}

/// Replaces this process with the current program. Returns only if that fails.
pub fn restart(home: &Home) -> io::Error {
    if let Some(program) = Library::of(home).current() {
        let error = execute(&program);
        tracing::warn!(%error, program = %program.display(), "the current program does not start");
    }
    execute(Path::new(OWN_PROGRAM))
}

fn same_call(program: &Path) -> std::process::Command {
    let (mut command, mut words) = (std::process::Command::new(program), std::env::args_os());
    command.arg0(words.next().unwrap_or_default()).args(words);
    command
}

fn execute(program: &Path) -> io::Error {
    same_call(program).exec()
}

/// The exit status of `agent run`. It restarts this process itself unless its parent does that: systemd would
/// wait up to a minute.
pub fn end(home: &Home, ending: Ending) -> io::Result<i32> {
    match ending {
        Ending::Stop => Ok(if is_trial() { EXIT_STOPPED } else { 0 }),
        Ending::Restart if is_trial() || is_child_of(SUPERVISOR) => Ok(EXIT_RESTART),
        Ending::Restart => Err(restart(home)),
    }
}

/// Performs the trial that is due, if there is one. None: this process shall run the agent.
pub async fn try_new_program(home: &Home) -> Option<Ending> {
    if is_trial() {
        // Nobody else would restart this agent when it has passed.
        let _ = raptor_sys::os::end_with_parent();
        return None;
    }
    let (mut state, library) = (UpgradeState::load(home), Library::of(home));
    let trial = state.trial.as_mut()?;
    let program = library.program(&trial.release);
    if std::fs::canonicalize(&program).is_ok_and(|program| program == own_program()) {
        return None;
    }
    trial.starts += 1;
    let trial = trial.clone();
    // Without the count, a full disk could make this repeat for ever.
    state
        .save(home)
        .inspect_err(|error| tracing::warn!(error = chain(error), "the new program is not tried"))
        .ok()?;
    tracing::info!(release = trial.release, "trying the new program");
    let failure = match run_trial(home, &program, &trial).await {
        Ok(Ending::Stop) => return Some(Ending::Stop),
        Ok(Ending::Restart) => SelectRelease { library, release: trial.release }
            .run()
            .await
            .err()
            .map(TrialError::NotSelected),
        Err(failure) => Some(failure),
    };
    if let Some(failure) = failure {
        tracing::warn!(%failure, "going back to the old program");
        let failure = format!("it went back to its old program, because {failure}");
        UpgradeState::ended(&state.progress.upgrade, Some(failure)).save(home).ok()?;
    }
    Some(Ending::Restart)
}

async fn run_trial(home: &Home, program: &Path, trial: &Trial) -> Result<Ending, TrialError> {
    if trial.starts > STARTS_MAX {
        return Err(TrialError::TooManyStarts);
    }

    let mut terminate = signal(SignalKind::terminate()).map_err(TrialError::NotStarted)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(TrialError::NotStarted)?;
    let mut command = Command::from(same_call(program));
    command.env(TRIAL, std::process::id().to_string()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(TrialError::NotStarted)?;
    let output = spawn(pass_on(child.stderr.take()));
    let limit = Duration::from_millis(trial.timeout_ms);
    let is_late = tokio::select! {
        status = child.wait() => {
            let status = status.map_err(TrialError::NotStarted)?;
            return match status.code() {
                Some(EXIT_RESTART) => Ok(Ending::Restart),
                Some(EXIT_STOPPED) => Ok(Ending::Stop),
                _ => {
                    let output = timeout(OUTPUT_TIMEOUT, output).await.ok().and_then(Result::ok);
                    Err(TrialError::Exited { status, log: output.unwrap_or_default() })
                }
            };
        }
        () = sleep(limit) => true,
        _ = terminate.recv() => false,
        _ = interrupt.recv() => false,
    };
    supervisor::end(child).await.map_err(TrialError::NotStarted)?;
    if !is_late {
        return Ok(Ending::Stop);
    }
    let fault = UpgradeState::load(home).trial.and_then(|trial| trial.fault);
    Err(TrialError::Unhealthy { limit, fault })
}

/// Copies the child's log into this process's, and returns its end.
async fn pass_on(log: Option<ChildStderr>) -> Vec<u8> {
    let (mut end, mut piece) = (Vec::new(), vec![0; OUTPUT_KEPT]);
    let Some(mut log) = log else { return end };
    while let Ok(length @ 1..) = log.read(&mut piece).await {
        // A full disk must not fail the trial.
        let _ = io::stderr().write_all(&piece[..length]);
        end.extend(&piece[..length]);
        end.drain(..end.len().saturating_sub(OUTPUT_KEPT));
    }
    end
}

/// Picks the line of a log that most likely says why its program has exited. The result is only shown: a binary that
/// fails at its start, perhaps in the dynamic loader, cannot be expected to speak a protocol.
fn last_words(log: &[u8]) -> String {
    let log = String::from_utf8_lossy(log);
    let mut lines =
        log.lines().rev().filter(|line| !line.is_empty() && !line.starts_with("note: "));
    let error = lines.clone().find_map(|line| line.strip_prefix("error: "));
    error.or_else(|| lines.next()).map(|line| format!(": {line}")).unwrap_or_default()
}
