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
use raptor_client::settings::pending::PendingEdits;
use raptor_client::settings::write::{self, ConfigWritten, WritePlan};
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
use crate::cli::output::{AlwaysJson, Report, ReportText, Table};

/// View and change the cluster's configuration
///
/// The configuration is merged from four layers, and later layers override earlier ones: bundled
/// modules, installed modules, the local file `mutable_config.json`, and the document that all
/// members replicate.
///
/// Changes go to the replicated document. If there is no cluster yet, they go to
/// `mutable_config.json`, and a new cluster copies them from there. If you edit that file later,
/// your edits take effect only after you run `raptor config apply`.
///
/// For the equivalent of `docker compose config`, see `raptor service config`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "For the equivalent of `docker compose config`, see `raptor service config`."
)]
#[command(after_long_help = "Examples:
  raptor config get                                Print the whole configuration
  raptor config set default_compute_type docker    Change a setting
  raptor config unset mesh.rings                   Remove a setting
  raptor config edit                               Edit the configuration in your editor
  raptor config log                                List the recent changes
  raptor config revert 3f9ac1                      Undo a change")]
pub enum ConfigCommand {
    /// Print a setting, or the whole configuration, as JSON
    #[command(after_long_help = "Examples:
  raptor config get                          Print the whole configuration
  raptor config get default_compute_type     Print one setting
  raptor config get mesh --layer document    Print a section from one layer only")]
    Get {
        /// Path of the setting, as `a.b.c` or `/a/b/c` [default: the whole configuration]
        path: Option<FieldPath>,
        #[command(flatten)]
        layer: LayerArguments,
    },
    /// Change a setting
    #[command(after_long_help = "Examples:
  raptor config set default_compute_type docker
  raptor config set mesh '{\"rings\": 4}' --note 'more links'")]
    Set {
        /// Path of the setting, as `a.b.c` or `/a/b/c` (you can also write `PATH=VALUE`)
        path: String,
        /// New value: a string, a duration such as `30s`, or a JSON number, boolean, list or object
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Remove a setting
    #[command(after_long_help = "Examples:
  raptor config unset mesh.rings")]
    Unset {
        /// Path of the setting, as `a.b.c` or `/a/b/c`
        path: FieldPath,
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Edit the configuration in a text editor
    ///
    /// raptor opens the editor from the environment variable `VISUAL` or `EDITOR`, or `vi` if
    /// neither is set. It validates the result before it saves anything.
    #[command(after_long_help = "Examples:
  EDITOR=nano raptor config edit")]
    Edit(NoteArguments),
    /// Apply settings from a file to the cluster
    ///
    /// Without `FILE`, this command applies the pending edits that you have made to
    /// `mutable_config.json`. With `FILE`, it merges that file into the configuration.
    #[command(after_long_help = "Examples:
  raptor config apply --dry-run              Show the pending edits
  raptor config apply                        Apply the pending edits
  raptor config apply site.json --dry-run    Show what a file would change
  raptor config apply site.json              Merge a file into the configuration")]
    Apply {
        /// JSON file to merge, or `-` for standard input (`null` in the file deletes a setting)
        file: Option<PathBuf>,
        /// Apply pending edits even to settings that have since been changed in the cluster
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Print the settings that you have changed, in a format that `raptor config apply` accepts
    #[command(after_long_help = "Examples:
  raptor config export > site.json")]
    Export,
    /// List the changes to the configuration, newest first
    ///
    /// The list shows the ID, time, author and note of each change, and the settings that it
    /// affected. Every member keeps its own history for up to 30 days.
    #[command(after_long_help = "Examples:
  raptor config log
  raptor config log --limit 5")]
    Log {
        /// Maximum number of changes to show
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: u32,
        /// Include changes to apps, machines and secrets, and raptor's internal records
        #[arg(long)]
        all: bool,
    },
    /// Show the values before and after a change
    #[command(after_long_help = "Examples:
  raptor config diff           Show the latest change
  raptor config diff 3f9ac1    Show a change from `raptor config log`")]
    Diff {
        /// ID or ID prefix of the change, from `raptor config log` [default: the latest change]
        id: Option<String>,
    },
    /// Undo a change by restoring the values that it replaced
    #[command(after_long_help = "Examples:
  raptor config revert 3f9ac1 --dry-run    Show which values would be restored
  raptor config revert 3f9ac1              Undo the change")]
    Revert {
        /// ID or ID prefix of the change, from `raptor config log`
        id: String,
        #[command(flatten)]
        note: NoteArguments,
    },
    /// Allow this computer to use settings that another user or machine wrote
    ///
    /// Hooks, compute types, modules, SSH options and backup targets can run code on this host, or
    /// use your files and credentials. Before a command uses such a setting, it shows the setting
    /// and asks for your consent.
    ///
    /// Without a terminal, that command fails and prints a digest for each setting. Pass the
    /// digests to `raptor config trust` to give your consent. A digest covers one exact value, so
    /// you must trust a setting again after it changes.
    #[command(after_long_help = "Examples:
  raptor config trust 5d41402abc4b2a76b9719d911017c592ae2b6f3c")]
    Trust {
        /// Digests of the settings to trust, as printed by the command that needs them
        #[arg(required = true, value_name = "DIGEST", value_parser = parse_digest)]
        digests: Vec<String>,
    },
    /// Validate a configuration file without applying it
    #[command(after_long_help = "Examples:
  raptor config check              Validate `mutable_config.json`
  raptor config check site.json    Validate another file")]
    Check {
        /// JSON file to validate, or `-` for standard input [default: `mutable_config.json`]
        file: Option<PathBuf>,
    },
    /// Print the JSON Schema of the configuration
    #[command(after_long_help = "Examples:
  raptor config schema > schema.json")]
    Schema,
}

/// The options that select which configuration layer to read.
#[derive(Debug, Args)]
pub struct LayerArguments {
    /// Read only this layer of the configuration
    #[arg(long, value_enum, value_name = "LAYER")]
    layer: Option<ShownLayer>,
}

/// The option that attaches a note to a configuration change.
#[derive(Debug, Args)]
pub struct NoteArguments {
    /// Reason for the change, which `raptor config log` shows
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
}

pub async fn run(globals: &GlobalOptions, command: ConfigCommand) -> CommandResult<'_> {
    match command {
        ConfigCommand::Get { path: None, layer } => {
            Ok(AlwaysJson(read(globals, &layer).await?).into())
        }
        ConfigCommand::Get { path: Some(path), layer } => {
            match path.value_in(&read(globals, &layer).await?) {
                Some(value) => Ok(AlwaysJson(value.clone()).into()),
                None => Err(CommandError::user(format!("nothing is set at {path}"))
                    .with_hint("check the spelling, or run `raptor config get` to see all values")),
            }
        }
        ConfigCommand::Set { path, value, note } => {
            let change = parse_assignment(&path, value.as_deref())?;
            Ok(write::plan(globals, vec![change], note.note).await?.into())
        }
        ConfigCommand::Unset { path, note } => {
            Ok(write::plan(globals, vec![FieldChange::Unset { path }], note.note).await?.into())
        }
        ConfigCommand::Edit(note) => edit::run(globals, note.note).await,
        ConfigCommand::Apply { file, force, note } => {
            // Treat this host's own file as pending edits. Merging it would send its local-only
            // keys to the cluster.
            let Some(file) = file.filter(|file| !source::is_mutable_config_file(globals, file))
            else {
                return Ok(PendingEdits::find(globals)
                    .await?
                    .plan(globals, force, note.note)?
                    .into());
            };
            if force {
                return Err(CommandError::usage(
                    "--force only applies to pending edits; applying any other file always overwrites the \
                     current values",
                ));
            }
            Ok(merge_file(globals, &file, note.note).await?.into())
        }
        ConfigCommand::Export => Ok(AlwaysJson(source::export(globals).await?).into()),
        ConfigCommand::Log { limit, all } => {
            let request = GetDocumentLog { limit: Some(limit), only_config: !all };
            let connection = agent::open(globals).await?;
            Ok(connection.client.call(&request).await?.into())
        }
        ConfigCommand::Diff { id } => {
            let client = agent::open(globals).await?.client;
            Ok(ConfigDiffReport(history::find_entry(&client, id).await?).into())
        }
        ConfigCommand::Revert { id, note } => {
            Ok(history::revert(globals, &id, note.note).await?.into())
        }
        ConfigCommand::Trust { digests } => {
            let plan = SettingsTrusted { trusted: digests };
            Ok(Outcome::change(plan.clone(), async move {
                trust::mark_digests_trusted(globals, plan.trusted.clone())?;
                Ok(plan.into())
            }))
        }
        ConfigCommand::Check { file } => {
            source::validate_file(globals, file.as_deref())?;
            Ok(ConfigChecked { sound: true }.into())
        }
        ConfigCommand::Schema => Ok(AlwaysJson(configuration::schema()).into()),
    }
}

/// Parses the arguments of `config set`, which are either `PATH VALUE` or `PATH=VALUE`.
fn parse_assignment(first: &str, second: Option<&str>) -> Result<FieldChange, CommandError> {
    let (path, value) = match second {
        Some(value) => (first, value),
        None => first.split_once('=').ok_or_else(|| {
            CommandError::usage(format!("the value for {first} is missing"))
                .with_hint("use `raptor config set PATH VALUE`")
        })?,
    };
    let parsed = path
        .parse()
        .map_err(|error| CommandError::usage(format!("invalid path {path:?}: {error}")))?;
    value::change_setting_path(parsed, value)
}

fn parse_digest(text: &str) -> Result<String, String> {
    if text.len() == DIGEST_LENGTH && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        Ok(text.to_ascii_lowercase())
    } else {
        Err(format!("expected {DIGEST_LENGTH} hexadecimal digits"))
    }
}

#[derive(Debug, Clone, Serialize)]
struct SettingsTrusted {
    trusted: Vec<String>,
}

impl Report for SettingsTrusted {
    fn text(&self, text: &mut ReportText) {
        text.note(format!("this computer trusts: {}", self.trusted.join(" ")));
    }
}

#[derive(Debug, Serialize)]
struct ConfigChecked {
    sound: bool,
}

impl Report for ConfigChecked {
    fn text(&self, text: &mut ReportText) {
        text.note("the configuration is valid");
    }
}

async fn read(globals: &GlobalOptions, arguments: &LayerArguments) -> Result<Value, CommandError> {
    source::read(globals, arguments.layer.and_then(ShownLayer::name)).await
}

/// How many characters of a change's ID `config log` shows.
const ID_LENGTH: usize = 10;

impl Report for Vec<DocumentLogLine> {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Id", "Time", "Author", "Note", "Paths"])
            .with_shortenable_columns(&["Paths"]);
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

/// The JSON form of one changed setting. For a value that was too long for the history, only its
/// size is given.
#[derive(Debug, Serialize)]
struct SettingChangeJson<'a> {
    path: &'a str,
    before: Option<Box<RawValue>>,
    after: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    before_bytes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after_bytes: Option<usize>,
}

#[derive(Debug, Serialize)]
struct HistoryEntryJson<'a> {
    id: &'a str,
    author: NodeId,
    time: Timestamp,
    note: &'a str,
    changes: Vec<SettingChangeJson<'a>>,
}

impl<'a> From<&'a HistoryEntry> for HistoryEntryJson<'a> {
    fn from(entry: &'a HistoryEntry) -> Self {
        let json = |value: &RecordedValue| match value {
            RecordedValue::Json(text) => RawValue::from_string(text.clone()).ok(),
            RecordedValue::Nothing | RecordedValue::TooLong(_) => None,
        };
        let bytes = |value: &RecordedValue| match value {
            RecordedValue::TooLong(bytes) => Some(*bytes),
            RecordedValue::Nothing | RecordedValue::Json(_) => None,
        };
        let changes = entry.changes.iter().map(|change| SettingChangeJson {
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

/// The report of `config diff`, which shows the values before and after a change.
struct ConfigDiffReport(HistoryEntry);

impl Serialize for ConfigDiffReport {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        HistoryEntryJson::from(&self.0).serialize(serializer)
    }
}

impl Report for ConfigDiffReport {
    fn text(&self, text: &mut ReportText) {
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

/// A configuration layer that `--layer` can select.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ShownLayer {
    /// The modules that are built into raptor
    Bundled,
    /// The modules that you have installed
    Installed,
    /// The local file `mutable_config.json`
    File,
    /// The document that all members replicate
    Document,
    /// The result of merging all layers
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
    fn text(&self, text: &mut ReportText) {
        if self.lines.is_empty() {
            text.note("no changes");
        }
        text.push(self.lines.concat());
    }
}

impl Report for ConfigWritten {
    fn text(&self, text: &mut ReportText) {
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
        let shown = serde_json::to_value(HistoryEntryJson::from(&entry)).unwrap();
        let expected = json!([
            {"path": "config.a", "before": [1, 2], "after": null},
            {"path": "config.a", "before": null, "before_bytes": 9_000, "after": [1, 2]},
        ]);
        assert_eq!(shown["changes"], expected);
    }
}
