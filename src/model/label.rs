//! Labels on machines, and selectors that choose machines by them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::member::Role;

/// The labels of a machine, as a map from key to value.
pub type Labels = BTreeMap<String, String>;

/// The maximum length of a label's key or value, which is the limit of the strictest cloud
/// provider.
const PART_LENGTH_MAX: usize = 63;

/// One validated label, parsed from `KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// The part before the `=`, which is never empty.
    pub key: String,
    /// The part after the `=`, which may be empty.
    pub value: String,
}

/// Why a string is not a valid [`Label`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The string contains no `=`.
    #[error("{0:?} is not KEY=VALUE")]
    NoEquals(String),
    /// The key is empty, or the key or value is too long or has characters that some compute type
    /// cannot store.
    #[error(
        "{0:?}: label keys and values may have at most 63 letters, digits, '.', '_' and '-', and a key \
         must not be empty"
    )]
    Alphabet(String),
}

impl FromStr for Label {
    type Err = LabelError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (key, value) =
            text.split_once('=').ok_or_else(|| LabelError::NoEquals(text.to_owned()))?;
        if key.is_empty() {
            return Err(LabelError::Alphabet(key.to_owned()));
        }
        for part in [key, value] {
            let is_valid = part.len() <= PART_LENGTH_MAX
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            if !is_valid {
                return Err(LabelError::Alphabet(part.to_owned()));
            }
        }
        Ok(Self { key: key.to_owned(), value: value.to_owned() })
    }
}

/// A filter for members: a comma-separated list of terms, all of which must match.
///
/// A term is `KEY=VALUE`, `KEY!=VALUE`, or a bare name or id prefix. A key is a label or one of
/// `name`, `id`, `compute_type`, `server_type` and `status`. Of several bare terms, only one needs
/// to match.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector {
    names: Vec<String>,
    terms: Vec<SelectorTerm>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SelectorTerm {
    key: String,
    value: String,
    equal: bool,
}

/// A member or machine that a [`Selector`] can be matched against.
pub trait Selectable {
    /// Returns the value of a label or of a built-in key such as `name`, or `None` if the key is
    /// not set.
    fn attribute(&self, key: &str) -> Option<String>;

    /// Returns the member's role. The role is not an attribute, because users may have their own
    /// label named `role`.
    fn role(&self) -> Role;
}

/// The minimum length of an id prefix that selects a member.
pub const ID_PREFIX_LENGTH_MIN: usize = 4;

/// Returns whether `name` is the name of `subject` or a prefix of its id.
fn is_named(subject: &impl Selectable, name: &str) -> bool {
    subject.attribute("name").as_deref() == Some(name)
        || (name.len() >= ID_PREFIX_LENGTH_MIN
            && subject.attribute("id").is_some_and(|id| id.starts_with(name)))
}

impl Selector {
    /// Returns the first bare name or id prefix in the selector that matches none of the
    /// `subjects`.
    pub fn first_unmatched_name<S: Selectable>(&self, subjects: &[S]) -> Option<&str> {
        let is_known = |name: &&String| subjects.iter().any(|subject| is_named(subject, name));
        self.names.iter().find(|name| !is_known(name)).map(String::as_str)
    }

    /// Returns whether the selector picks `subject` explicitly by name or id, as opposed to by its
    /// labels.
    pub fn selects_by_name(&self, subject: &impl Selectable) -> bool {
        let has_required_value = |key| {
            self.required_value(key)
                .is_some_and(|value| subject.attribute(key).as_deref() == Some(value))
        };
        self.names.iter().any(|name| is_named(subject, name))
            || has_required_value("name")
            || has_required_value("id")
    }

    /// Returns whether `subject` satisfies the selector. An empty selector matches everything.
    pub fn matches(&self, subject: &impl Selectable) -> bool {
        let named = self.names.is_empty() || self.names.iter().any(|name| is_named(subject, name));
        named
            && self.terms.iter().all(|term| {
                (subject.attribute(&term.key).as_deref() == Some(&term.value)) == term.equal
            })
    }

    /// Returns the key and the value of each `KEY=VALUE` term.
    pub(crate) fn equalities(&self) -> impl Iterator<Item = (&str, &str)> {
        let equal = self.terms.iter().filter(|term| term.equal);
        equal.map(|term| (term.key.as_str(), term.value.as_str()))
    }

    /// Returns the value that a `KEY=VALUE` term requires for `key`, if there is such a term.
    pub fn required_value(&self, key: &str) -> Option<&str> {
        self.equalities().find(|(named, _)| *named == key).map(|(_, value)| value)
    }

    /// Returns the keys of all `KEY=VALUE` and `KEY!=VALUE` terms.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.terms.iter().map(|term| term.key.as_str())
    }

    /// Returns the bare terms, which are names or id prefixes.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns whether the selector has no terms, and so matches everything.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.terms.is_empty()
    }
}

/// The error for a string that is not a valid [`Selector`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a selector: expected NAME, KEY=VALUE or KEY!=VALUE, separated by commas")]
pub struct SelectorError(String);

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut selector = Self::default();
        for part in text.split(',').map(str::trim) {
            match part.split_once('=') {
                _ if part.is_empty() => return Err(SelectorError(text.to_owned())),
                None => selector.names.push(part.to_owned()),
                Some((key, value)) => {
                    let (key, equal) =
                        key.strip_suffix('!').map_or((key, true), |stripped| (stripped, false));
                    if key.is_empty() {
                        return Err(SelectorError(text.to_owned()));
                    }
                    selector.terms.push(SelectorTerm {
                        key: key.to_owned(),
                        value: value.to_owned(),
                        equal,
                    });
                }
            }
        }
        Ok(selector)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names.iter().cloned();
        let terms = self.terms.iter().map(|term| {
            format!("{}{}{}", term.key, if term.equal { "=" } else { "!=" }, term.value)
        });
        formatter.write_str(&names.chain(terms).collect::<Vec<_>>().join(","))
    }
}

impl TryFrom<String> for Selector {
    type Error = SelectorError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.is_empty() { Ok(Self::default()) } else { text.parse() }
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Subject(Labels);

    impl Selectable for Subject {
        fn role(&self) -> Role {
            Role::Full
        }

        fn attribute(&self, key: &str) -> Option<String> {
            self.0.get(key).cloned()
        }
    }

    fn subject() -> Subject {
        let pairs = [("name", "web-1"), ("id", "abcd1234"), ("zone", "home")];
        Subject(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into())
    }

    #[test]
    fn selectors_match_machines_by_name_id_and_label() {
        for (text, expected) in [
            ("web-1", true),
            ("web-2", false),
            ("web-2,web-1", true),
            ("abcd", true),
            ("abc", false),
            ("zone=home", true),
            ("zone!=home", false),
            ("zone!=away,web-1", true),
            ("rack=3", false),
        ] {
            let selector: Selector = text.parse().unwrap();
            assert_eq!(selector.matches(&subject()), expected, "{text}");
            assert_eq!(selector.to_string().parse::<Selector>().unwrap(), selector);
        }
        assert!(Selector::default().matches(&subject()));
        let known = [subject()];
        for (text, unknown) in
            [("web-1,abcd", None), ("web-1,web-3", Some("web-3")), ("zone=x", None)]
        {
            assert_eq!(
                text.parse::<Selector>().unwrap().first_unmatched_name(&known),
                unknown,
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_selectors_and_labels_are_rejected() {
        for text in ["", ",", "=x", "a,,b", "!=x"] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
        for text in ["zone", "=x", "a=b c", "a=é"] {
            assert!(text.parse::<Label>().is_err(), "{text}");
        }
    }
}
