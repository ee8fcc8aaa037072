//! `raptor pool`: the spare hosts that the cluster may take over.

mod add;

use std::collections::BTreeSet;

use clap::Subcommand;
use raptor_api::fleet::{ChangePoolKey, SpareReports, VisitPurpose};
use raptor_client::connect::agent;
use raptor_client::error::CommandError;
use raptor_client::machines::pool::{Pool, REMOVE_KEY_BY_HAND, host_path};
use raptor_client::machines::{MachineResult, RunReport, TextPlan};
use raptor_machines::ssh::resolved_destination;
use raptor_model::pool::{MacAddress, SpareState, spare_host_name};
use raptor_model::{Name, SshDestination};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

const NOT_VISITED: &str = "no member could try to log in";

/// Manage spare hosts, which rules may take over
///
/// A spare host runs nothing of raptor until a rule needs a machine, or until you run `raptor spawn
/// --compute-type pool`. Any full member that reaches the host then takes it over, without your computer.
/// `raptor destroy` returns it to the pool.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor pool add root@10.0.0.8 admin@old-desktop
  raptor pool ls
  raptor pool rm 10.0.0.8")]
pub enum PoolCommand {
    Add(Box<add::AddArguments>),
    /// List the spare hosts, and check now which are free
    #[command(after_long_help = "Examples:
  raptor pool ls
  raptor pool ls -o json")]
    Ls,
    /// Remove spare hosts, and take the pool's SSH key away from them
    #[command(after_long_help = "Examples:
  raptor pool rm 10.0.0.8")]
    Rm {
        /// Spare hosts: [USER@]HOST[:PORT]
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<SshDestination>,

        /// Forget a host even if the key cannot be removed from it
        #[arg(long)]
        force: bool,
    },
    /// Print the pool's public SSH key, for the image of a future host
    #[command(after_long_help = "Examples:
  raptor pool key >> image/root/.ssh/authorized_keys")]
    Key,
}

pub async fn run(globals: &GlobalOptions, command: PoolCommand) -> CommandResult<'_> {
    let mut pool = Pool::read(globals, &agent::open(globals).await?.client).await?;
    match command {
        PoolCommand::Add(arguments) => add::run(globals, pool, *arguments).await,
        PoolCommand::Ls => {
            let reports = pool.visit(pool.hosts_without_member(), VisitPurpose::Check).await?;
            Ok(rows(&pool, reports).into())
        }
        PoolCommand::Rm { hosts, force } => remove(globals, pool, hosts, force).await,
        PoolCommand::Key => {
            if let Some(public_key) = pool.public_key.take() {
                return Ok(PublicKey { public_key }.into());
            }
            let plan = TextPlan { steps: vec!["create the pool's SSH key".to_owned()] };
            Ok(Outcome::change(plan, async move {
                Ok(PublicKey { public_key: pool.change_key(&ChangePoolKey::Create).await? }.into())
            }))
        }
    }
}

#[derive(Debug, Serialize)]
struct PublicKey {
    public_key: String,
}

impl Report for PublicKey {
    fn text(&self, text: &mut Text) {
        text.line(&self.public_key);
    }
}

#[derive(Debug, Serialize)]
struct SpareRow {
    host: String,
    destination: SshDestination,
    state: SpareState,
    machine: Option<Name>,
    wake: Option<MacAddress>,
    detail: String,
}

fn rows(pool: &Pool<'_>, mut reports: SpareReports) -> Vec<SpareRow> {
    let mut rows = Vec::new();
    for (name, host) in &pool.hosts {
        let machine = pool.machine_on(name).map(|machine| machine.name.clone());
        let (state, detail) = match reports.remove(name) {
            Some(report) => (report.state, report.detail),
            None if host.quarantined => (SpareState::Quarantined, String::new()),
            None if pool.has_member(name) => (SpareState::Claimed, String::new()),
            None => (SpareState::Unknown, NOT_VISITED.to_owned()),
        };
        rows.push(SpareRow {
            host: name.clone(),
            destination: host.destination.clone(),
            state,
            machine,
            wake: host.wake,
            detail,
        });
    }
    rows
}

impl Report for Vec<SpareRow> {
    fn text(&self, text: &mut Text) {
        if self.is_empty() {
            text.note("there are no spare hosts; `raptor pool add USER@HOST` adds one");
            return;
        }

        let mut table = Table::new(["Host", "State", "Machine", "Wake", "Detail"]);
        for row in self {
            table.push([
                row.destination.to_string(),
                row.state.to_string(),
                row.machine.as_ref().map(Name::to_string).unwrap_or_default(),
                row.wake.map(String::from).unwrap_or_default(),
                row.detail.clone(),
            ]);
        }
        text.push(table.render());
    }
}

async fn remove<'g>(
    globals: &'g GlobalOptions,
    pool: Pool<'g>,
    hosts: Vec<SshDestination>,
    force: bool,
) -> CommandResult<'g> {
    let mut names = BTreeSet::new();
    for destination in hosts {
        let name = listed_name(globals, &pool, destination).await?;
        if let Some(machine) = pool.machine_on(&name) {
            let error = CommandError::user(format!("{name} is in use as {}", machine.name));
            return Err(error.with_hint(format!(
                "lower the rule that needs it; then `raptor destroy {}` returns it to the pool",
                machine.name
            )));
        }
        names.insert(name);
    }

    let steps = names
        .iter()
        .map(|name| format!("remove the pool's SSH key from {name}, and forget the host"));
    Ok(Outcome::change(TextPlan { steps: steps.collect() }, async move {
        let mut reports = pool.visit(names.clone(), VisitPurpose::RemoveKey).await?;
        let mut results = Vec::new();
        for name in names {
            let failure = match reports.remove(&name) {
                Some(report) if report.state.was_inspected() => None,
                Some(report) => Some(report.detail),
                None => Some(NOT_VISITED.to_owned()),
            };

            let mut result = MachineResult { machine: name.clone(), ..MachineResult::default() };
            if failure.is_some() && !force {
                "remove the pool's SSH key".clone_into(&mut result.step);
                result.error = failure;
                result.hint = Some(
                    "switch the host on and try again, or add --force to forget it".to_owned(),
                );
            } else {
                pool.write(
                    &format!("removed the spare host {name}"),
                    vec![(host_path(&name), None)],
                )
                .await?;
                "removed from the pool".clone_into(&mut result.step);
                globals.remark(&format!("{name}: {}", result.step));
                result.details.extend(failure.map(|why| {
                    format!("it may still accept the pool's key ({why}); {REMOVE_KEY_BY_HAND}")
                }));
            }
            results.push(result);
        }
        Ok(RunReport::from(results).into())
    }))
}

/// The name under which the pool lists `destination`, which may be an alias in this user's `ssh_config`.
async fn listed_name(
    globals: &GlobalOptions,
    pool: &Pool<'_>,
    destination: SshDestination,
) -> Result<String, CommandError> {
    let given = spare_host_name(&destination);
    let resolved =
        spare_host_name(&resolved_destination(&add::own_login(globals, destination)?).await);
    let listed = [&given, &resolved].into_iter().find(|name| pool.hosts.contains_key(*name));
    listed.cloned().ok_or_else(|| {
        CommandError::unknown(
            "spare host",
            &given,
            pool.hosts.keys().map(String::as_str),
            "`raptor pool ls` lists them",
        )
    })
}

#[derive(Debug, Serialize)]
struct Rotated {
    /// The hosts that do not have the new key yet.
    pending: BTreeSet<String>,
}

impl Report for Rotated {
    fn text(&self, text: &mut Text) {
        if self.pending.is_empty() {
            text.note("all spare hosts have the new key, and the old key is removed");
        }
        text.note("earlier backups do not have the new key; `raptor backup` makes a new one");
        for host in &self.pending {
            text.message(format!(
                "warning: {host} keeps the old key until a member can log in to it"
            ));
        }
    }
}

/// `raptor secret rotate pool-ssh`.
pub(super) fn rotate_key(mut pool: Pool<'_>) -> Outcome<'_> {
    let steps = pool.hosts.keys().map(|name| format!("replace the pool's SSH key on {name}"));
    Outcome::change(TextPlan { steps: steps.collect() }, async move {
        Ok(Rotated { pending: pool.rotate_key().await? }.into())
    })
}
