//! Events: the entries of the journal. An event says what somebody did, never what a member observed,
//! because all members observe the same and would each write it.

use serde::{Deserialize, Serialize};

use crate::name::Name;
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
