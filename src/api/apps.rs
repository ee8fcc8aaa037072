//! The API's types for the plans, commands, logs and certificates of apps.

use std::collections::BTreeSet;

use raptor_model::{AppName, LogStream, NodeId, Revision, ServiceName, TaskId, Timestamp};
use raptor_planner::services::survey::DataPlan;
use serde::{Deserialize, Serialize};

use crate::one_off::CommandOptions;

/// Asks which steps a deploy of a revision would take, without changing anything
/// (`POST /v1/apps/{app}/plan`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRequest {
    /// The name of the app to deploy.
    pub app: AppName,
    /// The revision to deploy.
    pub revision: Revision,
    /// The revision's specification, as canonical JSON.
    pub json: String,
    /// The jobs that the deploy would run.
    #[serde(default)]
    pub jobs: BTreeSet<ServiceName>,
    /// What the deploy would record about the app's data.
    #[serde(default)]
    pub data: DataPlan,
    /// The member that the deploy would choose to run the app. See
    /// [`raptor_model::AppIntent::node`].
    pub node: Option<NodeId>,
}

/// Asks which members would keep the copies of an app's data after a deploy
/// (`POST /v1/apps/{app}/plan/copies`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PlanCopies(pub PlanRequest);

/// Asks for the command line that runs a command inside an existing task
/// (`POST /v1/apps/{app}/command`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// The name of the app that the task belongs to.
    pub app: AppName,
    /// A task id, or the name of a service, which selects that service's first ready task.
    pub target: String,
    /// The command to run inside the task, with its arguments.
    pub argv: Vec<String>,
    /// Whether the command gets a pseudo-terminal.
    pub has_terminal: bool,
    /// Overrides for the command's user, working directory and environment variables.
    #[serde(default)]
    pub options: CommandOptions,
}

/// The response to a [`CommandRequest`]: a command line, and the member on which to run it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCommand {
    /// The member on which the caller must run `argv`.
    pub node: NodeId,
    /// The command line that runs the requested command inside the task.
    pub argv: Vec<String>,
}

/// Requests the log lines of an app's tasks (`GET /v1/apps/{app}/logs`).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogsRequest {
    /// The name of the app whose logs to read.
    pub app: AppName,
    /// Limits the response to the tasks of this service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    /// Limits the response to this many of the latest lines of each task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tail: Option<usize>,
    /// Limits the response to lines that are at most this many milliseconds old.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// Whether to wait for new lines and new tasks.
    pub follow: bool,
    /// Whether to return the last lines of tasks that were replaced, moved or removed, instead of
    /// the current tasks' lines.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub previous: bool,
    /// Whether to return the gateways' HTTP access log instead of the tasks' output. The slot and
    /// serial number in [`LogRecord::task`] are then 0.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub access: bool,
}

/// One log line in the response to a [`LogsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRecord {
    /// The task that wrote the line.
    pub task: TaskId,
    /// When the line was written.
    pub at: Timestamp,
    /// The output stream to which the line was written.
    pub stream: LogStream,
    /// The content of the line.
    pub text: String,
}

/// The TLS certificate of a host name that is published as `https`, as `GET /v1/certificates` lists
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The host name that the certificate covers.
    pub host: String,
    /// The authority that issued the certificate, or from which it has been requested.
    pub issuer: String,
    /// When the certificate expires, or `None` if none has been issued.
    pub expires_at: Option<Timestamp>,
    /// When the next certificate will be ordered.
    pub renews_at: Option<Timestamp>,
    /// Why a new certificate could not be obtained.
    pub error: Option<String>,
}

impl CertificateStatus {
    /// The value of `issuer` for a certificate that the user supplies in the Compose file.
    pub const USER_SUPPLIED_ISSUER: &str = "own";

    /// Describes the certificate problem that visitors see or will see. Returns `None` if there is
    /// no problem.
    pub fn problem(&self) -> Option<String> {
        let Self { host, expires_at, error, .. } = self;
        match (expires_at, error) {
            (None, None) => Some(format!("{host}: self-signed until its certificate is issued")),
            (None, Some(error)) if self.issuer == Self::USER_SUPPLIED_ISSUER => Some(format!(
                "{host} keeps its last valid certificate, if it has one, because the supplied \
                 certificate cannot be used: {error}"
            )),
            (None, Some(error)) => {
                Some(format!("{host} has only a self-signed certificate: {error}"))
            }
            (Some(_), None) => None,
            (Some(end), Some(error)) => Some(format!(
                "the certificate of {host} expires at {end} and has not been renewed: {error}"
            )),
        }
    }
}
