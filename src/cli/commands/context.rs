//! `raptor context`: manages the list of known clusters and their endpoints.

use clap::Subcommand;
use raptor_client::connect::contexts::Contexts;
use raptor_client::connect::known_clusters::{
    self, ClusterListChange, ContextChanged, ShownContext,
};
use raptor_model::Name;
use raptor_model::display::abridged_list;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText, Table};

/// How many endpoints `context ls` shows for each cluster. `context show` prints all of them.
const ENDPOINTS_SHOWN: usize = 2;

/// Switch between clusters
///
/// A context stores a cluster's name and the endpoints through which raptor connects to it.
/// Commands use the current context, unless you pass `--cluster` or `--connect`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor context ls         List the known clusters
  raptor context use lab    Make `lab` the current cluster
  raptor context rm lab     Forget the cluster `lab`")]
pub enum ContextCommand {
    /// List the known clusters
    #[command(after_long_help = "Examples:
  raptor context ls")]
    Ls,
    /// Set the current cluster
    #[command(after_long_help = "Examples:
  raptor context use lab                            Make `lab` the current cluster
  raptor context use lab --connect root@10.0.0.7    Also add an endpoint, which is tried first")]
    Use {
        /// Name of the cluster
        name: Name,
    },
    /// Show a cluster and its endpoints
    #[command(after_long_help = "Examples:
  raptor context show
  raptor context show lab -o json")]
    Show {
        /// Name of the cluster [default: the current cluster]
        name: Option<Name>,
    },
    /// Forget a remote cluster, without stopping it
    #[command(after_long_help = "Examples:
  raptor context rm lab")]
    Rm {
        /// Name of the cluster
        name: Name,
    },
}

pub fn run(globals: &GlobalOptions, command: ContextCommand) -> CommandResult<'_> {
    Ok(match command {
        ContextCommand::Ls => known_clusters::list(globals)?.into(),
        ContextCommand::Show { name } => known_clusters::show(globals, name)?.into(),
        ContextCommand::Use { name } => known_clusters::select(globals, name)?.into(),
        ContextCommand::Rm { name } => known_clusters::forget(globals, name)?.into(),
    })
}

impl Report for ClusterListChange {
    fn text(&self, text: &mut ReportText) {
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

impl Report for ContextChanged {
    fn text(&self, _: &mut ReportText) {}

    fn remarks(&self, text: &mut ReportText) {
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
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Current", "Cluster", "Connections"]);
        for (name, context) in &self.contexts {
            let mark = if self.current.as_ref() == Some(name) { "*" } else { "" };
            let connections = abridged_list(&context.connections, ENDPOINTS_SHOWN);
            table.push([mark.to_owned(), name.to_string(), connections]);
        }
        text.push(table.render());
    }
}

impl Report for ShownContext {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        let id = self.cluster_id.map_or_else(|| "id unknown".to_owned(), |id| id.to_string());
        text.line(format!("{} ({id})", self.name));
        for endpoint in &self.connections {
            text.line(format!("  {endpoint}"));
        }
    }
}
