//! `raptor context`

use clap::Subcommand;
use raptor_model::Name;
use serde_json::{Value, json};

use crate::cli::connect::agent::read_contexts;
use crate::cli::connect::{Contexts, local_clusters};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{Table, print, print_json};

/// Endpoints per cluster that `context ls` shows; `context show` prints all.
const SHOWN: usize = 2;

/// Manage the clusters that this user knows, and how to reach them
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor context ls
  raptor context use lab
  raptor context use lab --connect root@10.0.0.7    add an endpoint, tried first
  raptor context rm lab")]
pub enum ContextCommand {
    /// List the clusters
    #[command(after_long_help = "Examples:
  raptor context ls")]
    Ls,
    /// Make this the default cluster
    #[command(after_long_help = "Examples:
  raptor context use lab
  raptor context use lab --connect root@10.0.0.7    add an endpoint, tried first")]
    Use {
        /// Cluster
        name: Name,
    },
    /// Show a cluster and its endpoints
    #[command(after_long_help = "Examples:
  raptor context show
  raptor context show lab -o json")]
    Show {
        /// Cluster [default: the current one]
        name: Option<Name>,
    },
    /// Forget a cluster on other computers; the cluster itself keeps running
    #[command(after_long_help = "Examples:
  raptor context rm lab")]
    Rm {
        /// Cluster
        name: Name,
    },
}

/// Runs one of the commands.
///
/// # Errors
/// The cluster is unknown, or the file cannot be read or written.
pub fn run(globals: &GlobalOptions, command: ContextCommand) -> Result<ExitStatus, CliError> {
    let mut contexts = read_contexts(globals)?;
    if contexts.forget_gone() && !globals.dry_run {
        contexts.save(&globals.home)?;
    }
    match command {
        ContextCommand::Ls => list(globals, &contexts)?,
        ContextCommand::Show { name } => {
            let name = name.or_else(|| globals.cluster.clone()).or(contexts.current.clone());
            let Some(name) = name else {
                return Err(CliError::user("there is no cluster yet")
                    .with_hint("`raptor spawn` creates one"));
            };
            show(globals, &contexts, &name)?;
        }
        ContextCommand::Use { name } => {
            if let Some(endpoint) = &globals.connect {
                contexts.remember(&name, None, endpoint);
            }
            if !contexts.contexts.contains_key(&name) {
                return Err(unknown(&name));
            }
            contexts.current = Some(name.clone());
            if globals.dry_run {
                let plan = json!({ "use": name });
                globals.print_plan(&format!("use cluster {name}\n"), &plan)?;
            } else {
                save(globals, &contexts, &json!({ "current": name }))?;
            }
        }
        ContextCommand::Rm { name } => {
            check_machines(globals, &contexts, &name)?;
            let before = contexts.current.clone();
            if !contexts.remove(&name) {
                return Err(unknown(&name));
            }
            let next = contexts.current.as_ref();
            let switch = match next {
                _ if before.as_ref() == next => None,
                Some(next) => Some(format!("the current cluster is {next} then")),
                None => Some("there is no current cluster then".to_owned()),
            };
            if globals.dry_run {
                let lines = [Some(format!("forget cluster {name}")), switch];
                let text: String = lines.into_iter().flatten().map(|line| line + "\n").collect();
                globals.print_plan(&text, &json!({ "remove": name, "current": next }))?;
            } else {
                save(globals, &contexts, &json!({ "removed": name, "current": next }))?;
                if let Some(switch) = switch {
                    globals.note(switch.trim_end_matches(" then"));
                }
            }
        }
    }
    Ok(ExitStatus::DONE)
}

/// Refuses to forget machines that run on this computer: nothing else leads to them.
fn check_machines(
    globals: &GlobalOptions,
    contexts: &Contexts,
    name: &Name,
) -> Result<(), CliError> {
    let genesis = contexts.contexts.get(name).and_then(|context| context.genesis.as_ref());
    let count = genesis.map_or(0, |genesis| local_clusters::machines(&globals.home, genesis));
    if count == 0 {
        return Ok(());
    }
    let machines = if count == 1 { "machine" } else { "machines" };
    Err(CliError::user(format!(
        "cluster {name} has {count} {machines} on this computer, and no command would find them any more"
    ))
    .with_local_hint(format!("`raptor destroy --all -c {name}` removes the cluster")))
}

fn unknown(name: &Name) -> CliError {
    CliError::user(format!("no cluster named {name} is known here"))
        .with_hint("`raptor context ls` lists the known ones")
}

fn save(globals: &GlobalOptions, contexts: &Contexts, done: &Value) -> Result<(), CliError> {
    contexts.save(&globals.home)?;
    if globals.format.is_json() { print_json(done) } else { Ok(()) }
}

fn list(globals: &GlobalOptions, contexts: &Contexts) -> Result<(), CliError> {
    if globals.format.is_json() {
        return print_json(contexts);
    }
    let mut table = Table::new(["Current", "Cluster", "Connections"]);
    for (name, context) in &contexts.contexts {
        let mark = if contexts.current.as_ref() == Some(name) { "*" } else { "" };
        let ways: Vec<String> = context.connections.iter().map(ToString::to_string).collect();
        let more = match ways.len().saturating_sub(SHOWN) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let shown = ways.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
        table.push([mark.to_owned(), name.to_string(), format!("{shown}{more}")]);
    }
    print(&table.render())
}

fn show(globals: &GlobalOptions, contexts: &Contexts, name: &Name) -> Result<(), CliError> {
    let context = contexts.contexts.get(name).ok_or_else(|| unknown(name))?;
    let id = context.genesis.as_ref().map(raptor_model::Genesis::cluster_id);
    if globals.format.is_json() {
        return print_json(&json!({
            "name": name,
            "cluster_id": id,
            "genesis": context.genesis,
            "connections": context.connections,
        }));
    }
    let id = id.map_or_else(|| "id unknown".to_owned(), |id| id.to_string());
    let ways: String = context
        .connections
        .iter()
        .flat_map(|way| ["  ".to_owned(), way.to_string(), "\n".to_owned()])
        .collect();
    print(&format!("{name} ({id})\n{ways}"))
}
