//! Converts between values and the text that users read and type.

use std::time::Duration;

/// Formats a number of bytes with a binary unit, such as `512 B` or `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] =
        [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match UNITS.iter().find(|(_, size)| bytes >= *size) {
        None => format!("{bytes} B"),
        Some((unit, size)) => {
            let whole = bytes / size;
            let tenths = bytes % size * 10 / size;
            format!("{whole}.{tenths} {unit}")
        }
    }
}

/// Formats a duration with its two largest units, such as `2d 3h` or `5m 7s`.
pub fn format_duration(duration: Duration) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3_600, "h"), (60, "m"), (1, "s")];
    let seconds = duration.as_secs();
    let first = UNITS.iter().position(|(size, _)| seconds >= *size).unwrap_or(UNITS.len() - 1);
    let (size, unit) = UNITS[first];
    let whole = format!("{}{unit}", seconds / size);
    match UNITS.get(first + 1) {
        Some((next, next_unit)) if seconds % size >= *next => {
            format!("{whole} {}{next_unit}", seconds % size / next)
        }
        _ => whole,
    }
}

/// Returns whether `character` could control a terminal or reorder its text. Newlines and tabs are
/// safe.
pub fn is_unsafe_to_print(character: char) -> bool {
    // The ranges are the line separators and the bidirectional controls (Unicode Standard Annex 9).
    (character.is_control() && !matches!(character, '\n' | '\t'))
        || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes untrusted text safe to print, by joining its lines and replacing control characters.
pub fn printable(text: &str) -> String {
    let shown = |character: char| match character {
        '\n' | '\t' => ' ',
        character if is_unsafe_to_print(character) => '\u{fffd}',
        character => character,
    };
    text.trim_end().replace('\r', "").chars().map(shown).collect()
}

/// Parses a duration such as `90s`, `10m`, `2h` or `1day 3h`.
///
/// # Errors
///
/// Returns a message for the user if `text` is malformed or the duration is zero.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(Duration::ZERO) => Err("the duration must be greater than 0".to_owned()),
        Ok(duration) => Ok(duration),
        Err(error) => Err(format!("{error}; write it as 30s, 10m or 2h")),
    }
}
