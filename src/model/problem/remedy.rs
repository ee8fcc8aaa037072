//! What a user can do about a problem.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The steps that resolve a problem, in the order in which a user should try them.
///
/// In JSON, `steps` is the list, and `remedy` is the same advice on one line.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "EncodedRemedy", into = "EncodedRemedy")]
pub struct Remedy(Vec<String>);

/// Creates a [`Remedy`] with one step for each format string.
#[macro_export]
macro_rules! steps {
    ($($step:literal),+ $(,)?) => {
        <$crate::Remedy as ::std::iter::FromIterator<String>>::from_iter([$(format!($step)),+])
    };
}

impl Remedy {
    /// Returns the steps. Each is a clause without a final full stop.
    pub fn steps(&self) -> &[String] {
        &self.0
    }

    /// Appends the steps of `later`.
    pub fn then(mut self, later: impl Into<Self>) -> Self {
        self.0.extend(later.into().0);
        self
    }
}

impl From<String> for Remedy {
    fn from(step: String) -> Self {
        Self(vec![step])
    }
}

impl From<&str> for Remedy {
    fn from(step: &str) -> Self {
        step.to_owned().into()
    }
}

impl FromIterator<String> for Remedy {
    fn from_iter<Steps: IntoIterator<Item = String>>(steps: Steps) -> Self {
        Self(steps.into_iter().collect())
    }
}

/// Writes the steps on one line, for a log.
impl fmt::Display for Remedy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.join("; "))
    }
}

#[derive(Serialize, Deserialize)]
struct EncodedRemedy {
    remedy: String,
    #[serde(default)]
    steps: Option<Vec<String>>,
}

impl From<Remedy> for EncodedRemedy {
    fn from(remedy: Remedy) -> Self {
        Self { remedy: remedy.to_string(), steps: Some(remedy.0) }
    }
}

impl From<EncodedRemedy> for Remedy {
    fn from(encoded: EncodedRemedy) -> Self {
        // The problems in the journal may have been stored without steps.
        Self(encoded.steps.unwrap_or_else(|| vec![encoded.remedy]))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn steps_survive_json_even_if_one_contains_a_semicolon() {
        let name = "web";
        let remedy = steps!["run `stop {name}; start {name}`", "wait"];

        let encoded = json!(remedy);
        assert_eq!(encoded["remedy"], "run `stop web; start web`; wait");
        assert_eq!(Remedy::deserialize(encoded).unwrap(), remedy);
        assert_eq!(Remedy::deserialize(json!({"remedy": "a; b"})).unwrap().steps(), ["a; b"]);
    }
}
