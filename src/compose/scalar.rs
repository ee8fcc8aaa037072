//! Plain scalars of YAML, resolved and printed as Compose does: `0440` is 288, `1.10` is `1.1`, `no` is text.
//!
//! Dates without quotes are points in time in YAML, and Compose prints them as Go does.

use crate::yaml::Value;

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
    print_timestamp(text)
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

/// `2024-01-01` becomes `2024-01-01 00:00:00 +0000 UTC`. None if the text is no date.
pub(super) fn print_timestamp(text: &str) -> Option<String> {
    let (year, rest) = text.split_once('-')?;
    let (month, rest) = rest.split_once('-')?;
    let end = rest.find(|character: char| !character.is_ascii_digit()).unwrap_or(rest.len());
    let (day, rest) = rest.split_at(end);
    let (year, month, day) = (number(year, 4, 4)?, number(month, 1, 2)?, number(day, 1, 2)?);
    let is_date = (1..=12).contains(&month) && (1..=days(year, month)).contains(&day);
    let date = is_date.then(|| format!("{year:04}-{month:02}-{day:02}"))?;
    let Some(separator) = rest.chars().next() else {
        return Some(format!("{date} 00:00:00 +0000 UTC"));
    };
    let (time, zone) = match separator {
        'T' | 't' => {
            let start = rest.find(['Z', '+', '-'])?;
            (&rest[1..start], zone(&rest[start..])?)
        }
        ' ' => (&rest[1..], "+0000 UTC".to_owned()),
        _ => return None,
    };
    Some(format!("{date} {} {zone}", clock(time)?))
}

/// `21:59:43.10` without needless zeros.
fn clock(text: &str) -> Option<String> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut parts = whole.split(':');
    let mut part = |limit: u32| number(parts.next()?, 1, 2).filter(|part| *part < limit);
    let (hour, minute, second) = (part(24)?, part(60)?, part(60)?);
    number(fraction, 1, 9)?;
    let fraction = fraction.trim_end_matches('0');
    let point = if fraction.is_empty() { "" } else { "." };
    let is_complete = parts.next().is_none();
    is_complete.then(|| format!("{hour:02}:{minute:02}:{second:02}{point}{fraction}"))
}

/// `Z` or `-05:00`.
fn zone(text: &str) -> Option<String> {
    if text == "Z" || text == "+00:00" || text == "-00:00" {
        return Some("+0000 UTC".to_owned());
    }
    let (sign, rest) = text.split_at_checked(1)?;
    let (hours, minutes) = rest.split_once(':')?;
    let (hours, minutes) = (number(hours, 2, 2)?, number(minutes, 2, 2)?);
    let offset = format!("{sign}{hours:02}{minutes:02}");
    (hours <= 24 && minutes < 60).then(|| format!("{offset} {offset}"))
}

/// A number of so many digits.
fn number(text: &str, digits_min: usize, digits_max: usize) -> Option<u32> {
    let is_number = (digits_min..=digits_max).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { text.parse().ok() } else { None }
}

fn days(year: u32, month: u32) -> u32 {
    match month {
        2 if year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400)) => {
            29
        }
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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

    /// Recorded from `docker-compose config`.
    #[test]
    fn dates_are_printed_as_compose_prints_them() {
        for (text, printed) in [
            ("2024-01-01", "2024-01-01 00:00:00 +0000 UTC"),
            ("2024-2-29", "2024-02-29 00:00:00 +0000 UTC"),
            ("2001-12-14t21:59:43.10-05:00", "2001-12-14 21:59:43.1 -0500 -0500"),
            ("2001-12-14T21:59:43Z", "2001-12-14 21:59:43 +0000 UTC"),
            ("2001-12-14 21:59:43", "2001-12-14 21:59:43 +0000 UTC"),
        ] {
            assert_eq!(print_timestamp(text).as_deref(), Some(printed), "{text}");
        }
        for text in ["2023-02-29", "2024-13-01", "24-01-01", "2024-01", "2024-01-01x", "1-2-3"] {
            assert_eq!(print_timestamp(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "2024-1-1[0-9tTZ:.+ é-]{0,20}") {
            let _ = print_timestamp(&text);
        }
    }
}
