//! Operations on machines. This file has what they share: the executor of their plans, and the
//! report for each machine.

pub(crate) mod addition;
pub mod clean;
pub mod cluster_snapshot;
pub mod compute_types;
pub mod departure;
mod disk_checks;
pub mod drain;
pub mod evacuation;
pub mod eviction;
pub mod expiry;
pub(crate) mod fencing;
pub mod first_remote;
pub mod inventory;
pub mod join;
mod keep;
pub mod machine_shell;
pub(crate) mod needs;
pub mod plugins;
pub mod pool;
pub mod protection;
pub mod removal;
pub mod replacements;
pub mod slave;
pub mod spawn;
pub mod start;
pub mod stop;
mod sudo;
pub(crate) mod throwaway;

use std::sync::Arc;

use raptor_api::ApiClient;
use raptor_machines::config::Home;
use raptor_machines::executor::{
    self, ExecutorContext, ExecutorSettings, MachineExecutor, MachineFailure, MachineOutcome,
};
use raptor_model::{EventKind, Member, Plan};
use serde::Serialize;

use crate::change::PlannedChange;
use crate::confirm;
use crate::connect::agent;
use crate::error::{CommandError, ExitStatus};
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent};
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::session::Session;

/// A planned change of machines, which produces a result for each machine when it is performed.
pub type MachineChange<'a> = PlannedChange<'a, Plan, RunReport>;

/// Wraps `plan` in a change that calls `perform` with the same plan that `--dry-run` prints. An
/// empty plan is not performed.
pub fn change_from_plan<'a>(
    session: &'a Session,
    plan: Plan,
    perform: impl AsyncFnOnce(Plan) -> Result<RunReport, CommandError> + 'a,
) -> MachineChange<'a> {
    PlannedChange::new(plan.clone(), async move {
        if plan.steps.is_empty() {
            session.note("nothing to do");
            return Ok(RunReport::from(Vec::new()));
        }
        perform(plan).await
    })
}

/// Records `plan` in the journal before it runs, so that a killed command leaves a trace.
async fn record_start(session: &Session, client: Option<&ApiClient>, command: &str, plan: &Plan) {
    let Some(client) = client else { return };
    let steps: Vec<String> = plan.steps.iter().map(|step| step.action.to_string()).collect();
    let text = format!("started to {command} machines: {}", steps.join(", "));
    journal::record(session, client, vec![AuditEvent::new(EventKind::Machine, "", &text)]).await;
}

/// The past-tense verbs with which the journal describes what a command did to a machine.
#[derive(Clone, Copy)]
struct OutcomeVerbs {
    /// The verb for a machine that raptor has created.
    spawned: &'static str,
    /// The verb for a machine that existed before raptor added it.
    adopted: &'static str,
    /// The words for a machine on which the command has failed.
    failed: &'static str,
}

/// Records one journal event for each of `outcomes`. Does nothing without a `client`.
async fn record_outcomes(
    session: &Session,
    client: Option<&ApiClient>,
    verbs: OutcomeVerbs,
    outcomes: &[MachineOutcome],
) {
    let Some(client) = client else { return };
    let event = |MachineOutcome { machine, is_adopted, failure, .. }: &MachineOutcome| {
        let verb = match failure {
            Some(_) => verbs.failed,
            None if *is_adopted => verbs.adopted,
            None => verbs.spawned,
        };
        let text = format!("{verb} {machine}");
        // Record only the name of the step, because the output of a module may contain a secret.
        let step = failure.as_ref().map(|failure| executor::failed_step(&failure.error));
        AuditEvent::new(EventKind::Machine, machine, &text).with_error(step.as_deref())
    };
    journal::record(session, client, outcomes.iter().map(event).collect()).await;
}

/// A plan that is only a list of sentences.
#[derive(Debug, Serialize)]
pub struct TextPlan {
    /// One sentence for each step, in order.
    pub steps: Vec<String>,
}

/// Returns the default executor settings, which a command may override with its options.
pub fn default_executor_settings(session: &Session, known: &ClusterSnapshot) -> ExecutorSettings {
    ExecutorSettings {
        max_parallel: usize::from(known.config.spawn.concurrent),
        identity_file: None,
        sudo: session.sudo.clone(),
        force: false,
        confirm: confirm::confirmation_callback(session),
        member: None,
    }
}

/// Creates the executor that performs machine plans for the cluster in `known`.
///
/// # Errors
///
/// Fails if the cluster's secrets cannot be opened.
pub fn create_executor(
    session: &Session,
    known: &ClusterSnapshot,
    settings: ExecutorSettings,
    interrupt: Interrupt,
) -> Result<MachineExecutor, CommandError> {
    Ok(MachineExecutor::new(ExecutorContext {
        infrastructure: Arc::clone(&session.infrastructure),
        home: Home::new(&session.home),
        cluster: known.cluster.clone(),
        config: known.config.clone(),
        modules: known.modules.clone(),
        secrets: known.secrets(session)?,
        settings,
        progress: session.ui.progress(),
        interrupt: interrupt.into_watch(),
    }))
}

/// The result of a command for one machine.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct MachineResult {
    /// The name of the machine, or its address if it has no name yet.
    pub machine: String,
    /// A summary of what was done, or the step that failed.
    pub step: String,
    /// The cause of the failure. `None` on success.
    pub error: Option<String>,
    /// Advice on how to fix the failure, if there is any.
    pub hint: Option<String>,
    /// Further lines for the user. After a failure, these are the exit status, the last lines of
    /// output and what was rolled back. After a success, they are notes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
    /// Whether the user interrupted the work on this machine.
    #[serde(skip)]
    pub is_interrupted: bool,
    /// Whether a failed attempt was rolled back completely.
    #[serde(skip)]
    pub is_rolled_back: bool,
}

impl From<MachineOutcome> for MachineResult {
    fn from(outcome: MachineOutcome) -> Self {
        let machine = outcome.machine;
        let Some(MachineFailure { error, rollback }) = outcome.failure else {
            return Self {
                machine,
                step: outcome.summary,
                details: outcome.notes,
                ..Self::default()
            };
        };

        let (exit_status, last_lines) = executor::error_output(&error);
        let mut details = Vec::new();
        if let Some(status) = exit_status {
            details.push(format!("exit status {status}"));
        }
        details.extend(last_lines.iter().map(|line| format!("| {line}")));
        details.extend(rollback.log_end.iter().map(|line| format!("| {line}")));
        details.extend(rollback.undone.iter().map(|what| format!("rolled back: {what}")));
        details.extend(rollback.left.iter().map(|what| format!("not rolled back: {what}")));

        Self {
            machine,
            step: executor::failed_step(&error),
            error: Some(executor::error_cause(&error)),
            hint: executor::error_hint(&error),
            details,
            is_interrupted: executor::is_interrupted(&error),
            is_rolled_back: rollback.left.is_empty(),
        }
    }
}

/// The result of a command that changes machines.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct RunReport {
    /// The result for each machine.
    pub outcomes: Vec<MachineResult>,
    /// The members after the command, or the error from listing them. `None` if the members should
    /// not be shown.
    #[serde(skip)]
    pub members: Option<Result<Vec<Member>, CommandError>>,
    /// Whether this command founded the cluster. Only then may the output suggest how to destroy
    /// it.
    #[serde(skip)]
    pub is_new_cluster: bool,
    /// A note to print after the list of members.
    #[serde(skip)]
    pub advice: Option<String>,
}

impl From<Vec<MachineResult>> for RunReport {
    fn from(outcomes: Vec<MachineResult>) -> Self {
        Self { outcomes, members: None, is_new_cluster: false, advice: None }
    }
}

impl RunReport {
    /// Returns the exit status that says whether all, some or none of the machines have succeeded.
    pub fn overall_status(&self) -> ExitStatus {
        exit_status(&self.outcomes)
    }

    /// Adds the current members to the report, after machines have joined. If the executor has
    /// already `seen` them, no further login is needed.
    pub async fn with_members(mut self, session: &Session, seen: Option<Vec<Member>>) -> Self {
        // A run that failed completely has nothing to show.
        let has_failed =
            [ExitStatus::FAILED, ExitStatus::INTERRUPTED].contains(&self.overall_status());
        if !has_failed && session.ui.wants_overview() {
            self.members = Some(match seen {
                Some(members) => Ok(members),
                None => fetch_members(session).await,
            });
        }
        self
    }
}

async fn fetch_members(session: &Session) -> Result<Vec<Member>, CommandError> {
    Ok(agent::open(session).await?.client.members().await?)
}

fn exit_status(outcomes: &[MachineResult]) -> ExitStatus {
    if outcomes.iter().any(|outcome| outcome.is_interrupted) {
        return ExitStatus::INTERRUPTED;
    }
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    ExitStatus::of_failures(failed, outcomes.len())
}

/// The maximum number of machines that are checked or destroyed at the same time.
const DESTROY_CONCURRENT: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(error: Option<&str>) -> MachineResult {
        MachineResult {
            machine: "web-1".to_owned(),
            step: "copy".to_owned(),
            error: error.map(str::to_owned),
            ..MachineResult::default()
        }
    }

    #[test]
    fn exit_status_is_partial_when_only_some_machines_fail() {
        assert_eq!(exit_status(&[]), ExitStatus::DONE);
        assert_eq!(exit_status(&[outcome(None)]), ExitStatus::DONE);
        assert_eq!(exit_status(&[outcome(Some("x"))]), ExitStatus::FAILED);
        assert_eq!(exit_status(&[outcome(None), outcome(Some("x"))]), ExitStatus::PARTIAL);
    }
}
