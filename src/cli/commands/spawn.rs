//! `raptor spawn`, and the options that it shares with `slave`.

use std::time::Duration;

use clap::Args;
use raptor_client::display;
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::addition::Addition;
use raptor_client::machines::cluster_snapshot::ClusterSnapshot;
use raptor_client::machines::{self, expiry, keep, needs, pool};
use raptor_model::pool::POOL;
use raptor_model::{Label, Labels, Name, Role};
use raptor_planner::machines::spawn::SpawnRequest;

use crate::cli::commands::compute;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};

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
    #[arg(long)]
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
    let (options, addition) = (arguments.options, Addition::for_spawn(globals).await?);
    let request = SpawnRequest {
        count: arguments.count as usize,
        name: arguments.name,
        labels: options.labels(),
        role: options.role.unwrap_or_default(),
        ttl_ms: arguments.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        provision: !options.no_provision,
        join: !options.no_join,
        ..addition.spawn_request(arguments.compute_type, options.server_type)
    };
    let ClusterSnapshot { config, modules, .. } = &addition.known;
    if request.provision {
        let types = (request.compute_type.as_str(), request.server_type.as_str());
        needs::check_pair(globals, (config, modules), types).await?;
    }
    let known = &addition.known;
    if let Some(ttl) = arguments.ttl {
        expiry::check(globals, known, &request.compute_type, ttl)?;
    }
    if known.connection.is_some() {
        let name = &known.cluster;
        globals
            .remark(&format!("adding to the existing cluster {name}; `-c NAME` creates another"));
    }
    if let Some(min) = arguments.keep {
        return keep::spawn_and_keep(globals, addition, request, min, interrupt)
            .await
            .map(Outcome::from);
    }
    if request.compute_type == POOL {
        return pool::spawn::run(globals, known, &request, interrupt).await.map(Outcome::from);
    }
    let plan = addition.plan_spawn(globals, &request)?;
    addition.check_dry_run(globals, &plan, &interrupt).await?;
    Ok(machines::change(globals, plan, async move |plan| {
        let mut report = addition.perform(globals, &plan, request.join, interrupt).await?;
        if report.is_new_cluster && request.count == 1 {
            report.advice = Some(how_to_get_three(&request, arguments.ttl));
        }
        Ok(report)
    })
    .into())
}

fn how_to_get_three(request: &SpawnRequest, ttl: Option<Duration>) -> String {
    let ttl = ttl.map(|ttl| format!(" --ttl {}s", ttl.as_secs())).unwrap_or_default();
    format!(
        "this cluster has one machine. To get three, run:\n  \
         raptor spawn --compute-type {} --server-type {} --count 2{ttl}\n\
         `spawn --keep 3` starts a cluster with three machines, and replaces those that die",
        request.compute_type, request.server_type
    )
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
