//! `raptor spawn`, which creates machines, and the options that it shares with `raptor slave`.

use std::time::Duration;

use clap::Args;
use raptor_client::display;
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::spawn::{self, SpawnOptions};
use raptor_model::{Label, Labels, Name, Role};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;

/// Create machines and add them to the cluster
///
/// If there is no cluster yet, the first machine creates it. The compute type determines where the
/// machines come from, such as Docker, Vagrant or a cloud provider. The compute type `local` runs
/// members as processes on this host, and needs neither root nor a network.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor spawn --count 3                               Create three machines
  raptor spawn --count 5 --dry-run                     Show what would be created
  raptor spawn --name web-1 --label zone=home          Create a machine with a name and a label
  raptor spawn --compute-type pool                     Use one of the spare hosts
  raptor spawn --compute-type hetzner --role worker    Rent a server as a worker

  # Create three containers that have Docker installed, ready for `raptor deploy`
  raptor spawn --compute-type docker --server-type docker --count 3

  # Create one Vagrant VM that hosts two more members as containers
  raptor spawn --compute-type vagrant --server-type consul --keep 3

  # Create a temporary cluster for a test run
  RAPTOR_CLUSTER=test-$$ raptor spawn --count 3 --ttl 2h")]
pub struct SpawnArguments {
    /// Where to create the machines, such as `local`, `docker` or `hetzner` [default: the setting
    /// `default_compute_type`]
    #[arg(long, value_name = "TYPE")]
    pub compute_type: Option<String>,

    /// Number of machines to create
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub count: u32,

    /// Also add a self-healing rule that keeps `N` machines running, and wait for those machines.
    ///
    /// With Vagrant or Docker, and with `--server-type docker`, the additional machines are
    /// containers inside the first machine.
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["no_join", "no_provision"],
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    pub keep: Option<u32>,

    /// Name of the machine (only when you create a single machine)
    #[arg(long)]
    pub name: Option<Name>,

    #[command(flatten)]
    pub options: MachineSetupOptions,

    /// Destroy the machines and their data after this time, such as `2h`.
    ///
    /// The machines expire even if this command is killed. A Docker machine is also removed as soon
    /// as it stops.
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub ttl: Option<Duration>,
}

/// Runs `raptor spawn`. Returns the planned creation of machines, which shows the members and
/// suggests what to try next when it is performed.
pub async fn run(
    globals: &GlobalOptions,
    arguments: SpawnArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    if arguments.name.is_some() && arguments.count > 1 {
        let error =
            CommandError::usage(format!("{} machines cannot have the same name", arguments.count));
        return Err(error.with_hint("omit --name, and raptor will number the machines"));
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

/// The options for setting up machines, which `spawn` and `slave` share.
#[derive(Debug, Args)]
pub struct MachineSetupOptions {
    /// Server type, which defines the software to install
    /// [default: the setting `default_server_type`]
    #[arg(long, value_name = "TYPE")]
    pub server_type: Option<String>,

    /// Add a label to each machine (can be repeated)
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<Label>,

    /// Role of the machines: `full` or `worker` [default: `full`, or the machine's current role].
    ///
    /// A full member can control every other member. A worker cannot control other members, and
    /// runs only the apps that ask for it.
    #[arg(long, value_name = "ROLE")]
    pub role: Option<Role>,

    /// Do not install the modules of the server type
    #[arg(long)]
    pub no_provision: bool,

    /// Set up the machines, but do not join them to the cluster
    #[arg(long)]
    pub no_join: bool,
}

impl MachineSetupOptions {
    /// Returns the labels as a map. If a key is repeated, its last value wins.
    pub fn labels(&self) -> Labels {
        self.labels.iter().map(|label| (label.key.clone(), label.value.clone())).collect()
    }
}
