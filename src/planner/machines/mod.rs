//! Plans that turn the current state into the desired state. Pure: one file for each request, each a
//! function of the request and of the [`crate::machines::cluster_state::ClusterState`] as it is known.

pub mod cluster_state;
pub mod fleet;
pub mod remove;
pub mod slave;
pub mod spawn;

pub use crate::secret_recipients::{
    EVICTED, RecipientCandidate, Recipients, Rewrap, UnknownHolders,
};
pub use cluster_state::{ADOPTED, Checked, ClusterState, KnownMember};
pub use fleet::change_set::{ChangeSet, DocumentEdit};
pub use fleet::executor::{FleetExecutor, FleetStep, Operation, OperationId, StepOutcome};
pub use fleet::plan::{BlockReason, BlockedAction, FleetPlan};
pub use fleet::view::{DriverListing, FleetView, ListedMachine, SeenMember};

#[cfg(test)]
mod tests;
