//! Plain scalars of YAML, resolved and printed as Compose does: `0440` is 288, `1.10` is `1.1`, `no` is text.

use crate::node::Value;
use crate::timestamp;

/// The value of a scalar without quotes.
pub(super) fn resolve(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "true" | "True" | "TRUE" => return Value::Bool(true),
        "false" | "False" | "FALSE" => return Value::Bool(false),
        _ => {}
    }
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return Value::Text(text.to_owned());
    }
    let digits = text.replace('_', "");
    timestamp::print(text)
        .or_else(|| integer(&digits))
        .or_else(|| float(&digits))
        .map_or_else(|| Value::Text(text.to_owned()), Value::Number)
}

fn integer(text: &str) -> Option<String> {
    let (sign, digits) = match text.as_bytes().first()? {
        b'-' => ("-", &text[1..]),
        b'+' => ("", &text[1..]),
        _ => ("", text),
    };
    if !digits.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let lower = digits.to_ascii_lowercase();
    let value = if let Some(digits) = lower.strip_prefix("0x") {
        u64::from_str_radix(digits, 16)
    } else if let Some(digits) = lower.strip_prefix("0b") {
        u64::from_str_radix(digits, 2)
    } else if let Some(digits) = lower.strip_prefix("0o") {
        u64::from_str_radix(digits, 8)
    } else if lower.len() > 1 && lower.starts_with('0') {
        u64::from_str_radix(&lower[1..], 8)
    } else {
        lower.parse()
    };
    value.ok().map(|value| format!("{sign}{value}"))
}

fn float(text: &str) -> Option<String> {
    let mantissa = text.trim_start_matches(['+', '-']);
    let looks_right = text.len() - mantissa.len() <= 1
        && mantissa.bytes().any(|byte| byte.is_ascii_digit())
        && mantissa.bytes().all(|byte| byte.is_ascii_digit() || b".eE+-".contains(&byte));
    let value: f64 = looks_right.then(|| text.parse().ok())??;
    value.is_finite().then(|| print_float(value))
}

/// Prints as Go does: the fewest digits, with an exponent below 1e-4 and from 1e6.
fn print_float(value: f64) -> String {
    let scientific = format!("{value:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if value == 0.0 || (-4..6).contains(&exponent) {
        return format!("{value}");
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded from `docker-compose config`.
    #[test]
    fn numbers_are_printed_as_compose_prints_them() {
        for (text, printed) in [
            ("1.10", "1.1"),
            ("0440", "288"),
            ("1_000", "1000"),
            ("0x10", "16"),
            ("1e3", "1000"),
            ("100000000000000000000000", "1e+23"),
            ("0080", "80"),
            ("+5", "5"),
            (".5", "0.5"),
            ("1e30", "1e+30"),
            ("-0", "-0"),
            ("12345678.9", "1.23456789e+07"),
            ("0o17", "15"),
            ("0b11", "3"),
        ] {
            assert_eq!(resolve(text), Value::Number(printed.to_owned()), "{text}");
        }
        for text in ["no", "Yes", "on", "22:22", "127.0.0.1", "1.2.3", "-", ".", "10m", "+-1", "."]
        {
            assert_eq!(resolve(text), Value::Text(text.to_owned()), "{text}");
        }
    }
}
