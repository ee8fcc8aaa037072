//! A copy of the document, as a command or a backup gets it, with typed access to its records.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::admission::MemberRecord;
use crate::app::{AppRecord, AppRecords, StoredApp};
use crate::app_names::AppName;
use crate::identity::NodeId;
use crate::machine::{MachineRecords, Tombstones};
use crate::name::Name;
use crate::secret::{SecretRecord, SecretRecords};
use crate::sections::{
    APPS_SECTION, CONFIG_SECTION, MACHINES_SECTION, MEMBERS_SECTION, SECRETS_SECTION,
    TOMBSTONES_SECTION, VOLUME_HISTORIES_SECTION,
};

/// The whole document at one moment, or some of its sections.
///
/// Each method parses only the section that it returns, and skips the records that this version
/// cannot parse. Single values are read with the typed paths of `raptor_planner::fields`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterRecords(Value);

impl From<Value> for ClusterRecords {
    fn from(json: Value) -> Self {
        Self(json)
    }
}

impl ClusterRecords {
    /// Returns all members, including evicted members.
    pub fn members(&self) -> BTreeMap<NodeId, MemberRecord> {
        self.entries(MEMBERS_SECTION)
    }

    /// Returns the machines, by the id of their machine request.
    pub fn machines(&self) -> MachineRecords {
        self.entries(MACHINES_SECTION)
    }

    /// Returns the tombstones of destroyed machines, by the id of their machine request.
    pub fn tombstones(&self) -> Tombstones {
        self.entries(TOMBSTONES_SECTION)
    }

    /// Returns the encrypted secrets, by name.
    pub fn secrets(&self) -> SecretRecords {
        let records = self.entries::<Name, SecretRecord>(SECRETS_SECTION);
        records.into_iter().map(|(name, record)| (name, Arc::new(record))).collect()
    }

    /// Returns the deployed apps, and the [removed](AppRecord::is_removed) apps, which still have
    /// the histories of their volumes.
    pub fn all_apps(&self) -> AppRecords {
        let objects_in = |section: &str| {
            let entries = self.0[section].as_object().into_iter().flatten();
            let objects = entries.filter(|(_, value)| value.is_object());
            objects.map(|(name, value)| (name.as_str().into(), value.to_string()))
        };
        AppRecord::read_all(objects_in(APPS_SECTION), objects_in(VOLUME_HISTORIES_SECTION))
    }

    /// Returns the apps that have not been removed.
    pub fn deployed_apps(&self) -> AppRecords {
        let mut apps = self.all_apps();
        apps.retain(|_, record| !record.is_removed());
        apps
    }

    /// Returns the record of `app`, even if the app was removed. No other app is parsed.
    pub fn app(&self, app: &AppName) -> Option<Arc<AppRecord>> {
        let object_in = |section: &str| {
            let value = self.0[section].get(app.as_str()).filter(|value| value.is_object())?;
            Some(value.to_string())
        };
        let stored = object_in(APPS_SECTION).map(|json| StoredApp::read(&json));
        AppRecord::from_stored(stored, object_in(VOLUME_HISTORIES_SECTION).as_deref()).map(Arc::new)
    }

    /// Returns the record of `app`, unless the app was removed.
    pub fn deployed_app(&self, app: &AppName) -> Option<Arc<AppRecord>> {
        self.app(app).filter(|record| !record.is_removed())
    }

    /// Returns the document's layer of the configuration, or `null` if it has none. A layer is
    /// untyped, because it contains only some keys of each setting.
    pub fn config(&self) -> &Value {
        &self.0[CONFIG_SECTION]
    }

    /// Like [`Self::config`], but tells a missing layer apart.
    pub fn config_layer(&self) -> Option<&Value> {
        self.0.get(CONFIG_SECTION)
    }

    /// Returns the document as it is stored. This is for code that must copy or inspect records
    /// even if this version cannot parse them, such as a restore or the review after a theft.
    pub fn raw(&self) -> &Value {
        &self.0
    }

    /// Gives access to the stored form, to edit this copy.
    pub fn raw_mut(&mut self) -> &mut Value {
        &mut self.0
    }

    fn entries<K: FromStr + Ord, V: DeserializeOwned>(&self, section: &str) -> BTreeMap<K, V> {
        let entries = self.0[section].as_object().into_iter().flatten();
        entries
            .filter_map(|(key, value)| Some((key.parse().ok()?, V::deserialize(value).ok()?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_app_is_read_as_it_is_among_all_apps() {
        let records = ClusterRecords::from(json!({
            "apps": {"shop": {"desired": "abc"}, "damaged": {"scale": 7}, "text": "no object"},
            "volumes": {"shop": {}, "removed": {}},
        }));

        let all = records.all_apps();
        assert_eq!(
            Vec::from_iter(all.keys().map(ToString::to_string)),
            ["damaged", "removed", "shop"]
        );
        for name in ["shop", "damaged", "removed", "text", "unknown"] {
            assert_eq!(records.app(&name.into()).as_ref(), all.get(name), "{name}");
            assert_eq!(
                records.deployed_app(&name.into()),
                records.deployed_app(&name.into()),
                "{name}"
            );
        }
    }
}
