//! Waits until the members have acted on a change of an app.

use std::time::Duration;

use raptor_api::{AGENT_OUTAGE_MAX, ApiClient, ClientError};
use raptor_model::AppName;
use raptor_planner::services::plan::Pace;
use raptor_planner::services::status::AppStatus;
use raptor_sys::wait::announce_if_slow;
use tokio::sync::watch;

use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// How long a command waits for a change whose progress the coordinator does not report.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a command still waits once its app has stalled. The coordinator may be about to roll a
/// deploy back, or may not have seen the command's change yet.
const STALL_GRACE: Duration = Duration::from_secs(30);

/// How often [`watch_condition`] checks that the agent still responds.
const WATCH_SLICE: Duration = Duration::from_secs(1);

const CHANGE_CONTINUES: &str =
    "the change continues in the background; run `raptor services` to follow it";

/// The way in which a wait finished.
pub(crate) enum WaitOutcome<T> {
    Done(T),
    Interrupted,
    TimedOut,
}

/// Calls `check` with the state of all apps after each change, until it returns `Some`. Fails if
/// the agent rejects the request or stays unreachable.
pub(crate) async fn wait_until<T>(
    client: &ApiClient,
    interrupt: &Interrupt,
    timeout: Duration,
    mut check: impl FnMut(&[AppStatus]) -> Option<T>,
) -> Result<WaitOutcome<T>, CommandError> {
    let waiting = client.watch_apps_until(None, AGENT_OUTAGE_MAX, |apps| check(&apps));
    interruptible(waiting, interrupt, timeout).await
}

/// Waits like [`wait_until`], but transfers only the state of `app`. `check` gets `None` if the app
/// does not exist. The caller has already written its change, so the hint of an error says that the
/// change continues.
pub(crate) async fn wait_for_app<T>(
    client: &ApiClient,
    app: &AppName,
    interrupt: &Interrupt,
    timeout: Duration,
    mut check: impl FnMut(Option<&AppStatus>) -> Option<T>,
) -> Result<WaitOutcome<T>, CommandError> {
    let waiting = client.watch_apps_until(Some(app), AGENT_OUTAGE_MAX, |apps| {
        check(apps.iter().find(|status| status.app == *app))
    });
    let waited = interruptible(waiting, interrupt, timeout).await;
    waited.map_err(|error| error.with_hint(CHANGE_CONTINUES))
}

/// Waits like [`wait_for_app`], for as long as the change of `app` makes progress.
pub(crate) async fn wait_while_advancing<T>(
    client: &ApiClient,
    app: &AppName,
    interrupt: &Interrupt,
    mut check: impl FnMut(Option<&AppStatus>) -> Option<T>,
) -> Result<WaitOutcome<T>, CommandError> {
    let (sender, paces) = watch::channel(Pace::AtRest);
    let waiting = wait_for_app(client, app, interrupt, Duration::MAX, |status| {
        let pace = status.map_or(Pace::AtRest, |status| status.pace);
        if *sender.borrow() != pace {
            sender.send_replace(pace);
        }
        check(status)
    });
    tokio::select! {
        waited = waiting => waited,
        () = lack_of_progress(paces) => Ok(WaitOutcome::TimedOut),
    }
}

/// Watches `app` for `duration`, and returns whether `holds` was true for all that time.
pub(crate) async fn watch_condition(
    client: &ApiClient,
    app: &AppName,
    interrupt: &Interrupt,
    duration: Duration,
    holds: impl Fn(Option<&AppStatus>) -> bool,
) -> Result<WaitOutcome<bool>, CommandError> {
    // An agent that hangs reports no change either. So the time counts in slices, and each slice
    // ends with a new response.
    let mut left = duration;
    while !left.is_zero() {
        let slice = left.min(WATCH_SLICE);
        left -= slice;

        let violation = |status: Option<&AppStatus>| if holds(status) { None } else { Some(false) };
        let watched = wait_for_app(client, app, interrupt, slice, violation).await?;
        if !matches!(watched, WaitOutcome::TimedOut) {
            return Ok(watched);
        }

        let confirm = |status: Option<&AppStatus>| Some(holds(status));
        let confirmed = wait_for_app(client, app, interrupt, CHANGE_TIMEOUT, confirm).await?;
        if !matches!(confirmed, WaitOutcome::Done(true)) {
            return Ok(confirmed);
        }
    }
    Ok(WaitOutcome::Done(true))
}

/// Returns once an app has not been advancing for too long.
async fn lack_of_progress(mut paces: watch::Receiver<Pace>) {
    loop {
        let limit = match *paces.borrow_and_update() {
            Pace::Advancing => Duration::MAX,
            Pace::AtRest => CHANGE_TIMEOUT,
            Pace::Stalled => STALL_GRACE,
        };
        let Ok(Ok(())) = tokio::time::timeout(limit, paces.changed()).await else { return };
    }
}

/// Describes what keeps an app from becoming ready, for a command that has stopped waiting.
pub(crate) fn describe_obstacles(status: &AppStatus) -> String {
    let mut obstacles = Vec::from_iter(status.error.clone());
    for service in status.services.iter().filter(|service| !service.note.is_empty()) {
        obstacles.push(format!("{}: {}", service.service, service.note));
    }

    let problems = status.problems.iter().filter(|problem| !problem.is_warning());
    obstacles.extend(problems.map(|problem| problem.message.clone()));
    if obstacles.is_empty() { "its tasks are not ready".to_owned() } else { obstacles.join("; ") }
}

async fn interruptible<T>(
    waiting: impl Future<Output = Result<T, ClientError>>,
    interrupt: &Interrupt,
    timeout: Duration,
) -> Result<WaitOutcome<T>, CommandError> {
    let mut interrupt = interrupt.clone();
    let waiting = announce_if_slow("tasks to start or stop; `raptor services` shows them", waiting);
    tokio::select! {
        done = waiting => Ok(WaitOutcome::Done(done?)),
        () = interrupt.raised() => Ok(WaitOutcome::Interrupted),
        () = tokio::time::sleep(timeout) => Ok(WaitOutcome::TimedOut),
    }
}

/// Returns the error for Ctrl-C after a change has been written.
pub(crate) fn interrupted_error() -> CommandError {
    CommandError::interrupted().with_hint(CHANGE_CONTINUES)
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn command_waits_without_a_limit_only_while_its_app_advances() {
        let day = Duration::from_hours(24);
        for (pace, expected) in
            [(Pace::Advancing, day), (Pace::AtRest, CHANGE_TIMEOUT), (Pace::Stalled, STALL_GRACE)]
        {
            let (_sender, paces) = watch::channel(pace);
            let start = Instant::now();
            let _ = timeout(day, lack_of_progress(paces)).await;
            assert_eq!(start.elapsed(), expected, "{pace:?}");
        }
    }
}
