//! Work on machines: a request, its plan and its outcome. `--dry-run` prints the same plan that is
//! executed otherwise.

use std::path::PathBuf;
use std::time::Duration;

use raptor_model::{JumpHosts, Labels, Member, Name, Plan, SshDestination};
use raptor_sys::file_lock::{self, FileLock};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::cli::connect::agent;
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::confirm::confirm;
use crate::cli::output::table::printable;
use crate::cli::{operations, output};

/// What the user requests.
#[derive(Debug, Clone)]
pub enum Operation {
    /// `spawn`.
    Spawn(SpawnRequest),
    /// `slave`.
    Slave(SlaveRequest),
    /// `join`.
    Join(JoinOptions),
    /// `destroy`.
    Destroy(DestroyRequest),
    /// `prune`.
    Prune(PruneRequest),
}

/// Machines to create.
#[derive(Debug, Clone)]
pub struct SpawnRequest {
    /// Compute type; none for the default.
    pub compute_type: Option<String>,
    /// Server type; none for the default.
    pub server_type: Option<String>,
    /// Number of machines.
    pub count: u32,
    /// Name, if there is only one machine.
    pub name: Option<Name>,
    /// Labels of the machines.
    pub labels: Labels,
    /// Lifetime; none for no limit.
    pub ttl: Option<Duration>,
    /// True to run provisioning.
    pub provision: bool,
    /// True to add them to the cluster.
    pub join: bool,
}

/// Existing machines to add.
#[derive(Debug, Clone)]
pub struct SlaveRequest {
    /// The machines.
    pub targets: Vec<SlaveTarget>,
    /// File with the private SSH key to use.
    pub identity_file: Option<PathBuf>,
    /// Number of machines to set up in parallel.
    pub concurrent: usize,
    /// True to run provisioning.
    pub provision: bool,
    /// True to add them to the cluster.
    pub join: bool,
    /// Also add machines that belong to another cluster.
    pub force: bool,
}

/// An existing machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveTarget {
    /// Address of the machine.
    pub destination: SshDestination,
    pub via: Option<JumpHosts>,
    /// Server type; none for the default.
    pub server_type: Option<String>,
    /// Name; none for its host name.
    pub name: Option<Name>,
    /// Labels of the machine.
    pub labels: Labels,
}

/// How this machine joins a cluster.
#[derive(Debug, Clone)]
pub enum JoinOptions {
    /// A member accepts it through SSH.
    Host(SshDestination),
    Ticket(Zeroizing<String>),
}

/// Machines to destroy.
#[derive(Debug, Clone)]
pub struct DestroyRequest {
    /// All machines of the cluster.
    pub all: bool,
    /// Names, ids or unique prefixes of ids.
    pub nodes: Vec<String>,
}

/// Members and machines to prune.
#[derive(Debug, Clone)]
pub struct PruneRequest {
    /// Names, ids or unique prefixes of ids; empty for all that are dead.
    pub nodes: Vec<String>,
    /// Also prune what may still run.
    pub force: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct MachineResult {
    /// Its name, or its address if it has no name yet.
    pub machine: String,
    /// What was done, or the step that failed.
    pub step: String,
    /// Why it failed; none if it succeeded.
    pub error: Option<String>,
    /// What to do next.
    pub hint: Option<String>,
    /// After a failure: exit status, last lines of output, what was rolled back. After a success: notes
    /// for the user. One line each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
    /// True if Ctrl-C stopped the work.
    #[serde(skip)]
    pub is_interrupted: bool,
    /// True if nothing is left of an attempt that failed.
    #[serde(skip)]
    pub is_rolled_back: bool,
}

/// The result of an executed plan.
#[derive(Debug)]
pub struct RunReport {
    /// One outcome per machine.
    pub outcomes: Vec<MachineResult>,
    /// The members afterwards, if the cluster was asked. This saves the caller another login.
    pub members: Option<Vec<Member>>,
}

impl From<Vec<MachineResult>> for RunReport {
    fn from(outcomes: Vec<MachineResult>) -> Self {
        Self { outcomes, members: None }
    }
}

/// How a run ended.
#[derive(Debug)]
pub enum RunResult {
    /// The plan was printed, or there was nothing to do.
    Nothing,
    /// The plan was executed.
    Performed(RunReport),
}

/// Plans, shows the plan, asks for confirmation if something is removed, and executes the plan.
///
/// # Errors
/// Planning failed, the user declined, or nothing could be started.
pub async fn run(
    globals: &GlobalOptions,
    request: &Operation,
    interrupt: Interrupt,
) -> Result<RunResult, CliError> {
    let _founding = match request {
        Operation::Spawn(_) | Operation::Slave(_) if !globals.dry_run => {
            founding_turn(globals).await?
        }
        _ => None,
    };
    let plan = operations::plan(globals, request).await?;
    if globals.dry_run {
        print_plan(globals, &plan)?;
        return Ok(RunResult::Nothing);
    }
    if plan.steps.is_empty() {
        globals.note("nothing to do");
        if globals.format.is_json() {
            output::print_json(&[(); 0])?;
        }
        return Ok(RunResult::Nothing);
    }
    if matches!(request, Operation::Destroy(_) | Operation::Prune(_)) {
        if !globals.yes {
            output::print_message(plan.to_string().trim_end());
        }
        confirm(globals, &steps_text(plan.steps.len())).await?;
    }
    let progress = output::progress::progress(globals);
    operations::perform(globals, request, plan, progress, interrupt).await.map(RunResult::Performed)
}

fn steps_text(count: usize) -> String {
    if count == 1 { "run this step".to_owned() } else { format!("run these {count} steps") }
}

/// Only one command at a time can create a cluster in a home. The second one finds the cluster of the
/// first. Nobody waits if a cluster is known already.
async fn founding_turn(globals: &GlobalOptions) -> Result<Option<FileLock>, CliError> {
    let contexts = agent::read_contexts(globals)?;
    let wanted = globals.cluster.as_ref().or(contexts.current.as_ref());
    if globals.connect.is_some() || wanted.is_some_and(|name| contexts.contexts.contains_key(name))
    {
        return Ok(None);
    }
    lock_folder(globals.home.clone()).await.map(Some)
}

/// Locks a folder. Waits while another command has the lock.
///
/// # Errors
/// The folder cannot be created or locked.
pub async fn lock_folder(folder: PathBuf) -> Result<FileLock, CliError> {
    tokio::task::spawn_blocking(move || file_lock::wait_for_folder(&folder))
        .await
        .map_err(|error| CliError::bug(format!("cannot wait for another command: {error}")))?
        .map_err(|error| CliError::caused(ErrorKind::User, &error))
}

fn print_plan(globals: &GlobalOptions, plan: &Plan) -> Result<(), CliError> {
    if globals.format.is_json() {
        return output::print_json(plan);
    }
    if plan.steps.is_empty() {
        globals.note("nothing to do");
    }
    output::print(&plan.to_string())
}

/// Prints failures on standard error, and outcomes as JSON if requested. Returns the exit status.
///
/// # Errors
/// Standard output is closed.
pub fn report(globals: &GlobalOptions, outcomes: &[MachineResult]) -> Result<ExitStatus, CliError> {
    if globals.format.is_json() {
        output::unless_closed(output::print_json(&outcomes))?;
    } else {
        let (undone, failed): (Vec<_>, Vec<_>) =
            outcomes.iter().partition(|outcome| outcome.is_interrupted && outcome.is_rolled_back);
        failed.into_iter().for_each(print_failure);
        if !undone.is_empty() {
            let names: Vec<_> = undone.iter().map(|outcome| printable(&outcome.machine)).collect();
            output::print_message(&format!("interrupted and rolled back: {}", names.join(", ")));
        }
    }
    Ok(exit_status(outcomes))
}

fn print_failure(outcome: &MachineResult) {
    let (machine, step) = (printable(&outcome.machine), printable(&outcome.step));
    let Some(error) = &outcome.error else {
        let notes = outcome.details.iter();
        return notes
            .for_each(|note| output::print_message(&format!("{machine}: {}", printable(note))));
    };
    output::print_message(&format!("error: {machine}: {step}: {error}"));
    for detail in &outcome.details {
        output::print_message(&format!("  {}", printable(detail)));
    }
    if let Some(hint) = &outcome.hint {
        output::print_message(&format!("  hint: {hint}"));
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
