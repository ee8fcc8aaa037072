//! JSON as text. Unlike [`Value`], it keeps every digit of a number.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;
use serde_json::value::RawValue;

use crate::field_path::{DEPTH_MAX, FieldPath};

/// A JSON value as canonical text: without whitespace, and with sorted object keys. `Display`
/// pretty-prints it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Json(Box<str>);

/// Why a string is not acceptable as [`Json`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The string is not JSON, or contains a number beyond the range of an `f64`.
    #[error("not valid JSON: {0}")]
    Syntax(String),
    /// Arrays and objects are nested too deeply.
    #[error("nested deeper than 64 levels")]
    TooDeep,
}

impl Json {
    /// Validates `text` and converts it to the canonical form.
    ///
    /// # Errors
    ///
    /// Fails if `text` is not valid JSON, or is nested deeper than [`DEPTH_MAX`].
    pub fn parse(text: &str) -> Result<Self, JsonError> {
        validate_json(text, DEPTH_MAX)?;
        let mut out = String::with_capacity(text.len());
        compact(text, &mut out).map_err(|error| JsonError::Syntax(error.to_string()))?;
        Ok(Self(out.into()))
    }

    /// Wraps `text` without validation. The caller must already have checked it.
    pub fn from_checked(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the compact JSON text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Parses the text into a [`Value`], which may round large or precise numbers.
    pub fn to_value(&self) -> Value {
        // Every constructor makes sure that the text is valid.
        serde_json::from_str(&self.0).unwrap_or_default()
    }

    /// Returns the entries of an object, or `None` if this value is not an object.
    pub fn object_entries(&self) -> Option<BTreeMap<String, Self>> {
        if !self.0.starts_with('{') {
            return None;
        }

        let members: BTreeMap<String, &RawValue> = serde_json::from_str(&self.0).ok()?;
        // The text of an inner value is a part of this one, so it has no spaces either.
        Some(members.into_iter().map(|(key, value)| (key, Self(value.get().into()))).collect())
    }

    /// Returns the value at `path`, if there is one. A numeric key can index into an array.
    pub fn find(&self, path: &FieldPath) -> Option<Self> {
        path.keys().iter().try_fold(self.clone(), |value, key| {
            if value.0.starts_with('[') {
                let items: Vec<&RawValue> = serde_json::from_str(&value.0).ok()?;
                return items.get(key.parse::<usize>().ok()?).map(|item| Self(item.get().into()));
            }
            value.object_entries()?.remove(key)
        })
    }
}

impl From<&Value> for Json {
    fn from(value: &Value) -> Self {
        // Not every build sorts the keys of `Value`, so its text is not used as it is.
        let text = value.to_string();
        let mut out = String::with_capacity(text.len());
        match compact(&text, &mut out) {
            Ok(()) => Self(out.into()),
            Err(_) => Self(text.into()),
        }
    }
}

impl fmt::Display for Json {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut depth = 0usize;
        let mut in_string = false;
        let mut is_escaped = false;

        let mut characters = self.0.chars().peekable();
        while let Some(character) = characters.next() {
            if in_string || character == '"' {
                in_string = !in_string || is_escaped || character != '"';
                is_escaped = in_string && !is_escaped && character == '\\';
                write!(formatter, "{character}")?;
                continue;
            }
            match character {
                '{' | '[' if characters.next_if(|next| matches!(next, '}' | ']')).is_some() => {
                    formatter.write_str(if character == '{' { "{}" } else { "[]" })?;
                }
                '{' | '[' => {
                    write!(formatter, "{character}")?;
                    depth += 1;
                    write_line_break(formatter, depth)?;
                }
                '}' | ']' => {
                    depth = depth.saturating_sub(1);
                    write_line_break(formatter, depth)?;
                    write!(formatter, "{character}")?;
                }
                ',' => {
                    formatter.write_str(",")?;
                    write_line_break(formatter, depth)?;
                }
                ':' => formatter.write_str(": ")?,
                other => write!(formatter, "{other}")?,
            }
        }
        Ok(())
    }
}

/// Writes a line break, followed by two spaces of indentation for each level of `depth`.
fn write_line_break(formatter: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
    write!(formatter, "\n{:1$}", "", depth * 2)
}

/// Checks that `text` is JSON that [`Value`] can represent.
///
/// # Errors
///
/// Fails if `text` is not valid JSON, or has more than `levels` levels of nested arrays and
/// objects.
pub fn validate_json(text: &str, levels: usize) -> Result<(), JsonError> {
    // A scalar value has no nesting, so it needs no scan.
    if text.starts_with(['[', '{', ' ', '\n', '\t', '\r']) && nesting_depth(text) > levels {
        return Err(JsonError::TooDeep);
    }
    let read = serde_json::from_str::<Value>(text);
    read.map(drop).map_err(|error| JsonError::Syntax(error.to_string()))
}

/// Returns the deepest nesting of arrays and objects in `text`, without recursion.
fn nesting_depth(text: &str) -> usize {
    let mut depth = 0usize;
    let mut deepest = 0;
    let mut in_string = false;
    let mut is_escaped = false;

    for byte in text.bytes() {
        if in_string {
            in_string = is_escaped || byte != b'"';
            is_escaped = !is_escaped && byte == b'\\';
            continue;
        }
        match byte {
            b'"' => in_string = true,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

/// Appends `text` to `out` in canonical form: without whitespace, with sorted keys and with
/// normalised escapes.
fn compact(text: &str, out: &mut String) -> Result<(), serde_json::Error> {
    let text = text.trim_matches([' ', '\n', '\t', '\r']);
    match text.as_bytes().first() {
        Some(b'{') => {
            let members: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
            out.push('{');
            for (index, (key, value)) in members.iter().enumerate() {
                if index > 0 {
                    out.push(',');
                }
                out.push_str(&serde_json::to_string(key)?);
                out.push(':');
                compact(value.get(), out)?;
            }
            out.push('}');
        }
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(text)?;
            out.push('[');
            for (index, value) in items.iter().enumerate() {
                if index > 0 {
                    out.push(',');
                }
                compact(value.get(), out)?;
            }
            out.push(']');
        }
        // The same string can be escaped in several ways.
        Some(b'"') => {
            out.push_str(&serde_json::to_string(&serde_json::from_str::<String>(text)?)?);
        }
        _ => out.push_str(text),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_keep_their_digits() {
        let text = r#" { "n" : [ 123456789012345678901234567890, 1.10, -0 ], "a" : "\u0041 b" } "#;
        let json = Json::parse(text).unwrap();
        let expected = r#"{"a":"A b","n":[123456789012345678901234567890,1.10,-0]}"#;
        assert_eq!(json.as_str(), expected);
        let first = json.find(&"n.0".parse().unwrap()).unwrap();
        assert_eq!(first.as_str(), "123456789012345678901234567890");
    }

    #[test]
    fn the_readable_form_is_the_usual_one() {
        let value = json!({"a": [], "b": {"c": [1, "x,\"{"], "d": {}}, "e": null});
        assert_eq!(Json::from(&value).to_string(), format!("{value:#}"));
    }

    #[test]
    fn what_no_member_could_read_is_refused() {
        for text in ["", "1e999", "[1", "\"\\ud800\"", "01", "{1:2}", "1 2"] {
            assert!(matches!(Json::parse(text), Err(JsonError::Syntax(_))), "{text}");
        }
        let deep = format!("{}{}", "[".repeat(DEPTH_MAX + 1), "]".repeat(DEPTH_MAX + 1));
        assert_eq!(Json::parse(&deep), Err(JsonError::TooDeep));
    }

    #[test]
    fn arbitrary_text_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            if let Ok(json) = Json::parse(&String::from_utf8_lossy(bytes)) {
                assert_eq!(Json::parse(&json.to_string()).as_ref(), Ok(&json));
            }
        });
    }
}
