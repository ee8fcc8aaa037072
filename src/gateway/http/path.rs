//! Normalises request paths, and predicts how lenient servers would read them. A task must not read
//! a path differently from the gateway, or a client could bypass a route's access rules. This
//! module does no I/O.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Returns whether two path segments are equal after percent-decoding.
fn is_same(one: &str, other: &str) -> bool {
    one == other || percent_decode_str(one).eq(percent_decode_str(other))
}

/// Resolves the segments `.` and `..`, even if they are percent-encoded (RFC 3986, 5.2.4).
///
/// A path without such segments is returned unchanged, because a signature may cover it, and `//`
/// may be data.
pub(super) fn without_dots(path: &str) -> Cow<'_, str> {
    let is_dots = |segment: &str| is_same(segment, ".") || is_same(segment, "..");
    if !path.split('/').any(is_dots) {
        return Cow::Borrowed(path);
    }

    let mut kept = vec![""];
    for segment in path.split('/').filter(|segment| !segment.is_empty()) {
        if !is_dots(segment) {
            kept.push(segment);
        } else if is_same(segment, "..") && kept.len() > 1 {
            kept.pop();
        }
    }
    if path.rsplit('/').next().is_some_and(|last| last.is_empty() || is_dots(last))
        || kept.len() == 1
    {
        kept.push("");
    }
    Cow::Owned(kept.join("/"))
}

/// Returns the rest of `path` after the segments of `prefix`, or `None` if `path` does not begin
/// with those segments.
pub(crate) fn strip_segment_prefix<'a>(prefix: &str, mut path: &'a str) -> Option<&'a str> {
    for wanted in prefix.split('/').filter(|segment| !segment.is_empty()) {
        let rest = path.trim_start_matches('/');
        let (segment, remainder) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        path = remainder;
        if !is_same(segment, wanted) {
            return None;
        }
    }
    Some(path)
}

/// Returns whether every server interprets `path` in the same way, so that its [`lenient_readings`]
/// need no check.
pub(super) fn has_one_reading(path: &str) -> bool {
    let is_plain = |byte: u8| {
        byte.is_ascii_graphic() && !byte.is_ascii_uppercase() && !b"%;\\".contains(&byte)
    };
    path.bytes().all(is_plain) && !path.split('/').any(|segment| segment.ends_with('.'))
}

/// Returns the three ways in which the most lenient servers read a path, each with all its
/// [`case_and_trim_variants`].
///
/// Such servers treat `%2f` and `\` as `/`, ignore case, drop `;parameters` before or after
/// decoding, trim segments, and stop at a zero byte.
pub(super) fn lenient_readings(path: &str) -> [[String; 3]; 3] {
    let decode = |path: &str| percent_decode_str(path).decode_utf8_lossy().replace('\\', "/");
    let drop_parameters = |path: &str| {
        let segments = path.split('/').filter_map(|segment| segment.split(';').next());
        segments.collect::<Vec<_>>().join("/")
    };
    let decoded = drop_parameters(&decode(path));
    let until_zero = decoded.split('\0').next().unwrap_or_default();
    [&decode(&drop_parameters(path)), &decoded, until_zero].map(case_and_trim_variants)
}

/// Returns whether any server could read `path` as being at or below `prefix`.
pub(super) fn may_be_below(prefix: &str, path: &str) -> bool {
    if has_one_reading(prefix) && has_one_reading(path) && !path.starts_with("//") {
        return strip_segment_prefix(prefix, path).is_some();
    }

    let prefixes = case_and_trim_variants(prefix);
    let may_match = |(reading, prefix): (&String, &String)| {
        // A server that parses the path as a URL takes `host` in `//host/admin` for a host name.
        let after_host = reading
            .strip_prefix("//")
            .and_then(|rest| rest.trim_start_matches('/').split_once('/'));
        // Servers disagree on where `..` leads, for example after an empty segment.
        let has_dots = reading.split('/').any(|segment| segment == ".." || segment == ".");

        has_dots
            || strip_segment_prefix(prefix, reading).is_some()
            || after_host.is_some_and(|(_, rest)| strip_segment_prefix(prefix, rest).is_some())
    };
    strip_segment_prefix(prefix, path).is_some()
        || lenient_readings(path)
            .iter()
            .any(|readings| readings.iter().zip(&prefixes).any(may_match))
}

/// Returns three forms of a path: unchanged, in lower case, and in lower case without the spaces
/// and trailing dots that Java servers and Windows trim from a segment.
///
/// All three are needed, because a server that folds less can reach a different route than one that
/// folds more.
pub(crate) fn case_and_trim_variants(path: &str) -> [String; 3] {
    // Convert to upper case first, which maps a dotless i and a long s to ASCII letters.
    let lower = path.to_uppercase().to_lowercase().replace("i\u{307}", "i");
    let is_blank = |character: char| character.is_whitespace() || character.is_control();
    let segments = lower.split('/').map(|segment| {
        let segment = segment.trim_matches(is_blank);
        let name = segment.trim_end_matches(|character| character == '.' || is_blank(character));
        if name.is_empty() { segment } else { name }
    });
    let trimmed = segments.collect::<Vec<_>>().join("/");
    [path.to_owned(), lower, trimmed]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_found(path: &str) -> bool {
        lenient_readings(path)
            .iter()
            .flatten()
            .any(|reading| strip_segment_prefix("/int", reading).is_some())
    }

    #[test]
    fn lenient_readings_find_the_path_behind_each_disguise() {
        let ends = ["/int%00", "/int%00.png", "/int%20", "/int%09/x", "/int.", "/int.%20./x"];
        for path in ends.into_iter().chain(["/%20int", "/%c4%b1nt", "/%c4%b0NT", "/\u{131}nt"]) {
            assert!(is_found(path) && !has_one_reading(path), "{path}");
        }
        for path in ["/int.png", "/int%20x", "/.int", "/%c3%adnt"] {
            assert!(!is_found(path), "{path}");
        }
        assert_eq!(lenient_readings("/a/..%20/.../b")[0][2], "/a/../.../b");
    }

    #[test]
    fn every_spelling_of_a_protected_path_is_below_it() {
        let plain =
            ["/admin", "/admin/x", "//admin", "/%61dmin", "/%2561dmin", "/ADMIN", "/admin."];
        let separators = ["/admin;x/y", "/admin%2fy", "/admin\\y", "/;x/admin", "/admin%00.png"];
        let dots = ["/x/../admin", "/x/%2e%2e/admin", "/x/..;/admin", "/x/../admin//../y"];
        let hosts = ["//host/admin", "/\\host/admin", "///host/admin/x"];
        for path in plain.into_iter().chain(separators).chain(dots).chain(hosts) {
            assert!(may_be_below("/admin", path), "{path}");
        }
        for path in ["/", "/admins", "/x/admin", "/admin.png", "/X/a%20b", "//x/y/admin", "*"] {
            assert!(!may_be_below("/admin", path), "{path}");
            assert!(may_be_below("/", path), "{path}");
        }
        assert!(may_be_below("/Admin", "/admin"));
    }

    #[test]
    fn dot_segments_are_resolved_and_nothing_else_changes() {
        for (path, expected) in [
            ("/a/../b", "/b"),
            ("/a/%2E%2e/b/", "/b/"),
            ("/a/b/.%2e", "/a/"),
            ("/a//../b/./c", "/b/c"),
            ("/../..", "/"),
            ("/a//b%2f..c/...", "/a//b%2f..c/..."),
            ("*", "*"),
        ] {
            assert_eq!(without_dots(path), expected, "{path}");
        }
    }
}
