//! Decodes text that users have saved or pasted: byte order marks, Windows line endings, and tokens
//! with quotes or invisible characters around them.

use std::borrow::Cow;

/// The error for bytes that are neither UTF-8, nor UTF-16 with a byte order mark.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8: save it as UTF-8")]
pub struct TextEncodingError {
    /// The line of the first invalid byte, starting at 1.
    pub line: usize,
}

/// Decodes `bytes` as UTF-8, or as UTF-16 if they start with its byte order mark. The mark is
/// removed.
///
/// # Errors
///
/// Fails if the bytes are invalid in that encoding, or if the text contains a NUL character. UTF-32
/// and UTF-16 without a mark would otherwise pass as text with NULs between the letters.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextEncodingError> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    let is_invalid =
        |character| character == '\0' || (has_errors && character == char::REPLACEMENT_CHARACTER);
    match text.find(is_invalid) {
        Some(offset) => Err(TextEncodingError { line: text[..offset].split('\n').count() }),
        None => Ok(text),
    }
}

/// Decodes `bytes` like [`decode`], and converts all line endings to line feeds. As in YAML, a
/// carriage return alone ends a line too.
///
/// # Errors
///
/// Fails as [`decode`] does.
pub fn decode_with_unix_newlines(bytes: &[u8]) -> Result<Cow<'_, str>, TextEncodingError> {
    let text = decode(bytes)?;
    if !text.contains('\r') {
        return Ok(text);
    }
    Ok(Cow::Owned(text.replace("\r\n", "\n").replace('\r', "\n")))
}

/// Returns whether the file name `name` equals `expected`, apart from the letter case of its
/// extension.
pub fn is_same_file_name(name: &str, expected: &str) -> bool {
    let stem = expected.rsplit_once('.').map_or(expected, |(stem, _)| stem);
    name.starts_with(stem) && name.eq_ignore_ascii_case(expected)
}

/// Returns whether `character` is whitespace or invisible. Nobody puts such a character around a
/// token on purpose.
pub fn is_invisible(character: char) -> bool {
    character.is_whitespace()
        || character.is_control()
        || matches!(character,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}'
            | '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{2800}' | '\u{3164}' | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}' | '\u{ffa0}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e0fff}')
}

/// Trims line endings and invisible characters from both ends of a secret. Spaces and tabs are
/// kept, because a password may contain them.
pub fn trim_invisible(text: &str) -> &str {
    text.trim_matches(|character| is_invisible(character) && !matches!(character, ' ' | '\t'))
}

/// The pairs of quotes that users, shells and word processors put around a value.
const QUOTES: [(char, char); 7] = [
    ('"', '"'),
    ('\'', '\''),
    ('`', '`'),
    ('\u{201c}', '\u{201d}'),
    ('\u{2018}', '\u{2019}'),
    ('\u{201e}', '\u{201c}'),
    ('\u{ab}', '\u{bb}'),
];

/// Returns whether `text` is enclosed in a matching pair of quotes, including typographic quotes.
pub fn is_quoted(text: &str) -> bool {
    QUOTES.iter().any(|(opening, closing)| {
        text.strip_prefix(*opening).is_some_and(|rest| rest.ends_with(*closing))
    })
}

/// Why a string is not a valid access token. The error does not reveal the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Nothing is left after the quotes and invisible characters have been trimmed.
    #[error("it is empty")]
    Empty,
    /// The string has the form `NAME=VALUE`, as in an environment file.
    #[error("it starts with a variable name and `=`: give only the value")]
    Assignment,
    /// The string has more words than are allowed.
    #[error("it contains whitespace or a line break (character {position})")]
    Whitespace {
        /// The position of the whitespace, in characters starting at 1.
        position: usize,
    },
    /// The string contains an invisible character.
    #[error("it contains an invisible character (U+{code:04X}, character {position})")]
    Invisible {
        /// The Unicode code point of the character.
        code: u32,
        /// The position of the character, starting at 1.
        position: usize,
    },
    /// The string contains a quote.
    #[error("it contains a quote (character {position})")]
    Quote {
        /// The position of the quote, in characters starting at 1.
        position: usize,
    },
    /// The string contains a character outside ASCII.
    #[error("it contains U+{code:04X}, which is not valid in a token (character {position})")]
    NotAscii {
        /// The Unicode code point of the character.
        code: u32,
        /// The position of the character, starting at 1.
        position: usize,
    },
}

/// Returns a token as its issuer wrote it, without quotes and invisible characters around it. The
/// token may consist of up to `words` words.
///
/// # Errors
///
/// Fails if the text is empty, is an assignment, or contains a character that no token has.
pub fn parse_access_token(text: &str, words: usize) -> Result<&str, TokenError> {
    let mut token = text.trim_matches(is_invisible);
    for (opening, closing) in QUOTES {
        let inner = token.strip_prefix(opening).and_then(|rest| rest.strip_suffix(closing));
        if let Some(inner) = inner {
            token = inner.trim_matches(is_invisible);
        }
    }
    if token.is_empty() {
        return Err(TokenError::Empty);
    }
    if is_assignment(token) {
        return Err(TokenError::Assignment);
    }
    check_characters(token, words)?;
    Ok(token)
}

/// Returns whether `text` has the form `NAME=VALUE`, as in an environment file.
fn is_assignment(text: &str) -> bool {
    let Some((name, value)) = text.split_once('=') else { return false };
    let name = name.strip_prefix("export ").unwrap_or(name);
    let is_name_byte =
        |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_';
    // Base64 may end with `=`, so nothing or another `=` after the name does not count.
    !name.is_empty() && name.bytes().all(is_name_byte) && !value.trim_matches('=').is_empty()
}

/// Checks that `token` has at most `words` words, and only characters that can occur in a token.
fn check_characters(token: &str, words: usize) -> Result<(), TokenError> {
    let mut word_count = 1;
    let mut is_blank = false;
    for (position, character) in (1..).zip(token.chars()) {
        let code = u32::from(character);
        let was_blank = std::mem::replace(&mut is_blank, character.is_ascii_whitespace());
        if is_blank {
            word_count += usize::from(!was_blank);
            if word_count > words {
                return Err(TokenError::Whitespace { position });
            }
        } else if is_invisible(character) {
            return Err(TokenError::Invisible { code, position });
        } else if matches!(character, '"' | '\'' | '`') {
            return Err(TokenError::Quote { position });
        } else if !character.is_ascii() {
            return Err(TokenError::NotAscii { code, position });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, mark: bool, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        let mark = mark.then_some(0xfeff);
        mark.into_iter().chain(text.encode_utf16()).flat_map(bytes).collect()
    }

    #[test]
    fn text_with_any_common_encoding_and_line_end_is_read() {
        let expected = "{\n\"motto\": \"früh\"\n}\n";
        let windows = expected.replace('\n', "\r\n");
        for saved in [
            expected.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            expected.replace('\n', "\r").into_bytes(),
            format!("\u{feff}{windows}").into_bytes(),
            utf16(&windows, true, u16::to_le_bytes),
            utf16(&windows, true, u16::to_be_bytes),
        ] {
            assert_eq!(decode_with_unix_newlines(&saved).unwrap(), expected, "{saved:?}");
        }
        assert_eq!(decode(b"").unwrap(), "");
        assert_eq!(decode(b"\xef\xbb\xbfa\r\n").unwrap(), "a\r\n");
        assert_eq!(trim_invisible("\u{feff} pass word \u{200b}\r\n"), " pass word ");
    }

    #[test]
    fn other_encodings_are_rejected_and_not_guessed() {
        let message = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert_eq!(message(b"{\n\"a\": \"fr\xfch\"}"), "line 2 is not UTF-8: save it as UTF-8");
        for saved in [
            utf16("a", false, u16::to_le_bytes),
            utf16("a", false, u16::to_be_bytes),
            b"\xff\xfea".to_vec(),
            b"\xff\xfe\0\0a\0\0\0".to_vec(),
        ] {
            assert_eq!(message(&saved), "line 1 is not UTF-8: save it as UTF-8", "{saved:?}");
        }
        assert_eq!(decode("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }

    #[test]
    fn tokens_are_stripped_of_blanks_quotes_and_invisible_characters() {
        for text in [
            "tok3n",
            "tok3n\r\n",
            "\u{feff}tok3n\n",
            "  tok3n  \n\n",
            "tok3n\u{200b}\n",
            "\u{a0}tok3n\u{2060}",
            "\"tok3n\"\n",
            "'tok3n'",
            "\u{201c}tok3n\u{201d}",
            "\" tok3n\u{200b}\"",
        ] {
            assert_eq!(parse_access_token(text, 1), Ok("tok3n"), "{text:?}");
        }
        assert!(is_quoted("'a'") && is_quoted("\u{201c}a\u{201d}"));
        assert!(!is_quoted("'") && !is_quoted("a'") && !is_quoted(""));
        assert_eq!(parse_access_token("c2VjcmV0X3Rva2Vu==\n", 1), Ok("c2VjcmV0X3Rva2Vu=="));
        assert_eq!(parse_access_token("AKIA_1 secret\n", 3), Ok("AKIA_1 secret"));
        assert!(
            parse_access_token("id\r\nsecret\r\nsession", 3).is_ok()
                && parse_access_token("a b c d", 3).is_err()
        );
    }

    #[test]
    fn invalid_token_error_does_not_reveal_the_token() {
        for (text, words) in [
            ("", "it is empty"),
            ("\u{feff}\"\"\n", "it is empty"),
            ("HCLOUD_TOKEN=tok3n\n", "starts with a variable name"),
            ("export HCLOUD_TOKEN=tok3n\n", "starts with a variable name"),
            ("\"tok3n\n", "contains a quote (character 1)"),
            ("Bearer tok3n", "whitespace or a line break (character 7)"),
            ("tok3n\ntok3n", "whitespace or a line break (character 6)"),
            ("tok\u{200b}3n", "an invisible character (U+200B, character 4)"),
            ("tok\u{2013}3n", "U+2013, which is not valid in a token (character 4)"),
        ] {
            let error = parse_access_token(text, 1).unwrap_err().to_string();
            assert!(error.contains(words) && !error.contains("3n"), "{text:?}: {error}");
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            if let Ok(text) = decode(bytes) {
                let _ = parse_access_token(&text, 1);
            }
        });
    }
}
