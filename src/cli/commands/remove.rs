//! `raptor evict`, `destroy` and `prune`: take machines out of the cluster.

use std::time::Duration;

use clap::Args;
use raptor_client::confirm::confirm;
use raptor_client::connect::agent;
use raptor_client::connect::reconnect_members::warn_if_cut_off;
use raptor_client::display::parse_duration;
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::interrupt::Interrupt;
use raptor_client::machines;
use raptor_client::machines::compute_types::destroy_leftovers;
use raptor_client::machines::evacuation::{Evacuation, current_orphans};
use raptor_client::machines::eviction::{Eviction, evicted_text};
use raptor_client::machines::removal::{self, Removal};
use raptor_client::recovery::theft::review::Finding;
use raptor_client::recovery::theft::{LockedOut, Lockout};
use raptor_client::volumes::with_lost_data;
use raptor_model::Name;
use raptor_planner::machines::remove::DestroyRequest;
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text, print_message};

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

#[derive(Debug, Serialize)]
struct LockoutPlan {
    cluster: Name,
    evict: Name,
    /// What it wrote, and whom it admitted.
    findings: Vec<Finding>,
    /// The data of services on that member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    data: Vec<String>,
    #[serde(skip)]
    is_worker: bool,
    /// True if the member has already been evicted as stolen.
    #[serde(skip)]
    is_repeated: bool,
    acknowledge: bool,
}

impl Report for LockoutPlan {
    fn text(&self, text: &mut Text) {
        text.line(self.lines().join("\n"));
    }
}

impl LockoutPlan {
    fn lines(&self) -> Vec<String> {
        let keys = if self.is_worker {
            "the certificates that it has"
        } else {
            "raptor's keys and certificates"
        };
        let first = if self.acknowledge {
            format!("acknowledge the listed changes of {}, which stay in effect", self.evict)
        } else if self.is_repeated {
            format!("finish locking out {}, and replace {keys} if that is still needed", self.evict)
        } else {
            let eviction =
                format!("evict {} from {} as stolen, and replace {keys}", self.evict, self.cluster);
            with_lost_data(eviction, &self.data)
        };
        let offers = self.findings.iter().map(|finding| format!("  {}", finding.describe()));
        std::iter::once(first).chain(offers).collect()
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
                 run. `raptor config log` shows the changes. Correct them, and then repeat this command with \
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

async fn lock_out<'g>(
    globals: &'g GlobalOptions,
    node: &str,
    since: Option<Duration>,
    acknowledge: bool,
) -> CommandResult<'g> {
    let lockout = Lockout::prepare(globals, node, since, acknowledge).await?;
    let plan = LockoutPlan {
        cluster: lockout.connection().status.cluster.clone(),
        evict: lockout.member.name.clone(),
        findings: lockout.findings(),
        data: lockout.data(),
        is_worker: lockout.member.role.is_worker(),
        is_repeated: lockout.member.stolen,
        acknowledge,
    };
    let lines = plan.lines();
    Ok(Outcome::change(plan, async move {
        warn_if_cut_off(globals, lockout.connection());
        for offer in &lines[1..] {
            globals.remark(offer);
        }
        if lockout.has_done_owners_work() && !acknowledge && lines.len() > 1 {
            globals.note(
                "this member founded the cluster or admitted the member that this command uses, so --yes keeps \
                 added machines and trusted settings; with `--since TIME`, it removes those added after the theft",
            );
        }
        confirm(globals, &lines[0]).await?;
        let client = lockout.connection().client.clone();
        let locked_out = Box::pin(lockout.perform()).await?;
        // The report must not be lost over a hint that `raptor status` gives as well.
        for orphan in current_orphans(&client).await.iter().flatten() {
            globals.note(&orphan.to_string());
        }
        Ok(locked_out.into())
    }))
}

#[derive(Debug, Serialize)]
struct EvictPlan {
    cluster: Name,
    evict: String,
    #[serde(flatten)]
    evacuation: Evacuation,
    #[serde(skip)]
    lines: Vec<String>,
}

impl Report for EvictPlan {
    fn text(&self, text: &mut Text) {
        text.line(self.lines.join("\n"));
    }
}

#[derive(Debug, Serialize)]
struct Evicted {
    evicted: String,
}

impl Report for Evicted {
    fn text(&self, text: &mut Text) {
        text.note(evicted_text(&self.evicted));
    }
}

pub async fn evict(globals: &GlobalOptions, arguments: EvictArguments) -> CommandResult<'_> {
    let node = arguments.node;
    if arguments.stolen {
        return lock_out(globals, &node, arguments.since, arguments.acknowledge).await;
    }
    let connection = agent::open(globals).await?;
    // Check the name before asking for confirmation.
    let eviction = Eviction::prepare(globals, &connection, &node, arguments.force).await?;
    let cluster = connection.status.cluster.clone();
    let question = eviction.evacuation.question(format!("evict {node} from {cluster}"));
    let lines = eviction.lines(&cluster);
    let plan =
        EvictPlan { cluster, evict: node.clone(), evacuation: eviction.evacuation.clone(), lines };
    Ok(Outcome::change(plan, async move {
        warn_if_cut_off(globals, &connection);
        eviction.evacuation.check()?;
        if !globals.yes {
            for line in eviction.evacuation.lines() {
                print_message(&line);
            }
        }
        confirm(globals, &question).await?;

        for orphan in eviction.perform(globals, &connection).await? {
            globals.note(&orphan.to_string());
        }
        Ok(Evicted { evicted: node }.into())
    }))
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
    let (is_all, force) = (arguments.all, arguments.force);
    // An earlier `destroy --all` may have been interrupted: remove what it left.
    let clear_remains = async move |error: CommandError| {
        if is_all && error.kind() == ErrorKind::Remote {
            return removal::uninstall_remains(globals, error, force).await;
        }
        Err(error)
    };
    // With --force, a driver that fails must not keep the cluster from being forgotten.
    let is_nothing_left = async || match removal::is_nothing_left(globals).await {
        Err(_) if force => Ok(false),
        answer => answer,
    };
    let request = if is_all { DestroyRequest::All } else { DestroyRequest::Named(arguments.nodes) };
    let (removal, plan) = match Removal::destroy(globals, &request, force).await {
        Ok(planned) => planned,
        Err(_) if is_all && is_nothing_left().await? => {
            let name = globals.cluster.as_ref().map(|name| format!(" {name}")).unwrap_or_default();
            globals.remark(&format!("there is no cluster{name}, so there is nothing to destroy"));
            return Ok(machines::RunReport::from(Vec::new()).into());
        }
        Err(error) => return clear_remains(error).await.map(Outcome::from),
    };
    Ok(Outcome::change(removal.report(&plan), async move {
        match removal.perform(globals, &plan, interrupt).await {
            Ok(report) => Ok(report.into()),
            Err(error) => clear_remains(error).await.map(Outcome::from),
        }
    }))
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
    let left = destroy_leftovers(globals, globals.ui.progress(), interrupt.clone()).await?;
    if left > 0 {
        let done = if globals.dry_run { "would destroy" } else { "destroyed" };
        globals.note(&format!("{done} {left} machines that interrupted image builds left behind"));
        if agent::read_contexts(globals)?.contexts.is_empty() {
            return Ok(Outcome::ENDED);
        }
    }
    let (removal, plan) = Removal::prune(globals, arguments.nodes, arguments.force).await?;
    Ok(Outcome::change(removal.report(&plan), async move {
        Ok(removal.perform(globals, &plan, interrupt).await?.into())
    }))
}
