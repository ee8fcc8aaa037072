//! `raptor spawn`, and the options that it shares with `slave`.

use std::time::Duration;

use clap::Args;
use raptor_client::display;
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::spawn::{self, SpawnOptions};
use raptor_model::{Label, Labels, Name, Role};

use crate::cli::commands::compute;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;

/// Create machines and add them to the cluster
///
/// The first machine creates the cluster. The compute type `local` needs neither root nor network: its
/// machines are processes on this computer.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor spawn --count 3
  raptor spawn --compute-type docker --count 2 --label zone=home
  raptor spawn --compute-type docker --server-type docker --count 3    for `raptor deploy`
  raptor spawn --compute-type vagrant --server-type consul --keep 3    two are inside the first
  raptor spawn --name web-1
  raptor spawn --compute-type pool                              takes a spare host over
  raptor spawn --compute-type hetzner --role worker             it commands nobody
  RAPTOR_CLUSTER=test-$$ raptor spawn --count 3 --ttl 2h        a cluster for one test run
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

    /// Also add a rule that keeps N machines running, and wait for them. With Vagrant or Docker,
    /// and with `--server-type docker`, the others are containers inside the first
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["no_join", "no_provision"],
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub keep: Option<u32>,

    /// Name of the machine, if there is only one
    #[arg(long)]
    pub name: Option<Name>,

    #[command(flatten)]
    pub options: MachineOptions,

    /// Lifetime of the machines; then they are destroyed with their data, also if this command is killed.
    /// A Docker machine is also removed when it is stopped
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub ttl: Option<Duration>,

    /// Only check whether the compute type can create machines
    #[arg(long, hide = true)]
    pub check_available: bool,
}

/// Creates machines, then shows the members and what to try next.
pub async fn run(
    globals: &GlobalOptions,
    arguments: SpawnArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    if arguments.name.is_some() && arguments.count > 1 {
        let error =
            CommandError::usage(format!("{} machines cannot have one name", arguments.count));
        return Err(error.with_hint("leave out --name: raptor numbers the machines"));
    }
    if arguments.check_available {
        return compute::check(globals, arguments.compute_type).await;
    }
    let options = SpawnOptions {
        compute_type: arguments.compute_type,
        labels: arguments.options.labels(),
        server_type: arguments.options.server_type,
        count: arguments.count as usize,
        keep: arguments.keep,
        name: arguments.name,
        role: arguments.options.role.unwrap_or_default(),
        ttl: arguments.ttl,
        provision: !arguments.options.no_provision,
        join: !arguments.options.no_join,
    };
    Ok(spawn::plan(globals, options, interrupt).await?.into())
}

/// How to set up machines.
#[derive(Debug, Args)]
pub struct MachineOptions {
    /// Server type [default: default_server_type]
    #[arg(long, value_name = "TYPE")]
    pub server_type: Option<String>,

    /// Label for each machine; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<Label>,

    /// `full` commands all members; `worker` commands nobody, and gets only the apps that ask for it
    /// [default: full, or the role that the machine has]
    #[arg(long, value_name = "ROLE")]
    pub role: Option<Role>,

    /// Do not install the modules of the server type
    #[arg(long)]
    pub no_provision: bool,

    /// Do not add the machines to the cluster
    #[arg(long)]
    pub no_join: bool,
}

impl MachineOptions {
    /// The labels by key. If a key is repeated, the last value counts.
    pub fn labels(&self) -> Labels {
        self.labels.iter().map(|label| (label.key.clone(), label.value.clone())).collect()
    }
}
