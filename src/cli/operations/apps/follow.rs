//! Follows a deploy until it is ready, failed or superseded. The members do it; this only looks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raptor_api::{ApiClient, AppState, AppStatus, ClientError};
use raptor_model::{Attempt, Progress};
use serde::Serialize;

use crate::cli::error::CliError;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::records;

/// Time between two looks.
const INTERVAL: Duration = Duration::from_millis(100);

/// How long the agent may be away, such as during its upgrade.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// How a deploy ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DeployResult {
    /// All tasks are ready.
    Deployed,
    /// They were before.
    AlreadyDeployed,
    /// The new revision did not become ready; the old one runs.
    RolledBack,
    /// The first revision did not become ready.
    NotReady,
    /// All tasks are ready, but a port is open on no member.
    PortTaken,
    /// Somebody deployed something else meanwhile.
    Superseded,
    /// Nobody waited for it.
    Started,
}

/// The end of a deploy.
#[derive(Debug, Clone)]
pub struct DeployOutcome {
    /// How it ended.
    pub result: DeployResult,
    /// The app's last state.
    pub status: Option<AppStatus>,
    /// Why it is not ready.
    pub error: Option<String>,
}

/// Waits for the attempt `attempt` of `app`.
///
/// # Errors
/// The agent does not answer any more, or Ctrl-C.
pub async fn follow(
    client: &ApiClient,
    app: &str,
    attempt: &Attempt,
    progress: &Arc<dyn Progress>,
    interrupt: &Interrupt,
) -> Result<DeployOutcome, CliError> {
    let mut shown = BTreeMap::new();
    let mut answered_at = Instant::now();
    loop {
        if interrupt.is_raised() {
            let document = client.document().await.unwrap_or_default();
            let has_earlier =
                records(&document).get(app).is_some_and(|record| record.last_good.is_some());
            let undo = if has_earlier { "rollback" } else { "rm" };
            return Err(CliError::interrupted().with_hint(format!(
                "the members go on with the deploy: `raptor services` shows it, `raptor service {undo} \
                 {app}` takes it back"
            )));
        }
        match client.apps().await {
            Ok(apps) => {
                answered_at = Instant::now();
                let status = apps.into_iter().find(|known| known.app == app);
                // Until the members plan the new revision, they report the old one.
                if let Some(status) =
                    status.as_ref().filter(|it| it.revision == *attempt.revision())
                {
                    show(status, &mut shown, progress.as_ref());
                }
                if let Some(outcome) = outcome(status, attempt) {
                    return Ok(outcome);
                }
            }
            Err(ClientError::Refused(error)) if error.status().is_client_error() => {
                return Err(CliError::remote(error.to_string()));
            }
            Err(error) if answered_at.elapsed() > ABSENCE_MAX => return Err(error.into()),
            Err(_) => {}
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The end; none while it goes on.
fn outcome(status: Option<AppStatus>, attempt: &Attempt) -> Option<DeployOutcome> {
    let Some(status) = status.filter(|status| status.state != AppState::Removing) else {
        let error = Some("the app was removed meanwhile".to_owned());
        return Some(DeployOutcome { result: DeployResult::Superseded, status: None, error });
    };
    if status.desired != *attempt {
        let revision = status.desired.revision();
        let by = status.by.as_deref().unwrap_or("somebody");
        let error = Some(format!("superseded by {revision} of {by}"));
        let result = DeployResult::Superseded;
        return Some(DeployOutcome { result, status: Some(status), error });
    }
    let result = match status.state {
        AppState::Ready => DeployResult::Deployed,
        // A service that the deploy did not change fails as before.
        AppState::Degraded if status.is_settled => DeployResult::Deployed,
        AppState::RolledBack => DeployResult::RolledBack,
        AppState::Failed => DeployResult::NotReady,
        _ => return None,
    };
    let error = status.error.clone();
    Some(DeployOutcome { result, status: Some(status), error })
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
