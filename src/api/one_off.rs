//! The requests for one-off tasks, which `raptor service run` starts. A one-off task has slot 0,
//! and lives as long as its request is open.

use std::collections::BTreeMap;

use raptor_model::{AppName, DataKey, Name, NodeId, Revision, ServiceName};
use serde::{Deserialize, Serialize};

use crate::CommandRequest;

/// Settings that override those of the service for a command that runs in one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CommandOptions {
    /// The user to run the command as, or `None` for the service's user.
    pub user: Option<String>,
    /// The command's working directory, or `None` for that of the service.
    pub workdir: Option<String>,
    /// Additional environment variables, by name.
    pub environment: BTreeMap<String, String>,
}

/// Creates a one-off task of a service (`POST /v1/apps/{app}/run`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRequest {
    /// The command to run. Its `target` is a service. If its `argv` is empty, the task runs the
    /// service's own command.
    #[serde(flatten)]
    pub command: CommandRequest,
    /// A replacement for the service's entrypoint. Setting it also drops the service's command.
    pub entrypoint: Option<Vec<String>>,
}

/// One line of the response to a [`RunRequest`]. A line is sent after each change, and every few
/// seconds without a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunUpdate {
    /// The member that runs the one-off task.
    pub node: NodeId,
    /// The name of the member that runs the one-off task.
    pub name: Name,
    /// How far that member has got in creating the task.
    #[serde(flatten)]
    pub progress: RunProgress,
}

/// A member's progress in creating a one-off task. It names no member, because the caller knows
/// which member it asked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    /// What the task is waiting for, such as its image.
    pub stage: String,
    /// The command line that runs the task on its member. `None` until the task has been created.
    pub argv: Option<Vec<String>>,
    /// Why the task cannot be created.
    pub error: Option<String>,
}

/// Asks the coordinator to choose the member for a one-off task. That member becomes the owner of
/// any of the service's data that has no owner yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct PlaceRun {
    /// The name of the task's app.
    pub app: AppName,
    /// The service of which to run a one-off task.
    pub service: ServiceName,
}

/// The response to [`PlaceRun`]: where a one-off task will run.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunPlace {
    /// The member that the coordinator has chosen.
    pub node: NodeId,
    /// The name of the chosen member.
    pub name: Name,
    /// The revision of the app that specifies the task.
    pub revision: Revision,
    /// The keys of [`raptor_model::AppRecord::owners`] that the coordinator has written for
    /// this task.
    pub volumes: Vec<DataKey>,
}

/// Creates a one-off task on the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct StartRun {
    /// The user's original request.
    pub run: RunRequest,
    /// The coordinator's placement of the task.
    pub place: RunPlace,
}
