//! Provides the journal with the members and the time, and expires old events.

use std::collections::BTreeMap;

use raptor_model::{MemberRecord, Timestamp};
use raptor_planner::problems::faults::Fault;
use raptor_store::journal::retention_cutoff;
use raptor_sys::clock::wall_clock;

use crate::cluster::document::DocumentMembers;
use crate::cluster::faults::Subsystem;
use crate::cluster::observations::{JournalMember, JournalView};
use crate::node::Core;

impl Core {
    pub(crate) fn maintain_journal(&mut self) {
        let journal = &self.parts.features.journal;
        journal.maintain(self.journal_cutoff());
        // The fault has no cause: the disk's error may differ each time, and new facts go to all
        // members.
        let fault = if journal.is_incomplete() { Some(Fault::JournalIncomplete) } else { None };
        self.set_faults(Subsystem::Journal, fault);
    }

    pub(crate) fn journal_view(&self) -> JournalView {
        let DocumentMembers { members, evicted, .. } = self.document_members();
        let mut by_key = BTreeMap::new();
        for (&node, record) in members.iter().chain(evicted) {
            let MemberRecord { role, added_at, evicted: is_evicted, .. } = *record;
            let name = record.name.clone();
            by_key
                .insert(*node.as_bytes(), JournalMember { node, name, role, is_evicted, added_at });
        }

        JournalView {
            now: self.document_clock(),
            cutoff: self.journal_cutoff(),
            members: by_key,
            neighbours: self.neighbours(),
        }
    }

    /// Returns the time before which events expire. Both this machine's clock and the neighbours'
    /// clocks must agree that an event is that old.
    fn journal_cutoff(&self) -> Timestamp {
        retention_cutoff(self.document_clock().min(wall_clock()))
    }
}
