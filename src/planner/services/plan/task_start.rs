//! Identifies replicas and their starts across planning rounds.

use raptor_model::{AppName, NodeId, ServiceName};

use crate::services::plan::Step;

/// Identifies one replica of a service or job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceSlot {
    /// The name of the app.
    pub app: AppName,
    /// The name of the service within the app.
    pub service: ServiceName,
    /// The replica number within the service, starting at 1.
    pub slot: u32,
}

impl ServiceSlot {
    /// Creates the identifier of replica number `slot` of `app`'s `service`.
    pub fn new(app: &AppName, service: &ServiceName, slot: u32) -> Self {
        Self { app: app.to_owned(), service: service.to_owned(), slot }
    }
}

/// Identifies a [`Step::Start`] across rounds, by the replica and by the member that is to run it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskStart {
    /// The replica that gets a new task.
    pub slot: ServiceSlot,
    /// The member that is ordered to start the task.
    pub node: NodeId,
}

impl TaskStart {
    /// Returns the identity of `step` in the plan of `app`, or `None` if `step` is not a start.
    pub fn of(app: &AppName, step: &Step) -> Option<Self> {
        let Step::Start { service, slot, node, .. } = step else { return None };
        Some(Self { slot: ServiceSlot::new(app, service, *slot), node: *node })
    }

    /// Returns true if `self` and `other` would start the same replica on different members.
    pub(super) fn competes_with(&self, other: &Self) -> bool {
        self.slot == other.slot && self.node != other.node
    }
}
