//! The tree of a YAML text, with the place of each value.

use std::collections::BTreeMap;

/// Where a value was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Place {
    /// The file, as a position in the loader's list.
    pub source: usize,
    /// The line, from 1.
    pub line: u32,
}

/// A value and its place. For the value of a key, this is the place of the key.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Node {
    pub value: Value,
    pub place: Place,
    pub tag: Option<MergeTag>,
}

/// How a value changes the one of an earlier file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeTag {
    /// `!reset`: it removes the key.
    Reset,
    /// `!override`: it replaces the value instead of being merged with it.
    Override,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Null,
    Bool(bool),
    /// A number, as Compose prints it.
    Number(String),
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

pub(super) type Map = BTreeMap<String, Node>;

impl Node {
    pub(super) fn new(value: Value, place: Place) -> Self {
        Self { value, place, tag: None }
    }

    /// The text of a scalar, as Compose puts it into a variable; none for null, lists and maps.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Bool(true) => Some("true"),
            Value::Bool(false) => Some("false"),
            Value::Number(text) | Value::Text(text) => Some(text),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    pub(super) fn map(&self) -> Option<&Map> {
        if let Value::Map(map) = &self.value { Some(map) } else { None }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.map()?.get(key)
    }

    pub(super) fn is_null(&self) -> bool {
        self.value == Value::Null
    }

    /// The items of a list; nothing for null, and one item for anything else.
    pub(super) fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            Value::Null => &[],
            _ => std::slice::from_ref(self),
        }
    }

    /// How many values it contains, itself included.
    pub(super) fn size(&self) -> usize {
        1 + match &self.value {
            Value::List(items) => items.iter().map(Self::size).sum(),
            Value::Map(map) => map.values().map(Self::size).sum(),
            _ => 0,
        }
    }
}
