//! Converts JSON values to Rust types and explains every problem to the user.

use raptor_model::FieldPath;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::config::error::{self, LayerSource, Problem, Severity, most_similar_name};

/// The number of problems after which [`deserialise_valid_parts`] stops looking for more.
const PROBLEMS_MAX: usize = 50;

/// The origin of a JSON value, which is needed to report problems with a file name and a line
/// number.
#[derive(Debug, Clone, Copy)]
pub(super) struct ValueLocation<'p> {
    pub(super) source: &'p LayerSource,
    /// The text that the value was parsed from. Without it, problems have no line number.
    pub(super) text: Option<&'p str>,
    /// The path of the value within its source.
    pub(super) path: &'p FieldPath,
}

impl ValueLocation<'_> {
    /// Creates a problem which says that the value at `path` is invalid, with the message `what`.
    /// `path` is relative to this location.
    pub(super) fn problem(&self, path: &FieldPath, what: impl Into<String>) -> Problem {
        let path = path.prefixed_with(self.path);
        Problem {
            source: self.source.clone(),
            position: self.text.and_then(|text| error::find_key_position(text, &path)),
            path,
            what: what.into(),
            nearest: None,
            known: Vec::new(),
            severity: Severity::Fault,
            fix: None,
        }
    }
}

/// Deserialises `value` as `T`. Invalid parts are removed from `value` and reported, so that one
/// call finds all problems. The first result is `None` if the remainder cannot be deserialised
/// either.
pub(super) fn deserialise_valid_parts<T: DeserializeOwned>(
    value: &mut Value,
    location: ValueLocation<'_>,
) -> (Option<T>, Vec<Problem>) {
    let mut problems = Vec::new();
    while problems.len() < PROBLEMS_MAX {
        let error = match serde_path_to_error::deserialize::<_, T>(&*value) {
            Ok(typed) => return (Some(typed), problems),
            Err(error) => error,
        };
        let message = error.inner().to_string();
        let unknown = UnknownKey::parse(&message);
        let path = to_field_path(error.path());
        let path = unknown.as_ref().map_or(path.clone(), |unknown| unknown.full_path(path));
        problems.push(explain_serde_error(location.problem(&path, ""), &message, unknown));
        if !remove(value, &path) {
            break;
        }
    }
    (None, problems)
}

/// Deserialises like [`deserialise_valid_parts`], but also reports a list where an object is
/// expected. serde would accept such a list as the object's fields in order, and an empty list as
/// all defaults.
pub(super) fn deserialise_strictly<T: DeserializeOwned + Serialize>(
    value: &mut Value,
    location: ValueLocation<'_>,
) -> (Option<T>, Vec<Problem>) {
    let (typed, mut problems) = deserialise_valid_parts::<T>(value, location);
    // Types that serde can read can also be written as JSON.
    let written = typed.as_ref().and_then(|typed| serde_json::to_value(typed).ok());
    let mut lists = Vec::new();
    find_misplaced_lists(&FieldPath::root(), value, &written.unwrap_or_default(), &mut lists);
    let what = "expected an object, found a list";
    problems.extend(lists.iter().map(|path| location.problem(path, what)));
    (typed, problems)
}

/// Adds to `found` each path below `here` at which the user wrote a list where an object is
/// expected. `given` is the user's JSON, and `read` is the same value after it was deserialised and
/// serialised again.
fn find_misplaced_lists(here: &FieldPath, given: &Value, read: &Value, found: &mut Vec<FieldPath>) {
    match (given, read) {
        (Value::Array(_), Value::Object(_)) => found.push(here.clone()),
        (Value::Object(given), Value::Object(read)) => {
            for (key, value) in given {
                if let Some(read) = read.get(key) {
                    find_misplaced_lists(&here.join(key), value, read, found);
                }
            }
        }
        _ => {}
    }
}

/// Fills in the message of `problem` from serde's error `message`. For an unknown key, it also
/// suggests known keys.
pub(super) fn explain_serde_error(
    problem: Problem,
    message: &str,
    unknown: Option<UnknownKey<'_>>,
) -> Problem {
    let Some(unknown) = unknown else {
        return Problem { what: explain_type(message), ..problem };
    };
    let nearest = most_similar_name(unknown.key, unknown.known.iter().copied());
    let known = unknown.known.into_iter().map(str::to_owned).collect();
    Problem { what: "unknown key".to_owned(), nearest, known, ..problem }
}

/// The parts of serde's error message about an unknown field: the field itself, and the fields that
/// exist.
#[derive(Debug)]
pub(super) struct UnknownKey<'m> {
    key: &'m str,
    known: Vec<&'m str>,
}

impl<'m> UnknownKey<'m> {
    /// Parses one of serde's error messages. Returns `None` if the message is not about an unknown
    /// field.
    pub(super) fn parse(message: &'m str) -> Option<Self> {
        let rest = message.strip_prefix("unknown field `")?;
        // The key may contain backticks itself; the text after it occurs only once.
        let end = rest.find("`, expected ").or_else(|| rest.find("`, there are no fields"))?;
        let (key, rest) = rest.split_at(end);
        let known = rest.split('`').skip(2).step_by(2).collect();
        Some(Self { key, known })
    }

    /// Returns the full path of the unknown key, given the `path` at which serde stopped.
    pub(super) fn full_path(&self, path: FieldPath) -> FieldPath {
        if path.keys().last().map(String::as_str) == Some(self.key) {
            path
        } else {
            path.join(self.key)
        }
    }
}

/// Rewrites serde's message about a wrong type or value in terms of JSON. Returns other messages
/// unchanged.
fn explain_type(message: &str) -> String {
    let found_expected = ["invalid type: ", "invalid value: "]
        .into_iter()
        .find_map(|prefix| message.strip_prefix(prefix))
        .and_then(|rest| rest.rsplit_once(", expected "));
    let Some((found, expected)) = found_expected else {
        return message.to_owned();
    };
    let expected = match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" | "u64" => "a whole number of at least 0",
        "a boolean" => "true or false",
        "a sequence" => "a list",
        "a map" => "an object",
        "path string" => "a string",
        other if other.starts_with("struct ") => "an object",
        other => other,
    };
    let found = found.replacen("string ", "the string ", 1).replacen("integer ", "the number ", 1);
    let found = match found.as_str() {
        "map" => "an object".to_owned(),
        "sequence" => "a list".to_owned(),
        _ => found.replace('`', ""),
    };
    format!("expected {expected}, found {found}")
}

pub(super) fn to_field_path(path: &serde_path_to_error::Path) -> FieldPath {
    let keys = path.iter().filter_map(|segment| match segment {
        serde_path_to_error::Segment::Seq { index } => Some(index.to_string()),
        serde_path_to_error::Segment::Map { key } => Some(key.clone()),
        serde_path_to_error::Segment::Enum { variant } => Some(variant.clone()),
        serde_path_to_error::Segment::Unknown => None,
    });
    FieldPath::from_keys(keys).unwrap_or_default()
}

/// Removes the value at `path`. Returns `false` if there is no such value.
fn remove(value: &mut Value, path: &FieldPath) -> bool {
    let Some((last, parents)) = path.keys().split_last() else {
        return false;
    };
    let mut here = value;
    for key in parents {
        let next = match here {
            Value::Object(map) => map.get_mut(key),
            Value::Array(items) => key.parse::<usize>().ok().and_then(|index| items.get_mut(index)),
            _ => None,
        };
        match next {
            Some(next) => here = next,
            None => return false,
        }
    }
    match here {
        Value::Object(map) => map.remove(last).is_some(),
        Value::Array(items) => match last.parse::<usize>() {
            Ok(index) if index < items.len() => {
                items.remove(index);
                true
            }
            _ => false,
        },
        _ => false,
    }
}
