//! The state that the event loop shares with all features, like the store of kube's reflector.

use std::collections::BTreeSet;
use std::sync::Arc;

use raptor_model::exposure::MemberNetwork;
use raptor_model::gateway::GatewayNetwork;
use raptor_model::{AppRecords, Name, NodeId, Role};
use raptor_planner::nearby_workers::NearbyWorkers;
use raptor_planner::services::trust::StampHistory;
use tokio::sync::watch;

use crate::cluster::document::DocumentView;

/// An immutable snapshot of the cluster, as this member knows it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ClusterView {
    pub(crate) me: NodeId,
    pub(crate) own_name: Name,
    /// The writes that are on disk. It never contains a write that the disk may still reject.
    pub(crate) document: Arc<DocumentView>,
    /// False until a new member has received the document. Until then, an empty `document` does not
    /// mean that the cluster has no apps, so nothing may be deleted.
    pub(crate) has_document: bool,
    pub(crate) stamps: StampHistory,
    /// Increases whenever the status or the facts of a member may have changed.
    pub(crate) membership_version: u64,
    /// The members that the failure detector has declared dead.
    pub(crate) dead_members: BTreeSet<NodeId>,
    /// This member's addresses, which decide who reaches a published port.
    pub(crate) network: MemberNetwork,
    pub(crate) machine: GatewayNetwork,
    pub(crate) nearby_workers: NearbyWorkers,
}

impl ClusterView {
    /// Returns the role of this member. It counts as a full member until it has the document.
    pub(crate) fn own_role(&self) -> Role {
        if self.document.workers.contains_key(&self.me) { Role::Worker } else { Role::Full }
    }
}

/// Publishes views. The event loop owns the only writer.
pub struct ViewWriter {
    sender: watch::Sender<Arc<ClusterView>>,
}

impl ViewWriter {
    pub(crate) fn new(me: NodeId, own_name: Name) -> Self {
        let view = ClusterView {
            me,
            own_name,
            document: Arc::default(),
            has_document: false,
            stamps: StampHistory::default(),
            membership_version: 0,
            dead_members: BTreeSet::new(),
            network: MemberNetwork::default(),
            machine: GatewayNetwork::default(),
            nearby_workers: NearbyWorkers::default(),
        };
        Self { sender: watch::Sender::new(Arc::new(view)) }
    }

    pub(crate) fn reader(&self) -> ViewReader {
        ViewReader { receiver: self.sender.subscribe() }
    }

    /// Publishes a changed copy of the view. Readers wake up only if the copy differs.
    pub(crate) fn update(&self, change: impl FnOnce(&mut ClusterView)) {
        let previous = Arc::clone(&self.sender.borrow());
        let mut next = ClusterView::clone(&previous);
        change(&mut next);

        if next != *previous {
            self.sender.send_replace(Arc::new(next));
        }
    }
}

/// Reads the latest view without waiting. Clones are cheap.
#[derive(Clone)]
pub(crate) struct ViewReader {
    receiver: watch::Receiver<Arc<ClusterView>>,
}

impl ViewReader {
    pub(crate) fn current(&self) -> Arc<ClusterView> {
        Arc::clone(&self.receiver.borrow())
    }

    pub(crate) fn document(&self) -> Arc<DocumentView> {
        Arc::clone(&self.receiver.borrow().document)
    }

    /// Returns the deployed apps.
    pub(crate) fn apps(&self) -> Arc<AppRecords> {
        Arc::clone(&self.receiver.borrow().document.apps)
    }

    /// Waits until `condition` holds, which may be at once. If the event loop exits first, this
    /// never returns.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&ClusterView) -> bool) {
        let mut receiver = self.receiver.clone();
        loop {
            // The condition runs without the channel's lock, so it may read the view itself.
            let view = Arc::clone(&receiver.borrow_and_update());
            if condition(&view) {
                return;
            }
            drop(view);

            if receiver.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Like [`Self::wait_for`], for a condition on the deployed apps.
    pub(crate) async fn wait_for_apps(&self, condition: impl Fn(&AppRecords) -> bool) {
        self.wait_for(|view| condition(&view.document.apps)).await;
    }

    /// Waits until the deployed apps differ from `known`.
    pub(crate) async fn apps_changed(&self, known: &Arc<AppRecords>) {
        self.wait_for(|view| view.document.apps != *known).await;
    }
}

/// Sends `value` unless the channel already holds an equal value, so that receivers are not woken
/// needlessly.
pub(crate) fn send_if_changed<T: Clone + PartialEq>(sender: &watch::Sender<T>, value: &T) {
    sender.send_if_modified(|known| {
        let is_new = known != value;
        if is_new {
            known.clone_from(value);
        }
        is_new
    });
}
