//! Supervises the agent on machines without an init system that could do so. The supervisor starts
//! the agent, restarts it after a crash, and forwards signals.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use raptor_api::error::format_error_chain;
use raptor_machines::provision::EXIT_NO_RESTART;
use raptor_sys::files::{OWN_BINARY, copy_and_truncate_log};
use raptor_sys::retry::{Backoff, retry_forever};
use rustix::process::{Pid, Signal, getppid, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// The exit status with which an agent asks its supervisor to restart itself from the current
/// binary. This is `EX_TEMPFAIL` of sysexits.h.
pub const EXIT_RESTART: i32 = 75;

/// The environment variable in which the supervisor passes its process id to the agent.
pub(crate) const SUPERVISOR_PID_VARIABLE: &str = "RAPTOR_SUPERVISOR";

/// The shortest delay before a restart. The delay doubles after each early crash.
const RESTART_DELAY_MIN: Duration = Duration::from_millis(100);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// How long an agent must run for the restart delay to return to its minimum.
const STABLE_RUN_TIME: Duration = Duration::from_secs(30);
/// How long the agent has to exit after SIGTERM, before it gets SIGKILL.
const KILL_GRACE: Duration = Duration::from_secs(5);
/// How often the size of the log is checked. Other members can cause log lines, so the log may grow
/// quickly.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Detaches this process from the caller's terminal and process group, so that the agent outlives
/// them.
pub fn detach() {
    // This only fails for the leader of a process group, which needs no new session.
    let _ = rustix::process::setsid();
}

async fn rotate_log(path: &Path) {
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        if let Err(error) = copy_and_truncate_log(path) {
            tracing::debug!(%error, "the log could not be rotated");
        }
    }
}

/// Runs `raptor ARGUMENTS` and restarts it after each crash, until it exits on purpose or this
/// process gets SIGTERM or SIGINT. Returns the exit status. Meanwhile, this rotates `log`, to which
/// both processes write.
///
/// # Errors
///
/// Fails if the signal handlers cannot be installed, or if waiting for the agent or killing it
/// fails.
pub async fn supervise(arguments: &[String], log: &Path) -> io::Result<i32> {
    tokio::select! {
        status = restart_after_crashes(arguments) => status,
        () = rotate_log(log) => Ok(0),
    }
}

/// Retries `work` with exponential backoff until it succeeds, and logs each error. A disk error may
/// be temporary.
pub async fn retry_until_success<T, E, F>(work: impl FnMut() -> F) -> T
where
    E: std::error::Error,
    F: Future<Output = Result<T, E>>,
{
    let log = |error: E, delay: Duration| {
        tracing::warn!(
            why = format_error_chain(&error),
            pause_ms = delay.as_millis(),
            "cannot start yet; trying again"
        );
    };
    retry_forever(Backoff { first: 2 * RESTART_DELAY_MIN, max: RESTART_DELAY_MAX }, work, log).await
}

async fn restart_after_crashes(arguments: &[String]) -> io::Result<i32> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut delay = RESTART_DELAY_MIN;
    loop {
        let started = Instant::now();
        let mut command = Command::new(OWN_BINARY);
        command.env(SUPERVISOR_PID_VARIABLE, std::process::id().to_string());
        let why = match command.arg0("raptor").args(arguments).kill_on_drop(true).spawn() {
            Ok(mut child) => {
                let status = tokio::select! {
                    status = child.wait() => status?,
                    _ = terminate.recv() => return terminate_child(child).await,
                    _ = interrupt.recv() => return terminate_child(child).await,
                };
                if matches!(status.code(), Some(0 | EXIT_NO_RESTART | EXIT_RESTART)) {
                    return Ok(status.code().unwrap_or_default());
                }
                status.to_string()
            }
            // The machine may be temporarily out of processes or memory.
            Err(error) => error.to_string(),
        };

        delay = next_restart_delay(delay, started.elapsed());
        tracing::warn!(why, pause_ms = delay.as_millis(), "the agent crashed; restarting it");
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            _ = terminate.recv() => return Ok(0),
            _ = interrupt.recv() => return Ok(0),
        }
    }
}

fn next_restart_delay(delay: Duration, run_time: Duration) -> Duration {
    if run_time >= STABLE_RUN_TIME { RESTART_DELAY_MIN } else { (delay * 2).min(RESTART_DELAY_MAX) }
}

/// Terminates `child` with SIGTERM, or with SIGKILL after a grace period. Returns the child's exit
/// code, or 0 if it was killed or has asked for a restart.
pub(crate) async fn terminate_child(mut child: Child) -> io::Result<i32> {
    let process = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(process) = process {
        let _ = kill_process(process, Signal::TERM);
    }
    if let Ok(status) = timeout(KILL_GRACE, child.wait()).await {
        Ok(status?.code().filter(|code| *code != EXIT_RESTART).unwrap_or_default())
    } else {
        child.kill().await?;
        Ok(0)
    }
}

/// The action that the process takes after its agent has stopped without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitAction {
    /// The process exits, and the agent stays stopped.
    Stop,
    /// The agent is started again, for example to run a new binary.
    Restart,
}

/// The environment variable in which the old binary passes its process id to the new binary during
/// an upgrade.
pub(crate) const TRIAL_PARENT_PID_VARIABLE: &str = "RAPTOR_UPGRADE_TRIAL";

/// Returns whether the environment variable `variable` contains the id of this process's parent. It
/// is not enough that the variable is set, because it is inherited.
pub(crate) fn is_child_of(variable: &str) -> bool {
    let parent = getppid().map(|parent| parent.as_raw_nonzero().to_string());
    parent.is_some() && std::env::var(variable).ok() == parent
}

/// Returns whether this process is the trial run of a new binary during an upgrade.
pub(crate) fn is_upgrade_trial() -> bool {
    is_child_of(TRIAL_PARENT_PID_VARIABLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_delay_grows_and_resets_after_a_stable_run() {
        let early = Duration::from_secs(1);
        let delays: Vec<_> = std::iter::successors(Some(RESTART_DELAY_MIN), |&last| {
            Some(next_restart_delay(last, early))
        })
        .take(10)
        .collect();
        assert!(delays.is_sorted());
        assert_eq!(delays.last(), Some(&RESTART_DELAY_MAX));
        assert_eq!(next_restart_delay(RESTART_DELAY_MAX, STABLE_RUN_TIME), RESTART_DELAY_MIN);
    }
}
