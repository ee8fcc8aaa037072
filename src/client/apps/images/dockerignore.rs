//! Matches paths against a `.dockerignore` file.
//!
//! A file that is wrongly taken as ignored could change unnoticed. So wherever Docker may read a
//! pattern differently, the file counts as not ignored.

use std::path::Path;

use globset::{GlobBuilder, GlobMatcher};

/// The patterns of one ignore file.
#[derive(Debug, Default)]
pub(super) struct IgnoreRules(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    pattern: GlobMatcher,
    /// Whether the line starts with `!`, and so takes files back in.
    is_exception: bool,
}

impl IgnoreRules {
    pub(super) fn parse(text: &str) -> Self {
        let mut rules = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let exception = line.trim().strip_prefix('!');
            match compile(exception.unwrap_or(line).trim()) {
                Some(pattern) => rules.push(Rule { pattern, is_exception: exception.is_some() }),
                // This exception may take back anything that the earlier lines ignore.
                None if exception.is_some() => rules.clear(),
                None => {}
            }
        }
        Self(rules)
    }

    /// Returns whether `path`, which is relative to the context, is ignored.
    pub(super) fn ignores(&self, path: &Path) -> bool {
        self.deciding_rule(path).is_some_and(|index| !self.0[index].is_exception)
    }

    /// Returns whether `path` is ignored, and no exception can apply to anything below it.
    pub(super) fn ignores_tree(&self, path: &Path) -> bool {
        let rest = self.deciding_rule(path).map(|index| &self.0[index..]);
        rest.is_some_and(|rules| rules.iter().all(|rule| !rule.is_exception))
    }

    /// Returns the index of the last rule that matches `path` or a directory above it.
    fn deciding_rule(&self, path: &Path) -> Option<usize> {
        let paths = || path.ancestors().filter(|path| !path.as_os_str().is_empty());
        self.0.iter().rposition(|rule| paths().any(|path| rule.pattern.is_match(path)))
    }
}

/// Compiles a pattern of Docker's. Returns `None` unless `globset` is sure to read it the same way.
pub(super) fn compile(pattern: &str) -> Option<GlobMatcher> {
    let parts: Vec<&str> = pattern.split('/').filter(|part| !["", "."].contains(part)).collect();
    let is_unusual = |part: &&str| {
        *part == ".."
            || part.contains(['{', '}', '\\', '!', '^'])
            || (part.contains("**") && *part != "**")
    };
    if parts.is_empty() || parts.iter().any(is_unusual) {
        return None;
    }
    let joined = parts.join("/");
    Some(GlobBuilder::new(&joined).literal_separator(true).build().ok()?.compile_matcher())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_start_at_the_context_and_the_last_match_decides() {
        let rules = IgnoreRules::parse("# note\n*.log\n/build/\n!build/keep\n**/cache\n{a,b}\n");
        for (path, is_ignored) in [
            ("a.log", true),
            ("src/a.log", false),
            ("build/out/a", true),
            ("build/keep/a", false),
            ("src/build", false),
            ("cache/a", true),
            ("src/cache/a", true),
            ("a", false),
        ] {
            assert_eq!(rules.ignores(Path::new(path)), is_ignored, "{path}");
        }
        assert!(rules.ignores_tree(Path::new("cache")));
        assert!(!rules.ignores_tree(Path::new("build")));
    }

    #[test]
    fn exception_that_is_not_understood_ignores_nothing() {
        assert!(!IgnoreRules::parse("*\n!**.go").ignores(Path::new("src/a.go")));
    }
}
