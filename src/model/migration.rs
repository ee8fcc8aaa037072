//! Converts what earlier versions of raptor have stored (`docs/internals/compatibility.md`).
//!
//! Every conversion leaves current data unchanged, so it can be repeated. Three keys are serde
//! aliases instead, because their records cannot be rewritten: `folder` in a manifest, `programs`
//! in a running upgrade, and `stores` in the catalog of a backup target.

mod app;
mod revision;
#[cfg(test)]
mod tests;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use crate::field_path::{FieldChange, FieldPath};
use crate::secret::SecretOwner;
use crate::snapshot::Snapshot;
use crate::time::Timestamp;

pub(crate) use app::{convert_app_fields, has_old_app_fields, volume_histories};
pub use revision::{ListedFile, ListedFiles, RemovedKey, listed_files, listed_mounts};

/// The first protocol whose agents can work with a converted document.
pub const CONVERTED_PROTOCOL: u32 = 2;

/// An earlier format of the document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldFormat {
    /// Member state 1 and backup 2. The note of a secret names its owner.
    First,
    /// Member state 2 and backup 3. A secret without an owner belongs to the user.
    Second,
}

impl OldFormat {
    /// Returns the format of the document of a member whose `agent.json` has `version`, if it is
    /// an earlier one.
    pub fn of_member_state(version: u32) -> Option<Self> {
        match version {
            1 => Some(Self::First),
            2 => Some(Self::Second),
            _ => None,
        }
    }

    /// Returns the format of the document in a backup of `version`, if it is an earlier one.
    pub fn of_backup(version: u32) -> Option<Self> {
        Self::of_member_state(version.checked_sub(1)?)
    }

    /// Converts a whole document to the current format.
    pub fn convert(self, document: &mut Value) {
        for secret in records(document, "secrets") {
            if secret.get("owner").is_none() {
                let note = secret["note"].as_str().unwrap_or_default();
                secret["owner"] = json!(self.secret_owner(note));
            }
        }
        for machine in records(document, "machines") {
            rename(machine, "lease", "claim");
            if let Some(claim) = machine.get_mut("claim") {
                rename(claim, "holder", "claimant");
            }
        }
        if let Some(settings) = document.get_mut("config") {
            convert_settings(settings);
        }
        app::convert_apps(document);
    }

    /// Returns the changes that convert a member's `document` to the current format.
    pub fn changes(self, document: &Value) -> Vec<FieldChange> {
        let mut converted = document.clone();
        self.convert(&mut converted);
        difference(&FieldPath::root(), document, &converted)
    }

    fn secret_owner(self, note: &str) -> SecretOwner {
        match (self, note.strip_prefix("of the app ")) {
            (Self::First, Some(app)) => SecretOwner::App(app.into()),
            (Self::First, None) if note.ends_with("; managed by the members") => {
                SecretOwner::Members
            }
            _ => SecretOwner::User,
        }
    }
}

/// The fields of an app that only a document of an [`OldFormat`] stores.
pub const OLD_APP_FIELDS: [&str; 2] = ["last_good", "volumes"];

/// Converts the content of `mutable_config.json`, or the settings in the document.
pub fn convert_settings(settings: &mut Value) {
    if let Some(fleet) = settings.get_mut("fleet") {
        rename(fleet, "lease_ms", "claim_ms");
    }
}

/// Completes the snapshots of a catalog that recorded only when they arrived.
pub fn convert_snapshots(snapshots: &mut [Snapshot]) {
    for snapshot in snapshots {
        if snapshot.taken_at == Timestamp::default() {
            snapshot.taken_at = snapshot.at;
        }
    }
}

/// The `version` field of a stored file. It is written as `LATEST`, and a higher version fails to
/// parse, because its content could be misread and then overwritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FormatVersion<const LATEST: u32>;

impl<const LATEST: u32> Serialize for FormatVersion<LATEST> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u32(LATEST)
    }
}

impl<'de, const LATEST: u32> Deserialize<'de> for FormatVersion<LATEST> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match u32::deserialize(deserializer)? {
            version if version <= LATEST => Ok(Self),
            version => Err(D::Error::custom(format!(
                "a newer version of raptor wrote it (format version {version})"
            ))),
        }
    }
}

/// Returns the values of the object `parent[key]` that are objects themselves.
fn records<'a>(parent: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    let entries = parent.get_mut(key).and_then(Value::as_object_mut).into_iter().flatten();
    entries.map(|(_, record)| record).filter(|record| record.is_object())
}

fn take(object: &mut Value, key: &str) -> Option<Value> {
    object.as_object_mut()?.remove(key)
}

/// Renames a key of `object`. If it has both keys, the value of `new` stays.
fn rename(object: &mut Value, old: &str, new: &str) {
    if let Some(value) = take(object, old)
        && object.get(new).is_none()
    {
        object[new] = value;
    }
}

/// Returns the changes that turn `old` into `new`. They name only what differs, so that they
/// overwrite no concurrent write to another field.
fn difference(path: &FieldPath, old: &Value, new: &Value) -> Vec<FieldChange> {
    let (Value::Object(old), Value::Object(new)) = (old, new) else {
        let set = FieldChange::Set { path: path.clone(), value: new.clone() };
        return if old == new { Vec::new() } else { vec![set] };
    };

    let removed = old.keys().filter(|key| !new.contains_key(*key));
    let mut changes: Vec<FieldChange> =
        removed.map(|key| FieldChange::Unset { path: path.join(key) }).collect();
    for (key, value) in new {
        match old.get(key) {
            Some(before) => changes.extend(difference(&path.join(key), before, value)),
            None => changes.push(FieldChange::Set { path: path.join(key), value: value.clone() }),
        }
    }
    changes
}
