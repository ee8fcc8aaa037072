//! `raptor evict`, `raptor destroy` and `raptor prune`, which remove machines from the cluster.

use std::time::Duration;

use clap::Args;
use raptor_client::display::parse_duration;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::RunReport;
use raptor_client::machines::departure::{self, DestroyWork, EvictPlan, Evicted};
use raptor_client::machines::eviction::evicted_text;
use raptor_client::recovery::lockout::{LockoutPlan, plan_lockout};
use raptor_client::recovery::theft::LockedOut;
use raptor_model::Name;
use raptor_planner::machines::remove::DestroyRequest;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText};

/// Remove a member from the cluster, but keep its machine
///
/// raptor first moves the member's volumes to the remaining members, which then stop accepting its
/// connections. If any data would be lost, the command lists that data and stops, unless you pass
/// `--force`. To delete the machine too, use `raptor destroy`.
///
/// If the machine was stolen or compromised, pass `--stolen`. raptor then evicts the member
/// immediately and takes no data from it. It also revokes tickets and SSH keys, and replaces its
/// own keys and certificates.
///
/// With `--stolen`, raptor offers to remove the members, hooks, modules, artefacts and backup
/// targets that the stolen member added or changed. `--yes` removes all of them, with one
/// exception. If you omit `--since`, and the stolen member founded the cluster or admitted the
/// member that you are connected to, raptor keeps the machines that it added and the settings that
/// you trusted. Members that joined with a ticket are never kept.
///
/// The stolen member's other changes, such as deploys, stay in effect. The command lists them, and
/// `raptor status` reports a problem until you accept them with `--acknowledge`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor evict web-1                            Evict a member by name
  raptor evict 7fqk2 --yes                      Evict by ID prefix, without confirmation
  raptor evict --stolen laptop --since 2d       Lock out a machine stolen in the last two days
  raptor evict --stolen laptop --acknowledge    Accept its remaining changes after a review")]
pub struct EvictArguments {
    /// Name, ID or unique ID prefix of the member
    pub node: String,

    /// Evict the member even if its data cannot be moved (`--yes` does not imply this)
    #[arg(long)]
    pub force: bool,

    /// Treat the machine as stolen, and lock out anyone who has its disk.
    ///
    /// Repeat the command if `raptor status` asks you to.
    #[arg(long)]
    pub stolen: bool,

    /// Longest time ago that the theft could have happened, such as `2d` (earlier changes are
    /// trusted)
    #[arg(long, value_name = "TIME", requires = "stolen", value_parser = parse_duration)]
    pub since: Option<Duration>,

    /// Accept the stolen member's remaining changes, after you have reviewed them
    #[arg(long, requires = "stolen")]
    pub acknowledge: bool,
}

impl Report for LockoutPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(self.lines().join("\n"));
    }
}

impl Report for LockedOut {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{} is evicted as stolen", self.evicted));
        for (label, items) in [
            ("done", &self.removed),
            ("revoked or replaced", &self.replaced),
            ("left to you", &self.unacknowledged),
            ("acknowledged", &self.acknowledged),
        ] {
            for item in items {
                text.line(format!("  {label}: {item}"));
            }
        }
        for host in &self.quarantined {
            text.stderr_line(format!(
                "warning: the thief may still have access to the spare host {host}; it is not used until you have \
                 checked it and run `raptor pool add` again"
            ));
        }
        if !self.unacknowledged.is_empty() {
            text.stderr_line(
                "warning: the changes left to you are still in effect, and apps that the thief deployed still \
                 run. `raptor config log --all` shows the changes. Correct them, and then repeat this command with \
                 --acknowledge",
            );
        }
        if let Some(path) = &self.recovery_key {
            text.stderr_line(format!(
                "keep a private copy of the new recovery key {} elsewhere; older backups need the old \
                 key, which stays in the same directory",
                path.display()
            ));
        }
        if self.had_root {
            let members: Vec<&str> = self.members.iter().map(Name::as_str).collect();
            text.stderr_line(format!(
                "warning: a stolen full member had root access to all other members ({}); only \
                 reinstalling a machine removes what a thief has left on it",
                members.join(", ")
            ));
        }
        text.stderr_line(format!(
            "on your other computers, first run `raptor --connect HOST status` with a remaining member as \
             HOST: otherwise they may still connect to {}",
            self.evicted
        ));
        text.stderr_line(
            "`raptor status` lists your own secrets that the thief knows, until you change them",
        );
    }
}

impl Report for EvictPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(self.lines.join("\n"));
    }
}

impl Report for Evicted {
    fn text(&self, text: &mut ReportText) {
        text.note(evicted_text(&self.evicted));
    }
}

pub async fn evict(globals: &GlobalOptions, arguments: EvictArguments) -> CommandResult<'_> {
    let EvictArguments { node, force, stolen, since, acknowledge } = arguments;
    if stolen {
        return Ok(plan_lockout(globals, &node, since, acknowledge).await?.into());
    }
    Ok(departure::plan_member_eviction(globals, node, force).await?.into())
}

/// Remove machines from the cluster and destroy them
///
/// raptor first moves the volumes to the remaining members. If any data would be lost, the command
/// lists that data and stops, unless you pass `--force`. You also need `--force` for an unreachable
/// virtual machine or cloud server that still exists, because raptor cannot check its disk for
/// data. `--all` makes no such checks, and deletes all data on the machines that raptor created.
///
/// A machine that you added with `raptor slave` is not deleted. Instead, raptor uninstalls itself
/// over SSH. If SSH does not work, run `raptor clean` on that machine. The machine keeps the
/// software that modules installed. It also keeps its volumes, its recovery keys and any last
/// copies of snapshots, which the command lists.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor destroy web-1 web-2        Destroy two machines
  raptor destroy --force web-1      Destroy a machine even if its data would be lost
  raptor destroy --all --dry-run    Show what deleting the cluster would do
  raptor destroy --all --yes        Delete the whole cluster without confirmation")]
pub struct DestroyArguments {
    /// Names, IDs or unique ID prefixes of the members to destroy
    #[arg(value_name = "NODE", required_unless_present = "all", conflicts_with = "all")]
    pub nodes: Vec<String>,

    /// Destroy the whole cluster, including all data on the machines that raptor created
    #[arg(long)]
    pub all: bool,

    /// Continue even if data would be lost, or if a machine cannot be destroyed (it may then still
    /// cost money)
    #[arg(long)]
    pub force: bool,
}

pub async fn destroy(
    globals: &GlobalOptions,
    arguments: DestroyArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let request =
        if arguments.all { DestroyRequest::All } else { DestroyRequest::Named(arguments.nodes) };
    Ok(
        match departure::plan_machine_destruction(globals, request, arguments.force, interrupt)
            .await?
        {
            DestroyWork::Nothing => RunReport::from(Vec::new()).into(),
            DestroyWork::Remains(change) => change.into(),
            DestroyWork::Machines(change) => change.into(),
        },
    )
}

/// Remove dead members and leftover machines
///
/// This command removes members that have failed or left, and machines that are no longer needed. A
/// member that shut down cleanly gets ten minutes to return. The setting
/// `fleet.replace_stopped_after_ms` changes that time.
///
/// If a machine may have the only copy of some data, the command lists that data and stops, unless
/// you pass `--force`. You also need `--force` for an unreachable virtual machine or cloud server
/// that still exists, because raptor cannot check its disk for data.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor prune --dry-run        List what would be removed
  raptor prune --yes            Remove all dead members without confirmation
  raptor prune web-1            Remove web-1 now, even if it may only be rebooting
  raptor prune --force web-1    Remove web-1 even if it may be behind a network partition")]
pub struct PruneArguments {
    /// Names, IDs or unique ID prefixes of the members or machines to remove
    /// [default: all that are dead]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,

    /// Also remove members that have data or may return.
    ///
    /// If such a member is still running, the cluster rejects it from then on.
    #[arg(long)]
    pub force: bool,
}

/// Runs `raptor prune`, which removes dead members and unneeded machines. Returns the planned
/// change, which asks for confirmation when it is performed.
pub async fn prune(
    globals: &GlobalOptions,
    arguments: PruneArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let change = departure::prune(globals, arguments.nodes, arguments.force, interrupt).await?;
    Ok(change.map_or(Outcome::ENDED, Outcome::from))
}
