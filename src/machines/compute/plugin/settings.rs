//! Settings of the driver `plugin`.

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_model::text_decoding::without_marks;
use serde::Deserialize;
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use crate::compute::error::ComputeCause;
use crate::compute::plugin::error::PluginCause;
use crate::compute::{SecretLookup, private_file};

/// The largest secret: a private key has about 3 KiB.
const SECRET_SIZE_MAX: u64 = 64 * 1024;
/// Prefix for the name of a secret of the cluster.
const SEALED_PREFIX: &str = "secret:";
const DAY_MS: u64 = 24 * 3_600_000;

/// The settings, as in the configuration; all are optional.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PluginSettings {
    /// The plug-in: `NAME` of `raptor-driver-NAME`. Default: the compute type's name.
    pub plugin: Option<String>,
    /// A folder to search before all others.
    pub folder: Option<PathBuf>,
    /// The program's SHA-256 in hexadecimal: no other program is run.
    pub sha256: Option<String>,
    /// Settings for the plug-in itself.
    pub settings: Map<String, Value>,
    /// Secrets for the plug-in: for each a file of mode 0600, `$VARIABLE`, or `secret:NAME` for a secret of
    /// the cluster.
    pub secrets: BTreeMap<String, String>,
    /// Environment variables that it gets besides the usual ones.
    pub environment: Vec<String>,
    /// Milliseconds until it must answer.
    pub timeout_ms: u64,
    /// Milliseconds for creating a machine.
    pub create_timeout_ms: u64,
    /// Milliseconds until a new machine must accept an SSH login.
    pub boot_timeout_ms: Option<u64>,
}

impl Default for PluginSettings {
    fn default() -> Self {
        Self {
            plugin: None,
            folder: None,
            sha256: None,
            settings: Map::new(),
            secrets: BTreeMap::new(),
            environment: Vec::new(),
            timeout_ms: 60_000,
            create_timeout_ms: 600_000,
            boot_timeout_ms: None,
        }
    }
}

impl PluginSettings {
    /// Refuses names with a path, and unreasonable time limits.
    pub fn check(&self) -> Result<(), ComputeCause> {
        let refuse = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        if let Some(name) = self.plugin.as_ref().filter(|name| !is_name(name)) {
            return refuse("plugin", format!("{name:?} is not a valid plug-in name"));
        }
        if let Some(folder) = self.folder.as_ref().filter(|folder| !folder.is_absolute()) {
            return refuse("folder", format!("{} does not begin with '/'", folder.display()));
        }
        let is_digest =
            |text: &&String| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if let Some(text) = self.sha256.as_ref().filter(|text| !is_digest(text)) {
            return refuse("sha256", format!("{text:?} is not a SHA-256 (64 hexadecimal digits)"));
        }
        for (path, value) in
            [("timeout_ms", self.timeout_ms), ("create_timeout_ms", self.create_timeout_ms)]
        {
            if !(100..=DAY_MS).contains(&value) {
                return refuse(path, format!("expected 100 to {DAY_MS}, found {value}"));
            }
        }
        Ok(())
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    pub(super) fn create_timeout(&self) -> Duration {
        Duration::from_millis(self.create_timeout_ms)
    }

    /// Reads the secrets for each call: a token may have been renewed. `sealed` decrypts the cluster's own.
    pub(super) fn read_secrets(&self, sealed: &SecretLookup) -> Result<Secrets, PluginCause> {
        let read = |(name, place): (&String, &String)| {
            let secret = if let Some(variable) = place.strip_prefix('$') {
                env::var(variable).map(Zeroizing::new).map_err(|_| format!("{variable} is not set"))
            } else if let Some(secret) = place.strip_prefix(SEALED_PREFIX) {
                sealed(secret).map_err(|why| format!("{place}: {why}"))
            } else {
                read_secret(Path::new(place))
            };
            let refuse = |why| PluginCause::Secret { name: name.clone(), why };
            Ok((name.clone(), secret.map_err(refuse)?))
        };
        self.secrets.iter().map(read).collect::<Result<_, _>>().map(Secrets)
    }
}

/// Whether it is the `NAME` of a `raptor-driver-NAME`.
pub(super) fn is_name(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && !text.starts_with(['-', '.'])
}

/// Secrets by name; wiped when dropped, and `Debug` does not show them.
#[derive(Default)]
pub(super) struct Secrets(BTreeMap<String, Zeroizing<String>>);

impl Secrets {
    /// The secrets themselves. Use them only in the request to the plug-in.
    pub(super) fn reveal(&self) -> BTreeMap<&str, &str> {
        self.0.iter().map(|(name, secret)| (name.as_str(), secret.as_str())).collect()
    }

    /// Removes the secrets from `text`, in case a plug-in repeated one.
    pub(super) fn redact(&self, text: &str) -> String {
        let secrets = self.0.values().filter(|secret| !secret.is_empty());
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret.as_str(), "[secret]"))
    }
}

fn read_secret(path: &Path) -> Result<Zeroizing<String>, String> {
    let refuse = |why| format!("{}: {why}", path.display());
    let text = private_file::read(path, SECRET_SIZE_MAX).map_err(refuse)?;
    Ok(Zeroizing::new(without_marks(&text).to_owned()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::compute::no_secrets;

    fn settings(value: Value) -> PluginSettings {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn invalid_plugin_names_and_settings_are_refused() {
        settings(json!({"plugin": "open-nebula_2", "sha256": "aB".repeat(32)})).check().unwrap();
        for (value, path) in [
            (json!({"plugin": "../x"}), "plugin"),
            (json!({"plugin": ""}), "plugin"),
            (json!({"plugin": ".."}), "plugin"),
            (json!({"folder": "plugins"}), "folder"),
            (json!({"sha256": "abc"}), "sha256"),
            (json!({"timeout_ms": 0}), "timeout_ms"),
            (json!({"create_timeout_ms": DAY_MS + 1}), "create_timeout_ms"),
        ] {
            let Err(ComputeCause::Settings { path: refused, .. }) = settings(value).check() else {
                panic!("{path} is not refused")
            };
            assert_eq!(refused, path);
        }
    }

    #[test]
    fn plugin_secrets_are_read_from_private_files_and_never_shown() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        fs::write(&file, "hunter2\n").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let settings = settings(json!({"secrets": {"token": file}}));
        let secrets = settings.read_secrets(&no_secrets()).ok().unwrap();
        assert_eq!(secrets.reveal(), [("token", "hunter2")].into());
        assert_eq!(secrets.redact("hunter2 is wrong"), "[secret] is wrong");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        let error = settings.read_secrets(&no_secrets()).err().unwrap().to_string();
        assert!(error.contains("mode 0644, expected 0600"), "{error}");
        let unset = PluginSettings {
            secrets: [("token".to_owned(), "$NO_SUCH_VARIABLE_7".to_owned())].into(),
            ..PluginSettings::default()
        };
        let error = unset.read_secrets(&no_secrets()).err().unwrap().to_string();
        assert!(error.ends_with("NO_SUCH_VARIABLE_7 is not set"), "{error}");
    }

    #[test]
    fn plugin_settings_can_refer_to_a_cluster_secret() {
        let settings = settings(json!({"secrets": {"token": "secret:lab"}}));
        let sealed: SecretLookup = Arc::new(|name| match name {
            "lab" => Ok(Zeroizing::new("hunter2".to_owned())),
            _ => Err("there is no such secret".to_owned()),
        });
        let secrets = settings.read_secrets(&sealed).ok().unwrap();
        assert_eq!(secrets.reveal(), [("token", "hunter2")].into());
        let error = settings.read_secrets(&no_secrets()).err().unwrap().to_string();
        assert!(error.starts_with("cannot read the secret \"token\": secret:lab: "), "{error}");
    }
}
