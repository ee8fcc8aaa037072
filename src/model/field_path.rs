//! Paths in a JSON tree (`mesh.rings`, `modules."a.b"` or `/mesh/rings`), and changes at them, as `config
//! set` and `config unset` make them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::json::Json;

/// Most keys in one path: deeper trees are refused, so that no reader runs out of stack.
pub const DEPTH_MAX: usize = 64;

/// Longest key in bytes.
pub const KEY_LENGTH_MAX: usize = 1024;

/// The keys from the root down to a value. The empty path is the root itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct FieldPath(Vec<String>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldPathError {
    /// Two dots in a row, or a dot at either end.
    #[error("{0:?} has an empty key; if that is intended, write \"\"")]
    EmptyKey(String),
    /// A `"` that is not closed, or text next to a quoted key.
    #[error("{0:?}: a quoted key ends with a quote, and then a dot or nothing follows")]
    Quote(String),
    /// A `~` that is neither `~0` nor `~1` (RFC 6901, section 3).
    #[error("{0:?} has a '~' that is neither ~0 nor ~1")]
    Tilde(String),
    #[error("the path has {0} keys; the limit is 64")]
    TooDeep(usize),
    #[error("the key has {0} bytes; the limit is 1024")]
    KeyTooLong(usize),
}

impl FieldPath {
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

    pub fn root() -> Self {
        Self::default()
    }

    pub fn keys(&self) -> &[String] {
        &self.0
    }

    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    pub fn join(&self, key: impl Into<String>) -> Self {
        let mut keys = self.0.clone();
        keys.push(key.into());
        Self(keys)
    }

    /// This path without its last key; the root stays the root.
    pub fn parent(&self) -> Self {
        Self(self.0.split_last().map_or_else(Vec::new, |(_, parents)| parents.to_vec()))
    }

    /// This path below `parent`: `config` + `mesh.rings` = `config.mesh.rings`.
    pub fn under(&self, parent: &Self) -> Self {
        Self(parent.0.iter().chain(&self.0).cloned().collect())
    }

    /// This path relative to `parent`; none when it is not below it.
    pub fn relative_to(&self, parent: &Self) -> Option<Self> {
        self.0.strip_prefix(parent.0.as_slice()).map(|rest| Self(rest.to_vec()))
    }

    /// The value at this path of `tree`. A number can also be an index into a list.
    pub fn find<'v>(&self, tree: &'v Value) -> Option<&'v Value> {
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

/// JSON pointer (RFC 6901) without its first `/`.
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

/// Keys joined by dots; a key in JSON quotes may contain anything.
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

fn shorten(text: &str) -> String {
    text.chars().take(200).collect()
}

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

/// One change of a JSON tree. In the API it looks like `{"change": "set", "path": "a.b", "value": 1}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "WireChange", try_from = "WireChange")]
pub enum FieldChange {
    /// Sets the value at `path` and replaces any old one.
    Set { path: FieldPath, value: Value },
    /// Like `Set`, with a value whose numbers [`Value`] would round.
    SetExact { path: FieldPath, value: Json },
    /// Removes the value at `path`. A missing value is not an error.
    Unset { path: FieldPath },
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
    /// Serde keeps only the message of an error.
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

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldChangeError {
    #[error("cannot change the root: give the path of a key")]
    Root,
    /// A value above the path is not an object.
    #[error("{path} is {found}, not an object, so it cannot contain keys")]
    NotAnObject { path: FieldPath, found: &'static str },
    #[error("{path} would be nested deeper than 64 levels")]
    TooDeep { path: FieldPath },
}

impl FieldChange {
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

    /// The new value; none for a removal.
    pub fn json(&self) -> Option<Json> {
        match self {
            Self::Set { value, .. } => Some(Json::from(value)),
            Self::SetExact { value, .. } => Some(value.clone()),
            Self::Unset { .. } => None,
        }
    }

    /// Checks everything that does not depend on a tree.
    pub fn check(&self) -> Result<(), FieldChangeError> {
        if self.path().is_root() {
            return Err(FieldChangeError::Root);
        }
        match self {
            Self::Set { path, value } => check_value(path, value, path.keys().len()),
            Self::SetExact { path, value } => {
                check_value(path, &value.to_value(), path.keys().len())
            }
            Self::Unset { .. } => Ok(()),
        }
    }

    /// Applies the change to `tree`, which becomes an object if it is not one. An object goes with its last
    /// key, as in the document. An error leaves `tree` unchanged.
    pub fn apply(&self, tree: &mut Value) -> Result<(), FieldChangeError> {
        self.check()?;
        let Some((last, parents)) = self.path().keys().split_last() else {
            return Err(FieldChangeError::Root);
        };
        let Some(json) = self.json() else {
            remove(tree, parents, last);
            return Ok(());
        };
        check_parents(self.path(), tree, parents)?;
        let mut map = object(tree);
        for key in parents {
            map = object(map.entry(key.clone()).or_insert(Value::Null));
        }
        map.insert(last.clone(), json.to_value());
        Ok(())
    }
}

/// Removes a key, and the objects above that have no other.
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

fn object(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    match value {
        Value::Object(map) => map,
        _ => unreachable!("turned into an object above"),
    }
}

fn check_parents(
    path: &FieldPath,
    tree: &Value,
    parents: &[String],
) -> Result<(), FieldChangeError> {
    let mut here = Some(tree);
    for (depth, key) in parents.iter().enumerate() {
        here = here.and_then(|value| value.get(key.as_str()));
        match here {
            None | Some(Value::Null) => return Ok(()),
            Some(Value::Object(_)) => {}
            Some(other) => {
                let keys = path.keys().iter().take(depth + 1).cloned();
                let path = FieldPath::from_keys(keys).unwrap_or_default();
                return Err(FieldChangeError::NotAnObject { path, found: kind(other) });
            }
        }
    }
    Ok(())
}

fn check_value(path: &FieldPath, value: &Value, depth: usize) -> Result<(), FieldChangeError> {
    if depth > DEPTH_MAX {
        return Err(FieldChangeError::TooDeep { path: path.clone() });
    }
    match value {
        Value::Array(items) => items.iter().try_for_each(|item| check_value(path, item, depth + 1)),
        Value::Object(map) => {
            map.values().try_for_each(|child| check_value(path, child, depth + 1))
        }
        _ => Ok(()),
    }
}

/// The type of a value, for messages.
pub fn kind(value: &Value) -> &'static str {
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
        assert_eq!("a.0.b".parse::<FieldPath>().unwrap().find(&tree), Some(&Value::from(7)));
        assert_eq!("a.1.b".parse::<FieldPath>().unwrap().find(&tree), None);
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
