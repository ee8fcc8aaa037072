//! Waits until a change of apps has its effect. The members make it; this only watches.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::deploy::{DeployOutcome, records};
use raptor_api::{ApiClient, AppStatus};
use raptor_model::{Attempt, Progress};

use crate::cli::error::CliError;
use crate::cli::interrupt::Interrupt;

/// How long the agent may be away, such as during its upgrade.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// How long a change of a service may take. A deploy has the limits of its own file.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

pub enum Waited<T> {
    Done(T),
    Interrupted,
    TimedOut,
}

/// Calls `check` with the state of all apps after each change, until it returns something. Fails if the agent
/// refuses, or stays away.
pub async fn wait_until<T>(
    client: &ApiClient,
    interrupt: &Interrupt,
    timeout: Duration,
    mut check: impl FnMut(&[AppStatus]) -> Option<T>,
) -> Result<Waited<T>, CliError> {
    let mut interrupt = interrupt.clone();
    tokio::select! {
        done = client.wait_until(ABSENCE_MAX, |apps| check(&apps)) => Ok(Waited::Done(done?)),
        () = interrupt.raised() => Ok(Waited::Interrupted),
        () = tokio::time::sleep(timeout) => Ok(Waited::TimedOut),
    }
}

/// Waits until `attempt` is ready, has failed or is superseded.
pub async fn follow(
    client: &ApiClient,
    app: &str,
    attempt: &Attempt,
    progress: &dyn Progress,
    interrupt: &Interrupt,
) -> Result<DeployOutcome, CliError> {
    let mut shown = BTreeMap::new();
    let waiting = wait_until(client, interrupt, Duration::MAX, |apps| {
        let status = apps.iter().find(|known| known.app == app);
        // Until the members plan the new revision, they report the old one.
        if let Some(status) = status.filter(|status| status.revision == *attempt.revision()) {
            show(status, &mut shown, progress);
        }
        DeployOutcome::of(status, attempt)
    });
    if let Waited::Done(outcome) = waiting.await? {
        return Ok(outcome);
    }
    let document = client.document().await.unwrap_or_default();
    let has_earlier = records(&document).get(app).is_some_and(|record| record.last_good.is_some());
    let undo = if has_earlier { "rollback" } else { "rm" };
    Err(CliError::interrupted().with_hint(format!(
        "the members go on with the deploy: `raptor services` shows it, `raptor service {undo} {app}` \
         takes it back"
    )))
}

/// Shows each service whose state has changed.
fn show(status: &AppStatus, shown: &mut BTreeMap<String, String>, progress: &dyn Progress) {
    for service in &status.services {
        let count = format!("{} / {}", service.ready, service.replicas);
        let is_ready = service.ready == service.replicas && service.note.is_empty();
        let text = match (is_ready, service.note.as_str()) {
            (true, _) => format!("ready {count}"),
            (false, "") => format!("{count} ready"),
            (false, note) => format!("{count} ready, {note}"),
        };
        if shown.insert(service.service.clone(), text.clone()).as_ref() == Some(&text) {
            continue;
        }
        if is_ready {
            progress.done(&service.service, &text);
        } else {
            progress.stage(&service.service, &text);
        }
    }
}
