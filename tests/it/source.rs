//! Reads the project's own files and separates code, comments and tests.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the root directory of the repository.
pub fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the files that git tracks or would track, relative to [`root`]. In an unpacked archive
/// without git, it returns everything except build output.
pub fn project_files() -> Vec<PathBuf> {
    let listing = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(root())
        .output();
    let mut files: Vec<PathBuf> = match listing {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout)
            .split_terminator('\0')
            .map(PathBuf::from)
            .filter(|path| root().join(path).is_file())
            .collect(),
        _ => walkdir::WalkDir::new(root())
            .into_iter()
            .filter_entry(|entry| {
                entry.depth() != 1
                    || ![".git", "target", "dist"].iter().any(|name| entry.file_name() == *name)
            })
            .map(Result::unwrap)
            .filter(|entry| entry.file_type().is_file())
            .map(|entry| entry.path().strip_prefix(root()).unwrap().to_owned())
            .collect(),
    };
    files.sort();
    files.dedup();
    assert!(files.len() > 20, "only {} files: the listing is broken", files.len());
    files
}

/// Returns the project's Rust files below `directory`, with their text.
pub fn rust_files(directory: &str) -> Vec<(PathBuf, String)> {
    project_files()
        .into_iter()
        .filter(|path| path.starts_with(directory))
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .map(|path| {
            let text = fs::read_to_string(root().join(&path)).unwrap();
            (path, text)
        })
        .collect()
}

/// A parsed Rust file. Both texts keep the position of every byte and line break.
pub struct Source {
    /// The text with comments, strings and characters replaced by blanks.
    pub code: String,
    /// The text with everything except comments replaced by blanks.
    pub comments: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Code,
    Comment,
    Literal,
}

impl Source {
    /// Parses `text`.
    pub fn parse(text: &str) -> Self {
        let bytes = text.as_bytes();
        let mut kinds = vec![Kind::Code; bytes.len()];
        let mut at = 0;
        while at < bytes.len() {
            let (kind, length) = token(&bytes[at..], at.checked_sub(1).map(|last| bytes[last]));
            let end = (at + length).min(bytes.len());
            kinds[at..end].fill(kind);
            at = end;
        }
        let keep = |wanted: Kind| {
            let kept = bytes
                .iter()
                .zip(&kinds)
                .map(|(byte, kind)| if *kind == wanted || *byte == b'\n' { *byte } else { b' ' })
                .collect();
            String::from_utf8(kept).unwrap()
        };
        Self { code: keep(Kind::Code), comments: keep(Kind::Comment) }
    }
}

/// Returns the kind and length of the token at the start of `rest`.
fn token(rest: &[u8], before: Option<u8>) -> (Kind, usize) {
    let line_end = || rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len());
    match rest {
        [b'/', b'/', ..] => (Kind::Comment, line_end()),
        [b'/', b'*', ..] => (Kind::Comment, block_comment(rest)),
        [b'"', ..] => (Kind::Literal, quoted(rest, b'"')),
        [b'r', b'"' | b'#', ..] if !before.is_some_and(|byte| is_word(byte) && byte != b'b') => {
            raw_string(rest).map_or((Kind::Code, 1), |length| (Kind::Literal, length))
        }
        [b'\'', b'\\', ..] => (Kind::Literal, quoted(rest, b'\'')),
        [b'\'', ..] => {
            let text = String::from_utf8_lossy(&rest[1..rest.len().min(9)]).into_owned();
            let first = text.chars().next().map_or(1, char::len_utf8);
            if rest.get(1 + first) == Some(&b'\'') {
                (Kind::Literal, 2 + first)
            } else {
                (Kind::Code, 1)
            }
        }
        _ => (Kind::Code, 1),
    }
}

fn block_comment(rest: &[u8]) -> usize {
    let mut depth = 0_usize;
    let mut at = 0;
    while at + 1 < rest.len() {
        match &rest[at..at + 2] {
            b"/*" => {
                depth += 1;
                at += 2;
            }
            b"*/" => {
                depth -= 1;
                at += 2;
            }
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    rest.len()
}

fn quoted(rest: &[u8], quote: u8) -> usize {
    let mut at = 1;
    while at < rest.len() {
        match rest[at] {
            b'\\' => at += 2,
            byte if byte == quote => return at + 1,
            _ => at += 1,
        }
    }
    rest.len()
}

fn raw_string(rest: &[u8]) -> Option<usize> {
    let hashes = rest[1..].iter().take_while(|byte| **byte == b'#').count();
    if rest.get(1 + hashes) != Some(&b'"') {
        return None;
    }
    let end: Vec<u8> = std::iter::once(b'"').chain(std::iter::repeat_n(b'#', hashes)).collect();
    let start = 2 + hashes;
    let length = rest[start..].windows(end.len()).position(|window| window == end);
    Some(length.map_or(rest.len(), |length| start + length + end.len()))
}

/// Whether `byte` can be part of an identifier.
pub fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns the positions at which `needle` occurs as a whole word in `code`.
pub fn find_words(code: &str, needle: &str) -> Vec<usize> {
    let bytes = code.as_bytes();
    code.match_indices(needle)
        .map(|(start, _)| start)
        .filter(|start| {
            let end = start + needle.len();
            let open = needle.as_bytes().first().copied().is_some_and(is_word);
            let close = needle.as_bytes().last().copied().is_some_and(is_word);
            let word_before = open && *start > 0 && is_word(bytes[start - 1]);
            let word_after = close && bytes.get(end).copied().is_some_and(is_word);
            !word_before && !word_after
        })
        .collect()
}

/// Returns the line number of a position, starting at 1.
pub fn line_of(text: &str, place: usize) -> usize {
    1 + text[..place].matches('\n').count()
}

/// Returns the position after the `}` that closes the `{` at `open`.
pub fn block_end(code: &str, open: usize) -> usize {
    let mut depth = 0_usize;
    for (offset, byte) in code.as_bytes()[open..].iter().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return open + offset + 1;
        }
    }
    code.len()
}

/// Finds the `#[cfg(test)]` modules. Returns the ranges of inline modules, and the names of modules
/// in other files.
pub fn test_modules(code: &str) -> (Vec<Range<usize>>, BTreeSet<String>) {
    let mut files = BTreeSet::new();
    let mut inline = Vec::new();
    for (start, mark) in code.match_indices("#[cfg(test)]") {
        let rest = &code[start + mark.len()..];
        let Some(after) = rest.find("mod ").filter(|at| only_attributes(&rest[..*at])) else {
            continue;
        };
        let end = rest[after..].find(['{', ';']).map_or(rest.len(), |at| after + at);
        if rest.as_bytes().get(end) == Some(&b'{') {
            let open = start + mark.len() + end;
            inline.push(start..block_end(code, open));
        } else {
            files.insert(rest[after + 4..end].trim().to_owned());
        }
    }
    (inline, files)
}

/// Whether there are only further attributes or a visibility between `#[cfg(test)]` and its `mod`.
fn only_attributes(between: &str) -> bool {
    between.lines().map(str::trim).all(|line| {
        line.is_empty() || line.starts_with("#[") || line == "pub" || line.starts_with("pub(")
    })
}

/// Replaces `ranges` of `text` by blanks, but keeps line breaks.
pub fn blank(text: &str, ranges: &[Range<usize>]) -> String {
    let mut bytes = text.as_bytes().to_vec();
    for range in ranges {
        for byte in &mut bytes[range.clone()] {
            if *byte != b'\n' {
                *byte = b' ';
            }
        }
    }
    String::from_utf8(bytes).unwrap()
}

/// Whether `path` is a test file: `tests.rs`, `NAME_tests.rs`, or a file below a `tests` directory.
pub fn is_test_file(path: &Path) -> bool {
    path.iter().any(|part| part == "tests" || part == "tests.rs")
        || path.to_string_lossy().ends_with("_tests.rs")
}

#[test]
fn source_parser_separates_code_from_comments_and_literals() {
    let text = concat!(
        "a // b \"\n/* c /* d */ e */ f(\"g\\\"h\", 'i', '\\'', b\"j\", ",
        "r#\"k\" l\"#, 'ä');\nfn m<'n>() {}"
    );
    let source = Source::parse(text);
    let words: String = source.code.split_whitespace().collect();
    assert_eq!(words, "af(,,,b,,);fnm<'n>(){}");
    let comments: String = source.comments.split_whitespace().collect();
    assert_eq!(comments, "//b\"/*c/*d*/e*/");
    assert_eq!(source.code.len(), text.len());
}

#[test]
fn source_parser_finds_test_modules() {
    let code =
        "fn a() {}\n#[cfg(test)]\nmod sim;\n#[cfg(test)]\nmod tests {\n fn b() {}\n}\nfn c() {}";
    let (inline, files) = test_modules(code);
    assert_eq!(files.into_iter().collect::<Vec<_>>(), ["sim"]);
    let kept = blank(code, &inline);
    assert!(kept.contains("fn a") && !kept.contains("fn b") && kept.contains("fn c"), "{kept}");
}
