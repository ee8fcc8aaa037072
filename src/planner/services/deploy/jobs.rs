//! Decides which jobs a deploy runs, and builds the document changes that trigger them.

use std::collections::BTreeSet;

use raptor_model::{
    AppName, AppRecord, AppSpec, Attempt, FieldChange, JobTrigger, Revision, ServiceName, Timestamp,
};

use crate::app_fields::IntentFields;
use crate::services::desired::{is_pre_start, job_kind, with_pre_start_jobs};
use crate::services::plan::JobKind;

/// The services that a user has selected for a deploy.
#[derive(Debug, Clone, Copy)]
pub struct ServiceSelection<'a> {
    /// The services that the user has named. An empty list selects all services.
    pub only: &'a [ServiceName],
    /// The services that have a profile in the Compose file.
    pub behind_profile: &'a BTreeSet<ServiceName>,
}

/// Returns the jobs that a deploy of `spec` as `attempt` must run.
///
/// A job that the user has named always runs. The other jobs run only if the app changes. A
/// `pre_start` command runs when its service changes.
pub fn due_jobs(
    record: Option<&AppRecord>,
    spec: &AppSpec,
    attempt: &Attempt,
    ServiceSelection { only, behind_profile }: ServiceSelection<'_>,
) -> BTreeSet<ServiceName> {
    let empty = AppRecord::default();
    let record = record.unwrap_or(&empty);
    let changes_app =
        *attempt != record.intent.desired && record.last_good.as_ref() != Some(attempt.revision());
    let last_good = record
        .last_good
        .as_ref()
        .and_then(|revision| record.spec(revision))
        .map(with_pre_start_jobs);
    let spec = with_pre_start_jobs(spec);
    let is_awaited_by_selection = |name: &ServiceName| {
        let mut services = spec.services.iter();
        services.any(|(other, service)| {
            service.depends_on.contains_key(name) && (only.is_empty() || only.contains(other))
        })
    };

    let mut due = BTreeSet::new();
    for (name, service) in &spec.services {
        let is_due = match job_kind(record, &spec, name) {
            None | Some(JobKind::Scheduled) => false,
            Some(_) if is_pre_start(name) => {
                changes_app
                    && last_good.as_ref().and_then(|old| old.services.get(name)) != Some(service)
            }
            Some(_) if only.contains(name) => true,
            Some(_) => {
                let has_never_run = !record.job_runs.contains_key(name);
                let is_selected = only.is_empty() && !behind_profile.contains(name);
                changes_app && (is_selected || has_never_run || is_awaited_by_selection(name))
            }
        };
        if is_due {
            due.insert(name.clone());
        }
    }
    due
}

/// Returns the changes that request one run of `job`. The job runs even if a user has stopped its
/// previous run.
pub fn trigger_changes(
    app: &AppName,
    job: &str,
    revision: &Revision,
    at: Timestamp,
) -> [FieldChange; 2] {
    let trigger =
        JobTrigger { at, revision: revision.clone(), is_scheduled: false, follows_miss: false };
    [
        IntentFields(app).job_triggers().entry(job).set(&trigger),
        IntentFields(app).stopped().entry(job).unset(),
    ]
}

/// Returns the changes that keep a rollback from starting any job.
///
/// A scheduled trigger is kept, because it expires by itself and is the only record of a missed
/// run.
pub fn trigger_cancellation_changes(app: &AppName, record: &AppRecord) -> Vec<FieldChange> {
    let requested = record.intent.job_triggers.iter().filter(|(_, trigger)| !trigger.is_scheduled);
    requested.map(|(job, _)| IntentFields(app).job_triggers().entry(job).unset()).collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::service::{Dependency, DependencyCondition, LifecycleCommand};
    use raptor_model::{AppIntent, AppObservations, JobRun, JobState, ServiceSpec};

    use super::*;

    /// Returns an app whose service `web` waits for `migrate` and has a `pre_start` command. `seed`
    /// and `reset` are jobs because they have exited by themselves.
    fn app(version: &str) -> AppSpec {
        let condition = DependencyCondition::CompletedSuccessfully;
        let web = ServiceSpec {
            depends_on: [("migrate".into(), Dependency { condition, ..Dependency::default() })]
                .into(),
            pre_start: vec![LifecycleCommand::default()],
            ..ServiceSpec::default()
        };
        let other =
            ServiceSpec { command: Some(vec![version.to_owned()]), ..ServiceSpec::default() };
        let mut spec = AppSpec::default();
        spec.services.extend([("web".into(), web), ("other".into(), other)]);
        spec.services
            .extend(["migrate", "seed", "reset"].map(|job| (job.into(), ServiceSpec::default())));
        spec
    }

    fn deployed() -> AppRecord {
        let spec = app("1");
        let node = raptor_model::identity::testing::key(1).node_id();
        let run = JobRun { trigger: None, node, state: JobState::Succeeded };
        AppRecord {
            intent: AppIntent {
                desired: Attempt::new(&spec.revision(), 1),
                revisions: [(spec.revision(), spec.to_canonical_json().into())].into(),
                ..AppIntent::default()
            },
            observed: AppObservations {
                observed_jobs: ["seed", "reset"].map(|job| (job.into(), true)).into(),
                ..AppObservations::default()
            },
            last_good: Some(spec.revision()),
            job_runs: ["migrate", "seed", "reset"]
                .map(|job| (job.into(), [("1".into(), run)].into()))
                .into(),
            ..AppRecord::default()
        }
    }

    fn due(record: Option<&AppRecord>, version: &str, only: &[&str]) -> String {
        let spec = app(version);
        let behind_profile = &["reset".into()].into();
        let only: Vec<ServiceName> = only.iter().map(|name| (*name).into()).collect();
        let attempt = Attempt::new(&spec.revision(), 1);
        let jobs =
            due_jobs(record, &spec, &attempt, ServiceSelection { only: &only, behind_profile });
        jobs.into_iter().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn jobs_run_when_the_app_changes_or_they_are_named() {
        let record = deployed();
        assert_eq!(due(None, "1", &[]), "migrate web.pre-start-1");
        assert_eq!(due(Some(&record), "1", &[]), "");
        assert_eq!(due(Some(&record), "2", &[]), "migrate seed");
        assert_eq!(due(Some(&record), "2", &["other"]), "");
        assert_eq!(due(Some(&record), "2", &["web"]), "migrate");
        assert_eq!(due(Some(&record), "1", &["reset"]), "reset");
    }

    #[test]
    fn same_deploy_again_and_the_good_file_after_a_failure_run_no_job() {
        let mut record = deployed();
        record.intent.desired = Attempt::new(&app("2").revision(), 1);
        assert_eq!(due(Some(&record), "2", &[]), "");
        assert_eq!(due(Some(&record), "1", &[]), "");
    }

    #[test]
    fn rollback_keeps_the_record_of_a_missed_run() {
        let mut record = AppRecord::default();
        for (job, is_scheduled) in [("backup", true), ("migrate", false)] {
            let at = Timestamp::default();
            let trigger =
                JobTrigger { at, revision: "a".into(), is_scheduled, follows_miss: false };
            record.intent.job_triggers.insert(job.into(), trigger);
        }

        let cancelled = IntentFields(&"shop".into()).job_triggers().entry("migrate").unset();
        assert_eq!(trigger_cancellation_changes(&"shop".into(), &record), [cancelled]);
    }
}
