//! Reports failed, missed and paused jobs as problems, each with a remedy.

use raptor_model::{JobState, Name, Problem, Reason, Subject, steps};

use crate::services::status::{AppState, AppStatus, JobReport, ServiceReport};

/// Returns whether the last run of `service` belongs to a deploy that was rolled back because that
/// run failed.
pub(super) fn has_failed_the_deploy(app: &AppStatus, service: &ServiceReport) -> bool {
    let Some(job) = &service.job else { return false };
    matches!(app.state, AppState::RollingBack | AppState::RolledBack)
        && app.failed_service.as_ref() == Some(&service.service)
        && job.state == Some(JobState::Failed)
        && job.is_from_other_revision
}

/// Returns the worst problem of the job `service`.
pub(super) fn job_problem(
    subject: &Subject,
    app: &AppStatus,
    service: &ServiceReport,
    job: &JobReport,
) -> Option<Problem> {
    let name = &subject.name;
    let message = |what: &str| format!("job {name}: {what}");
    let problem = |reason, what: &str, remedy: String| {
        Problem::new(reason, [subject.clone()], message(what), remedy)
    };

    if job.is_paused {
        let paused = Problem::with_command(
            Reason::JobPaused,
            [subject.clone()],
            message("the schedule is paused"),
            &format!("service start {name}"),
            "resumes the schedule",
        );
        return Some(paused.into_warning());
    }

    if job.state == Some(JobState::Unknown) {
        return Some(unknown_outcome(subject, service, job));
    }

    // Check this before a failed run, whose remedy would run the job of a revision that is not
    // ready yet.
    if job.is_missed && app.state == AppState::Deploying && job.state != Some(JobState::Running) {
        let what = "a scheduled run was skipped, because a deploy of the app has not finished";
        let command = format!("services {}", app.app);
        let remedy = format!(
            "wait for the deploy, or cancel it with `raptor service rollback {}` (`raptor {command}` \
             shows what it waits for)",
            app.app
        );
        return Some(problem(Reason::JobMissed, what, remedy).with_suggested_command(&command));
    }

    if job.state == Some(JobState::Failed) && !has_failed_the_deploy(app, service) {
        let mut what = "the last run failed".to_owned();
        if !service.note.is_empty() {
            what = format!("{what}: {}", service.note);
        }
        return Some(problem(Reason::JobFailed, &what, retry_advice(name, job)));
    }

    // Only a success ends the problem. Otherwise a job that always fails would be resolved by each
    // start. A deploy reports the outcome of its jobs itself.
    if job.is_retry && app.state != AppState::Deploying {
        if job.is_missed {
            let what =
                "a run has failed, and the next run takes so long that later runs are skipped";
            return Some(problem(Reason::JobFailed, what, end_run_advice(name)));
        }

        return Some(
            Problem::with_command(
                Reason::JobFailed,
                [subject.clone()],
                message("a run has failed, and another run is in progress"),
                &format!("logs {name} --previous"),
                "shows why",
            )
            .then("the problem is resolved when a run succeeds"),
        );
    }

    if !job.is_missed {
        return None;
    }

    if job.is_hanging {
        let what = "several scheduled runs were skipped, because an earlier run has not finished";
        return Some(problem(Reason::JobSkipped, what, end_run_advice(name)));
    }

    if job.state == Some(JobState::Running) {
        let what = "a scheduled run was skipped, because the previous run has not finished";
        return Some(problem(Reason::JobSkipped, what, end_run_advice(name)).into_warning());
    }

    let what = "the last scheduled run could not start";
    Some(problem(Reason::JobMissed, what, retry_advice(name, job)))
}

fn unknown_outcome(subject: &Subject, service: &ServiceReport, job: &JobReport) -> Problem {
    let name = &subject.name;
    let members: Vec<&str> = service.unreachable_nodes.iter().map(Name::as_str).collect();

    let mut message = format!("job {name}: the outcome of the last run is unknown");
    if !members.is_empty() {
        message = format!("{message}, and it may still be running on {}", members.join(", "));
    }

    let retry = retry_advice(name, job);
    let remedy = steps!["first check what that run has done", "then {retry}"];
    let subjects = members.iter().map(Subject::member).chain([subject.clone()]);
    Problem::new(Reason::JobOutcomeUnknown, subjects, message, remedy)
}

fn retry_advice(name: &str, job: &JobReport) -> String {
    let stop_effect = if job.schedule.is_some() { "pauses the schedule" } else { "abandons it" };
    format!(
        "`raptor service restart {name}` runs the job again, `raptor service stop {name}` {stop_effect}, \
         and `raptor logs {name}` shows its output"
    )
}

/// Returns the advice for stopping a run that hangs. It takes two commands, because `service stop`
/// also pauses the schedule.
fn end_run_advice(name: &str) -> String {
    format!(
        "if the run hangs, stop it with `raptor service stop {name}`, and then resume the schedule with \
         `raptor service start {name}`"
    )
}
