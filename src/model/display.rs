//! Formats lists, sizes and untrusted text so that they fit into one line of a message.

use std::fmt::Display;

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

/// Returns the first `length_max` characters of `text`, without control characters that could
/// affect a terminal.
pub fn printable_prefix(text: &str, length_max: usize) -> String {
    text.chars().filter(|character| !character.is_control()).take(length_max).collect()
}

/// Formats a size for a message, rounded to a whole number of decimal units, as in `110 MB`.
pub fn decimal_size(bytes: u64) -> String {
    for (name, unit) in [("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1_000)] {
        if bytes >= 10 * unit {
            return format!("{} {name}", bytes.saturating_add(unit / 2) / unit);
        }
    }
    format!("{bytes} bytes")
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
        assert_eq!(printable_prefix("é\x1b[2Jx", 4), "é[2J");
    }
}
