//! JSON with comments and trailing commas: the syntax of configuration files. It also finds numbers
//! that JSON parsers would change.

use std::borrow::Cow;

use jsonc_parser::cst::{CstInputValue, CstObject, CstObjectProp, CstRootNode};
use jsonc_parser::tokens::Token;
use jsonc_parser::{ParseOptions, Scanner, ScannerOptions};
use serde_json::{Map, Value};

/// The parser options for configuration files, which allow comments and trailing commas but no
/// other extensions.
pub(super) const PARSE_OPTIONS: ParseOptions = ParseOptions {
    allow_comments: true,
    allow_trailing_commas: true,
    allow_loose_object_property_names: false,
    allow_missing_commas: false,
    allow_single_quoted_strings: false,
    allow_hexadecimal_numbers: false,
    allow_unary_plus_numbers: false,
    allow_bare_decimal_point_numbers: false,
    allow_non_finite_numbers: false,
    allow_extended_string_escapes: false,
};

fn scanner(text: &str) -> Scanner<'_> {
    let options = ScannerOptions {
        allow_single_quoted_strings: false,
        allow_hexadecimal_numbers: false,
        allow_unary_plus_numbers: false,
        allow_bare_decimal_point_numbers: false,
        allow_non_finite_numbers: false,
        allow_extended_string_escapes: false,
    };
    Scanner::new(text, &options)
}

/// Replaces the comments and trailing commas in `text` with spaces. The result is plain JSON in
/// which every value keeps its position. Invalid text stays invalid.
pub fn to_json(text: &str) -> Cow<'_, str> {
    let mut scanner = scanner(text);
    let mut ranges_to_blank = Vec::new();
    let mut comma = None;
    let mut ends_value = false;
    while let Ok(Some(token)) = scanner.scan() {
        let range = scanner.token_start()..scanner.token_end();
        match token {
            Token::CommentLine(_) | Token::CommentBlock(_) => {
                ranges_to_blank.push(range);
                continue;
            }
            Token::Comma if ends_value => comma = Some(range),
            Token::CloseBrace | Token::CloseBracket => {
                if let Some(trailing_comma) = comma.take() {
                    ranges_to_blank.push(trailing_comma);
                }
            }
            _ => comma = None,
        }
        ends_value =
            !matches!(token, Token::OpenBrace | Token::OpenBracket | Token::Comma | Token::Colon);
    }
    if ranges_to_blank.is_empty() {
        return Cow::Borrowed(text);
    }
    // A comment may stand between a trailing comma and the bracket.
    ranges_to_blank.sort_by_key(|range| range.start);
    let mut json = String::with_capacity(text.len());
    for range in ranges_to_blank {
        json.push_str(&text[json.len()..range.start]);
        let lines = text[range].bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' });
        json.extend(lines);
    }
    json.push_str(&text[json.len()..]);
    Cow::Owned(json)
}

/// Returns `text` edited to contain exactly the values in `wanted`, preserving comments and layout
/// where possible.
pub fn update_preserving_comments(text: &str, wanted: &Map<String, Value>) -> String {
    if let Some(edited) = edit_in_place(text, wanted) {
        return edited;
    }
    // There is no valid text yet, or it has a duplicate key.
    format!("{:#}\n", Value::Object(wanted.clone()))
}

/// Edits the syntax tree of `text` to contain `wanted`. Returns `None` if `text` is not a JSON
/// object, or if the edited text does not parse back to `wanted`.
fn edit_in_place(text: &str, wanted: &Map<String, Value>) -> Option<String> {
    let root = CstRootNode::parse(text, &PARSE_OPTIONS).ok()?;
    update_object(&root.object_value()?, wanted);
    let edited = root.to_string();

    let parsed: Map<String, Value> = serde_json::from_str(&to_json(&edited)).ok()?;
    if parsed == *wanted { Some(edited) } else { None }
}

fn update_object(object: &CstObject, wanted: &Map<String, Value>) {
    for property in object.properties() {
        if !property.decoded_name().is_some_and(|name| wanted.contains_key(&name)) {
            property.remove();
        }
    }
    for (key, value) in wanted {
        match (object.get(key), value) {
            (None, value) => drop(object.append(key, to_cst_value(value))),
            (Some(property), Value::Object(inner)) if property.object_value().is_some() => {
                update_object(&property.object_value_or_set(), inner);
            }
            (Some(property), value) if property_value(&property).as_ref() != Some(value) => {
                property.set_value(to_cst_value(value));
            }
            _ => {}
        }
    }
}

fn property_value(property: &CstObjectProp) -> Option<Value> {
    serde_json::from_str(&to_json(&property.value()?.to_string())).ok()
}

fn to_cst_value(value: &Value) -> CstInputValue {
    match value {
        Value::Null => CstInputValue::Null,
        Value::Bool(value) => CstInputValue::Bool(*value),
        Value::Number(number) => CstInputValue::Number(number.to_string()),
        Value::String(text) => CstInputValue::String(text.clone()),
        Value::Array(items) => CstInputValue::Array(items.iter().map(to_cst_value).collect()),
        Value::Object(map) => CstInputValue::Object(
            map.iter().map(|(key, value)| (key.clone(), to_cst_value(value))).collect(),
        ),
    }
}

/// Finds the first number in `text` that neither an `i64` nor an `f64` can store exactly, and
/// returns its byte offset and its text. `text` must be valid JSON.
pub fn find_inexact_number(text: &str) -> Option<(usize, &str)> {
    let mut scanner = scanner(text);
    while let Ok(Some(token)) = scanner.scan() {
        if let Token::Number(number) = token
            && !is_exact(number)
        {
            return Some((scanner.token_start(), number));
        }
    }
    None
}

fn is_exact(number: &str) -> bool {
    if !number.contains(['.', 'e', 'E']) {
        // `-0` would become a floating-point number.
        return number != "-0" && number.parse::<i64>().is_ok();
    }
    // Use the same parser that will later read the number.
    match serde_json::from_str::<f64>(number) {
        Ok(read) => digits(number) == digits(&format!("{read:e}")),
        Err(_) => false,
    }
}

/// Returns the digits of `number` without leading and trailing zeros, and the power of ten of the
/// last digit.
fn digits(number: &str) -> (String, i64) {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, part) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = format!("{}{part}", whole.trim_start_matches('-'));
    let digits = all.trim_end_matches('0');
    let zeros = all.len() - digits.len();
    let digits = digits.trim_start_matches('0');
    if digits.is_empty() {
        return (String::new(), 0);
    }
    let length = |length: usize| i64::try_from(length).unwrap_or(i64::MAX);
    // An exponent beyond 64 bits never belongs to a valid number.
    let exponent = exponent.parse::<i64>().unwrap_or(i64::MAX);
    let last = exponent.saturating_sub(length(part.len())).saturating_add(length(zeros));
    (digits.to_owned(), last)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parsed(text: &str) -> Result<Value, serde_json::Error> {
        serde_json::from_str(&to_json(text))
    }

    #[test]
    fn comments_and_trailing_commas_are_replaced_by_spaces() {
        let text = "// ä\n{\"a\": /* ö\n \"x\", */ [1, 2, // three\n], \"b\": \"// no, */\",\n}";
        let json = to_json(text);
        assert_eq!(json.len(), text.len());
        assert_eq!(json.find("\"b\""), text.find("\"b\""));
        assert_eq!(json.lines().count(), text.lines().count());
        assert_eq!(parsed(text).unwrap(), json!({"a": [1, 2], "b": "// no, */"}));
        assert!(matches!(to_json("{\"a\": [1, \"\\u00e4\"]}"), Cow::Borrowed(_)));
    }

    #[test]
    fn other_extensions_of_json_are_refused() {
        for text in [
            "{,}",
            "[1,,]",
            "{\"a\":,}",
            "{a: 1}",
            "{'a': 1}",
            "{\"a\": 0x1}",
            "{\"a\": +1}",
            "{\"a\": .5}",
            "{\"a\": NaN}",
            "{\"a\": 1 \"b\": 2}",
            "{\"a\": 1} /* open",
            "{\"a\": 1},",
            "{\"a\": 1} / 2",
        ] {
            assert!(parsed(text).is_err(), "{text}");
        }
    }

    #[test]
    fn comments_survive_changes_of_other_values() {
        let text = "{\n  // How many.\n  \"mesh\": {\"rings\": 3, /* ms */ \"ping\": 5},\n  \
                    \"old\": 1, // gone\n  \"user\": {\n    \"a\": [1, 2],  // two\n  },\n}\n";
        let wanted = json!({"mesh": {"rings": 4, "ping": 5}, "user": {"a": [1, 2], "b": "ä\n"}});
        let changed = update_preserving_comments(text, wanted.as_object().unwrap());
        assert_eq!(parsed(&changed).unwrap(), wanted);
        let expected = "{\n  // How many.\n  \"mesh\": {\"rings\": 4, /* ms */ \"ping\": 5},\n";
        assert!(changed.starts_with(expected), "{changed}");
        assert!(changed.contains("    \"a\": [1, 2],  // two\n"), "{changed}");
        assert_eq!(update_preserving_comments(&changed, wanted.as_object().unwrap()), changed);
    }

    #[test]
    fn text_that_cannot_be_changed_is_written_anew() {
        let wanted = json!({"a": 2});
        for text in ["", "[]", "{\"a\": 1, \"a\": 1}", "{\"a\": "] {
            assert_eq!(
                update_preserving_comments(text, wanted.as_object().unwrap()),
                "{\n  \"a\": 2\n}\n",
                "{text}"
            );
        }
    }

    #[test]
    fn arbitrary_text_never_panics() {
        let wanted = json!({"a": {"b": [1]}, "c": "d"});
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            // Few different characters, so that much of it is valid.
            let text: String = bytes
                .iter()
                .map(|byte| char::from(b"{}[],:\"a1/*\n "[usize::from(*byte) % 13]))
                .collect();
            for text in [text, String::from_utf8_lossy(bytes).into_owned()] {
                assert_eq!(to_json(&text).len(), text.len());
                let changed = update_preserving_comments(&text, wanted.as_object().unwrap());
                assert_eq!(parsed(&changed).unwrap(), wanted);
            }
        });
    }

    #[test]
    fn only_numbers_that_would_lose_precision_are_found() {
        for number in [
            "0",
            "356136738",
            "9007199254740993",
            "9223372036854775807",
            "-9223372036854775808",
            "0.1",
            "1.10",
            "-2.50e3",
            "1e5",
            "100.0",
            "1E-7",
            "0.000",
            "1e23",
            "3.141592653589793",
        ] {
            assert_eq!(find_inexact_number(number), None, "{number}");
        }
        for number in [
            "-0",
            "9223372036854775808",
            "18446744073709551615",
            "123456789012345678901234567890",
            "0.12345678901234567890123",
            "9007199254740993.0",
            "1e400",
            "1e-400",
        ] {
            assert_eq!(find_inexact_number(number), Some((0, number)));
        }
    }

    #[test]
    fn digits_inside_json_strings_are_not_checked_as_numbers() {
        let text =
            r#"{"9999999999999999999": "a\"99999999999999999999", "b": [1, 99999999999999999999]}"#;
        let (offset, number) = find_inexact_number(text).unwrap();
        assert_eq!(
            (offset, number),
            (text.rfind("9999999999999999999]").unwrap() - 1, "99999999999999999999")
        );
        assert_eq!(find_inexact_number(r#"["99999999999999999999\\"]"#), None);
    }

    #[test]
    fn numbers_printed_by_serde_lose_no_precision() {
        bolero::check!().with_iterations(5000).with_type::<i32>().for_each(|number| {
            for number in [f64::from(*number), f64::from(*number) / 1000.0] {
                let text = serde_json::to_string(&number).unwrap();
                assert_eq!(find_inexact_number(&text), None, "{text}");
            }
        });
    }
}
