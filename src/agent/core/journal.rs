//! What the journal needs to know about members and time.

use raptor_model::{NodeId, Timestamp};
use raptor_store::document::MemberRecord;
use raptor_store::journal::cutoff;
use raptor_sys::clock::wall_clock;

use crate::core::Core;
use crate::core::document::DocumentMembers;
use crate::journal::{JournalMember, JournalView};

/// Key in the facts: this member's journal has a problem.
pub(super) const JOURNAL_FAILS: &str = "journal_fails";

impl Core {
    pub(super) fn maintain_journal(&mut self) {
        let journal = &self.parts.controller.journal;
        journal.maintain(self.journal_cutoff());
        let problem = journal.problems().pop();
        if self.journal_problem != problem {
            self.journal_problem = problem;
            self.refresh_soon();
        }
    }

    /// Also those of the other members, because `raptor status` asks only one.
    pub(super) fn journal_problems(&self) -> Vec<String> {
        let mut problems = self.parts.controller.journal.problems();
        for node in self.living().into_iter().filter(|node| *node != self.me()) {
            let facts = self.parts.gossip.facts(node);
            if let Some(facts) = facts.filter(|facts| facts.rest.contains_key(JOURNAL_FAILS)) {
                let name = &facts.name;
                problems.push(format!(
                    "the journal of {name} may lack events; check its disk: `raptor ssh {name}`"
                ));
            }
        }
        problems
    }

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
    fn journal_cutoff(&self) -> Timestamp {
        cutoff(self.document_clock().min(wall_clock()))
    }
}
