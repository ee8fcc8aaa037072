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

/// False if [`lenient_readings`] can differ from the path.
pub(super) fn has_one_reading(path: &str) -> bool {
    let is_plain = |byte: u8| {
        byte.is_ascii_graphic() && !byte.is_ascii_uppercase() && !b"%;\\".contains(&byte)
    };
    path.bytes().all(is_plain) && !path.split('/').any(|segment| segment.ends_with('.'))
}

/// What the most lenient servers make of a path: they take `%2f` and `\` for `/`, ignore case, drop
/// `;parameters` before or after they decode, trim segments, and stop at a zero byte.
/// Each reading comes with every one of [`foldings`].
pub(super) fn lenient_readings(path: &str) -> [[String; 3]; 3] {
    let decode = |path: &str| percent_decode_str(path).decode_utf8_lossy().replace('\\', "/");
    let cut = |path: &str| {
        let segments = path.split('/').filter_map(|segment| segment.split(';').next());
        segments.collect::<Vec<_>>().join("/")
    };
    let decoded = cut(&decode(path));
    let until_zero = decoded.split('\0').next().unwrap_or_default();
    [&decode(&cut(path)), &decoded, until_zero].map(foldings)
}

/// The path as it is; in lower case; and also without the spaces and final dots that Java's servers and
/// Windows trim off a segment. A server that folds less can land in another route than one that folds more.
pub(crate) fn foldings(path: &str) -> [String; 3] {
    // Through upper case, in which a dotless i and a long s equal the letters of ASCII.
    let lower = path.to_uppercase().to_lowercase().replace("i\u{307}", "i");
    let is_blank = |it: char| it.is_whitespace() || it.is_control();
    let segments = lower.split('/').map(|segment| {
        let segment = segment.trim_matches(is_blank);
        let name = segment.trim_end_matches(|it| it == '.' || is_blank(it));
        if name.is_empty() { segment } else { name }
    });
    let trimmed = segments.collect::<Vec<_>>().join("/");
    [path.to_owned(), lower, trimmed]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_found(path: &str) -> bool {
        lenient_readings(path).iter().flatten().any(|it| after("/int", it).is_some())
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
