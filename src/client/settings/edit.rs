//! Turns an edited text, or a file to merge, into changes of the configuration.

use std::path::Path;

use raptor_machines::config::durations::convert_to_milliseconds;
use raptor_machines::config::jsonc::{self, find_inexact_number};
use raptor_machines::config::load;
use raptor_model::{FieldChange, FieldPath};
use raptor_sys::text_file;
use serde_json::{Map, Value};

use crate::configuration;
use crate::error::CommandError;
use crate::input_file::InputFile;
use crate::session::Session;
use crate::settings::source::ConfigSource;
use crate::settings::write::{self, ConfigEdit, ConfigWrite};

/// The writable layer of the configuration, as a text for the user to edit.
pub struct EditableConfig {
    /// The values of the layer when editing started.
    before: Value,
    /// The text to open in the editor. It only has comments if the layer is the user's file.
    pub text: String,
}

/// A valid result of editing an [`EditableConfig`].
pub struct EditedConfig {
    text: String,
    changes: Vec<FieldChange>,
}

impl EditableConfig {
    /// Reads the current values.
    ///
    /// # Errors
    ///
    /// Fails like [`ConfigSource::open`].
    pub async fn open(session: &Session) -> Result<Self, CommandError> {
        let source = ConfigSource::open(session).await?;
        let before = source.writable_layer(session)?;
        let text = match source.document {
            Some(_) => String::new(),
            None => configuration::read_user_file(session)?,
        };
        let text =
            jsonc::update_preserving_comments(&text, before.as_object().unwrap_or(&Map::new()));
        Ok(Self { before, text })
    }

    /// Reads the edited text from `file`, and validates it against the current `source`.
    ///
    /// # Errors
    ///
    /// Returns the mistakes that the user can correct in the editor.
    pub fn read_and_validate(
        &self,
        session: &Session,
        source: &ConfigSource,
        file: &Path,
    ) -> Result<EditedConfig, CommandError> {
        let edited = read_edited(file, &self.before)?;
        // Without a cluster, the write itself validates before it replaces the file.
        if let Some(document) = &source.document {
            let known = configuration::validation_problems(session, document)?;
            write::validate_document(session, document, &known, &edited.changes)?;
        }
        Ok(edited)
    }

    /// Returns the error to report if somebody else has changed the same values meanwhile.
    ///
    /// # Errors
    ///
    /// Fails if the current configuration cannot be loaded.
    pub fn check_for_conflict(
        &self,
        session: &Session,
        source: &ConfigSource,
        edited: &EditedConfig,
    ) -> Result<Option<CommandError>, CommandError> {
        Ok(conflict_error(&self.before, &source.writable_layer(session)?, &edited.changes))
    }

    /// Plans to write what the user has edited.
    ///
    /// # Errors
    ///
    /// Fails like [`write::plan`].
    pub fn plan<'a>(
        &self,
        session: &'a Session,
        source: ConfigSource,
        edited: EditedConfig,
        note: Option<String>,
    ) -> Result<ConfigWrite<'a>, CommandError> {
        let EditedConfig { text, changes } = edited;
        let is_file = source.document.is_none();
        if changes.is_empty() && (!is_file || text == self.text) {
            return Ok(write::unchanged_result());
        }
        if !is_file {
            return write::plan_with_source(session, source, ConfigEdit::new(changes, note));
        }

        let note = match note {
            None if changes.is_empty() => Some("change comments".to_owned()),
            note => note,
        };
        write::plan_file_write(session, &text, ConfigEdit::new(changes, note))
    }
}

/// Plans to merge `file` into the configuration. A null in the file deletes a value.
///
/// # Errors
///
/// Fails if the file cannot be read, and like [`write::plan`].
pub async fn merge_file<'a>(
    session: &'a Session,
    file: &Path,
    note: Option<String>,
) -> Result<ConfigWrite<'a>, CommandError> {
    let values = configuration::read_patch(InputFile::open(session, file)?.path())?;
    let note = note.unwrap_or_else(|| format!("apply {}", file.display()));
    write::plan(session, patch_changes(&values), Some(note)).await
}

/// Returns an error if somebody else has changed, between `before` and `current`, a value that
/// `changes` would overwrite.
fn conflict_error(
    before: &Value,
    current: &Value,
    changes: &[FieldChange],
) -> Option<CommandError> {
    let mut error: Option<CommandError> = None;
    for change in changes {
        let path = change.path();
        let old = path.value_in(before);
        let new = path.value_in(current);
        let wanted = match change {
            FieldChange::Set { value, .. } => Some(value),
            FieldChange::SetExact { .. } | FieldChange::Unset { .. } => None,
        };
        // Nothing is lost if the other user has set the same value.
        if old == new || new == wanted {
            continue;
        }

        let [old, new] =
            [old, new].map(|value| value.map_or("not set".to_owned(), Value::to_string));
        let so_far = error.unwrap_or_else(|| {
            CommandError::user("somebody else changed the same values while you edited them")
        });
        error = Some(so_far.with_detail(format!("{path} was {old} and is {new}")));
    }
    error
}

/// Parses the edited text in `file`, and computes how its values differ from `before`.
fn read_edited(file: &Path, before: &Value) -> Result<EditedConfig, CommandError> {
    let text = text_file::read(file, load::FILE_SIZE_MAX).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData | std::io::ErrorKind::FileTooLarge => {
            CommandError::config(format!("the configuration cannot be read: {error}"))
        }
        _ => CommandError::file_operation("read", file, &error),
    })?;
    let mut after: Value = serde_json::from_str(&jsonc::to_json(&text)).map_err(|error| {
        CommandError::config(format!("the configuration is not valid JSON: {error}"))
    })?;
    check_numbers_are_exact(&text)?;
    if !after.is_object() {
        return Err(CommandError::config("the configuration must be a JSON object"));
    }
    convert_to_milliseconds(&FieldPath::root(), &mut after);
    Ok(EditedConfig { text, changes: diff(before, &after) })
}

/// Rejects a text that contains a number with too many digits to be stored exactly.
fn check_numbers_are_exact(text: &str) -> Result<(), CommandError> {
    let Some((_, number)) = find_inexact_number(text) else { return Ok(()) };
    let error = CommandError::usage(format!(
        "the number {number} has too many digits to be stored exactly"
    ));
    Err(error.with_hint("use `raptor config set`, which keeps all digits"))
}

/// Returns the smallest set of changes that turns `before` into `after`, so that concurrent changes
/// to other values are preserved.
fn diff(before: &Value, after: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    if let (Value::Object(before), Value::Object(after)) = (before, after) {
        diff_objects(&FieldPath::root(), before, after, &mut changes);
    }
    changes
}

/// Adds the differences between two objects at the path `parent` to `changes`.
fn diff_objects(
    parent: &FieldPath,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    changes: &mut Vec<FieldChange>,
) {
    for key in before.keys().filter(|key| !after.contains_key(*key)) {
        changes.push(FieldChange::Unset { path: parent.join(key) });
    }
    for (key, value) in after {
        let path = parent.join(key);
        match (before.get(key), value) {
            (Some(same), value) if same == value => {}
            // Removing its last key would remove the object too, so an empty object is set as a
            // whole.
            (Some(Value::Object(before)), Value::Object(after)) if !after.is_empty() => {
                diff_objects(&path, before, after, changes);
            }
            (_, value) => changes.push(FieldChange::Set { path, value: value.clone() }),
        }
    }
}

/// Returns the changes that merge `patch` into the configuration. A null deletes a value.
fn patch_changes(patch: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    if let Value::Object(layer) = patch {
        collect_patch_changes(&FieldPath::root(), layer, &mut changes);
    }
    changes
}

/// Adds the changes for the part of a patch at the path `parent` to `changes`.
fn collect_patch_changes(
    parent: &FieldPath,
    layer: &Map<String, Value>,
    changes: &mut Vec<FieldChange>,
) {
    for (key, value) in layer {
        let path = parent.join(key);
        match value {
            Value::Null => changes.push(FieldChange::Unset { path }),
            Value::Object(inner) if !inner.is_empty() => {
                collect_patch_changes(&path, inner, changes);
            }
            // An empty object removes nothing.
            Value::Object(_) => {}
            value => changes.push(FieldChange::Set { path, value: value.clone() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn config_edit_reports_concurrent_changes_and_does_not_overwrite_them() {
        let before = json!({"mesh": {"rings": 4}, "user": {"a": 1, "b": 1}});
        let mine = json!({"mesh": {"rings": 5}, "user": {"b": 1, "c": 2}});
        let changes = diff(&before, &mine);
        let overtaken = |found: Value| conflict_error(&before, &found, &changes);
        assert!(overtaken(before.clone()).is_none());
        // Changes of other values, or to the same value.
        let found = json!({"mesh": {"rings": 5, "port_mapping": true}, "user": {"a": 1, "b": 9}});
        assert!(overtaken(found).is_none());
        let error = overtaken(json!({"mesh": {"rings": 6}, "user": {"a": 2, "b": 1}})).unwrap();
        let message = error.render(false);
        assert!(message.contains("mesh.rings was 4 and is 6"), "{message}");
        assert!(message.contains("user.a was 1 and is 2"), "{message}");
    }

    fn apply(tree: &Value, changes: &[FieldChange]) -> Value {
        let mut tree = tree.clone();
        for change in changes {
            change.apply(&mut tree).unwrap();
        }
        tree
    }

    #[test]
    fn patch_changes_only_the_keys_that_it_names() {
        let before = json!({"a": {"b": 1, "c": 2}, "d": 3});
        let changes = patch_changes(&json!({"a": {"b": null, "e": 4}, "d": {}}));
        assert_eq!(apply(&before, &changes), json!({"a": {"c": 2, "e": 4}, "d": 3}));
    }

    fn tree() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![any::<i32>().prop_map(Value::from), "[a-c]".prop_map(Value::from)];
        let node = leaf.prop_recursive(3, 20, 4, |inner| {
            proptest::collection::btree_map("[a-d]", inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect()))
        });
        proptest::collection::btree_map("[a-d]", node, 0..4)
            .prop_map(|map| Value::Object(map.into_iter().collect()))
    }

    proptest! {
        #[test]
        fn applying_the_difference_of_two_values_turns_one_into_the_other(before in tree(), after in tree()) {
            prop_assert_eq!(apply(&before, &diff(&before, &after)), after);
        }
    }
}
