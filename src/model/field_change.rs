//! Changes to a JSON tree, as `config set` and `config unset` make them.

use serde_json::{Map, Value};

use crate::field_path::{DEPTH_MAX, FieldPath};
use crate::json::Json;

/// One change.
#[derive(Debug, Clone, PartialEq)]
pub enum FieldChange {
    /// Sets the value at `path` and replaces any old one.
    Set {
        /// The place.
        path: FieldPath,
        /// The new value.
        value: Value,
    },
    /// Like `Set`, with a value whose numbers [`Value`] would round.
    SetExact {
        /// The place.
        path: FieldPath,
        /// The new value.
        value: Json,
    },
    /// Removes the value at `path`. A missing value is not an error.
    Unset {
        /// The place.
        path: FieldPath,
    },
}

/// Why a change is not possible.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldChangeError {
    /// The root itself cannot be replaced or removed.
    #[error("cannot change the root: give the path of a key")]
    Root,
    /// A value above the path is not an object.
    #[error("{path} is {found}, not an object, so it cannot contain keys")]
    NotAnObject {
        /// Path of that value.
        path: FieldPath,
        /// What it is.
        found: &'static str,
    },
    /// Deeper than [`DEPTH_MAX`] levels.
    #[error("{path} would be nested deeper than 64 levels")]
    TooDeep {
        /// The path of the change.
        path: FieldPath,
    },
}

impl FieldChange {
    /// The path of the change.
    pub fn path(&self) -> &FieldPath {
        match self {
            Self::Set { path, .. } | Self::SetExact { path, .. } | Self::Unset { path } => path,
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
    ///
    /// # Errors
    /// All of [`FieldChangeError`] except `NotAnObject`.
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
    /// key, as in the document.
    ///
    /// # Errors
    /// [`FieldChangeError`]; then `tree` is unchanged.
    pub fn apply(&self, tree: &mut Value) -> Result<(), FieldChangeError> {
        self.check()?;
        let Some((last, parents)) = self.path().keys().split_last() else {
            return Err(FieldChangeError::Root);
        };
        let Some(json) = self.json() else {
            remove(tree, parents, last);
            return Ok(());
        };
        check_way(self.path(), tree, parents)?;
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

/// Turns `value` into an object, unless it is one.
fn object(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    match value {
        Value::Object(map) => map,
        _ => unreachable!("turned into an object above"),
    }
}

fn check_way(path: &FieldPath, tree: &Value, parents: &[String]) -> Result<(), FieldChangeError> {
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
    use serde_json::json;

    use super::*;

    fn set(path: &str, value: Value) -> FieldChange {
        FieldChange::Set { path: path.parse().unwrap(), value }
    }

    fn unset(path: &str) -> FieldChange {
        FieldChange::Unset { path: path.parse().unwrap() }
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
