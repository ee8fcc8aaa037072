//! `raptor config`: reads and changes the configuration, and shows its history.

mod edit;
pub(super) mod pending;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use raptor_api::DocumentLogLine;
use raptor_api::request::GetDocumentLog;
use raptor_client::configuration::{self, trust};
use raptor_client::connect::agent;
use raptor_client::error::CommandError;
use raptor_client::settings::edit::merge_file;
use raptor_client::settings::pending::Pending;
use raptor_client::settings::write::{self, WritePlan, Written};
use raptor_client::settings::{history, source, value};
use raptor_machines::config::LayerName;
use raptor_machines::config::trust::DIGEST_LENGTH;
use raptor_model::{FieldChange, FieldPath, Name, NodeId, Timestamp};
use raptor_store::document::{HistoryEntry, RecordedValue};
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{AlwaysJson, Report, Table, Text};

/// Read and change the cluster's configuration
///
/// The configuration has layers. From weakest to strongest: bundled modules, installed modules,
/// mutable_config.json, the replicated document. Changes are written to the document, or to
/// mutable_config.json if there is no cluster yet. A new cluster copies them from there. Later edits of that
/// file are pending until `raptor config apply` applies them.
///
/// What `docker compose config` does is `raptor service config`.
#[derive(Debug, Subcommand)]
#[command(after_help = "What `docker compose config` does is `raptor service config`.")]
#[command(after_long_help = "Examples:
  raptor config get
  raptor config get default_compute_type
  raptor config set default_compute_type docker
  raptor config set mesh '{\"rings\": 4}' --note 'more links'
  raptor config unset mesh.rings
  raptor config edit
  raptor config apply site.json --dry-run
  raptor config log
  raptor config revert 3f9ac1")]
pub enum ConfigCommand {
    /// Print the whole configuration as JSON
    #[command(hide = true)]
    Show(LayerArguments),
    /// Print a setting, or the whole configuration, as JSON
    #[command(after_long_help = "Examples:
  raptor config get
  raptor config get default_compute_type
  raptor config get mesh --layer document")]
    Get {
        /// Setting, as `a.b.c` or `/a/b/c` [default: the whole configuration]
        path: Option<FieldPath>,
        #[command(flatten)]
        layer: LayerArguments,
    },
    /// Set the value at a path
    #[command(after_long_help = "Examples:
  raptor config set default_compute_type docker
  raptor config set mesh '{\"rings\": 4}' --note 'more links'")]
    Set {
        /// Path: `a.b.c` or `/a/b/c`. `PATH=VALUE` works too
        path: String,
        /// A word, a duration such as 30s, or JSON: a number, true, false, a list or an object
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Remove the value at a path
    #[command(after_long_help = "Examples:
  raptor config unset mesh.rings")]
    Unset {
        /// Path: `a.b.c` or `/a/b/c`
        path: FieldPath,
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Edit the configuration with $VISUAL or $EDITOR
    #[command(after_long_help = "Examples:
  EDITOR=nano raptor config edit")]
    Edit(NoteArguments),
    /// Apply the pending edits of mutable_config.json, or merge another file
    #[command(after_long_help = "Examples:
  raptor config apply --dry-run      shows the pending edits
  raptor config apply
  raptor config apply site.json --dry-run
  raptor config apply site.json")]
    Apply {
        /// JSON file to merge, in which null deletes a value; `-` for standard input
        file: Option<PathBuf>,
        /// Apply pending edits even to keys that were changed in the cluster meanwhile
        #[arg(long)]
        force: bool,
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
        /// Also list the changes of apps, machines and secrets, and raptor's own bookkeeping
        #[arg(long)]
        all: bool,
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
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Let commands on this computer act on settings that were written elsewhere
    ///
    /// Hooks, compute types, modules, SSH options and backup targets can run programs here, or use your files
    /// and credentials. A command that needs such a setting shows it and asks. Without a terminal it fails,
    /// and prints the digests for this command. A digest stands for one value: a changed one needs new trust.
    #[command(after_long_help = "Examples:
  raptor config trust 5d41402abc4b2a76b9719d911017c592ae2b6f3c")]
    Trust {
        /// Digest of a setting, as the command that needs it prints it
        #[arg(required = true, value_name = "DIGEST", value_parser = parse_digest)]
        digests: Vec<String>,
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
    #[arg(long, hide = true, conflicts_with = "layer")]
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

pub async fn run(globals: &GlobalOptions, command: ConfigCommand) -> CommandResult<'_> {
    match command {
        ConfigCommand::Show(layer) | ConfigCommand::Get { path: None, layer } => {
            Ok(AlwaysJson(read(globals, &layer).await?).into())
        }
        ConfigCommand::Get { path: Some(path), layer } => {
            match path.find(&read(globals, &layer).await?) {
                Some(value) => Ok(AlwaysJson(value.clone()).into()),
                None => Err(CommandError::user(format!("nothing is set at {path}"))
                    .with_hint("`raptor config get` prints all values")),
            }
        }
        ConfigCommand::Set { path, value, note } => {
            Ok(write::plan(globals, vec![assignment(&path, value.as_deref())?], note.note)
                .await?
                .into())
        }
        ConfigCommand::Unset { path, note } => {
            Ok(write::plan(globals, vec![FieldChange::Unset { path }], note.note).await?.into())
        }
        ConfigCommand::Edit(note) => edit::run(globals, note.note).await,
        ConfigCommand::Apply { file, force, note } => {
            // Naming this computer's own file must not send its local keys to the cluster.
            let Some(file) = file.filter(|file| !source::is_own_file(globals, file)) else {
                return Ok(Pending::find(globals).await?.plan(globals, force, note.note)?.into());
            };
            if force {
                return Err(CommandError::usage(
                    "--force is only for pending edits; another file always overwrites",
                ));
            }
            Ok(merge_file(globals, &file, note.note).await?.into())
        }
        ConfigCommand::Export => Ok(AlwaysJson(source::export(globals).await?).into()),
        ConfigCommand::Log { limit, all } => Ok(agent::open(globals)
            .await?
            .client
            .call(&GetDocumentLog { limit: Some(limit), only_config: !all })
            .await?
            .into()),
        ConfigCommand::Diff { id } => {
            let client = agent::open(globals).await?.client;
            Ok(Difference(history::entry(&client, id).await?).into())
        }
        ConfigCommand::Revert { id, note } => {
            Ok(history::revert(globals, &id, note.note).await?.into())
        }
        ConfigCommand::Trust { digests } => {
            let plan = Trusted { trusted: digests };
            Ok(Outcome::change(plan.clone(), async move {
                trust::add(globals, plan.trusted.clone())?;
                Ok(plan.into())
            }))
        }
        ConfigCommand::Check { file } => {
            source::check(globals, file.as_deref())?;
            Ok(Checked { sound: true }.into())
        }
        ConfigCommand::Schema => Ok(AlwaysJson(configuration::schema()).into()),
    }
}

/// Accepts `PATH VALUE` and `PATH=VALUE`.
fn assignment(first: &str, second: Option<&str>) -> Result<FieldChange, CommandError> {
    let (path, value) = match second {
        Some(value) => (first, value),
        None => first.split_once('=').ok_or_else(|| {
            CommandError::usage(format!("the value for {first} is missing"))
                .with_hint("write `raptor config set PATH VALUE`")
        })?,
    };
    let parsed = path
        .parse()
        .map_err(|error| CommandError::usage(format!("invalid path {path:?}: {error}")))?;
    value::set(parsed, value)
}

fn parse_digest(text: &str) -> Result<String, String> {
    let is_digest = text.len() == DIGEST_LENGTH && text.bytes().all(|it| it.is_ascii_hexdigit());
    is_digest
        .then(|| text.to_ascii_lowercase())
        .ok_or_else(|| format!("expected {DIGEST_LENGTH} hexadecimal digits"))
}

#[derive(Debug, Clone, Serialize)]
struct Trusted {
    trusted: Vec<String>,
}

impl Report for Trusted {
    fn text(&self, text: &mut Text) {
        text.note(format!("this computer trusts: {}", self.trusted.join(" ")));
    }
}

#[derive(Debug, Serialize)]
struct Checked {
    sound: bool,
}

impl Report for Checked {
    fn text(&self, text: &mut Text) {
        text.note("the configuration is valid");
    }
}

async fn read(globals: &GlobalOptions, arguments: &LayerArguments) -> Result<Value, CommandError> {
    let layer = arguments.layer.filter(|_| !arguments.effective);
    source::read(globals, layer.and_then(ShownLayer::name)).await
}

/// Shown characters of an id.
const ID_LENGTH: usize = 10;

impl Report for Vec<DocumentLogLine> {
    fn text(&self, text: &mut Text) {
        let mut table =
            Table::new(["Id", "Time", "Author", "Note", "Paths"]).shortening(&["Paths"]);
        for line in self {
            let author = line.name.as_ref().map_or_else(|| line.author.short(), Name::to_string);
            let id = line.id.chars().take(ID_LENGTH).collect();
            table.push([
                id,
                line.time.to_string(),
                author,
                line.note.clone(),
                line.paths.join(" "),
            ]);
        }
        text.push(table.render());
    }
}

/// A change for programs. A value that is too long for the history has only its length.
#[derive(Debug, Serialize)]
struct ShownChange<'a> {
    path: &'a str,
    before: Option<Box<RawValue>>,
    after: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    before_bytes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after_bytes: Option<usize>,
}

#[derive(Debug, Serialize)]
struct ShownEntry<'a> {
    id: &'a str,
    author: NodeId,
    time: Timestamp,
    note: &'a str,
    changes: Vec<ShownChange<'a>>,
}

impl<'a> From<&'a HistoryEntry> for ShownEntry<'a> {
    fn from(entry: &'a HistoryEntry) -> Self {
        let json = |value: &RecordedValue| match value {
            RecordedValue::Json(text) => RawValue::from_string(text.clone()).ok(),
            RecordedValue::Nothing | RecordedValue::TooLong(_) => None,
        };
        let bytes = |value: &RecordedValue| match value {
            RecordedValue::TooLong(bytes) => Some(*bytes),
            RecordedValue::Nothing | RecordedValue::Json(_) => None,
        };
        let changes = entry.changes.iter().map(|change| ShownChange {
            path: &change.path,
            before: json(&change.before),
            after: json(&change.after),
            before_bytes: bytes(&change.before),
            after_bytes: bytes(&change.after),
        });
        Self {
            id: &entry.id,
            author: entry.author,
            time: entry.time,
            note: &entry.note,
            changes: changes.collect(),
        }
    }
}

/// The values before and after a change.
struct Difference(HistoryEntry);

impl Serialize for Difference {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ShownEntry::from(&self.0).serialize(serializer)
    }
}

impl Report for Difference {
    fn text(&self, text: &mut Text) {
        text.line(format!("{}: {}", self.0.time, self.0.note));
        for change in &self.0.changes {
            let path = &change.path;
            for (sign, value) in [('-', &change.before), ('+', &change.after)] {
                match value {
                    RecordedValue::Nothing => {}
                    RecordedValue::Json(json) => text.line(format!("{sign} {path}: {json}")),
                    RecordedValue::TooLong(bytes) => {
                        text.line(format!("{sign} {path}: {bytes} bytes"));
                    }
                }
            }
        }
    }
}

/// One layer, or all of them merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ShownLayer {
    /// Modules inside the program.
    Bundled,
    /// Installed modules.
    Installed,
    /// The file `mutable_config.json`.
    File,
    /// The replicated document.
    Document,
    /// All layers merged; later ones win.
    Effective,
}

impl ShownLayer {
    fn name(self) -> Option<LayerName> {
        match self {
            Self::Bundled => Some(LayerName::Bundled),
            Self::Installed => Some(LayerName::Installed),
            Self::File => Some(LayerName::File),
            Self::Document => Some(LayerName::Document),
            Self::Effective => None,
        }
    }
}

impl Report for WritePlan {
    fn text(&self, text: &mut Text) {
        if self.lines.is_empty() {
            text.note("no changes");
        }
        text.push(self.lines.concat());
    }
}

impl Report for Written {
    fn text(&self, text: &mut Text) {
        text.note(&self.message);
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_store::document::RecordedChange;
    use serde_json::json;

    use super::*;

    #[test]
    fn values_of_a_change_are_json_for_programs() {
        let change = |before, after| RecordedChange { path: "config.a".to_owned(), before, after };
        let list = RecordedValue::Json("[1,2]".to_owned());
        let entry = HistoryEntry {
            id: "a".to_owned(),
            author: key(0).node_id(),
            time: Timestamp::default(),
            note: String::new(),
            changes: vec![
                change(list.clone(), RecordedValue::Nothing),
                change(RecordedValue::TooLong(9_000), list),
            ],
        };
        let shown = serde_json::to_value(ShownEntry::from(&entry)).unwrap();
        let expected = json!([
            {"path": "config.a", "before": [1, 2], "after": null},
            {"path": "config.a", "before": null, "before_bytes": 9_000, "after": [1, 2]},
        ]);
        assert_eq!(shown["changes"], expected);
    }
}
