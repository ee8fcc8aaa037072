//! Quotes values for a shell: in scripts, and in the commands that hints suggest.

use std::fmt::Display;

/// Returns whether `character` has no special meaning for a shell.
fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "_-./:,+@".contains(character)
}

/// Quotes `text` as one shell word. A shell word cannot contain NUL, so callers must reject that
/// beforehand.
pub fn quote(text: &str) -> String {
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Formats `value` as one argument of a command in a hint, which users paste into a shell. Use this
/// for every value that is not a checked name, such as a path.
///
/// Backticks and control characters are replaced. A hint shows its command between backticks and on
/// one line, so these characters would let a part of the value pass for a separate command.
pub fn quote_for_hint(value: impl Display) -> String {
    let is_delimiter = |character: char| character == '`' || character.is_control();
    quote(&value.to_string().replace(is_delimiter, "\u{fffd}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_in_a_hint_is_one_argument_of_one_command() {
        assert_eq!(quote_for_hint("/srv/shop_db"), "/srv/shop_db");
        assert_eq!(quote_for_hint("a; $(reboot)"), "'a; $(reboot)'");
        assert_eq!(quote_for_hint("a' b"), r"'a'\'' b'");
        assert_eq!(quote_for_hint("a` or\n`reboot"), "'a\u{fffd} or\u{fffd}\u{fffd}reboot'");
    }
}
