//! Errors in a configuration: what is wrong, where, and what was probably meant.

use std::fmt;
use std::path::PathBuf;

use raptor_model::{FieldChange, FieldPath};
use raptor_sys::files::FileError;

use crate::config::position::Position;

/// Where a layer comes from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LayerSource {
    File(PathBuf),
    /// A module built into this program.
    Bundled(String),
    /// The replicated document.
    Document,
    /// All layers together: no single one is wrong.
    Merged,
}

impl fmt::Display for LayerSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(formatter, "{}", path.display()),
            Self::Bundled(name) => write!(formatter, "bundled module {name}"),
            Self::Document => formatter.write_str("document"),
            Self::Merged => formatter.write_str("configuration"),
        }
    }
}

/// What a problem in the replicated document means for its readers. In a file, each is an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Severity {
    /// The value is invalid and ignored.
    #[default]
    Fault,
    /// Two valid values contradict each other; one of them is used.
    Conflict,
    /// It names something that does not exist (yet).
    Dangling,
}

/// One problem: `FILE:LINE:COLUMN: PATH: what`.
#[derive(Debug, Clone, PartialEq)]
pub struct Problem {
    pub source: LayerSource,
    /// The position in its text.
    pub position: Option<Position>,
    /// Path of the key.
    pub path: FieldPath,
    /// What is wrong and what was expected.
    pub what: String,
    /// The known key that is most similar to this one.
    pub nearest: Option<String>,
    /// The known keys at this place.
    pub known: Vec<String>,
    /// What it means in the document.
    pub severity: Severity,
    /// The change of the document that fixes it.
    pub mend: Option<FieldChange>,
}

impl Problem {
    /// Whether the document's value is ignored.
    pub fn is_fault(&self) -> bool {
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

/// A configuration that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The content is wrong; one line for each problem.
    #[error("{}", lines(.0))]
    Invalid(Vec<Problem>),
    /// A change is not possible.
    #[error(transparent)]
    Change(#[from] raptor_model::FieldChangeError),
}

impl ConfigError {
    pub(crate) fn one(problem: Problem) -> Self {
        Self::Invalid(vec![problem])
    }
}

fn lines(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

/// The one of `known` that is most similar to `found`; none when all are too different.
pub fn nearest<'k>(found: &str, known: impl IntoIterator<Item = &'k str>) -> Option<String> {
    // A third of the characters may differ, roughly as in `git` and `cargo`.
    let limit = found.chars().count().max(3) / 3;
    known
        .into_iter()
        .map(|key| (strsim::damerau_levenshtein(found, key), key))
        .filter(|(distance, _)| *distance <= limit)
        .min()
        .map(|(_, key)| key.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_key_suggests_the_closest_known_key() {
        let known = ["listen", "rings", "link_timeout_ms"];
        assert_eq!(nearest("lissten", known).as_deref(), Some("listen"));
        assert_eq!(nearest("ring", known).as_deref(), Some("rings"));
        assert_eq!(nearest("colour", known), None);
    }
}
