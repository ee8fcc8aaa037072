//! The keys that a Compose file may have.

use crate::fields::Notes;
use crate::yaml::{Map, Node};

pub(super) const TOP: &[&str] = &[
    "configs", "include", "models", "name", "networks", "secrets", "services", "version", "volumes",
];

/// Keys of a service that `engine_options` does not know.
pub(super) const SERVICE: &[&str] = &[
    "attach",
    "blkio_config",
    "build",
    "command",
    "configs",
    "container_name",
    "cpu_count",
    "cpu_percent",
    "credential_spec",
    "depends_on",
    "deploy",
    "develop",
    "entrypoint",
    "env_file",
    "environment",
    "expose",
    "extends",
    "external_links",
    "healthcheck",
    "image",
    "label_file",
    "labels",
    "links",
    "logging",
    "models",
    "network_mode",
    "networks",
    "ports",
    "post_start",
    "pre_start",
    "pre_stop",
    "profiles",
    "provider",
    "pull_policy",
    "pull_refresh_after",
    "restart",
    "scale",
    "secrets",
    "stop_grace_period",
    "stop_signal",
    "tmpfs",
    "use_api_socket",
    "volumes",
    "volumes_from",
];

impl Notes {
    /// Refuses keys that nobody knows. Those that begin with `x-` are free.
    pub(super) fn check_keys(&mut self, map: &Map, known: &[&str]) {
        for (key, node) in map {
            if known.contains(&key.as_str()) || key.starts_with("x-") {
                continue;
            }
            let advice = similar(key, known)
                .map(|known| format!("Did you mean `{known}`?"))
                .unwrap_or_default();
            self.refuse(node.place, format!("unknown key `{key}`"), &advice);
        }
    }

    /// The keys of a map, after they were checked. Null is an empty map; anything else is refused.
    pub(super) fn section<'n>(&mut self, node: &'n Node, known: &[&str]) -> Option<&'n Map> {
        if node.is_null() {
            return None;
        }
        let Some(map) = node.map() else {
            self.refuse(node.place, "expected a map here", "");
            return None;
        };
        self.check_keys(map, known);
        Some(map)
    }
}

/// The known word that was probably meant.
pub(super) fn similar<'k>(word: &str, known: &[&'k str]) -> Option<&'k str> {
    let scored = known.iter().map(|known| (strsim::jaro_winkler(word, known), *known));
    let best = scored.max_by(|(one, _), (other, _)| one.total_cmp(other));
    best.filter(|(score, _)| *score > 0.85).map(|(_, known)| known)
}
