//! Selects the binary that runs the agent, and runs a new binary on trial as a child of the old
//! one.
//!
//! The symlink `current` changes only after the trial has passed. A crash, a hang or a reboot
//! therefore rolls back to the old binary, without help from the new binary, the init system or
//! another member.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_machines::binary::{STATIC_BUILD_HINT, is_dynamically_linked};
use raptor_machines::config::Home;
use raptor_sys::files::OWN_BINARY;
use raptor_sys::task::spawn;
use tokio::io::AsyncReadExt as _;
use tokio::process::{ChildStderr, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::process::file_job::{FileJob, FileJobError};
use crate::process::supervisor::{
    self, EXIT_RESTART, ExitAction, SUPERVISOR_PID_VARIABLE, TRIAL_PARENT_PID_VARIABLE,
    is_child_of, is_upgrade_trial,
};
use crate::upgrade::library::{ReleaseLibrary, SelectRelease, own_binary};
use crate::upgrade::state::{Trial, UpgradeState};

/// The exit status of an agent on trial that was told to stop. It is not 0, because a broken binary
/// might exit with
/// 0. An agent that has passed its trial exits with [`EXIT_RESTART`].
const EXIT_STOPPED: i32 = 76;

/// How often a trial may be started. A power cut can interrupt a trial, but repeated interruptions
/// suggest that the new binary causes them.
const STARTS_MAX: u32 = 3;

/// How long to wait for the remaining output of a child that has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);
/// How many bytes at the end of the child's output are kept for the error message.
const OUTPUT_KEPT: usize = 4096;

/// The reason why a new binary failed its trial. The message is appended to the explanation of the
/// rollback.
#[derive(Debug, thiserror::Error)]
enum TrialError {
    #[error("the machine or the agent went down during {STARTS_MAX} trials of the new binary")]
    TooManyStarts,
    #[error("the new binary does not start: {0}")]
    NotStarted(io::Error),
    /// The new binary needs shared libraries that this machine lacks. The value is the reason.
    #[error(
        "the new binary is dynamically linked, and this machine lacks its libraries{0}; \
         {STATIC_BUILD_HINT}"
    )]
    MissingLibraries(String),
    /// The new agent exited unexpectedly. `log` is the end of its standard error.
    #[error("the new binary exited ({status}){}", exit_explanation(log))]
    Exited { status: ExitStatus, log: Vec<u8> },
    /// The new agent did not become healthy within `limit`. `fault` is the last fault that it
    /// saved.
    #[error(
        "the new binary was not healthy within {} s: {}",
        limit.as_secs(),
        fault.as_deref().unwrap_or("it is not responding")
    )]
    Unhealthy { limit: Duration, fault: Option<String> },
    #[error(transparent)]
    NotSelected(FileJobError),
}

/// Replaces this process with the binary that the last upgrade installed into `home`.
///
/// Returns if that binary is already running or cannot be executed, during a trial, and for a
/// system-wide installation, where the init system already starts the current binary.
pub fn exec_upgraded_binary(home: &Home) {
    let library = ReleaseLibrary::of(home);
    let current = library.current_binary().filter(|current| *current != own_binary());
    if let Some(binary) = current
        && !library.is_installed
        && !is_upgrade_trial()
    {
        let error = execute(&binary);
        tracing::warn!(%error, binary = %binary.display(), "the upgraded binary does not start");
    }
}

/// Replaces this process with the currently selected binary, or with its own binary as a fallback.
/// Returns only if both fail.
pub fn restart(home: &Home) -> io::Error {
    if let Some(binary) = ReleaseLibrary::of(home).current_binary() {
        let error = execute(&binary);
        tracing::warn!(%error, binary = %binary.display(), "the current binary does not start");
    }
    execute(Path::new(OWN_BINARY))
}

/// Returns a command that runs `binary` with the arguments of this process.
fn command_with_same_arguments(binary: &Path) -> std::process::Command {
    let mut command = std::process::Command::new(binary);
    let mut arguments = std::env::args_os();
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command
}

fn execute(binary: &Path) -> io::Error {
    command_with_same_arguments(binary).exec()
}

/// Returns the exit status for `raptor agent run`, or restarts the agent by replacing this process.
///
/// A restart is left to the parent only if that is raptor itself, because systemd would wait for up
/// to a minute.
///
/// # Errors
///
/// Fails if this process must restart itself and no binary can be executed.
pub fn exit_status_or_restart(home: &Home, ending: ExitAction) -> io::Result<i32> {
    match ending {
        ExitAction::Stop => Ok(if is_upgrade_trial() { EXIT_STOPPED } else { 0 }),
        ExitAction::Restart if is_upgrade_trial() || is_child_of(SUPERVISOR_PID_VARIABLE) => {
            Ok(EXIT_RESTART)
        }
        ExitAction::Restart => Err(restart(home)),
    }
}

/// Runs the pending trial of a new binary, and selects that binary if it passes.
///
/// Returns whether this process must then stop or restart. Returns `None` if this process should
/// run the agent itself.
pub async fn run_pending_trial(home: &Home) -> Option<ExitAction> {
    if is_upgrade_trial() {
        // Exit together with the parent, because only the parent restarts this agent after its
        // trial.
        let _ = raptor_sys::os::kill_on_parent_exit();
        return None;
    }

    let mut state = UpgradeState::load(home);
    let library = ReleaseLibrary::of(home);
    let trial = state.trial.as_mut()?;
    let binary = library.binary_path(&trial.release);
    if std::fs::canonicalize(&binary).is_ok_and(|binary| binary == own_binary()) {
        return None;
    }

    trial.starts += 1;
    let trial = trial.clone();
    // If the count cannot be saved, for example on a full disk, the trial could repeat for ever.
    if let Err(error) = state.save(home) {
        tracing::warn!(error = format_error_chain(&error), "cannot try the new binary");
        return None;
    }

    tracing::info!(release = trial.release, "trying the new binary");
    let failure = match run_trial(home, &binary, &trial).await {
        Ok(ExitAction::Stop) => return Some(ExitAction::Stop),
        Ok(ExitAction::Restart) => SelectRelease { library, release: trial.release }
            .run()
            .await
            .err()
            .map(TrialError::NotSelected),
        Err(failure) => Some(failure),
    };
    if let Some(failure) = failure {
        tracing::warn!(%failure, "rolling back to the old binary");
        let failure = format!("it rolled back to its old binary, because {failure}");
        UpgradeState::finished(&state.progress.upgrade, Some(failure)).save(home).ok()?;
    }
    Some(ExitAction::Restart)
}

async fn run_trial(home: &Home, binary: &Path, trial: &Trial) -> Result<ExitAction, TrialError> {
    if trial.starts > STARTS_MAX {
        return Err(TrialError::TooManyStarts);
    }
    let limit = Duration::from_millis(trial.timeout_ms);
    check_shared_libraries(binary, limit).await?;

    let mut terminate = signal(SignalKind::terminate()).map_err(TrialError::NotStarted)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(TrialError::NotStarted)?;
    let mut command = Command::from(command_with_same_arguments(binary));
    command
        .env(TRIAL_PARENT_PID_VARIABLE, std::process::id().to_string())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().map_err(TrialError::NotStarted)?;
    let output = spawn(forward_stderr(child.stderr.take()));

    let has_timed_out = tokio::select! {
        status = child.wait() => {
            let status = status.map_err(TrialError::NotStarted)?;
            return match status.code() {
                Some(EXIT_RESTART) => Ok(ExitAction::Restart),
                Some(EXIT_STOPPED) => Ok(ExitAction::Stop),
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

    supervisor::terminate_child(child).await.map_err(TrialError::NotStarted)?;
    if !has_timed_out {
        return Ok(ExitAction::Stop);
    }
    let fault = UpgradeState::load(home).trial.and_then(|trial| trial.fault);
    Err(TrialError::Unhealthy { limit, fault })
}

/// Checks that this machine can run `binary`, if it is dynamically linked. A binary that hangs for
/// `limit` is left to its trial.
async fn check_shared_libraries(binary: &Path, limit: Duration) -> Result<(), TrialError> {
    if !is_dynamically_linked(binary) {
        return Ok(());
    }

    let run = Command::new(binary).arg("version").stdin(Stdio::null()).kill_on_drop(true).output();
    match timeout(limit, run).await {
        // The file that is missing is the dynamic linker.
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            Err(TrialError::MissingLibraries(String::new()))
        }
        Ok(Ok(output)) if !output.status.success() => {
            Err(TrialError::MissingLibraries(exit_explanation(&output.stderr)))
        }
        _ => Ok(()),
    }
}

/// Copies the child's standard error to that of this process, and returns the last [`OUTPUT_KEPT`]
/// bytes.
async fn forward_stderr(log: Option<ChildStderr>) -> Vec<u8> {
    let mut tail = Vec::new();
    let Some(mut log) = log else { return tail };

    let mut buffer = vec![0; OUTPUT_KEPT];
    while let Ok(length @ 1..) = log.read(&mut buffer).await {
        // A full disk must not fail the trial.
        let _ = io::stderr().write_all(&buffer[..length]);
        tail.extend(&buffer[..length]);
        tail.drain(..tail.len().saturating_sub(OUTPUT_KEPT));
    }
    tail
}

/// Returns the log line that most likely explains why a process exited, after `: `, or an empty
/// string.
///
/// The line is only displayed. A binary that fails at its start, perhaps in the dynamic loader,
/// cannot be expected to report a structured error.
fn exit_explanation(log: &[u8]) -> String {
    let log = String::from_utf8_lossy(log);
    let mut lines =
        log.lines().rev().filter(|line| !line.is_empty() && !line.starts_with("note: "));
    let error = lines.clone().find_map(|line| line.strip_prefix("error: "));
    error.or_else(|| lines.next()).map_or_default(|line| format!(": {line}"))
}
