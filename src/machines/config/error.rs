//! Errors in a configuration: what is wrong, at which line, and what was probably meant.

use std::fmt;
use std::path::PathBuf;

use jsonc_parser::ast::Value;
use jsonc_parser::common::Ranged;
use jsonc_parser::{CollectOptions, parse_to_ast};
use raptor_model::{FieldChange, FieldPath};
use raptor_sys::files::FileError;

use crate::config::jsonc::PARSE_OPTIONS;

/// The origin of a configuration layer or a module, as error messages name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LayerSource {
    /// The configuration file or module manifest at this path.
    File(PathBuf),
    /// The module of this name that is built into the binary.
    Bundled(String),
    /// The cluster's replicated document.
    Document,
    /// The merged configuration, for a problem that is not attributed to a single layer.
    Merged,
}

impl fmt::Display for LayerSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(formatter, "{}", path.display()),
            Self::Bundled(name) => write!(formatter, "bundled module {name}"),
            Self::Document => formatter.write_str("cluster settings"),
            Self::Merged => formatter.write_str("configuration"),
        }
    }
}

/// The way a problem in the replicated document is handled. In a file, every problem is an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Severity {
    /// The value is invalid and ignored.
    #[default]
    Fault,
    /// Two valid values contradict each other; one of them is used.
    Conflict,
    /// The value refers to a name that is not defined, or not yet. The value is still used.
    Dangling,
}

/// A problem with one configuration value. It is displayed as `FILE:LINE:COLUMN: PATH: message`.
#[derive(Debug, Clone, PartialEq)]
pub struct Problem {
    /// The file or other layer that sets the offending value.
    pub source: LayerSource,
    /// The line and column in the source, or `None` if they are unknown or the source is not text.
    pub position: Option<Position>,
    /// The path of the offending key, such as `mesh.rings`.
    pub path: FieldPath,
    /// The message that tells the user what is wrong.
    pub what: String,
    /// The valid key or name that is most similar to an unknown one, for a "did you mean" hint.
    pub nearest: Option<String>,
    /// All valid keys or names, if the problem is an unknown one. Otherwise it is empty.
    pub known: Vec<String>,
    /// Whether the value is invalid, contradicts another value, or refers to an undefined name.
    pub severity: Severity,
    /// The change to the document that would fix the problem, if one is known.
    pub fix: Option<FieldChange>,
}

impl Problem {
    /// Returns whether the value is invalid, so that it is ignored if it comes from the document.
    pub fn is_invalid_value(&self) -> bool {
        self.severity == Severity::Fault
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.source)?;
        if let Some(position) = self.position {
            write!(formatter, ":{}:{}", position.line, position.column)?;
        }
        formatter.write_str(": ")?;
        if !self.path.is_root() {
            write!(formatter, "{}: ", self.path)?;
        }
        formatter.write_str(&self.what)?;
        if let Some(nearest) = &self.nearest {
            write!(formatter, "; did you mean {nearest:?}?")?;
        }
        if !self.known.is_empty() {
            write!(formatter, " (known: {})", self.known.join(", "))?;
        }
        Ok(())
    }
}

/// A failure to load or change the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A configuration file or a module could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The content is invalid. The message has one line for each problem.
    #[error("{}", join_lines(.0))]
    Invalid(Vec<Problem>),
    /// A change could not be applied at its path.
    #[error(transparent)]
    Change(#[from] raptor_model::FieldChangeError),
}

impl ConfigError {
    pub(crate) fn from_problem(problem: Problem) -> Self {
        Self::Invalid(vec![problem])
    }
}

fn join_lines(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

/// Returns the name in `known` with the smallest Damerau-Levenshtein distance to `found`, for a
/// "did you mean" hint. Returns `None` if all names are too different.
pub fn most_similar_name<'k>(
    found: &str,
    known: impl IntoIterator<Item = &'k str>,
) -> Option<String> {
    // A third of the characters may differ, roughly as in `git` and `cargo`.
    let limit = found.chars().count().max(3) / 3;
    known
        .into_iter()
        .map(|key| (strsim::damerau_levenshtein(found, key), key))
        .filter(|(distance, _)| *distance <= limit)
        .min()
        .map(|(_, key)| key.to_owned())
}

/// A position in a text. Lines and columns start at 1; columns count characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The line number, starting at 1.
    pub line: usize,
    /// The number of the character within its line, starting at 1.
    pub column: usize,
}

impl Position {
    /// Converts the offset `byte` in `text` to a line and a column.
    pub(crate) fn of_byte(text: &str, byte: usize) -> Self {
        let before = &text[..text.floor_char_boundary(byte)];
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        Self {
            line: before.bytes().filter(|byte| *byte == b'\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
        }
    }
}

/// Returns the position in the JSON `text` of the key or list item at `path`, or else of its
/// deepest existing ancestor. Returns `None` if `text` cannot be parsed.
pub(super) fn find_key_position(text: &str, path: &FieldPath) -> Option<Position> {
    let root = parse_to_ast(text, &CollectOptions::default(), &PARSE_OPTIONS).ok()?.value?;
    let mut start = root.start();
    let mut here = &root;
    for key in path.keys() {
        let child = match here {
            // If a key occurs twice, the last one counts, as in the parser.
            Value::Object(object) => {
                let mut properties = object.properties.iter().rev();
                let property = properties.find(|property| property.name.as_str() == key);
                property.map(|property| (property.start(), &property.value))
            }
            Value::Array(array) => {
                let item = key.parse().ok().and_then(|index: usize| array.elements.get(index));
                item.map(|value| (value.start(), value))
            }
            _ => None,
        };
        let Some(child) = child else { break };
        (start, here) = child;
    }
    Some(Position::of_byte(text, start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_key_suggests_the_closest_known_key() {
        let known = ["listen", "rings", "link_timeout_ms"];
        assert_eq!(most_similar_name("lissten", known).as_deref(), Some("listen"));
        assert_eq!(most_similar_name("ring", known).as_deref(), Some("rings"));
        assert_eq!(most_similar_name("colour", known), None);
    }

    const TEXT: &str = r#"{
  "a": {"b": [1, {"c": "}\"]"}], "ä\"x": 2},
  "mesh": { // "rings": 1
    "rings": 3,
  },
  "a.b": null
}"#;

    fn position(path: &str) -> (usize, usize) {
        let position = find_key_position(TEXT, &path.parse().unwrap()).unwrap();
        (position.line, position.column)
    }

    #[test]
    fn line_and_column_of_the_deepest_existing_key_are_found() {
        for (path, line, column) in [
            ("", 1, 1),
            ("a", 2, 3),
            ("a.b", 2, 9),
            ("a.b.1", 2, 18),
            ("a.b.1.c", 2, 19),
            (r#"a."ä\"x""#, 2, 34),
            ("mesh.rings", 4, 5),
            ("mesh.lissten", 3, 3),
            ("mesh.rings.deeper", 4, 5),
            (r#""a.b""#, 6, 3),
            ("nowhere", 1, 1),
        ] {
            assert_eq!(position(path), (line, column), "{path}");
        }
    }

    #[test]
    fn arbitrary_text_never_panics() {
        let path = "a.b.1".parse().unwrap();
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = find_key_position(&String::from_utf8_lossy(bytes), &path);
        });
        for end in 0..TEXT.len() {
            if TEXT.is_char_boundary(end) {
                let _ = find_key_position(&TEXT[..end], &path);
            }
        }
    }
}
