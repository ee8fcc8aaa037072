//! Paths in a JSON tree: `mesh.rings`, `modules."a.b"` or `/mesh/rings`.

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

/// Most keys in one path: deeper trees are refused, so that no reader runs out of stack.
pub const DEPTH_MAX: usize = 64;

/// Longest key in bytes.
pub const KEY_LENGTH_MAX: usize = 1024;

/// The keys from the root down to a value. The empty path is the root itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct FieldPath(Vec<String>);

/// Why a text is not a path.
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
    /// More than [`DEPTH_MAX`] keys.
    #[error("the path has {0} keys; the limit is 64")]
    TooDeep(usize),
    /// A key longer than 1,024 bytes.
    #[error("the key has {0} bytes; the limit is 1024")]
    KeyTooLong(usize),
}

impl FieldPath {
    /// Creates a path from keys.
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

    /// The root.
    pub fn root() -> Self {
        Self::default()
    }

    /// The keys from the root down.
    pub fn keys(&self) -> &[String] {
        &self.0
    }

    /// Whether this is the root.
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// This path with one more key.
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
        let mut letters = part.chars();
        while let Some(letter) = letters.next() {
            key.push(match letter {
                '~' => match letters.next() {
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

/// Whether a key can be written without quotes.
fn is_plain(key: &str) -> bool {
    !key.is_empty()
        && key.chars().all(|letter| letter.is_alphanumeric() || "_-@:$".contains(letter))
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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
}
