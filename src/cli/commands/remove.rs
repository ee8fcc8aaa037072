//! `raptor evict`, `destroy` and `prune`: take machines out of the cluster.

use std::time::Duration;

use clap::Args;
use raptor_client::display::parse_duration;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::RunReport;
use raptor_client::machines::departure::{self, Destruction, EvictPlan, Evicted};
use raptor_client::machines::eviction::evicted_text;
use raptor_client::recovery::lockout::{LockoutPlan, lock_out};
use raptor_client::recovery::theft::LockedOut;
use raptor_model::Name;
use raptor_planner::machines::remove::DestroyRequest;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text};

/// Remove a member from the cluster, but keep its machine
///
/// The other members stop accepting it. To destroy the machine, too, use `raptor destroy`.
///
/// Its volumes first move to members that stay. If any data would be lost, the command names it and stops,
/// unless you add --force. --stolen acts at once, and takes no data from the member.
///
/// With --stolen, raptor also revokes tickets and SSH keys, and replaces its own keys and certificates. It offers
/// to remove the members, hooks, modules, artefacts and backup targets that the member added or changed. --yes
/// removes them all; but without --since, it keeps added machines and trusted settings if that member founded the
/// cluster or admitted the member that this command uses. Members that joined with a ticket are never kept.
///
/// The member's other changes, such as deploys, stay in effect. They are listed, and are a
/// problem in `raptor status` until you acknowledge them.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor evict web-1
  raptor evict 7fqk2 --yes
  raptor evict --stolen laptop --since 2d
  raptor evict --stolen laptop --acknowledge")]
pub struct EvictArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,

    /// Evict it even if data cannot be moved; --yes does not imply this
    #[arg(long)]
    pub force: bool,

    /// Lock out whoever has its disk; repeat this if `raptor status` asks for it
    #[arg(long)]
    pub stolen: bool,

    /// How long ago it was stolen at most; what it wrote before counts as yours
    #[arg(long, value_name = "TIME", requires = "stolen", value_parser = parse_duration)]
    pub since: Option<Duration>,

    /// Accept the remaining changes of a stolen member, after you have checked them
    #[arg(long, requires = "stolen")]
    pub acknowledge: bool,
}

impl Report for LockoutPlan {
    fn text(&self, text: &mut Text) {
        text.line(self.lines().join("\n"));
    }
}

impl Report for LockedOut {
    fn text(&self, text: &mut Text) {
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
            text.message(format!(
                "warning: the thief may still have access to the spare host {host}; it is not used until you have \
                 checked it and run `raptor pool add` again"
            ));
        }
        if !self.unacknowledged.is_empty() {
            text.message(
                "warning: the changes left to you are still in effect, and apps that the thief deployed still \
                 run. `raptor config log --all` shows the changes. Correct them, and then repeat this command with \
                 --acknowledge",
            );
        }
        if let Some(path) = &self.recovery_key {
            text.message(format!(
                "keep a private copy of the new recovery key {} elsewhere; older backups need the old key, \
                 which stays beside it",
                path.display()
            ));
        }
        if self.had_root {
            let members: Vec<&str> = self.members.iter().map(Name::as_str).collect();
            text.message(format!(
                "warning: a stolen full member had root on all others ({}); only reinstalling a machine removes \
                 what a thief has left on it",
                members.join(", ")
            ));
        }
        text.message(format!(
            "on your other computers, first run `raptor --connect HOST status` with a remaining member: they \
             may still ask {}",
            self.evicted
        ));
        text.message(
            "`raptor status` lists your own secrets that the thief knows, until you change them",
        );
    }
}

impl Report for EvictPlan {
    fn text(&self, text: &mut Text) {
        text.line(self.lines.join("\n"));
    }
}

impl Report for Evicted {
    fn text(&self, text: &mut Text) {
        text.note(evicted_text(&self.evicted));
    }
}

pub async fn evict(globals: &GlobalOptions, arguments: EvictArguments) -> CommandResult<'_> {
    let EvictArguments { node, force, stolen, since, acknowledge } = arguments;
    if stolen {
        return Ok(lock_out(globals, &node, since, acknowledge).await?.into());
    }
    Ok(departure::evict(globals, node, force).await?.into())
}

/// Remove machines from the cluster and destroy them
///
/// A machine that you added with `raptor slave` is not destroyed. raptor is uninstalled from it over
/// SSH, and what modules installed stays. If SSH does not work, run `raptor clean` on that machine.
/// Its volumes, recovery keys and last copies of snapshots stay there, and the command names them.
///
/// Volumes first move to members that stay. If any data would be lost, the command names it and stops,
/// unless you add --force. --all destroys the data on the machines that raptor created, too. An unreachable
/// virtual machine or cloud server that still exists needs --force, because raptor cannot read its disk.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor destroy web-1 web-2
  raptor destroy --all --yes
  raptor destroy --all --dry-run
  raptor destroy --force web-1    even if it is unreachable, or its data cannot move")]
pub struct DestroyArguments {
    /// Members: names, ids or unique prefixes of ids
    #[arg(value_name = "NODE", required_unless_present = "all", conflicts_with = "all")]
    pub nodes: Vec<String>,

    /// Destroy all machines of the cluster
    #[arg(long)]
    pub all: bool,

    /// Give up data that cannot be moved, and forget machines that cannot be destroyed (they may still cost money)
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
    Ok(match departure::destroy(globals, request, arguments.force, interrupt).await? {
        Destruction::Nothing => RunReport::from(Vec::new()).into(),
        Destruction::Remains(change) => change.into(),
        Destruction::Machines(change) => change.into(),
    })
}

/// Remove failed and departed members, and machines that are not needed any more
///
/// Members that were shut down have ten minutes to return (fleet.replace_stopped_after_ms).
///
/// If a machine may have data that exists nowhere else, the command names it and stops, unless you add --force.
/// An unreachable virtual machine or cloud server that still exists needs --force, because raptor cannot read
/// its disk.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor prune --dry-run
  raptor prune --yes
  raptor prune web-1            at once, even if it may be restarting
  raptor prune --force web-1    even if the other members may be the ones that are cut off")]
pub struct PruneArguments {
    /// Members or machines to remove: names, ids or unique prefixes of ids [default: all that are dead]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,

    /// Also remove members that have data or may return; if they still run, the cluster refuses them then
    #[arg(long)]
    pub force: bool,
}

/// Shows the plan, asks for confirmation, then removes.
pub async fn prune(
    globals: &GlobalOptions,
    arguments: PruneArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let change = departure::prune(globals, arguments.nodes, arguments.force, interrupt).await?;
    Ok(change.map_or(Outcome::ENDED, Outcome::from))
}
