//! Waits until the members have acted on a change of an app.

use std::time::Duration;

use raptor_api::{ApiClient, AppStatus};
use raptor_sys::wait::announced;

use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// How long a change of a service may take. A deploy has the limits of its own file.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the agent may be away, such as during its upgrade.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

pub(crate) enum Waited<T> {
    Done(T),
    Interrupted,
    TimedOut,
}

/// Calls `check` with the state of all apps after each change, until it returns something. Fails if the agent
/// refuses, or stays away.
pub(crate) async fn wait_until<T>(
    client: &ApiClient,
    interrupt: &Interrupt,
    timeout: Duration,
    mut check: impl FnMut(&[AppStatus]) -> Option<T>,
) -> Result<Waited<T>, CommandError> {
    let mut interrupt = interrupt.clone();
    let waiting = client.wait_until(ABSENCE_MAX, |apps| check(&apps));
    let waiting = announced("tasks to start or stop; `raptor services` shows them", waiting);
    tokio::select! {
        done = waiting => Ok(Waited::Done(done?)),
        () = interrupt.raised() => Ok(Waited::Interrupted),
        () = tokio::time::sleep(timeout) => Ok(Waited::TimedOut),
    }
}

/// Returns the error for Ctrl-C after a change has been written.
pub(crate) fn interrupted() -> CommandError {
    CommandError::interrupted()
        .with_hint("the members go on with the change: `raptor services` shows it")
}
