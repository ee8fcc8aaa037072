//! The top-level definition of the command line. clap turns the doc comments into help texts.

use std::ffi::OsString;

use clap::{Parser, Subcommand};

use crate::cli::commands;
use crate::cli::commands::agent::{AgentCommand, HelperProcessCommand};
use crate::cli::global_options::GlobalArguments;

/// Turn Linux machines into a self-healing cluster that runs Docker Compose files
///
/// Every full member has a complete copy of the cluster's configuration. One running member is
/// enough to replace the others.
#[derive(Debug, Parser)]
#[command(
    name = "raptor",
    version,
    arg_required_else_help = true,
    max_term_width = 100,
    after_long_help = "Examples:
  raptor spawn --count 3        Create a trial cluster of three members on this host
  raptor slave root@10.0.0.7    Add an existing machine over SSH
  raptor members                List the members of the cluster
  raptor deploy                 Deploy the Compose file in the current directory
  raptor status                 Check the cluster for problems
  raptor exec -- uname -a       Run a command on every member
  raptor destroy --all          Delete the cluster and the machines that raptor created"
)]
pub struct Arguments {
    #[command(flatten)]
    pub global: GlobalArguments,
    #[command(subcommand)]
    pub command: Command,
}

// The variants have no doc comments, because those would override the help texts on the argument
// types. `help::GROUPS` defines the order in `--help`.
#[derive(Debug, Subcommand)]
pub enum Command {
    Spawn(commands::spawn::SpawnArguments),
    #[command(alias = "add")]
    Slave(commands::slave::SlaveArguments),
    Join(commands::join::JoinArguments),
    Members(commands::status::MembersArguments),
    Ssh(commands::ssh::SshArguments),
    Exec(commands::exec::ExecArguments),
    Cp(commands::cp::CpArguments),
    Scale(commands::rule::ScaleArguments),
    Drain(commands::drain::DrainArguments),
    Evict(commands::remove::EvictArguments),
    Destroy(commands::remove::DestroyArguments),
    Prune(commands::remove::PruneArguments),
    Clean(commands::clean::CleanArguments),

    Deploy(commands::deploy::DeployArguments),
    Run(commands::deploy::RunArguments),
    #[command(alias = "ps")]
    Services(commands::services::ServicesArguments),
    Logs(commands::services::LogsArguments),
    #[command(subcommand)]
    Service(commands::service::ServiceCommand),
    #[command(subcommand)]
    Volume(commands::volume::VolumeCommand),
    #[command(subcommand)]
    Image(commands::image::ImageCommand),

    Status(commands::status::StatusArguments),
    Top(commands::top::TopArguments),
    Plan(commands::status::PlanArguments),
    Doctor(commands::doctor::DoctorArguments),
    Ui(commands::ui::UiArguments),
    Events(commands::events::EventsArguments),
    Chat(commands::chat::ChatArguments),
    #[command(subcommand)]
    Config(commands::config::ConfigCommand),
    #[command(subcommand)]
    Secret(commands::secret::SecretCommand),
    Backup(commands::backup::BackupArguments),
    Restore(commands::restore::RestoreArguments),
    Upgrade(commands::upgrade::UpgradeArguments),

    #[command(subcommand)]
    Net(commands::net::NetCommand),

    #[command(subcommand)]
    Rule(commands::rule::RuleCommand),
    #[command(subcommand)]
    Pool(commands::pool::PoolCommand),
    #[command(subcommand)]
    Notify(commands::notify::NotifyCommand),
    #[command(subcommand)]
    Ticket(commands::ticket::TicketCommand),
    #[command(subcommand)]
    Context(commands::context::ContextCommand),
    #[command(subcommand)]
    Module(commands::module::ModuleCommand),
    #[command(subcommand)]
    Compute(commands::compute::ComputeCommand),
    #[command(subcommand)]
    Artefact(commands::artefact::ArtefactCommand),
    #[command(subcommand)]
    Agent(AgentCommand),
    Completion(commands::about::CompletionArguments),
    Version(commands::about::VersionArguments),

    #[command(hide = true)]
    ConnectStream(commands::ssh::ConnectStreamArguments),
}

/// The part of the command line that follows `raptor agent task`.
#[derive(Debug, Parser)]
struct HelperArguments {
    #[command(flatten)]
    global: GlobalArguments,
    #[command(subcommand)]
    command: HelperProcessCommand,
}

impl Arguments {
    /// Parses `words` if they start one of the agent's helper processes. Such a process may run as
    /// long as a task, and the parser of all commands would leave megabytes on its heap.
    pub(crate) fn of_helper_process(words: &[OsString]) -> Option<Self> {
        if words.get(1..3)? != ["agent", "task"] {
            return None;
        }
        let HelperArguments { global, command } =
            HelperArguments::try_parse_from(&words[2..]).ok()?;
        Some(Self { global, command: Command::Agent(AgentCommand::Task(command)) })
    }
}

#[cfg(test)]
mod tests;
