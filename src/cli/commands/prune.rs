//! `raptor prune`

use clap::Args;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::RunResult;
use crate::cli::operations::image::destroy_leftovers;
use crate::cli::operations::plan_execution::{self, Operation, PruneRequest};
use crate::cli::output::progress::progress;

/// Remove failed and departed members, and machines that are not needed any more
///
/// Members that were shut down have ten minutes to return (fleet.replace_stopped_after_ms).
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor prune --dry-run
  raptor prune --yes
  raptor prune web-1            at once, even if it may be restarting
  raptor prune --force web-1    even if the other members may be the ones that are cut off")]
pub struct PruneArguments {
    /// Members or machines to remove: names, ids or unique prefixes of ids [default: all that are dead]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,

    /// Also remove members that may return; if they still run, the cluster refuses them then
    #[arg(long)]
    pub force: bool,
}

/// Shows the plan, asks for confirmation, then removes.
///
/// # Errors
/// Declined, or nothing could be started.
pub async fn run(
    globals: &GlobalOptions,
    arguments: PruneArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let left = destroy_leftovers(globals, progress(globals), interrupt.clone()).await?;
    if left > 0 {
        let done = if globals.dry_run { "would destroy" } else { "destroyed" };
        globals.note(&format!("{done} {left} machines that interrupted image builds left behind"));
        if agent::read_contexts(globals)?.contexts.is_empty() {
            return Ok(ExitStatus::DONE);
        }
    }
    let request = PruneRequest { nodes: arguments.nodes, force: arguments.force };
    match plan_execution::run(globals, &Operation::Prune(request), interrupt).await? {
        RunResult::Nothing => Ok(ExitStatus::DONE),
        RunResult::Performed(done) => plan_execution::report(globals, &done.outcomes),
    }
}
