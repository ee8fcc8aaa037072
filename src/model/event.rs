//! Events: the entries of the journal, which is the cluster's audit log.
//!
//! Most events say what a user did. All members observe the same problems, so only the coordinator
//! records problems.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::name::Name;
use crate::problem::{ProblemKey, Reason};
use crate::time::Timestamp;

/// The maximum total size of the text fields of one event, in bytes.
pub const EVENT_SIZE_MAX: usize = 4096;

/// The category of an event, which also defines the meaning of its `subject` and `text`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// A user wrote the note in `text`.
    Note,
    /// A user ran `raptor events send`. `subject` is the event's name, and `text` is its payload.
    User,
    /// The machine `subject` was created, added, evicted or destroyed.
    Machine,
    /// The app `subject` was deployed, restarted, scaled, stopped, started or removed.
    Deploy,
    /// The app `subject` went back to an earlier revision.
    Rollback,
    /// The secret `subject` was changed, removed or read.
    Secret,
    /// A command was run on `subject`.
    Exec,
    /// A user logged in to `subject` over SSH.
    Ssh,
    /// The IP address `subject` was banned or unbanned.
    Ban,
    /// An upgrade to the version `subject` was started or cancelled.
    Upgrade,
    /// The volume `subject` was restored, recovered or forked, or one of its snapshots was removed.
    Volume,
    /// A user changed the configuration.
    Config,
    /// A problem of `subject` began or ended.
    Problem,
    /// A message was delivered to the notification target `subject`. Unfiltered listings omit these
    /// events.
    Notification,
    /// A kind of event that only a newer version of raptor knows.
    #[serde(other)]
    Unknown,
}

/// The content of an event, before a member adds the time and signs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEvent {
    /// A random id that the sender chooses, so that an event which is resent through another member
    /// is recorded once.
    pub id: String,
    /// The category of the event.
    pub kind: EventKind,
    /// The user who acted, as `USER@HOST`, or `None` if the agent acted by itself. This name is not
    /// verified: only the member that signs the event is authenticated.
    pub operator: Option<String>,
    /// The name of the affected machine, app or other object; see [`EventKind`]. Empty for a note.
    pub subject: String,
    /// The text of a note, the payload of a user event, or else a description of the action, such
    /// as "evicted web-3".
    pub text: String,
    /// Why the action failed, or on how many members it failed. `None` if the action succeeded.
    pub error: Option<String>,
    /// Machine-readable details, which only some kinds of events have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<EventDetail>,
}

impl NewEvent {
    /// Returns an event without an operator, an error or a detail.
    pub fn new(id: String, kind: EventKind, subject: String, text: String) -> Self {
        Self { id, kind, operator: None, subject, text, error: None, detail: None }
    }
}

/// The machine-readable details of an event. The event's `text` is meant only for users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum EventDetail {
    /// A problem has begun.
    ProblemBegan(ProblemStart),
    /// A problem has been resolved.
    ProblemEnded {
        /// The id of the event that recorded the start of the problem.
        began: String,
        /// When the problem was first found to be gone.
        at: Timestamp,
        /// Whether the problem may have ended long before `at`. That is the case if no coordinator
        /// saw the problem just before `at`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_upper_bound: bool,
    },
    /// The members have created a machine by themselves.
    MachineCreated,
    /// The members have destroyed a machine by themselves.
    MachineDestroyed,
    /// A notification has been delivered to a target.
    Delivered {
        /// The id of the secret's value that holds the target's URL. It changes with the URL.
        url_version: String,
        /// The ids of the events that the message has reported.
        events: Vec<String>,
    },
    /// A detail that only a newer version of raptor knows.
    #[serde(other)]
    Unknown,
}

/// The details of the event that records the start of a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemStart {
    /// The reason and the subject that identify the problem.
    #[serde(flatten)]
    pub key: ProblemKey,
    /// The reason of the root cause. It is the problem's own reason if no other problem has caused
    /// it.
    #[serde(default)]
    pub cause: Reason,
    /// When the problem was first seen.
    pub at: Timestamp,
    /// Some of the members that the problem was about.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub members: BTreeSet<String>,
    /// The member that observed the problem, if it could reach so few members that it may have been
    /// isolated itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolated_observer: Option<Name>,
}

/// An event as the journal stores it. The JSON keys are a stable interface
/// (`raptor events -o json`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// When the event was recorded, by the clock of [`Self::member`].
    pub time: Timestamp,
    /// The member that signed the event.
    pub member: Name,
    /// The fields that the event's sender has provided.
    #[serde(flatten)]
    pub content: NewEvent,
}
