//! What the journal needs to know about members and time.

use raptor_model::{NodeId, Timestamp};
use raptor_store::document::MemberRecord;
use raptor_store::journal::cutoff;
use raptor_sys::clock::wall_clock;

use crate::core::Core;
use crate::core::document::DocumentMembers;
use crate::journal::{JournalMember, JournalView};

impl Core {
    pub(super) fn journal_view(&self) -> JournalView {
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

    /// Events are old only if the own clock and those of the neighbours agree on that.
    pub(super) fn journal_cutoff(&self) -> Timestamp {
        cutoff(self.document_clock().min(wall_clock()))
    }
}
