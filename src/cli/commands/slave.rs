//! `raptor slave`: adds existing machines to the cluster over SSH.

use std::path::PathBuf;

use clap::Args;
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::inventory::read_inventory;
use raptor_client::machines::slave::{self, SlaveOptions, remove_duplicates};
use raptor_model::{JumpHosts, Labels, Name, SshDestination};
use raptor_planner::machines::spawn::SlaveTarget;

use crate::cli::commands::spawn::MachineSetupOptions;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;

/// Add existing machines to the cluster over SSH
///
/// raptor logs in with your usual SSH settings, keys and jump hosts, and installs its agent. To
/// repair a machine, run the command again. `raptor add` is an alias for this command.
///
/// If a machine has a different CPU architecture, such as a Raspberry Pi, raptor offers to download
/// the matching binary from the signed release. Without a terminal, it downloads the binary without
/// asking.
///
/// If sudo needs a password, raptor asks for it, and offers to give that user permanent access to
/// the agent. Such access is equivalent to root on every member. `--allow-sudo-rule` accepts the
/// offer, but `--yes` does not.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor slave root@10.0.0.7                            Add one machine
  raptor slave admin@web-1:2222 web-2 -i ~/.ssh/key     Add two machines with a specific key
  raptor slave --role worker root@vps.example.org       Add a machine that you trust less
  raptor slave --via jump.example.org root@10.0.0.7     Connect through a jump host
  raptor slave --inventory hosts.toml                   Add the machines from a file")]
pub struct SlaveArguments {
    /// Machines to add, as `[USER@]HOST[:PORT]`, or names of full members to repair.
    ///
    /// Put an IPv6 address in brackets, as in `admin@[2001:db8::7]:2222`.
    #[arg(value_name = "HOST", required_unless_present = "inventory")]
    pub hosts: Vec<SshDestination>,

    /// Private SSH key to log in with
    #[arg(short, long, value_name = "KEY")]
    pub identity_file: Option<PathBuf>,

    /// SSH jump host, or a comma-separated list of jump hosts
    #[arg(long, value_name = "HOST")]
    pub via: Option<JumpHosts>,

    /// JSON or TOML file that lists more machines to add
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

    #[command(flatten)]
    pub options: MachineSetupOptions,

    /// Add a machine even if it belongs to another cluster or runs a newer version of raptor
    #[arg(long)]
    pub force: bool,
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: SlaveArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let targets = collect_targets(&arguments)?;
    let options = SlaveOptions {
        identity_file: arguments.identity_file,
        concurrent: arguments.concurrent.into(),
        force: arguments.force,
        provision: !arguments.options.no_provision,
        join: !arguments.options.no_join,
    };
    Ok(slave::plan(globals, targets, options, interrupt).await?.into())
}

/// Returns the machines from the command line and the inventory file, without duplicates.
///
/// The command-line options are defaults, which an inventory entry can override.
fn collect_targets(arguments: &SlaveArguments) -> Result<Vec<SlaveTarget>, CommandError> {
    let labels = arguments.options.labels();
    let mut targets: Vec<SlaveTarget> = arguments
        .hosts
        .iter()
        .map(|destination| SlaveTarget {
            destination: destination.clone(),
            via: None,
            server_type: None,
            name: None,
            labels: Labels::new(),
            role: None,
        })
        .collect();
    if let Some(path) = &arguments.inventory {
        targets.extend(read_inventory(path)?);
    }
    if arguments.name.is_some() && targets.len() > 1 {
        return Err(CommandError::usage("--name works for one machine only")
            .with_hint("for several machines, put their names into a file: --inventory FILE"));
    }

    for target in &mut targets {
        target.via = target.via.take().or_else(|| arguments.via.clone());
        target.server_type =
            target.server_type.take().or_else(|| arguments.options.server_type.clone());
        target.role = target.role.or(arguments.options.role);
        target.name = target.name.take().or_else(|| arguments.name.clone());
        for (key, value) in &labels {
            target.labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    remove_duplicates(&mut targets);
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use raptor_client::error::ExitStatus;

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
        let targets = collect_targets(&parse("slave a b a --via jump --label zone=home")).unwrap();
        assert_eq!(targets.len(), 2);
        assert!(targets.iter().all(|target| target.via.as_ref().unwrap().to_string() == "jump"));
        assert_eq!(targets[1].labels["zone"], "home");
    }

    #[test]
    fn name_option_is_refused_for_several_machines() {
        let error = collect_targets(&parse("slave a b --name web-1")).unwrap_err();
        assert_eq!(error.exit_status(), ExitStatus::USAGE);
    }
}
