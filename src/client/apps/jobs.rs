//! Waits for the job runs that a command has requested.

use std::collections::BTreeSet;

use raptor_api::ApiClient;
use raptor_model::{AppName, AppRecord, JobState, ServiceName, Timestamp};
use raptor_planner::services::deploy::outcome::{DeployOutcome, DeployResult};
use raptor_planner::services::status::ServiceReport;

use crate::apps::waiting::{WaitOutcome, interrupted_error, wait_while_advancing};
use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// The reason why a command stops waiting for a job.
pub(crate) const NO_PROGRESS: &str =
    "the run makes no progress, and continues until it exits or `raptor service stop` ends it";

/// The job runs that a deploy requests.
pub(crate) struct RequestedJobs {
    /// The names of the jobs.
    pub(crate) names: BTreeSet<ServiceName>,
    /// The time of the request, which identifies the runs.
    pub(crate) at: Timestamp,
}

/// The reason why the run of a job did not succeed. The message begins with the job's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JobFailure {
    #[error("{job}: the service is no longer a job")]
    NoLongerAJob { job: ServiceName },
    #[error("{job}: {note}")]
    Failed { job: ServiceName, note: String },
    #[error("{job}: its outcome is `{}`", .state.name())]
    Ended { job: ServiceName, state: JobState },
}

/// Returns the result of the run that was requested `at`, or of a later run. Returns `None` until
/// that run has ended.
pub(crate) fn requested_run_outcome(
    service: &ServiceReport,
    at: Timestamp,
) -> Option<Result<(), JobFailure>> {
    let job = service.service.clone();
    let Some(report) = &service.job else {
        return Some(Err(JobFailure::NoLongerAJob { job }));
    };

    Some(match report.state.filter(|state| report.at >= Some(at) && !state.is_active())? {
        JobState::Succeeded => Ok(()),
        JobState::Failed if !service.note.is_empty() => {
            Err(JobFailure::Failed { job, note: service.note.clone() })
        }
        state => Err(JobFailure::Ended { job, state }),
    })
}

/// Waits for the requested `jobs` of a successful deploy. Returns a failed outcome if one of them
/// does not succeed.
pub(crate) async fn wait_for_jobs(
    client: &ApiClient,
    app: &AppName,
    jobs: &RequestedJobs,
    deployed: DeployOutcome,
    interrupt: &Interrupt,
) -> Result<DeployOutcome, CommandError> {
    if jobs.names.is_empty() {
        return Ok(deployed);
    }
    let waiting = wait_while_advancing(client, app, interrupt, |status| {
        let services = status.into_iter().flat_map(|status| &status.services);
        let requested = services
            .filter(|service| jobs.names.contains(&service.service) && service.wants_tasks());
        let outcomes: Vec<_> = requested
            .map(|service| requested_run_outcome(service, jobs.at))
            .collect::<Option<_>>()?;
        let error = outcomes.into_iter().find_map(Result::err).map(|failure| failure.to_string());
        let result = if error.is_some() { DeployResult::JobFailed } else { DeployResult::Deployed };
        Some(DeployOutcome { result, status: status.cloned(), error })
    });
    match waiting.await? {
        WaitOutcome::Done(outcome) => Ok(outcome),
        WaitOutcome::Interrupted => Err(interrupted_error()),
        WaitOutcome::TimedOut => {
            let names: Vec<&str> = jobs.names.iter().map(ServiceName::as_str).collect();
            let error = Some(format!("{}: {NO_PROGRESS}", names.join(", ")));
            Ok(DeployOutcome { result: DeployResult::JobFailed, error, ..deployed })
        }
    }
}

/// Returns a warning for each of `jobs` whose last run has an unknown outcome, and may have done
/// some or all of its work.
pub(crate) fn unknown_outcome_warnings(
    record: Option<&AppRecord>,
    jobs: &BTreeSet<ServiceName>,
) -> Vec<String> {
    let runs = record.into_iter().flat_map(|record| &record.job_runs);
    runs.filter(|(job, runs)| {
        jobs.contains(*job) && runs.values().any(|run| run.state == JobState::Unknown)
    })
    .map(|(job, _)| format!("{job}: the outcome of its last run is unknown, and it runs again"))
    .collect()
}
