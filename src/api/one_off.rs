//! One-off tasks, for `service run`. Each has slot 0, and lives as long as its request is open.

use std::collections::BTreeMap;

use raptor_model::{Name, NodeId, Revision};
use serde::{Deserialize, Serialize};

use crate::CommandRequest;

/// What differs from the service, for a program in one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CommandOptions {
    pub user: Option<String>,
    pub workdir: Option<String>,
    pub environment: BTreeMap<String, String>,
}

/// `POST /v1/apps/{app}/run`. The target is a service; without a program, it runs its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRequest {
    #[serde(flatten)]
    pub command: CommandRequest,
    /// Replaces the service's entrypoint, and drops its command.
    pub entrypoint: Option<Vec<String>>,
}

/// One line of the answer. It comes after each change, and every few seconds without one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunUpdate {
    /// The member that has the task, and its name.
    pub node: NodeId,
    pub name: Name,
    #[serde(flatten)]
    pub progress: RunProgress,
}

/// What the member of a one-off task reports. It names no member, because the caller knows whom it asked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    /// What it waits for, such as its image.
    pub stage: String,
    /// As soon as the task is created: the command that runs it on that member.
    pub argv: Option<Vec<String>>,
    /// Why it cannot be created.
    pub error: Option<String>,
}

/// Asks the coordinator for the member of a one-off task. Data without a member gets this one.
#[derive(Debug, Serialize, Deserialize)]
pub struct PlaceRun {
    pub app: String,
    pub service: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RunPlace {
    pub node: NodeId,
    pub name: Name,
    pub revision: Revision,
    /// The keys of [`raptor_model::DataOwnership::volumes`] that were written for it.
    pub volumes: Vec<String>,
}

/// Creates a one-off task on the member that is asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct StartRun {
    pub run: RunRequest,
    pub place: RunPlace,
}
