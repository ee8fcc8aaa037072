//! The command line as types. The doc comments are the help texts.

use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{ArgAction, Args, Parser, Subcommand};
use raptor_model::Name;

use crate::cli::commands;
use crate::cli::commands::agent::AgentCommand;
use crate::cli::commands::compute::ComputeCommand;
use crate::cli::commands::service::ServiceCommand;
use crate::cli::connect::Endpoint;
use crate::cli::output::OutputFormat;

/// Join Linux machines into one cluster that repairs itself.
///
/// Every machine has a full copy of the cluster's configuration. One running machine is enough to
/// replace the others.
#[derive(Debug, Parser)]
#[command(
    name = "raptor",
    version,
    arg_required_else_help = true,
    max_term_width = 100,
    after_long_help = "Examples:
  raptor spawn --count 3               a cluster of three machines on this computer
  raptor slave root@10.0.0.7           add an existing machine
  raptor members                       list the members
  raptor exec -- uname -a              run a program on all of them
  raptor deploy                        run the Compose file in this folder
  raptor destroy --all                 remove everything"
)]
pub struct Arguments {
    /// Options that every command takes.
    #[command(flatten)]
    pub global: GlobalArguments,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// Options that every command takes.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
#[allow(clippy::struct_excessive_bools)] // Each is a flag of the command line.
pub struct GlobalArguments {
    /// Cluster to use [default: the current context, or `default`]
    #[arg(short, long, global = true, value_name = "NAME", env = "RAPTOR_CLUSTER")]
    pub cluster: Option<Name>,

    /// Folder for raptor's state [default: $XDG_STATE_HOME/raptor; for root /var/lib/raptor]
    #[arg(long, global = true, value_name = "DIR", env = "RAPTOR_HOME")]
    pub home: Option<PathBuf>,

    /// Agent to connect to: unix:PATH, or [USER@]HOST[:PORT] over SSH
    #[arg(long, global = true, value_name = "AGENT")]
    pub connect: Option<Endpoint>,

    /// Configuration file to read instead of mutable_config.json in the home folder
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Output format
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value_t)]
    pub output: OutputFormat,

    /// Same as `-o json`
    #[arg(long, global = true)]
    pub json: bool,

    /// Print more details; repeat for even more
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,

    /// Print only results and errors
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub quiet: bool,

    /// Ask for the sudo password on machines that need one
    #[arg(long, global = true)]
    pub ask_sudo_pass: bool,

    /// Answer yes to all questions
    #[arg(short, long, global = true, env = "RAPTOR_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,

    /// Print what would be done, without doing it
    #[arg(long, global = true)]
    pub dry_run: bool,
}

impl GlobalArguments {
    /// The output format; `--json` wins over `--output`.
    pub fn format(&self) -> OutputFormat {
        if self.json { OutputFormat::Json } else { self.output }
    }
}

/// The command.
#[derive(Debug, Subcommand)]
#[allow(missing_docs)] // A comment here would hide the help text of the arguments.
pub enum Command {
    Spawn(commands::spawn::SpawnArguments),
    #[command(visible_alias = "add")]
    Slave(commands::slave::SlaveArguments),
    Join(commands::join::JoinArguments),
    #[command(subcommand)]
    Ticket(commands::ticket::TicketCommand),
    Members(commands::members::MembersArguments),
    Status(commands::status::StatusArguments),
    Start(commands::start::StartArguments),
    Mesh(commands::mesh::MeshArguments),
    Ping(commands::ping::PingArguments),
    Trace(commands::trace::TraceArguments),
    Ssh(commands::ssh::SshArguments),
    Exec(commands::exec::ExecArguments),
    Forward(commands::forward::ForwardArguments),
    Proxy(commands::proxy::ProxyArguments),
    Relay(commands::relay::RelayArguments),
    Evict(commands::evict::EvictArguments),
    Destroy(commands::destroy::DestroyArguments),
    Prune(commands::prune::PruneArguments),
    Clean(commands::clean::CleanArguments),
    Plan(commands::plan::PlanArguments),
    Scale(commands::scale::ScaleArguments),
    Hook(commands::hook::HookArguments),
    #[command(subcommand)]
    Rule(commands::rule::RuleCommand),
    #[command(subcommand)]
    Secret(commands::secret::SecretCommand),
    Deploy(commands::deploy::DeployArguments),
    Run(commands::run::RunArguments),
    Services(commands::services::ServicesArguments),
    #[command(subcommand)]
    Service(commands::service::ServiceCommand),
    Logs(commands::logs::LogsArguments),
    Drain(commands::drain::DrainArguments),
    #[command(subcommand)]
    Image(commands::image::ImageCommand),
    #[command(subcommand)]
    Volume(commands::volume::VolumeCommand),
    Backup(commands::backup::BackupArguments),
    Restore(commands::restore::RestoreArguments),
    #[command(subcommand)]
    Compute(commands::compute::ComputeCommand),
    Install(commands::install::InstallArguments),
    #[command(subcommand)]
    Artefact(commands::artefact::ArtefactCommand),
    #[command(subcommand)]
    Config(commands::config::ConfigCommand),
    #[command(subcommand)]
    Context(commands::context::ContextCommand),
    #[command(subcommand)]
    Agent(AgentCommand),
    Completion(commands::completion::CompletionArguments),
    Version(commands::version::VersionArguments),
    #[command(hide = true)]
    ConnectStream(commands::connect_stream::ConnectStreamArguments),
}

impl Command {
    /// True for commands that run as long as the machine does.
    pub fn is_service(&self) -> bool {
        matches!(
            self,
            Self::Agent(AgentCommand::Run | AgentCommand::Supervise | AgentCommand::Gateway(_))
        )
    }

    /// True if the command is about this computer and asks no other agent, so that `--connect` is an error.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Agent(command) => !matches!(
                command,
                AgentCommand::Status | AgentCommand::Metrics | AgentCommand::Stop(_)
            ),
            Self::Join(_) | Self::Clean(_) => true,
            _ => false,
        }
    }

    /// True if the command handles Ctrl-C itself: it rolls back, or says what is half done.
    pub fn handles_interrupt(&self) -> bool {
        match self {
            Self::Spawn(_)
            | Self::Slave(_)
            | Self::Join(_)
            | Self::Destroy(_)
            | Self::Prune(_)
            | Self::Compute(ComputeCommand::Image(_))
            | Self::Restore(_)
            | Self::Deploy(_)
            | Self::Run(_)
            | Self::Service(
                ServiceCommand::Restart(_)
                | ServiceCommand::Stop(_)
                | ServiceCommand::Start(_)
                | ServiceCommand::Scale(_)
                | ServiceCommand::Move(_)
                | ServiceCommand::Rollback(_)
                | ServiceCommand::Rm { .. },
            )
            | Self::Drain(_)
            | Self::Ping(_)
            | Self::Agent(_) => true,
            Self::Ticket(_)
            | Self::Members(_)
            | Self::Status(_)
            | Self::Start(_)
            | Self::Mesh(_)
            | Self::Trace(_)
            | Self::Ssh(_)
            | Self::Exec(_)
            | Self::Forward(_)
            | Self::Proxy(_)
            | Self::Relay(_)
            | Self::Evict(_)
            | Self::Clean(_)
            | Self::Compute(_)
            | Self::Plan(_)
            | Self::Scale(_)
            | Self::Hook(_)
            | Self::Rule(_)
            | Self::Install(_)
            | Self::Artefact(_)
            | Self::Secret(_)
            | Self::Backup(_)
            | Self::Services(_)
            | Self::Service(_)
            | Self::Logs(_)
            | Self::Image(_)
            | Self::Volume(_)
            | Self::Config(_)
            | Self::Context(_)
            | Self::Completion(_)
            | Self::Version(_)
            | Self::ConnectStream(_) => false,
        }
    }

    /// True if the command needs the merged, valid configuration. The others must work while it is
    /// broken: they repair it, or do not use it.
    pub fn needs_configuration(&self) -> bool {
        match self {
            Self::Compute(ComputeCommand::Conformance(_))
            | Self::Clean(_)
            | Self::Install(_)
            | Self::Config(_)
            | Self::Context(_)
            | Self::Start(_)
            | Self::Agent(_)
            | Self::Completion(_)
            | Self::Version(_)
            | Self::ConnectStream(_) => false,
            Self::Spawn(_)
            | Self::Slave(_)
            | Self::Join(_)
            | Self::Ticket(_)
            | Self::Members(_)
            | Self::Status(_)
            | Self::Mesh(_)
            | Self::Ping(_)
            | Self::Trace(_)
            | Self::Ssh(_)
            | Self::Exec(_)
            | Self::Forward(_)
            | Self::Proxy(_)
            | Self::Relay(_)
            | Self::Evict(_)
            | Self::Destroy(_)
            | Self::Prune(_)
            | Self::Compute(_)
            | Self::Plan(_)
            | Self::Scale(_)
            | Self::Hook(_)
            | Self::Rule(_)
            | Self::Artefact(_)
            | Self::Secret(_)
            | Self::Backup(_)
            | Self::Deploy(_)
            | Self::Run(_)
            | Self::Services(_)
            | Self::Service(_)
            | Self::Logs(_)
            | Self::Drain(_)
            | Self::Image(_)
            | Self::Volume(_)
            | Self::Restore(_) => true,
        }
    }
}

#[cfg(test)]
mod tests;
