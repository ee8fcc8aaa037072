//! The version of this binary, and its compatibility with other versions
//! (`docs/internals/compatibility.md`).

use crate::field_path::FieldChange;

/// The semantic version of this release of raptor.
pub const RELEASE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The protocol version. It increases with each release that can write something which the previous
/// release cannot read.
pub const PROTOCOL: u32 = 3;

/// The oldest protocol version that this binary still supports.
pub const PROTOCOL_MIN: u32 = 1;

/// A key or a string value in the document that older versions of raptor cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolAddition {
    /// The first protocol version that understands the addition.
    pub protocol: u32,
    /// The top-level key of the document below which the addition appears.
    pub section: &'static str,
    /// The new key or string value.
    pub word: &'static str,
}

/// All additions since [`PROTOCOL_MIN`]. No agent writes an addition while a full member is known
/// to lack its protocol.
pub const PROTOCOL_ADDITIONS: &[ProtocolAddition] = &[
    ProtocolAddition { protocol: 2, section: "apps", word: "is_job" },
    ProtocolAddition { protocol: 2, section: "apps", word: "volumes_from" },
    ProtocolAddition { protocol: 3, section: "apps", word: "build" },
    ProtocolAddition { protocol: 3, section: "apps", word: "other_images" },
    ProtocolAddition { protocol: 3, section: "apps", word: "shadowed_digest" },
];

impl ProtocolAddition {
    /// Returns whether `change` would write this addition to the document.
    ///
    /// This also searches revisions, which are JSON inside a string. A user's own text that equals
    /// the word matches too, which only delays that change until the upgrade is over.
    pub fn is_written_by(&self, change: &FieldChange) -> bool {
        let FieldChange::Set { path, value } = change else { return false };
        if path.keys().first().is_some_and(|section| section != self.section) {
            return false;
        }
        let quoted = format!("\"{}\"", self.word);
        path.keys().iter().any(|key| key == self.word)
            || value.to_string().replace("\\\"", "\"").contains(&quoted)
    }
}

/// Returns whether `version` is a later semantic version than `other`. Returns `false` if either
/// cannot be parsed.
pub fn is_newer(version: &str, other: &str) -> bool {
    match (semver::Version::parse(version), semver::Version::parse(other)) {
        (Ok(version), Ok(other)) => version.cmp_precedence(&other).is_gt(),
        _ => false,
    }
}

/// Returns whether `text` is a valid semantic version.
pub fn is_version(text: &str) -> bool {
    semver::Version::parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn versions_are_compared_by_number_and_a_candidate_comes_before_its_release() {
        for (newer, older) in
            [("0.10.0", "0.9.9"), ("1.0.0", "1.0.0-rc.2"), ("1.0.0-rc.10", "1.0.0-rc.2")]
        {
            assert!(is_newer(newer, older) && !is_newer(older, newer), "{newer}");
        }
        for other in ["0.1.0", "0.1.0+mine", "-", ""] {
            assert!(!is_newer("0.1.0", other) && !is_newer(other, "0.1.0"), "{other}");
        }
    }

    #[test]
    fn addition_is_found_in_paths_values_and_revisions_of_its_section() {
        let addition = ProtocolAddition { protocol: 2, section: "apps", word: "standby" };
        let is_in = |path: &str, value: Value| {
            addition.is_written_by(&FieldChange::Set { path: path.parse().unwrap(), value })
        };
        assert!(is_in("apps.shop.standby", json!(1)) && is_in("apps.shop", json!({"standby": 1})));
        assert!(is_in("apps.shop.revisions.a", json!(json!({"kind": "standby"}).to_string())));
        assert!(
            !is_in("apps.shop.note", json!("no standby")) && !is_in("config.standby", json!(1))
        );
    }
}
