//! `raptor clean`: uninstalls raptor from this machine.

use clap::Args;
use raptor_client::machines::clean::{self, Cleanup};
use raptor_machines::ssh::InstallPaths;

use crate::cli::firewall_rules::remove_firewall_rules;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText};

/// Uninstall raptor from this machine
///
/// This command stops this machine's agent and its `local` members, and deletes their files and
/// `mutable_config.json`. If the machine was added with `raptor slave`, or with `raptor join` as
/// root, the command also removes the raptor binary, its system service and its log. The other
/// members keep running, and see that this member has left.
///
/// The command keeps software that modules installed, and all files that do not belong to raptor.
/// It also keeps, and lists, the volumes and snapshots of this machine's own member. Recovery keys
/// are kept by default, because a cluster's backups cannot be decrypted without its key.
#[derive(Debug, Clone, Copy, Args)]
#[command(after_long_help = "Examples:
  raptor clean --dry-run    Show what would be removed
  raptor clean --yes        Uninstall without asking for confirmation
  sudo raptor clean         Uninstall from a machine that was added with `raptor slave`")]
pub struct CleanArguments {
    /// Also delete the recovery keys (without another copy, you can no longer restore your backups)
    #[arg(long)]
    pub delete_recovery_keys: bool,
}

impl Report for Cleanup {
    fn text(&self, text: &mut ReportText) {
        if !self.is_done {
            text.push(self.lines());
        }
    }
}

pub fn run(globals: &GlobalOptions, arguments: CleanArguments) -> CommandResult<'_> {
    let layout = InstallPaths::default();
    Ok(clean::plan(globals, arguments.delete_recovery_keys, layout, remove_firewall_rules)?.into())
}
