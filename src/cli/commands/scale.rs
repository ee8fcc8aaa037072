//! `raptor scale`: changes the number of machines in a rule.

use clap::Args;
use raptor_model::{DEFAULT_RULE, FieldChange, Name};
use serde_json::json;

use crate::cli::commands::config::{ConfigSource, write};
use crate::cli::commands::rule::path;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;

/// Set the number of members
///
/// The cluster creates missing members, removes the newest if there are too many, and replaces dead
/// ones. `raptor scale` sets the minimum and the maximum of the rule `default`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor scale 5
  raptor scale 3 --rule builders
  raptor plan                         what the cluster will do")]
pub struct ScaleArguments {
    /// Number of members
    pub count: u32,

    /// Rule to change [default: default]
    #[arg(long, value_name = "NAME")]
    pub rule: Option<Name>,
}

/// Writes the rule.
///
/// # Errors
/// No agent answers, or the number is above the fleet's limit.
pub async fn run(
    globals: &GlobalOptions,
    arguments: ScaleArguments,
) -> Result<ExitStatus, CliError> {
    // Without a cluster, no member would follow the rule.
    let sources = ConfigSource::of_cluster(globals).await?;
    let name = arguments.rule.unwrap_or_else(|| Name::from_hostname(DEFAULT_RULE));
    let bounds = ["min", "max"]
        .map(|key| FieldChange::Set { path: path(&name).join(key), value: json!(arguments.count) });
    let note = format!("scale {name} to {}", arguments.count);
    write::with(globals, sources, bounds.into(), Some(note)).await?;
    Ok(ExitStatus::DONE)
}
