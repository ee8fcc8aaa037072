//! Provides the journal with the members and the time, and expires old events.

use raptor_model::{NodeId, Timestamp};
use raptor_store::document::MemberRecord;
use raptor_store::journal::cutoff;
use raptor_sys::clock::wall_clock;

use crate::cluster::document::DocumentMembers;
use crate::cluster::faults::{Fault, Subsystem};
use crate::cluster::observations::{JournalMember, JournalView};
use crate::node::Core;

impl Core {
    pub(crate) fn maintain_journal(&mut self) {
        let journal = &self.parts.features.journal;
        journal.maintain(self.journal_cutoff());
        // The fault has no cause: the disk's error may differ each time, and new facts go to all members.
        let fault = if journal.is_incomplete() { Some(Fault::JournalIncomplete) } else { None };
        self.set_faults(Subsystem::Journal, fault);
    }

    pub(crate) fn journal_view(&self) -> JournalView {
        let member = |(&node, record): (&NodeId, &MemberRecord)| {
            let MemberRecord { role, added_at, evicted: is_evicted, .. } = *record;
            let name = record.name.clone();
            (*node.as_bytes(), JournalMember { node, name, role, is_evicted, added_at })
        };
        let DocumentMembers { members, evicted, .. } = self.document_members();
        JournalView {
            now: self.document_clock(),
            cutoff: self.journal_cutoff(),
            members: members.iter().chain(evicted).map(member).collect(),
            neighbours: self.neighbours(),
        }
    }

    /// Returns the time before which events expire. Both this machine's clock and the neighbours' clocks must agree
    /// that an event is that old.
    fn journal_cutoff(&self) -> Timestamp {
        cutoff(self.document_clock().min(wall_clock()))
    }
}
