//! Plans for machines. What a person requests (`spawn`, `slave`, `remove`) is a function of the request and
//! of the [`ClusterState`] as it is known; what the members do by themselves is in [`fleet`].

pub mod cluster_state;
pub mod fleet;
pub mod keep;
pub mod remove;
pub mod spawn;

pub use crate::secret_recipients::{
    EVICTED, RecipientCandidate, Recipients, Rewrap, UnknownHolders,
};
pub use cluster_state::{ADOPTED, Checked, ClusterState, KnownMember, is_existing_host};
pub use fleet::change_set::{ChangeSet, DocumentEdit};
pub use fleet::executor::{
    EvictionCheck, FleetExecutor, FleetStep, Operation, OperationId, StepOutcome,
};
pub use fleet::plan::{BlockReason, BlockedAction, FleetPlan};
pub use fleet::sources::{Capacity, GuestKind, SourceSettings};
pub use fleet::view::{DriverListing, FleetView, ListedMachine, SeenMember};

#[cfg(test)]
mod tests;
