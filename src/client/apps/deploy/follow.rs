//! Follows a rollout until it has an outcome, and shows its progress.

use std::collections::BTreeMap;

use raptor_api::ApiClient;
use raptor_model::{AppName, Attempt, Progress, ServiceName};
use raptor_planner::services::deploy::outcome::DeployOutcome;
use raptor_planner::services::status::AppStatus;
use tokio::time::Instant;

use crate::apps::deploy::ports::confirm_ports;
use crate::apps::effects::ObservedEffects;
use crate::apps::waiting::{WaitOutcome, describe_obstacles, wait_while_advancing};
use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// Shows the progress of the deploy `attempt` until it is ready, has failed or is superseded.
///
/// `has_earlier` says whether another revision has run before. If so, the hint after Ctrl-C
/// suggests `service rollback` instead of `service rm`.
pub(crate) async fn follow_attempt(
    client: &ApiClient,
    app: &AppName,
    attempt: &Attempt,
    has_earlier: bool,
    progress: &dyn Progress,
    interrupt: &Interrupt,
) -> Result<(DeployOutcome, ObservedEffects), CommandError> {
    let mut shown = BTreeMap::new();
    let mut effects = ObservedEffects::default();
    let mut obstacles = "the agent has not reported its state".to_owned();
    let waiting = wait_while_advancing(client, app, interrupt, |status| {
        let problems = status.iter().flat_map(|status| &status.problems);
        for problem in problems.filter(|problem| !problem.is_warning()) {
            progress.warn(&problem.to_string());
        }
        // Until the members plan the new revision, they report the old one.
        if let Some(status) = status.filter(|status| status.revision == *attempt.revision()) {
            show_progress(status, &mut shown, progress);
        }
        if let Some(status) = status {
            effects.observe(Instant::now(), status, attempt.revision());
            obstacles = describe_obstacles(status);
        }
        DeployOutcome::of(status, attempt)
    });
    match waiting.await? {
        WaitOutcome::Done(outcome) => {
            let outcome = confirm_ports(client, attempt, outcome, progress, interrupt).await?;
            return Ok((outcome, effects));
        }
        WaitOutcome::TimedOut => {
            let error = CommandError::user(format!("{app} makes no progress: {obstacles}"));
            return Err(
                error.with_hint("raptor keeps trying; run `raptor status` to see what to do")
            );
        }
        WaitOutcome::Interrupted => {}
    }

    let undo = if has_earlier { "rollback" } else { "rm" };
    Err(CommandError::interrupted().with_hint(format!(
        "the deploy continues in the background; run `raptor services` to follow it, or `raptor service \
         {undo} {app}` to undo it"
    )))
}

/// Reports the state of each service to `progress` if it has changed. `shown` has the last text for
/// each service.
fn show_progress(
    status: &AppStatus,
    shown: &mut BTreeMap<ServiceName, String>,
    progress: &dyn Progress,
) {
    for service in &status.services {
        let Some(counts) = service.counts.filter(|counts| counts.replicas > 0) else { continue };
        let count = format!("{} / {}", counts.ready, counts.replicas);
        let is_ready = counts.ready == counts.replicas && service.note.is_empty();
        let text = match (is_ready, service.note.as_str()) {
            (true, _) if service.job.is_some() => "nothing left to run".to_owned(),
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
