//! Parses environment files (`.env`, `env_file`) with the quoting rules of Docker Compose.

use std::collections::BTreeMap;

use crate::interpolate::{DEPTH_MAX, TemplateError, interpolate};
use crate::text_budget::{TOO_MUCH_TEXT, TextBudget};

pub(super) type Variables = BTreeMap<String, String>;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct DotenvError {
    pub line: u32,
    pub reason: String,
}

/// Parses the `KEY=VALUE` lines of an environment file. In substitutions, a variable that `outer`
/// returns takes precedence over one that the file defines. `outer` must charge what it returns to
/// `budget`.
pub(super) fn parse(
    text: &str,
    outer: &dyn Fn(&str) -> Option<String>,
    budget: &TextBudget,
) -> Result<Variables, DotenvError> {
    let mut lines = DotenvCursor { text, rest: text };
    let mut found = Variables::new();
    while lines.next_statement() {
        // Only an error needs the line number, and counting lines takes a pass over the file.
        let statement = lines;
        let (key, has_value) = lines.key()?;
        let value = if has_value {
            let lookup = |name: &str| outer(name).or_else(|| budget.copy(found.get(name)?));
            match lines.value()? {
                (template, true) => interpolate(&template, &lookup, &mut Vec::new())
                    .map(Some)
                    .map_err(|error| describe_template_error(&error, &template)),
                (literal, false) => Ok(Some(literal)),
            }
        } else {
            // A bare `KEY` inherits its value from the outer environment.
            Ok(outer(&key))
        };

        if budget.is_exceeded() {
            return statement.fail(TOO_MUCH_TEXT.to_owned());
        }
        if let Some(value) = value.or_else(|reason| statement.fail(reason))? {
            found.insert(key, value);
        }
    }
    Ok(found)
}

/// Returns the message for the user about an error in the template `text`.
pub(super) fn describe_template_error(error: &TemplateError, text: &str) -> String {
    match error {
        TemplateError::Syntax => {
            format!("{text:?} is not a valid template; write `$$` for a literal `$`")
        }
        TemplateError::TooDeep => {
            format!("`${{...}}` is nested deeper than {DEPTH_MAX} levels; use a separate variable")
        }
        TemplateError::Required { variable, message } if message.is_empty() => {
            format!("the variable {variable} needs a value")
        }
        TemplateError::Required { variable, message } => {
            format!("the variable {variable} needs a value: {message}")
        }
    }
}

/// A cursor over the text of an environment file.
#[derive(Clone, Copy)]
struct DotenvCursor<'t> {
    text: &'t str,
    /// The suffix of `text` that has not been parsed yet.
    rest: &'t str,
}

impl DotenvCursor<'_> {
    fn line(&self) -> u32 {
        let read = &self.text[..self.text.len() - self.rest.len()];
        u32::try_from(read.bytes().filter(|byte| *byte == b'\n').count() + 1).unwrap_or(u32::MAX)
    }

    fn fail<T>(&self, reason: String) -> Result<T, DotenvError> {
        Err(DotenvError { line: self.line(), reason })
    }

    /// Skips empty lines and comments. Returns `false` at the end of the file.
    fn next_statement(&mut self) -> bool {
        loop {
            self.rest = self.rest.trim_start();
            if !self.rest.starts_with('#') {
                return !self.rest.is_empty();
            }
            self.rest = self.rest.find('\n').map_or("", |end| &self.rest[end..]);
        }
    }

    /// Consumes a variable's name. Returns the name, and whether a value follows it.
    fn key(&mut self) -> Result<(String, bool), DotenvError> {
        if let Some(after) = self.rest.strip_prefix("export")
            && after.starts_with([' ', '\t'])
        {
            self.rest = after.trim_start_matches([' ', '\t']);
        }
        let end = self.rest.find(['=', ':', '\n']).unwrap_or(self.rest.len());
        let key = self.rest[..end].trim_end();
        let is_name = |character: char| {
            character.is_alphanumeric() || ['_', '.', '-', '[', ']'].contains(&character)
        };
        if key.is_empty() || !key.chars().all(is_name) {
            // The message does not quote the line, because a line without `=` may hold a password.
            let reason = "this line does not begin with a valid variable name; write NAME=VALUE";
            return self.fail(reason.to_owned());
        }
        let key = key.to_owned();
        let has_value = self.rest[end..].starts_with(['=', ':']);
        self.rest = self.rest.get(end + 1..).unwrap_or_default();
        if has_value {
            self.rest = self.rest.trim_start_matches(|character: char| {
                character != '\n' && character.is_whitespace()
            });
        }
        Ok((key, has_value))
    }

    /// Consumes a value. Returns the value, and whether it needs variable substitution (it is not
    /// single-quoted).
    fn value(&mut self) -> Result<(String, bool), DotenvError> {
        let quote = match self.rest.as_bytes().first() {
            Some(b'"') => '"',
            Some(b'\'') => '\'',
            _ => {
                let end = self.rest.find('\n').unwrap_or(self.rest.len());
                let value = &self.rest[..end];
                self.rest = &self.rest[end..];
                let value = value.split_once(" #").map_or(value, |(value, _)| value);
                return Ok((value.trim_end().to_owned(), true));
            }
        };
        let mut value = String::new();
        let mut escaped = false;
        for (offset, character) in self.rest.char_indices().skip(1) {
            if character == quote && !escaped {
                self.rest = &self.rest[offset + 1..];
                let is_template = quote == '"';
                return Ok((if is_template { unescape(&value) } else { value }, is_template));
            }
            if character == '\\' && !escaped {
                escaped = true;
                continue;
            }
            if escaped && character != quote {
                value.push('\\');
            }
            escaped = false;
            value.push(character);
        }
        self.fail("a quoted value has no closing quote".to_owned())
    }
}

/// Expands escape sequences such as `\n`. `\$` becomes `$$`, so that substitution leaves a literal
/// `$`.
fn unescape(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(offset) = rest.find('\\') {
        result.push_str(&rest[..offset]);
        rest = &rest[offset + 1..];
        let Some(character) = rest.chars().next() else {
            result.push('\\');
            break;
        };
        let plain = match character {
            'a' => "\u{7}",
            'b' => "\u{8}",
            'f' => "\u{c}",
            'n' => "\n",
            'r' => "\r",
            't' => "\t",
            'v' => "\u{b}",
            '$' => "$$",
            '"' => "\"",
            '\\' => "\\",
            _ => {
                result.push('\\');
                continue;
            }
        };
        result.push_str(plain);
        rest = &rest[1..];
    }
    result.push_str(rest);
    result
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn outer(name: &str) -> Option<String> {
        (name == "OUTER").then(|| "out".to_owned())
    }

    /// The expected values were recorded from `docker-compose config`.
    #[test]
    fn values_are_those_of_compose() {
        let text = concat!(
            "# comment\nA=1\nexport B = two words # comment\nC=\"x\\ny $A\" # comment\n",
            "D='$A \\n'\nE=${A:-x}$OUTER\nF=\nOUTER\nNONE\nG: yaml\nH=a#b\nI=\"\\$A\"\nJ='it\\'s'\n",
            "K=\"two\nlines\"\nL=a=b:c"
        );
        let found = parse(text, &outer, &TextBudget::default()).unwrap();
        let expected = [
            ("A", "1"),
            ("B", "two words"),
            ("C", "x\ny 1"),
            ("D", "$A \\n"),
            ("E", "1out"),
            ("F", ""),
            ("G", "yaml"),
            ("H", "a#b"),
            ("I", "$A"),
            ("J", "it's"),
            ("K", "two\nlines"),
            ("L", "a=b:c"),
            ("OUTER", "out"),
        ];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(found, Variables::from(expected));
    }

    #[test]
    fn errors_name_their_line() {
        for (text, line) in [("A=1\n\nB C=1", 3), ("A='x\ny", 1), ("A=1\nB=${", 2), ("=1", 1)] {
            assert_eq!(
                parse(text, &outer, &TextBudget::default()).unwrap_err().line,
                line,
                "{text:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "[A=:#'\"\\\\$\\{\\} \né]{0,40}") {
            let _ = parse(&text, &outer, &TextBudget::default());
        }
    }
}
