//! Events: the entries of the journal. Most events say what somebody did. All members observe the same problems, so
//! only the coordinator records those.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::name::Name;
use crate::problem::{ProblemKey, Reason};
use crate::time::Timestamp;

/// Largest sum of the texts of one event, in bytes.
pub const EVENT_SIZE_MAX: usize = 4096;

/// What an event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// A person wrote `text`.
    Note,
    /// `raptor events send`: `subject` is the event's name and `text` its payload.
    User,
    /// The machine `subject` was created, taken over, evicted or destroyed.
    Machine,
    /// The app `subject` was deployed, restarted, scaled, stopped, started or removed.
    Deploy,
    /// The app `subject` went back to an earlier revision.
    Rollback,
    /// The secret `subject` was changed, removed or read.
    Secret,
    /// A program was run on `subject`.
    Exec,
    /// Somebody logged in to `subject`.
    Ssh,
    /// The address `subject` was banned or let in again.
    Ban,
    /// An upgrade to the version `subject` was started or cancelled.
    Upgrade,
    /// The volume `subject` was restored, recovered or forked, or lost a snapshot.
    Volume,
    /// Somebody changed the configuration.
    Config,
    /// A problem of `subject` began or ended.
    Problem,
    /// The notification target `subject` has accepted a message. A list of all kinds leaves these events out.
    Notification,
    /// A kind of a newer version of raptor.
    #[serde(other)]
    Unknown,
}

/// An event as its writer gives it to a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEvent {
    /// Random, and chosen by the writer: an event that is sent again through another member counts once.
    pub id: String,
    pub kind: EventKind,
    /// Who did it, as `USER@COMPUTER`; none if the agent did it by itself. It is a claim: only the member is
    /// proven.
    pub operator: Option<String>,
    /// See [`EventKind`]. Empty for a note.
    pub subject: String,
    /// A note or a payload. For the other kinds it says what was done, without who did it: "evicted web-3".
    pub text: String,
    /// Why it failed, or on how many members; none if it succeeded.
    pub error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<EventDetail>,
}

impl NewEvent {
    /// Returns an event without an operator, an error or a detail.
    pub fn new(id: String, kind: EventKind, subject: String, text: String) -> Self {
        Self { id, kind, operator: None, subject, text, error: None, detail: None }
    }
}

/// What programs need to know about an event, whose `text` is only for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum EventDetail {
    ProblemBegan(ProblemStart),
    ProblemEnded {
        /// The id of the event that recorded the beginning.
        began: String,
        /// When the problem was first found to be gone.
        at: Timestamp,
        /// Whether the problem may have ended long before `at`, because no coordinator could observe it just before.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_upper_bound: bool,
    },
    /// The members have created a machine by themselves.
    MachineCreated,
    /// The members have destroyed a machine by themselves.
    MachineDestroyed,
    Delivered {
        /// The id of the secret's value that holds the target's URL. It changes with the URL.
        url_version: String,
        /// The ids of the events that the message has reported.
        events: Vec<String>,
    },
    /// A detail of a newer version.
    #[serde(other)]
    Unknown,
}

/// The beginning of a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemStart {
    #[serde(flatten)]
    pub key: ProblemKey,
    /// The reason of the root cause. It is the problem's own reason if no other problem has caused it.
    #[serde(default)]
    pub cause: Reason,
    /// When the problem was first seen.
    pub at: Timestamp,
    /// Some of the members that the problem was about.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub members: BTreeSet<String>,
    /// The member that saw the problem, if it missed so many members that it may have been cut off itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolated_observer: Option<Name>,
}

/// An event of the journal. Programs rely on the keys (`raptor events -o json`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// By the clock of `member`.
    pub time: Timestamp,
    /// The member that signed it.
    pub member: Name,
    #[serde(flatten)]
    pub content: NewEvent,
}
