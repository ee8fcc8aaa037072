//! `config log`, `diff` and `revert`: the changes that a member has applied.

use raptor_api::request::{GetDocumentEntry, GetDocumentLog};
use raptor_model::{FieldChange, FieldPath, NodeId, Timestamp};
use raptor_store::document::{CONFIG, HistoryEntry, RecordedValue};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::cli::commands::config::{at, write};
use crate::cli::connect::agent;
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{Table, print, print_json};

/// Shown characters of an id.
const ID_LENGTH: usize = 10;

/// Prints who changed what.
pub(super) async fn log(globals: &GlobalOptions, limit: u32) -> Result<(), CliError> {
    let lines =
        agent::open(globals).await?.client.call(&GetDocumentLog { limit: Some(limit) }).await?;
    if globals.format.is_json() {
        return print_json(&lines);
    }
    let mut table = Table::new(["Id", "Time", "Author", "Note", "Paths"]);
    for line in lines {
        let author = line.name.map_or_else(|| line.author.short(), |name| name.to_string());
        let id = line.id.chars().take(ID_LENGTH).collect();
        table.push([id, line.time.to_string(), author, line.note, line.paths.join(" ")]);
    }
    print(&table.render())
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

/// Prints the values before and after a change, or the last one.
pub(super) async fn diff(globals: &GlobalOptions, id: Option<String>) -> Result<(), CliError> {
    let id = if let Some(id) = id {
        id
    } else {
        let latest =
            agent::open(globals).await?.client.call(&GetDocumentLog { limit: Some(1) }).await?;
        let latest = latest.into_iter().next();
        latest.ok_or_else(|| CliError::user("nothing was changed yet"))?.id
    };
    let entry = entry(globals, &id).await?;
    if globals.format.is_json() {
        return print_json(&ShownEntry::from(&entry));
    }
    let mut lines = vec![format!("{}: {}", entry.time, entry.note)];
    for change in &entry.changes {
        let path = &change.path;
        for (sign, value) in [('-', &change.before), ('+', &change.after)] {
            match value {
                RecordedValue::Nothing => {}
                RecordedValue::Json(json) => lines.push(format!("{sign} {path}: {json}")),
                RecordedValue::TooLong(bytes) => {
                    lines.push(format!("{sign} {path}: {bytes} bytes"));
                }
            }
        }
    }
    print(&(lines.join("\n") + "\n"))
}

/// Restores the values that a change of the configuration replaced.
pub(super) async fn revert(
    globals: &GlobalOptions,
    id: &str,
    note: Option<String>,
) -> Result<(), CliError> {
    let entry = entry(globals, id).await?;
    let changes = entry.revert().map_err(|error| CliError::caused(ErrorKind::User, &error))?;
    let config = FieldPath::root().join(CONFIG);
    let inside = |change: FieldChange| {
        let path = change.path().relative_to(&config).filter(|path| !path.is_root())?;
        Some(at(change, path))
    };
    let changes: Option<Vec<FieldChange>> = changes.into_iter().map(inside).collect();
    let changes = changes.ok_or_else(|| {
        CliError::user(format!("{id} does not only change the configuration"))
            .with_hint(format!("`raptor config diff {id}` shows what it changed"))
    })?;
    let note = note.unwrap_or_else(|| format!("revert {id}: {}", entry.note));
    write::run(globals, changes, Some(note)).await
}

async fn entry(globals: &GlobalOptions, id: &str) -> Result<HistoryEntry, CliError> {
    let entry =
        agent::open(globals).await?.client.call(&GetDocumentEntry { id: id.to_owned() }).await;
    entry.map_err(|error| CliError::from(error).with_hint("`raptor config log` lists the changes"))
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
