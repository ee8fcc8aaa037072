//! `apps.<app>` in the document: which revision of an app must run, and where.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::identity::NodeId;
use crate::time::Timestamp;

/// An app. Each revision is one string, so that two deploys at the same time never mix.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppRecord {
    /// The attempt that must run: a revision, or `REVISION.N` when it is tried again.
    pub desired: String,
    /// The member that runs the app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The members on which each service has tasks. Requests for a service go there from all members.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, BTreeSet<NodeId>>,
    /// The TCP ports that the tasks of each service have open. Files need not name them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, BTreeSet<u16>>,
    /// The member that has the data of each volume, by the volume's key in the file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, NodeId>,
    /// The members to which a person moves services, while they move.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moves: BTreeMap<String, NodeId>,
    /// The last revision that was ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_good: Option<String>,
    /// The one before it, for a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_good: Option<String>,
    /// The canonical JSON of each revision.
    pub revisions: BTreeMap<String, String>,
    /// Who wanted each attempt.
    pub deploys: BTreeMap<String, Deploy>,
    /// The attempts that did not become ready, and why.
    pub failed: BTreeMap<String, String>,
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

/// One `raptor deploy`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    /// The person, as `USER@COMPUTER`.
    pub by: String,
    /// When.
    pub at: Timestamp,
}

/// Apps by name.
pub type AppRecords = BTreeMap<String, AppRecord>;
