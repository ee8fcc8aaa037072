//! Steps of provisioning modules, as a manifest defines them.

use std::collections::BTreeMap;

use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// Supported package managers.
pub const PACKAGE_MANAGERS: [&str; 6] = ["apk", "apt-get", "dnf", "pacman", "yum", "zypper"];

/// One step: packages, then files, then a script. It runs only if its check fails, so it is safe to run it
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModuleStep {
    /// A few words for the progress line.
    pub name: String,
    /// Exits with 0 if there is nothing to do. Without a check, raptor compares packages and files; a step
    /// without those runs once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Script>,
    /// Packages to install, by package manager.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub packages: BTreeMap<String, Vec<String>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<PlacedFile>,
    /// Script that runs after packages and files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apply: Option<Script>,
    /// Reverts `apply` when a later step fails. Files are restored without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Script>,
    /// Time limit in seconds; default: `provision.step_timeout_ms` of the configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u64>,
    /// Machines on which it runs: any `ID` or `ID_LIKE` of `/etc/os-release`, an init system, a package
    /// manager or an architecture. Empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub when: Vec<String>,
}

/// A file of the module to copy to the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacedFile {
    /// The file in the module's folder.
    pub source: String,
    /// Its absolute path on the machine.
    pub path: String,
    /// Its permissions, in octal.
    #[serde(default = "readable")]
    pub mode: String,
    /// `USER` or `USER:GROUP`; default: root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Whether to replace each `${name}` in it by the variable's value.
    #[serde(default)]
    pub template: bool,
}

fn readable() -> String {
    "0644".to_owned()
}

impl PlacedFile {
    /// Its permissions as a number; none unless they are an octal number up to 07777.
    pub fn mode_bits(&self) -> Option<u32> {
        u32::from_str_radix(&self.mode, 8).ok().filter(|mode| *mode <= 0o7777)
    }

    /// What is wrong with it: the key and the reason.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let plain = self.path.starts_with('/')
            && !self.path.contains(['\0', '\n'])
            && self.path[1..].split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !plain {
            return Some(("path", format!("{:?} is not a plain absolute path", self.path)));
        }
        if self.mode_bits().is_none() {
            return Some(("mode", format!("{:?} is not an octal mode such as 0644", self.mode)));
        }
        let word = |text: &str| {
            !text.is_empty()
                && !text.starts_with('-')
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let owner = self.owner.as_ref().filter(|owner| {
            let (user, group) = owner.split_once(':').unwrap_or((owner, "x"));
            !(word(user) && word(group))
        });
        owner.map(|owner| ("owner", format!("{owner:?} is not USER or USER:GROUP")))
    }
}

/// Whether this is a package name, and not an option of the package manager.
pub fn is_package_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= 200
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.+:@".contains(&byte))
}

/// A shell script: the name of a file of the module, or `{ inline = "..." }`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Script {
    /// The script's text.
    Inline(String),
    /// A file of the module.
    #[serde(untagged)]
    File(String),
}

impl<'de> Deserialize<'de> for Script {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScriptVisitor)
    }
}

struct ScriptVisitor;

impl<'de> Visitor<'de> for ScriptVisitor {
    type Value = Script;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the name of a file, or { inline = \"...\" }")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Script, E> {
        Ok(Script::File(name.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Script, A::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct InlineScript {
            inline: String,
        }
        let table = InlineScript::deserialize(de::value::MapAccessDeserializer::new(map))?;
        Ok(Script::Inline(table.inline))
    }
}
