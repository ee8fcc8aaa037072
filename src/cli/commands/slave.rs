//! `raptor slave`

use std::path::PathBuf;

use clap::Args;
use raptor_machines::ssh::{SshTarget, keys};
use raptor_model::{JumpHosts, Labels, Name, SshDestination};

use crate::cli::commands::members;
use crate::cli::configuration;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::plan_execution::{self, Operation, SlaveRequest};
use crate::cli::operations::{MachineOptions, RunResult, SlaveTarget, inventory};

/// Add existing machines to the cluster over SSH
///
/// Running it again on the same machine repairs it. raptor uses your normal SSH settings, keys and jump
/// hosts.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor slave root@10.0.0.7
  raptor slave admin@[2001:db8::7]:2222 other-host -i ~/.ssh/id_ed25519
  raptor slave --via jump.example.org root@10.0.0.7
  raptor slave --inventory hosts.toml --concurrent 32")]
pub struct SlaveArguments {
    /// Machines to add: [USER@]HOST[:PORT]
    #[arg(value_name = "HOST", required_unless_present = "inventory")]
    pub hosts: Vec<SshDestination>,

    /// Private SSH key to use
    #[arg(short, long, value_name = "KEY")]
    pub identity_file: Option<PathBuf>,

    /// Jump host, or several: HOST,HOST
    #[arg(long, value_name = "HOST")]
    pub via: Option<JumpHosts>,

    /// JSON or TOML file with more machines
    #[arg(long, value_name = "FILE")]
    pub inventory: Option<PathBuf>,

    /// Number of machines to set up in parallel
    #[arg(
        long,
        value_name = "N",
        default_value_t = 32,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub concurrent: u16,

    /// Name of the machine [default: its host name]
    #[arg(long)]
    pub name: Option<Name>,

    /// How to set up the machines.
    #[command(flatten)]
    pub outfit: MachineOptions,

    /// Also add machines that belong to another cluster
    #[arg(long)]
    pub force: bool,
}

/// Adds the machines, then shows the members.
///
/// # Errors
/// The arguments contradict each other, or nothing could be started.
pub async fn run(
    globals: &GlobalOptions,
    arguments: SlaveArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let targets = targets(&arguments)?;
    // Stored for later commands, which may run in another folder.
    let identity_file = arguments.identity_file.as_ref().map(|path| {
        let failed = |error| CliError::file("read", path, &error);
        std::fs::File::open(path).and_then(|_| std::path::absolute(path)).map_err(failed)
    });
    let identity_file = identity_file.transpose()?;
    if let Some(first) = targets.first().filter(|_| !globals.dry_run) {
        unlock_key(globals, &first.destination, identity_file.clone()).await?;
    }
    let request = SlaveRequest {
        targets,
        identity_file,
        concurrent: arguments.concurrent.into(),
        provision: !arguments.outfit.no_provision,
        join: !arguments.outfit.no_join,
        force: arguments.force,
    };
    match plan_execution::run(globals, &Operation::Slave(request), interrupt).await? {
        RunResult::Nothing => Ok(ExitStatus::DONE),
        RunResult::Performed(done) => {
            let status = plan_execution::report(globals, &done.outcomes)?;
            if !arguments.outfit.no_join {
                members::show_after_change(globals, status, done.members).await?;
            }
            Ok(status)
        }
    }
}

/// Asks for the passphrase of a locked key before progress is displayed.
async fn unlock_key(
    globals: &GlobalOptions,
    destination: &SshDestination,
    identity_file: Option<PathBuf>,
) -> Result<(), CliError> {
    let ssh = configuration::loaded(globals, None)?.config.ssh;
    let mut target = SshTarget::new(destination.clone(), globals.known_hosts());
    target.identity_file = identity_file.or(ssh.identity_file);
    target.config_file = ssh.config_file;
    keys::unlock_before_connecting(&target).await;
    Ok(())
}

/// The machines of the command line and of the inventory. Options apply where an entry sets nothing.
fn targets(arguments: &SlaveArguments) -> Result<Vec<SlaveTarget>, CliError> {
    let labels = arguments.outfit.labels();
    let mut targets: Vec<SlaveTarget> = arguments
        .hosts
        .iter()
        .map(|destination| SlaveTarget {
            destination: destination.clone(),
            via: None,
            server_type: None,
            name: None,
            labels: Labels::new(),
        })
        .collect();
    if let Some(path) = &arguments.inventory {
        targets.extend(inventory::read(path)?);
    }
    if arguments.name.is_some() && targets.len() > 1 {
        return Err(CliError::usage("--name works for one machine only")
            .with_hint("for several machines, put their names into a file: --inventory FILE"));
    }
    for target in &mut targets {
        target.via = target.via.take().or_else(|| arguments.via.clone());
        target.server_type =
            target.server_type.take().or_else(|| arguments.outfit.server_type.clone());
        target.name = target.name.take().or_else(|| arguments.name.clone());
        for (key, value) in &labels {
            target.labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    let mut seen = std::collections::BTreeSet::new();
    targets.retain(|target| seen.insert(target.destination.clone()));
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TargetLine {
        #[command(flatten)]
        arguments: SlaveArguments,
    }

    fn parse(text: &str) -> SlaveArguments {
        TargetLine::parse_from(text.split_whitespace()).arguments
    }

    #[test]
    fn duplicate_targets_are_merged_and_options_apply_to_all_targets() {
        let targets = targets(&parse("slave a b a --via jump --label zone=home")).unwrap();
        assert_eq!(targets.len(), 2);
        assert!(targets.iter().all(|target| target.via.as_ref().unwrap().to_string() == "jump"));
        assert_eq!(targets[1].labels["zone"], "home");
    }

    #[test]
    fn name_option_is_refused_for_several_machines() {
        let error = targets(&parse("slave a b --name web-1")).unwrap_err();
        assert_eq!(error.exit_status(), ExitStatus::USAGE);
    }
}
