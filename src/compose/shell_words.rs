//! Splits `command: ...` into words as Compose does.

/// The words, and what Compose leaves out: a shell operator ends the command.
pub(super) fn split(text: &str) -> (Vec<String>, &str) {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut started = false;
    let mut quote = None;
    let mut escaped = false;
    for (place, letter) in text.char_indices() {
        if escaped {
            word.push(match letter {
                't' => '\t',
                'n' => '\n',
                other => other,
            });
            escaped = false;
            continue;
        }
        match (quote, letter) {
            (Some('\''), '\\') => word.push('\\'),
            (_, '\\') => (escaped, started) = (true, true),
            (Some(open), close) if open == close => quote = None,
            (Some(_), inner) => word.push(inner),
            (None, '\'' | '"') => (quote, started) = (Some(letter), true),
            (None, ' ' | '\t' | '\r' | '\n') => {
                if started {
                    words.push(std::mem::take(&mut word));
                }
                started = false;
            }
            (None, ';' | '&' | '|' | '<' | '>') => {
                // `2>` is one operator.
                let number =
                    letter == '>' && word.starts_with(|first: char| first.is_ascii_digit());
                if started && !number {
                    words.push(word);
                }
                return (words, &text[place..]);
            }
            (None, other) => {
                word.push(other);
                started = true;
            }
        }
    }
    if started {
        words.push(word);
    }
    (words, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded from `docker-compose config`.
    #[test]
    fn words_are_those_of_compose() {
        for (text, words, rest) in [
            (r#"echo 'a b' "c\"d" e\ f && rm"#, vec!["echo", "a b", "c\"d", "e f"], "&& rm"),
            (r#"sh -c "sleep 10 && run""#, vec!["sh", "-c", "sleep 10 && run"], ""),
            (r#"a "" b"#, vec!["a", "", "b"], ""),
            ("echo hi; ls", vec!["echo", "hi"], "; ls"),
            ("  ", vec![], ""),
        ] {
            assert_eq!(
                split(text),
                (words.into_iter().map(str::to_owned).collect(), rest),
                "{text}"
            );
        }
    }
}
