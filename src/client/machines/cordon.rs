//! Marks members as drained, so that they get neither new tasks nor stand-ins.

use std::collections::BTreeSet;

use raptor_api::{ApiClient, WriteRequest};
use raptor_model::sections::DRAINED_MEMBERS_SECTION;
use raptor_model::{FieldChange, NodeId, Plan};
use raptor_planner::fields;
use raptor_planner::fields::Drain;
use raptor_sys::clock::wall_clock;

use crate::journal::operator_name;
use crate::machines::cluster_snapshot::{ClusterSnapshot, members_evicted_by};

/// Returns the change that marks `node` as drained.
pub(crate) fn set_drain_mark_change(node: NodeId) -> FieldChange {
    fields::drain(node).set(&Drain { at: wall_clock(), by: operator_name() })
}

/// Returns the change that removes the drain mark of `node`.
pub(crate) fn clear_drain_mark_change(node: NodeId) -> FieldChange {
    fields::drain(node).unset()
}

/// A temporary drain mark on members that are being removed together.
///
/// A scaling rule replaces the first removed member at once. Without the mark, it could create the
/// replacement inside another of the leaving members, where no member could ever remove it.
pub struct Cordon {
    client: ApiClient,
    /// The members that this cordon has marked. Members that an operator had already drained are
    /// not included, so that their drain outlasts the cordon.
    nodes: BTreeSet<NodeId>,
}

impl Cordon {
    /// Marks the members that `plan` evicts as drained. Returns `None` if no mark is needed.
    pub async fn begin(
        known: &ClusterSnapshot,
        plan: &Plan,
        client: Option<&ApiClient>,
    ) -> Option<Self> {
        let mut nodes = members_evicted_by(plan);
        if nodes.len() < 2 || known.config.rules.is_empty() || known.is_ended_by(plan) {
            return None;
        }

        let drained = &known.document.as_ref()?.raw()[DRAINED_MEMBERS_SECTION];
        nodes.retain(|node| drained.get(node.to_string()).is_none());
        if nodes.is_empty() {
            return None;
        }

        let cordon = Self { client: client?.clone(), nodes };
        cordon.write("drain the members that are being removed", set_drain_mark_change).await;
        Some(cordon)
    }

    /// Removes the marks, so that a member whose removal has failed is used again.
    pub async fn end(self) {
        self.write("end the drain of the removed members", clear_drain_mark_change).await;
    }

    /// Writes `change` for each marked member. A failure is only a warning, because a full disk
    /// must not keep the operator from destroying machines.
    async fn write(&self, note: &str, change: fn(NodeId) -> FieldChange) {
        let changes = self.nodes.iter().copied().map(change).collect();
        if let Err(error) =
            self.client.write_document(&WriteRequest { note: note.to_owned(), changes }).await
        {
            tracing::warn!(%error, "cannot {note}; `raptor members` shows which members are drained");
        }
    }
}
