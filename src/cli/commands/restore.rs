//! `raptor restore`

use std::path::PathBuf;

use clap::Args;
use raptor_client::error::ExitStatus;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::RunReport;
use raptor_client::recovery::restore::{
    RestoreKind, RestoreOptions, RestoreOutcome, RestorePlan, Restored, plan_restore,
};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::members::Members;
use crate::cli::output::{Report, Text, print_report};

/// Create a cluster again from a backup and the recovery key
///
/// raptor creates one machine with the backup's configuration and secrets. The cluster's rules create
/// the others. First, raptor looks for machines of the old cluster. If it finds any, it does nothing.
/// The new cluster has an id of its own, and never touches machines of the old one. To test a backup,
/// use --drill: rules, hooks and scheduled backups are off, and no volume is recovered. Otherwise the apps
/// get their data back, if a target in the backup's configuration has "volumes": true.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor restore /mnt/backups --key recovery.key
  raptor restore s3://my-backups/raptor?region=eu-central-1 --key k --credentials-file c
  raptor restore /mnt/backups/default-20261121T180000.000Z.raptor --dry-run
  raptor restore /mnt/backups --key recovery.key --drill      test it beside the running cluster")]
#[allow(clippy::struct_excessive_bools)] // Each is a flag of the command line.
pub struct RestoreArguments {
    /// Folder or URL with backups, of which the latest is used, or a single backup
    pub target: String,

    /// Recovery key [default: the one in this home]
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// Compute type of the first machine [default: from the backup; with --drill `local`, on a Mac `docker`]
    #[arg(long, value_name = "TYPE")]
    pub compute_type: Option<String>,

    /// File with the credentials for TARGET, mode 0600
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,

    /// Private SSH key for sftp
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,

    /// Restore a backup even if nothing proves that a member of the cluster made it
    #[arg(long)]
    pub allow_unverified: bool,

    /// Restore even if the old cluster still exists; changes after the backup are lost
    ///
    /// If this home reaches a member, raptor replaces the document of the running cluster with the
    /// backup's. Otherwise raptor creates a new cluster, and leaves the old machines as they are.
    #[arg(long)]
    pub force: bool,

    /// Destroy the old machines that the compute types still list, after the new cluster is created
    #[arg(long, requires = "force")]
    pub destroy_old: bool,

    /// Test the backup: create a separate cluster named CLUSTER-drill that does nothing by itself
    #[arg(long, conflicts_with = "force")]
    pub drill: bool,
}

impl Report for RestorePlan {
    fn text(&self, text: &mut Text) {
        text.line(match self.restore {
            RestoreKind::WriteDocument => format!("write the document of {}", self.summary),
            RestoreKind::CreateCluster => format!("create {}", self.summary),
        });
    }
}

impl Report for Restored {
    // Programs have got the outcome of the first machine.
    const HAS_JSON: bool = false;

    fn text(&self, text: &mut Text) {
        Members::new(self.members.clone()).text(text);
        self.apps.text(text);
    }

    fn remarks(&self, text: &mut Text) {
        self.apps.remarks(text);
        if let Some(next_steps) = &self.drill {
            text.note(next_steps);
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.left == 0 { self.apps.exit_status() } else { ExitStatus::PARTIAL }
    }
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: RestoreArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let options = RestoreOptions {
        target: arguments.target,
        key: arguments.key,
        compute_type: arguments.compute_type,
        credentials_file: arguments.credentials_file,
        identity: arguments.identity,
        allow_unverified: arguments.allow_unverified,
        force: arguments.force,
        destroy_old: arguments.destroy_old,
        drill: arguments.drill,
    };
    let style = globals.style();
    let show_machine = Box::new(move |report: &RunReport| print_report(report, style).map(drop));

    let change = plan_restore(globals, options, show_machine, interrupt).await?;
    Ok(Outcome::change(change.plan, async move {
        Ok(match change.perform.await? {
            RestoreOutcome::Restored(restored) => restored.into(),
            RestoreOutcome::NoMachine(status) => Outcome::Ended(status),
        })
    }))
}
