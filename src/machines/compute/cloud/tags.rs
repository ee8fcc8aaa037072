//! Tags of a cloud machine, by which it is found later: its request, cluster, name and first host key. They
//! are labels if the provider has labels.

use std::collections::BTreeMap;

use data_encoding::BASE32_NOPAD;
use raptor_model::{ClusterId, Labels, Name, RequestId, ssh};

pub(super) const PREFIX: &str = "raptor-";
/// Separates key and value of a tag. It is the only character that DigitalOcean allows in tags and that names
/// never contain.
const SEPARATOR: char = ':';
/// Longest value in one tag; a longer one continues in the next. Linode's tags have at most 50 characters,
/// and raptor's keys at most 16.
const CHUNK: usize = 32;
/// Prefix of the user's label keys.
const LABEL: &str = "label-";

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

    /// As a tag: `raptor-request_id:VALUE`.
    pub(super) fn tag(self) -> String {
        format!("{}{SEPARATOR}{}", self.key(), self.value())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tags {
    pub(super) request_id: RequestId,
    pub(super) cluster: ClusterId,
    pub(super) name: Name,
    /// Its public host key: 32 bytes of Ed25519.
    pub(super) host_key: Option<[u8; 32]>,
}

impl Tags {
    pub(super) fn matches(&self, filter: TagFilter) -> bool {
        match filter {
            TagFilter::Request(request_id) => self.request_id == request_id,
            TagFilter::Cluster(cluster) => self.cluster == cluster,
        }
    }

    /// The host key in the format of `known_hosts`.
    pub(super) fn host_keys(&self) -> Vec<String> {
        self.host_key.iter().map(ssh::public_line).collect()
    }

    pub(super) fn pairs(&self) -> BTreeMap<String, String> {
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

    /// Reads keys and values; none when one of raptor's is missing or wrong.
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

    /// As tags `KEY:VALUE`; a long value as `KEY:CHUNK`, `KEY-2:CHUNK`.
    pub(super) fn to_list(&self) -> Vec<String> {
        let mut tags = Vec::new();
        for (key, value) in self.pairs() {
            let mut rest = value.as_str();
            for number in 1.. {
                let (chunk, after) = rest.split_at(rest.len().min(CHUNK));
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

    /// Reads a machine's tags, in any order.
    pub(super) fn from_tags<'t>(tags: impl Iterator<Item = &'t str>) -> Option<Self> {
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

/// The user's labels with raptor's prefix; `is_sound` says what the provider accepts.
pub(super) fn label_pairs(
    labels: &Labels,
    is_sound: impl Fn(&str, &str) -> bool,
) -> BTreeMap<String, String> {
    let named = labels.iter().map(|(key, value)| (format!("{PREFIX}{LABEL}{key}"), value.clone()));
    named.filter(|(key, value)| is_sound(key, value)).collect()
}

/// The user's labels as tags.
pub(super) fn label_tags(labels: &Labels, is_sound: impl Fn(&str) -> bool) -> Vec<String> {
    let tags = labels.iter().map(|(key, value)| format!("{PREFIX}{LABEL}{key}{SEPARATOR}{value}"));
    tags.filter(|tag| is_sound(tag)).collect()
}

/// A machine's name at the provider: `NAME-REQUEST`, at most 63 characters, starting with a letter, without
/// two hyphens in a row (Linode). So all five providers accept it, and it is unique.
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

    fn tags_of(name: &str) -> Tags {
        let spec = spec(name, 3, 4);
        let (request_id, cluster) = (spec.request_id, spec.cluster);
        Tags { request_id, cluster, name: spec.name, host_key: Some([0xA5; 32]) }
    }

    #[test]
    fn tags_are_valid_at_every_provider_and_read_back_in_any_order() {
        let original = tags_of(&"n".repeat(63));
        let mut tags = original.to_list();
        for tag in &tags {
            assert!((3..=50).contains(&tag.len()), "{tag}");
            let sound = |byte: u8| byte.is_ascii_alphanumeric() || b"_:-".contains(&byte);
            assert!(
                tag.bytes().all(sound) && !tag.bytes().any(|byte| byte.is_ascii_uppercase()),
                "{tag}"
            );
        }
        assert!(tags.contains(&TagFilter::Request(original.request_id).tag()));
        assert!(tags.contains(&TagFilter::Cluster(original.cluster).tag()));
        tags.reverse();
        tags.push("somebody:else".to_owned());
        assert_eq!(Tags::from_tags(tags.iter().map(String::as_str)), Some(original));
        assert_eq!(Tags::from_tags(["a", "raptor-request_id:x"].into_iter()), None);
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
            prop_assert_eq!(Tags::from_tags(tags.iter().map(String::as_str)), Some(original));
        }
    }
}
