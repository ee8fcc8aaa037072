//! Formats lists, sizes, durations and untrusted text so that they fit into one line of a message.

use std::fmt::Display;
use std::time::Duration;

use bytesize::ByteSize;

/// Joins the first `shown_max` items with commas and counts the rest, as in `a, b and 3 more`.
pub fn abridged_list<T: Display>(items: impl IntoIterator<Item = T>, shown_max: usize) -> String {
    let mut items = items.into_iter();
    let shown: Vec<String> = items.by_ref().take(shown_max).map(|item| item.to_string()).collect();
    match items.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Lists all `items` as in a sentence: `a, b and c`. Beyond `shown_max` items, it is like
/// [`abridged_list`].
pub fn join_with_and<T: Display>(items: &[T], shown_max: usize) -> String {
    match items {
        [first @ .., last] if (2..=shown_max).contains(&items.len()) => {
            format!("{} and {last}", abridged_list(first, shown_max))
        }
        _ => abridged_list(items, shown_max),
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
    printable_prefix(text, usize::MAX)
}

/// Like [`printable`], but keeps only the first `length_max` characters.
pub fn printable_prefix(text: &str, length_max: usize) -> String {
    let shown = |character: char| match character {
        '\n' | '\t' => ' ',
        character if is_unsafe_to_print(character) => '\u{fffd}',
        character => character,
    };
    let characters = text.trim_end().chars().filter(|character| *character != '\r');
    characters.map(shown).take(length_max).collect()
}

/// Formats a number of bytes with a binary unit, such as `512 B` or `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_counts_only_what_it_leaves_out() {
        assert_eq!(abridged_list(["a", "b"], 2), "a, b");
        assert_eq!(abridged_list(["a", "b", "c"], 2), "a, b and 1 more");
    }

    #[test]
    fn prefix_is_cut_by_characters_and_has_no_escape() {
        assert_eq!(printable_prefix("é\x1b[2Jx", 5), "é\u{fffd}[2J");
        assert_eq!(printable_prefix("a\r\nb\u{202e}c\n", 9), "a b\u{fffd}c");
    }

    #[test]
    fn byte_counts_are_shown_in_binary_units() {
        for (count, shown) in [
            (0, "0 B"),
            (1_023, "1023 B"),
            (1_536, "1.5 KiB"),
            (5 << 30, "5.0 GiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(format_bytes(count), shown);
        }
    }
}
