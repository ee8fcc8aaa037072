//! The settings of the `vagrant` driver, and their validation.

use std::env::consts::ARCH;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};

use crate::compute::ComputeCause;
use crate::compute::docker::settings::DockerSettings;
use crate::compute::vagrant::boxes::default_box;
use crate::compute::vagrant::provider::DOCKER;

/// The settings of a compute type with the `vagrant` driver, which lets Vagrant create the machines.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VagrantSettings {
    /// The Vagrant executable to run, given by its name or its path.
    pub program: String,
    /// The Vagrant provider that creates the machines. The default is the value of `VAGRANT_DEFAULT_PROVIDER`, or else
    /// a usable provider among `libvirt`, `virtualbox` and `docker`.
    pub provider: Option<String>,
    /// The name of the Vagrant box from which the machines start. The default for `libvirt` and `virtualbox` is
    /// `cloud-image/debian-13`. The `docker` provider does not accept a box.
    #[serde(rename = "box")]
    pub box_name: Option<String>,
    /// The version of the Vagrant box. The default is the newest version that has been downloaded, or else the newest
    /// version that is published.
    pub box_version: Option<String>,
    /// The URL or file path of the Vagrant box or of its catalog. The boxes `cloud-image/*` need none.
    pub box_url: Option<String>,
    /// The memory of each machine, in megabytes. The default for `libvirt` and `virtualbox` is 1024.
    pub memory_mb: Option<u64>,
    /// The number of CPUs of each machine. If this is not set, the provider's default applies.
    pub cpus: Option<u64>,
    /// Additional settings for the Vagrant provider, keyed by the names that they have in a Vagrantfile.
    pub provider_settings: Map<String, Value>,
    /// The timeout for creating a machine, including the download of its box, in milliseconds.
    pub create_timeout_ms: u64,
    /// The time within which a new machine must accept Vagrant's login, in milliseconds. The default is 300000 (five
    /// minutes), or 60000 for the `docker` provider.
    pub boot_timeout_ms: Option<u64>,
    /// The settings of the compute type `docker`, whose image Vagrant's `docker` provider also uses.
    #[serde(skip)]
    pub docker: DockerSettings,
}

impl Default for VagrantSettings {
    fn default() -> Self {
        Self {
            program: "vagrant".to_owned(),
            provider: None,
            box_name: None,
            box_version: None,
            box_url: None,
            memory_mb: None,
            cpus: None,
            provider_settings: Map::new(),
            create_timeout_ms: 1_800_000,
            boot_timeout_ms: None,
            docker: DockerSettings::default(),
        }
    }
}

impl VagrantSettings {
    /// Rejects values that could be interpreted as code in the Vagrantfile, or as options on a command line.
    pub(crate) fn check(&self) -> Result<(), ComputeCause> {
        let reject = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        if self.program.is_empty() {
            return reject("program", "expected an executable".to_owned());
        }
        if let Some(provider) = self.provider.as_ref().filter(|provider| !is_identifier(provider)) {
            return reject("provider", format!("{provider:?} is not a valid provider name"));
        }
        if let Some(key) = self.provider_settings.keys().find(|key| !is_identifier(key)) {
            return reject("provider_settings", format!("{key:?} is not a valid setting name"));
        }
        if self.create_args().is_none() {
            return reject(
                "provider_settings.create_args",
                "expected a list of strings".to_owned(),
            );
        }
        Ok(())
    }

    /// Rejects the settings if they name a box that `provider` would ignore, or lack a box that it needs.
    pub(super) fn check_for(&self, compute_type: &str, provider: &str) -> Result<(), ComputeCause> {
        let setting = format!("compute_types.{compute_type}.box");
        let has_default = self.box_url.is_none() && default_box(provider, ARCH).is_some();
        let (problem, hint) = if provider == DOCKER && self.has_box() {
            (
                "takes no box",
                format!("remove {setting}, box_url and box_version (`raptor config unset`)"),
            )
        } else if provider != DOCKER && self.box_name.is_none() && !has_default {
            ("needs the name of a box", format!("run `raptor config set {setting} NAME`"))
        } else {
            return Ok(());
        };
        Err(ComputeCause::Vagrant { problem: format!("{provider} {problem}"), hint })
    }

    pub(super) fn has_box(&self) -> bool {
        self.box_name.is_some() || self.box_url.is_some() || self.box_version.is_some()
    }

    pub(super) fn has_own_image(&self) -> bool {
        ["image", "build_dir", "git_repo"]
            .iter()
            .any(|key| self.provider_settings.contains_key(*key))
    }

    /// Returns whether the user's container starts sshd and accepts Vagrant's login by itself, without raptor's script.
    pub(super) fn starts_own_sshd(&self) -> bool {
        let provider_settings = &self.provider_settings;
        provider_settings.contains_key("cmd")
            || (self.has_own_image()
                && provider_settings.get("has_ssh") == Some(&Value::Bool(true)))
    }

    /// Returns the user's additional arguments for `docker run`, or `None` if the setting is not a list of strings.
    pub(super) fn create_args(&self) -> Option<Vec<String>> {
        match self.provider_settings.get("create_args") {
            Some(list) => serde_json::from_value(list.clone()).ok(),
            None => Some(Vec::new()),
        }
    }

    pub(super) fn create_timeout(&self) -> Duration {
        Duration::from_millis(self.create_timeout_ms)
    }
}

/// Returns whether `text` has 1 to 63 lower-case letters, digits and underscores, and does not start with a digit.
fn is_identifier(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
        && !text.starts_with(|character: char| character.is_ascii_digit())
}
