//! `raptor context`

use clap::Subcommand;
use raptor_client::connect::agent::read_contexts;
use raptor_client::connect::contexts::{self, Contexts};
use raptor_client::connect::endpoint::Endpoint;
use raptor_client::error::CommandError;
use raptor_model::display::abridged_list;
use raptor_model::{ClusterId, Genesis, Name};
use serde::Serialize;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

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

pub fn run(globals: &GlobalOptions, command: ContextCommand) -> CommandResult<'_> {
    let mut contexts = read_contexts(globals)?;
    if contexts.forget_gone() && !globals.dry_run {
        contexts.save(&globals.home)?;
    }
    let (plan, done) = match command {
        ContextCommand::Ls => return Ok(contexts.into()),
        ContextCommand::Show { name } => {
            let Some(name) = name.or_else(|| globals.cluster.clone()).or(contexts.current) else {
                return Err(CommandError::user("there is no cluster yet")
                    .with_hint("`raptor spawn` creates one"));
            };
            let context = contexts.contexts.remove(&name).ok_or_else(|| unknown(&name))?;
            let (genesis, connections) = (context.genesis, context.connections);
            let cluster_id = genesis.as_ref().map(Genesis::cluster_id);
            return Ok(ShownContext { name, cluster_id, genesis, connections }.into());
        }
        ContextCommand::Use { name } => {
            if let Some(endpoint) = &globals.connect {
                contexts.remember(&name, None, endpoint);
            }
            if !contexts.contexts.contains_key(&name) {
                return Err(unknown(&name));
            }
            contexts.current = Some(name.clone());
            let done =
                ContextChanged { current: Some(name.clone()), removed: None, is_switched: false };
            (ContextPlan::Use { r#use: name }, done)
        }
        ContextCommand::Rm { name } => {
            check_machines(globals, &contexts, &name)?;
            let before = contexts.current.clone();
            if !contexts.remove(&name) {
                return Err(unknown(&name));
            }
            // This command says which cluster is the current one now.
            if contexts.current.as_ref() == Some(&name) {
                contexts.current = contexts.contexts.keys().next().cloned();
            }
            let (current, is_switched) = (contexts.current.clone(), contexts.current != before);
            let plan =
                ContextPlan::Remove { current: current.clone(), remove: name.clone(), is_switched };
            (plan, ContextChanged { current, removed: Some(name), is_switched })
        }
    };
    Ok(Outcome::change(plan, async move {
        contexts.save(&globals.home)?;
        Ok(done.into())
    }))
}

/// Refuses to forget machines that run on this computer: nothing else leads to them.
fn check_machines(
    globals: &GlobalOptions,
    contexts: &Contexts,
    name: &Name,
) -> Result<(), CommandError> {
    let genesis = contexts.contexts.get(name).and_then(|context| context.genesis.as_ref());
    let count = genesis.map_or(0, |genesis| contexts::count_local_machines(&globals.home, genesis));
    if count == 0 {
        return Ok(());
    }
    let machines = if count == 1 { "machine" } else { "machines" };
    Err(CommandError::user(format!(
        "cluster {name} has {count} {machines} on this computer, and no command would find them any more"
    ))
    .with_local_hint(format!("`raptor destroy --all -c {name}` removes the cluster")))
}

fn unknown(name: &Name) -> CommandError {
    CommandError::user(format!("no cluster named {name} is known here"))
        .with_hint("`raptor context ls` lists the known ones")
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum ContextPlan {
    Use {
        r#use: Name,
    },
    Remove {
        current: Option<Name>,
        remove: Name,
        #[serde(skip)]
        is_switched: bool,
    },
}

impl Report for ContextPlan {
    fn text(&self, text: &mut Text) {
        match self {
            Self::Use { r#use: name } => text.line(format!("use cluster {name}")),
            Self::Remove { current, remove, is_switched } => {
                text.line(format!("forget cluster {remove}"));
                if *is_switched {
                    text.line(format!("{} then", current_text(current.as_ref())));
                }
            }
        }
    }
}

#[derive(Debug, Serialize)]
struct ContextChanged {
    current: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    removed: Option<Name>,
    /// The current cluster was removed.
    #[serde(skip)]
    is_switched: bool,
}

impl Report for ContextChanged {
    fn text(&self, _: &mut Text) {}

    fn remarks(&self, text: &mut Text) {
        if self.is_switched {
            text.note(current_text(self.current.as_ref()));
        }
    }
}

fn current_text(current: Option<&Name>) -> String {
    match current {
        Some(name) => format!("the current cluster is {name}"),
        None => "there is no current cluster".to_owned(),
    }
}

impl Report for Contexts {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Current", "Cluster", "Connections"]);
        for (name, context) in &self.contexts {
            let mark = if self.current.as_ref() == Some(name) { "*" } else { "" };
            let connections = abridged_list(&context.connections, SHOWN);
            table.push([mark.to_owned(), name.to_string(), connections]);
        }
        text.push(table.render());
    }
}

#[derive(Debug, Serialize)]
struct ShownContext {
    name: Name,
    cluster_id: Option<ClusterId>,
    genesis: Option<Genesis>,
    connections: Vec<Endpoint>,
}

impl Report for ShownContext {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        let id = self.cluster_id.map_or_else(|| "id unknown".to_owned(), |id| id.to_string());
        text.line(format!("{} ({id})", self.name));
        for endpoint in &self.connections {
            text.line(format!("  {endpoint}"));
        }
    }
}
