//! `raptor clean`

use clap::Args;
use raptor_client::machines::clean::{self, Cleanup};
use raptor_machines::ssh::InstallPaths;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, Text};

/// Remove raptor from this machine
///
/// Stops the agent of this home and its `local` machines, and deletes their files and `mutable_config.json`.
/// On a machine added with `slave`, or with `join` as root, it also removes the program, its service and its log.
///
/// What modules installed stays, and so do files that are not raptor's. Recovery keys stay, too: without
/// its key, nobody can open a cluster's backups. Other members keep running, and see that
/// this one left.
///
/// The volumes and snapshots of this machine's own member stay, and the command names them.
#[derive(Debug, Clone, Copy, Args)]
#[command(after_long_help = "Examples:
  raptor clean --dry-run
  raptor clean --yes
  sudo raptor clean                   on a machine added with `raptor slave`")]
pub struct CleanArguments {
    /// Also delete the recovery keys: without a copy of them, the clusters' backups are lost
    #[arg(long)]
    pub delete_recovery_keys: bool,
}

impl Report for Cleanup {
    fn text(&self, text: &mut Text) {
        if !self.is_done {
            text.push(self.lines());
        }
    }
}

pub fn run(globals: &GlobalOptions, arguments: CleanArguments) -> CommandResult<'_> {
    Ok(clean::plan(globals, arguments.delete_recovery_keys, InstallPaths::default())?.into())
}
