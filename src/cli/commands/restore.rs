//! `raptor restore`: recreates a cluster from a backup.

use std::path::PathBuf;

use clap::Args;
use raptor_client::error::ExitStatus;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::RunReport;
use raptor_client::recovery::restore::{
    RestoreKind, RestoreOptions, RestoreOutcome, RestorePlan, Restored, plan_restore,
};
use raptor_machines::compute::LOCAL_DRIVER;
use raptor_model::SshDestination;
use raptor_model::display::printable;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome, PlanWithRisks};
use crate::cli::output::members::Members;
use crate::cli::output::{Report, ReportText, print_report};

/// Restore a cluster from a backup
///
/// You need the backup and the cluster's recovery key. With `--onto`, raptor installs the cluster on
/// your own servers, and waits until the apps are ready. Otherwise it creates one machine, and the
/// cluster's rules create the others. Apps get their data back from the directory `volumes` beside
/// the backup.
///
/// raptor first looks for machines of the old cluster, and stops if it finds any. The new cluster
/// has its own ID, and never manages the machines of the old cluster.
///
/// To test a backup while the cluster is still running, use `--drill`.
///
/// If this computer can reach the running cluster, raptor lists the apps and settings that differ
/// from the backup, and asks before it replaces them. Without a terminal, pass `--allow-overwrite`.
/// raptor first saves the current state in its home directory. The cluster keeps its keys, and the
/// current values of its secrets.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor restore /mnt/backups --key recovery.key            Restore the latest backup
  raptor restore /mnt/backups --key recovery.key --drill    Test it in a separate cluster

  # Rebuild the cluster and its apps on two empty servers
  raptor restore /mnt/backups --key recovery.key --onto root@203.0.113.20 root@203.0.113.21

  # Show what restoring one specific backup would do
  raptor restore /mnt/backups/default-20261121T180000.000Z.raptor --dry-run

  # Restore from S3
  raptor restore s3://my-backups/raptor?region=eu-central-1 --credentials-file s3.txt")]
#[allow(clippy::struct_excessive_bools)] // Each is a flag of the command line.
pub struct RestoreArguments {
    /// Path or URL of a backup, or of a directory whose latest backup is restored
    pub target: String,

    /// File with the recovery key [default: the key in raptor's home directory]
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// Compute type of the first machine
    /// [default: as in the backup; with `--drill`, `local`, or `docker` on macOS]
    #[arg(long, value_name = "TYPE")]
    pub compute_type: Option<String>,

    /// File that contains the credentials for `TARGET` (must have mode 0600)
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,

    /// Install the new cluster on these existing servers, given as `[USER@]HOST[:PORT]`
    #[arg(long, value_name = "HOST", num_args = 1.., conflicts_with = "compute_type")]
    pub onto: Vec<SshDestination>,

    /// Private SSH key for the servers of `--onto`, and for an `sftp://` target
    #[arg(short, long, value_name = "FILE")]
    pub identity: Option<PathBuf>,

    /// Restore the backup even if raptor cannot verify that a member of the cluster made it
    #[arg(long)]
    pub allow_unverified: bool,

    /// Create a new cluster even if machines of the old cluster still exist.
    ///
    /// The new cluster lacks the changes made since the backup, and leaves the old machines
    /// untouched, unless `--onto` names them. This flag never overwrites a cluster that is running.
    #[arg(long)]
    pub force: bool,

    /// After creating the new cluster, destroy the old machines that the compute types still list
    #[arg(long, requires = "force")]
    pub destroy_old: bool,

    /// Test the backup by restoring it into a separate cluster named `CLUSTER-drill`.
    ///
    /// Rules, hooks and scheduled backups are turned off in that cluster. Each volume is unpacked
    /// into a directory and verified. All services and jobs are stopped, because they would run with
    /// their real secrets.
    #[arg(long, conflicts_with = "force")]
    pub drill: bool,
}

impl Report for RestorePlan {
    fn text(&self, text: &mut ReportText) {
        text.line(match self.restore {
            RestoreKind::WriteDocument => format!("write the document of {}", self.summary),
            RestoreKind::CreateCluster => format!("create {}", self.summary),
        });
        for line in self.differences.iter().chain(&self.servers) {
            text.line(format!("  {line}"));
        }
    }
}

impl Report for Restored {
    // The JSON output is the result of creating the first machine, which has already been printed.
    const HAS_JSON: bool = false;

    fn text(&self, text: &mut ReportText) {
        Members::new(self.members.clone()).text(text);
        self.apps.text(text);
    }

    fn remarks(&self, text: &mut ReportText) {
        self.apps.remarks(text);
        for loss in &self.losses {
            text.stderr_line(format!("warning: {}", printable(loss)));
        }
        if let Some(next_steps) = &self.drill {
            text.note(next_steps);
        } else if self.members.iter().all(|member| member.compute_type == LOCAL_DRIVER) {
            text.note(
                "all members are local, so apps accept connections only from this computer. To serve \
                 visitors, add servers with `raptor slave`, then run `raptor drain` on the local members",
            );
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
        onto: arguments.onto,
        identity: arguments.identity,
        allow_unverified: arguments.allow_unverified,
        force: arguments.force,
        destroy_old: arguments.destroy_old,
        drill: arguments.drill,
    };
    let style = globals.style();
    let show_machine = Box::new(move |report: &RunReport| print_report(report, style).map(drop));

    let change = plan_restore(globals, options, show_machine, interrupt).await?;
    let plan = PlanWithRisks { risks: change.plan.risks.clone(), plan: change.plan };
    Ok(Outcome::change(plan, async move {
        Ok(match change.perform.await? {
            RestoreOutcome::Restored(restored) => restored.into(),
            RestoreOutcome::NoMachine(status) => Outcome::Ended(status),
        })
    }))
}
