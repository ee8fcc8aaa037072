//! Waits for the runs of jobs that a command has asked for.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::deploy::{DeployOutcome, DeployResult};
use raptor_api::{ApiClient, ServiceReport};
use raptor_model::{AppRecord, JobState, Timestamp};

use crate::apps::change::interrupted;
use crate::apps::deploy::{Waited, wait_until};
use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// How the run that was asked for `at` has ended, or a later one; none until then. The error begins with the
/// job's name.
pub fn outcome(service: &ServiceReport, at: Timestamp) -> Option<Result<(), String>> {
    let name = &service.service;
    let Some(job) = &service.job else {
        return Some(Err(format!("{name}: it is no job any more")));
    };
    match job.state.filter(|state| job.at >= Some(at) && !state.is_active())? {
        JobState::Succeeded => Some(Ok(())),
        JobState::Failed if !service.note.is_empty() => {
            Some(Err(format!("{name}: {}", service.note)))
        }
        state => Some(Err(format!("{name}: its outcome is `{}`", state.name()))),
    }
}

/// Turns the outcome of a deploy into a failure if one of its `jobs` does not succeed.
pub(crate) async fn wait_for_jobs(
    client: &ApiClient,
    app: &str,
    (jobs, at): &(BTreeSet<String>, Timestamp),
    deployed: DeployOutcome,
    interrupt: &Interrupt,
) -> Result<DeployOutcome, CommandError> {
    if jobs.is_empty() {
        return Ok(deployed);
    }
    let waiting = wait_until(client, interrupt, Duration::MAX, |apps| {
        let status = apps.iter().find(|status| status.app == app);
        let services = status.into_iter().flat_map(|status| &status.services);
        let asked =
            services.filter(|service| jobs.contains(&service.service) && service.wants_tasks());
        let outcomes: Vec<_> = asked.map(|service| outcome(service, *at)).collect::<Option<_>>()?;
        let error = outcomes.into_iter().find_map(Result::err);
        let result = if error.is_some() { DeployResult::JobFailed } else { DeployResult::Deployed };
        Some(DeployOutcome { result, status: status.cloned(), error })
    });
    match waiting.await? {
        Waited::Done(outcome) => Ok(outcome),
        Waited::Interrupted | Waited::TimedOut => Err(interrupted()),
    }
}

/// Warnings about `jobs` whose last run may have done its work, or half of it.
pub(crate) fn unknown_outcomes(record: Option<&AppRecord>, jobs: &BTreeSet<String>) -> Vec<String> {
    let runs = record.into_iter().flat_map(|record| &record.job_runs);
    runs.filter(|(job, runs)| {
        jobs.contains(*job) && runs.values().any(|run| run.state == JobState::Unknown)
    })
    .map(|(job, _)| format!("{job}: the outcome of its last run is unknown, and it runs again"))
    .collect()
}
