//! Waits until the members have acted on a change of an app.

use std::time::Duration;

use raptor_api::{ApiClient, AppStatus, ClientError};
use raptor_sys::wait::announce_if_slow;

use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// How long a command waits for a change of a service. A deploy uses the timeouts in its Compose
/// file instead.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the agent may be unreachable during a wait, for example while it is upgraded.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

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
    let waiting = client.watch_apps_until(None, ABSENCE_MAX, |apps| check(&apps));
    interruptible(waiting, interrupt, timeout).await
}

/// Waits like [`wait_until`], but transfers only the state of `app`. `check` gets `None` if the app
/// does not exist. The caller has already written its change, so the hint of an error says that the
/// change continues.
pub(crate) async fn wait_for_app<T>(
    client: &ApiClient,
    app: &str,
    interrupt: &Interrupt,
    timeout: Duration,
    mut check: impl FnMut(Option<&AppStatus>) -> Option<T>,
) -> Result<WaitOutcome<T>, CommandError> {
    let waiting = client.watch_apps_until(Some(app), ABSENCE_MAX, |apps| {
        check(apps.iter().find(|status| status.app == app))
    });
    let waited = interruptible(waiting, interrupt, timeout).await;
    waited.map_err(|error| error.with_hint(CHANGE_CONTINUES))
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
