//! Finds out which member wrote each current value of the document, for the review after a theft.
//!
//! The authors come from the signed batches, so a thief cannot hide a change by flooding the
//! history.

use std::collections::BTreeSet;

use raptor_model::sections::MEMBERS_SECTION;
use raptor_model::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::document::{Document, Hlc};

/// Patterns of the paths that members write routinely, and that give nobody access.
///
/// A pattern has one word for each key. `*` matches any key, and `|` separates alternatives.
/// Everything below a matching path also matches.
const ROUTINE: [&str; 9] = [
    "volumes * kept_snapshots",
    "apps * nodes|slots|worker_slots|servers|unready|global_volumes|host_paths|allowed_copies",
    "apps * standbys|grantors|outgoing_grantors|snapshot_holders|replicating_members|commanded_at",
    "apps * job_triggers|recorded_runs|observed_jobs|accepted|reaccepted|failed|moved|moves|restarts",
    "secrets * values * keys|recovery|exposed",
    "members * endpoints|ipv4|former_ipv4|has_engine",
    "machines * claim|driver_scope|answered_at|renewed_at|warned_at|guests",
    "certificates|backups|retired|revoked_ssh_keys|undone_commands",
    "cluster|version",
];

/// Patterns of the paths at which adding a value is routine. Replacing a value there is not,
/// because that could move data.
const ROUTINE_ADDITIONS: [&str; 2] =
    ["apps * unnamed_volumes", "machines * machine|node|left_data|module_data"];

/// Patterns of the paths at which deleting a value is routine.
const ROUTINE_REMOVALS: [&str; 3] =
    ["apps * revisions|deploys *", "secrets * values *", "tickets|machines|removals|ssh_keys *"];

/// A write or deletion of one value that no later change has replaced, with its author.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthoredChange {
    /// The keys that lead from the document's root to the value.
    pub path: Vec<String>,
    /// True if the value was deleted, and false if it was set.
    pub is_removal: bool,
    /// The member that signed the change.
    pub author: NodeId,
    /// The id of the write that contains the change, as the history shows it.
    pub id: String,
    /// When the change was written, by its author's clock.
    pub time: Timestamp,
    /// The author's note about the purpose of the write.
    pub note: String,
}

/// The authors of the document's current values.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Authorship {
    /// The changes that are still in effect, oldest first.
    pub changes: Vec<AuthoredChange>,
}

/// Returns whether `path` or one of its ancestors matches any of `patterns`. [`ROUTINE`] describes
/// the syntax.
fn matches(patterns: &[&str], path: &[&str]) -> bool {
    patterns.iter().any(|pattern| {
        let mut keys = path.iter();
        pattern.split(' ').all(|choices| {
            keys.next().is_some_and(|key| {
                choices == "*" || choices.split('|').any(|choice| choice == *key)
            })
        })
    })
}

impl Document {
    /// Returns the changes still in effect whose author satisfies `is_selected`, oldest first. The
    /// routine writes of members are omitted.
    pub fn changes_by_authors(&self, is_selected: impl Fn(&NodeId) -> bool) -> Vec<AuthoredChange> {
        let mut found = Vec::new();
        for batch in self.merged.batches(Hlc::default(), Hlc(u64::MAX)) {
            let Some(author) =
                self.admitted.get(batch.author()).filter(|author| is_selected(author))
            else {
                continue;
            };
            batch.for_each_change(|path, _, change| {
                let current =
                    self.merged.find(path).and_then(|node| self.merged.change(node.change?));
                let is_routine = matches(&ROUTINE, path)
                    || (change.saw.is_none() && matches(&ROUTINE_ADDITIONS, path))
                    || (change.value.is_none() && matches(&ROUTINE_REMOVALS, path));
                if !is_routine && current.is_some_and(|(winner, _)| winner.id() == batch.id()) {
                    found.push(AuthoredChange {
                        path: path.iter().map(|key| (*key).to_owned()).collect(),
                        is_removal: change.value.is_none(),
                        author: *author,
                        id: batch.id().to_string(),
                        time: batch.time().timestamp(),
                        note: batch.note().to_owned(),
                    });
                }
            });
        }
        found
    }
}

impl Authorship {
    /// Returns `node` and the members that it may have admitted, directly or indirectly. A member
    /// counts if `node`, or another member in the result, has written to its record.
    pub fn descendants(&self, node: NodeId) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::from([node]);
        let mut waiting = vec![node];
        while let Some(author) = waiting.pop() {
            let own = self.changes.iter().filter(|change| change.author == author);
            let admitted = own.filter_map(|change| match change.path.as_slice() {
                [section, member, ..] if section == MEMBERS_SECTION => member.parse().ok(),
                _ => None,
            });
            waiting.extend(admitted.filter(|member| found.insert(*member)));
        }
        found
    }
}
