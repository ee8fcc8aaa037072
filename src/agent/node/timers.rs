//! The work that the event loop has put off.

use std::collections::BTreeMap;

use raptor_model::Moment;

/// A kind of work that runs once, however often it has been scheduled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    RefreshMembers,
    ExportSettings,
    SaveEndpoints,
    /// The periodic sync with a random member.
    Sync,
}

#[derive(Debug, Default)]
pub(super) struct Timers(BTreeMap<Timer, Moment>);

impl Timers {
    /// Makes `timer` fire at `due`, unless it fires earlier anyway.
    pub(super) fn schedule(&mut self, timer: Timer, due: Moment) {
        let scheduled = self.0.entry(timer).or_insert(due);
        *scheduled = due.min(*scheduled);
    }

    /// Returns whether `timer` is due, and then clears it.
    pub(super) fn take_if_due(&mut self, timer: Timer, now: Moment) -> bool {
        let is_due = self.0.get(&timer).is_some_and(|due| *due <= now);
        if is_due {
            self.0.remove(&timer);
        }
        is_due
    }

    pub(super) fn next(&self) -> Option<Moment> {
        self.0.values().min().copied()
    }
}
