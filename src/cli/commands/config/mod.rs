//! `raptor config`

use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_agent::configuration_problems;
use raptor_machines::config::jsonc::inexact;
use raptor_model::{FieldChange, FieldPath, Json};
use serde_json::{Value, json};

use crate::cli::configuration::{self, DOCUMENT_KEY, ShownLayer};
use crate::cli::connect::{Connection, agent};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::input_file::InputFile;
use crate::cli::output::print_json;

mod diff;
mod edit;
mod history;
pub(super) mod write;

/// Read and change the cluster's configuration
///
/// The configuration has layers. From weakest to strongest: bundled modules, installed modules,
/// mutable_config.json, the replicated document. Changes are written to the document, or to
/// mutable_config.json if there is no cluster yet. A new cluster copies them from there.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor config show
  raptor config get default_compute_type
  raptor config set default_compute_type '\"docker\"'
  raptor config set mesh '{\"rings\": 4}' --note 'more links'
  raptor config unset mesh.rings
  raptor config edit
  raptor config apply site.json --dry-run
  raptor config log
  raptor config revert 3f9ac1")]
pub enum ConfigCommand {
    /// Print the whole configuration as JSON
    #[command(after_long_help = "Examples:
  raptor config show
  raptor config show --layer document")]
    Show(LayerArguments),
    /// Print the value at a path as JSON
    #[command(after_long_help = "Examples:
  raptor config get default_compute_type
  raptor config get mesh")]
    Get {
        /// Path: `a.b.c` or `/a/b/c`
        path: FieldPath,
        /// The layer to read.
        #[command(flatten)]
        layer: LayerArguments,
    },
    /// Set the value at a path
    #[command(after_long_help = "Examples:
  raptor config set default_compute_type '\"docker\"'
  raptor config set mesh '{\"rings\": 4}' --note 'more links'")]
    Set {
        /// Path: `a.b.c` or `/a/b/c`
        path: FieldPath,
        /// JSON value; a string needs its quotes
        #[arg(value_name = "JSON", allow_hyphen_values = true)]
        value: String,
        /// The note for the log.
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Remove the value at a path
    #[command(after_long_help = "Examples:
  raptor config unset mesh.rings")]
    Unset {
        /// Path: `a.b.c` or `/a/b/c`
        path: FieldPath,
        /// The note for the log.
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Edit the configuration with $VISUAL or $EDITOR
    #[command(after_long_help = "Examples:
  EDITOR=nano raptor config edit")]
    Edit(NoteArguments),
    /// Merge a JSON file into the configuration; null deletes a value
    #[command(after_long_help = "Examples:
  raptor config apply site.json --dry-run
  raptor config apply site.json")]
    Apply {
        /// JSON file; `-` for standard input
        file: PathBuf,
        /// The note for the log.
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Print your own settings as a mutable_config.json, for `raptor config apply`
    #[command(after_long_help = "Examples:
  raptor config export > site.json")]
    Export,
    /// List the changes, newest first: id, time, author, note and paths
    ///
    /// Every member keeps its own list, for at most 30 days.
    #[command(after_long_help = "Examples:
  raptor config log
  raptor config log --limit 5")]
    Log {
        /// Number of changes to show
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: u32,
    },
    /// Show the values before and after one change
    #[command(after_long_help = "Examples:
  raptor config diff                 the last change
  raptor config diff 3f9ac1")]
    Diff {
        /// Id of the change in `raptor config log`, or its first characters [default: the last change]
        id: Option<String>,
    },
    /// Undo one change: restore the values that it replaced
    #[command(after_long_help = "Examples:
  raptor config revert 3f9ac1 --dry-run
  raptor config revert 3f9ac1")]
    Revert {
        /// Id of the change in `raptor config log`, or its first characters
        id: String,
        /// The note for the log.
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Check a file without applying it
    #[command(after_long_help = "Examples:
  raptor config check
  raptor config check site.json")]
    Check {
        /// JSON file; `-` for standard input [default: mutable_config.json]
        file: Option<PathBuf>,
    },
    /// Print the JSON Schema of the configuration
    #[command(after_long_help = "Examples:
  raptor config schema > schema.json")]
    Schema,
}

/// The layer to read.
#[derive(Debug, Args)]
pub struct LayerArguments {
    /// All layers merged (default)
    #[arg(long, conflicts_with = "layer")]
    effective: bool,

    /// Only this layer
    #[arg(long, value_enum, value_name = "LAYER")]
    layer: Option<ShownLayer>,
}

/// The note for the log.
#[derive(Debug, Args)]
pub struct NoteArguments {
    /// Reason for the change, kept in the log
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
}

/// Runs one of the commands.
///
/// # Errors
/// The configuration is invalid, or the agent refuses.
pub async fn run(globals: &GlobalOptions, command: ConfigCommand) -> Result<ExitStatus, CliError> {
    match command {
        ConfigCommand::Show(layer) => print_json(&read(globals, &layer).await?)?,
        ConfigCommand::Get { path, layer } => {
            let tree = read(globals, &layer).await?;
            let value = path.find(&tree).ok_or_else(|| {
                CliError::user(format!("nothing is set at {path}"))
                    .with_hint("`raptor config show` prints all values")
            })?;
            print_json(value)?;
        }
        ConfigCommand::Set { path, value, note } => {
            let change = set(path, &value)?;
            write::run(globals, vec![change], note.note).await?;
        }
        ConfigCommand::Unset { path, note } => {
            write::run(globals, vec![FieldChange::Unset { path }], note.note).await?;
        }
        ConfigCommand::Edit(note) => edit::run(globals, note.note).await?,
        ConfigCommand::Apply { file, note } => {
            let patch = configuration::read_patch(InputFile::open(&file)?.path())?;
            let note = note.note.unwrap_or_else(|| format!("apply {}", file.display()));
            write::run(globals, diff::patch(&patch), Some(note)).await?;
        }
        ConfigCommand::Export => {
            let own = ConfigSource::open(globals).await?;
            print_json(&exported(globals, &own)?)?;
        }
        ConfigCommand::Log { limit } => history::log(globals, limit).await?,
        ConfigCommand::Diff { id } => history::diff(globals, id).await?,
        ConfigCommand::Revert { id, note } => {
            history::revert(globals, &id, note.note).await?;
        }
        ConfigCommand::Check { file } => {
            match file {
                Some(file) => {
                    let file = InputFile::open(&file)?;
                    let checked = configuration::check_file(globals, file.path());
                    checked.map_err(|error| {
                        if file.path().exists() {
                            return error;
                        }
                        error.with_hint(
                            "without FILE, mutable_config.json of the home folder is checked",
                        )
                    })?;
                }
                None => drop(configuration::load(globals, None)?),
            }
            if globals.format.is_json() {
                print_json(&json!({ "sound": true }))?;
            } else {
                globals.note("the configuration is valid");
            }
        }
        ConfigCommand::Schema => print_json(&configuration::schema())?,
    }
    Ok(ExitStatus::DONE)
}

/// The layers of the configuration: with the cluster's document, if there is a cluster.
pub(super) struct ConfigSource {
    pub(super) connection: Option<Connection>,
    pub(super) document: Option<Value>,
}

impl ConfigSource {
    /// Opens the layers of the selected cluster, if there is one.
    pub(super) async fn open(globals: &GlobalOptions) -> Result<Self, CliError> {
        let connection = agent::open_if_any(globals).await?;
        let document = match &connection {
            Some(connection) => Some(connection.client.document().await?),
            None => None,
        };
        Ok(Self { connection, document })
    }

    /// Opens the layers of the selected cluster; fails if there is none.
    pub(super) async fn of_cluster(globals: &GlobalOptions) -> Result<Self, CliError> {
        let connection = agent::open(globals).await?;
        let document = connection.client.document().await?;
        Ok(Self { connection: Some(connection), document: Some(document) })
    }

    /// The layer that changes are written to.
    fn own_layer(&self, globals: &GlobalOptions) -> Result<Value, CliError> {
        let layer = if self.document.is_some() { ShownLayer::Document } else { ShownLayer::File };
        configuration::layer(globals, layer, self.document.as_ref())
    }
}

async fn read(globals: &GlobalOptions, arguments: &LayerArguments) -> Result<Value, CliError> {
    let layer = arguments.layer.filter(|_| !arguments.effective).unwrap_or(ShownLayer::Effective);
    let document = match layer {
        ShownLayer::Document | ShownLayer::Effective => ConfigSource::open(globals).await?.document,
        ShownLayer::Bundled | ShownLayer::Installed | ShownLayer::File => None,
    };
    configuration::layer(globals, layer, document.as_ref())
}

/// The user's own settings without invalid values, so that `apply` accepts them.
fn exported(globals: &GlobalOptions, sources: &ConfigSource) -> Result<Value, CliError> {
    let Some(document) = &sources.document else { return sources.own_layer(globals) };
    let (layer, problems) = configuration::sound_layer(globals, document)?;
    for problem in &problems {
        globals.note(&format!(
            "corrected in the output: {}",
            configuration_problems::to_text(problem)
        ));
    }
    Ok(layer)
}

/// The change that sets `path` to a JSON text. Long numbers keep their digits.
fn set(path: FieldPath, text: &str) -> Result<FieldChange, CliError> {
    let value = Json::parse(text).map_err(|error| {
        CliError::usage(format!("{text:?} is {error}"))
            .with_hint("a string needs JSON quotes inside the shell's quotes: '\"docker\"'")
    })?;
    Ok(match inexact(value.as_str()) {
        Some(_) => FieldChange::SetExact { path, value },
        None => FieldChange::Set { path, value: value.to_value() },
    })
}

/// Refuses a number that would be stored as another one.
fn exact(text: &str) -> Result<(), CliError> {
    let Some((_, number)) = inexact(text) else { return Ok(()) };
    let error =
        CliError::usage(format!("the number {number} has too many digits to be stored exactly"));
    Err(error.with_hint("`raptor config set` keeps all digits"))
}

/// The same change at another path.
fn at(change: FieldChange, path: FieldPath) -> FieldChange {
    match change {
        FieldChange::Set { value, .. } => FieldChange::Set { path, value },
        FieldChange::SetExact { value, .. } => FieldChange::SetExact { path, value },
        FieldChange::Unset { .. } => FieldChange::Unset { path },
    }
}

/// Converts a path in the configuration to a path in the document.
fn in_document(path: &FieldPath) -> FieldPath {
    path.under(&FieldPath::root().join(DOCUMENT_KEY))
}
