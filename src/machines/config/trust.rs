//! Decides which settings of the document a user must trust before a command acts on them, and
//! records that trust.
//!
//! Every full member can write the document, but a command runs with the keys and files of its
//! user. So a setting needs trust unless it is listed here as harmless.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

use raptor_model::{FieldChange, FieldPath};
use raptor_sys::files::{FileError, create_directory};
use serde_json::{Value, json};

use crate::config::artefact_directory::digest_of;
use crate::config::home::Home;

/// The settings of the document that a command may use without asking the user to trust them. Each
/// entry is a section with its space-separated keys.
///
/// None of them can make a command start a process, read or delete a file, or send a credential.
/// `release` and `accept` are listed because their values in the document are never used.
const HARMLESS: [(&str, &str); 15] = [
    // These only choose among types, which need trust themselves.
    ("", "default_compute_type default_server_type"),
    ("", "version user rules fleet notify release accept"),
    ("cluster", "name"),
    ("mesh", "listen rings ping_interval_ms link_timeout_ms mtu ipv4_range port_mapping"),
    ("mesh", "engine network link_mode parent"),
    ("mesh.interface", "name enabled check_firewall"),
    ("dns", "enabled listen resolver"),
    ("membership", "probe_period_ms probe_timeout_ms suspicion_ms"),
    ("spawn", "concurrent timeout_ms"),
    ("provision", "timeout_ms step_timeout_ms free_disk_mb clock_skew_ms"),
    ("backup", "every_ms"),
    ("metrics", "port"),
    ("volumes", "max_rate"),
    ("certificates", "issuer directory directory_root contact http_port https_port"),
    ("gateway", "trusted_proxies proxy_protocol_ports"),
];

/// The sections whose entries the user trusts one by one, such as each hook in `hooks`. An entry is
/// trusted only as a whole, because a hook without its predicate, or a token with another address,
/// would behave differently.
const SECTIONS_TRUSTED_BY_ENTRY: [&str; 7] = [
    "artefacts",
    "backup.targets",
    "compute_types",
    "hooks",
    "modules",
    "provision.variables",
    "server_types",
];

/// The number of hexadecimal digits in a setting's digest, which is enough to make collisions
/// infeasible.
pub const DIGEST_LENGTH: usize = 40;

/// A value from the document that the user must trust before a command acts on it.
#[derive(Debug, Clone, PartialEq)]
pub struct Setting {
    /// The path of the value in the configuration, such as `hooks.deploy`.
    pub path: FieldPath,
    /// The complete value. Any change to it requires trust again.
    pub value: Value,
}

impl Setting {
    /// Creates the setting whose path consists of `keys`.
    pub fn new(keys: &[&str], value: Value) -> Self {
        Self { path: keys.iter().fold(FieldPath::root(), |path, key| path.join(*key)), value }
    }

    /// Creates a pseudo-setting that stands for the raptor binary with this digest, so that an
    /// upgrade can be trusted.
    pub fn binary(sha256: &str) -> Self {
        Self::new(&["program"], json!(sha256))
    }

    /// Returns the first key of the path, such as `hooks` for `hooks.deploy`.
    pub fn section(&self) -> &str {
        self.path.keys().first().map_or("", String::as_str)
    }

    /// Returns the second key of the path, such as `deploy` for `hooks.deploy`, or `None` for a
    /// whole section.
    pub fn entry_name(&self) -> Option<&str> {
        self.path.keys().get(1).map(String::as_str)
    }

    /// Returns the truncated SHA-256 digest of the path and the value, under which trust is
    /// recorded.
    pub fn digest(&self) -> String {
        let mut digest = digest_of(json!([self.path.keys(), self.value]).to_string().as_bytes());
        digest.truncate(DIGEST_LENGTH);
        digest
    }
}

/// Returns all settings in the configuration `layer` that need the user's trust.
pub fn settings_needing_trust(layer: &Value) -> Vec<Setting> {
    let mut found = Vec::new();
    collect(&FieldPath::root(), layer, &mut found);
    found
}

/// Adds to `found` the settings in `value`, the object at the path `section`, that need trust.
fn collect(section: &FieldPath, value: &Value, found: &mut Vec<Setting>) {
    let name = section.to_string();
    for (key, value) in value.as_object().into_iter().flatten() {
        let lists_key = |(listed_section, keys): &(&str, &str)| {
            *listed_section == name && keys.split(' ').any(|listed_key| listed_key == key)
        };
        // A drill sets hooks to null to turn off those of this host.
        let removes_hook = name == "hooks" && value.is_null();
        if key.starts_with("_comment") || removes_hook || HARMLESS.iter().any(lists_key) {
            continue;
        }
        let path = section.join(key);
        let inner = path.to_string();
        let mut sections =
            HARMLESS.iter().map(|(section, _)| section).chain(&SECTIONS_TRUSTED_BY_ENTRY);
        if value.is_object() && sections.any(|section| *section == inner) {
            collect(&path, value, found);
        } else {
            found.push(Setting { path, value: value.clone() });
        }
    }
}

/// Returns a copy of `layer` from which `settings` are removed.
pub fn without_settings(layer: &Value, settings: &[Setting]) -> Value {
    let mut layer = layer.clone();
    for Setting { path, .. } in settings {
        // Only the root cannot be removed.
        let _ = FieldChange::Unset { path: path.clone() }.apply(&mut layer);
    }
    layer
}

/// Returns the digests of the settings that the user of `home` trusts. If the file is unreadable,
/// nothing is trusted.
pub fn load_trusted_digests(home: &Home) -> BTreeSet<String> {
    let text = fs::read_to_string(home.trusted_settings_file()).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Records in `home` that the user trusts the settings with these `digests`.
///
/// # Errors
///
/// Fails if the home directory cannot be created, or if the file of trusted digests cannot be
/// written.
pub fn save_trusted_digests(
    home: &Home,
    digests: impl IntoIterator<Item = String>,
) -> Result<(), FileError> {
    let known = load_trusted_digests(home);
    let new: Vec<String> = digests.into_iter().filter(|digest| !known.contains(digest)).collect();
    if new.is_empty() {
        return Ok(());
    }
    create_directory(home.root())?;
    let path = home.trusted_settings_file();
    // Append all digests in a single write, so that concurrent commands need no lock.
    let file = File::options().append(true).create(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all((new.join("\n") + "\n").as_bytes()))
        .map_err(FileError::new("write", &path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn paths(layer: &Value) -> Vec<String> {
        settings_needing_trust(layer).iter().map(|setting| setting.path.to_string()).collect()
    }

    #[test]
    fn key_that_is_added_later_needs_trust() {
        let layer = json!({"new": {"a": 1}, "spawn": {"concurrent": 2, "script": "x"}, "user": {"a": 1},
            "mesh": {"interface": {"name": "m", "up": "x"}}, "mesh.interface": {"name": "x"}, "": {"user": 1}});
        assert_eq!(
            paths(&layer),
            ["\"\"", "mesh.interface.up", "\"mesh.interface\"", "new", "spawn.script"]
        );
        let rest = without_settings(&layer, &settings_needing_trust(&layer));
        assert_eq!(
            rest,
            json!({"spawn": {"concurrent": 2}, "user": {"a": 1}, "mesh": {"interface": {"name": "m"}}})
        );
    }

    #[test]
    fn default_settings_that_need_trust_are_those_that_commands_act_on() {
        assert_eq!(paths(&json!(Config::default())), ["backup.keep", "ssh"]);
    }
}
