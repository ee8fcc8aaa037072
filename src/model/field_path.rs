//! Paths in a JSON tree, such as `mesh.rings`, `modules."a.b"` or `/mesh/rings`, and the changes
//! that `config set` and `config unset` make at a path.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::json::Json;

/// The maximum number of keys in a path. Deeper trees are rejected, so that no parser overflows its
/// stack.
pub const DEPTH_MAX: usize = 64;

/// The maximum length of one key, in bytes.
pub const KEY_LENGTH_MAX: usize = 1024;

/// The keys from the root down to a value. The empty path is the root itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct FieldPath(Vec<String>);

/// Why a [`FieldPath`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldPathError {
    /// The path has two dots in a row, or a dot at either end.
    #[error("{0:?} has an empty key; if that is intended, write \"\"")]
    EmptyKey(String),
    /// The path has an unclosed `"`, or text next to a quoted key.
    #[error("{0:?}: a quoted key needs a closing quote, followed by a dot or the end of the path")]
    Quote(String),
    /// The path has a `~` that is neither `~0` nor `~1` (RFC 6901, section 3).
    #[error("{0:?} has a '~' that is neither ~0 nor ~1")]
    Tilde(String),
    /// The path has this many keys, which exceeds [`DEPTH_MAX`].
    #[error("the path has {0} keys; the limit is 64")]
    TooDeep(usize),
    /// A key has this many bytes, which exceeds [`KEY_LENGTH_MAX`].
    #[error("the key has {0} bytes; the limit is 1024")]
    KeyTooLong(usize),
}

impl FieldPath {
    /// Creates a path from its keys, outermost first.
    ///
    /// # Errors
    ///
    /// Fails if there are more than [`DEPTH_MAX`] keys, or if a key is longer than
    /// [`KEY_LENGTH_MAX`].
    pub fn from_keys<K: Into<String>>(
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Self, FieldPathError> {
        let keys: Vec<String> = keys.into_iter().map(Into::into).collect();
        if keys.len() > DEPTH_MAX {
            return Err(FieldPathError::TooDeep(keys.len()));
        }
        match keys.iter().find(|key| key.len() > KEY_LENGTH_MAX) {
            Some(key) => Err(FieldPathError::KeyTooLong(key.len())),
            None => Ok(Self(keys)),
        }
    }

    /// Returns the empty path, which refers to the whole tree.
    pub fn root() -> Self {
        Self::default()
    }

    /// Returns the keys of the path, outermost first.
    pub fn keys(&self) -> &[String] {
        &self.0
    }

    /// Returns whether the path is empty, and so refers to the whole tree.
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns this path with `key` appended. The limits on depth and key length are not checked.
    pub fn join(&self, key: impl Into<String>) -> Self {
        let mut keys = self.0.clone();
        keys.push(key.into());
        Self(keys)
    }

    /// Returns this path without its last key. The parent of the root is the root.
    pub fn parent(&self) -> Self {
        Self(self.0.split_last().map_or_else(Vec::new, |(_, parents)| parents.to_vec()))
    }

    /// Returns this path prefixed with `parent`. For example, `mesh.rings` under `config` is
    /// `config.mesh.rings`.
    pub fn prefixed_with(&self, parent: &Self) -> Self {
        Self(parent.0.iter().chain(&self.0).cloned().collect())
    }

    /// Returns this path without the prefix `parent`, or `None` if it does not start with `parent`.
    pub fn relative_to(&self, parent: &Self) -> Option<Self> {
        self.0.strip_prefix(parent.0.as_slice()).map(|rest| Self(rest.to_vec()))
    }

    /// Returns the value at this path in `tree`, if there is one. A numeric key can index into an
    /// array.
    pub fn value_in<'v>(&self, tree: &'v Value) -> Option<&'v Value> {
        self.0.iter().try_fold(tree, |value, key| match value {
            Value::Object(map) => map.get(key),
            Value::Array(items) => items.get(key.parse::<usize>().ok()?),
            _ => None,
        })
    }
}

impl FromStr for FieldPath {
    type Err = FieldPathError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let keys = if text.is_empty() {
            Vec::new()
        } else if let Some(pointer) = text.strip_prefix('/') {
            parse_pointer(text, pointer)?
        } else {
            parse_dotted(text)?
        };
        Self::from_keys(keys)
    }
}

/// Splits a JSON pointer (RFC 6901) into keys. `pointer` is `text` without its leading `/`.
fn parse_pointer(text: &str, pointer: &str) -> Result<Vec<String>, FieldPathError> {
    let unescape = |part: &str| {
        let mut key = String::with_capacity(part.len());
        let mut characters = part.chars();
        while let Some(character) = characters.next() {
            key.push(match character {
                '~' => match characters.next() {
                    Some('0') => '~',
                    Some('1') => '/',
                    _ => return Err(FieldPathError::Tilde(shorten(text))),
                },
                plain => plain,
            });
        }
        Ok(key)
    };
    pointer.split('/').map(unescape).collect()
}

/// Splits a dotted path into keys. A key that is quoted as a JSON string may contain any character.
fn parse_dotted(text: &str) -> Result<Vec<String>, FieldPathError> {
    let mut keys = Vec::new();
    let mut rest = text;
    loop {
        let (key, after) = if rest.starts_with('"') {
            let mut stream = serde_json::Deserializer::from_str(rest).into_iter::<String>();
            match stream.next() {
                Some(Ok(key)) => (key, &rest[stream.byte_offset()..]),
                _ => return Err(FieldPathError::Quote(shorten(text))),
            }
        } else {
            let end = rest.find('.').unwrap_or(rest.len());
            if end == 0 {
                return Err(FieldPathError::EmptyKey(shorten(text)));
            }
            (rest[..end].to_owned(), &rest[end..])
        };
        keys.push(key);
        match after.strip_prefix('.') {
            Some(next) => rest = next,
            None if after.is_empty() => return Ok(keys),
            None => return Err(FieldPathError::Quote(shorten(text))),
        }
    }
}

/// Truncates user input for an error message.
fn shorten(text: &str) -> String {
    text.chars().take(200).collect()
}

/// Returns whether `key` can appear in a dotted path without quotes.
fn is_plain(key: &str) -> bool {
    !key.is_empty()
        && key.chars().all(|character| character.is_alphanumeric() || "_-@:$".contains(character))
}

impl fmt::Display for FieldPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, key) in self.0.iter().enumerate() {
            if index > 0 {
                formatter.write_str(".")?;
            }
            if is_plain(key) {
                formatter.write_str(key)?;
            } else {
                write!(formatter, "{}", Value::from(key.as_str()))?;
            }
        }
        Ok(())
    }
}

/// One change of a JSON tree. In the API it looks like
/// `{"change": "set", "path": "a.b", "value": 1}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "WireChange", try_from = "WireChange")]
pub enum FieldChange {
    /// Sets the value at `path` and replaces any old one.
    Set {
        /// The path to write. Missing parent objects are created.
        path: FieldPath,
        /// The new value.
        value: Value,
    },
    /// Sets a value like [`Self::Set`], but keeps the exact digits of numbers that [`Value`] would
    /// round.
    SetExact {
        /// The path to write. Missing parent objects are created.
        path: FieldPath,
        /// The new value, as JSON text.
        value: Json,
    },
    /// Removes the value at `path`. A missing value is not an error.
    Unset {
        /// The path of the value to remove.
        path: FieldPath,
    },
}

/// A [`FieldChange`] in the format of the API. A path is `a.b.c` or `/a/b/c`.
#[derive(Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
enum WireChange {
    Set { path: String, value: Value },
    SetExact { path: String, json: String },
    Unset { path: String },
}

impl From<FieldChange> for WireChange {
    fn from(change: FieldChange) -> Self {
        let path = change.path().to_string();
        match change {
            FieldChange::Set { value, .. } => Self::Set { path, value },
            FieldChange::SetExact { value, .. } => {
                Self::SetExact { path, json: value.as_str().to_owned() }
            }
            FieldChange::Unset { .. } => Self::Unset { path },
        }
    }
}

impl TryFrom<WireChange> for FieldChange {
    /// A plain message is enough, because serde keeps only the text of an error.
    type Error = String;

    fn try_from(change: WireChange) -> Result<Self, Self::Error> {
        let parse =
            |path: &str| path.parse::<FieldPath>().map_err(|error| format!("{path:?}: {error}"));
        Ok(match change {
            WireChange::Set { path, value } => Self::Set { path: parse(&path)?, value },
            WireChange::SetExact { path, json } => {
                let value = Json::parse(&json).map_err(|error| format!("{path}: {error}"))?;
                Self::SetExact { path: parse(&path)?, value }
            }
            WireChange::Unset { path } => Self::Unset { path: parse(&path)? },
        })
    }
}

/// Why a [`FieldChange`] cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldChangeError {
    /// The path is empty. The whole tree cannot be replaced or removed.
    #[error("cannot change the root: give the path of a key")]
    Root,
    /// A value above the path is not an object.
    #[error("{path} is {found}, not an object, so it cannot contain keys")]
    NotAnObject {
        /// The path of the parent value that is not an object.
        path: FieldPath,
        /// The JSON type of that value, such as "a number".
        found: &'static str,
    },
    /// The new value would make the tree deeper than [`DEPTH_MAX`].
    #[error("{path} would be nested deeper than 64 levels")]
    TooDeep {
        /// The path of the rejected change.
        path: FieldPath,
    },
}

impl FieldChange {
    /// Returns the path whose value is set or removed.
    pub fn path(&self) -> &FieldPath {
        match self {
            Self::Set { path, .. } | Self::SetExact { path, .. } | Self::Unset { path } => path,
        }
    }

    /// Returns the same change for another path.
    pub fn with_path(self, path: FieldPath) -> Self {
        match self {
            Self::Set { value, .. } => Self::Set { path, value },
            Self::SetExact { value, .. } => Self::SetExact { path, value },
            Self::Unset { .. } => Self::Unset { path },
        }
    }

    /// Returns the new value, or `None` if the change is a removal.
    pub fn new_value(&self) -> Option<Json> {
        match self {
            Self::Set { value, .. } => Some(Json::from(value)),
            Self::SetExact { value, .. } => Some(value.clone()),
            Self::Unset { .. } => None,
        }
    }

    /// Validates the change by itself, without a tree to apply it to.
    ///
    /// # Errors
    ///
    /// Fails if the path is the root, or if the value would be nested deeper than [`DEPTH_MAX`].
    pub fn check(&self) -> Result<(), FieldChangeError> {
        if self.path().is_root() {
            return Err(FieldChangeError::Root);
        }
        match self {
            Self::Set { path, value } => check_depth(path, value, path.keys().len()),
            Self::SetExact { path, value } => {
                check_depth(path, &value.to_value(), path.keys().len())
            }
            Self::Unset { .. } => Ok(()),
        }
    }

    /// Applies the change to `tree`. Setting a value turns `tree` into an object if necessary. As
    /// in the document, removing the last key of an object removes the object too.
    ///
    /// # Errors
    ///
    /// Fails if [`Self::check`] fails, or if a parent of the path is not an object. `tree` is then
    /// unchanged.
    pub fn apply(&self, tree: &mut Value) -> Result<(), FieldChangeError> {
        self.check()?;
        let Some((last, parents)) = self.path().keys().split_last() else {
            return Err(FieldChangeError::Root);
        };
        let Some(json) = self.new_value() else {
            remove(tree, parents, last);
            return Ok(());
        };
        check_parents(self.path(), tree, parents)?;

        let mut map = ensure_object(tree);
        for key in parents {
            map = ensure_object(map.entry(key.clone()).or_insert(Value::Null));
        }
        map.insert(last.clone(), json.to_value());
        Ok(())
    }
}

/// Removes the key `last` below `parents`, and every parent object that becomes empty as a result.
fn remove(tree: &mut Value, parents: &[String], last: &String) {
    let Value::Object(map) = tree else { return };
    let Some((first, rest)) = parents.split_first() else {
        map.remove(last);
        return;
    };
    let Some(below) = map.get_mut(first) else { return };
    let had_keys = below.as_object().is_some_and(|below| !below.is_empty());
    remove(below, rest, last);
    if had_keys && below.as_object().is_some_and(Map::is_empty) {
        map.remove(first);
    }
}

/// Returns `value` as an object, after replacing any other type with an empty object.
fn ensure_object(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    match value {
        Value::Object(map) => map,
        _ => unreachable!("turned into an object above"),
    }
}

/// Checks that every existing value along `parents` is an object or null.
fn check_parents(
    path: &FieldPath,
    tree: &Value,
    parents: &[String],
) -> Result<(), FieldChangeError> {
    let mut current = Some(tree);
    for (depth, key) in parents.iter().enumerate() {
        current = current.and_then(|value| value.get(key.as_str()));
        match current {
            None | Some(Value::Null) => return Ok(()),
            Some(Value::Object(_)) => {}
            Some(other) => {
                let keys = path.keys().iter().take(depth + 1).cloned();
                let path = FieldPath::from_keys(keys).unwrap_or_default();
                return Err(FieldChangeError::NotAnObject {
                    path,
                    found: describe_json_type(other),
                });
            }
        }
    }
    Ok(())
}

/// Checks that `value`, placed at `depth`, is not nested deeper than [`DEPTH_MAX`].
fn check_depth(path: &FieldPath, value: &Value, depth: usize) -> Result<(), FieldChangeError> {
    if depth > DEPTH_MAX {
        return Err(FieldChangeError::TooDeep { path: path.clone() });
    }
    match value {
        Value::Array(items) => items.iter().try_for_each(|item| check_depth(path, item, depth + 1)),
        Value::Object(map) => {
            map.values().try_for_each(|child| check_depth(path, child, depth + 1))
        }
        _ => Ok(()),
    }
}

/// Describes the JSON type of `value` for an error message, such as "a number".
pub fn describe_json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn keys(text: &str) -> Vec<String> {
        text.parse::<FieldPath>().unwrap().keys().to_vec()
    }

    #[test]
    fn dotted_paths_and_json_pointers_give_the_same_path() {
        assert_eq!(keys("a.b.c"), ["a", "b", "c"]);
        assert_eq!(keys("/a/b/c"), ["a", "b", "c"]);
        assert_eq!(keys(r#"a."b.c".d"#), ["a", "b.c", "d"]);
        assert_eq!(keys("/a/b.c/~0~1"), ["a", "b.c", "~/"]);
        assert_eq!(keys(r#""".x"#), ["", "x"]);
        assert!(keys("").is_empty());
    }

    #[test]
    fn malformed_paths_are_refused() {
        for text in ["a..b", ".a", "a.", r#""a"#, r#""a"b"#, "/~2", "/a~"] {
            assert!(text.parse::<FieldPath>().is_err(), "{text}");
        }
        let deep = vec!["a"; DEPTH_MAX + 1].join(".");
        assert_eq!(deep.parse::<FieldPath>(), Err(FieldPathError::TooDeep(DEPTH_MAX + 1)));
    }

    #[test]
    fn path_finds_values_inside_objects_and_arrays() {
        let tree = serde_json::json!({"a": [{"b": 7}]});
        assert_eq!(keys("a.0.b").len(), 3);
        assert_eq!("a.0.b".parse::<FieldPath>().unwrap().value_in(&tree), Some(&Value::from(7)));
        assert_eq!("a.1.b".parse::<FieldPath>().unwrap().value_in(&tree), None);
    }

    proptest! {
        #[test]
        fn displayed_path_parses_to_the_same_path(keys in proptest::collection::vec(any::<String>(), 0..6)) {
            let path = FieldPath::from_keys(keys).unwrap();
            prop_assert_eq!(path.to_string().parse::<FieldPath>().unwrap(), path);
        }
    }

    #[test]
    fn arbitrary_text_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = String::from_utf8_lossy(bytes).parse::<FieldPath>();
        });
    }

    fn set(path: &str, value: Value) -> FieldChange {
        FieldChange::Set { path: path.parse().unwrap(), value }
    }

    fn unset(path: &str) -> FieldChange {
        FieldChange::Unset { path: path.parse().unwrap() }
    }

    #[test]
    fn changes_have_the_format_of_the_api() {
        let exact =
            FieldChange::SetExact { path: "c".parse().unwrap(), value: Json::parse("2").unwrap() };
        let changes = vec![set("a.b", json!(1)), exact, unset("/d.e")];
        let encoded = json!([
            {"change": "set", "path": "a.b", "value": 1},
            {"change": "set_exact", "path": "c", "json": "2"},
            {"change": "unset", "path": "\"d.e\""},
        ]);
        assert_eq!(json!(changes), encoded);
        assert_eq!(serde_json::from_value::<Vec<FieldChange>>(encoded).unwrap(), changes);

        let invalid = json!({"change": "unset", "path": "a..b"});
        serde_json::from_value::<FieldChange>(invalid).unwrap_err();
    }

    #[test]
    fn configuration_change_sets_or_unsets_a_value() {
        let mut tree = json!({"a": null, "b": 1});
        set("a.x.y", json!([1])).apply(&mut tree).unwrap();
        assert_eq!(tree, json!({"a": {"x": {"y": [1]}}, "b": 1}));
        unset("a.x.y").apply(&mut tree).unwrap();
        unset("nothing.here").apply(&mut tree).unwrap();
        assert_eq!(tree, json!({"b": 1}));
        set("e", json!({})).apply(&mut tree).unwrap();
        unset("e.x").apply(&mut tree).unwrap();
        assert_eq!(tree, json!({"b": 1, "e": {}}));
    }

    #[test]
    fn invalid_configuration_changes_are_refused() {
        let mut tree = json!({"b": 1});
        let error = set("b.c", json!(2)).apply(&mut tree).unwrap_err();
        assert_eq!(error.to_string(), "b is a number, not an object, so it cannot contain keys");
        assert_eq!(tree, json!({"b": 1}));
        assert_eq!(unset("").check(), Err(FieldChangeError::Root));
        let deep = (0..DEPTH_MAX).fold(json!(1), |inner, _| json!([inner]));
        assert!(matches!(set("d", deep).check(), Err(FieldChangeError::TooDeep { .. })));
    }
}
