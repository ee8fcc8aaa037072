//! Writes changes: validates them first, then writes through the agent, or into the file if there is no
//! cluster.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use raptor_agent::cluster::configuration_problems;
use raptor_api::{DocumentChange, WriteRequest};
use raptor_client::configuration::{self, DOCUMENT_KEY, trust};
use raptor_client::error::{CommandError, ErrorKind};
use raptor_client::session::Session;
use raptor_machines::config::{LayerName, Problem, jsonc};
use raptor_model::FieldChange;
use raptor_model::display::abridged_list;
use raptor_model::shell::hint_argument;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::cli::commands::config::{ConfigSource, at, in_document};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text};

/// Number of problems in the document that a write reports; `raptor status` lists all.
const FAULTS_SHOWN: usize = 5;

#[derive(Debug, Serialize)]
struct WritePlan {
    #[serde(flatten)]
    request: WriteRequest,
    #[serde(skip)]
    lines: Vec<String>,
}

impl Report for WritePlan {
    fn text(&self, text: &mut Text) {
        if self.lines.is_empty() {
            text.note("no changes");
        }
        text.push(self.lines.concat());
    }
}

#[derive(Debug, Serialize)]
struct Written {
    /// The note in the log; null if nothing had to be changed.
    written: Option<String>,
    #[serde(skip)]
    message: String,
}

impl Report for Written {
    fn text(&self, text: &mut Text) {
        text.note(&self.message);
    }
}

fn unchanged<'a>() -> Outcome<'a> {
    Written { written: None, message: "no changes".to_owned() }.into()
}

/// Validates the resulting configuration, then writes `changes`. Nothing is written if it would be invalid.
pub async fn run(
    globals: &GlobalOptions,
    changes: Vec<FieldChange>,
    note: Option<String>,
) -> CommandResult<'_> {
    if changes.is_empty() {
        return Ok(unchanged());
    }

    if changes.iter().all(is_needed_to_connect) {
        return write_file(
            globals,
            &configuration::file_text(globals)?,
            describe(&changes),
            &changes,
            note,
        );
    }
    with(globals, ConfigSource::open(globals).await?, changes, note)
}

/// Whether `change` sets a value that this computer needs before it can read the cluster's document.
fn is_needed_to_connect(change: &FieldChange) -> bool {
    match change {
        FieldChange::Set { path, .. } | FieldChange::SetExact { path, .. } => {
            path.keys() == ["ssh", "connect_timeout_ms"]
        }
        FieldChange::Unset { .. } => false,
    }
}

/// Like [`run`], with `sources` opened by the caller.
pub(in crate::cli::commands) fn with(
    globals: &GlobalOptions,
    sources: ConfigSource,
    changes: Vec<FieldChange>,
    note: Option<String>,
) -> CommandResult<'_> {
    with_plan(globals, sources, describe(&changes), changes, note)
}

/// Like [`with`]; people get `lines` as the plan.
pub(in crate::cli::commands) fn with_plan(
    globals: &GlobalOptions,
    sources: ConfigSource,
    lines: Vec<String>,
    asked: Vec<FieldChange>,
    note: Option<String>,
) -> CommandResult<'_> {
    write(globals, sources, lines, asked, note, true)
}

/// Like [`run`], for earlier values. They come from a member, so this computer does not trust them.
pub(super) async fn revert(
    globals: &GlobalOptions,
    changes: Vec<FieldChange>,
    note: String,
) -> CommandResult<'_> {
    write(
        globals,
        ConfigSource::of_cluster(globals).await?,
        describe(&changes),
        changes,
        Some(note),
        false,
    )
}

fn write(
    globals: &GlobalOptions,
    sources: ConfigSource,
    lines: Vec<String>,
    asked: Vec<FieldChange>,
    note: Option<String>,
    is_own: bool,
) -> CommandResult<'_> {
    let (Some(connection), Some(document)) = (sources.connection, sources.document) else {
        return write_file(globals, &configuration::file_text(globals)?, lines, &asked, note);
    };
    let note = note.unwrap_or_else(|| summary(&asked));
    let layer = document.get(DOCUMENT_KEY).unwrap_or(&Value::Null);
    let known = configuration::problems(globals, &document)?;
    let changes = unblocked(asked.clone(), layer, &known);
    let after = validate_document(globals, &document, &known, &changes)?;
    if is_own {
        trust::remember_changes(globals, layer, &changes)?;
    }
    if after == document {
        return Ok(unchanged());
    }
    let request = WriteRequest { note, changes: changes.iter().map(document_change).collect() };
    Ok(Outcome::change(WritePlan { request: request.clone(), lines }, async move {
        connection.client.write(&request).await?;
        for problem in configuration::problems(globals, &after)?.iter().take(FAULTS_SHOWN) {
            globals.note(&format!("still invalid: {}", configuration_problems::to_text(problem)));
        }
        remind(globals, &asked)?;
        let message = format!("saved for the whole cluster: {}", request.note);
        Ok(Written { written: Some(request.note), message }.into())
    }))
}

/// Warns if a removed setting is also in this computer's file.
fn remind(globals: &GlobalOptions, changes: &[FieldChange]) -> Result<(), CommandError> {
    let file = configuration::layer(globals, LayerName::File, None)?;
    let removed = changes.iter().filter(|change| matches!(change, FieldChange::Unset { .. }));
    for path in removed.map(FieldChange::path).filter(|path| path.find(&file).is_some()) {
        let file = globals.mutable_config();
        let message = format!("{path} is still set in {}; remove it there, too", file.display());
        globals.note(&message);
    }
    Ok(())
}

/// Removes an invalid value first if a change needs an object in its place.
fn unblocked(changes: Vec<FieldChange>, layer: &Value, known: &[Problem]) -> Vec<FieldChange> {
    let mut blocked = BTreeSet::new();
    for change in changes.iter().filter(|change| !matches!(change, FieldChange::Unset { .. })) {
        let above = std::iter::successors(Some(change.path().parent()), |path| Some(path.parent()));
        blocked.extend(above.take_while(|path| !path.is_root()).filter(|path| {
            let stands = path.find(layer).is_some_and(|value| !value.is_object());
            stands && known.iter().any(|problem| problem.path == *path)
        }));
    }
    let removals = blocked.into_iter().map(|path| FieldChange::Unset { path });
    removals.chain(changes).collect()
}

/// Validates the configuration with `changes` in the document, and returns the changed document.
/// Problems in `known` exist already and are no error.
pub fn validate_document(
    globals: &GlobalOptions,
    document: &Value,
    known: &[Problem],
    changes: &[FieldChange],
) -> Result<Value, CommandError> {
    let mut after = document.clone();
    for change in changes {
        if let FieldChange::Set { path, value: Value::Null } = change
            && path.keys().len() == 1
        {
            let message = format!("{path} cannot be null");
            return Err(CommandError::config(message)
                .with_hint(format!("`raptor config unset {}` removes it", hint_argument(path))));
        }
        let moved = at(change.clone(), in_document(change.path()));
        change.check().map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
        moved.apply(&mut after).map_err(|error| CommandError::caused(ErrorKind::Config, &error))?;
    }
    configuration::check_document(globals, document, known, &after)?;
    Ok(after)
}

fn document_change(change: &FieldChange) -> DocumentChange {
    change_at(change, in_document(change.path()).to_string())
}

fn change_at(change: &FieldChange, path: String) -> DocumentChange {
    match change {
        FieldChange::Set { value, .. } => DocumentChange::Set { path, value: value.clone() },
        FieldChange::SetExact { value, .. } => {
            DocumentChange::SetExact { path, json: value.as_str().to_owned() }
        }
        FieldChange::Unset { .. } => DocumentChange::Unset { path },
    }
}

/// The note for the log if the user gives none.
fn summary(changes: &[FieldChange]) -> String {
    const SHOWN: usize = 3;
    let described = changes.iter().map(|change| match change {
        FieldChange::Set { path, .. } | FieldChange::SetExact { path, .. } => format!("set {path}"),
        FieldChange::Unset { path } => format!("unset {path}"),
    });
    abridged_list(described, SHOWN)
}

pub(super) fn describe(changes: &[FieldChange]) -> Vec<String> {
    let line = |change: &FieldChange| match change {
        FieldChange::Set { path, value } => format!("set {path} to {value}\n"),
        FieldChange::SetExact { path, value } => format!("set {path} to {}\n", value.as_str()),
        FieldChange::Unset { path } => format!("unset {path}\n"),
    };
    changes.iter().map(line).collect()
}

/// Writes to the user's own file, before there is a cluster. `text` is its text or a new one for it, whose
/// comments and layout stay.
pub(super) fn write_file<'a>(
    globals: &'a GlobalOptions,
    text: &str,
    lines: Vec<String>,
    changes: &[FieldChange],
    note: Option<String>,
) -> CommandResult<'a> {
    let note = note.unwrap_or_else(|| summary(changes));
    let mut tree = configuration::layer(globals, LayerName::File, None)?;
    let mut request = WriteRequest { note: note.clone(), changes: Vec::new() };
    for change in changes {
        change.apply(&mut tree).map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
        request.changes.push(change_at(change, change.path().to_string()));
    }
    let text = jsonc::update(text, tree.as_object().unwrap_or(&Map::new()));
    Ok(Outcome::change(WritePlan { request, lines }, async move {
        let path = globals.mutable_config();
        let failed = |error| CommandError::file("write", &path, &error);
        let draft = path.with_extension(format!("json.{}", std::process::id()));
        let result = write_draft(&draft, &text).map_err(failed).and_then(|()| {
            // Validated as a file, so that an error names its line; renamed only if valid.
            let checked = Session { config_file: Some(draft.clone()), ..globals.session.clone() };
            configuration::load(&checked, None).map_err(|error| error.naming(&path, &draft))?;
            std::fs::rename(&draft, &path).map_err(failed)?;
            let directory = path.parent().unwrap_or(&path);
            raptor_sys::files::sync_folder(directory).map_err(|error| failed(error.source))
        });
        if result.is_err() {
            let _ = std::fs::remove_file(&draft);
        }
        result?;
        Ok(Written { written: Some(note), message: format!("written to {}", path.display()) }
            .into())
    }))
}

fn write_draft(draft: &Path, text: &str) -> io::Result<()> {
    if let Some(folder) = draft.parent() {
        std::fs::create_dir_all(folder)?;
    }
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(draft)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;
    use crate::cli::arguments::Arguments;

    async fn run(
        globals: &GlobalOptions,
        changes: Vec<FieldChange>,
        note: Option<String>,
    ) -> Result<(), CommandError> {
        super::run(globals, changes, note).await?.finish(globals).await.map(drop)
    }

    fn set(path: &str, value: Value) -> FieldChange {
        FieldChange::Set { path: path.parse().unwrap(), value }
    }

    #[tokio::test]
    async fn config_changes_without_a_cluster_are_written_to_a_private_file() {
        use std::os::unix::fs::PermissionsExt;

        let home = tempfile::tempdir().unwrap();
        let words = ["raptor", "-q", "--home", home.path().to_str().unwrap(), "members"];
        let globals = GlobalOptions::new(Arguments::parse_from(words).global).unwrap();
        run(&globals, vec![set("mesh.rings", json!(4))], None).await.unwrap();
        run(&globals, vec![set("mesh.ping_interval_ms", json!(900))], None).await.unwrap();
        let typo = vec![set("mesh.ring", json!(1))];
        let error = run(&globals, typo, None).await.unwrap_err().render(false);
        assert!(error.contains("did you mean \"rings\"?"), "{error}");

        let path = globals.mutable_config();
        let written: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        assert_eq!(written, json!({"mesh": {"rings": 4, "ping_interval_ms": 900}}));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 1, "a temporary file is left");

        let unset = |path: &str| vec![FieldChange::Unset { path: path.parse().unwrap() }];
        for (path, left) in [
            ("mesh.rings", json!({"mesh": {"ping_interval_ms": 900}})),
            ("mesh.ping_interval_ms", json!({})),
        ] {
            run(&globals, unset(path), None).await.unwrap();
            let written: Value =
                serde_json::from_slice(&std::fs::read(globals.mutable_config()).unwrap()).unwrap();
            assert_eq!(written, left);
        }

        std::fs::write(&path, "{\n  // Three are enough.\n  \"mesh\": {\"rings\": 3,},\n}\n")
            .unwrap();
        run(&globals, vec![set("user.a", json!(1))], None).await.unwrap();
        let written = std::fs::read_to_string(&path).unwrap();
        assert!(written.contains("// Three are enough.\n  \"mesh\": {\"rings\": 3,}"), "{written}");
        assert!(written.contains("\"a\": 1"), "{written}");
    }

    #[test]
    fn config_changes_are_written_below_the_config_key_and_summarised() {
        let changes: Vec<FieldChange> =
            ["a", "b", "c.d", "e"].map(|path| set(path, json!(1))).into();
        let DocumentChange::Set { path, .. } = document_change(&changes[2]) else {
            panic!("a set stays a set");
        };
        assert_eq!(path, "config.c.d");
        assert_eq!(summary(&changes), "set a, set b, set c.d and 1 more");
    }
}
