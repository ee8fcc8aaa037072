//! The key under which an app records the owner of one piece of data.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::host_directory::is_system_path;
use crate::service::paths_overlap;

/// Something that exists on one member, and ties services to that member.
///
/// The document and the API have only the key's text, so keys are compared by that text. An
/// exclusive service therefore shares its owner with a volume of the same name.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum DataKey {
    /// A volume, by its name on the member.
    Volume(String),
    /// An absolute path on the member.
    HostPath(String),
    /// A written path in the project directory, such as `./data`.
    ProjectPath(String),
    /// The right to run the service of this name, which must never run twice. It stands for no
    /// data. Its text looks like a volume's, so only the keys of an [`crate::AppRecord`] and of the
    /// planner have this variant.
    ExclusiveService(String),
}

impl DataKey {
    /// Returns the text that the document stores for this key.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Volume(text)
            | Self::HostPath(text)
            | Self::ProjectPath(text)
            | Self::ExclusiveService(text) => text,
        }
    }

    /// Returns whether this is a [`Self::HostPath`].
    pub fn is_host_path(&self) -> bool {
        matches!(self, Self::HostPath(_))
    }

    /// Returns whether this is a [`Self::ProjectPath`].
    pub fn is_project_path(&self) -> bool {
        matches!(self, Self::ProjectPath(_))
    }

    /// Returns whether this is an [`Self::ExclusiveService`].
    pub fn is_exclusive_service(&self) -> bool {
        matches!(self, Self::ExclusiveService(_))
    }

    /// Returns whether raptor can take snapshots of what the key stands for.
    pub fn can_have_snapshots(&self) -> bool {
        match self {
            Self::Volume(_) | Self::ProjectPath(_) => true,
            Self::HostPath(path) => !is_system_path(path),
            Self::ExclusiveService(_) => false,
        }
    }

    /// Returns whether both keys are equal, or one path is inside the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        paths_overlap(self.as_str(), other.as_str())
    }
}

/// Parses a stored key. The name of a volume begins with a letter or a digit.
impl From<String> for DataKey {
    fn from(text: String) -> Self {
        match text.as_bytes().first() {
            Some(b'/') => Self::HostPath(text),
            Some(b'.') => Self::ProjectPath(text),
            _ => Self::Volume(text),
        }
    }
}

impl From<&str> for DataKey {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<DataKey> for String {
    fn from(key: DataKey) -> Self {
        key.as_str().to_owned()
    }
}

impl std::str::FromStr for DataKey {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(text.into())
    }
}

/// Allows a lookup by the name of a volume or by a path.
impl Borrow<str> for DataKey {
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

impl fmt::Display for DataKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl PartialEq for DataKey {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for DataKey {}

impl PartialOrd for DataKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DataKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn key_is_stored_as_its_text_and_keeps_its_kind() {
        let stored = json!(["shop_db", "/srv/photos", "./data", "."]);
        let keys: Vec<DataKey> = serde_json::from_value(stored.clone()).unwrap();
        assert!(matches!(
            keys[..],
            [
                DataKey::Volume(_),
                DataKey::HostPath(_),
                DataKey::ProjectPath(_),
                DataKey::ProjectPath(_)
            ]
        ));
        assert_eq!(json!(keys), stored);
    }

    #[test]
    fn exclusive_service_finds_its_owner_after_a_request_has_dropped_its_kind() {
        let key = DataKey::ExclusiveService("db".to_owned());
        assert_eq!(serde_json::from_value::<DataKey>(json!(key)).unwrap(), key);
    }
}
