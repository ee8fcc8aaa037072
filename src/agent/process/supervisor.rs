//! raptor's own supervisor, for machines without one. It starts the agent, restarts it after a crash, and
//! forwards signals.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use raptor_api::error::chain;
use raptor_sys::files::{OWN_PROGRAM, shorten_log};
use raptor_sys::retry::{Backoff, retry_forever};
use rustix::process::{Pid, Signal, getppid, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// Exit status of an agent that must not be restarted (`EX_CONFIG` of sysexits.h): another agent is running,
/// or the machine was evicted.
pub const EXIT_NO_RESTART: i32 = 78;

/// Exit status of an agent after which the supervisor starts anew, from the current program (`EX_TEMPFAIL`).
pub const EXIT_RESTART: i32 = 75;

/// The variable with which the supervisor names its process to the agent.
pub(crate) const SUPERVISOR: &str = "RAPTOR_SUPERVISOR";

/// First pause before a restart. It doubles after each early crash.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// After running this long, the pause starts again at the minimum.
const SETTLED: Duration = Duration::from_secs(30);
/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// How often the log's size is checked. Other members can cause log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Leaves the caller's terminal and process group, so that the agent survives them.
pub fn detach() {
    // This only fails for the leader of a process group, which needs no new session.
    let _ = rustix::process::setsid();
}

async fn watch_log(path: &Path) {
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        if let Err(error) = shorten_log(path) {
            tracing::debug!(%error, "the log could not be rotated");
        }
    }
}

/// Runs `raptor ARGUMENTS` until it exits normally or this process gets a signal, and returns the exit
/// status. Also rotates the `log` of both.
pub async fn supervise(arguments: &[String], log: &Path) -> io::Result<i32> {
    tokio::select! {
        status = restart(arguments) => status,
        () = watch_log(log) => Ok(0),
    }
}

/// Repeats `work` until it succeeds, with growing pauses. A disk error may be temporary.
pub async fn insist<T, E, F>(work: impl FnMut() -> F) -> T
where
    E: std::error::Error,
    F: Future<Output = Result<T, E>>,
{
    let log = |error: E, pause: Duration| {
        tracing::warn!(
            why = chain(&error),
            pause_ms = pause.as_millis(),
            "cannot start yet; trying again"
        );
    };
    retry_forever(Backoff { first: 2 * PAUSE_MIN, max: PAUSE_MAX }, work, log).await
}

async fn restart(arguments: &[String]) -> io::Result<i32> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut pause = PAUSE_MIN;
    loop {
        let started = Instant::now();
        let mut command = Command::new(OWN_PROGRAM);
        command.env(SUPERVISOR, std::process::id().to_string());
        let why = match command.arg0("raptor").args(arguments).kill_on_drop(true).spawn() {
            Ok(mut child) => {
                let status = tokio::select! {
                    status = child.wait() => status?,
                    _ = terminate.recv() => return end(child).await,
                    _ = interrupt.recv() => return end(child).await,
                };
                if matches!(status.code(), Some(0 | EXIT_NO_RESTART | EXIT_RESTART)) {
                    return Ok(status.code().unwrap_or_default());
                }
                status.to_string()
            }
            // There may be too many processes or too little memory for a moment.
            Err(error) => error.to_string(),
        };
        pause = next_pause(pause, started.elapsed());
        tracing::warn!(why, pause_ms = pause.as_millis(), "the agent crashed; restarting it");
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = terminate.recv() => return Ok(0),
            _ = interrupt.recv() => return Ok(0),
        }
    }
}

fn next_pause(pause: Duration, ran: Duration) -> Duration {
    if ran >= SETTLED { PAUSE_MIN } else { (pause * 2).min(PAUSE_MAX) }
}

pub(crate) async fn end(mut child: Child) -> io::Result<i32> {
    let process = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(process) = process {
        let _ = kill_process(process, Signal::TERM);
    }
    if let Ok(status) = timeout(GRACE, child.wait()).await {
        Ok(status?.code().filter(|code| *code != EXIT_RESTART).unwrap_or_default())
    } else {
        child.kill().await?;
        Ok(0)
    }
}

/// What the process does when its agent has ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Stop,
    Restart,
}

/// The variable with which the old program names its process to the new one.
pub(crate) const TRIAL: &str = "RAPTOR_UPGRADE_TRIAL";

/// The variable is inherited, so it counts only if it names the parent.
pub(crate) fn is_child_of(variable: &str) -> bool {
    let parent = getppid().map(|parent| parent.as_raw_nonzero().to_string());
    parent.is_some() && std::env::var(variable).ok() == parent
}

/// Whether this process is a new program on trial.
pub(crate) fn is_trial() -> bool {
    is_child_of(TRIAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_delay_grows_and_resets_after_a_stable_run() {
        let early = Duration::from_secs(1);
        let pauses: Vec<_> =
            std::iter::successors(Some(PAUSE_MIN), |&last| Some(next_pause(last, early)))
                .take(10)
                .collect();
        assert!(pauses.is_sorted());
        assert_eq!(pauses.last(), Some(&PAUSE_MAX));
        assert_eq!(next_pause(PAUSE_MAX, SETTLED), PAUSE_MIN);
    }
}
