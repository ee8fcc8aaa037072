//! Finds numbers that JSON parsers would change.

use jsonc_parser::tokens::Token;

use crate::config::jsonc::scanner;

/// The first number in `text`, with its offset, that neither a 64-bit integer nor a floating-point number
/// stores exactly. `text` must be valid JSON.
pub fn inexact(text: &str) -> Option<(usize, &str)> {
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
    // Ask the parser that will read it.
    match serde_json::from_str::<f64>(number) {
        Ok(read) => digits(number) == digits(&format!("{read:e}")),
        Err(_) => false,
    }
}

/// The digits of a number without leading and trailing zeros, and the power of ten of the last one.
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
    use super::*;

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
            assert_eq!(inexact(number), None, "{number}");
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
            assert_eq!(inexact(number), Some((0, number)));
        }
    }

    #[test]
    fn digits_inside_json_strings_are_not_checked_as_numbers() {
        let text =
            r#"{"9999999999999999999": "a\"99999999999999999999", "b": [1, 99999999999999999999]}"#;
        let (place, number) = inexact(text).unwrap();
        assert_eq!(
            (place, number),
            (text.rfind("9999999999999999999]").unwrap() - 1, "99999999999999999999")
        );
        assert_eq!(inexact(r#"["99999999999999999999\\"]"#), None);
    }

    #[test]
    fn numbers_printed_by_serde_lose_no_precision() {
        bolero::check!().with_iterations(5000).with_type::<i32>().for_each(|number| {
            for number in [f64::from(*number), f64::from(*number) / 1000.0] {
                let text = serde_json::to_string(&number).unwrap();
                assert_eq!(inexact(&text), None, "{text}");
            }
        });
    }
}
