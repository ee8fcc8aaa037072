//! How the path of a request is read. The gateway and the task must not read it differently. Pure.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Whether two segments are equal once their escapes are decoded.
fn is_same(one: &str, other: &str) -> bool {
    one == other || percent_decode_str(one).eq(percent_decode_str(other))
}

/// The path without the segments `.` and `..`, however they are written (RFC 3986, 5.2.4). Any other path
/// stays as it is: signatures cover it, and `//` may be data.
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

/// What follows the segments of `prefix` in `path`. None if it does not begin with them.
pub(crate) fn after<'a>(prefix: &str, mut path: &'a str) -> Option<&'a str> {
    for wanted in prefix.split('/').filter(|segment| !segment.is_empty()) {
        let rest = path.trim_start_matches('/');
        let segment;
        (segment, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if !is_same(segment, wanted) {
            return None;
        }
    }
    Some(path)
}

/// What the most lenient servers make of a path: they take `%2f` and `\` for `/`, ignore case, and drop
/// `;parameters` before or after they decode.
pub(super) fn lenient_readings(path: &str) -> [String; 2] {
    let decode = |path: &str| {
        percent_decode_str(path).decode_utf8_lossy().replace('\\', "/").to_ascii_lowercase()
    };
    let cut = |path: &str| {
        let segments = path.split('/').filter_map(|segment| segment.split(';').next());
        segments.collect::<Vec<_>>().join("/")
    };
    [decode(&cut(path)), cut(&decode(path))]
}

#[cfg(test)]
mod tests {
    use super::*;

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
