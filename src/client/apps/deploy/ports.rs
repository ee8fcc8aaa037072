//! Waits until the members have said whether they publish the ports of a finished deploy, so that the
//! command prints only addresses that lead to the app.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_model::{Attempt, Name, Progress};
use raptor_planner::services::deploy::outcome::{DeployOutcome, DeployResult};

use crate::apps::waiting::{WaitOutcome, wait_for_app};
use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// Members retry a port that is in use only every few seconds, and checking a URL may take as long.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until the state of the ports in `outcome` is final, and returns the outcome at that time.
pub(super) async fn confirm_ports(
    client: &ApiClient,
    attempt: &Attempt,
    outcome: DeployOutcome,
    progress: &dyn Progress,
    interrupt: &Interrupt,
) -> Result<DeployOutcome, CommandError> {
    let Some(app) = outcome.status.as_ref().map(|status| status.app.clone()) else {
        return Ok(outcome);
    };
    if is_final(&outcome) {
        return Ok(outcome);
    }

    let mut latest = outcome;
    let waited = wait_for_app(client, &app, interrupt, CONFIRMATION_TIMEOUT, |status| {
        // What happens to the app after this deploy has finished does not change its result.
        let later = DeployOutcome::of(status, attempt)?;
        if later.result != DeployResult::Deployed {
            return Some(());
        }
        latest = later;
        is_final(&latest).then_some(())
    });
    if !matches!(waited.await?, WaitOutcome::Done(())) {
        for member in opening_on(&latest) {
            progress.warn(&format!(
                "{member} has not confirmed the ports of {app} yet, so its visitors may not reach \
                 the app; run `raptor status` later"
            ));
        }
    }
    Ok(latest)
}

fn opening_on(outcome: &DeployOutcome) -> BTreeSet<&Name> {
    let services = outcome.status.iter().flat_map(|status| &status.services);
    services.flat_map(|service| &service.opening_on).collect()
}

/// Returns false while a member is still opening a port, or while a port that is in use on only some
/// members may become free.
fn is_final(outcome: &DeployOutcome) -> bool {
    if outcome.result != DeployResult::Deployed {
        return true;
    }
    if !opening_on(outcome).is_empty() {
        return false;
    }

    let mut services = outcome.status.iter().flat_map(|status| &status.services);
    let is_closed_everywhere =
        services.any(|service| service.published.is_empty() && !service.unpublished.is_empty());
    is_closed_everywhere || outcome.clone().fail_if_port_taken().result != DeployResult::PortTaken
}
