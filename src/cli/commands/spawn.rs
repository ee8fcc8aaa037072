//! `raptor spawn`

use std::time::Duration;

use clap::Args;
use raptor_model::Name;

use crate::cli::commands::{compute, members};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::plan_execution::{self, Operation, SpawnRequest};
use crate::cli::operations::{MachineOptions, RunResult};
use crate::cli::output::duration;

/// Create machines and add them to the cluster
///
/// The first machine creates the cluster. The compute type `local` needs neither root nor network: its
/// machines are processes on this computer.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor spawn --count 3
  raptor spawn --compute-type docker --count 2 --label zone=home
  raptor spawn --name web-1
  raptor spawn --count 3 --ttl 2h        a cluster for one test run
  raptor spawn --count 5 --dry-run")]
pub struct SpawnArguments {
    /// Compute type [default: default_compute_type]
    #[arg(long, value_name = "TYPE")]
    pub compute_type: Option<String>,

    /// Number of machines
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub count: u32,

    /// Name of the machine, if there is only one
    #[arg(long)]
    pub name: Option<Name>,

    /// How to set up the machines.
    #[command(flatten)]
    pub outfit: MachineOptions,

    /// Lifetime of the machines; the cluster destroys them afterwards, and announces it ten minutes
    /// before (fleet.ttl_warning_ms)
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub ttl: Option<Duration>,

    /// Only check whether the compute type can create machines
    #[arg(long)]
    pub check_available: bool,
}

impl From<SpawnArguments> for SpawnRequest {
    fn from(arguments: SpawnArguments) -> Self {
        Self {
            compute_type: arguments.compute_type,
            labels: arguments.outfit.labels(),
            server_type: arguments.outfit.server_type,
            count: arguments.count,
            name: arguments.name,
            ttl: arguments.ttl,
            provision: !arguments.outfit.no_provision,
            join: !arguments.outfit.no_join,
        }
    }
}

/// Creates machines, then shows the members and what to try next.
///
/// # Errors
/// Nothing could be started.
pub async fn run(
    globals: &GlobalOptions,
    arguments: SpawnArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    if arguments.name.is_some() && arguments.count > 1 {
        let error = CliError::usage(format!("{} machines cannot have one name", arguments.count));
        return Err(error.with_hint("leave out --name: raptor numbers the machines"));
    }
    if arguments.check_available {
        return compute::check(globals, arguments.compute_type).await;
    }
    let request = SpawnRequest::from(arguments);
    let shows_members = request.join;
    match plan_execution::run(globals, &Operation::Spawn(request), interrupt).await? {
        RunResult::Nothing => Ok(ExitStatus::DONE),
        RunResult::Performed(done) => {
            let status = plan_execution::report(globals, &done.outcomes)?;
            if shows_members {
                members::show_after_change(globals, status, done.members).await?;
            }
            Ok(status)
        }
    }
}
