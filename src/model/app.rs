//! `apps.<app>` in the document: which revision of an app must run, and where.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::identity::NodeId;
use crate::service::AppSpec;
use crate::time::Timestamp;

/// An app. Each revision is one string, so that two deploys at the same time never mix.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppRecord {
    pub desired: Attempt,
    /// The member that runs the app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The members on which each service has tasks. Requests for a service go there from all members.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, BTreeSet<NodeId>>,
    /// For services with `balance: hash`: the slot and the member of each task.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<String, BTreeSet<(u32, NodeId)>>,
    /// The TCP ports that the tasks of each service have open. Files need not name them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, BTreeSet<u16>>,
    /// The member that has the data of each volume, by the volume's key in the file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, NodeId>,
    /// The members to which a person moves services, while they move.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moves: BTreeMap<String, NodeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_good: Option<Revision>,
    /// The one before it, for a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_good: Option<Revision>,
    pub revisions: BTreeMap<Revision, StoredSpec>,
    /// Who wanted each attempt.
    pub deploys: BTreeMap<Attempt, Deploy>,
    /// The attempts that did not become ready, and why.
    pub failed: BTreeMap<Attempt, String>,
    /// The number of tasks of a service, if a person has set it.
    pub scale: BTreeMap<String, u32>,
    /// Services that a person has stopped.
    pub stopped: BTreeMap<String, bool>,
    /// A new value restarts the tasks of a service.
    pub restarts: BTreeMap<String, String>,
    /// Fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

impl AppRecord {
    /// None if the document lacks the revision, or this version cannot read it.
    pub fn spec(&self, revision: &Revision) -> Option<&AppSpec> {
        self.revisions.get(revision)?.spec().ok()
    }

    /// The revisions that must run or still run: the desired one, then the last good one.
    pub fn current_revisions(&self) -> impl Iterator<Item = &Revision> {
        let desired = self.desired.revision();
        std::iter::once(desired).chain(self.last_good.iter().filter(move |good| *good != desired))
    }

    pub fn current_specs(&self) -> impl Iterator<Item = &AppSpec> {
        self.current_revisions().filter_map(|revision| self.spec(revision))
    }

    /// Also those that are kept for a rollback.
    pub fn all_specs(&self) -> impl Iterator<Item = &AppSpec> {
        self.revisions.values().filter_map(|stored| stored.spec().ok())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    /// The person, as `USER@COMPUTER`.
    pub by: String,
    pub at: Timestamp,
}

pub type AppRecords = BTreeMap<String, AppRecord>;

/// Makes a type that is stored as text read like text.
macro_rules! like_text {
    ($name:ident) => {
        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, formatter)
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                text.to_owned().into()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.0
            }
        }
    };
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(String);

like_text!(Revision);

impl From<String> for Revision {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl Borrow<str> for Revision {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// One try to make a revision ready: `REVISION`, or `REVISION.N` after it has failed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Attempt(String, Revision);

like_text!(Attempt);

impl Attempt {
    /// `number` counts from 1.
    pub fn new(revision: &Revision, number: u32) -> Self {
        let text = if number > 1 { format!("{revision}.{number}") } else { revision.to_string() };
        Self(text, revision.clone())
    }

    pub fn revision(&self) -> &Revision {
        &self.1
    }
}

impl From<String> for Attempt {
    fn from(text: String) -> Self {
        let revision = text.split('.').next().unwrap_or_default().into();
        Self(text, revision)
    }
}

/// Identifies what a task runs. A task stays through all revisions in which its service has this one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fingerprint(String);

like_text!(Fingerprint);

impl From<String> for Fingerprint {
    fn from(text: String) -> Self {
        Self(text)
    }
}

/// The canonical JSON of a revision. It is parsed when it is first read, once for all clones.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct StoredSpec(String, Arc<OnceLock<serde_json::Result<AppSpec>>>);

like_text!(StoredSpec);

impl StoredSpec {
    /// Fails if a newer version has written what this one cannot read.
    pub fn spec(&self) -> Result<&AppSpec, &serde_json::Error> {
        self.1.get_or_init(|| serde_json::from_str(&self.0)).as_ref()
    }
}

impl From<String> for StoredSpec {
    fn from(json: String) -> Self {
        Self(json, Arc::default())
    }
}

impl PartialEq for StoredSpec {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for StoredSpec {}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn revisions_and_attempts_are_text_in_the_document() {
        let value = json!({
            "desired": "b.2", "last_good": "a", "revisions": {"a": "{}", "b": "newer"}, "deploys": {},
            "failed": {"b": "why"}, "scale": {}, "stopped": {}, "restarts": {},
        });
        let record: AppRecord = serde_json::from_value(value.clone()).unwrap();
        assert_eq!(record.desired, Attempt::new(&"b".into(), 2));
        assert_eq!(
            record.current_revisions().map(Revision::as_str).collect::<Vec<_>>(),
            ["b", "a"]
        );
        assert!(record.spec(&"b".into()).is_none());
        assert_eq!(json!(record), value);
    }
}
