//! Validates changes of the configuration, and writes them through an agent. Without a cluster, it
//! writes them into this host's file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use raptor_api::WriteRequest;
use raptor_machines::config::{LayerName, Problem, jsonc, problem_wording};
use raptor_model::display::abridged_list;
use raptor_model::shell::quote_for_hint;
use raptor_model::{ClusterRecords, FieldChange, FieldPath};
use raptor_planner::fields;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::change::{PlannedChange, Prepared};
use crate::configuration::{self, trust};
use crate::connect::reconnect_members::warn_if_cut_off;
use crate::error::{CommandError, ErrorKind};
use crate::journal::{self, AuditEvent};
use crate::session::Session;
use crate::settings::source::ConfigSource;

/// The maximum number of the document's problems that a write reports. `raptor status` lists all of
/// them.
const MAX_SHOWN_PROBLEMS: usize = 5;

/// A planned write to the configuration, or its result if nothing would change.
pub type ConfigWrite<'a> = Prepared<'a, WritePlan, ConfigWritten>;

/// Changes of the configuration that have not been validated yet.
pub(crate) struct ConfigEdit {
    pub(crate) changes: Vec<FieldChange>,
    /// The description of the changes for the document's log.
    pub(crate) note: String,
    /// The plan as it is shown to the user. Each line ends with a line break.
    pub(crate) lines: Vec<String>,
    /// Whether this user has chosen the values, so that this host trusts them.
    pub(crate) is_own: bool,
}

impl ConfigEdit {
    /// Creates an edit with values that the user has chosen. Without a `note`, the changes are
    /// summarised.
    pub(crate) fn new(changes: Vec<FieldChange>, note: Option<String>) -> Self {
        let note = note.unwrap_or_else(|| summary(&changes));
        Self { lines: describe(&changes), changes, note, is_own: true }
    }
}

/// The plan for a write to the configuration.
#[derive(Debug, Serialize)]
pub struct WritePlan {
    /// The changes, and their note for the log.
    #[serde(flatten)]
    pub request: WriteRequest,
    /// The plan as it is shown to the user. Each line ends with a line break.
    #[serde(skip)]
    pub lines: Vec<String>,
}

/// The result of a write to the configuration.
#[derive(Debug, Serialize)]
pub struct ConfigWritten {
    /// The note that describes the write, or `None` if nothing had to be changed.
    pub written: Option<String>,
    /// The message that tells the user where the change was saved.
    #[serde(skip)]
    pub message: String,
}

/// Returns the result for a write that would change nothing.
pub(crate) fn unchanged_result<'a>() -> ConfigWrite<'a> {
    Prepared::Unneeded(ConfigWritten { written: None, message: "no changes".to_owned() })
}

/// Plans to write `changes`. `note` is for the log.
///
/// # Errors
///
/// Fails if the resulting configuration would be invalid, or if the cluster does not respond.
pub async fn plan(
    session: &Session,
    changes: Vec<FieldChange>,
    note: Option<String>,
) -> Result<ConfigWrite<'_>, CommandError> {
    if changes.is_empty() {
        return Ok(unchanged_result());
    }

    let edit = ConfigEdit::new(changes, note);
    if edit.changes.iter().all(is_needed_to_connect) {
        return plan_file_write(session, &configuration::read_user_file(session)?, edit);
    }
    plan_with_source(session, ConfigSource::open(session).await?, edit)
}

/// Returns whether `change` sets a value that this host needs before it can read the cluster's
/// document.
fn is_needed_to_connect(change: &FieldChange) -> bool {
    match change {
        FieldChange::Set { path, .. } | FieldChange::SetExact { path, .. } => {
            path.keys() == ["ssh", "connect_timeout_ms"]
        }
        FieldChange::Unset { .. } => false,
    }
}

/// Like [`plan`], with a `source` that the caller has read.
pub(crate) fn plan_with_source(
    session: &Session,
    source: ConfigSource,
    edit: ConfigEdit,
) -> Result<ConfigWrite<'_>, CommandError> {
    let (Some(connection), Some(document)) = (source.connection, source.document) else {
        return plan_file_write(session, &configuration::read_user_file(session)?, edit);
    };
    let ConfigEdit { changes: requested, note, lines, is_own } = edit;

    let layer = document.config();
    let known = configuration::validation_problems(session, &document)?;
    let mut changes = with_obstacles_removed(requested.clone(), layer, &known);
    let mut after = validate_document(session, &document, &known, &changes)?;
    let defaults = volumes_for_new_targets(layer, after.config());
    if is_own && !defaults.is_empty() {
        changes.extend(defaults);
        after = validate_document(session, &document, &known, &changes)?;
    }
    if is_own {
        trust::trust_own_changes(session, layer, &changes)?;
    }
    if after == document {
        return Ok(unchanged_result());
    }

    let request =
        WriteRequest { note, changes: changes.iter().map(fields::config_change).collect() };
    Ok(Prepared::Change(PlannedChange::new(
        WritePlan { request: request.clone(), lines },
        async move {
            warn_if_cut_off(session, &connection);
            let event = AuditEvent::config_change(&request.note);
            journal::write_document_audited(session, &connection.client, &request, Some(event))
                .await?;
            for problem in
                configuration::validation_problems(session, &after)?.iter().take(MAX_SHOWN_PROBLEMS)
            {
                session.note(&format!("still invalid: {}", problem_wording::to_text(problem)));
            }
            warn_if_still_in_file(session, &requested)?;

            let message = format!("saved for the whole cluster: {}", request.note);
            Ok(ConfigWritten { written: Some(request.note), message })
        },
    )))
}

/// Returns the changes that give volumes to the backup targets that have no `volumes` setting
/// `after` a write. The value is stored, because an earlier target without it gets none unasked.
fn volumes_for_new_targets(before: &Value, after: &Value) -> Vec<FieldChange> {
    let is_undecided = |target: &Value| target.is_object() && target["volumes"].is_null();
    let targets = after["backup"]["targets"].as_object().into_iter().flatten();
    targets
        .filter(|(name, it)| is_undecided(it) && !is_undecided(&before["backup"]["targets"][name]))
        .map(|(name, _)| FieldChange::Set {
            path: FieldPath::root().join("backup").join("targets").join(name).join("volumes"),
            value: Value::Bool(true),
        })
        .collect()
}

/// Warns about each setting that `changes` remove but that this host's file still has.
fn warn_if_still_in_file(session: &Session, changes: &[FieldChange]) -> Result<(), CommandError> {
    let file = configuration::read_layer(session, LayerName::File, None)?;
    let removed = changes.iter().filter(|change| matches!(change, FieldChange::Unset { .. }));
    for path in removed.map(FieldChange::path).filter(|path| path.value_in(&file).is_some()) {
        let file = session.mutable_config_path();
        let message = format!("{path} is still set in {}; remove it there, too", file.display());
        session.note(&message);
    }
    Ok(())
}

/// Returns `changes`, preceded by changes that remove the invalid values in their way. A value is
/// in the way if it is not an object, and a change sets a path below it.
fn with_obstacles_removed(
    changes: Vec<FieldChange>,
    layer: &Value,
    known: &[Problem],
) -> Vec<FieldChange> {
    let mut blocked = BTreeSet::new();
    for change in changes.iter().filter(|change| !matches!(change, FieldChange::Unset { .. })) {
        let ancestors =
            std::iter::successors(Some(change.path().parent()), |path| Some(path.parent()));
        blocked.extend(ancestors.take_while(|path| !path.is_root()).filter(|path| {
            let is_in_the_way = path.value_in(layer).is_some_and(|value| !value.is_object());
            is_in_the_way && known.iter().any(|problem| problem.path == *path)
        }));
    }
    let removals = blocked.into_iter().map(|path| FieldChange::Unset { path });
    removals.chain(changes).collect()
}

/// Validates the configuration with `changes` in the document, and returns the changed document.
/// The problems in `known` already exist, so they are not errors.
pub(crate) fn validate_document(
    session: &Session,
    document: &ClusterRecords,
    known: &[Problem],
    changes: &[FieldChange],
) -> Result<ClusterRecords, CommandError> {
    let mut after = document.clone();
    for change in changes {
        if let FieldChange::Set { path, value: Value::Null } = change
            && path.keys().len() == 1
        {
            let message = format!("{path} cannot be null");
            return Err(CommandError::config(message).with_hint(format!(
                "run `raptor config unset {}` to remove it",
                quote_for_hint(path)
            )));
        }
        let in_document = fields::config_change(change);
        change.check().map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
        in_document
            .apply(after.raw_mut())
            .map_err(|error| CommandError::from_error_chain(ErrorKind::Config, &error))?;
    }
    configuration::check_document_change(session, document, known, &after)?;
    Ok(after)
}

/// Summarises `changes`, as the note for the log if the user gives none.
fn summary(changes: &[FieldChange]) -> String {
    const SHOWN: usize = 3;
    let described = changes.iter().map(|change| match change {
        FieldChange::Set { path, .. } | FieldChange::SetExact { path, .. } => format!("set {path}"),
        FieldChange::Unset { path } => format!("unset {path}"),
    });
    abridged_list(described, SHOWN)
}

/// Returns one line of the plan for each change.
fn describe(changes: &[FieldChange]) -> Vec<String> {
    let line = |change: &FieldChange| match change {
        FieldChange::Set { path, value } => format!("set {path} to {value}\n"),
        FieldChange::SetExact { path, value } => format!("set {path} to {}\n", value.as_str()),
        FieldChange::Unset { path } => format!("unset {path}\n"),
    };
    changes.iter().map(line).collect()
}

/// Plans to write to this host's file. `text` is the file's current or new text, whose comments and
/// layout are kept.
pub(crate) fn plan_file_write<'a>(
    session: &'a Session,
    text: &str,
    edit: ConfigEdit,
) -> Result<ConfigWrite<'a>, CommandError> {
    let ConfigEdit { changes, note, lines, .. } = edit;
    let mut tree = configuration::read_layer(session, LayerName::File, None)?;
    let mut request = WriteRequest { note: note.clone(), changes: Vec::new() };
    for change in &changes {
        change
            .apply(&mut tree)
            .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
        request.changes.push(change.clone());
    }

    let text = jsonc::update_preserving_comments(text, tree.as_object().unwrap_or(&Map::new()));
    Ok(Prepared::Change(PlannedChange::new(WritePlan { request, lines }, async move {
        let path = session.mutable_config_path();
        let draft = path.with_extension(format!("json.{}", std::process::id()));
        if let Err(error) = replace_file(session, &path, &draft, &text) {
            let _ = std::fs::remove_file(&draft);
            return Err(error);
        }
        Ok(ConfigWritten { written: Some(note), message: format!("written to {}", path.display()) })
    })))
}

/// Writes `text` to `draft`, validates it, and then renames it to `path`.
fn replace_file(
    session: &Session,
    path: &Path,
    draft: &Path,
    text: &str,
) -> Result<(), CommandError> {
    let failed = |error| CommandError::file_operation("write", path, &error);
    write_draft(draft, text).map_err(failed)?;

    // The text is validated as a file, so that an error names its line.
    let checked = Session { config_file: Some(draft.to_owned()), ..session.clone() };
    configuration::load_merged_json(&checked, None)
        .map_err(|error| error.with_original_path(path, draft))?;

    std::fs::rename(draft, path).map_err(failed)?;
    let directory = path.parent().unwrap_or(path);
    raptor_sys::files::sync_directory(directory).map_err(|error| failed(error.source))
}

fn write_draft(draft: &Path, text: &str) -> io::Result<()> {
    if let Some(directory) = draft.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(draft)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    async fn run(
        session: &Session,
        changes: Vec<FieldChange>,
        note: Option<String>,
    ) -> Result<(), CommandError> {
        plan(session, changes, note).await?.perform().await.map(drop)
    }

    fn set(path: &str, value: Value) -> FieldChange {
        FieldChange::Set { path: path.parse().unwrap(), value }
    }

    #[test]
    fn only_a_new_backup_target_gets_volumes_unasked() {
        let before = json!({"backup": {"targets": {"old": {"url": "/a"}}}});
        let targets = json!({
            "old": {"url": "/b"}, "new": {"url": "/c"}, "excluded": {"url": "/d", "volumes": false},
        });
        let changes = volumes_for_new_targets(&before, &json!({"backup": {"targets": targets}}));
        assert_eq!(changes, [set("backup.targets.new.volumes", json!(true))]);
    }

    #[tokio::test]
    async fn config_changes_without_a_cluster_are_written_to_a_private_file() {
        use std::os::unix::fs::PermissionsExt;

        let home = tempfile::tempdir().unwrap();
        let session = Session::new(home.path());
        run(&session, vec![set("mesh.rings", json!(4))], None).await.unwrap();
        run(&session, vec![set("mesh.ping_interval_ms", json!(900))], None).await.unwrap();
        let typo = vec![set("mesh.ring", json!(1))];
        let error = run(&session, typo, None).await.unwrap_err().render(false);
        assert!(error.contains("did you mean \"rings\"?"), "{error}");

        let path = session.mutable_config_path();
        let written: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        assert_eq!(written, json!({"mesh": {"rings": 4, "ping_interval_ms": 900}}));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 1, "a temporary file is left");

        let unset = |path: &str| vec![FieldChange::Unset { path: path.parse().unwrap() }];
        for (path, left) in [
            ("mesh.rings", json!({"mesh": {"ping_interval_ms": 900}})),
            ("mesh.ping_interval_ms", json!({})),
        ] {
            run(&session, unset(path), None).await.unwrap();
            let written: Value =
                serde_json::from_slice(&std::fs::read(session.mutable_config_path()).unwrap())
                    .unwrap();
            assert_eq!(written, left);
        }

        std::fs::write(&path, "{\n  // Three are enough.\n  \"mesh\": {\"rings\": 3,},\n}\n")
            .unwrap();
        run(&session, vec![set("user.a", json!(1))], None).await.unwrap();
        let written = std::fs::read_to_string(&path).unwrap();
        assert!(written.contains("// Three are enough.\n  \"mesh\": {\"rings\": 3,}"), "{written}");
        assert!(written.contains("\"a\": 1"), "{written}");
    }

    #[test]
    fn config_changes_are_written_below_the_config_key_and_summarised() {
        let changes: Vec<FieldChange> =
            ["a", "b", "c.d", "e"].map(|path| set(path, json!(1))).into();
        let FieldChange::Set { path, .. } = fields::config_change(&changes[2]) else {
            panic!("a set stays a set");
        };
        assert_eq!(path.to_string(), "config.c.d");
        assert_eq!(summary(&changes), "set a, set b, set c.d and 1 more");
    }
}
