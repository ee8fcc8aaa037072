//! Plans the creation and removal of machines.
//!
//! [`spawn`], [`keep`] and [`remove`] plan an operator's commands from the request and the
//! [`ClusterState`]. [`fleet`] plans what the members do by themselves.

mod cluster_state;
pub mod fleet;
pub mod keep;
pub mod remove;
pub mod spawn;

pub use crate::secret_recipients::{
    REASON_EVICTED, RecipientCandidate, Recipients, Rewrap, UnknownRecipients,
};
pub use cluster_state::{
    ADOPTED_COMPUTE_TYPE, ClusterState, DirectCheckResult, KnownMember, MachineRef, ResolveError,
    is_existing_host,
};
pub use fleet::change_set::{ChangeSet, DocumentEdit};
pub use fleet::executor::{
    EvictionCheck, FleetExecutor, FleetStep, Operation, OperationId, StepOutcome,
};
pub use fleet::plan::{BlockReason, BlockedAction, FleetPlan};
pub use fleet::sources::{GuestKind, MachineHostingCapacity, SourceSettings};
pub use fleet::succession::Vacancy;
pub use fleet::view::{DriverListing, FleetView, ListedMachine, SeenMember};

#[cfg(test)]
mod tests;
