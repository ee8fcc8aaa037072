//! The notifications that tell operators about problems. `docs/guides/notifications.md` describes
//! them for users.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Name, Problem, ProblemKey, Timestamp};

/// The kind of HTTP request that a notification target expects.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum NotifyFormat {
    /// Plain text for an ntfy topic.
    Ntfy,
    /// An incoming webhook of Slack, Mattermost or Rocket.Chat.
    Slack,
    /// A webhook of Discord.
    Discord,
    /// raptor's own JSON.
    #[default]
    Json,
    /// No messages, but a `GET` request every minute.
    Heartbeat,
}

impl fmt::Display for NotifyFormat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Ntfy => "ntfy",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Json => "json",
            Self::Heartbeat => "heartbeat",
        })
    }
}

/// One message to a notification target. The format `json` sends this value unchanged, so its keys are a stable
/// interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// An id that is derived from the ids of the message's entries, so a message that is resent has the same id.
    pub id: String,
    /// The name of the cluster that the message is about.
    pub cluster: Name,
    /// The member that wrote the message.
    pub sender: Name,
    /// The most urgent kind of entry in the message.
    pub status: NotificationStatus,
    /// A one-line summary of the most important entry.
    pub title: String,
    /// The whole message as plain text.
    pub text: String,
    /// The problems that have begun.
    pub problems: Vec<FiringProblem>,
    /// The problems that have been resolved.
    pub resolved: Vec<ResolvedProblem>,
    /// The machines that were created or destroyed automatically.
    pub machines: Vec<MachineChange>,
}

/// The most urgent kind of entry in a [`Notification`]. `firing` and `resolved` are the terms of Prometheus's
/// Alertmanager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotificationStatus {
    /// At least one problem has begun.
    Firing,
    /// At least one problem has been resolved.
    Resolved,
    /// The members have created or destroyed a machine.
    Info,
    /// A user has run `raptor notify test`.
    Test,
}

/// A problem of `raptor status` that has lasted for a minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FiringProblem {
    /// The ids of the events that record the beginning of this problem and of its consequences.
    pub ids: Vec<String>,
    /// The problem as `raptor status` reports it.
    #[serde(flatten)]
    pub problem: Problem,
}

/// A problem that an earlier notification has reported, and that is now gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedProblem {
    /// One of the [`FiringProblem::ids`] under which the problem was reported.
    pub id: String,
    /// The reason and the subject that identify the problem.
    #[serde(flatten)]
    pub key: ProblemKey,
    /// The description of the problem, for users.
    pub message: String,
    /// When the problem was first seen.
    pub began_at: Timestamp,
    /// When the problem was found to be gone.
    pub ended_at: Timestamp,
}

/// A machine that the members have created or destroyed by themselves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineChange {
    /// The id of the journal event that records the change.
    pub id: String,
    /// The description of the change, for users.
    pub message: String,
    /// When the machine was created or destroyed.
    pub time: Timestamp,
}
