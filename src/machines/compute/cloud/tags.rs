//! Encodes a cloud machine's request id, cluster, name and first host key as tags, by which the
//! machine is found later. Providers that support key-value labels get labels instead of tags.

use std::collections::BTreeMap;

use data_encoding::BASE32_NOPAD;
use raptor_model::{ClusterId, Labels, Name, RequestId, ssh};

/// The prefix of the key of every tag or label that raptor sets.
pub(super) const PREFIX: &str = "raptor-";

/// The character between the key and the value of a tag. It is the only character that DigitalOcean
/// allows in tags and that names never contain.
const SEPARATOR: char = ':';

/// The maximum length of the value in one tag. A longer value continues in another tag, because
/// Linode's tags have at most 50 characters and raptor's keys take up to 16.
const CHUNK_LENGTH_MAX: usize = 32;

/// The prefix, after [`PREFIX`], of the keys that carry the user's own labels.
const LABEL_PREFIX: &str = "label-";

/// Selects the machines at a provider that have a particular request id or cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TagFilter {
    Request(RequestId),
    Cluster(ClusterId),
}

impl TagFilter {
    pub(super) fn key(self) -> String {
        match self {
            Self::Request(_) => format!("{PREFIX}request_id"),
            Self::Cluster(_) => format!("{PREFIX}cluster"),
        }
    }

    pub(super) fn value(self) -> String {
        match self {
            Self::Request(request_id) => request_id.to_string(),
            Self::Cluster(cluster) => cluster.to_string(),
        }
    }

    /// Returns the tag that matching machines have, such as `raptor-request_id:VALUE`.
    pub(super) fn tag(self) -> String {
        format!("{}{SEPARATOR}{}", self.key(), self.value())
    }
}

/// The identity of a machine, as it is stored in the machine's tags or labels at the provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IdentityTags {
    pub(super) request_id: RequestId,
    pub(super) cluster: ClusterId,
    pub(super) name: Name,
    /// The machine's public Ed25519 host key, or `None` if that tag is missing or malformed.
    pub(super) host_key: Option<[u8; 32]>,
}

impl IdentityTags {
    pub(super) fn matches(&self, filter: TagFilter) -> bool {
        match filter {
            TagFilter::Request(request_id) => self.request_id == request_id,
            TagFilter::Cluster(cluster) => self.cluster == cluster,
        }
    }

    /// Returns the host key as `TYPE BASE64` for `known_hosts`. The list is empty if the key is
    /// unknown.
    pub(super) fn host_keys(&self) -> Vec<String> {
        self.host_key.iter().map(ssh::public_line).collect()
    }

    /// Encodes the identity as key-value labels.
    pub(super) fn to_pairs(&self) -> BTreeMap<String, String> {
        let mut pairs = BTreeMap::from([
            (format!("{PREFIX}request_id"), self.request_id.to_string()),
            (format!("{PREFIX}cluster"), self.cluster.to_string()),
            (format!("{PREFIX}name"), self.name.to_string()),
        ]);
        if let Some(key) = &self.host_key {
            let text = BASE32_NOPAD.encode(key).to_ascii_lowercase();
            pairs.insert(format!("{PREFIX}key"), text);
        }
        pairs
    }

    /// Decodes the identity from key-value labels. Returns `None` if the request id, cluster or
    /// name is missing or invalid.
    pub(super) fn from_pairs(pairs: &BTreeMap<String, String>) -> Option<Self> {
        let part = |key: &str| pairs.get(&format!("{PREFIX}{key}"));
        let host_key = part("key").and_then(|text| {
            let bytes = BASE32_NOPAD.decode(text.to_ascii_uppercase().as_bytes()).ok()?;
            bytes.try_into().ok()
        });
        Some(Self {
            request_id: part("request_id")?.parse().ok()?,
            cluster: part("cluster")?.parse().ok()?,
            name: part("name")?.parse().ok()?,
            host_key,
        })
    }

    /// Encodes the identity as tags of the form `KEY:VALUE`. A long value is split into `KEY:CHUNK`
    /// and `KEY-2:CHUNK`.
    pub(super) fn to_list(&self) -> Vec<String> {
        let mut tags = Vec::new();
        for (key, value) in self.to_pairs() {
            let mut rest = value.as_str();
            for number in 1.. {
                let (chunk, after) = rest.split_at(rest.len().min(CHUNK_LENGTH_MAX));
                let suffix = if number == 1 { String::new() } else { format!("-{number}") };
                tags.push(format!("{key}{suffix}{SEPARATOR}{chunk}"));
                rest = after;
                if rest.is_empty() {
                    break;
                }
            }
        }
        tags
    }

    /// Decodes the identity from a machine's tags, in any order. Returns `None` if a required tag
    /// is missing or invalid.
    pub(super) fn from_list<'t>(tags: impl Iterator<Item = &'t str>) -> Option<Self> {
        let sorted: BTreeMap<&str, &str> =
            tags.filter_map(|tag| tag.split_once(SEPARATOR)).collect();
        let mut pairs = BTreeMap::new();
        for (key, chunk) in sorted {
            let whole = key.strip_suffix("-2").unwrap_or(key);
            pairs.entry(whole.to_owned()).or_insert_with(String::new).push_str(chunk);
        }
        Self::from_pairs(&pairs)
    }
}

/// Converts the user's labels to provider labels with raptor's prefix, and keeps those that
/// `is_valid` accepts.
pub(super) fn label_pairs(
    labels: &Labels,
    is_valid: impl Fn(&str, &str) -> bool,
) -> BTreeMap<String, String> {
    let named =
        labels.iter().map(|(key, value)| (format!("{PREFIX}{LABEL_PREFIX}{key}"), value.clone()));
    named.filter(|(key, value)| is_valid(key, value)).collect()
}

/// Converts the user's labels to provider tags with raptor's prefix, and keeps those that
/// `is_valid` accepts.
pub(super) fn label_tags(labels: &Labels, is_valid: impl Fn(&str) -> bool) -> Vec<String> {
    let tags =
        labels.iter().map(|(key, value)| format!("{PREFIX}{LABEL_PREFIX}{key}{SEPARATOR}{value}"));
    tags.filter(|tag| is_valid(tag)).collect()
}

/// Returns the unique name `NAME-REQUEST` that a machine has at the provider.
///
/// All five providers accept the name: it has at most 63 characters, starts with a letter, and (for
/// Linode) never has two hyphens in a row.
pub(super) fn server_name(name: &Name, request_id: RequestId) -> String {
    let mut text = String::new();
    if !name.as_str().starts_with(|character: char| character.is_ascii_lowercase()) {
        text.push_str("m-");
    }
    for character in name.as_str().chars().take(44) {
        if character != '-' || !text.ends_with('-') {
            text.push(character);
        }
    }
    format!("{}-{request_id}", text.trim_end_matches('-'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::compute::conformance::spec;

    fn tags_of(name: &str) -> IdentityTags {
        let spec = spec(name, 3, 4);
        IdentityTags {
            request_id: spec.request_id,
            cluster: spec.cluster,
            name: spec.name,
            host_key: Some([0xA5; 32]),
        }
    }

    #[test]
    fn tags_are_valid_at_every_provider_and_read_back_in_any_order() {
        let original = tags_of(&"n".repeat(63));
        let mut tags = original.to_list();
        for tag in &tags {
            assert!((3..=50).contains(&tag.len()), "{tag}");
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_:-".contains(&byte);
            assert!(
                tag.bytes().all(is_allowed) && !tag.bytes().any(|byte| byte.is_ascii_uppercase()),
                "{tag}"
            );
        }
        assert!(tags.contains(&TagFilter::Request(original.request_id).tag()));
        assert!(tags.contains(&TagFilter::Cluster(original.cluster).tag()));
        tags.reverse();
        tags.push("somebody:else".to_owned());
        assert_eq!(IdentityTags::from_list(tags.iter().map(String::as_str)), Some(original));
        assert_eq!(IdentityTags::from_list(["a", "raptor-request_id:x"].into_iter()), None);
    }

    #[test]
    fn cloud_server_names_are_valid_at_every_provider() {
        let request_id = spec("a", 1, 1).request_id;
        assert_eq!(
            server_name(&"web-1".parse().unwrap(), request_id),
            format!("web-1-{request_id}")
        );
        assert_eq!(
            server_name(&"0--x".parse().unwrap(), request_id),
            format!("m-0-x-{request_id}")
        );
    }

    proptest! {
        #[test]
        fn every_machine_name_gives_valid_server_names_and_tags(
            name in "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?",
        ) {
            let text = server_name(&name.parse().unwrap(), spec("a", 1, 1).request_id);
            prop_assert!(text.len() <= 63 && !text.contains("--"), "{text}");
            prop_assert!(text.starts_with(|character: char| character.is_ascii_lowercase()));
            let original = tags_of(&name);
            let tags = original.to_list();
            prop_assert_eq!(IdentityTags::from_list(tags.iter().map(String::as_str)), Some(original));
        }
    }
}
