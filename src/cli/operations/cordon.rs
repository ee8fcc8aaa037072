//! Marks members as drained while they are removed together.
//!
//! A rule replaces the first of them at once. Without the mark, it could put that stand-in inside the second,
//! where no member could ever remove it.

use std::collections::BTreeSet;

use raptor_api::{ApiClient, DocumentChange, WriteRequest};
use raptor_model::{NodeId, Plan};
use raptor_store::document::DRAINED;
use raptor_sys::clock::wall_clock;
use serde_json::json;

use crate::cli::operations::cluster_snapshot::{ClusterSnapshot, evicted};
use crate::cli::operations::journal::operator;

pub(super) struct Cordon {
    client: ApiClient,
    /// The members that were not drained before.
    nodes: BTreeSet<NodeId>,
}

impl Cordon {
    /// Returns `None` if `plan` needs no mark.
    pub(super) async fn begin(
        known: &ClusterSnapshot,
        plan: &Plan,
        client: Option<&ApiClient>,
    ) -> Option<Self> {
        let mut nodes = evicted(plan);
        if nodes.len() < 2 || known.config.rules.is_empty() || known.ends_with(plan) {
            return None;
        }

        let drained = &known.document.as_ref()?[DRAINED];
        nodes.retain(|node| drained.get(node.to_string()).is_none());
        if nodes.is_empty() {
            return None;
        }

        let cordon = Self { client: client?.clone(), nodes };
        let mark = json!({"by": operator(), "at": wall_clock()});
        cordon
            .write("drain the members that are being removed", |path| DocumentChange::Set {
                path,
                value: mark.clone(),
            })
            .await;
        Some(cordon)
    }

    /// Removes the marks, so that a member whose removal has failed is used again.
    pub(super) async fn end(self) {
        self.write("end the drain of the removed members", |path| DocumentChange::Unset { path })
            .await;
    }

    /// A failure is only a warning, because a full disk must not keep the operator from destroying machines.
    async fn write(&self, note: &str, change: impl Fn(String) -> DocumentChange) {
        let changes = self.nodes.iter().map(|node| change(format!("{DRAINED}.{node}"))).collect();
        if let Err(error) =
            self.client.write(&WriteRequest { note: note.to_owned(), changes }).await
        {
            tracing::warn!(%error, "cannot {note}");
        }
    }
}
