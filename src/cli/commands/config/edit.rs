//! `raptor config edit`, and the changes from one configuration to another.

use std::io::IsTerminal;
use std::path::Path;
use std::process::Command;

use raptor_client::confirm::confirm;
use raptor_client::error::CommandError;
use raptor_client::session::Session;
use raptor_client::{configuration, input_file};
use raptor_machines::config::durations::convert_durations;
use raptor_machines::config::jsonc;
use raptor_model::text_decoding::decode;
use raptor_model::{FieldChange, FieldPath};
use serde_json::{Map, Value};

use crate::cli::commands::config::{ConfigSource, exact, write};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::print_message;

/// Opens the layer that changes are written to in an editor, again until the result is valid.
pub async fn run(globals: &GlobalOptions, note: Option<String>) -> CommandResult<'_> {
    let (before, text) = current(globals).await?;
    let parent = std::env::temp_dir();
    let folder = input_file::private_folder(&parent)
        .map_err(|error| CommandError::file("create a folder in", &parent, &error))?;
    let file = folder.path().join("mutable_config.json");
    std::fs::write(&file, &text).map_err(|error| CommandError::file("write", &file, &error))?;
    loop {
        open_editor(&file)?;
        // Read again: the editor may be open for hours while others write.
        let sources = ConfigSource::open(globals).await?;
        let result = read(&file, &before)
            .and_then(|edited| check(globals, &sources, &edited.1).map(|()| edited));
        let is_file = sources.document.is_none();
        match result {
            Ok((new, changes)) if changes.is_empty() && !(is_file && new != text) => {
                return write::run(globals, changes, note).await;
            }
            Ok((new, changes)) => {
                let found = sources.own_layer(globals)?;
                if let Some(error) = overtaken(&before, &found, &changes) {
                    // Keep the folder, so that the user's text is not lost.
                    let _ = folder.keep();
                    let hint =
                        "`raptor config edit` starts from the current values; your text is kept in";
                    return Err(error.with_hint(format!("{hint} {}", file.display())));
                }
                if is_file {
                    let comments = || changes.is_empty().then(|| "change comments".to_owned());
                    let note = note.or_else(comments);
                    return write::write_file(
                        globals,
                        &new,
                        write::describe(&changes),
                        &changes,
                        note,
                    );
                }
                return write::with(globals, sources, changes, note);
            }
            Err(error) if std::io::stdin().is_terminal() => {
                print_message(error.render(false).trim_end());
                // With `--yes`, this would repeat forever.
                confirm(&Session { yes: false, ..globals.session.clone() }, "edit again").await?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// The layer that changes are written to, and its text. Only a file has comments.
async fn current(globals: &GlobalOptions) -> Result<(Value, String), CommandError> {
    let sources = ConfigSource::open(globals).await?;
    let layer = sources.own_layer(globals)?;
    let text = match sources.document {
        Some(_) => String::new(),
        None => configuration::file_text(globals)?,
    };
    let text = jsonc::update(&text, layer.as_object().unwrap_or(&Map::new()));
    Ok((layer, text))
}

/// An error if somebody else changed, between `before` and `found`, a value that `changes` would change.
fn overtaken(before: &Value, found: &Value, changes: &[FieldChange]) -> Option<CommandError> {
    let mut error: Option<CommandError> = None;
    for change in changes {
        let path = change.path();
        let (old, new) = (path.find(before), path.find(found));
        let wanted = match change {
            FieldChange::Set { value, .. } => Some(value),
            FieldChange::SetExact { .. } | FieldChange::Unset { .. } => None,
        };
        // Nothing is lost if the other person has set the same value.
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

fn open_editor(file: &Path) -> Result<(), CommandError> {
    let set = |key| std::env::var(key).ok().filter(|value: &String| !value.trim().is_empty());
    let editor = set("VISUAL").or_else(|| set("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    // A shell splits the variable, because it may have options; the file is a separate argument.
    let status = Command::new("sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(file)
        .status()
        .map_err(|error| CommandError::user(format!("cannot run {editor}: {error}")))?;
    if status.success() {
        return Ok(());
    }
    let how = match status.code() {
        Some(code) => format!("exit status {code}"),
        None => "a signal".to_owned(),
    };
    Err(CommandError::user(format!("{editor} ended with {how}; nothing was changed"))
        .with_hint("choose another editor with EDITOR"))
}

/// The edited text, and how its values differ from `before`.
fn read(file: &Path, before: &Value) -> Result<(String, Vec<FieldChange>), CommandError> {
    let bytes = std::fs::read(file).map_err(|error| CommandError::file("read", file, &error))?;
    let text = decode(&bytes).map_err(|error| {
        CommandError::config(format!("the configuration cannot be read: {error}"))
    })?;
    let mut after: Value = serde_json::from_str(&jsonc::to_json(&text)).map_err(|error| {
        CommandError::config(format!("the configuration is not valid JSON: {error}"))
    })?;
    exact(&text)?;
    if !after.is_object() {
        return Err(CommandError::config("the configuration must be a JSON object"));
    }
    convert_durations(&FieldPath::root(), &mut after);
    Ok((text.into_owned(), between(before, &after)))
}

fn check(
    globals: &GlobalOptions,
    sources: &ConfigSource,
    changes: &[FieldChange],
) -> Result<(), CommandError> {
    match &sources.document {
        Some(document) => {
            let known = configuration::problems(globals, document)?;
            write::validate_document(globals, document, &known, changes).map(drop)
        }
        // Without a cluster, the write itself validates before it replaces the file.
        None => Ok(()),
    }
}

/// The smallest set of changes that turns `before` into `after`. It leaves alone what others change at
/// the same time.
pub fn between(before: &Value, after: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    if let (Value::Object(before), Value::Object(after)) = (before, after) {
        compare(&FieldPath::root(), before, after, &mut changes);
    }
    changes
}

fn compare(
    here: &FieldPath,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    changes: &mut Vec<FieldChange>,
) {
    for key in before.keys().filter(|key| !after.contains_key(*key)) {
        changes.push(FieldChange::Unset { path: here.join(key) });
    }
    for (key, value) in after {
        let path = here.join(key);
        match (before.get(key), value) {
            (Some(same), value) if same == value => {}
            // An object goes with its last key, unless it is set to be empty.
            (Some(Value::Object(before)), Value::Object(after)) if !after.is_empty() => {
                compare(&path, before, after, changes);
            }
            (_, value) => changes.push(FieldChange::Set { path, value: value.clone() }),
        }
    }
}

/// The changes that merge `patch` into the configuration; null deletes a value.
pub fn patch(patch: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    if let Value::Object(layer) = patch {
        descend(&FieldPath::root(), layer, &mut changes);
    }
    changes
}

fn descend(here: &FieldPath, layer: &Map<String, Value>, changes: &mut Vec<FieldChange>) {
    for (key, value) in layer {
        let path = here.join(key);
        match value {
            Value::Null => changes.push(FieldChange::Unset { path }),
            Value::Object(inner) if !inner.is_empty() => descend(&path, inner, changes),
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
        let changes = between(&before, &mine);
        let overtaken = |found: Value| overtaken(&before, &found, &changes);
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
        let changes = patch(&json!({"a": {"b": null, "e": 4}, "d": {}}));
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
            prop_assert_eq!(apply(&before, &between(&before, &after)), after);
        }
    }
}
