//! The messages that tell people about problems. `docs/guides/notifications.md` describes them for users.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Name, Problem, ProblemKey, Timestamp};

/// The kind of HTTP request that a notification target expects.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum NotifyFormat {
    /// Plain text for a topic of ntfy.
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

/// One message. The format `json` sends this value as it is, so programs rely on the keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// Derived from the ids of the entries below, so a message that is sent again has the same id.
    pub id: String,
    pub cluster: Name,
    /// The member that wrote the message.
    pub sender: Name,
    pub status: NotificationStatus,
    /// The most important entry, on one line.
    pub title: String,
    /// The whole message as plain text.
    pub text: String,
    pub problems: Vec<FiringProblem>,
    pub resolved: Vec<ResolvedProblem>,
    pub machines: Vec<MachineChange>,
}

/// The most urgent kind of entry in a [`Notification`]. The first two words are those of Prometheus's Alertmanager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotificationStatus {
    Firing,
    Resolved,
    /// The members have created or destroyed a machine.
    Info,
    /// Somebody has run `raptor notify test`.
    Test,
}

/// A problem of `raptor status` that has lasted for a minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FiringProblem {
    /// The ids of the events that record the beginning of this problem and of its consequences.
    pub ids: Vec<String>,
    #[serde(flatten)]
    pub problem: Problem,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedProblem {
    /// One of the [`FiringProblem::ids`].
    pub id: String,
    #[serde(flatten)]
    pub key: ProblemKey,
    pub message: String,
    pub began_at: Timestamp,
    pub ended_at: Timestamp,
}

/// A machine that the members have created or destroyed by themselves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineChange {
    /// The id of its event in the journal.
    pub id: String,
    pub message: String,
    pub time: Timestamp,
}
