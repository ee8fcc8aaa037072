//! Decides when a problem enters the journal, and when operators are notified of it
//! (`docs/internals/journal.md`).
//!
//! The journal is the only lasting state. It records the beginning and the end of each problem, and
//! each message that a target has accepted. So any member can continue where another member has
//! stopped.
//!
//! [`History`] reads those events, [`ProblemTracker`] compares them with the current problems, and
//! [`Outbox`] selects the next message for one target.

mod history;
mod outbox;
mod tracker;
mod wording;

use std::time::Duration;

use data_encoding::BASE32_NOPAD;
use sha2::{Digest as _, Sha256};

pub use crate::alerts::history::History;
pub use crate::alerts::outbox::{Outbox, OutgoingMessage, Recipient};
pub use crate::alerts::tracker::{ObservedProblems, ProblemTracker};
pub use crate::alerts::wording::{MessageSender, test_notification};

/// How long a problem must last before it enters the journal. A lost probe or the restart of a task
/// is shorter.
const RECORD_AFTER: Duration = Duration::from_secs(10);

/// How long a problem must last before operators are notified.
const NOTIFY_AFTER: Duration = Duration::from_secs(60);

/// How long a problem must be gone before it counts as ended. If it returns earlier, it is still
/// the same problem. Prometheus calls this `keep_firing_for`.
const END_AFTER: Duration = Duration::from_secs(45);

/// A problem that returns this soon after its end, and with the same cause, is flapping. It causes
/// no further message until it has been gone for this long.
const FLAP_WINDOW: Duration = Duration::from_mins(3);

/// Returns an id that every member derives from the same `parts`, so that a repeated event or
/// message counts once.
fn derived_id<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    /// 80 bits, like the random ids of other events.
    const ID_BYTES: usize = 10;

    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
        hasher.update([0]);
    }
    BASE32_NOPAD.encode(&hasher.finalize()[..ID_BYTES]).to_lowercase()
}

#[cfg(test)]
mod tests;
