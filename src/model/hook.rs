//! Hooks: commands that raptor runs after an event.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An event that can run hooks.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Event")]
pub enum HookEvent {
    /// A compute type has created a machine. Runs on the machine that requested it.
    AfterStartInstance,
    /// A machine is provisioned. Runs on the machine that provisioned it.
    AfterSlave,
    /// A machine has connected to its cluster. Runs on that machine.
    AfterMesh,
    /// A machine has joined the cluster. Runs on the member that admitted it.
    AfterAssimilate,
    /// The set of responding members has changed. Runs on every member.
    ClusterChange,
    /// All tasks of an app's new revision are ready. Runs on the coordinator.
    Deployed,
    /// A new revision did not become ready. Runs on the coordinator.
    DeployFailed,
    /// A task has exited many times without becoming ready. Runs on the task's member.
    TaskFailing,
    /// The latest snapshot of a volume is older than two intervals. Runs on the coordinator.
    CopyLate,
    /// A user ran `raptor events send`. Runs once on each machine that was a member then.
    UserEvent,
    /// The ring's token has arrived. Runs on that member.
    Tick,
}

impl HookEvent {
    /// Every event that can run hooks.
    pub const ALL: [Self; 11] = [
        Self::AfterStartInstance,
        Self::AfterSlave,
        Self::AfterMesh,
        Self::AfterAssimilate,
        Self::ClusterChange,
        Self::Deployed,
        Self::DeployFailed,
        Self::TaskFailing,
        Self::CopyLate,
        Self::UserEvent,
        Self::Tick,
    ];

    /// Returns whether the event concerns the machines of the cluster. Its hooks then get the list of members.
    pub fn is_fleet_event(self) -> bool {
        match self {
            Self::AfterStartInstance
            | Self::AfterSlave
            | Self::AfterMesh
            | Self::AfterAssimilate
            | Self::ClusterChange => true,
            Self::Deployed
            | Self::DeployFailed
            | Self::TaskFailing
            | Self::CopyLate
            | Self::UserEvent
            | Self::Tick => false,
        }
    }

    /// Returns the name of the event in the configuration, such as `after_mesh`.
    pub fn name(self) -> &'static str {
        match self {
            Self::AfterStartInstance => "after_start_instance",
            Self::AfterSlave => "after_slave",
            Self::AfterMesh => "after_mesh",
            Self::AfterAssimilate => "after_assimilate",
            Self::ClusterChange => "cluster_change",
            Self::Deployed => "deployed",
            Self::DeployFailed => "deploy_failed",
            Self::TaskFailing => "task_failing",
            Self::CopyLate => "copy_late",
            Self::UserEvent => "user_event",
            Self::Tick => "tick",
        }
    }
}

/// A command that runs after an event. The predicate and the command run with `sh -c`, and get the event as JSON on
/// standard input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Hook {
    /// The event that triggers the hook.
    pub event: HookEvent,
    /// A command that must exit with status 0 for the hook to run. If empty, the hook always runs.
    pub predicate: String,
    /// The command to run.
    pub command: String,
    /// The timeout for the predicate and for the command, in milliseconds.
    pub timeout_ms: u64,
}

impl Default for Hook {
    fn default() -> Self {
        Self {
            event: HookEvent::ClusterChange,
            predicate: String::new(),
            command: String::new(),
            timeout_ms: 60_000,
        }
    }
}

impl Hook {
    /// Returns the timeout that applies to the predicate and to the command separately.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }
}

/// The configured hooks, by name.
pub type Hooks = BTreeMap<String, Hook>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hook_event_names_match_their_json_form() {
        for event in HookEvent::ALL {
            assert_eq!(serde_json::json!(event), event.name());
        }
    }
}
