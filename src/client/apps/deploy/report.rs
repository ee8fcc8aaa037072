//! What a deploy reports: its plan beforehand, and its result afterwards.

use std::collections::BTreeMap;

use raptor_model::exposure::OpenPorts;
use raptor_model::{AppName, Name, Revision, ServiceName};
use raptor_planner::services::deploy::outcome::DeployResult;
use raptor_planner::services::status::ServiceReport;
use raptor_planner::services::{ServiceChange, Step};
use serde::Serialize;

use crate::apps::project_directory::FileChanges;
use crate::apps::safety_snapshots::PreDeploySnapshot;

/// A description of what a deploy will do, for confirmation or a dry run.
#[derive(Debug, Clone, Serialize)]
pub struct DeployPlan {
    /// The name of the app.
    pub app: AppName,
    /// The revision that will be deployed.
    pub revision: Revision,
    /// How each service will change.
    pub changes: Vec<ServiceChange>,
    /// Descriptions of the existing volumes, directories and containers that were found on the
    /// members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<String>,
    /// Sentences about changes to the replication and failover of the app's data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<String>,
    /// The changes to project files in paths that services write to.
    #[serde(skip_serializing_if = "FileChanges::is_empty")]
    pub files: FileChanges,
    /// Where the ports of each service will be open, keyed by service name.
    pub open: BTreeMap<ServiceName, Vec<OpenPorts>>,
    /// Descriptions of the ports that are opened to the internet only if the user agrees.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub needs_consent: Vec<String>,
    /// Descriptions of the tasks, traffic and secrets that each worker will receive, keyed by the
    /// worker's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub workers: BTreeMap<Name, Vec<String>>,
    /// The scheduler's steps, in order. Only a dry run asks for them.
    pub steps: Vec<Step>,
}

/// The result of a deploy, whether it succeeded or failed.
#[derive(Debug, Serialize)]
pub struct Deployed {
    /// The name of the app.
    pub app: AppName,
    /// The revision that the deploy tried to run.
    pub revision: Revision,
    /// How the deploy finished.
    pub result: DeployResult,
    /// The duration of the deploy in seconds, including its preparation.
    pub seconds: f64,
    /// The addresses at which the services are published.
    pub published: Vec<String>,
    /// The state of each service at the end. Empty if the command did not wait.
    pub services: Vec<ServiceReport>,
    /// The reason why the deploy failed. `None` if it did not fail.
    pub error: Option<DeployFailure>,
    /// How many seconds each service had no ready task, keyed by service name. Services without
    /// downtime are missing.
    pub downtime_seconds: BTreeMap<ServiceName, f64>,
    /// The jobs and stateful services that ran a task of the failed revision, and may therefore
    /// have changed data. Empty unless the deploy was given up.
    pub may_have_written: Vec<ServiceName>,
    /// The snapshot that was taken before the deploy, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<PreDeploySnapshot>,
    /// Sentences that say where the app's new volumes are copied to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<String>,
    /// Whether Compose's containers were seen running again after a failed takeover. `None` in all
    /// other cases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_compose_back: Option<bool>,
    /// The revision that runs now. It differs from `revision` after an automatic rollback.
    #[serde(skip)]
    pub running: Revision,
}

/// The details of a failed deploy.
#[derive(Debug, Serialize)]
pub struct DeployFailure {
    /// The category of the failure, for scripts.
    pub kind: FailureKind,
    /// The explanation for the user.
    pub message: String,
    /// The last log lines of the task that failed.
    pub log: Vec<String>,
}

/// The category of a failed deploy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// Another deploy replaced this one before it was ready.
    Superseded,
    /// A port to publish is already in use on a member.
    PortTaken,
    /// No member is able to run one of the tasks.
    NoNodes,
    /// The revision failed for any other reason, such as a task that did not become ready.
    NotReady,
}
