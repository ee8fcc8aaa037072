//! Who wrote what the document says now (decision 36).
//!
//! The signed batches tell the authors, so a thief cannot hide a change by filling the history.

use std::collections::BTreeSet;

use raptor_model::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::document::{Document, Hlc, MEMBERS};

/// What members write by themselves, and what opens no way in. `*` is any key; all below a path counts too.
const ROUTINE: [&str; 9] = [
    "volumes * kept_snapshots",
    "apps * nodes|slots|worker_slots|servers|unready|global_volumes|host_paths",
    "apps * standbys|grantors|outgoing_grantors|snapshot_holders",
    "apps * job_triggers|recorded_runs|observed_jobs|accepted|reaccepted|failed|moved|moves|restarts",
    "secrets * values * keys|recovery|exposed",
    "members * endpoints|ipv4|former_ipv4",
    "machines * lease|driver_scope|answered_at|renewed_at|warned_at|guests",
    "certificates|backups|retired|revoked_ssh_keys",
    "cluster|version",
];

/// The same for a value that replaces none. To move data, a change must replace one.
const ROUTINE_ADDITIONS: [&str; 2] =
    ["apps * unnamed_volumes", "machines * machine|node|left_data|module_data"];

/// The same for removals.
const ROUTINE_REMOVALS: [&str; 3] =
    ["apps * revisions|deploys *", "secrets * values *", "tickets|machines|ssh_keys *"];

/// A value, or a removal, that no later change has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthoredChange {
    pub path: Vec<String>,
    pub is_removal: bool,
    pub author: NodeId,
    /// The id of its write, as in the history.
    pub id: String,
    /// By its author's clock.
    pub time: Timestamp,
    pub note: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Authorship {
    /// The oldest first.
    pub changes: Vec<AuthoredChange>,
}

fn matches(patterns: &[&str], path: &[&str]) -> bool {
    patterns.iter().any(|pattern| {
        let mut keys = path.iter();
        pattern.split(' ').all(|choices| {
            keys.next().is_some_and(|key| choices == "*" || choices.split('|').any(|it| it == *key))
        })
    })
}

impl Document {
    /// Without the routine work of members.
    pub fn authored(&self, is_meant: impl Fn(&NodeId) -> bool) -> Vec<AuthoredChange> {
        let mut found = Vec::new();
        for batch in self.merged.batches(Hlc::default(), Hlc(u64::MAX)) {
            let Some(author) = self.admitted.get(batch.author()).filter(|it| is_meant(it)) else {
                continue;
            };
            batch.visit(|path, _, change| {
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
    /// The members whose records `node` has written, those whose records these have written, and so on.
    pub fn descendants(&self, node: NodeId) -> BTreeSet<NodeId> {
        let (mut found, mut waiting) = (BTreeSet::from([node]), vec![node]);
        while let Some(author) = waiting.pop() {
            let own = self.changes.iter().filter(|change| change.author == author);
            let admitted = own.filter_map(|change| match change.path.as_slice() {
                [section, member, ..] if section == MEMBERS => member.parse().ok(),
                _ => None,
            });
            waiting.extend(admitted.filter(|member| found.insert(*member)));
        }
        found
    }
}
