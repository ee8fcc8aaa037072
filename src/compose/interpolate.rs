//! Substitutes variables in strings: `$A`, `${A}`, `${A:-default}`, `${A-default}`,
//! `${A:?message}`, `${A?message}`, `${A:+other}`, `${A+other}` and `$$`.

/// The maximum number of `${...}` that may enclose another one.
pub(super) const DEPTH_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TemplateError {
    /// The template is malformed, such as `${A B}`.
    Syntax,
    /// Substitutions are nested deeper than [`DEPTH_MAX`].
    TooDeep,
    /// A variable that is marked as required, as in `${A:?message}`, has no value.
    Required { variable: String, message: String },
}

/// Substitutes all variables in `text`. An unset variable becomes an empty string, and its name is
/// added to `unset`.
pub(super) fn interpolate(
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
) -> Result<String, TemplateError> {
    substitute(text, lookup, unset, 0)
}

fn substitute(
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<String, TemplateError> {
    if depth > DEPTH_MAX {
        return Err(TemplateError::TooDeep);
    }
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find('$') {
        result.push_str(&rest[..start]);
        rest = &rest[start + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            result.push('$');
            rest = after;
        } else if let Some(after) = rest.strip_prefix('{') {
            let end = closing_brace(after).ok_or(TemplateError::Syntax)?;
            result.push_str(&evaluate_braced(&after[..end], lookup, unset, depth)?);
            rest = &after[end + 1..];
        } else {
            let end = name_length(rest);
            if end == 0 {
                // A `$` before anything else, as in `$1`, is just a `$`.
                result.push('$');
            } else {
                result.push_str(&value_of(&rest[..end], lookup, unset));
                rest = &rest[end..];
            }
        }
    }
    result.push_str(rest);
    Ok(result)
}

/// Evaluates `inner`, the expression between `${` and `}`.
fn evaluate_braced(
    inner: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<String, TemplateError> {
    let (name, operation) = inner.split_at(name_length(inner));
    if name.is_empty() {
        return Err(TemplateError::Syntax);
    }
    if operation.is_empty() {
        return Ok(value_of(name, lookup, unset));
    }
    let (empty_is_unset, operation) =
        operation.strip_prefix(':').map_or((false, operation), |operation| (true, operation));
    let mut characters = operation.chars();
    let operator = characters.next().ok_or(TemplateError::Syntax)?;
    let argument = characters.as_str();
    let value = lookup(name);
    let is_set = value.as_ref().is_some_and(|value| !(empty_is_unset && value.is_empty()));
    match operator {
        '-' | '?' if is_set => Ok(value.unwrap_or_default()),
        '+' if !is_set => Ok(value.unwrap_or_default()),
        '-' | '+' => substitute(argument, lookup, unset, depth + 1),
        '?' => Err(TemplateError::Required {
            variable: name.to_owned(),
            message: substitute(argument, lookup, unset, depth + 1)?,
        }),
        _ => Err(TemplateError::Syntax),
    }
}

fn value_of(
    name: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
) -> String {
    lookup(name).unwrap_or_else(|| {
        unset.push(name.to_owned());
        String::new()
    })
}

fn name_length(text: &str) -> usize {
    let is_letter = |byte: u8| byte == b'_' || byte.is_ascii_alphabetic();
    match text.as_bytes().first() {
        Some(first) if is_letter(*first) => text
            .bytes()
            .position(|byte| !is_letter(byte) && !byte.is_ascii_digit())
            .unwrap_or(text.len()),
        _ => 0,
    }
}

/// Returns the offset in `text` of the `}` that matches a `{` immediately before `text`.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1usize;
    text.bytes().position(|byte| {
        match byte {
            b'{' => open += 1,
            b'}' => open -= 1,
            _ => {}
        }
        open == 0
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lookup(name: &str) -> Option<String> {
        match name {
            "SET" => Some("value".to_owned()),
            "EMPTY" => Some(String::new()),
            "DOLLAR" => Some("$SET".to_owned()),
            _ => None,
        }
    }

    /// The expected values were recorded from `docker-compose config`.
    #[test]
    fn variables_have_the_values_that_compose_gives_them() {
        for (text, expected) in [
            ("$SET ${SET}x ${DOLLAR}", "value valuex $SET"),
            ("$$SET $${SET} $1 $ $", "$SET ${SET} $1 $ $"),
            ("${EMPTY:-a} ${EMPTY-a} ${NONE-a} ${SET:-a}", "a  a value"),
            ("${EMPTY:+a} ${EMPTY+a} ${NONE+a} ${SET:+a}", " a  a"),
            ("${NONE:-${EMPTY:-${SET}}}", "value"),
            ("${NONE:-a:-b?c}", "a:-b?c"),
            ("${NONE:-http://{host}/}", "http://{host}/"),
            ("${SET:?x} ${EMPTY?x}", "value "),
            ("${NONE:-$$x}", "$x"),
        ] {
            let mut unset = Vec::new();
            assert_eq!(interpolate(text, &lookup, &mut unset), Ok(expected.to_owned()), "{text}");
            assert_eq!(unset, Vec::<String>::new(), "{text}");
        }
    }

    #[test]
    fn missing_values_and_bad_templates_are_reported() {
        let mut unset = Vec::new();
        assert_eq!(interpolate("a${NONE}b$OTHER", &lookup, &mut unset), Ok("ab".to_owned()));
        assert_eq!(unset, ["NONE", "OTHER"]);
        for text in ["${", "${}", "${A B}", "${1}", "${A:}", "${A:=b}", "${NONE:-${}"] {
            assert_eq!(
                interpolate(text, &lookup, &mut unset),
                Err(TemplateError::Syntax),
                "{text}"
            );
        }
        let required = |variable: &str, message: &str| {
            Err(TemplateError::Required { variable: variable.into(), message: message.into() })
        };
        let text = "${EMPTY:?set it to $SET}";
        assert_eq!(interpolate(text, &lookup, &mut unset), required("EMPTY", "set it to value"));
        assert_eq!(interpolate("${NONE?}", &lookup, &mut unset), required("NONE", ""));
        let deep = "${A:-".repeat(10_000) + &"}".repeat(10_000);
        assert_eq!(interpolate(&deep, &lookup, &mut unset), Err(TemplateError::TooDeep));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "[$A{}:?+\\- é]{0,40}") {
            let _ = interpolate(&text, &lookup, &mut Vec::new());
        }

        #[test]
        fn text_without_variables_is_kept(text in "[^$]{0,40}") {
            prop_assert_eq!(interpolate(&text, &lookup, &mut Vec::new()), Ok(text));
        }
    }
}
