//! What the commands about machines share: the executor of their plans, and the report of each machine.

use raptor_api::ApiClient;
use raptor_machines::config::Home;
use raptor_machines::executor::{
    self, ExecutorContext, ExecutorSettings, MachineExecutor, MachineFailure, MachineOutcome,
};
use raptor_model::{EventKind, Member, Plan};
use serde::Serialize;

use crate::cli::connect::agent;
use crate::cli::embedded;
use crate::cli::error::{CliError, ExitStatus};
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::cluster_snapshot::ClusterSnapshot;
use crate::cli::operations::confirm;
use crate::cli::operations::journal::{self, AuditEvent};
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::members::Members;
use crate::cli::output::progress::progress;
use crate::cli::output::{Report, Text, printable};

/// A change of machines. `perform` gets the plan that `--dry-run` prints.
pub fn change<'a>(
    globals: &'a GlobalOptions,
    plan: Plan,
    perform: impl AsyncFnOnce(Plan) -> CommandResult<'a> + 'a,
) -> Outcome<'a> {
    Outcome::change(plan.clone(), async move {
        if plan.steps.is_empty() {
            globals.note("nothing to do");
            return Ok(RunReport::from(Vec::new()).into());
        }
        perform(plan).await
    })
}

/// Records a plan before it runs, so that a command that is killed leaves a trace.
pub async fn record_start(client: Option<&ApiClient>, command: &str, plan: &Plan) {
    let Some(client) = client else { return };
    let steps: Vec<String> = plan.steps.iter().map(|step| step.action.to_string()).collect();
    let text = format!("started to {command} machines: {}", steps.join(", "));
    journal::record(client, vec![AuditEvent::new(EventKind::Machine, "", &text)]).await;
}

/// Records for each machine what was done. `verbs` are for one that raptor creates, and for an existing one.
pub async fn record_outcomes(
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
    journal::record(client, outcomes.iter().map(event).collect()).await;
}

impl Report for Plan {
    fn text(&self, text: &mut Text) {
        if self.steps.is_empty() {
            text.note("nothing to do");
        }
        text.push(self.to_string());
    }
}

/// A plan that is only a list of sentences.
#[derive(Debug, Serialize)]
pub struct TextPlan {
    pub steps: Vec<String>,
}

impl Report for TextPlan {
    fn text(&self, text: &mut Text) {
        for step in &self.steps {
            text.line(step);
        }
    }
}

/// The settings of a command that has no options for them.
pub fn settings(globals: &GlobalOptions, known: &ClusterSnapshot) -> ExecutorSettings {
    ExecutorSettings {
        concurrent: usize::from(known.config.spawn.concurrent),
        identity_file: None,
        sudo: globals.sudo.clone(),
        force: false,
        confirm: confirm::on_terminal(globals),
        member: None,
    }
}

pub fn executor(
    globals: &GlobalOptions,
    known: &ClusterSnapshot,
    settings: ExecutorSettings,
    interrupt: Interrupt,
) -> Result<MachineExecutor, CliError> {
    Ok(MachineExecutor::new(ExecutorContext {
        infrastructure: embedded::infrastructure(),
        home: Home::new(&globals.home),
        cluster: known.cluster.clone(),
        config: known.config.clone(),
        modules: known.modules.clone(),
        secrets: known.secrets(globals)?,
        settings,
        progress: progress(globals),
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
    pub members: Option<Result<Vec<Member>, CliError>>,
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
    /// Adds the members, after machines have joined. If the executor has `seen` them, that saves a login.
    pub async fn with_members(
        mut self,
        globals: &GlobalOptions,
        seen: Option<Vec<Member>>,
    ) -> Self {
        // The JSON has no members, and a run that failed completely has nothing to show.
        let has_failed =
            [ExitStatus::FAILED, ExitStatus::INTERRUPTED].contains(&self.exit_status());
        if !has_failed && !globals.format.is_json() {
            self.members = Some(match seen {
                Some(members) => Ok(members),
                None => ask_members(globals).await,
            });
        }
        self
    }
}

async fn ask_members(globals: &GlobalOptions) -> Result<Vec<Member>, CliError> {
    Ok(agent::open(globals).await?.client.members().await?)
}

impl Report for RunReport {
    fn text(&self, text: &mut Text) {
        let mut undone = Vec::new();
        for outcome in &self.outcomes {
            if outcome.is_interrupted && outcome.is_rolled_back {
                undone.push(printable(&outcome.machine));
            } else {
                describe(outcome, text);
            }
        }
        if !undone.is_empty() {
            text.message(format!("interrupted and rolled back: {}", undone.join(", ")));
        }
        match self.members.clone() {
            Some(Ok(members)) => {
                let example =
                    members.first().map(|member| member.name.to_string()).unwrap_or_default();
                Members::new(members).text(text);
                if let Some(advice) = &self.advice {
                    text.note(format!("\n{advice}"));
                }
                let end = if self.is_new_cluster { "\n  raptor destroy --all" } else { "" };
                text.note(format!(
                    "\ntry next:\n  raptor exec -- uname -a\n  raptor ssh {example}\n  raptor status{end}"
                ));
            }
            Some(Err(error)) => text.fail(error),
            None => {}
        }
    }

    fn exit_status(&self) -> ExitStatus {
        exit_status(&self.outcomes)
    }
}

fn describe(outcome: &MachineResult, text: &mut Text) {
    let (machine, step) = (printable(&outcome.machine), printable(&outcome.step));
    let Some(error) = &outcome.error else {
        for note in &outcome.details {
            text.message(format!("{machine}: {}", printable(note)));
        }
        return;
    };
    text.message(format!("error: {machine}: {step}: {error}"));
    for detail in &outcome.details {
        text.message(format!("  {}", printable(detail)));
    }
    if let Some(hint) = &outcome.hint {
        text.message(format!("  hint: {hint}"));
    }
}

fn exit_status(outcomes: &[MachineResult]) -> ExitStatus {
    if outcomes.iter().any(|outcome| outcome.is_interrupted) {
        return ExitStatus::INTERRUPTED;
    }
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    ExitStatus::of_failures(failed, outcomes.len())
}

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
