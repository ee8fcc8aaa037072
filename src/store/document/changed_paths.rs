//! Tracks which paths of the document have been written, so that readers need to parse only those
//! again.

use std::collections::BTreeMap;

/// The number of keys to which longer paths are truncated. The deepest path that a reader asks
/// about is `apps.<app>.revisions.<revision>`.
const DEPTH_MAX: usize = 4;

/// The paths at which a document may differ from an earlier state, as a prefix tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangedPaths {
    /// Anything at or below this path may have changed.
    Everything,
    /// Only the values below these keys may have changed.
    Below(BTreeMap<String, ChangedPaths>),
}

impl ChangedPaths {
    pub(super) const NOTHING: Self = Self::Below(BTreeMap::new());

    pub(super) fn insert(&mut self, path: &[&str]) {
        let mut current = self;
        for key in path.iter().take(DEPTH_MAX) {
            let Self::Below(children) = current else { return };
            current = children.entry((*key).to_owned()).or_insert(Self::NOTHING);
        }
        *current = Self::Everything;
    }

    /// Returns the changes below `key`, or `None` if there are none.
    pub(super) fn child(&self, key: &str) -> Option<&Self> {
        match self {
            Self::Everything => Some(self),
            Self::Below(children) => children.get(key),
        }
    }

    /// Returns whether the value at `path` may have changed.
    pub fn affects(&self, path: &[&str]) -> bool {
        path.iter().try_fold(self, |changes, key| changes.child(key)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_affects_its_ancestors_and_descendants_but_not_its_siblings() {
        let mut changes = ChangedPaths::NOTHING;
        changes.insert(&["apps", "shop"]);
        changes.insert(&["apps", "shop", "scale"]);

        assert!(changes.affects(&["apps"]));
        assert!(changes.affects(&["apps", "shop", "revisions"]));
        assert!(!changes.affects(&["apps", "blog"]));
        assert!(!changes.affects(&["config"]));
    }
}
