//! `raptor destroy`

use clap::Args;

use crate::cli::error::{CliError, ErrorKind};
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::plan_execution::{self, DestroyRequest, Operation};
use crate::cli::operations::{RunResult, uninstall_hosts};

/// Remove machines from the cluster and destroy them
///
/// A machine that you added with `raptor slave` is not destroyed. raptor is uninstalled from it over
/// SSH, and what modules installed stays. If SSH does not work, run `raptor clean` on that machine.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor destroy web-1 web-2
  raptor destroy --all --yes
  raptor destroy --all --dry-run")]
pub struct DestroyArguments {
    /// Members: names, ids or unique prefixes of ids
    #[arg(value_name = "NODE", required_unless_present = "all", conflicts_with = "all")]
    pub nodes: Vec<String>,

    /// Destroy all machines of the cluster
    #[arg(long)]
    pub all: bool,
}

/// Shows the plan, asks for confirmation, then destroys.
///
/// # Errors
/// Declined, or nothing could be started.
pub async fn run(
    globals: &GlobalOptions,
    arguments: DestroyArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let request = DestroyRequest { all: arguments.all, nodes: arguments.nodes };
    let is_all = request.all;
    match plan_execution::run(globals, &Operation::Destroy(request), interrupt).await {
        Ok(RunResult::Nothing) => Ok(ExitStatus::DONE),
        Ok(RunResult::Performed(done)) => plan_execution::report(globals, &done.outcomes),
        // An earlier `destroy --all` may have been interrupted: remove what it left.
        Err(error) if is_all && error.kind() == ErrorKind::Remote => {
            uninstall_hosts::clear(globals, error).await
        }
        Err(error) => Err(error),
    }
}
