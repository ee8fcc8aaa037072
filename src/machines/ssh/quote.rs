//! Quoting for the POSIX shell (POSIX.1-2024, XCU 2.2). All data in shell text must go through it.

/// Characters without a special meaning for a shell.
fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "_-./:,+@".contains(character)
}

/// Quotes `text` as one shell word. A shell word cannot contain NUL; callers refuse it beforehand.
pub fn quote(text: &str) -> String {
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// The words of `argv`, quoted and joined by blanks.
pub fn quote_all<Word: AsRef<str>>(argv: &[Word]) -> String {
    argv.iter().map(|word| quote(word.as_ref())).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::{ProptestConfig, any, prop_assert_eq, proptest};

    use super::*;

    fn echoed(words: &[String]) -> Vec<u8> {
        let text = format!("for word in {}; do printf '%s\\0' \"$word\"; done", quote_all(words));
        Command::new("sh").arg("-c").arg(text).output().unwrap().stdout
    }

    #[test]
    fn only_words_that_need_it_are_quoted_for_the_shell() {
        assert_eq!(quote("/usr/bin/env-2.0"), "/usr/bin/env-2.0");
        assert_eq!(quote("it's"), r"'it'\''s'");
        assert_eq!(quote(""), "''");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]
        #[test]
        fn quoted_words_pass_through_a_real_shell_unchanged(
            words in proptest::collection::vec(any::<String>(), 1..6)
        ) {
            let words: Vec<String> = words.iter().map(|word| word.replace('\0', "")).collect();
            let expected: Vec<u8> =
                words.iter().flat_map(|word| [word.as_bytes(), b"\0"].concat()).collect();
            prop_assert_eq!(echoed(&words), expected);
        }
    }
}
