//! What the commands about machines share: the executor of their plans, and the report of each machine.

pub mod addition;
pub mod clean;
pub mod cluster_snapshot;
pub mod compute_types;
mod cordon;
pub mod departure;
mod disk_checks;
pub mod drain;
pub mod evacuation;
pub mod eviction;
pub mod expiry;
pub mod first_remote;
pub mod inventory;
pub mod join;
pub mod keep;
pub mod machine_shell;
pub mod needs;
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

pub type MachineChange<'a> = PlannedChange<'a, Plan, RunReport>;

/// A change of machines. `perform` gets the plan that `--dry-run` prints.
pub fn change<'a>(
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

/// Records a plan before it runs, so that a command that is killed leaves a trace.
async fn record_start(session: &Session, client: Option<&ApiClient>, command: &str, plan: &Plan) {
    let Some(client) = client else { return };
    let steps: Vec<String> = plan.steps.iter().map(|step| step.action.to_string()).collect();
    let text = format!("started to {command} machines: {}", steps.join(", "));
    journal::record(session, client, vec![AuditEvent::new(EventKind::Machine, "", &text)]).await;
}

/// Records for each machine what was done. `verbs` are for one that raptor creates, and for an existing one.
async fn record_outcomes(
    session: &Session,
    client: Option<&ApiClient>,
    verbs: [&str; 2],
    outcomes: &[MachineOutcome],
) {
    let Some(client) = client else { return };
    let event = |MachineOutcome { machine, is_adopted, failure, .. }: &MachineOutcome| {
        let text = format!("{} {machine}", verbs[usize::from(*is_adopted)]);
        // Only the step: the output of a module may contain a secret.
        let step = failure.as_ref().map(|failure| executor::failed_step(&failure.error));
        AuditEvent::new(EventKind::Machine, machine, &text).with_error(step.as_deref())
    };
    journal::record(session, client, outcomes.iter().map(event).collect()).await;
}

/// A plan that is only a list of sentences.
#[derive(Debug, Serialize)]
pub struct TextPlan {
    pub steps: Vec<String>,
}

/// The settings of a command that has no options for them.
pub fn settings(session: &Session, known: &ClusterSnapshot) -> ExecutorSettings {
    ExecutorSettings {
        concurrent: usize::from(known.config.spawn.concurrent),
        identity_file: None,
        sudo: session.sudo.clone(),
        force: false,
        confirm: confirm::callback(session),
        member: None,
    }
}

pub fn executor(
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

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct MachineResult {
    /// Its name, or its address if it has no name yet.
    pub machine: String,
    /// What was done, or the step that failed.
    pub step: String,
    pub error: Option<String>,
    pub hint: Option<String>,
    /// After a failure: exit status, last lines of output, what was rolled back. After a success: notes
    /// for the user. One line each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
    #[serde(skip)]
    pub is_interrupted: bool,
    /// True if nothing is left of an attempt that failed.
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
        details.extend(exit_status.map(|status| format!("exit status {status}")));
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

#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct RunReport {
    pub outcomes: Vec<MachineResult>,
    /// The members afterwards, or why none answers; none if they are not to be shown.
    #[serde(skip)]
    pub members: Option<Result<Vec<Member>, CommandError>>,
    /// Nobody is invited to destroy a cluster that existed before.
    #[serde(skip)]
    pub is_new_cluster: bool,
    /// A note that follows the members.
    #[serde(skip)]
    pub advice: Option<String>,
}

impl From<Vec<MachineResult>> for RunReport {
    fn from(outcomes: Vec<MachineResult>) -> Self {
        Self { outcomes, members: None, is_new_cluster: false, advice: None }
    }
}

impl RunReport {
    /// Tells whether all, some or none of the machines have succeeded.
    pub fn overall_status(&self) -> ExitStatus {
        exit_status(&self.outcomes)
    }

    /// Adds the members, after machines have joined. If the executor has `seen` them, that saves a login.
    pub async fn with_members(mut self, session: &Session, seen: Option<Vec<Member>>) -> Self {
        // A run that failed completely has nothing to show.
        let has_failed =
            [ExitStatus::FAILED, ExitStatus::INTERRUPTED].contains(&self.overall_status());
        if !has_failed && session.ui.wants_overview() {
            self.members = Some(match seen {
                Some(members) => Ok(members),
                None => ask_members(session).await,
            });
        }
        self
    }
}

async fn ask_members(session: &Session) -> Result<Vec<Member>, CommandError> {
    Ok(agent::open(session).await?.client.members().await?)
}

pub fn exit_status(outcomes: &[MachineResult]) -> ExitStatus {
    if outcomes.iter().any(|outcome| outcome.is_interrupted) {
        return ExitStatus::INTERRUPTED;
    }
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    ExitStatus::of_failures(failed, outcomes.len())
}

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
